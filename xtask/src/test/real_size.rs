//! Runs `tests/real_size`: the programs with models at real size, on a Metal device that computes nothing.

use std::process::Command;

use super::nextest::Built;
use crate::commands::run;
use crate::mlx::platform::LINUX_WHEELS;
use crate::mlx::wheels::HEADERS;
use crate::python;
use crate::report::Report;

const STEP: &str = "models at real size";
const NEEDS_LINUX: &str = "the simulated Metal device needs Linux";
/// Set to `1`, the long form writes its figures into the manual.
const WRITE_VARIABLE: &str = "POMONA_TEST_WRITE_MANUAL";

/// Needs no Python package.
pub(super) fn short(built: &Built, report: &mut Report) -> anyhow::Result<()> {
    if !cfg!(target_os = "linux") {
        report.skip(STEP, NEEDS_LINUX);
        return Ok(());
    }
    report.step(STEP, || run(STEP, &mut harness(python::without_packages()?, built)))
}

/// Every Mac and model of the manual, and the comparison with mlx-lm.
pub(super) fn long(built: &Built, report: &mut Report) -> anyhow::Result<()> {
    anyhow::ensure!(cfg!(target_os = "linux"), "{NEEDS_LINUX}");
    let mut command = harness(python::python(&python::oracle()?), built);
    command.arg("--long");
    if std::env::var(WRITE_VARIABLE).is_ok_and(|value| value == "1") {
        command.arg("--write-manual");
    }
    report.step(STEP, || run(STEP, &mut command))
}

fn harness(mut interpreter: Command, built: &Built) -> Command {
    interpreter
        .arg("-B")
        .arg(crate::root().join("tests/real_size"))
        .arg("--programs")
        .arg(&built.programs)
        .arg("--mlx-headers")
        .arg(LINUX_WHEELS.folder().join(HEADERS))
        .arg("--build")
        .arg(crate::target().join("real-size"));
    interpreter
}
