//! Sequences that clients of this node wait for: with the engine, or parked until it can take them. Also the sockets
//! over which their KV moves.

mod active;
mod answer_stats;
mod crashes;
mod crowd;
mod parked;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pomona_api::StopSignal;
use pomona_common::failure::InvalidCode;
use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Accounting, Class, ClassReason, Failure, ModelName, NodeId, Request, Slo, Task, limits};
use pomona_node_decide::pace::is_agent;
use pomona_node_decide::turns::{Activity, RunningRequest};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::device_failures::RunningSequence;
use super::machine_now::MachineNow;
use super::models::Models;
use super::process::EngineProcess;
use super::prompts::Prompts;
use super::view::EngineView;
use crate::kv::sockets::{KvSockets, PendingServe};
use active::{Active, Delivery};
use answer_stats::AnswerStats;
pub(super) use crashes::ExitCause;
use crowd::Crowd;

pub(super) struct Sequences {
    node: NodeId,
    active: BTreeMap<u64, Active>,
    /// The parked sequences that wait for a suspect's first token.
    held_back: BTreeSet<u64>,
    last_number: u64,
    /// Tasks that watch for clients that disconnect or stop, one per sequence; they end with it.
    watchers: JoinSet<u64>,
    kv_sockets: KvSockets,
    stats: AnswerStats,
    crowd: Crowd,
    /// Percent of the time for agents, while they are paced.
    agent_pace: Option<u32>,
}

/// A demand of a client or of another node.
pub(super) enum Demand {
    /// The client of this sequence has disconnected or stopped it.
    Cancel(u64),
    ServeKv(PendingServe),
}

impl Sequences {
    pub(super) fn new(node: NodeId, kv_sockets: KvSockets) -> Self {
        Self {
            node,
            active: BTreeMap::new(),
            held_back: BTreeSet::new(),
            last_number: 0,
            watchers: JoinSet::new(),
            kv_sockets,
            stats: AnswerStats::default(),
            crowd: Crowd::default(),
            agent_pace: None,
        }
    }

    /// Returns an unused sequence number.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn len(&self) -> usize {
        self.active.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.active.is_empty()
    }

    pub(super) fn has_any_for(&self, model: &ModelName) -> bool {
        self.active.values().any(|active| active.request.model == *model)
    }

    pub(super) fn activity(&self, model: &ModelName, is_loaded: bool) -> Activity {
        let own =
            || self.active.values().filter(|active| active.request.model == *model && !active.is_copy());
        let running = own().filter(|active| active.is_computed()).map(|active| RunningRequest {
            class: active.request.class,
            has_answered: active.has_answered,
            is_latecomer: active.is_latecomer,
        });
        Activity::of(is_loaded, own().map(|active| &active.request), running)
    }

    /// The requests that the engine computes.
    pub(super) fn with_engine(&self) -> impl Iterator<Item = &Request> {
        self.active.values().filter(|active| active.is_computed()).map(|active| &active.request)
    }

    /// The sequences that the engine computes.
    pub(super) fn running(&self) -> Vec<RunningSequence<'_>> {
        let computed = self.active.iter().filter(|(_, active)| active.is_computed());
        computed.map(|(sequence, active)| active.as_running(*sequence)).collect()
    }

    /// The request of a sequence that has not ended.
    pub(super) fn request(&self, sequence: u64) -> Option<&Request> {
        self.active.get(&sequence).map(|active| &active.request)
    }

    pub(super) fn has_agents(&self) -> bool {
        self.with_engine().any(is_agent)
    }

    pub(super) fn set_agent_pace(&mut self, percent: Option<u32>) {
        self.agent_pace = percent;
        for active in self.active.values_mut() {
            active.was_paced |= percent.is_some() && is_agent(&active.request);
        }
    }

    /// Whether the engine has granted a sequence that has not ended.
    pub(super) fn are_any_answering(&self) -> bool {
        let mut all = self.active.values();
        all.any(|active| active.is_answering() && !active.is_copy())
    }

    /// Waits for the next demand. Cancel-safe.
    pub(super) async fn next_demand(&mut self) -> Demand {
        tokio::select! {
            sequence = next_stopped(&mut self.watchers) => Demand::Cancel(sequence),
            Some(pending) = self.kv_sockets.serves.recv() => Demand::ServeKv(pending),
        }
    }

    /// Refuses a copy on a node without a disk cache, in the way that makes a coordinator choose another one.
    pub(super) fn refusal_of_copy(request: &Request, has_disk_cache: bool) -> Option<Failure> {
        let is_refused = matches!(request.task, Task::Copy { .. }) && !has_disk_cache;
        is_refused.then(|| Failure::invalid("", InvalidCode::Unsupported, "this node has no disk cache"))
    }

    /// Adds a sequence, parked, and returns its number.
    pub(super) fn add(
        &mut self,
        mut request: Request,
        events: mpsc::Sender<GenerationEvent>,
        mut stop_signal: StopSignal,
    ) -> u64 {
        // Only the node's own canaries are not counted.
        if request.task == Task::Canary {
            request.task = Task::Generate;
        }
        if request.class_reason == ClassReason::Canary {
            request.class_reason = ClassReason::Default;
        }

        let sequence = self.next_number();
        let watched = events.clone();
        let watcher = self.watchers.spawn(async move {
            tokio::select! {
                () = watched.closed() => {}
                () = stop_signal.stopped() => {}
            }
            sequence
        });
        let mut active = Active::new(request, events, watcher);
        if active.is_auxiliary() {
            // Only interactive answers count for the gates.
            active.request.class = Class::Background;
            active.request.hints.can_go_elsewhere = false;
        }
        active.was_paced = self.agent_pace.is_some() && is_agent(&active.request);
        active.is_repeat = active.request.hints.lost_on.contains(&self.node);
        self.active.insert(sequence, active);
        sequence
    }

    pub(super) fn pass_on_at_first_failure(&mut self, sequence: u64) {
        if let Some(active) = self.active.get_mut(&sequence) {
            active.has_met_unwell_engine = true;
            // Passing on would hide this Mac from the endpoint that counts them.
            active.is_repeat |= !active.request.hints.lost_on.is_empty();
        }
    }

    /// Grants the answers that the engine has yet to accept, if their routers can move them.
    pub(super) fn grant_all(&mut self) {
        self.active
            .values_mut()
            .filter(|active| active.request.hints.can_go_elsewhere)
            .for_each(Active::grant);
    }

    /// Gives a sequence to the engine, or leaves it parked until its model is loaded.
    pub(super) fn submit(&mut self, sequence: u64, models: &mut Models, engine: Option<&EngineProcess>) {
        let class = self.active.get(&sequence).map(|active| active.request.class);
        let may_fetch = class.is_some_and(|class| self.may_fetch_kv(class));
        let engine = engine.filter(|_| !self.hold_back(sequence));
        let Some(active) = self.active.get_mut(&sequence) else {
            return;
        };
        let _entered = active.span.clone().entered();
        if let Some(engine) = engine
            && let Some(model) = models.use_version_for(&active.request)
        {
            // Before the start, so that the engine waits for this KV instead of computing it.
            if may_fetch {
                active.fetch_kv(sequence, self.node, &mut self.kv_sockets, engine);
            }
            active.fetch_stages(sequence, self.node, &mut self.kv_sockets, engine);
            let request = Box::new(Request { model, ..active.request.clone() });
            if engine.send(EngineCommand::Start { sequence, request }) {
                tracing::debug!(sequence, "submitted to the engine");
                active.is_latecomer = !models.turns().is_open(&active.request.model);
                active.mark_submitted();
                return;
            }
        }
        // The node grants a parked sequence itself, because its sender waits only briefly for a verdict.
        if active.is_auxiliary() {
            self.fail_without_model(sequence, "the engine cannot take it now");
        } else {
            active.grant();
            active.announce_parking(models.turns().in_the_way(&active.request.model));
        }
    }

    /// Stops a sequence that its client no longer needs. If it had begun, it stays for its last event, which has its
    /// time.
    pub(super) fn cancel(&mut self, sequence: u64, engine: Option<&EngineProcess>) {
        let Some(active) = self.active.get_mut(&sequence) else {
            return;
        };
        if !active.stop() {
            return;
        }
        if let Some(waited) = active.waited_in_vain().filter(|_| !active.was_paced) {
            self.stats.note_given_up(&active.request, waited, active.best_prefill_ms);
        }
        let is_told = engine.is_some_and(|engine| engine.send(EngineCommand::Cancel { sequence }));
        if !is_told || !active.has_cost() {
            self.active.remove(&sequence);
        }
    }

    /// Tells the engine to serve KV, unless it has other weights under that name. Shedding does not stop this.
    pub(super) fn serve_kv(
        &mut self,
        mut pending: PendingServe,
        models: &Models,
        engine: Option<&EngineProcess>,
    ) {
        let Some(engine) = engine.filter(|engine| engine.is_mlx()) else {
            return;
        };
        let kv = &mut pending.request;
        if models.has_other_weights(&kv.model, &kv.weights) {
            return;
        }
        kv.model = models.name_in_engine(&kv.model);
        if let Some(command) = self.kv_sockets.serve(pending) {
            engine.send(command);
        }
    }

    /// Notes that a sequence holds a slot, and shares the machine's energy from now on.
    pub(super) fn on_slot(&mut self, sequence: u64, machine: &Arc<MachineNow>) {
        if let Some(active) = self.active.get_mut(&sequence) {
            active.take_slot(sequence, machine);
        }
    }

    /// Tells the client that its sequence has left the engine's queue.
    pub(super) fn on_admitted(&self, sequence: u64) {
        if let Some(active) = self.active.get(&sequence) {
            active.notify(GenerationEvent::Granted);
        }
    }

    /// Submits a sequence again if the event is a failure that another attempt may avoid. Returns whether that has
    /// dealt with the event.
    pub(super) fn retry_after(
        &mut self,
        sequence: u64,
        event: &GenerationEvent,
        models: &mut Models,
        engine: Option<&EngineProcess>,
    ) -> bool {
        let (GenerationEvent::Failed(failure), Some(active)) = (event, self.active.get_mut(&sequence)) else {
            return false;
        };
        let model = &active.request.model;
        let may_pass = match failure {
            Failure::EngineLost => true,
            // The request was on its way while the engine dropped a spoiled model.
            Failure::ModelNotLoaded { .. } => models.is_reloading(model),
            _ => false,
        };
        if !may_pass {
            return false;
        }
        // The sequences of a model that is given up go elsewhere, and learn why.
        if let Some(refusal) = models.refusal(model).or_else(|| active.passing_on()) {
            self.deliver(sequence, GenerationEvent::Failed(refusal), engine);
        } else if active.retry() {
            self.submit(sequence, models, engine);
        } else {
            return false;
        }
        true
    }

    /// Counts a finished answer, and tells its client the energy that it took.
    pub(super) fn account(
        &mut self,
        sequence: u64,
        accounting: &mut Accounting,
        slo: &Slo,
        prompts: &Prompts,
    ) {
        let Some(active) = self.active.get_mut(&sequence) else {
            return;
        };
        accounting.node = Some(self.node);
        if !active.was_paced {
            self.stats.note_answer(&active.request, accounting, slo, active.best_prefill_ms);
        }
        // Prompts from other endpoints are in this cache too. Those of batch would displace conversations.
        if active.request.class != Class::Batch && !active.is_auxiliary() && accounting.completion_tokens > 0
        {
            prompts.note_answer(&active.request, accounting);
        }
        active.notify_energy(accounting);
    }

    /// Passes an event of the engine on to its client.
    pub(super) fn deliver(&mut self, sequence: u64, event: GenerationEvent, engine: Option<&EngineProcess>) {
        let Some(active) = self.active.get_mut(&sequence) else {
            return;
        };
        if matches!(event, GenerationEvent::Failed(Failure::Overloaded { .. })) {
            self.crowd.note_refusal(&active.request);
        }

        match active.deliver(event) {
            Delivery::Continues => {}
            Delivery::Ended => {
                self.active.remove(&sequence);
            }
            Delivery::Missed => {
                active.span.in_scope(|| tracing::debug!(sequence, "stream given up"));
                active.disconnect();
                self.cancel(sequence, engine);
            }
        }
    }

    /// Ends the sequences for which there is a failure.
    pub(super) fn fail_where(&mut self, failure_of: impl Fn(&Request) -> Option<Failure>) {
        self.active.retain(|_, active| {
            let Some(failure) = failure_of(&active.request) else {
                return true;
            };
            active.notify(GenerationEvent::Failed(failure));
            false
        });
    }

    pub(super) fn describe(&self, view: &mut EngineView) {
        self.stats.describe(view);
        view.agent_pace = self.agent_pace;
        view.prefills = self.active.values().filter_map(Active::running_prefill).collect();
        view.parked = self.parked_counts();
        view.busiest_callers = self.crowd.busiest(self.active.values().map(|active| &active.request));
        view.surplus_answers.clear();
        for active in self.active.values().filter(|active| active.request.is_surplus()) {
            *view.surplus_answers.entry(active.request.class).or_default() += 1;
        }
    }

    /// Whether another sequence of this class may fetch KV. A long queue of batch gets only half of the sockets, so
    /// that an agent's conversation can still move here.
    fn may_fetch_kv(&self, class: Class) -> bool {
        let fetching = self.active.values().filter(|active| active.kv_fetch.is_some());
        let of_batch = fetching.filter(|active| active.request.class == Class::Batch);
        class != Class::Batch || of_batch.count() < limits::KV_PENDING_TRANSFERS / 2
    }
}

/// The next sequence whose client disconnected or stopped it; pending while there is none. Cancel-safe.
async fn next_stopped(watchers: &mut JoinSet<u64>) -> u64 {
    loop {
        match watchers.join_next().await {
            Some(Ok(sequence)) => return sequence,
            // The watcher was aborted.
            Some(Err(_)) => {}
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::path::Path;

    use pomona_api::stop_pair;
    use pomona_common::machine::gpu_limits::GpuLimits;
    use pomona_common::request::stage::Stage;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn sequences() -> Sequences {
        // The folder is only made for a transfer.
        let (kv_sockets, _) = KvSockets::new(Path::new("unused"));
        Sequences::new(NodeId::from_bits(1), kv_sockets)
    }

    fn request() -> Request {
        Request::new("m".parse().unwrap())
    }

    fn add(sequences: &mut Sequences, request: Request) -> &mut Active {
        let sequence = sequences.add(request, mpsc::channel(1).0, stop_pair().1);
        sequences.active.get_mut(&sequence).unwrap()
    }

    #[tokio::test]
    async fn batch_leaves_sockets_for_the_kv_of_other_classes() {
        let mut sequences = sequences();
        for _ in 0..limits::KV_PENDING_TRANSFERS / 2 {
            assert!(sequences.may_fetch_kv(Class::Batch));
            let batch = Request { class: Class::Batch, ..request() };
            assert_eq!(sequences.make_room(&batch), None);
            let active = add(&mut sequences, batch);
            active.mark_submitted();
            active.kv_fetch = Some(CancellationToken::new().drop_guard());
        }
        assert!(!sequences.may_fetch_kv(Class::Batch));
        assert!(sequences.may_fetch_kv(Class::Interactive));
    }

    #[tokio::test]
    async fn one_callers_requests_for_a_loading_model_lock_no_other_caller_out() {
        let mut sequences = sequences();
        for _ in 0..limits::QUEUE.capacity {
            add(&mut sequences, request());
        }

        assert!(sequences.make_room(&request()).is_some());
        assert_eq!(sequences.make_room(&Request { cache_salt: 7, ..request() }), None);
        assert_eq!(sequences.len(), limits::QUEUE.capacity - 1);
    }

    #[tokio::test]
    async fn a_failed_step_is_retried_a_bounded_number_of_times_and_only_before_the_first_token() {
        let mut sequences = sequences();
        for (has_answered, expected) in [(false, limits::RETRIES as usize), (true, 0)] {
            let active = add(&mut sequences, request());
            active.has_answered = has_answered;
            assert_eq!((0..10).filter(|_| active.retry()).count(), expected);
        }
    }

    #[tokio::test]
    async fn only_a_request_that_met_an_unwell_engine_leaves_at_its_first_failure() {
        for (has_met_unwell_engine, can_go_elsewhere, leaves) in
            [(true, true, true), (false, true, false), (true, false, false)]
        {
            let (mut sequences, (events, mut sent)) = (sequences(), mpsc::channel(4));
            let mut request = request();
            request.hints.can_go_elsewhere = can_go_elsewhere;
            let sequence = sequences.add(request, events, stop_pair().1);
            if has_met_unwell_engine {
                sequences.pass_on_at_first_failure(sequence);
            }

            sequences.on_engine_exit(ExitCause::Crash, None, &GpuLimits::default());
            let is_retryable =
                matches!(sent.try_recv(), Ok(GenerationEvent::Failed(Failure::ModelNotLoaded { .. })));
            assert_eq!((is_retryable, sequences.is_empty()), (leaves, leaves));
        }
    }

    #[tokio::test]
    async fn only_the_one_suspect_that_the_last_engine_had_is_blamed() {
        let (mut sequences, limits) = (sequences(), GpuLimits::default());
        let [(bad, mut of_bad), (bystander, mut of_bystander)] = [(); 2].map(|()| {
            let (mut request, (events, sent)) = (request(), mpsc::channel(4));
            request.hints.can_go_elsewhere = true;
            (sequences.add(request, events, stop_pair().1), sent)
        });

        for crash in 0..=limits::RETRIES {
            for sequence in [bad, bystander] {
                let must_wait = sequences.hold_back(sequence);
                assert_eq!(must_wait, crash == limits::RETRIES && sequence == bystander);
                if !must_wait {
                    sequences.active.get_mut(&sequence).unwrap().mark_submitted();
                }
            }
            sequences.on_engine_exit(ExitCause::Crash, None, &limits);
        }

        let last = |sent: &mut mpsc::Receiver<_>| std::iter::from_fn(|| sent.try_recv().ok()).last();
        assert_eq!(last(&mut of_bad), Some(GenerationEvent::Failed(Failure::SuspectedPrompt)));
        assert_matches!(
            last(&mut of_bystander),
            Some(GenerationEvent::Failed(Failure::ModelNotLoaded { .. }))
        );
    }

    #[tokio::test]
    async fn a_line_goes_back_to_its_job_only_after_a_crash_of_an_engine_that_had_it() {
        for (was_submitted, cause, stays) in [
            (true, ExitCause::Crash, false),
            (false, ExitCause::Crash, true),
            (true, ExitCause::Killed, true),
            (true, ExitCause::Closed, true),
        ] {
            let mut sequences = sequences();
            let line = add(&mut sequences, request());
            line.request.hints.is_job_line = true;
            if was_submitted {
                line.mark_submitted();
            }

            sequences.on_engine_exit(cause, None, &GpuLimits::default());
            assert_eq!(sequences.len(), usize::from(stays));
        }
    }

    #[tokio::test]
    async fn a_repeat_waits_for_other_peoples_first_tokens_and_gets_one_attempt() {
        let (mut sequences, mut lost_here) = (sequences(), request());
        lost_here.hints.lost_on = vec![sequences.node];
        let [repeat, editor] =
            [lost_here, request()].map(|request| sequences.add(request, mpsc::channel(1).0, stop_pair().1));

        assert!(!sequences.hold_back(repeat));
        sequences.active.get_mut(&editor).unwrap().mark_submitted();
        assert!(sequences.hold_back(repeat));

        sequences.active.get_mut(&repeat).unwrap().mark_submitted();
        sequences.on_engine_exit(ExitCause::Crash, None, &GpuLimits::default());
        assert_eq!(sequences.active.keys().collect::<Vec<_>>(), [&editor]);
    }

    #[tokio::test]
    async fn copies_and_stages_are_background_work_that_ends_with_its_engine() {
        let source = NodeId::from_bits(2);
        let stage = Stage { first_layer: 0, end_layer: 2, upstream: None };
        for (task, is_computed) in [(Task::Copy { source }, false), (Task::Stage(stage), true)] {
            let mut sequences = sequences();
            let active = add(&mut sequences, Request { task, ..request() });
            active.mark_submitted();
            assert_eq!(active.request.class, Class::Background);
            assert!(!active.retry());
            assert_eq!(sequences.with_engine().count(), usize::from(is_computed));
            sequences.on_engine_exit(ExitCause::Crash, None, &GpuLimits::default());
            assert!(sequences.is_empty());
        }
    }

    #[tokio::test]
    async fn a_request_that_starts_again_has_no_stages() {
        let mut sequences = sequences();
        let restarts: [fn(&mut Active) -> bool; 2] =
            [Active::retry, |active| active.await_next_engine(false)];
        for restart in restarts {
            let active = add(&mut sequences, request());
            active.request.hints.stages = [2, 1].map(NodeId::from_bits).into();
            active.mark_submitted();
            assert!(restart(active));
            assert!(active.request.hints.stages.is_empty());
        }
    }

    #[tokio::test]
    async fn a_canary_of_a_peer_is_an_ordinary_request() {
        let mut sequences = sequences();
        let active = add(&mut sequences, Request::canary("m".parse().unwrap()));
        assert_eq!(active.request.task, Task::Generate);
        assert_eq!(active.request.class_reason, ClassReason::Default);
    }
}
