//! The task that owns the supervisor's parts. It decides the order in which they act, which is also the order of the
//! commands to the engine.

mod dormancy;
mod events;
mod illness;
mod prewarming;

use std::sync::Arc;
use std::time::Duration;

use pomona_api::StopSignal;
use pomona_common::machine::device_failure::{DeviceFailure, is_lost_compiler};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, Failure, ModelName, NodeId, Request};
use pomona_node_decide::turns::Target;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::device_failures::DeviceFailures;
use super::diagnosis::Diagnosis;
use super::engine::Engine;
use super::health::Health;
use super::idle_policy::IdlePolicy;
use super::kills::Kills;
use super::limit_probe::LimitProbe;
use super::machine_now::MachineNow;
use super::models::Models;
use super::prewarms::Prewarms;
use super::process::EngineProgram;
use super::prompts::Prompts;
use super::self_test::{SelfTest, Tested};
use super::sequences::{Demand, Sequences};
use super::settings::Settings;
use super::status::EngineStatus;
use super::view::EngineView;
use super::{Message, Setup};
use crate::kv::sockets::KvSockets;
use crate::store::{Store, Versions};
use pomona_common::protocol::instructions::Instructions;

/// Interval between requests for the engine's report.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// Time that the engine has for its report before the node's own is sent.
const REPORT_LEAD: Duration = Duration::from_millis(250);
/// Interval at which a waiting target looks for the end of a turn.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Actor {
    node: NodeId,
    engine: Engine,
    device_failures: DeviceFailures,
    kills: Kills,
    self_test: SelfTest,
    health: Health,
    diagnosis: Diagnosis,
    idle_policy: IdlePolicy,
    status: EngineStatus,
    models: Models,
    sequences: Sequences,
    prewarms: Prewarms,
    settings: Settings,
    shared: Shared,
}

/// State that the actor shares with its handles.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) view: watch::Sender<EngineView>,
    pub(super) machine: Arc<MachineNow>,
    pub(super) prompts: Arc<Prompts>,
}

impl Shared {
    pub(super) fn new(setup: &Setup) -> Self {
        let mut view = EngineView::default();
        view.capacity.is_automatic = setup.automatic_kv_budget;
        // Zero tells the planner that there is no engine.
        if setup.program != EngineProgram::None {
            view.kv_budget_bytes = setup.knobs.kv_budget_bytes;
        }
        Self {
            view: watch::Sender::new(view),
            machine: Arc::new(MachineNow::new(setup.probe_script.clone())),
            prompts: Arc::new(Prompts::of(setup.node)),
        }
    }
}

impl Actor {
    pub(super) fn new(
        setup: Setup,
        store: Store,
        instructions: watch::Receiver<Instructions>,
        kv_sockets: KvSockets,
        kills: Kills,
        shared: Shared,
    ) -> Self {
        Self {
            engine: Engine::new(setup.program, setup.timeouts, setup.folder.clone()),
            device_failures: DeviceFailures::new(setup.folder.clone()),
            kills,
            self_test: SelfTest::new(setup.folder, setup.ignores_selftest),
            health: Health::default(),
            diagnosis: Diagnosis::default(),
            idle_policy: IdlePolicy {
                keys: setup.keys,
                instructions: instructions.clone(),
                free_after_minutes: setup.free_after_minutes,
            },
            status: EngineStatus::new(setup.automatic_kv_budget, setup.knobs.kv_budget_bytes),
            models: Models::new(store, setup.models),
            node: setup.node,
            sequences: Sequences::new(setup.node, kv_sockets),
            prewarms: Prewarms::default(),
            settings: Settings::new(
                setup.knobs,
                setup.slos,
                setup.automatic_kv_budget,
                setup.paces_agents,
                setup.features,
                instructions,
            ),
            shared,
        }
    }

    /// Every future in the `select!` is cancel-safe, and the handlers run to their end.
    pub(super) async fn run(mut self, mut messages: mpsc::Receiver<Message>, stopped: CancellationToken) {
        let mut probe = LimitProbe::start(self.engine.program());
        let gpu_limit = probe.early().await;
        self.on_probed(gpu_limit);
        let mut stored = self.models.stored_versions();
        let mut ticks = pomona_clocks::early_ticks(REPORT_EVERY, REPORT_LEAD);
        let mut turn_polls = tokio::time::interval(TURN_POLL_INTERVAL);
        turn_polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let may_start = self.engine.can_start() && !self.self_test.is_running() && self.has_models();
            let restart_at = self.engine.restart_at();
            tokio::select! {
                () = stopped.cancelled() => break,
                message = messages.recv() => match message {
                    Some(message) => self.on_message(message),
                    None => break,
                },
                event = self.engine.next_event() => match event {
                    Some(event) => self.on_event(event),
                    None => self.on_engine_end().await,
                },
                demand = self.sequences.next_demand() => self.on_demand(demand),
                () = self.settings.changed() => {
                    self.configure_engine();
                    self.reconcile();
                }
                Ok(()) = stored.changed() => {
                    self.models.forget_outdated_failures();
                    self.reconcile();
                    self.publish();
                }
                Some(bytes) = probe.limit() => self.on_probed(Some(bytes)),
                Some(tested) = self.self_test.finished() => self.on_tested(tested),
                () = tokio::time::sleep_until(restart_at), if may_start => self.start_engine(),
                _ = turn_polls.tick(), if self.models.turns().is_switching() => self.reconcile(),
                _ = ticks.tick() => {
                    self.on_tick();
                    if self.engine.is_wedged() {
                        // The engine's pipe may stay open while the kernel holds the process.
                        self.on_engine_end().await;
                    }
                }
            }
        }
        let has_disk_cache = self.engine.process().is_some_and(|engine| self.settings.has_disk_cache(engine));
        self.engine.stop(has_disk_cache).await;
        self.kills.forget_run();
    }

    fn on_message(&mut self, message: Message) {
        match message {
            Message::Start { request, events, stop_signal } => {
                self.start_sequence(*request, events, stop_signal)
            }
            Message::Prewarm { request, verdict } => {
                let _ = verdict.send(self.start_prewarm(*request));
            }
            Message::Target { generation, models } => {
                if self.models.set_target(generation, models) {
                    self.sequences.fail_unwanted(&self.models.target());
                    self.reconcile();
                    self.publish();
                }
            }
            Message::LoadAlone { model, class, verdict } => {
                let _ = verdict.send(self.load_alone(&model, class));
            }
            Message::UnloadAlone(model) => {
                let mut models = self.models.turns().latest().clone();
                models.remove(&model);
                self.set_own_target(models, &model, Class::Interactive);
            }
            Message::KillExplained { model, nth, cause } => {
                let is_latest = self.kills.explain(model, nth, &cause);
                if is_latest {
                    self.publish();
                }
            }
            Message::KilledBefore { model, cause } => {
                self.kills.on_earlier_kill(&model, &cause);
                self.publish();
            }
        }
    }

    fn load_alone(&mut self, model: &ModelName, class: Class) -> Result<(), &'static str> {
        let turns = self.models.turns();
        if turns.admits(model) {
            return Ok(());
        }
        let stored = self.models.stored_models();
        let memory = super::alone::memory(&self.shared.view.borrow(), &self.shared.machine, &stored, model)?;
        let target = memory.target_with(model, turns, self.settings.kept().as_ref());
        let target = target.ok_or("it does not fit in this machine's free memory")?;
        if self.models.has_failed_lately(model) && !self.models.turns().latest().is_subset(&target) {
            return Err("it has failed to load here, and `pomona logs` says why");
        }
        if !self.set_own_target(target, model, class) {
            return Err("it is not placed on this node");
        }
        tracing::info!(%model, "loading a requested model without a plan");
        Ok(())
    }

    fn set_own_target(&mut self, models: Target, changed: &ModelName, class: Class) -> bool {
        // No plan will ever decide on a model outside the catalogue.
        let awaits_plan = self.settings.catalogue().iter().any(|listed| listed.name == *changed);
        let is_set = self.models.set_own_target(models, class, awaits_plan);
        self.reconcile();
        self.publish();
        is_set
    }

    /// Refuses a request at once, or makes it a sequence. That goes to the engine, or is parked until its model is loaded.
    fn start_sequence(
        &mut self,
        mut request: Request,
        events: mpsc::Sender<GenerationEvent>,
        stop_signal: StopSignal,
    ) {
        pomona_probe::note_work();

        // A planned model that this node had given up, or failed to load a while ago, returns with a request.
        if self.models.on_request(&request) {
            self.reconcile();
            self.publish();
        } else if self.models.turns().is_switching() {
            // The request may outrank the one for which its model was closed.
            self.reconcile();
        }

        if let Some(refusal) = self.refusal(&request).or_else(|| self.sequences.make_room(&request)) {
            let _ = events.try_send(GenerationEvent::Failed(refusal));
            return;
        }
        // A client that was told when to return may come before the tick that ends the limit.
        self.configure_engine();
        self.settings.restrict(&mut request);
        request.hints.stays_off_disk =
            self.idle_policy.is_laptop(&self.shared.machine) && !request.came_to(self.node);
        if self.models.on_accepted(&request) {
            self.reconcile();
            self.publish();
        }
        let sequence = self.sequences.add(request, events, stop_signal);
        if self.is_in_doubt() {
            self.sequences.pass_on_at_first_failure(sequence);
        }
        self.kills.on_server_work();
        self.sequences.submit(sequence, &mut self.models, self.engine.process());

        self.diagnosis.on_request();
        self.follow_illness();
    }

    /// The first reason for which this node does not take a request.
    fn refusal(&self, request: &Request) -> Option<Failure> {
        let engine = self.engine.process();
        // Without an engine the answer is not known yet.
        let has_disk_cache = engine.is_none_or(|engine| self.settings.has_disk_cache(engine));
        self.models
            .refusal_of(request)
            .or_else(|| Sequences::refusal_of_copy(request, has_disk_cache))
            .or_else(|| self.refusal_of_length(request))
            .or_else(|| self.settings.refusal(request, &self.shared.machine))
    }

    fn refusal_of_length(&self, request: &Request) -> Option<Failure> {
        let context = self.status.capacity().context(&request.model);
        self.device_failures.gpu_limits().refusal(request, context)
    }

    fn configure_engine(&mut self) {
        self.settings.limit_memory(&self.device_failures.gpu_limits());
        self.settings.send(self.engine.process());
    }

    fn on_demand(&mut self, demand: Demand) {
        let engine = self.engine.process();
        match demand {
            Demand::Cancel(sequence) => self.sequences.cancel(sequence, engine),
            Demand::ServeKv(pending) => self.sequences.serve_kv(pending, &self.models, engine),
        }
    }

    fn on_probed(&mut self, gpu_limit: Option<u64>) {
        self.status.on_probed(gpu_limit);
        self.publish();
    }

    fn start_engine(&mut self) {
        let program = self.engine.begin_attempt();
        let Some(mut clearance) = self.self_test.clearance(&program) else {
            return;
        };
        clearance.launch_limits = self.device_failures.launch_limits();
        crate::engines::tuning::forget_step(self.engine.folder());
        self.engine.start(&clearance);
        if let Some(engine) = self.engine.process() {
            self.kills.on_engine_start(engine.pid());
            self.settings.on_engine_start(&self.shared.machine);
            self.health = Health::default();
            self.configure_engine();
            self.reconcile();
        }
        self.publish();
    }

    fn on_tested(&mut self, tested: Tested) {
        match tested {
            Tested::Cleared => {
                // Without a target nothing is written: the folder may be about to be deleted.
                if self.has_models() {
                    self.self_test.save();
                }
                self.models.forget_failures();
                self.publish();
            }
            Tested::Unusable(reason) => {
                if is_lost_compiler(&reason)
                    && let Some(failure) = DeviceFailure::of(&reason, None)
                {
                    self.device_failures.on_reported(failure);
                    self.device_failures.take_loss(&[], self.has_models());
                }
                for model in self.models.target() {
                    self.sequences.fail_parked(&model, &reason);
                    self.models.on_load_failed(model, reason.clone());
                }
                self.engine.back_off();
                self.publish();
            }
            Tested::Aborted => self.engine.back_off(),
        }
    }

    fn on_tick(&mut self) {
        if self.engine.follow_lease() {
            self.self_test.abort();
            self.models.forget_failures();
        }
        let has_models = self.has_models();
        let is_running_batch = self.is_running_paced_work();
        self.settings.on_tick(
            &self.shared.machine,
            is_running_batch,
            self.sequences.has_agents(),
            has_models,
        );
        self.configure_engine();
        self.sequences.set_agent_pace(self.engine.process().and(self.settings.agent_pace()));
        if let Some(engine) = self.engine.process() {
            let is_laptop = self.idle_policy.is_laptop(&self.shared.machine);
            // Other programs use an adopted server too.
            let is_idle = self.sequences.is_empty() && self.prewarms.is_empty();
            let may_rest = is_laptop && is_idle && self.engine.program() != EngineProgram::Adopted;
            if !may_rest || self.health.wants_laptops_report() {
                engine.ask_for_report();
                self.health.on_report_asked();
            }

            self.kills.on_engine_alive();
            self.check_server();
            self.health.on_tick(
                &mut self.engine,
                &mut self.sequences,
                &self.models,
                &self.settings,
                is_laptop,
            );
        }
        self.review_illness();
        self.review_dormancy();
        self.review_prewarms();
        self.sequences.resume_held_back(&mut self.models, self.engine.process());
        self.sequences.review_parked(&self.models);
        self.models.forget_outdated_failures();
        self.reconcile();
    }

    /// Looks for kills among the processes of an adopted server.
    fn check_server(&mut self) {
        if !self.sequences.is_empty() {
            self.kills.on_server_work();
        }
        let suspect = self.models.suspect(self.status.report(), true);
        if self.kills.check_server(&self.shared.machine, suspect) {
            self.publish();
        }
    }

    /// Loads and unloads models to match the target and the store.
    fn reconcile(&mut self) {
        self.advance_turns();
        let stored = self.models.stored_models();
        self.models.forget_outdated_dormancy(&stored);
        if let Some(engine) = self.engine.process() {
            self.models.follow_drafts(&stored, self.sequences.is_empty(), engine);
        }
        let versions = self.models.stored_versions().borrow().clone();
        self.models.forget_outdated_tests(&versions);
        self.change_versions(&versions);
        self.models.promote_due(&versions, &self.settings.catalogue());
        if let Some(engine) = self.engine.process() {
            self.models.follow_target(&stored, engine);
            let suspect = self.models.suspect(self.status.report(), false);
            // Without a target nothing is written: the folder may be about to be deleted.
            let suspect = suspect.filter(|_| self.has_models());
            self.kills.record_run(suspect);
        }
    }

    fn advance_turns(&mut self) {
        let activity = |model: &ModelName, is_loaded| self.sequences.activity(model, is_loaded);
        if !self.models.advance_turns(activity) {
            return;
        }
        self.sequences.fail_unwanted(&self.models.target());
        if let Some(engine) = self.engine.process() {
            // A model opens again if the request that it was closed for has left.
            for model in self.models.loaded().clone() {
                self.sequences.resume_parked(&model, &mut self.models, engine);
            }
        }
        self.publish();
    }

    fn change_versions(&mut self, stored: &Versions) {
        let Some(engine) = self.engine.process() else {
            return;
        };
        for model in self.models.with_second_version() {
            let running: Vec<_> = self.sequences.with_engine().collect();
            if self.models.manage_second(&model, stored, &running, engine) {
                self.shared.prompts.forget(&model);
                self.sequences.resume_parked(&model, &mut self.models, engine);
            }
        }
        let running: Vec<_> = self.sequences.with_engine().collect();
        let machine = &self.shared.machine;
        let withdrawn = self.models.load_waiting_versions(stored, &running, &self.status, machine, engine);
        for model in withdrawn {
            self.sequences.resume_parked(&model, &mut self.models, engine);
        }
    }

    /// Whether the target has any model.
    fn has_models(&self) -> bool {
        let turns = self.models.turns();
        !turns.current().is_empty() || turns.is_switching()
    }

    fn publish(&self) {
        self.shared.view.send_modify(|view| {
            self.engine.describe(view);
            view.selftest_problem = self.self_test.problem(&self.engine.program());
            view.illness = self.illness();
            view.gpu_limits = self.device_failures.gpu_limits();
            self.kills.describe(view);
            self.status.describe(view);
            self.settings.describe(view, &self.shared.machine);
            self.models.describe(view);
            self.sequences.describe(view);
        });
    }
}
