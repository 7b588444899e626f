//! `pomona selftest`: checks the engine, a cluster of its own, the sensors and the network of this machine.
//!
//! Of the user's configuration the steps read only which engine to test, whether power may be read, and which network to probe.

mod answers;
mod bug_report;
mod cluster;
mod engine;
mod machine;
pub(crate) mod model;
mod network;
mod redaction;
mod report;
mod serving;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, bail};
use pomona_cluster_config::{Config, Environment};
use pomona_probe::Probe;
use tokio::signal::unix::{SignalKind, signal};

use crate::host::settings;
use crate::terminal::tables;
use bug_report::BugReport;
use report::{Finding, Report, Step};

/// Runs all steps, prints their results, and fails if one did. The bug report is written in any case.
pub(crate) fn run(
    file: Option<&Path>,
    environment: &dyn Environment,
    report_path: Option<&Path>,
    json: bool,
) -> anyhow::Result<()> {
    let config = settings::load(file, environment).ok();
    let bug_report =
        report_path.map(|path| BugReport::begin(path, config.as_ref(), environment)).transpose()?;
    let runtime = crate::host::runtime::current_thread()?;
    let (began, mut steps) = (Instant::now(), Vec::new());
    let outcome = runtime.block_on(until_signal(config, &mut steps));
    // Blocking requests of a step that timed out are not waited for.
    runtime.shutdown_background();
    let report = Report::new(steps, began.elapsed());
    if let Some(bug_report) = bug_report {
        bug_report.finish(&report, outcome.as_ref().err())?;
    }
    outcome?;
    let report = report.without_home(&environment.get("HOME").unwrap_or_default())?;
    if json {
        tables::print_json(&serde_json::to_value(&report)?)
    } else {
        tables::table(&["", "STEP", "FOUND"], report.rows())
    }
    match report.failed().as_slice() {
        [] => Ok(()),
        failed => bail!("the self-test failed: {}", failed.join(", ")),
    }
}

/// A signal drops the steps, which ends their processes, and then their folder.
async fn until_signal(config: Option<Config>, steps: &mut Vec<Step>) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let folder = tempfile::Builder::new().prefix("pomona-selftest-").tempdir();
    let folder = folder.context("cannot make a temporary folder: set TMPDIR to one that you can write to")?;
    tokio::select! {
        biased;
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
        outcome = Box::pin(run_steps(config, folder.path(), steps)) => return outcome,
    }
    bail!("the self-test was interrupted")
}

/// `config` is `None` if the user's does not load.
async fn run_steps(config: Option<Config>, folder: &Path, steps: &mut Vec<Step>) -> anyhow::Result<()> {
    let began = Instant::now();
    let defaults = Config::load("", &BTreeMap::new())?;
    let of_user = config.as_ref().unwrap_or(&defaults);
    // Its threads read power and the system's tools while the other steps run.
    let probe = Probe::new(of_user.probe_power, None);
    let program = pomona_node::engine_path(of_user);

    steps.push(Step::run("system", machine::system(program.clone())).await);
    let (of_engine, working) = engine::steps(program, &of_user.engine).await;
    steps.extend(of_engine);
    steps.extend(serving::steps(working.as_deref(), folder).await);
    steps.push(Step::run("sensors", machine::sensors(probe, began)).await);
    steps.push(Step::run("loopback", network::loopback(folder)).await);
    match &config {
        Some(config) => {
            steps.push(Step::run("coordinators", network::coordinators(config)).await);
            steps.push(Step::run("mDNS", network::mdns(config)).await);
        }
        None => {
            let why = "the configuration does not load: `pomona doctor` says why";
            steps.extend(["coordinators", "mDNS"].map(|name| Step::of(name, Finding::skipped(why))));
        }
    }
    Ok(())
}
