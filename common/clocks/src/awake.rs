//! Keeps a Mac on mains awake while it has work: with default settings it sleeps during a night's batch, because it
//! gets no input (omlx#1081).

use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time that the machine stays awake after the last work: the next request of a batch comes soon.
const AWAKE_LINGER: Duration = Duration::from_secs(60);

/// Prevents idle sleep while `has_work` holds, and never returns. On other systems than macOS nothing is done.
pub async fn keep_awake(has_work: impl Fn() -> bool) {
    if !cfg!(target_os = "macos") {
        return std::future::pending().await;
    }
    let mut assertion = Assertion::new(caffeinate);
    loop {
        assertion.follow(has_work(), Instant::now());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// macOS heeds `-s` on mains only; `-w` ends it with this process, however that ends.
fn caffeinate() -> Command {
    let mut command = Command::new("/usr/bin/caffeinate");
    command.args(["-s", "-w", &std::process::id().to_string()]);
    command
}

/// A process that holds the machine awake as long as it runs.
struct Assertion {
    command: fn() -> Command,
    holder: Option<Child>,
    worked: Option<Instant>,
}

impl Assertion {
    fn new(command: fn() -> Command) -> Self {
        Self { command, holder: None, worked: None }
    }

    fn follow(&mut self, works: bool, now: Instant) {
        if works {
            self.worked = Some(now);
        }
        let is_wanted = self.worked.is_some_and(|worked| now - worked < AWAKE_LINGER);
        let runs = self.holder.as_mut().is_some_and(|holder| matches!(holder.try_wait(), Ok(None)));
        if !is_wanted {
            // Dropping it ends the process.
            self.holder = None;
        } else if !runs {
            let mut command = (self.command)();
            let spawned = command.stdin(Stdio::null()).kill_on_drop(true).spawn();
            self.holder = spawned
                .inspect_err(|error| tracing::warn!(%error, "cannot prevent sleep: the machine may sleep during requests"))
                .ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sleep_is_inhibited_during_work_plus_one_minute() {
        let mut assertion = Assertion::new(|| {
            let mut command = Command::new("sleep");
            command.arg("30");
            command
        });
        let now = Instant::now();
        let mut is_held = |works, seconds| {
            assertion.follow(works, now + Duration::from_secs(seconds));
            assertion.holder.is_some()
        };
        assert!(!is_held(false, 0), "nobody has asked for anything");
        assert!(is_held(true, 1));
        assert!(is_held(false, 60));
        assert!(!is_held(false, 61));
        assert!(is_held(true, 70));
    }
}
