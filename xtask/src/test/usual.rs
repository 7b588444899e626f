//! The usual tests, in their two tiers: `cargo xtask test` and `cargo xtask test slow`.

use std::hash::{BuildHasher, RandomState};

use anyhow::anyhow;

use super::affected::{ENGINE, TestSelection};
use super::nextest::{Built, FIRST_TIER_PROFILE, SEED_VARIABLES};
use super::selection::{self, Group};
use super::tiers::{LEFT_OUT, Tiers};
use super::tools::TestTools;
use super::{environment, privileges};
use crate::commands::CI;
use crate::report::{Report, in_ci};
use crate::{dist, idle, up};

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

/// The tests of one run.
pub(super) struct UsualTests<'a> {
    pub(super) tiers: Tiers,
    pub(super) selected: &'a TestSelection,
    /// Keeps the first or the second half of the tests.
    pub(super) half: Option<u8>,
    /// Adds the tests of `cargo xtask test full`.
    pub(super) is_full: bool,
}

impl UsualTests<'_> {
    /// Builds and runs them.
    pub(super) fn run(&self, report: &mut Report) -> anyhow::Result<()> {
        if !self.tiers.has_second() {
            report.end_with(LEFT_OUT);
            let built = report.step("build", || Built::build(CI))?;
            return self.run_tests(&built, TestTools::default(), report);
        }

        let built = std::thread::scope(|scope| {
            let installation = scope.spawn(|| {
                let mut of_tools = Report::default();
                (TestTools::install(&mut of_tools), of_tools)
            });
            let mut built = report.step("build, and downloads beside it", || Built::build(CI))?;
            built.seed = self.is_full.then(|| announce_new_seed(report));

            // Only after the build, which would wait for clippy's lock.
            with_verify_in_ci(report, |report| {
                let (tools, of_tools) = report.step("rest of the downloads", || {
                    installation.join().map_err(|_| anyhow!("the installation of tools panicked"))
                })?;
                report.append(of_tools);

                let tools = self.prepare_second_tier(&built, tools?, report)?;
                self.run_tests(&built, tools, report)
            })?;
            anyhow::Ok(built)
        })?;

        if self.is_full {
            // With the features that programs have by themselves, as people build them.
            report.step("product", up::build_release)?;
            super::install(&built, report)?;
        }
        Ok(())
    }

    /// Packs the programs, and adds the long tests to those that are skipped.
    fn prepare_second_tier(
        &self,
        built: &Built,
        mut tools: TestTools,
        report: &mut Report,
    ) -> anyhow::Result<TestTools> {
        if self.selected.has_process_tests() {
            report.step("packages", || dist::pack(&built.programs, &built.programs.join("dist"), None))?;
        }

        let mut long = LONG_TESTS.to_vec();
        if self.is_full {
            tools.add_servers(report)?
        } else {
            long.push((selection::SERVERS, "servers"))
        }
        for (group, kind) in long {
            report.skip(group.name, &format!("long; `cargo xtask test {kind}` runs it"));
            tools.skipped.push(group);
        }
        Ok(tools)
    }

    fn run_tests(&self, built: &Built, tools: TestTools, report: &mut Report) -> anyhow::Result<()> {
        let (selected, tiers) = (self.selected.filterset(), self.tiers.filterset(built)?);
        let wanted = format!("({selected}) and ({tiers}) and {}", selection::all_but(&tools.skipped));
        let left_out = privileges::leave_out(built, &wanted, &tools.lacking, report)?;

        let mut command = built.tests(&format!("{wanted} and not ({left_out})"));
        environment::remove_proxies(&mut command);
        // OpenBLAS's threads spin while they wait for each other, which wastes cores that tests share.
        command.envs(tools.variables).env("OPENBLAS_NUM_THREADS", "1");
        if self.tiers == Tiers::First {
            command.args(FIRST_TIER_PROFILE);
        }
        if let Some(half) = self.half {
            // A test's name decides its half, so a new test moves no other.
            command.args(["--partition", &format!("hash:{half}/2")]);
            report.skip("the other half of the second tier", "`cargo xtask test slow` runs both");
        }
        let tested = super::nextest::run("tests", &mut command, report);

        // A run of nextest has each test once, so the second back end needs a run of its own.
        if self.tiers.has_first() && self.selected.has_package(ENGINE) {
            return tested.and(super::metals_paths(built, self.is_full, report));
        }
        tested
    }
}

/// Draws a seed, so that property tests meet other inputs than in CI.
fn announce_new_seed(report: &mut Report) -> u32 {
    let seed = RandomState::new().hash_one(()) as u32;

    let variables = SEED_VARIABLES.map(|name| format!("{name}={seed}")).join(" ");
    let line = format!("The seed is {seed}. To repeat its tests: {variables} cargo xtask test all");
    println!("\n{line}");
    report.end_with(&line);
    seed
}

/// In CI, `verify` gets the processor time that the downloads and tests leave while they wait.
fn with_verify_in_ci(
    report: &mut Report,
    tests: impl FnOnce(&mut Report) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if in_ci() {
        return idle::verify_beside(report, tests);
    }
    report.skip("format, lints and documentation", "`cargo xtask verify` checks them");
    tests(report)
}
