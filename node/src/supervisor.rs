//! Starts, watches and restarts the engine process, and counts its kills. Sequences that had not answered when it died
//! start again; the others end with an error.
//!
//! [`Supervisor`] is a handle on one task, the `actor`, which owns these parts and orders their work:
//!
//! | part | state |
//! |---|---|
//! | `engine` | the process, its restarts, the GPU lease |
//! | `device_failures` | errors of the GPU that ended engines, and the limits on launches that follow |
//! | `kills` | kills of the engine or of an adopted server, and their causes |
//! | `self_test` | the test that precedes a start |
//! | `health` | the watchdog and its canaries |
//! | `diagnosis` | whether the engine is unwell or slow, and its trials |
//! | `idle_policy` | whether unused models become dormant, and how often an idle engine is checked |
//! | `status` | the engine's latest report and capacity |
//! | `models` | the target, turns, loads, versions and their names in the engine |
//! | `sequences` | parked and running sequences, their KV sockets, the speed of answers |
//! | `prewarms` | the next prompts that the engine prefills while it is idle |
//! | `settings` | knobs, service levels, pace, features, the permission to tune |

mod actor;
mod alone;
mod device_failures;
mod diagnosis;
mod engine;
mod health;
mod idle_policy;
mod kills;
mod last_run;
mod limit_probe;
mod machine_now;
mod models;
mod prewarms;
mod process;
mod prompts;
mod self_test;
mod sequences;
mod settings;
mod status;
mod view;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_api::{StopHandle, StopSignal, stop_pair};
use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::report::MachineReport;
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};
use pomona_common::policy::plan::NodeTarget;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::illness::Illness;
use pomona_common::protocol::prefill::RunningPrefill;
use pomona_common::{
    Accounting, Class, EngineKnobs, Failure, ModelName, NodeId, Request, Slo, SloSet, limits,
};
use pomona_node_decide::Strain;
use pomona_node_decide::dormancy::has_room_to_wake;
use pomona_node_decide::power_saving::PowerSaving;
use pomona_probe::KillCause;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::keys::Keys;
use crate::kv::sockets::KvSockets;
use crate::store::Store;
use actor::{Actor, Shared};
use kills::Kills;
use last_run::{LastRun, Left};
use machine_now::MachineNow;
use pomona_common::protocol::instructions::Instructions;
use prompts::Prompts;

pub use last_run::engine_pid;
pub(crate) use machine_now::ProcessTree;
pub(crate) use models::ModelSettings;
pub(crate) use process::EngineProgram;
pub(crate) use settings::Features;
pub(crate) use view::EngineView;

/// The supervisor's configuration.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) node: NodeId,
    pub(crate) program: EngineProgram,
    pub(crate) knobs: EngineKnobs,
    /// Whether the engine derives its KV budget from the machine.
    pub(crate) automatic_kv_budget: bool,
    /// The setting `engine.ignore_selftest`.
    pub(crate) ignores_selftest: bool,
    /// The setting `node.pace_agents`.
    pub(crate) paces_agents: bool,
    /// The setting `node.free_after_minutes`.
    pub(crate) free_after_minutes: u32,
    /// Has the machine's role.
    pub(crate) keys: Keys,
    pub(crate) features: Features,
    pub(crate) models: ModelSettings,
    pub(crate) slos: SloSet,
    pub(crate) timeouts: ProgressTimeouts,
    pub(crate) probe_script: Option<PathBuf>,
    /// The node's folder, with a record of the running engine.
    pub(crate) folder: PathBuf,
}

/// A message to the supervisor's task.
#[derive(Debug)]
enum Message {
    Start {
        request: Box<Request>,
        events: mpsc::Sender<GenerationEvent>,
        stop_signal: StopSignal,
    },
    Prewarm {
        request: Box<Request>,
        verdict: oneshot::Sender<Result<(), &'static str>>,
    },
    Target {
        generation: u64,
        models: BTreeSet<ModelName>,
    },
    /// A request needs a stored model, and no plan can be made.
    LoadAlone {
        model: ModelName,
        class: Class,
        verdict: oneshot::Sender<Result<(), &'static str>>,
    },
    /// A client asks for an unload.
    UnloadAlone(ModelName),
    /// The system killed the engine of an earlier process of this node.
    KilledBefore {
        model: ModelName,
        cause: KillCause,
    },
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
    messages: mpsc::Sender<Message>,
    view: watch::Receiver<EngineView>,
    machine: Arc<MachineNow>,
    prompts: Arc<Prompts>,
    /// The model of an earlier engine that the system killed together with its node.
    pub(crate) killed_before: Option<ModelName>,
}

impl Supervisor {
    pub(crate) fn start(
        setup: Setup,
        store: Store,
        instructions: watch::Receiver<Instructions>,
        kv_sockets: KvSockets,
        tasks: &mut JoinSet<()>,
        stopped: CancellationToken,
    ) -> Self {
        // As many as may wait in a queue; more are refused before they come here.
        let (messages, receiver) = mpsc::channel(limits::QUEUE.capacity);
        let (last_run, left) = LastRun::open(&setup.folder);
        let mut killed_before = None;
        match left {
            Left::Nothing => {}
            Left::Killed(model, cause) => {
                killed_before = Some(model.clone());
                // The first message, with room for it.
                let _ = messages.try_send(Message::KilledBefore { model, cause });
            }
            Left::Unknown(run) => {
                let search = last_run::find_kill(run, setup.folder.clone(), messages.downgrade());
                let stopped = stopped.clone();
                tasks.spawn(async move {
                    stopped.run_until_cancelled(search).await;
                });
            }
        }
        let kills = Kills::new(last_run, messages.downgrade());
        let shared = Shared::new(&setup);
        let supervisor = Self {
            messages,
            view: shared.view.subscribe(),
            machine: shared.machine.clone(),
            prompts: shared.prompts.clone(),
            killed_before,
        };
        let actor = Actor::new(setup, store, instructions, kv_sockets, kills, shared);
        tasks.spawn(actor.run(receiver, stopped));
        supervisor
    }

    /// Starts a sequence. The first event, a grant or a refusal, comes at once.
    pub(crate) async fn generate(
        &self,
        request: Request,
    ) -> Result<(mpsc::Receiver<GenerationEvent>, StopHandle), Failure> {
        request.check_encoding()?;
        let (events, mut receiver) = mpsc::channel(limits::STREAM_EVENTS);
        let (stop_handle, stop_signal) = stop_pair();
        let message = Message::Start { request: Box::new(request), events, stop_signal };
        self.messages.try_send(message).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => {
                Failure::Overloaded { detail: "this node's queue is full".into(), retry_after_s: 5 }
            }
            mpsc::error::TrySendError::Closed(_) => Failure::NodeLost,
        })?;
        match receiver.recv().await {
            Some(GenerationEvent::Granted) => Ok((receiver, stop_handle)),
            Some(GenerationEvent::Failed(failure)) => Err(failure),
            Some(_) | None => Err(Failure::NodeLost),
        }
    }

    /// Has the start of a next prompt prefilled once the engine is idle, or says why not.
    pub(crate) async fn prewarm(&self, request: Request) -> Result<(), Failure> {
        let (model, (verdict, received)) = (request.model.clone(), oneshot::channel());
        let _ = self.messages.try_send(Message::Prewarm { request: Box::new(request), verdict });
        let verdict = received.await.unwrap_or(Err("this node is busy or stopping"));
        verdict.map_err(|why| Failure::not_loaded(&model, why))
    }

    /// Sets what should be loaded.
    pub(crate) async fn set_target(&self, generation: u64, models: BTreeSet<ModelName>) {
        // Fails only when the node is stopping.
        let _ = self.messages.send(Message::Target { generation, models }).await;
    }

    /// Adds a request's model to the target until a coordinator sends one, in place of others if need be, or says why not.
    pub(crate) async fn load_alone(&self, request: &Request) -> Result<(), &'static str> {
        let (verdict, received) = oneshot::channel();
        let (model, class) = (request.model.clone(), request.class);
        let _ = self.messages.send(Message::LoadAlone { model, class, verdict }).await;
        received.await.unwrap_or(Err("this node is stopping"))
    }

    /// Unloads a model once its answers have ended, until a request needs it or a coordinator sends a target.
    pub(crate) async fn unload_alone(&self, model: ModelName) {
        // Fails only when the node is stopping.
        let _ = self.messages.send(Message::UnloadAlone(model)).await;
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

    pub(crate) fn power_saving(&self) -> PowerSaving {
        self.machine.power_saving()
    }

    /// Whether a model is dormant, and its load would take memory from other programs.
    pub(crate) fn lacks_room_to_wake(&self, model: &ModelName) -> bool {
        let weight_bytes = self.view.borrow().dormant.get(model).copied();
        weight_bytes.is_some_and(|bytes| {
            !has_room_to_wake(bytes, self.machine.memory_available(), self.machine.is_short_of_memory())
        })
    }

    pub(crate) fn without_room_to_wake(&self) -> BTreeSet<ModelName> {
        let dormant: Vec<_> = self.view.borrow().dormant.keys().cloned().collect();
        dormant.into_iter().filter(|model| self.lacks_room_to_wake(model)).collect()
    }

    /// Records another node's answer to a request that came to this one.
    pub(crate) fn note_remote_answer(&self, request: &Request, accounting: &Accounting) {
        self.prompts.note_answer(request, accounting);
    }

    /// Whether the first token comes later than promised because the machine is slowed down, and would come sooner
    /// elsewhere.
    pub(crate) fn is_late(&self, request: &Request, waited: Duration, slo: &Slo) -> bool {
        self.prompts.is_late(request, waited, slo)
    }

    /// Waits until the prompt is late, as the engine's steps reveal. Cancel-safe.
    pub(crate) async fn comes_late(&self, request: &Request, asked: Instant, slo: &Slo) {
        let mut steps = self.prompts.steps();
        // The sender lives as long as this does.
        while steps.changed().await.is_ok() && !self.is_late(request, asked.elapsed(), slo) {}
    }

    pub(crate) fn illness(&self) -> Option<Illness> {
        self.view.borrow().illness
    }

    /// Waits until the engine is silent, and returns the time until its kill. Cancel-safe.
    pub(crate) async fn falls_silent(&self) -> Duration {
        let kill_in = |view: &EngineView| view.illness.and_then(Illness::kill_in);
        let mut view = self.view();
        // Fails only when the node is stopping.
        let silent = view.wait_for(|view| kill_in(view).is_some()).await;
        silent.ok().and_then(|view| kill_in(&view)).unwrap_or_default()
    }

    pub(crate) fn battery(&self) -> Option<bool> {
        self.machine.battery()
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

    /// Speeds of the loaded models.
    pub(crate) fn model_speeds(&self) -> ModelSpeeds {
        self.view.borrow().model_speeds.clone()
    }

    pub(crate) fn model_speed(&self, model: &ModelName) -> Option<ModelSpeed> {
        self.view.borrow().model_speeds.get(model).copied()
    }

    pub(crate) fn prefills(&self) -> Vec<RunningPrefill> {
        self.view.borrow().prefills.clone()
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
