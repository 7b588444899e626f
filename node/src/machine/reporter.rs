//! The node's report, once a second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pomona_api::IngressStats;
use pomona_cluster_config::Config;
use pomona_common::machine::gate_counters::{GateCounters, Speeds};
use pomona_common::machine::plausible::keep_plausible_readings;
use pomona_common::machine::report::{MachineReport, ModelProgress, NodeReport, REPORT_VERSION};
use pomona_common::protocol::request_outcome::RequestOutcomes;
use pomona_common::unit::{Bytes, Reading};
use pomona_common::{LengthRefusals, ModelName};
use pomona_probe::{Probe, ProcessScope};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::supervisor::{EngineView, ProcessTree, Supervisor};
use crate::weights::fetcher::Fetcher;

/// A handle on the latest report; clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Reporter {
    latest: watch::Receiver<Arc<Reported>>,
    ingress_stats: Arc<IngressStats>,
}

/// The data that is sent to coordinators once a second.
#[derive(Debug, Default)]
pub(crate) struct Reported {
    pub(crate) report: Arc<NodeReport>,
    pub(crate) gate_counters: GateCounters,
    pub(crate) speeds: Speeds,
    pub(crate) kill_causes: BTreeMap<ModelName, String>,
    pub(crate) progress: Vec<ModelProgress>,
    pub(crate) length_refusals: LengthRefusals,
    pub(crate) request_outcomes: RequestOutcomes,
    /// See [`EngineView::agent_pace`]; for this node only.
    pub(crate) agent_pace: Option<u32>,
}

impl Reporter {
    pub(crate) fn start(
        config: &Config,
        supervisor: &Supervisor,
        fetcher: Option<Fetcher>,
        ingress_stats: Arc<IngressStats>,
        tasks: &mut JoinSet<()>,
        stopped: CancellationToken,
    ) -> Self {
        let mut probe = Probe::new(config.probe_power, config.probe_script.clone());
        let interval = config.probe_interval;
        let (supervisor, engine) = (supervisor.clone(), supervisor.view());
        let first = report(0, MachineReport::default(), &engine, &ingress_stats);
        let (publish, latest) =
            watch::channel(Arc::new(Reported { report: Arc::new(first), ..Reported::default() }));
        let reporter = Self { latest, ingress_stats: ingress_stats.clone() };
        tasks.spawn(async move {
            let (mut sequence, mut absurd) = (0, 0);
            let mut failed_tools = BTreeSet::new();
            loop {
                sequence += 1;
                let (serves, pid) = {
                    let view = engine.borrow();
                    (view.serves, view.pid)
                };
                let served = serves.map(ProcessScope::WithChildren);
                let mut machine = probe.sample(served.or(pid.map(ProcessScope::Alone)));
                // A sensor that is stuck at ten kilowatts would idle this node for good, for no visible reason.
                let dropped = keep_plausible_readings(&mut machine);
                if dropped > std::mem::replace(&mut absurd, dropped) {
                    tracing::warn!(readings = dropped, "ignoring implausible sensor readings");
                }
                warn_of_tools(&probe, &mut failed_tools);
                let family = serves.map(|server| ProcessTree { server, started: probe.started() });
                supervisor.note_machine(&machine, family.unwrap_or_default());
                let mut report = report(sequence, machine, &engine, &ingress_stats);
                report.failed.extend(fetcher.iter().flat_map(Fetcher::failed));
                let progress = progress(&engine.borrow(), fetcher.as_ref());
                // Read before, not while the engine's state is borrowed.
                let swapped_out = probe.swapped_out();
                let (gate_counters, speeds, kill_causes) = {
                    let view = engine.borrow();
                    (gate_counters(&view, swapped_out), view.speeds, view.kill_causes.clone())
                };
                let agent_pace = engine.borrow().agent_pace;
                let report = Arc::new(report);
                publish.send_replace(Arc::new(Reported {
                    report,
                    gate_counters,
                    speeds,
                    kill_causes,
                    progress,
                    length_refusals: ingress_stats.length_refusals(),
                    request_outcomes: ingress_stats.outcomes(),
                    agent_pace,
                }));
                if stopped.run_until_cancelled(tokio::time::sleep(interval)).await.is_none() {
                    return;
                }
            }
        });
        reporter
    }

    /// Adds the refusals of other endpoints to the next reports.
    pub(crate) fn relay(&self, refusals: LengthRefusals) {
        self.ingress_stats.learn_length_refusals(refusals);
    }

    /// Subscribes to the latest report.
    pub(crate) fn latest(&self) -> watch::Receiver<Arc<Reported>> {
        self.latest.clone()
    }
}

/// Warns once of each program, however often it fails.
fn warn_of_tools(probe: &Probe, warned: &mut BTreeSet<&'static str>) {
    for program in probe.failed_tools() {
        if warned.insert(program) {
            tracing::warn!(
                program,
                "a program of macOS is missing or fails, so its readings are unavailable"
            );
        }
    }
}

fn report(
    sequence: u64,
    machine: MachineReport,
    engine: &watch::Receiver<EngineView>,
    ingress_stats: &IngressStats,
) -> NodeReport {
    let view = engine.borrow();
    let backend = view.report.as_ref().map(|report| report.build.backend.as_str());
    let has_gpu = cfg!(target_os = "macos") || view.capacity.has_gpu(backend);
    NodeReport {
        version: REPORT_VERSION,
        wall_ms: pomona_clocks::wall_ms(),
        sequence,
        machine,
        engine: view.report_with_parked(),
        first_byte_ms: ingress_stats.first_bytes(),
        dequantizes: !has_gpu,
        kv_budget_bytes: view.kv_budget_bytes,
        engine_kills: view.kills,
        reached_generation: view.generation,
        blocked: view.blocked(),
        failed: view.failed.keys().cloned().collect(),
    }
}

fn progress(view: &EngineView, fetcher: Option<&Fetcher>) -> Vec<ModelProgress> {
    let loads = view.loading.iter().map(|(model, &(done, total))| ModelProgress {
        model: model.clone(),
        is_copy: false,
        done,
        total,
    });
    loads.chain(fetcher.and_then(Fetcher::progress)).collect()
}

fn gate_counters(view: &EngineView, swapped_out: Reading<Bytes>) -> GateCounters {
    GateCounters {
        swapped_out,
        kills: view.kills_of.clone(),
        answers: view.answers,
        first_tokens: view.first_tokens.iter().cloned().collect(),
    }
}
