//! Stops the process that runs the node or the coordinator of a state folder.

use std::time::Duration;

use anyhow::{Context, ensure};
use pomona_cluster_config::Config;

use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::wait::wait_until;

/// Longer than a drain and the stops of node and coordinator together.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// Stops the process that runs this part, and returns whether there was one. It exits with success, so neither launchd
/// nor systemd restarts it.
pub(crate) fn stop(config: &Config, part: Part) -> anyhow::Result<bool> {
    let machine = Machine::of(config);
    let Some(pid) = machine.pid(part) else {
        return Ok(false);
    };
    // The shell's builtin: minimal systems have no `kill` program. A stopped process handles SIGTERM only after SIGCONT.
    let script = "kill -TERM \"$0\" && { kill -CONT \"$0\"; true; }";
    let signal = ["-c", script, &pid.to_string()];
    let sent = std::process::Command::new("sh").args(signal).output().context("cannot run sh")?;
    let has_ended = || machine.pid(part) != Some(pid);
    ensure!(
        sent.status.success() || has_ended(),
        "cannot signal the {part} (process {pid}): run this as the user that started it"
    );
    ensure!(
        wait_until(STOP_TIMEOUT, has_ended),
        "the {part} has not stopped within {STOP_TIMEOUT:?}: end it with `kill -KILL {pid}`"
    );
    Ok(true)
}
