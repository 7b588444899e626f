//! Runs tests with cargo-nextest; `.config/nextest.toml` says which run side by side.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::junit;
use crate::commands::{self, WORKSPACE, build_tool, cargo, cargo_all, exists, output};
use crate::report::{Report, TestTime};

const VERSION: &str = "0.9.143";
/// Tests and the programs that they start; no documentation has examples that run.
const TARGETS: [&str; 4] = ["--tests", "--bin=pomona", "--bin=pomona-engine", "--bin=scripted-engine"];

/// The built programs and tests of one profile.
pub(super) struct Built {
    /// Folder of the programs.
    pub(super) programs: PathBuf,
    nextest: PathBuf,
}

impl Built {
    pub(super) fn build(profile: &str) -> anyhow::Result<Self> {
        let built = Self { programs: crate::target().join(profile), nextest: install()? };
        commands::run("build", cargo_all("build", profile).args(TARGETS))?;
        if cfg!(target_os = "linux") {
            let mut compiler = Command::new("cc");
            compiler.args(["-O2", "-shared", "-fPIC", "-o"]).arg(built.cached_ids());
            commands::run("cc", compiler.arg(crate::root().join("xtask/src/test/cached_ids.c")).arg("-ldl"))?;
        }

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
        let mut command = self.nextest("run");
        command
            .arg("--binaries-metadata")
            .arg(self.binaries())
            .arg("--cargo-metadata")
            .arg(self.metadata())
            .args(["--run-ignored", "all", "--no-tests", "fail", "--filterset", filterset])
            .env("POMONA_TEST_PROGRAMS", &self.programs)
            .env("POMONA_TEST_CACHED_IDS", self.cached_ids());
        command
    }

    fn nextest(&self, subcommand: &str) -> Command {
        let mut command = build_tool(&self.nextest);
        command.args(["nextest", subcommand]);
        command
    }

    /// The library that `.config/nextest.toml` preloads into the engine's tests.
    fn cached_ids(&self) -> PathBuf {
        self.programs.join("cached_ids.so")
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
    let junit = crate::target().join("nextest/default/junit.xml");
    let _ = fs::remove_file(&junit);
    let result = report.step(step, || commands::run("nextest", command));

    let times = junit::test_times(&fs::read_to_string(junit).unwrap_or_default());
    report.add_tests(
        times.into_iter().map(|test| TestTime { name: format!("{} ({step})", test.name), ..test }),
    );
    result
}

/// Finds cargo-nextest, or builds it into `target/`.
fn install() -> anyhow::Result<PathBuf> {
    if exists("cargo-nextest") {
        return Ok("cargo-nextest".into());
    }
    let root = crate::target().join("nextest");
    let program = root.join("bin/cargo-nextest");
    if !program.exists() {
        println!("building cargo-nextest, once; https://nexte.st has ready-made ones");
        let mut install = cargo();
        install.args(["install", "--locked", "--debug", "cargo-nextest", "--version", VERSION]);
        commands::run("cargo install", install.arg("--root").arg(root))?;
    }
    Ok(program)
}
