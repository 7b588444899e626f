//! Runs `tests/agent_day`: a scripted day of each coding agent, in which every request's cached tokens are checked.

use std::path::Path;
use std::process::Command;

use crate::{hub, node, python};

/// Set to `1`, the agents' requests replace the recorded ones.
const RECORD_VARIABLE: &str = "POMONA_TEST_RECORD_DAYS";

/// The command that replays the recorded requests.
pub(super) fn replay(programs: &Path) -> anyhow::Result<Command> {
    let mut command = python::python(&python::install_alone("scale")?);
    command.arg(crate::root().join("tests/agent_day")).arg("--programs").arg(programs);
    Ok(command)
}

/// The command that runs the agents themselves.
pub(super) fn live(programs: &Path) -> anyhow::Result<Command> {
    let mut command = replay(programs)?;
    command
        .arg("--agents")
        .arg(node::install("tests/clients/package.json")?)
        .arg("--vocabulary")
        .arg(hub::GRANITE.download()?.join("tokenizer.json"));
    if std::env::var(RECORD_VARIABLE).is_ok_and(|value| value == "1") {
        command.arg("--record");
    }
    Ok(command)
}
