//! Starts and cancels sequences, and passes their events on to the clients.

use pomona_api::StopSignal;
use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::{Class, Failure, Generation, ModelName, SloSet, limits};
use tokio::sync::mpsc;

use super::Actor;
use crate::supervisor::served::Served;

impl Actor {
    /// Fails requests that wait for a model that could not be loaded: they go elsewhere.
    pub(super) fn give_back_parked(&mut self, model: &ModelName, reason: &str) {
        for sequence in self.sequences.parked(|of| of == model) {
            let failure = Failure::ModelNotLoaded {
                model: model.to_string(),
                detail: reason.to_owned(),
            };
            self.sequences.fail(sequence, failure);
        }
    }

    /// Fails requests that wait for a model that is not wanted here any more: they go elsewhere.
    pub(super) fn give_up_parked(&mut self) {
        let target = &self.target;
        for sequence in self.sequences.parked(|model| !target.contains(model)) {
            let Some(active) = self.sequences.remove(sequence) else {
                continue;
            };
            let failure = Failure::ModelNotLoaded {
                model: active.generation.model.to_string(),
                detail: "it is no longer placed on this node".into(),
            };
            let _ = active.events.try_send(GenerationEvent::Failed(failure));
        }
    }

    pub(super) fn start(
        &mut self,
        generation: Generation,
        events: mpsc::Sender<GenerationEvent>,
        stop_signal: StopSignal,
    ) {
        let model = &generation.model;
        let why_not = match self.view.failed.get(model) {
            _ if !self.target.contains(model) => Some("it is not placed on this node".to_owned()),
            why => why.cloned(),
        };
        let fit = ContextFit::of(&generation, self.view.capacity.context(model));
        let refused = match why_not {
            None if let Some(refusal) = fit.refusal() => refusal,
            None if let Some(refusal) = self.shedding_refusal(&generation) => refusal,
            Some(detail) => Failure::ModelNotLoaded {
                model: model.to_string(),
                detail,
            },
            None => match self.sequences.add(generation, &events, stop_signal) {
                Some(sequence) => {
                    self.served.iter_mut().for_each(Served::works);
                    return self.submit(sequence);
                }
                None => Failure::Overloaded {
                    detail: "the engine is starting and this node's queue is full".into(),
                    retry_after_s: 5,
                },
            },
        };
        let _ = events.try_send(GenerationEvent::Failed(refused));
    }

    /// Gives a sequence to the engine, or parks it until its model is loaded.
    fn submit(&mut self, sequence: u64) {
        let class = self
            .sequences
            .get_mut(sequence)
            .map(|active| active.generation.class);
        let may_fetch =
            self.features.is_supported() && class.is_some_and(|class| self.sequences.may_fetch_kv(class));
        let Some(active) = self.sequences.get_mut(sequence) else {
            return;
        };
        let Generation { model, digests, .. } = &active.generation;
        let serving = self
            .loaded_versions
            .get(model)
            .filter(|_| self.view.loaded.contains(model));
        // A canary names no weights.
        let is_serving =
            serving.is_some_and(|serving| digests.weights.is_empty() || serving.digests.loads_like(digests));
        let version = match is_serving {
            true => Some(model.clone()).filter(|model| !self.changes.holds_back(model)),
            false => self
                .changes
                .use_second(model, digests)
                .then(|| model.next_version()),
        };
        if let (Some(engine), Some(version)) = (&self.engine, version) {
            let request = KvRequest::of(&active.generation);
            if let Some(request) = request.filter(|request| request.source != self.node)
                && may_fetch
                && let Some((command, guard)) = self.kv_sockets.fetch(sequence, request)
                && engine.send(command)
            {
                active.kv_fetch = Some(guard);
            }
            let generation = Generation {
                model: self.names.translate(&version),
                ..active.generation.clone()
            };
            if engine.send(self.features.start_command(sequence, &generation)) {
                return active.is_submitted();
            }
        }
        active.grant();
    }

    /// Stops a sequence that its client no longer needs. If it had begun, it stays for its last event, which has its
    /// time.
    pub(super) fn cancel(&mut self, sequence: u64) {
        let Some(active) = self.sequences.get_mut(sequence) else {
            return;
        };
        if std::mem::replace(&mut active.is_stopped, true) {
            return;
        }
        drop(active.kv_fetch.take());
        if let Some(waited) = active.waited_in_vain() {
            self.view.note_given_up(&active.generation, waited);
        }
        let answered = active.answered;
        let engine = self.engine.as_ref();
        let is_told = engine.is_some_and(|engine| engine.send(EngineCommand::Cancel { sequence }));
        if !is_told || !answered {
            self.sequences.remove(sequence);
        }
    }

    pub(super) fn on_sequence_event(&mut self, sequence: u64, mut event: GenerationEvent) {
        if self.watchdog.is_canary(sequence) {
            return self.on_canary(&event);
        }
        let Some(active) = self.sequences.get_mut(sequence) else {
            return;
        };
        if matches!(event, GenerationEvent::Failed(Failure::EngineLost)) && active.retry() {
            return self.submit(sequence);
        }
        let last = match &mut event {
            // An engine sends none of these.
            GenerationEvent::GrantedBy(_)
            | GenerationEvent::GrantedByCloud(_)
            | GenerationEvent::Energy(_) => return,
            GenerationEvent::Granted if active.granted => return,
            GenerationEvent::Granted => {
                active.granted = true;
                false
            }
            // Unread events signal progress as well, and the buffer is kept for tokens.
            GenerationEvent::Progress if !active.granted || active.has_unread_events() => return,
            // The last free slot is kept for the end.
            GenerationEvent::Reuse(_) | GenerationEvent::Looped { .. } if active.events.capacity() <= 1 => {
                return;
            }
            GenerationEvent::Progress | GenerationEvent::Reuse(_) | GenerationEvent::Looped { .. } => false,
            // Another engine would send it again.
            GenerationEvent::Prompt(_) => false,
            GenerationEvent::Chunk(_)
            | GenerationEvent::Text(_)
            | GenerationEvent::Part(_)
            | GenerationEvent::Vectors(_) => {
                active.answered = true;
                false
            }
            GenerationEvent::Finished { accounting, .. } => {
                accounting.node = Some(self.node);
                let agreed = &self.instructions.borrow().agreed;
                let slo = SloSet::in_force(agreed.slos.as_ref(), Class::Interactive);
                self.view.note_answer(&active.generation, accounting, &slo);
                // Prompts from other endpoints are in this cache too. Those of batch would displace conversations.
                if active.generation.class != Class::Batch && accounting.completion_tokens > 0 {
                    self.prompts.note_answer(&active.generation, accounting);
                }
                // If the buffer has room for one event only, that is the end.
                let energy = self.machine.energy(accounting.step_share_ms);
                if let Some(energy) = energy.filter(|_| active.events.capacity() > 1) {
                    let _ = active.events.try_send(GenerationEvent::Energy(energy));
                }
                true
            }
            GenerationEvent::Failed(_) => true,
        };
        let sent = active.events.try_send(event);
        if last {
            self.sequences.remove(sequence);
        } else if sent.is_err() {
            // The client is gone, or so slow that every buffer is full.
            tracing::debug!(sequence, "stream given up");
            self.cancel(sequence);
            if let Some(active) = self.sequences.get_mut(sequence) {
                active.tells_nobody();
            }
        }
    }

    pub(super) fn resume_parked(&mut self, model: &ModelName) {
        for sequence in self.sequences.parked(|of| of == model) {
            self.submit(sequence);
        }
    }

    pub(super) fn expire_parked(&mut self) {
        for (sequence, model) in self.sequences.parked_longer_than(limits::QUEUE.wait) {
            // The watchdog bounds a load, and a deadline the drain before it.
            if self.changes.is_under_way(&model) {
                self.sequences.park_again(sequence);
                continue;
            }
            let failure = Failure::ModelNotLoaded {
                model: model.to_string(),
                detail: "the engine did not restart in time".to_owned(),
            };
            self.sequences.fail(sequence, failure);
        }
    }
}
