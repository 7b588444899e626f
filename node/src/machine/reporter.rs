//! The node's report: once a second, and at once when a model is loaded or a limit is set.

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

use crate::machine::has_work;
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
        let probe = Probe::new(config.probe_power, config.probe_script.clone());
        let interval = config.probe_interval;
        let (supervisor, mut engine) = (supervisor.clone(), supervisor.view());
        let first = report(0, MachineReport::default(), &engine, &ingress_stats);
        let (publish, latest) =
            watch::channel(Arc::new(Reported { report: Arc::new(first), ..Reported::default() }));
        let reporter = Self { latest, ingress_stats: ingress_stats.clone() };
        tasks.spawn(async move {
            let mut sensors = Sensors { probe, absurd: 0, failed_tools: BTreeSet::new() };
            let mut machine = sensors.read(&supervisor);
            let mut next_reading = pomona_clocks::next_tick(interval);
            for sequence in 1.. {
                let news = News::of(&engine.borrow());
                let mut report = report(sequence, machine.clone(), &engine, &ingress_stats);
                report.failed.extend(fetcher.iter().flat_map(Fetcher::failed));
                let progress = progress(&engine.borrow(), fetcher.as_ref());
                // Read before, not while the engine's state is borrowed.
                let swapped_out = sensors.probe.swapped_out();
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

                // Sensors keep their interval: power is an average over it.
                tokio::select! {
                    () = tokio::time::sleep_until(next_reading) => {
                        machine = sensors.read(&supervisor);
                        next_reading = pomona_clocks::next_tick(interval);
                    }
                    true = news.changes(&mut engine) => {}
                    () = stopped.cancelled() => return,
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

/// The parts of the engine's state that coordinators learn at once: commands and routing wait for them.
#[derive(PartialEq)]
struct News {
    loaded: Vec<ModelName>,
    refused_lengths: Vec<u32>,
}

impl News {
    fn of(view: &EngineView) -> Self {
        Self {
            loaded: view.report.iter().flat_map(|report| report.models.keys().cloned()).collect(),
            refused_lengths: view.gpu_limits.lengths.values().map(|limit| limit.tokens).collect(),
        }
    }

    /// Waits for other news; false if the node stops first. Cancel-safe.
    async fn changes(&self, engine: &mut watch::Receiver<EngineView>) -> bool {
        engine.wait_for(|view| Self::of(view) != *self).await.is_ok()
    }
}

struct Sensors {
    probe: Probe,
    /// Implausible values in the last reading.
    absurd: usize,
    failed_tools: BTreeSet<&'static str>,
}

impl Sensors {
    /// Reads the machine's sensors, and tells the supervisor.
    fn read(&mut self, supervisor: &Supervisor) -> MachineReport {
        let (serves, pid) = {
            let view = supervisor.view();
            let view = view.borrow();
            if has_work(&view) {
                pomona_probe::note_work();
            }
            (view.serves, view.pid)
        };
        let served = serves.map(ProcessScope::WithChildren);
        let mut machine = self.probe.sample(served.or(pid.map(ProcessScope::Alone)));

        // A sensor that is stuck at ten kilowatts would idle this node for good, for no visible reason.
        let dropped = keep_plausible_readings(&mut machine);
        if dropped > std::mem::replace(&mut self.absurd, dropped) {
            tracing::warn!(readings = dropped, "ignoring implausible sensor readings");
        }
        warn_of_tools(&self.probe, &mut self.failed_tools);

        let family = serves.map(|server| ProcessTree { server, started: self.probe.started() });
        supervisor.note_machine(&machine, family.unwrap_or_default());
        machine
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
