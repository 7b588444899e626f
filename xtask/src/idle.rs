//! Runs `verify` in the processor time that tests leave unused: most of them wait for timers.

use std::process::Command;

use anyhow::ensure;
use pomona_rig::Process;

use crate::commands::exists;
use crate::report::Report;
use crate::verify::{VerifyOptions, verify};

/// Runs `verify` at idle priority beside the tests, or after them where the system has no such priority.
/// Rustdoc is left out, since `.ci/run` has no minutes to spare.
pub(crate) fn verify_beside(
    report: &mut Report,
    tests: impl FnOnce(&mut Report) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if !exists("chrt") {
        let tested = tests(report);
        return tested.and(verify(&VerifyOptions { skip_rustdoc: true }, report));
    }

    // In a process of its own, whose core-seconds count only when it is awaited, and so for no step of the tests.
    let log = crate::target().join("verify.log");
    let mut command = Command::new("chrt");
    command.args(["--idle", "0"]).arg(std::env::current_exe()?).args(["verify", "--skip-rustdoc"]);
    let mut background = Process::start(&mut command, &log)?;

    let tested = tests(report);
    let verified = report.step("verify (seconds after the tests, core-seconds of all of it)", || {
        let status = background.child().wait()?;
        print!("{}", String::from_utf8_lossy(&std::fs::read(&log)?));
        ensure!(status.success(), "`cargo xtask verify` ended with {status}");
        Ok(())
    });
    tested.and(verified)
}
