//! `cargo xtask test`.

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::ValueEnum;

use crate::commands::{CI, RELEASE, cargo_all, cargo_test, run};
use crate::report::Report;
use crate::{darwin, dist, mlx, model, node, page, prometheus, python, released, servers, up, verify};

/// Longer tests than those of every submission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Everything, with the long figures.
    Full,
    /// Faults of a whole cluster, in full length.
    Cluster,
    /// A hot laptop sheds batch work.
    Offload,
    /// Two thousand clients at three nodes with real engines.
    Crowd,
    /// Machines of the released version are updated under load.
    Update,
    /// mlx-lm, vllm-mlx and llama-server as engines; LiteLLM in front and behind.
    Servers,
    /// Coding agents and SDKs.
    Clients,
    /// A real Gemma and a real Qwen against mlx-lm.
    Models,
    /// The page in Chromium; writes the pictures of the manual.
    Page,
    /// Installs from this repository's git URL, with a build of its own.
    Install,
    /// Repeated acceptance runs on a real engine.
    Accept,
}

/// Tests that the usual run leaves out, with the reason.
const LONG_TESTS: [(&str, &str); 7] = [
    (
        "repeated acceptance runs",
        "long; `cargo xtask test accept` runs them, one short run on a real engine ran",
    ),
    (
        "live comparison with mlx-lm",
        "long; `cargo xtask test full` runs it, goldens ran",
    ),
    (
        "update of the released version",
        "builds it; `cargo xtask test update` runs it, stored state and messages of that version were read",
    ),
    (
        "coding agents and SDKs",
        "large; `cargo xtask test clients` runs them, their requests ran",
    ),
    (
        "real models of other families",
        "large; `cargo xtask test models` runs them, tiny models ran",
    ),
    (
        "servers of other programs, adopted, in front and behind",
        "large; `cargo xtask test servers` runs them, stand-ins ran",
    ),
    (
        "install from a git URL",
        "builds everything again; `cargo xtask test install` runs it, archive and .deb were installed",
    ),
];

/// What CI runs, or one of the kinds.
pub(crate) fn test(kind: Option<Kind>, report: &mut Report) -> anyhow::Result<()> {
    let full = match kind {
        None => false,
        Some(Kind::Full) => true,
        Some(Kind::Cluster) => return cluster(None, report),
        Some(Kind::Offload) => return cluster(Some("offload"), report),
        Some(Kind::Crowd) => return cluster(Some("crowd"), report),
        Some(Kind::Update) => return cluster(Some("update"), report),
        Some(Kind::Servers) => return others(report),
        Some(Kind::Clients) => return clients(report),
        Some(Kind::Page) => return page_in_browser(report),
        Some(Kind::Install) => return opt_in("a_git_url", "POMONA_TEST_INSTALL", report),
        Some(Kind::Accept) => return opt_in("accept::", "POMONA_TEST_ACCEPT", report),
        Some(Kind::Models) => return models(report),
    };
    report.step("set-up", mlx::ensure)?;
    report.step("build", || build(CI))?;
    let programs = crate::target().join(CI);
    report.step("packages", || dist::pack(&programs, &programs.join("dist"), None))?;
    let gguf = model::gguf()?;
    let clients = python::install("clients")?;
    let vocabularies = servers::llama_sources()?.join("models");
    let servers = if full { servers::install()? } else { Vec::new() };
    let browser = match page::browser() {
        Ok(browser) => page::test_variables(browser)?,
        Err(why) => {
            report.skip("the page in a browser", &format!("{why:#}"));
            Vec::new()
        }
    };
    let prometheus =
        prometheus::program().inspect_err(|why| report.skip("dashboard and alerts", &format!("{why:#}")));
    report.step("tests", || {
        let mut command = cargo_all("test", CI);
        command
            .args(WHAT)
            .arg("--no-fail-fast")
            .envs(real(&gguf, CI))
            .env("POMONA_TEST_CLIENTS", &clients)
            .env("POMONA_TEST_VOCABULARIES", &vocabularies)
            .envs(browser)
            .envs(prometheus.map(|program| ("POMONA_TEST_PROMETHEUS", program)))
            .envs(servers);
        // Real processes share two cores: tests of one binary run one after the other there.
        run("cargo test", &mut command)
    })?;
    if full {
        // With the features that programs have by themselves, as people build them.
        report.step("product", || up::build().map(|_| ()))?;
    } else {
        for (name, why) in LONG_TESTS {
            report.skip(name, why);
        }
    }
    verify::verify(report)?;
    darwin::check(report)
}

/// Programs and tests; no documentation has examples that run.
const WHAT: [&str; 3] = ["--lib", "--bins", "--tests"];

/// Builds the programs, and the tests with them.
fn build(profile: &str) -> anyhow::Result<()> {
    run("build", cargo_all("build", profile).args(WHAT))
}

/// Where tests find the real model and the programs that were built.
fn real(gguf: &Path, profile: &str) -> [(&'static str, PathBuf); 2] {
    [
        ("POMONA_TEST_GGUF", gguf.to_owned()),
        ("POMONA_TEST_PROGRAMS", crate::target().join(profile)),
    ]
}

/// The end-to-end tests with servers of other programs: adopted as engines, in front of a cluster and behind one.
fn others(report: &mut Report) -> anyhow::Result<()> {
    report.step("set-up", mlx::ensure)?;
    report.step("build", || build(CI))?;
    let gguf = model::gguf()?;
    let servers = servers::install()?;
    report.step("tests", || {
        let mut command = cargo_test("e2e", CI);
        command
            .args(["--", "adopted", "litellm", "--nocapture"])
            .envs(real(&gguf, CI))
            .envs(servers);
        run("cargo test", &mut command)
    })
}

/// A real Gemma and a real Qwen against mlx-lm, on the same weights.
fn models(report: &mut Report) -> anyhow::Result<()> {
    report.step("set-up", mlx::ensure)?;
    report.step("build", || build(CI))?;
    let (gguf, others) = (model::gguf()?, model::other_families()?);
    let oracle = python::oracle()?;
    report.step("tests", || {
        let mut command = cargo_test("e2e", CI);
        command
            .args(["--", "real_models_of_other_families", "--nocapture"])
            .envs(real(&gguf, CI))
            .env("POMONA_TEST_ORACLE", &oracle)
            .env("POMONA_TEST_FAMILIES", std::env::join_paths(&others)?);
        run("cargo test", &mut command)
    })
}

/// End-to-end tests that run only when their variable is set.
fn opt_in(filter: &str, variable: &str, report: &mut Report) -> anyhow::Result<()> {
    report.step("set-up", mlx::ensure)?;
    report.step("build", || build(CI))?;
    let mut command = cargo_test("e2e", CI);
    command
        .args(["--", filter, "--nocapture"])
        .envs(real(&model::gguf()?, CI))
        .env(variable, "1");
    report.step("tests", || run("cargo test", &mut command))
}

fn page_in_browser(report: &mut Report) -> anyhow::Result<()> {
    report.step("set-up", mlx::ensure)?;
    report.step("build", || build(CI))?;
    let mut command = cargo_test("e2e", CI);
    command
        .args(["--", "page::", "--nocapture"])
        .envs(real(&model::gguf()?, CI))
        .envs(page::test_variables(page::browser()?)?)
        .env("POMONA_TEST_SCREENSHOTS", crate::root().join("docs/page"));
    report.step("tests", || run("cargo test", &mut command))
}

/// Coding agents and SDKs as their users install them, where they reach nothing but this machine.
fn clients(report: &mut Report) -> anyhow::Result<()> {
    report.step("set-up", mlx::ensure)?;
    report.step("build", || build(CI))?;
    let gguf = model::gguf()?;
    let agents = node::install("tests/clients/package.json")?;
    let (sdks, aider) = (python::install("sdks")?, python::install("aider")?);
    report.step("tests", || {
        let mut command = Command::new("unshare");
        command
            .args([
                "--map-root-user",
                "--net",
                "sh",
                "-c",
                "ip link set lo up && exec \"$@\"",
                "sh",
            ])
            .arg("cargo")
            .args(cargo_test("e2e", CI).get_args())
            .args(["--offline", "--", "agents", "--nocapture"])
            .current_dir(crate::root())
            .envs(real(&gguf, CI))
            .env("POMONA_TEST_AGENTS", &agents)
            .env("POMONA_TEST_SDKS", &sdks)
            .env("POMONA_TEST_AIDER", &aider);
        run("cargo test", &mut command)
    })
}

/// The scenarios of `tests/cluster` in full, or one of them; the last line is their figures as JSON.
fn cluster(only: Option<&str>, report: &mut Report) -> anyhow::Result<()> {
    report.step("set-up", mlx::ensure)?;
    report.step("build", || build(RELEASE))?;
    let gguf = model::gguf()?;
    if only.is_none() {
        let mut restores = cargo_test("restored", RELEASE);
        run("200 restores", restores.env("POMONA_TEST_RESTORES", "200"))?;
        let mut losses = cargo_test("e2e", RELEASE);
        losses
            .args(["--", "backups", "clients_of_one_name"])
            .envs(real(&gguf, RELEASE));
        run(
            "lost coordinators",
            losses.env("POMONA_TEST_CLIENTS", python::install("clients")?),
        )?;
    }
    let mut command = cargo_test("cluster", RELEASE);
    if let Some(scenario) = only {
        command.args(["--", scenario]);
    }
    if matches!(only, None | Some("update")) {
        command.env("POMONA_TEST_RELEASED", released::build()?);
    }
    command
        .envs(real(&gguf, RELEASE))
        .env("POMONA_TEST_CLUSTER", "full");
    // Not a step: the figures are the last thing that is printed.
    run("cargo test", &mut command)?;
    report.forget();
    Ok(())
}
