//! Debian's packages. Another program may be installing some, such as the unattended upgrades of a new machine.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use crate::commands::{exists, is_root};

const LOCK_TIMEOUT: Duration = Duration::from_mins(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// apt's words for each of its locks. Its own option `DPkg::Lock::Timeout` covers neither the lists nor the archives.
const LOCK_IS_HELD: &str = "Could not get lock";

/// Installs packages, when this user may.
pub(crate) fn install(packages: &[&str]) -> anyhow::Result<()> {
    let names = packages.join(" ");
    ensure!(
        is_root()? && exists("apt-get"),
        "system packages are missing; as root: apt-get install -y --no-install-recommends {names}"
    );

    println!("installing {names}");
    update()?;
    run_unlocked(apt_get().args(["install", "-y", "--no-install-recommends"]).args(packages), LOCK_TIMEOUT)
}

/// Fetches the lists of packages.
pub(crate) fn update() -> anyhow::Result<()> {
    run_unlocked(apt_get().arg("update"), LOCK_TIMEOUT)
}

fn apt_get() -> Command {
    let mut command = Command::new("apt-get");
    command.arg("-qq").env("DEBIAN_FRONTEND", "noninteractive").env("LC_ALL", "C");
    command
}

/// Repeats a command of apt while another program holds a lock.
fn run_unlocked(command: &mut Command, timeout: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    let mut has_announced_wait = false;
    loop {
        let ended = command.stdout(Stdio::inherit()).output().context("cannot start apt-get")?;
        let errors = String::from_utf8_lossy(&ended.stderr);
        if ended.status.success() {
            eprint!("{errors}");
            return Ok(());
        }

        let Some(holder) = errors.lines().find(|line| line.contains(LOCK_IS_HELD)) else {
            bail!("apt-get ended with {}:\n{}", ended.status, errors.trim_end());
        };
        ensure!(
            Instant::now() < deadline,
            "another program still installs packages after {} s ({holder}): run this command again when it has ended",
            timeout.as_secs()
        );

        if !has_announced_wait {
            println!(
                "waiting up to {} s for another program that installs packages ({holder})",
                timeout.as_secs()
            );
            has_announced_wait = true;
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As apt 2.6 prints it.
    const HELD: &str = "E: Could not get lock /var/lib/apt/lists/lock. It is held by process 71 (apt-get)";

    /// Runs a stand-in for apt that fails once with this message.
    fn failing_once(message: &str, timeout: Duration) -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let script = r#"[ -e tried ] && exit; touch tried; echo "$0" >&2; exit 100"#;
        run_unlocked(Command::new("sh").args(["-c", script, message]).current_dir(&folder), timeout)
    }

    #[test]
    fn a_held_lock_is_awaited() {
        failing_once(HELD, LOCK_TIMEOUT).unwrap();
    }

    #[test]
    fn the_wait_ends_with_the_holder_and_a_remedy() {
        let message = failing_once(HELD, Duration::ZERO).unwrap_err().to_string();
        assert!(message.contains("process 71") && message.contains("run this command again"), "{message}");
    }

    #[test]
    fn other_failures_are_not_repeated() {
        let error = failing_once("E: Unable to locate package zsh", LOCK_TIMEOUT).unwrap_err();
        assert!(error.to_string().ends_with("Unable to locate package zsh"), "{error}");
    }
}
