//! The task that owns the engine.

mod answers;
mod checked;
mod ended;
mod loads;
mod tuning;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::policy::plan::NodeTarget;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{EngineKnobs, ModelName, ModelRecord, NodeId, SloSet};
use pomona_node_decide::tuning::TuningPermit;
use pomona_node_decide::{Pacer, Watchdog};
use pomona_probe::KillTally;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::adopted::GpuLease;
use crate::engine_check::{EngineFault, Record};
use crate::instructions::Instructions;
use crate::kv_sockets::{KvSockets, PendingServe};
use crate::store::Store;
use crate::supervisor::capacity::LimitProbe;
use crate::supervisor::engine_names::EngineNames;
use crate::supervisor::last_run::LastRun;
use crate::supervisor::machine_now::MachineNow;
use crate::supervisor::process::EngineProcess;
use crate::supervisor::prompts::Prompts;
use crate::supervisor::sequences::Sequences;
use crate::supervisor::served::Served;
use crate::supervisor::{EngineProgram, EngineView, Features, Request, Setup};
use ended::RESTART_FIRST;
use versions::VersionChanges;

/// Interval between requests for the engine's report.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// State that the actor shares with its handles.
pub(super) struct Shared {
    pub(super) publish: watch::Sender<EngineView>,
    pub(super) requests: mpsc::WeakSender<Request>,
    pub(super) machine: Arc<MachineNow>,
    pub(super) prompts: Arc<Prompts>,
}

pub(super) struct Actor {
    node: NodeId,
    program: EngineProgram,
    folder: PathBuf,
    /// The server that the GPU is lent to.
    lent: Option<GpuLease>,
    /// The engine was told to exit, because the GPU changes hands.
    closing: bool,
    pub(super) knobs: EngineKnobs,
    pub(super) slos: SloSet,
    timeouts: ProgressTimeouts,
    features: Features,
    store: Store,
    pub(super) instructions: watch::Receiver<Instructions>,
    publish: watch::Sender<EngineView>,
    pub(super) view: EngineView,
    pub(super) engine: Option<EngineProcess>,
    /// The running self-test, if any, and the latest result.
    checking: JoinSet<Result<Record, EngineFault>>,
    checked: Option<Record>,
    born: Instant,
    restart_at: Instant,
    restart_wait: Duration,
    target: BTreeSet<ModelName>,
    has_target: bool,
    /// The version that the engine was last told to load under each model's name.
    loaded_versions: BTreeMap<ModelName, ModelRecord>,
    changes: VersionChanges,
    pub(super) names: EngineNames,
    pub(super) sequences: Sequences,
    kv_sockets: KvSockets,
    pub(super) watchdog: Watchdog,
    /// The engine was killed because it was wedged.
    pub(super) wedged: bool,
    /// Kills that the system had counted when the engine started.
    tally: KillTally,
    /// The server that answers in the engine's place, and pending reports about earlier ones.
    served: Option<Served>,
    reports: JoinSet<()>,
    requests: mpsc::WeakSender<Request>,
    last_run: LastRun,
    /// The latest reading of the machine.
    pub(super) machine: Arc<MachineNow>,
    prompts: Arc<Prompts>,
    pub(super) pacer: Pacer,
    /// Pace that the engine was last told, in percent.
    pub(super) pace: u32,
    /// Whether it was last told that memory is short.
    pub(super) is_short: bool,
    tuning_permit: TuningPermit,
    is_laptop: bool,
}

impl Actor {
    pub(super) fn new(
        setup: Setup,
        last_run: LastRun,
        (store, instructions): (Store, watch::Receiver<Instructions>),
        kv_sockets: KvSockets,
        shared: Shared,
    ) -> Self {
        let Setup {
            node,
            program,
            knobs,
            slos,
            timeouts,
            features,
            folder,
            ..
        } = setup;
        let view = shared.publish.borrow().clone();
        Self {
            node,
            view,
            program,
            // An unreadable lease counts as lent, to be safe.
            lent: GpuLease::read(&folder).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot read the GPU lease; assuming that an adopted server has the GPU");
                Some(GpuLease::default())
            }),
            closing: false,
            folder,
            knobs,
            slos,
            timeouts,
            features,
            store,
            instructions,
            publish: shared.publish,
            engine: None,
            checking: JoinSet::new(),
            checked: None,
            born: Instant::now(),
            restart_at: Instant::now(),
            restart_wait: RESTART_FIRST,
            target: BTreeSet::new(),
            has_target: false,
            sequences: Sequences::default(),
            kv_sockets,
            watchdog: Watchdog::default(),
            loaded_versions: BTreeMap::new(),
            changes: VersionChanges::default(),
            names: EngineNames::default(),
            wedged: false,
            tally: KillTally::default(),
            served: None,
            reports: JoinSet::new(),
            requests: shared.requests,
            last_run,
            machine: shared.machine,
            prompts: shared.prompts,
            pacer: Pacer::default(),
            pace: 100,
            is_short: false,
            tuning_permit: TuningPermit::default(),
            is_laptop: pomona_probe::is_laptop(),
        }
    }

    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Request>, stopped: CancellationToken) {
        let mut probe = LimitProbe::start(self.program_now());
        self.view.capacity.gpu_limit = probe.early().await;
        self.view.is_probed = true;
        self.publish();
        let mut stored = self.store.versions();
        let mut ticks = tokio::time::interval(REPORT_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_idle = self.engine.is_none() && self.checking.is_empty();
            let may_start = is_idle && self.program_now() != EngineProgram::None && !self.target.is_empty();
            tokio::select! {
                () = stopped.cancelled() => break,
                request = requests.recv() => match request {
                    Some(request) => self.on_request(request),
                    None => break,
                },
                event = next_event(&mut self.engine) => match event {
                    Some(event) => self.on_event(event),
                    None => self.on_engine_end().await,
                },
                sequence = self.sequences.next_stopped() => self.cancel(sequence),
                Some(pending) = self.kv_sockets.serves.recv() => self.serve_kv(pending),
                Ok(()) = self.instructions.changed() => {
                    self.instruct();
                    self.reconcile();
                }
                Ok(()) = stored.changed() => {
                    self.reconcile();
                    self.publish();
                }
                () = self.features.changed() => self.features.send_pending(self.engine.as_ref()),
                Some(bytes) = probe.limit() => self.on_late_limit(bytes),
                Some(checked) = self.checking.join_next() => match checked {
                    Ok(result) => self.on_checked(result),
                    Err(_) => self.wait_before_restart(),
                },
                () = tokio::time::sleep_until(self.restart_at), if may_start => self.start_engine(),
                _ = ticks.tick() => {
                    self.on_tick();
                    if self.wedged {
                        // Its pipe may stay open while the kernel holds the process.
                        self.on_engine_end().await;
                    }
                }
            }
        }
        if let Some(engine) = self.engine.take() {
            self.features.stop(engine).await;
        }
        self.last_run.forget();
    }

    fn on_request(&mut self, request: Request) {
        match request {
            Request::Start {
                generation,
                events,
                stop_signal,
            } => self.start(*generation, events, stop_signal),
            Request::Target { generation, models } => {
                if NodeTarget::replaces(generation, self.view.generation) {
                    self.view.generation = generation;
                    self.view.wanted.clone_from(&models);
                    self.target = models;
                    self.has_target = true;
                    self.view.failed.clear();
                    self.give_up_parked();
                    self.reconcile();
                    self.publish();
                }
            }
            Request::KillExplained { model, nth, cause } => {
                tracing::warn!(%model, %cause, "found the cause of the engine's kill");
                // It may have been killed again since.
                if self.view.kills_of.get(&model) == Some(&nth) {
                    self.view.kill_causes.insert(model, cause.to_string());
                    self.publish();
                }
            }
            Request::KilledBefore { model, cause } => {
                tracing::warn!(%model, %cause, "an earlier engine was killed");
                self.view.kills += 1;
                self.view.blame(model, cause.to_string());
                self.publish();
            }
        }
    }

    /// Tells the engine to serve KV, unless it has other weights under that name. Shedding does not stop this.
    fn serve_kv(&mut self, mut pending: PendingServe) {
        let request = &mut pending.request;
        let loaded = self.loaded_versions.get(&request.model);
        let has_weights = loaded.is_none_or(|loaded| loaded.digests.weights == request.weights);
        request.model = self.names.translate(&request.model);
        if let Some(engine) = &self.engine
            && self.features.is_supported()
            && has_weights
            && let Some(command) = self.kv_sockets.serve(pending)
        {
            engine.send(command);
        }
    }

    /// The program to run now: only one may compute on the GPU.
    fn program_now(&self) -> EngineProgram {
        match self.lent {
            Some(_) => EngineProgram::Adopted,
            None => self.program.clone(),
        }
    }

    /// Checks the GPU lease, and closes the engine if the GPU changes hands.
    fn look_at_lease(&mut self) {
        let lent = match GpuLease::read(&self.folder) {
            Ok(lent) if lent != self.lent => lent,
            // An unreadable file changes nothing.
            Ok(_) | Err(_) => return,
        };
        tracing::info!(
            to = lent.as_ref().map(|lease| lease.server.as_str()),
            "the GPU lease changed"
        );
        self.lent = lent;
        self.checking.abort_all();
        self.view.failed.clear();
        if let Some(engine) = &mut self.engine {
            engine.close();
            self.closing = true;
        }
    }

    fn start_engine(&mut self) {
        self.born = Instant::now();
        let program = self.program_now();
        let cleared = match &program {
            EngineProgram::Mlx(path) => self.clearance(path),
            _ => Some(BTreeSet::new()),
        };
        let Some(switched_off) = cleared else {
            return;
        };
        match EngineProcess::spawn(&program, self.timeouts, &switched_off) {
            Ok(engine) => {
                tracing::info!(pid = engine.pid(), "engine started");
                (self.pace, self.is_short) = (100, false);
                self.view.pid = engine.pid();
                self.tally = engine.pid().map(KillTally::of).unwrap_or_default();
                let protocol = self.protocol_of(&program);
                self.features.start(&engine, protocol);
                self.engine = Some(engine);
                self.send_budget();
                self.instruct();
                self.spare_memory();
                self.watchdog = Watchdog::default();
                self.view.loading.clear();
                self.reconcile();
            }
            Err(error) => {
                tracing::error!(%error, "engine cannot be started");
                self.wait_before_restart();
            }
        }
        self.publish();
    }

    fn on_event(&mut self, mut event: EngineEvent) {
        self.watchdog.heard();
        self.names.translate_event(&mut event);
        if self.on_second_event(&event) {
            return;
        }
        match event {
            EngineEvent::Progress(done) => self.watchdog.progress(done),
            EngineEvent::Ready(build) => {
                self.watchdog.ready(&build.backend);
                tracing::info!(
                    backend = build.backend,
                    precision = build.precision,
                    threads = build.threads,
                    blas = build.blas,
                    mlx = build.mlx_version,
                    build = build.build,
                    "engine is ready"
                );
            }
            EngineEvent::Loading { model, done, total } => {
                if let Some(progress) = self.view.loading.get_mut(&model) {
                    *progress = (done, total);
                    self.publish();
                }
            }
            EngineEvent::Loaded { model } => self.on_loaded(model),
            EngineEvent::LoadFailed { model, reason } => {
                tracing::error!(%model, reason, "failed to load the model");
                self.view.loading.remove(&model);
                self.give_back_parked(&model, &reason);
                self.view.failed.insert(model, reason);
                self.publish();
            }
            EngineEvent::Unloaded(model) => {
                self.view.loaded.remove(&model);
                self.view.loading.remove(&model);
                self.reconcile();
                self.publish();
            }
            EngineEvent::Steadiness(percent) => self.view.speeds.steps_percent = percent,
            EngineEvent::Prompt(step) => self.prompts.note_step(&step),
            EngineEvent::Admitted(sequence) => {
                if let Some(active) = self.sequences.get_mut(sequence) {
                    let _ = active.events.try_send(GenerationEvent::Granted);
                }
            }
            EngineEvent::Capacity(capacity) => self.on_capacity(capacity),
            EngineEvent::Serves(pid) => self.on_serves(pid),
            EngineEvent::Sequence { sequence, event } => self.on_sequence_event(sequence, event),
            EngineEvent::Report(mut report) => {
                // Coordinators then prefer other nodes.
                report.models.retain(|model, _| !self.changes.is_draining(model));
                let since = self.view.stalled_since.unwrap_or_else(Instant::now);
                self.view.stalled_since = (report.standing() > 0).then_some(since);
                self.view.report = Some(Arc::new(*report));
                self.publish();
            }
        }
    }

    fn on_tick(&mut self) {
        self.look_at_lease();
        self.keep_pace();
        self.features.send_pending(self.engine.as_ref());
        self.spare_memory();
        self.permit_tuning();
        if let Some(engine) = &self.engine {
            engine.send(EngineCommand::Report);
            // Kills counted while the engine lives were of other processes.
            self.tally = self.tally.again();
            self.look_at_served();
            self.watch();
        }
        self.expire_parked();
        // Forgets failures of versions that left the store, so that repaired folders are tried again.
        let stored = self.store.models().borrow().clone();
        self.view.failed.retain(|model, _| {
            let failed = self.loaded_versions.get(model);
            let is_same = |record: &ModelRecord| failed.is_none_or(|failed| failed.digests == record.digests);
            stored
                .iter()
                .any(|record| record.name == *model && is_same(record))
        });
        self.reconcile();
    }

    pub(super) fn is_loading(&self) -> bool {
        !self.view.loading.is_empty() || self.changes.is_loading()
    }

    pub(super) fn publish(&self) {
        let serving = self
            .view
            .loaded
            .iter()
            .filter_map(|model| self.loaded_versions.get(model));
        self.publish.send_replace(EngineView {
            loaded_versions: serving.chain(self.changes.loaded()).cloned().collect(),
            ..self.view.clone()
        });
    }
}

/// The next event of a running engine, `None` at its end; never completes without an engine.
async fn next_event(engine: &mut Option<EngineProcess>) -> Option<EngineEvent> {
    match engine {
        Some(engine) => engine.events.recv().await,
        None => std::future::pending().await,
    }
}
