//! `cargo xtask test`.

mod affected;
mod agent_day;
mod core_seconds;
mod engine_script;
mod environment;
mod journeys;
mod junit;
mod nextest;
mod preload;
mod privileges;
mod real_size;
#[cfg(test)]
mod scenarios;
mod selection;
mod sequence;
mod tiers;
mod tools;
mod usual;

use std::path::Path;
use std::process::Command;

use clap::ValueEnum;

use self::affected::TestSelection;
use self::nextest::{Built, FIRST_TIER_PROFILE};
pub(crate) use self::sequence::Options as SequenceOptions;
use self::tiers::Tiers;
use self::tools::TestTools;
use self::usual::UsualTests;
use crate::commands::{CI, RELEASE, cargo_test, run};
use crate::report::Report;
use crate::{
    bench, dist, git_install, hub, mlx, model, node, page, prometheus, python, released, servers, up,
};

/// Other tests than the first tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// The second tier: real processes, the engine in f32, and tests that need root, a browser or a download.
    Slow,
    /// Both tiers, in one run.
    All,
    /// Both tiers, with `servers` and `install`.
    Full,
    /// Only the tests of real processes.
    E2e,
    /// Only the engine's tests and the short agent scenario, with Metal's paths on the CPU.
    Metal,
    /// Only our kernels, under the emulator. On a Mac they must also compile and run with Metal.
    Kernels,
    /// Faults of a whole cluster, in full length.
    Cluster,
    /// The commands of the guide on real engines, with restarts and changes of network. Needs root.
    Journeys,
    /// Many seeded sequences of operators' commands, with jobs and streams in flight.
    Sequence,
    /// The manual's alerts in a real Prometheus, while a rack node dies and returns and laptops are away.
    Alerts,
    /// A hot laptop sheds batch work.
    Offload,
    /// A long conversation leaves a laptop with its KV, over a link of 1 Gbit/s. Needs root.
    KvMove,
    /// Shared prefills of every family and under every fault, and standby copies after the idle minute.
    Rack,
    /// Caches, restarts, moves and drafts of the families that the usual tests leave out, also on Metal's paths.
    Families,
    /// Every model and Mac of the manual at real size, on a simulated Metal device, and against mlx-lm.
    RealSize,
    /// Two thousand clients at three nodes with real engines.
    Crowd,
    /// Batch jobs at full size, while coordinators and nodes are killed.
    Batches,
    /// Machines of the last release are updated under load.
    Update,
    /// mlx-lm, vllm-mlx and llama-server as engines; LiteLLM in front and behind.
    Servers,
    /// Coding agents and SDKs.
    Clients,
    /// A real Gemma, Granite, SmolLM2 and Qwen against mlx-lm.
    Models,
    /// The page in Chromium; writes the pictures of the manual.
    Page,
    /// Installs from a git URL, with an optimised build of its own.
    Install,
    /// Repeated acceptance runs on a real engine.
    Accept,
    /// Claude Code's recorded conversation at its real size, on a real Granite with default settings.
    Agent,
}

pub(crate) const DEVICE_VARIABLE: &str = "POMONA_ENGINE_DEVICE";
const METAL_ON_CPU: &str = "metal-on-cpu";
/// The engine's tests that run again with Metal's paths. The others have those always, or compute nothing with MLX.
const ON_METALS_PATHS: &str = "package(pomona-engine) and not test(/^(runtime::metal_rules|worker::(failure|tuning))::|metal_source|kernel::|tiled::|::clang_|_on_a_gpu$/)";
/// The tests that read MLX's counter of memory.
const MEMORY: &str = "package(pomona-engine) and (binary(/_memory$/) or test(/^lean_drafts::/))";
const KERNELS: &str = "package(pomona-engine) and test(/^layers::delta::|metal_source|kernel::|tiled::/)";

/// The first tier or one of the kinds. `since` keeps those tests of a tier that the changes since a revision can affect.
pub(crate) fn test(
    kind: Option<Kind>,
    since: Option<&str>,
    half: Option<u8>,
    seeds: &SequenceOptions,
    report: &mut Report,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        cfg!(target_os = "linux")
            || !matches!(kind, Some(Kind::Cluster | Kind::Journeys | Kind::KvMove | Kind::Clients)),
        "these tests need Linux's network namespaces; `cargo xtask test` runs here"
    );
    anyhow::ensure!(
        since.is_none() || matches!(kind, None | Some(Kind::Slow | Kind::All)),
        "--since selects among the two tiers: give it alone, or with `slow` or `all`"
    );
    anyhow::ensure!(
        half.is_none() || kind == Some(Kind::Slow),
        "--half divides the second tier: give it with `slow`"
    );
    let selected = since.map_or(Ok(TestSelection::All), TestSelection::since)?;
    report.step("set-up", if kind.is_none() { mlx::ensure } else { mlx::ensure_for_packages })?;

    // The clients of the two scenarios are so many that the tests themselves have to be optimised.
    let profile = if matches!(kind, Some(Kind::Cluster | Kind::Crowd)) { RELEASE } else { CI };
    let mut build = || report.step("build", || Built::build(profile));
    let usual = |tiers, selected| UsualTests { tiers, selected, half, is_full: kind == Some(Kind::Full) };
    let mut command = match kind {
        None => return usual(Tiers::First, &selected).run(report),
        Some(Kind::Slow) => return usual(Tiers::Second, &selected).run(report),
        Some(Kind::All | Kind::Full) => return usual(Tiers::Both, &selected).run(report),
        Some(Kind::E2e) => return usual(Tiers::Both, &TestSelection::PROCESSES).run(report),
        Some(Kind::Metal) => return metal(&build()?, report),
        Some(Kind::Families) => return families(&build()?, report),
        Some(Kind::RealSize) => return real_size::long(&build()?.programs, report),
        Some(Kind::Cluster) => return cluster(&build()?, report),
        Some(Kind::Offload) => return build().and_then(|_| measure_product("offload", report)),
        Some(Kind::KvMove) => return build().and_then(|_| measure_product("kv_move", report)),
        Some(Kind::Crowd) => return build().and_then(|_| scenarios(RELEASE, &["--exact", "crowd"], report)),
        Some(Kind::Batches) => return build().and_then(|_| scenarios(CI, &["batch_"], report)),
        Some(Kind::Update) => return build().and_then(|_| scenarios(CI, &["--exact", "update"], report)),
        Some(Kind::Install) => return install(&build()?, report),
        Some(Kind::Clients) => return clients(&build()?, report),
        Some(Kind::Kernels) => kernels(&build()?),
        Some(Kind::Journeys) => long_journeys(&build()?, report)?,
        Some(Kind::Sequence) => sequence::command(&build()?, seeds),
        Some(Kind::Servers) => other_servers(&build()?, report)?,
        Some(Kind::Page) => page_with_pictures(&build()?)?,
        Some(Kind::Accept) => alone(&build()?, selection::ACCEPT.filterset)?,
        Some(Kind::Alerts) => alerts(&build()?)?,
        Some(Kind::Rack) => build()?.tests(selection::RACK.filterset),
        Some(Kind::Models) => models(&build()?, report)?,
        Some(Kind::Agent) => agent(&build()?, report)?,
    };
    nextest::run("tests", &mut command, report)
}

fn metal(built: &Built, report: &mut Report) -> anyhow::Result<()> {
    metals_paths(built, true, report)?;
    report.step("agent's prefills on Metal's paths", || {
        bench::agent::check_counts(&built.programs, METAL_ON_CPU)
    })
}

/// The engine's tests, with the decisions that the engine takes on a Mac.
fn metals_paths(built: &Built, with_long: bool, report: &mut Report) -> anyhow::Result<()> {
    let skipped =
        if with_long { Vec::new() } else { vec![selection::LONG_ON_METALS_PATHS, selection::FAMILIES] };
    for group in &skipped {
        report.skip(group.name, "long; `cargo xtask test metal` runs it");
    }
    let mut command = built.tests(&format!("{ON_METALS_PATHS} and {}", selection::all_but(&skipped)));
    command.env(DEVICE_VARIABLE, METAL_ON_CPU).env("OPENBLAS_NUM_THREADS", "1");
    if !with_long {
        command.args(FIRST_TIER_PROFILE);
    }
    nextest::run("tests on Metal's paths", &mut command, report)?;

    // A Mac has had its own pages in that run.
    if cfg!(target_os = "linux") {
        let mut command = built.tests(MEMORY);
        command.args(FIRST_TIER_PROFILE).env(DEVICE_VARIABLE, METAL_ON_CPU).env("OPENBLAS_NUM_THREADS", "1");
        preload::add_metal_pages(&mut command);
        nextest::run("memory tests with a Mac's pages", &mut command, report)?;
    }
    Ok(())
}

fn families(built: &Built, report: &mut Report) -> anyhow::Result<()> {
    let all = selection::FAMILIES.filterset;
    let mut usual = built.tests(all);
    usual.env("OPENBLAS_NUM_THREADS", "1");
    nextest::run("tests", &mut usual, report)?;
    let mut metal = built.tests(&format!("{ON_METALS_PATHS} and {all}"));
    metal.env(DEVICE_VARIABLE, METAL_ON_CPU).env("OPENBLAS_NUM_THREADS", "1");
    nextest::run("tests on Metal's paths", &mut metal, report)
}

/// References compute on the CPU, so that a Mac's GPU runs nothing but the kernels.
fn kernels(built: &Built) -> Command {
    let mut command = built.tests(KERNELS);
    command.env(DEVICE_VARIABLE, "cpu");
    if cfg!(target_os = "macos") {
        command.env("POMONA_TEST_METAL", "1");
    }
    command
}

/// The command that runs tests one after the other, with their output on the terminal.
fn alone(built: &Built, filterset: &str) -> anyhow::Result<Command> {
    let mut command = built.tests(filterset);
    command.args(["--no-capture", "--final-status-level", "fail"]).env("POMONA_TEST_GGUF", model::gguf()?);
    Ok(command)
}

fn long_journeys(built: &Built, report: &mut Report) -> anyhow::Result<Command> {
    journeys::install_tools()?;
    journeys::install_mac_tools()?;
    let packages = built.programs.join("dist");
    report.step("packages", || dist::pack(&built.programs, &packages, None))?;
    let mut command = alone(built, selection::JOURNEYS.filterset)?;
    command.env("POMONA_TEST_CLUSTER", "full").env("POMONA_TEST_CLIENTS", python::install("clients")?);
    Ok(command)
}

fn alerts(built: &Built) -> anyhow::Result<Command> {
    let mut command = built.tests(selection::ALERTS.filterset);
    command.arg("--no-capture").env("POMONA_TEST_PROMETHEUS", prometheus::program()?);
    Ok(command)
}

fn other_servers(built: &Built, report: &mut Report) -> anyhow::Result<Command> {
    let mut tools = TestTools::default();
    tools.add_servers(report)?;

    let filterset = format!("({}) and {}", selection::SERVERS.filterset, selection::all_but(&tools.skipped));
    let mut command = alone(built, &filterset)?;
    command.envs(tools.variables);
    Ok(command)
}

fn models(built: &Built, report: &mut Report) -> anyhow::Result<Command> {
    let mut families = vec![model::gemma()?, hub::GRANITE.download()?, hub::SMOLLM2.download()?];
    families.extend(report.require("a real Qwen against mlx-lm", model::qwen())?);
    let families = std::env::join_paths(families)?;

    // conda-forge's sentence-transformers needs a transformers below 5.
    let packages = ["pytorch-cpu==2.14.1", "transformers==4.57.6", "sentence-transformers==5.3.0"];
    let with_torch = crate::conda::install("sentence-transformers", &packages)?;
    let mut command = alone(built, selection::MODELS.filterset)?;
    command
        .env("POMONA_TEST_SENTENCE_TRANSFORMERS", with_torch.join("python"))
        .env("POMONA_TEST_ORACLE", python::oracle()?)
        .env("POMONA_TEST_THINKING_MODEL", hub::SMOLLM3.download()?)
        .env("POMONA_TEST_TOOL_MODEL", hub::GRANITE.download()?)
        .env("POMONA_TEST_FAMILIES", families);
    Ok(command)
}

fn agent(built: &Built, report: &mut Report) -> anyhow::Result<Command> {
    report.step("agent's prefills", || bench::agent::check_counts(&built.programs, "cpu"))?;
    let mut command = alone(built, selection::AGENT.filterset)?;
    if !cfg!(target_os = "macos") {
        command.env(DEVICE_VARIABLE, METAL_ON_CPU);
    }
    command.env("POMONA_TEST_AGENT_MODEL", hub::GRANITE.download()?);
    Ok(command)
}

fn install(built: &Built, report: &mut Report) -> anyhow::Result<()> {
    let prefix = tempfile::tempdir()?;
    report.step("install from git", || git_install::install(prefix.path()))?;
    let mut command = alone(built, selection::INSTALL.filterset)?;
    command.env("POMONA_TEST_INSTALLED", prefix.path());
    nextest::run("installed programs", &mut command, report)
}

fn page_with_pictures(built: &Built) -> anyhow::Result<Command> {
    let mut command = alone(built, selection::PAGE.filterset)?;
    command
        .envs(page::test_variables(page::browser()?)?)
        .env("POMONA_TEST_SCREENSHOTS", crate::root().join("docs/guides/dashboard"));
    Ok(command)
}

/// Coding agents and SDKs as their users install them, where they reach nothing but this machine.
fn clients(built: &Built, report: &mut Report) -> anyhow::Result<()> {
    let mut command = on_loopback_only(&alone(built, selection::CLIENTS.filterset)?);
    command
        .env("POMONA_TEST_AGENTS", node::install("tests/clients/package.json")?)
        .env("POMONA_TEST_SDKS", python::install("sdks")?)
        .env("POMONA_TEST_EMBEDDER", hub::EMBEDDER.download()?)
        .env("POMONA_TEST_VISION_MODEL", hub::SMOLVLM.download()?)
        .env("POMONA_TEST_TOOL_MODEL", hub::GRANITE.download()?)
        .env("POMONA_TEST_OLLAMA", servers::ollama()?)
        .env("POMONA_TEST_AIDER", python::install("aider")?);
    nextest::run("tests", &mut command, report)?;
    report.step("agents' days", || {
        run("agents' days", &mut on_loopback_only(&agent_day::live(&built.programs)?))
    })
}

/// The same command in a network namespace of its own.
fn on_loopback_only(inner: &Command) -> Command {
    let mut unshare = Command::new("unshare");
    unshare
        .args(["--map-root-user", "--net", "sh", "-c"])
        .args(["ip link set lo up && exec \"$@\"", "sh"])
        .current_dir(crate::root());
    pomona_rig::wrapped(unshare, inner)
}

/// The tests that have a long form, then all scenarios.
fn cluster(built: &Built, report: &mut Report) -> anyhow::Result<()> {
    let long_forms = "(package(=pomona-raft) and test(/^restored::/)) \
                      or (binary(=e2e) and test(/^(backups|sleep)::|clients_of_a_shared_hostname/))";
    let mut command = alone(built, long_forms)?;
    command
        .env("POMONA_TEST_RESTORES", "200")
        .env("POMONA_TEST_CLUSTER", "full")
        .env("POMONA_TEST_CLIENTS", python::install("clients")?);
    nextest::run("long forms", &mut command, report)?;
    scenarios(RELEASE, &[], report)
}

/// One scenario on the optimised programs.
fn measure_product(name: &str, report: &mut Report) -> anyhow::Result<()> {
    let programs = report.step("product", up::build_release)?;
    run_scenarios(CI, &programs, &["--exact", name], report)
}

fn scenarios(profile: &str, names: &[&str], report: &mut Report) -> anyhow::Result<()> {
    run_scenarios(profile, &crate::target().join(profile), names, report)
}

/// Scenarios of `tests/cluster` in full, all or those that `names` selects. The last line is their figures as JSON.
fn run_scenarios(profile: &str, programs: &Path, names: &[&str], report: &mut Report) -> anyhow::Result<()> {
    let mut command = cargo_test("cluster", profile);
    environment::remove_settings(&mut command);
    command
        .args(["--", "--include-ignored"])
        .args(names)
        .env("POMONA_TEST_PROGRAMS", programs)
        .env("POMONA_TEST_GGUF", model::gguf()?)
        .env("POMONA_TEST_CLUSTER", "full");
    if names.is_empty() || names.contains(&"update") {
        journeys::install_sshd()?;
        command.env("POMONA_TEST_RELEASED", released::build()?);
    }
    run("cargo test", &mut command)?;
    report.forget();
    Ok(())
}
