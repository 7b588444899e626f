//! A machine of the demo: a folder, ports, scripted sensors, and a script that runs `pomona` there.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use pomona_rig::{Ports, Process, sensors};
use serde_json::{Value, json};

use crate::test::DEVICE_VARIABLE;

pub(super) const LAPTOP: &str = "laptop";
pub(super) const LOG_FILE: &str = "log";
/// Within the power budget of a laptop with [`sensors::LARGE_CHIP`].
pub(super) const COOL_WATTS: u32 = 14;
/// Above the power budget of every chip.
pub(super) const HOT_WATTS: u32 = 90;
const MINI_CHIP: &str = "Apple M4 Pro";

pub(super) struct DemoMachine {
    pub(super) name: &'static str,
    pub(super) ports: Ports,
    folder: PathBuf,
    process: Option<Process>,
}

impl DemoMachine {
    /// Makes its folder below `home`. Nothing runs yet.
    pub(super) fn create(
        name: &'static str,
        home: &Path,
        programs: &Path,
        engine: &str,
    ) -> anyhow::Result<Self> {
        let machine = Self { name, ports: Ports::reserve()?, folder: home.join(name), process: None };
        DirBuilder::new().recursive(true).mode(0o700).create(machine.state())?;
        machine.set_watts(COOL_WATTS)?;

        let mut pomona = Command::new(programs.join("pomona"));
        machine.ports.configure(&mut pomona, &machine.state());
        sensors::configure(&mut pomona, &machine.readings());
        pomona.env("POMONA_NODE_QUIC", "127.0.0.1:0").env("POMONA_ENGINE", engine);
        // BLAS threads spin while they wait for each other, which stalls three engines on a busy host for many seconds.
        pomona.env("OPENBLAS_NUM_THREADS", "1");
        // The launcher drops the caller's settings, but a machine whose GPU cannot compute needs this one.
        pomona.envs(std::env::var_os(DEVICE_VARIABLE).map(|device| (DEVICE_VARIABLE, device)));
        fs::write(machine.launcher(), launcher_script(&pomona))?;
        fs::set_permissions(machine.launcher(), Permissions::from_mode(0o755))?;
        Ok(machine)
    }

    pub(super) fn state(&self) -> PathBuf {
        self.folder.join("state")
    }

    /// The script that is this machine's `pomona`, for the demo and for its user.
    pub(super) fn launcher(&self) -> PathBuf {
        self.folder.join("pomona")
    }

    /// The file of its sensors.
    pub(super) fn readings(&self) -> PathBuf {
        self.folder.join("readings.json")
    }

    /// Scripts the power. The other readings keep the real machine's state out of the story.
    pub(super) fn set_watts(&self, watts: u32) -> anyhow::Result<()> {
        let is_laptop = self.name == LAPTOP;
        let chip = if is_laptop { sensors::LARGE_CHIP } else { MINI_CHIP };
        // The engines share this host, so each slows down when the others work. Unless its chip is warm, a laptop then
        // counts as slow, and rightly sends its editor and agents away.
        let thermal = if is_laptop { "fair" } else { "nominal" };
        let changes =
            json!({ "chip": chip, "has_battery": is_laptop, "thermal": thermal, "power_watts": watts });
        Ok(sensors::try_write(&self.readings(), &changes)?)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        // The temporary folder may be mounted without the right to execute.
        let mut command = Command::new("sh");
        command.arg(self.launcher()).args(arguments);
        command
    }

    /// Runs a `pomona` command, and returns what it prints. Its last line of errors is the failure.
    pub(super) fn output(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let ended = self.command(arguments).output().context("cannot start sh")?;
        ensure!(ended.status.success(), "{}", last_error(&String::from_utf8_lossy(&ended.stderr)));
        Ok(String::from_utf8_lossy(&ended.stdout).into_owned())
    }

    pub(super) fn json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.output(&[&["--json"], arguments].concat())?)?)
    }

    /// Starts its `node` or its `coordinator`.
    pub(super) fn start(&mut self, part: &str) -> anyhow::Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.folder.join(LOG_FILE))?;
        let mut command = self.command(&[part]);
        command.env("NO_COLOR", "1").stdout(log.try_clone()?).stderr(log);
        self.process = Some(Process::spawn(&mut command)?);
        Ok(())
    }

    /// Ends its process without warning.
    pub(super) fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }

    /// Fails with the process's own reason if that has ended by itself, as it does when its port is taken.
    pub(super) fn check_running(&mut self) -> anyhow::Result<()> {
        if self.process.as_mut().is_some_and(Process::has_ended) {
            let log = fs::read_to_string(self.folder.join(LOG_FILE))?;
            bail!("{} has ended: {}", self.name, last_error(&log));
        }
        Ok(())
    }
}

fn last_error(output: &str) -> &str {
    let line = output.trim_end().lines().last().unwrap_or("it gave no reason");
    line.trim_start_matches("error: ")
}

/// A script that runs the command. It drops the caller's variables, which may name an installed Pomona.
fn launcher_script(command: &Command) -> String {
    let quote = |word: &OsStr| format!("'{}'", word.to_string_lossy().replace('\'', r"'\''"));
    let mut script = "#!/bin/sh\nunset $(env | sed -n 's/^\\(POMONA_[A-Z0-9_]*\\)=.*/\\1/p')\n".to_owned();
    for (name, value) in command.get_envs() {
        script += &format!("export {}={}\n", name.display(), quote(value.unwrap_or_default()));
    }
    script + &format!("exec {} \"$@\"\n", quote(command.get_program()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_launcher_keeps_odd_paths_and_drops_the_callers_settings() {
        const STATE: &str = "/Ada's $HOME/`id` \"x\"";
        let script = launcher_script(Command::new("env").env("POMONA_STATE", STATE));

        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).env("POMONA_URL", "http://installed").env("POMONA_STATE", "/installed");
        let printed = crate::commands::output("sh", &mut shell).unwrap();

        let ours: Vec<_> = printed.lines().filter(|line| line.starts_with("POMONA_")).collect();
        assert_eq!(ours, [format!("POMONA_STATE={STATE}")]);
    }
}
