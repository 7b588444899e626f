//! Runs `tests/real_size`: the programs with models at real size, on a Metal device that computes nothing.

use std::path::Path;
use std::process::Command;

use crate::commands::run;
use crate::python;
use crate::report::Report;
use crate::simulated_mac::{NEEDS_LINUX, script};

const STEP: &str = "models at real size";
/// Set to `1`, the long form writes its figures into the manual.
const WRITE_VARIABLE: &str = "POMONA_TEST_WRITE_MANUAL";

/// The command of the short form, which needs no Python package.
#[cfg(test)]
pub(super) fn short(programs: &Path) -> anyhow::Result<Command> {
    Ok(harness(python::without_packages()?, programs))
}

/// Every Mac and model of the manual, and the comparison with mlx-lm.
pub(super) fn long(programs: &Path, report: &mut Report) -> anyhow::Result<()> {
    anyhow::ensure!(cfg!(target_os = "linux"), "{NEEDS_LINUX}");
    let mut command = harness(python::python(&python::oracle()?), programs);
    command.arg("--long");
    if std::env::var(WRITE_VARIABLE).is_ok_and(|value| value == "1") {
        command.arg("--write-manual");
    }
    report.step(STEP, || run(STEP, &mut command))
}

fn harness(interpreter: Command, programs: &Path) -> Command {
    script(interpreter, "__main__.py", programs)
}
