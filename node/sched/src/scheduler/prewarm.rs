//! *Prewarming*: prefills the start of a conversation's next prompt while its person reads the last answer.
//!
//! Such a sequence runs as batch work, and only while the scheduler has no other. Otherwise it lies outside the queues,
//! so that no rule for slots, memory or chunks counts it. Its row stays cached meanwhile, and an early question
//! continues that.

use std::time::Duration;

use pomona_common::{Class, limits};

use super::slots::{self, SlotClass};
use super::{Admission, Scheduler, admission};
use crate::kv_cache::CONVERSATION_LIFETIME;
use crate::sequence::{NewSequence, Sequence, SequenceId};

impl Scheduler {
    /// The sequence that is being prewarmed now.
    pub fn running_prewarm(&self) -> Option<SequenceId> {
        let (id, sequence) = self.sequences.first_key_value()?;
        sequence.caching.is_prewarm().then_some(*id)
    }

    /// At the limit, the oldest prewarming is dropped.
    pub(super) fn add_prewarm(&mut self, new: NewSequence, context: u32, now: Duration) {
        let (id, new) = (new.id, NewSequence { class: Class::Batch, is_unmarked: false, ..new });
        self.prewarms.insert(id, Sequence::waiting(new, context, now, now, CONVERSATION_LIFETIME));
        if self.prewarms.len() > limits::PREWARMS {
            self.dropped_prewarms.extend(self.prewarms.pop_first().map(|(id, _)| id));
        }
    }

    /// Takes the running prewarming out of its slot. It keeps its deadline, and loses its interrupted step.
    pub(super) fn suspend_prewarm(&mut self) {
        let Some(id) = self.running_prewarm() else {
            return;
        };
        self.vacate(id, true);
        if let Some(mut sequence) = self.sequences.remove(&id) {
            self.waiting[sequence.class].remove(&(sequence.queue_key, id));
            sequence.requeue(self.now);
            sequence.expires = sequence.arrived + CONVERSATION_LIFETIME;
            self.prewarms.insert(id, sequence);
        }
    }

    /// Starts the newest prewarming if nothing else is to do, and drops those whose conversation has gone on.
    pub(super) fn admit_prewarm(&mut self, now: Duration) -> Option<Admission> {
        // A paused one holds no row, and a preempted one must not enter as an ordinary sequence.
        let may_run = !self.knobs.batch.is_paused() && self.paced_knobs().batch.max_slots > 0;
        if self.running_prewarm().is_some_and(|id| !may_run || !self.sequences[&id].is_running()) {
            self.suspend_prewarm();
        }
        if !self.sequences.is_empty() || slots::slots_left(self, SlotClass::LessUrgent(Class::Batch)) == 0 {
            return None;
        }

        while let Some((id, mut sequence)) = self.prewarms.pop_last() {
            let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
            let placed =
                sequence.claim.request.and_then(|request| self.cache.place_prewarm(prompt, request, now));
            let Some(placement) = placed else {
                self.dropped_prewarms.push(id);
                continue;
            };
            sequence.keeps_row = true;
            self.sequences.insert(id, sequence);
            return admission::begin_prefill(self, id, placement, now);
        }
        None
    }
}
