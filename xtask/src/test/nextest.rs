//! Runs tests with cargo-nextest; `.config/nextest.toml` says which run side by side.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use serde_json::Value;

use super::{core_seconds, engine_script, environment, junit, preload};
use crate::commands::{self, WORKSPACE, build_tool, cargo, cargo_all, output};
use crate::python;
use crate::report::{Report, TestTime};

/// Tests and the programs that they start; no documentation has examples that run.
const TARGETS: [&str; 5] =
    ["--tests", "--bin=pomona", "--bin=pomona-engine", "--bin=scripted-engine", "--bin=failing-gpu"];
/// Selects the profile in which a hung test ends after ten minutes.
pub(super) const FIRST_TIER_PROFILE: [&str; 2] = ["--profile", "first-tier"];
pub(super) const SEED_VARIABLES: [&str; 2] = ["PROPTEST_RNG_SEED", "POMONA_TEST_SEED"];
const SHOWN_FAILURES: usize = 3;

/// The built programs and tests of one profile.
pub(super) struct Built {
    /// Folder of the programs.
    pub(super) programs: PathBuf,
    /// Replaces the fixed seed of the tests that draw their inputs.
    pub(super) seed: Option<u32>,
    nextest: PathBuf,
}

#[derive(Debug)]
pub(super) struct ListedTest {
    pub(super) binary_id: String,
    pub(super) program: PathBuf,
    pub(super) name: String,
}

/// The filterset of exactly these tests.
pub(super) fn filterset_of(tests: &[ListedTest]) -> String {
    let filters =
        tests.iter().map(|test| format!(" or (binary_id(={}) and test(={}))", test.binary_id, test.name));
    std::iter::once("none()".to_owned()).chain(filters).collect()
}

impl Built {
    pub(super) fn build(profile: &str) -> anyhow::Result<Self> {
        let built = Self { programs: crate::target().join(profile), seed: None, nextest: install()? };
        commands::run("build", cargo_all("build", profile).args(TARGETS))?;
        preload::build(&built.programs)?;
        engine_script::write(&built.programs)?;

        // With these two lists a run needs no cargo, whose lock the lints hold meanwhile.
        let mut list = built.nextest("list");
        list.args(["--cargo-profile", profile, "--cargo-quiet"]).args(WORKSPACE).args([
            "--tests",
            "--list-type",
            "binaries-only",
            "--message-format",
            "json",
        ]);
        fs::write(built.binaries(), output("nextest list", &mut list)?)?;
        let mut metadata = cargo();
        metadata.args(["metadata", "--format-version", "1", "--locked", "--all-features"]);
        fs::write(built.metadata(), output("cargo metadata", &mut metadata)?)?;
        Ok(built)
    }

    /// The command that runs the tests of a filterset, ignored ones too. It fails if there are none.
    pub(super) fn tests(&self, filterset: &str) -> Command {
        let mut command = self.without_cargo("run");
        environment::remove_settings(&mut command);
        command
            .args(["--run-ignored", "all", "--no-tests", "fail", "--filterset", filterset])
            .env("POMONA_TEST_PROGRAMS", &self.programs)
            .env("POMONA_TEST_CORE_SECONDS", core_seconds_folder());
        command.envs(self.seed.iter().flat_map(|seed| SEED_VARIABLES.map(|name| (name, seed.to_string()))));
        preload::configure(&mut command);
        engine_script::configure(&mut command, &self.programs);
        command
    }

    /// Lists the ignored tests among those of a filterset. A filterset cannot ask for that attribute.
    pub(super) fn ignored_tests(&self, filterset: &str) -> anyhow::Result<Vec<ListedTest>> {
        let mut list = self.without_cargo("list");
        list.args(["--run-ignored", "only", "--message-format", "json", "--filterset", filterset]);
        let listed: Value = serde_json::from_str(&output("nextest list", &mut list)?)?;

        let mut ignored = Vec::new();
        for (binary_id, suite) in listed["rust-suites"].as_object().into_iter().flatten() {
            let program =
                suite["binary-path"].as_str().context("nextest lists tests without their program")?;
            let tests = suite["testcases"].as_object().into_iter().flatten();
            let matching = tests.filter(|(_, test)| test["filter-match"]["status"] == "matches");
            ignored.extend(matching.map(|(name, _)| ListedTest {
                binary_id: binary_id.clone(),
                program: program.into(),
                name: name.clone(),
            }));
        }
        Ok(ignored)
    }

    fn without_cargo(&self, subcommand: &str) -> Command {
        let mut command = self.nextest(subcommand);
        command.arg("--binaries-metadata").arg(self.binaries()).arg("--cargo-metadata").arg(self.metadata());
        command
    }

    fn nextest(&self, subcommand: &str) -> Command {
        let mut command = build_tool(&self.nextest);
        command.args(["nextest", subcommand]);
        command
    }

    fn binaries(&self) -> PathBuf {
        self.programs.join("test-binaries.json")
    }

    fn metadata(&self) -> PathBuf {
        self.programs.join("test-metadata.json")
    }
}

/// Runs a command of [`Built::tests`] as a step, and notes its tests' times.
pub(super) fn run(step: &str, command: &mut Command, report: &mut Report) -> anyhow::Result<()> {
    let junit = crate::target().join("nextest/junit.xml");
    let _ = fs::remove_file(&junit);
    let _ = fs::remove_dir_all(core_seconds_folder());
    fs::create_dir_all(core_seconds_folder())?;

    let result = report.step(step, || commands::run("nextest", command));

    let core_seconds = core_seconds::read(&core_seconds_folder());
    let junit = fs::read_to_string(junit).unwrap_or_default();
    let times = junit::test_seconds(&junit);
    report.add_tests(times.into_iter().map(|(name, seconds)| TestTime {
        seconds,
        core_seconds: core_seconds.get(&name).copied(),
        name: format!("{name} ({step})"),
    }));

    // The error is printed last. A test's own output may be hundreds of lines, far above the end of a log.
    let failures = junit::failures(&junit);
    result.map_err(|error| {
        anyhow::anyhow!(
            "{error:#}\n\n{}",
            failures.iter().take(SHOWN_FAILURES).cloned().collect::<Vec<_>>().join("\n\n")
        )
    })
}

/// The folder in which `run-test.sh` leaves its records.
fn core_seconds_folder() -> PathBuf {
    crate::target().join("nextest/core-seconds")
}

/// Finds a cargo-nextest that is new enough for `.config/nextest.toml`, or downloads one into `target/`.
fn install() -> anyhow::Result<PathBuf> {
    let checked = build_tool("cargo-nextest").args(["nextest", "show-config", "version"]).output();
    if checked.is_ok_and(|checked| checked.status.success()) {
        return Ok("cargo-nextest".into());
    }
    Ok(python::install("nextest")?.join("bin/cargo-nextest"))
}
