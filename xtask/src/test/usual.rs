//! The usual tests: what `cargo xtask test` runs without a kind.

use anyhow::anyhow;

use super::affected::{ENGINE, TestSelection};
use super::nextest::Built;
use super::selection::{self, Group};
use super::tools::TestTools;
use crate::commands::CI;
use crate::report::{Report, in_ci};
use crate::{dist, idle, servers, up};

/// Tests that only their own kind runs.
const LONG_TESTS: [(Group, &str); 11] = [
    (selection::INSTALL, "install"),
    (selection::AGENT, "agent"),
    (selection::ACCEPT, "accept"),
    (selection::ALERTS, "alerts"),
    (selection::BATCHES, "batches"),
    (selection::UPDATE, "update"),
    (selection::LONG_SCENARIOS, "cluster"),
    (selection::CLIENTS, "clients"),
    (selection::MODELS, "models"),
    (selection::RACK, "rack"),
    (selection::FAMILIES, "families"),
];

/// Builds and runs the selected tests, and in CI `verify` too. `is_full` adds those of `cargo xtask test full`.
pub(super) fn run(selected: &TestSelection, is_full: bool, report: &mut Report) -> anyhow::Result<()> {
    let (built, tools) = build_and_install(report)?;
    let tests = |report: &mut Report| run_tests(&built, tools, selected, is_full, report);
    if in_ci() {
        idle::verify_beside(report, tests)?;
    } else {
        report.skip("format, lints and documentation", "`cargo xtask verify` checks them");
        tests(report)?;
    }

    if is_full {
        // With the features that programs have by themselves, as people build them.
        report.step("product", up::build)?;
        super::install(&built, report)?;
    }
    Ok(())
}

fn build_and_install(report: &mut Report) -> anyhow::Result<(Built, TestTools)> {
    let mut of_tools = Report::default();
    let ready = report.step("build, and downloads beside it", || {
        std::thread::scope(|scope| {
            let tools = scope.spawn(|| TestTools::install(&mut of_tools));
            let built = Built::build(CI);
            let tools = tools.join().map_err(|_| anyhow!("the installation of tools panicked"))?;
            Ok((built?, tools?))
        })
    });
    report.append(of_tools);
    ready
}

fn run_tests(
    built: &Built,
    tools: TestTools,
    selected: &TestSelection,
    is_full: bool,
    report: &mut Report,
) -> anyhow::Result<()> {
    if selected.has_process_tests() {
        report.step("packages", || dist::pack(&built.programs, &built.programs.join("dist"), None))?;
    }

    let TestTools { mut variables, mut skipped } = tools;
    let mut long = LONG_TESTS.to_vec();
    match is_full {
        true => variables.extend(servers::install()?),
        false => long.push((selection::SERVERS, "servers")),
    }
    for (group, kind) in long {
        report.skip(group.name, &format!("long; `cargo xtask test {kind}` runs it"));
        skipped.push(group);
    }

    let mut command =
        built.tests(&format!("({}) and {}", selected.filterset(), selection::all_but(&skipped)));
    // OpenBLAS's threads spin while they wait for each other, which wastes cores that tests share.
    command.envs(variables).env("OPENBLAS_NUM_THREADS", "1");
    super::nextest::run("tests", &mut command, report)?;

    // A run of nextest has each test once, so the second back end needs a run of its own.
    if selected.has_package(ENGINE) {
        super::metals_paths(built, is_full, report)?;
    }
    Ok(())
}
