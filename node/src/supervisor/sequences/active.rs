//! One sequence, and the stream of events to its client.

use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::protocol::prefill::{PrefillProgress, RunningPrefill};
use pomona_common::{Accounting, Failure, ModelName, NodeId, Request, Task, limits};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use tracing::Span;

use crate::kv::sockets::KvSockets;
use crate::supervisor::device_failures::RunningSequence;
use crate::supervisor::machine_now::{MachineNow, MeteredSlot};
use crate::supervisor::process::EngineProcess;

/// Time after which a prefill's last progress is no longer shown: it was paused, or has lost its slot.
const PREFILL_PROGRESS_TTL: Duration = Duration::from_secs(5);

pub(super) struct Active {
    pub(super) request: Request,
    pub(super) span: Span,
    /// Ends the fetch of its KV when the sequence ends.
    pub(super) kv_fetch: Option<DropGuard>,
    /// The same for what it fetches from stages.
    pub(super) stage_fetch: Option<DropGuard>,
    pub(super) has_answered: bool,
    /// Whether the pace of agents has slowed it, so that its times say nothing of this node.
    pub(super) was_paced: bool,
    /// Whether the engine got it although its model was closed for a switch.
    pub(super) is_latecomer: bool,
    /// Whether the engine was unwell before the request came, so that a failure is not held against the request.
    pub(super) has_met_unwell_engine: bool,
    /// Whether an earlier request with its prompt has lost its engine here, or anywhere if this one is unwell.
    pub(super) is_repeat: bool,
    events: mpsc::Sender<GenerationEvent>,
    is_granted: bool,
    /// Only the last event is still needed.
    is_stopped: bool,
    restarts: u32,
    /// The crashes of engines that had it, and that it may have caused.
    crashes: u32,
    /// When it was parked, while it is.
    parked: Option<Instant>,
    /// Whether it waits behind another model, as its client was last told while it is parked.
    told_behind: Option<bool>,
    /// With the engine, since then.
    submitted: Option<Instant>,
    /// The latest progress of its prefill, and when that came.
    prefill: Option<(PrefillProgress, Instant)>,
    /// The time of its prefill at the engine's best speed, once the engine has named it.
    pub(super) best_prefill_ms: Option<u32>,
    /// `None` while it holds no slot.
    slot: Option<MeteredSlot>,
    watcher: AbortHandle,
}

/// The state of a stream after an event.
pub(super) enum Delivery {
    Continues,
    Ended,
    /// The client is gone, or so slow that every buffer is full.
    Missed,
}

impl Active {
    /// A parked sequence. `watcher` ends with it.
    pub(super) fn new(request: Request, events: mpsc::Sender<GenerationEvent>, watcher: AbortHandle) -> Self {
        let span = tracing::error_span!("request", id = %request.id, task = request.task.name());
        Self {
            request,
            span,
            kv_fetch: None,
            stage_fetch: None,
            has_answered: false,
            was_paced: false,
            is_latecomer: false,
            has_met_unwell_engine: false,
            is_repeat: false,
            events,
            is_granted: false,
            is_stopped: false,
            restarts: 0,
            crashes: 0,
            parked: Some(Instant::now()),
            told_behind: None,
            submitted: None,
            prefill: None,
            best_prefill_ms: None,
            slot: None,
            watcher,
        }
    }

    pub(super) fn as_running(&self, sequence: u64) -> RunningSequence<'_> {
        RunningSequence { sequence, request: &self.request, has_answered: self.has_answered }
    }

    pub(super) fn is_copy(&self) -> bool {
        matches!(self.request.task, Task::Copy { .. })
    }

    /// Whether it is a copy or a stage. These neither wait for an engine nor start again: their sender does without them.
    pub(super) fn is_auxiliary(&self) -> bool {
        self.is_copy() || self.request.task.stage().is_some()
    }

    /// Whether it has used the engine's time, which only its last event reports.
    pub(super) fn has_cost(&self) -> bool {
        self.has_answered || self.request.task.stage().is_some()
    }

    pub(super) fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    /// Whether the engine computes it. A copy runs no step, and may end with its model.
    pub(super) fn is_computed(&self) -> bool {
        !self.is_parked() && !self.is_copy()
    }

    pub(super) fn is_parked_longer_than(&self, wait: Duration) -> bool {
        self.parked.is_some_and(|since| since.elapsed() > wait)
    }

    /// Whether the engine has granted it.
    pub(super) fn is_answering(&self) -> bool {
        !self.is_parked() && self.is_granted
    }

    /// Time that the engine has had it without a token.
    pub(super) fn waited_in_vain(&self) -> Option<Duration> {
        let submitted = self.submitted.filter(|_| !self.has_answered && !self.is_parked());
        submitted.map(|submitted| submitted.elapsed())
    }

    pub(super) fn running_prefill(&self) -> Option<RunningPrefill> {
        let (progress, at) = self.prefill?;
        let is_running = !progress.is_complete() && !self.has_answered && at.elapsed() < PREFILL_PROGRESS_TTL;
        is_running.then(|| RunningPrefill { model: self.request.model.clone(), progress })
    }

    /// Parks it, or restarts its wait.
    pub(super) fn park(&mut self) {
        self.parked = Some(Instant::now());
        self.slot = None;
    }

    /// Begins to count its energy. A copy runs no step, and takes none.
    pub(super) fn take_slot(&mut self, sequence: u64, machine: &Arc<MachineNow>) {
        if self.slot.is_none() && !self.is_copy() {
            self.slot = Some(MeteredSlot::open(machine, sequence));
        }
    }

    /// Has the engine fetch its KV, if its request names another node than `own` as the source.
    pub(super) fn fetch_kv(
        &mut self,
        sequence: u64,
        own: NodeId,
        sockets: &mut KvSockets,
        engine: &EngineProcess,
    ) {
        if engine.is_mlx()
            && let Some(kv) = KvRequest::of(&self.request)
            && kv.source != own
            && let Some((command, guard)) = sockets.fetch(sequence, kv)
            && engine.send(command)
        {
            self.kv_fetch = Some(guard);
        }
    }

    /// Connects the engine to the stages of its shared prefill, if it has any.
    pub(super) fn fetch_stages(
        &mut self,
        sequence: u64,
        own: NodeId,
        sockets: &mut KvSockets,
        engine: &EngineProcess,
    ) {
        if engine.is_mlx()
            && let Some((command, guard)) = sockets.fetch_stages(sequence, &self.request, own)
            && engine.send(command)
        {
            self.stage_fetch = Some(guard);
        }
    }

    pub(super) fn mark_submitted(&mut self) {
        (self.parked, self.told_behind) = (None, None);
        self.submitted = Some(Instant::now());
    }

    /// Marks it as no longer needed, which ends the fetch of its KV. Returns false if it was already.
    pub(super) fn stop(&mut self) -> bool {
        if self.is_stopped {
            return false;
        }
        self.is_stopped = true;
        self.kv_fetch = None;
        self.stage_fetch = None;
        true
    }

    /// Parks it for another attempt after a failed step, unless it has answered or failed too often. Routers do not
    /// fail over before the first token, because they rely on this retry. Requests to adopted servers are not repeated.
    pub(super) fn retry(&mut self) -> bool {
        self.restarts += 1;
        let retries = self.may_restart() && self.request.task.text().is_none();
        if retries {
            self.drop_stages();
            self.park();
        }
        retries
    }

    /// Parks it for the next engine. Returns false if it has answered already, or has lost too many engines. One
    /// whose end it `is_cleared` of does not count.
    pub(super) fn await_next_engine(&mut self, is_cleared: bool) -> bool {
        self.restarts += u32::from(!is_cleared);
        if !self.may_restart() {
            return false;
        }
        if !self.is_parked() {
            self.drop_stages();
            self.park();
        }
        self.grant();
        true
    }

    pub(super) fn note_crash(&mut self) {
        self.crashes += 1;
    }

    /// Whether the request awaits its first token, and the next crash would be its last.
    pub(super) fn is_suspect(&self) -> bool {
        self.crashes >= limits::RETRIES && !self.has_answered
    }

    /// The failure after its last engine has ended for an unknown reason.
    pub(super) fn loss(&self) -> Failure {
        let is_only_suspect =
            self.crashes > limits::RETRIES && !self.has_answered && !self.has_met_unwell_engine;
        if is_only_suspect { Failure::SuspectedPrompt } else { Failure::EngineLost }
    }

    /// The failure that sends it to another node instead of a retry here. If there is none, its router brings it back.
    pub(super) fn passing_on(&self) -> Option<Failure> {
        (self.has_met_unwell_engine && !self.has_answered && self.request.hints.can_go_elsewhere)
            .then(|| Failure::not_loaded(&self.request.model, "its engine keeps failing"))
    }

    /// Accepts the sequence, whenever the engine can take it.
    pub(super) fn grant(&mut self) {
        if !self.is_granted {
            self.is_granted = true;
            self.notify(GenerationEvent::Granted);
        }
    }

    /// Tells the client that it is parked, and again when that wait begins or ceases to be for another model.
    pub(super) fn announce_parking(&mut self, behind: Option<&ModelName>) {
        if self.told_behind.replace(behind.is_some()) != Some(behind.is_some()) {
            self.notify(GenerationEvent::Parked { behind: behind.cloned() });
        }
    }

    /// Sends an event if the client has room for it.
    pub(super) fn notify(&self, event: GenerationEvent) {
        let _ = self.events.try_send(event);
    }

    /// Tells the client the energy of a finished answer, if it took steps: an adopted server may be on another machine.
    pub(super) fn notify_energy(&mut self, accounting: &Accounting) {
        if let Some(energy) = self.slot.take().and_then(MeteredSlot::close)
            && accounting.step_share_ms > 0.0
            && self.has_spare_room()
        {
            self.notify(GenerationEvent::Energy(energy));
        }
    }

    /// Passes an event of the engine on, if the client needs it.
    pub(super) fn deliver(&mut self, event: GenerationEvent) -> Delivery {
        if let Some(slot) = &self.slot {
            slot.note_work();
        }
        if let GenerationEvent::Prefill { progress, best_ms } = event {
            self.prefill = Some((progress, Instant::now()));
            self.best_prefill_ms = self.best_prefill_ms.max(best_ms);
        }
        if self.skips(&event) {
            return Delivery::Continues;
        }
        match event {
            GenerationEvent::Granted => self.is_granted = true,
            // Scores of the prompt do not count: another engine would send them again.
            GenerationEvent::Chunk(_)
            | GenerationEvent::Text(_)
            | GenerationEvent::Part(_)
            | GenerationEvent::Vectors(_) => self.has_answered = true,
            GenerationEvent::Finished { .. } | GenerationEvent::Failed(_) => {
                self.notify(event);
                return Delivery::Ended;
            }
            _ => {}
        }
        match self.events.try_send(event) {
            Ok(()) => Delivery::Continues,
            Err(_) => Delivery::Missed,
        }
    }

    /// Drops further events: the client has missed some, so its stream must not end normally.
    pub(super) fn disconnect(&mut self) {
        self.events = mpsc::channel(1).0;
    }

    fn may_restart(&self) -> bool {
        !self.has_answered && !self.is_auxiliary() && self.restarts <= limits::RETRIES
    }

    /// Stages start only once, so another attempt prefills alone.
    fn drop_stages(&mut self) {
        self.stage_fetch = None;
        self.request.hints.stages.clear();
    }

    fn skips(&self, event: &GenerationEvent) -> bool {
        match event {
            // An engine sends none of these.
            GenerationEvent::GrantedBy(_)
            | GenerationEvent::GrantedByCloud(_)
            | GenerationEvent::Parked { .. }
            | GenerationEvent::Energy(_) => true,
            GenerationEvent::Granted => self.is_granted,
            // Unread events signal progress as well, and the buffer is kept for tokens.
            GenerationEvent::Progress | GenerationEvent::Prefill { .. } => {
                !self.is_granted || self.has_unread_events()
            }
            GenerationEvent::Reuse(_) | GenerationEvent::Looped { .. } => !self.has_spare_room(),
            GenerationEvent::AwaitsStages
            | GenerationEvent::Prompt(_)
            | GenerationEvent::Chunk(_)
            | GenerationEvent::Text(_)
            | GenerationEvent::Part(_)
            | GenerationEvent::Vectors(_)
            | GenerationEvent::Finished { .. }
            | GenerationEvent::Failed(_) => false,
        }
    }

    fn has_unread_events(&self) -> bool {
        self.events.capacity() < self.events.max_capacity()
    }

    /// The last free slot is kept for the end.
    fn has_spare_room(&self) -> bool {
        self.events.capacity() > 1
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        // The watcher holds a sender: without this the stream would never end.
        self.watcher.abort();
    }
}
