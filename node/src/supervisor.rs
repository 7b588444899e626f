//! Starts, watches and restarts the engine process, and counts its kills. Sequences that had not answered when it died
//! start again; the others end with an error.

mod actor;
mod capacity;
mod engine_names;
mod features;
mod instructed;
mod last_run;
mod machine_now;
mod model_options;
mod process;
mod prompts;
mod sequences;
mod served;
mod watched;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_api::{StopHandle, StopSignal, stop_pair};
use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::gate_counters::{FirstToken, Speeds};
use pomona_common::machine::report::{EngineReport, MachineReport};
use pomona_common::model_versions::TestLoad;
use pomona_common::policy::plan::NodeTarget;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{
    Accounting, Class, EngineKnobs, Failure, Generation, ModelDigests, ModelName, ModelRecord, NodeId, Slo,
    SloSet, limits,
};
use pomona_node_decide::Strain;
use pomona_probe::KillCause;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::instructions::Instructions;
use crate::kv_sockets::KvSockets;
use crate::store::Store;
use crate::supervisor::last_run::{LastRun, Left};
use crate::supervisor::machine_now::MachineNow;
use crate::supervisor::prompts::Prompts;

pub(crate) use features::Features;
pub use last_run::engine_pid;
pub(crate) use machine_now::ProcessTree;

/// The program that runs as engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EngineProgram {
    /// `pomona-engine` at this path.
    Mlx(PathBuf),
    /// This program's own echo engine.
    Echo {
        step_ms: u64,
    },
    /// A proxy to a server of another program.
    Adopted,
    None,
}

/// What the supervisor begins with.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) node: NodeId,
    pub(crate) program: EngineProgram,
    pub(crate) knobs: EngineKnobs,
    /// Whether the engine derives its KV budget from the machine.
    pub(crate) automatic_kv_budget: bool,
    pub(crate) features: Features,
    pub(crate) slos: SloSet,
    pub(crate) timeouts: ProgressTimeouts,
    /// The node's folder, with a record of the running engine.
    pub(crate) folder: PathBuf,
}

/// What the rest of the node sees of the engine.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineView {
    /// Process id while it runs.
    pub(crate) pid: Option<u32>,
    /// The process that does the work, where that is a server of another program.
    pub(crate) serves: Option<u32>,
    pub(crate) report: Option<Arc<EngineReport>>,
    /// Since when its batch work has had no time.
    pub(crate) stalled_since: Option<tokio::time::Instant>,
    /// Models of the target.
    pub(crate) wanted: BTreeSet<ModelName>,
    pub(crate) loaded: BTreeSet<ModelName>,
    /// The versions that can answer: two of a model during its update.
    loaded_versions: Vec<ModelRecord>,
    /// Outcomes of the test loads of next versions.
    pub(crate) test_loads: BTreeMap<ModelName, (ModelRecord, TestLoad)>,
    /// Models being loaded: bytes of weights read, and in all (0 when not known yet).
    pub(crate) loading: BTreeMap<ModelName, (u64, u64)>,
    /// Models that could not be loaded, and why.
    pub(crate) failed: BTreeMap<ModelName, String>,
    /// Configured KV budget. Under an automatic budget it is the default, which older coordinators reserve.
    pub(crate) kv_budget_bytes: u64,
    pub(crate) capacity: NodeCapacity,
    /// Whether the GPU's limit has been asked for.
    is_probed: bool,
    /// Times that a signal has ended the engine.
    pub(crate) kills: u64,
    /// Kills by the system, by the model that is to blame.
    pub(crate) kills_of: BTreeMap<ModelName, u64>,
    /// Cause of the latest kill, by model.
    pub(crate) kill_causes: BTreeMap<ModelName, String>,
    /// Interactive answers that have ended.
    pub(crate) answers: u64,
    /// The latest of them, the newest last.
    pub(crate) first_tokens: VecDeque<FirstToken>,
    pub(crate) speeds: Speeds,
    /// Generation of the target that is being followed.
    pub(crate) generation: u64,
}

/// Whether the speed of an answer says something of this node: that of a resumed one, or of an encoding, does not.
fn is_judged(generation: &Generation) -> bool {
    generation.class == Class::Interactive && generation.resume.is_empty() && generation.encoding.is_none()
}

impl EngineView {
    pub(crate) fn has_loaded(&self, model: &ModelName, digests: &ModelDigests) -> bool {
        let mut loaded = self.loaded_versions.iter();
        loaded.any(|record| record.name == *model && record.digests.loads_like(digests))
    }

    /// Counts a finished answer. Interactive ones are compared with their service level.
    fn note_answer(&mut self, generation: &Generation, accounting: &Accounting, slo: &Slo) {
        let is_slow = slo.is_slow(accounting.completion_tokens, accounting.decode_ms);
        // Servers of other programs may send several tokens at once.
        let has_speed = is_judged(generation) && generation.text.is_none();
        if let Some(is_slow) = is_slow.filter(|_| has_speed) {
            self.speeds.answers += 1;
            self.speeds.slow += u64::from(is_slow);
        }
        if accounting.completion_tokens > 0 {
            let ttft_ms = accounting.queue_ms + accounting.prefill_ms;
            let first = FirstToken {
                model: generation.model.clone(),
                uncached: accounting.prompt_tokens.saturating_sub(accounting.cached_tokens),
                ttft_ms: ttft_ms as f32,
                took_ms: (ttft_ms + accounting.decode_ms) as u32,
                given_up: false,
            };
            self.note_first_token(generation, first);
        }
    }

    /// Records a client that gave up before the first token, as editors do: the slowest case of all.
    fn note_given_up(&mut self, generation: &Generation, waited: Duration) {
        let waited_ms = waited.as_secs_f32() * 1e3;
        let first = FirstToken {
            model: generation.model.clone(),
            uncached: match &generation.text {
                Some(text) => text.prompt_tokens,
                None => u32::try_from(generation.prompt.len()).unwrap_or(u32::MAX),
            },
            ttft_ms: waited_ms,
            took_ms: waited_ms as u32,
            given_up: true,
        };
        self.note_first_token(generation, first);
    }

    fn note_first_token(&mut self, generation: &Generation, first: FirstToken) {
        if !is_judged(generation) {
            return;
        }
        self.answers += 1;
        self.first_tokens.push_back(first);
        if self.first_tokens.len() > limits::FIRST_TOKENS {
            self.first_tokens.pop_front();
        }
    }

    /// The system killed an engine with this model.
    fn blame(&mut self, model: ModelName, cause: String) {
        *self.kills_of.entry(model.clone()).or_default() += 1;
        self.kill_causes.insert(model, cause);
    }

    /// The model that an engine most likely died of: the one being loaded, because it grew last, else the heaviest of
    /// those that work (with `by_work`) or at least are loaded.
    fn suspect(&self, by_work: bool) -> Option<&ModelName> {
        let report = self.report.as_ref();
        let model = |name: &ModelName| report.and_then(|report| report.models.get(name));
        let weight = |name: &&ModelName| {
            let model = model(name);
            let works = by_work && model.is_some_and(|model| model.running + model.waiting > 0);
            (works, model.map_or(0, |model| model.weight_bytes))
        };
        let began = |(_, (_, total)): &(&ModelName, &(u64, u64))| *total > 0;
        let loading = self.loading.iter().find(began).map(|(name, _)| name);
        let loaded = || self.loaded.iter().max_by_key(weight);
        // The first part of a load is not reported.
        let first = || self.loading.keys().next();
        loading.or_else(loaded).or_else(first)
    }

    /// Why the target is not reached, if so.
    pub(crate) fn blocked(&self) -> Option<String> {
        let (model, why) = self.failed.first_key_value()?;
        Some(format!("{model}: {why}"))
    }
}

#[derive(Debug)]
pub(crate) enum Request {
    Start {
        generation: Box<Generation>,
        events: mpsc::Sender<GenerationEvent>,
        stop_signal: StopSignal,
    },
    Target {
        generation: u64,
        models: BTreeSet<ModelName>,
    },
    /// The system killed the engine of an earlier process of this node.
    KilledBefore { model: ModelName, cause: KillCause },
    /// The cause of a kill that is counted already, as the model's `nth`.
    KillExplained {
        model: ModelName,
        nth: u64,
        cause: KillCause,
    },
}

/// A handle on the supervisor; clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Supervisor {
    requests: mpsc::Sender<Request>,
    view: watch::Receiver<EngineView>,
    machine: Arc<MachineNow>,
    prompts: Arc<Prompts>,
    /// The model of an earlier engine that the system killed together with its node.
    pub(crate) killed_before: Option<ModelName>,
}

impl Supervisor {
    pub(crate) fn start(
        setup: Setup,
        (store, instructions): (Store, watch::Receiver<Instructions>),
        kv_sockets: KvSockets,
        tasks: &mut JoinSet<()>,
        stopped: CancellationToken,
    ) -> Self {
        // As many as may wait in a queue; more are refused before they come here.
        let (requests, receiver) = mpsc::channel(limits::QUEUE.capacity);
        let (publish, view) = watch::channel(EngineView {
            // Zero tells the planner that there is no engine.
            kv_budget_bytes: if setup.program == EngineProgram::None {
                0
            } else {
                setup.knobs.kv_budget_bytes
            },
            capacity: NodeCapacity {
                is_automatic: setup.automatic_kv_budget,
                ..NodeCapacity::default()
            },
            ..EngineView::default()
        });
        let (last_run, left) = LastRun::open(&setup.folder);
        let mut killed_before = None;
        match left {
            Left::Nothing => {}
            Left::Killed(model, cause) => {
                killed_before = Some(model.clone());
                // The first request, with room for it.
                let _ = requests.try_send(Request::KilledBefore { model, cause });
            }
            Left::Unknown(run) => {
                let (requests, stopped) = (requests.downgrade(), stopped.clone());
                let folder = setup.folder.clone();
                tasks.spawn(async move {
                    tokio::select! {
                        () = last_run::find_kill(run, folder, requests) => {}
                        () = stopped.cancelled() => {}
                    }
                });
            }
        }
        let (machine, prompts) = (Arc::new(MachineNow::new()), Arc::new(Prompts::of(setup.node)));
        let shared = actor::Shared {
            publish,
            requests: requests.downgrade(),
            machine: machine.clone(),
            prompts: prompts.clone(),
        };
        let actor = actor::Actor::new(setup, last_run, (store, instructions), kv_sockets, shared);
        tasks.spawn(actor.run(receiver, stopped));
        Self {
            requests,
            view,
            machine,
            prompts,
            killed_before,
        }
    }

    /// Starts a sequence. The first event, a grant or a refusal, comes at once.
    pub(crate) async fn generate(
        &self,
        generation: Generation,
    ) -> Result<(mpsc::Receiver<GenerationEvent>, StopHandle), Failure> {
        generation.check_encoding()?;
        let (events, mut receiver) = mpsc::channel(limits::STREAM_EVENTS);
        let (stop_handle, stop_signal) = stop_pair();
        let request = Request::Start {
            generation: Box::new(generation),
            events,
            stop_signal,
        };
        self.requests.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Failure::Overloaded {
                detail: "this node's queue is full".into(),
                retry_after_s: 5,
            },
            mpsc::error::TrySendError::Closed(_) => Failure::NodeLost,
        })?;
        match receiver.recv().await {
            Some(GenerationEvent::Granted) => Ok((receiver, stop_handle)),
            Some(GenerationEvent::Failed(failure)) => Err(failure),
            Some(_) | None => Err(Failure::NodeLost),
        }
    }

    /// Sets what should be loaded.
    pub(crate) async fn set_target(&self, generation: u64, models: BTreeSet<ModelName>) {
        // Fails only when the node is stopping.
        let _ = self.requests.send(Request::Target { generation, models }).await;
    }

    /// Follows the target that coordinators have set for this node.
    pub(crate) async fn follow(&self, target: NodeTarget) {
        let models = target.models.into_keys().collect();
        self.set_target(target.generation, models).await;
    }

    /// Takes in a reading of the machine.
    pub(crate) fn note_machine(&self, machine: &MachineReport, family: ProcessTree) {
        self.machine.note(machine, family);
        self.prompts.note_strain(Strain::of(machine));
    }

    /// Records another node's answer to a request that came to this one.
    pub(crate) fn note_remote_answer(&self, generation: &Generation, accounting: &Accounting) {
        self.prompts.note_answer(generation, accounting);
    }

    /// Whether the first token comes later than promised because the machine is slowed down, and would come sooner
    /// elsewhere.
    pub(crate) fn is_late(&self, generation: &Generation, waited: Duration, slo: &Slo) -> bool {
        self.prompts.is_late((generation, waited), slo)
    }

    /// Waits until the prompt is late, as the engine's steps reveal. Cancel-safe.
    pub(crate) async fn comes_late(&self, generation: &Generation, asked: Instant, slo: &Slo) {
        let mut steps = self.prompts.steps();
        // The sender lives as long as this does.
        while steps.changed().await.is_ok() && !self.is_late(generation, asked.elapsed(), slo) {}
    }

    /// Waits until the GPU's limit is known, if it can be in time.
    pub(crate) async fn probed(&self) {
        let mut view = self.view();
        // Fails only when the node is stopping.
        let _ = view.wait_for(|view| view.is_probed).await;
    }

    /// Memory of the engine, as it last reported it.
    pub(crate) fn capacity(&self) -> NodeCapacity {
        self.view.borrow().capacity.clone()
    }

    /// Usable context of a loaded model, in tokens.
    pub(crate) fn context(&self, model: &ModelName) -> Option<u32> {
        self.view.borrow().capacity.context(model)
    }

    /// Watches the engine's state.
    pub(crate) fn view(&self) -> watch::Receiver<EngineView> {
        self.view.clone()
    }

    /// Without a cluster: everything in the store is the target.
    pub(crate) fn follow_store(&self, store: Store, tasks: &mut JoinSet<()>, stopped: CancellationToken) {
        let supervisor = self.clone();
        tasks.spawn(async move {
            let mut models = store.models();
            let mut generation = 0;
            loop {
                generation += 1;
                let records = models.borrow_and_update().clone();
                let target = records.iter().map(|record| record.name.clone()).collect();
                supervisor.set_target(generation, target).await;
                tokio::select! {
                    changed = models.changed() => if changed.is_err() { return },
                    () = stopped.cancelled() => return,
                }
            }
        });
    }
}
