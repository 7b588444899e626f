//! Finds and stops the process that runs the node or the coordinator of a state folder.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use pomona_cluster_config::Config;

use crate::host::settings::{PARTS, Settings};

/// Longer than a drain and the stops of node and coordinator together.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a node runs on this state folder. Version 0.1.0 publishes no settings, so its port is tried.
pub(crate) fn has_running_node(config: &Config) -> bool {
    let is_published = |part| Settings::of_running(&config.state, part).is_some();
    if PARTS.into_iter().any(is_published) {
        return is_published("node");
    }
    TcpStream::connect_timeout(&config.own_node_http(), CONNECT_TIMEOUT).is_ok()
}

/// Stops the process that runs this part, and returns whether there was one. It exits with success, so neither launchd
/// nor systemd restarts it.
pub(crate) fn stop(config: &Config, part: &str) -> anyhow::Result<bool> {
    let running = || Settings::of_running(&config.state, part);
    let Some(settings) = running() else {
        return Ok(false);
    };
    let pid = settings.pid.with_context(|| {
        format!("the running {part} is an older version: stop it with Ctrl-C, or `pomona {part} uninstall-service`")
    })?;
    // The shell's builtin: minimal systems have no `kill` program. A stopped process handles SIGTERM only after SIGCONT.
    let script = "kill -TERM \"$0\" && { kill -CONT \"$0\"; true; }";
    let signal = ["-c", script, &pid.to_string()];
    let sent = std::process::Command::new("sh").args(signal).output().context("cannot run sh")?;
    let deadline = Instant::now() + STOP_TIMEOUT;
    while running().is_some_and(|settings| settings.pid == Some(pid)) {
        if !sent.status.success() {
            bail!("cannot signal the {part} (process {pid}): run this as the user that started it");
        }
        if Instant::now() > deadline {
            bail!("the {part} has not stopped within {STOP_TIMEOUT:?}: end it with `kill -KILL {pid}`");
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(true)
}
