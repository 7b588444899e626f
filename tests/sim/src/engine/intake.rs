//! Requests that come to an engine, and those that leave it unfinished.

use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Failure, Request, Task};
use pomona_sched::{Caching, NewSequence, Refusal, SequenceId};

use super::sequence::Sequence;
use super::stages::{layer_share, stage_cost};
use super::{Engine, EngineEvent, Requester};
use crate::models::row_cost;
use crate::tokens;

impl Engine {
    /// Accepts or refuses a request; `None` while it is wedged.
    pub fn start(&mut self, asked: (Requester, u64), request: Request) -> Option<GenerationEvent> {
        match &mut self.wedged {
            Some((_, waiting)) => {
                waiting.push((asked, request));
                None
            }
            None => Some(self.take(asked, request)),
        }
    }

    pub(super) fn take(&mut self, asked: (Requester, u64), request: Request) -> GenerationEvent {
        if let Task::Copy { source } = request.task {
            return self.begin_copy(asked, request, source);
        }
        // Some repeat the last tokens of `resume`. Long ones would lose recurrent states by that.
        let again = if request.has_long_context() { 0 } else { (asked.1 % 3) as u32 };
        let emitted = (request.resume.len() as u32).saturating_sub(again);
        let id = self.last_id + 1;
        let now = Duration::from_micros(self.now);
        let seed = tokens::seed(&request.prompt);
        let answer = (0..emitted).map(|position| tokens::token(seed, position));
        let new = NewSequence {
            id,
            model: request.model.clone(),
            class: request.class,
            is_unmarked: request.is_scheduled_as_unmarked(),
            tokens: request.prompt.iter().copied().chain(answer).collect(),
            max_new: request.max_tokens.saturating_sub(emitted),
            begun: !request.resume.is_empty(),
            claim: request.queue_claim(),
            caching: Caching::of(&request),
        };
        let submitted = match request.task.stage().and(self.models.get(&request.model)) {
            Some(record) => {
                let cost = stage_cost(row_cost(record), layer_share(&request));
                self.scheduler.submit_stage(new, cost, now)
            }
            None => self.scheduler.submit(new, now),
        };
        if let Err(refusal) = submitted {
            return GenerationEvent::Failed(failure(refusal, &request));
        }
        self.last_id = id;
        self.interrupt();
        let sequence = Sequence {
            asked,
            seed,
            emitted,
            arrived: self.now,
            signalled: self.now,
            started: None,
            began: None,
            cached: None,
            unsent: Vec::new(),
            request,
        };
        self.sequences.insert(id, sequence);
        self.ids.insert(asked, id);
        self.reschedule();
        GenerationEvent::Granted
    }

    pub fn cancel(&mut self, asked: (Requester, u64)) {
        self.forget_waiting(|one| one == asked);
        self.cancel_copies(|one| one == asked);
        if let Some(id) = self.ids.get(&asked).copied() {
            self.scheduler.end(id);
            if let Some(sequence) = self.forget(id).filter(|sequence| sequence.began.is_none()) {
                self.note(sequence.first(self.now, true));
            }
            self.reschedule();
        }
    }

    /// Fails all requests of a killed engine.
    pub fn die(&mut self) -> Vec<EngineEvent> {
        let lost = |asked| (asked, GenerationEvent::Failed(Failure::EngineLost));
        let copies = self.cancel_copies(|_| true).into_iter().map(lost);
        let ended = std::mem::take(&mut self.sequences).into_values();
        let ended = ended.map(|sequence| {
            if sequence.began.is_some() {
                lost(sequence.asked)
            } else {
                (sequence.asked, not_begun(&sequence.request))
            }
        });
        let waiting = self.wedged.take().into_iter().flat_map(|(_, waiting)| waiting);
        let waiting = waiting.map(|(asked, request)| (asked, not_begun(&request)));
        ended.chain(waiting).chain(copies).collect()
    }

    /// Cancels all answers of a lost coordinator.
    pub fn cancel_all_of(&mut self, requester: Requester) {
        self.forget_waiting(|(one, _)| one == requester);
        self.cancel_copies(|(one, _)| one == requester);
        let of_it = self.ids.range((requester, 0)..=(requester, u64::MAX));
        let of_it: Vec<(Requester, u64)> = of_it.map(|(asked, _)| *asked).collect();
        of_it.into_iter().for_each(|asked| self.cancel(asked));
    }

    pub(super) fn forget(&mut self, id: SequenceId) -> Option<Sequence> {
        let sequence = self.sequences.remove(&id)?;
        self.ids.remove(&sequence.asked);
        self.downloads.remove(&id);
        Some(sequence)
    }
}

fn failure(refusal: Refusal, request: &Request) -> Failure {
    match refusal {
        Refusal::UnknownModel => Failure::not_loaded(&request.model, "not here"),
        Refusal::ContextExceeded { tokens, context } => Failure::ContextExceeded { tokens, context },
        Refusal::QueueFull { retry_after_s, .. } => {
            Failure::Overloaded { detail: "queue is full".into(), retry_after_s }
        }
    }
}

fn not_begun(request: &Request) -> GenerationEvent {
    GenerationEvent::Failed(Failure::not_loaded(&request.model, "the engine is started anew"))
}
