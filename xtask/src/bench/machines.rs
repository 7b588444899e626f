//! Pomona on machines of its own, each a state folder and ports, with the settings of benchmarks.

use std::path::Path;
use std::process::Command;

use anyhow::Context;
use pomona_rig::{Ports, Process};
use serde_json::Value;

use super::{DISK_CACHE_OFF, SPECULATION_OFF, THREADS};
use crate::commands::output;

/// The program with nothing set but its place, and a quiet log.
pub(super) fn plain_pomona(programs: &Path, state: &Path, ports: Ports) -> Command {
    let mut command = Command::new(programs.join("pomona"));
    ports.configure(&mut command, state);
    command.env("POMONA_LOG", "warn");
    command
}

/// The same with this engine on fixed threads, without speculation and disk cache.
pub(super) fn pomona(programs: &Path, state: &Path, engine: &str, ports: Ports) -> Command {
    let mut command = plain_pomona(programs, state, ports);
    command
        .env("POMONA_ENGINE", engine)
        .envs([SPECULATION_OFF, DISK_CACHE_OFF])
        .env("OPENBLAS_NUM_THREADS", THREADS);
    command
}

/// The same as a cluster of one.
pub(super) fn cluster(programs: &Path, state: &Path, engine: &str, ports: Ports) -> Command {
    let mut command = pomona(programs, state, engine, ports);
    command.arg("up");
    command
}

/// The program with the real engine, which chooses its threads, speculates and caches as it does for users.
pub(super) fn default_pomona(programs: &Path, state: &Path, ports: Ports) -> Command {
    let mut command = pomona(programs, state, "mlx", ports);
    for variable in ["OPENBLAS_NUM_THREADS", SPECULATION_OFF.0, DISK_CACHE_OFF.0] {
        command.env_remove(variable);
    }
    command.env("POMONA_FIRST_MODEL", "none");
    command
}

/// Starts a cluster of one with default settings, and returns it with the URL of its node once that is ready.
pub(super) fn default_cluster(
    programs: &Path,
    state: &Path,
    log: &Path,
) -> anyhow::Result<(Process, String)> {
    let ports = Ports::free();
    let mut command = default_pomona(programs, state, ports);
    let process = Process::serve(command.arg("up"), log, &ports.node_url("/v1/ready"))?;
    Ok((process, ports.node_url("")))
}

/// Joins a machine as a rack node. Both commands are the program without arguments, each on its machine.
pub(super) fn join_rack(
    mut at_node: Command,
    mut at_coordinator: Command,
    coordinator_ports: Ports,
    token_options: &[&str],
) -> anyhow::Result<()> {
    at_coordinator.args(["--json", "token", "create", "--role", "rack"]);
    let made: Value = serde_json::from_str(&output("token", at_coordinator.args(token_options))?)?;
    let token = made["token"].as_str().context("no token")?;
    at_node.args(["join", token, "--coordinator", &coordinator_ports.quic_address()]);
    output("join", &mut at_node).map(drop)
}
