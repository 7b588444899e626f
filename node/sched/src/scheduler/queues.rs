//! Takes new sequences into the queues of their classes, and drops those that cannot stay there.

use std::time::Duration;

use pomona_common::Class;
use pomona_common::limits::{self, QueueBound};

use super::slots::{self, SlotClass};
use super::{Scheduler, prefixes, sharing, surplus};
use crate::sequence::{NewSequence, Sequence, SequenceId};

/// For this long after an editor request, the scheduler expects another one. Long enough to span a pause in typing.
const EDITOR_MEMORY: Duration = Duration::from_secs(30);

/// Why the scheduler rejects a sequence.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The model is not loaded.
    #[error("model is not loaded")]
    UnknownModel,
    #[error("{tokens} tokens exceed the usable context of {context}")]
    ContextExceeded { tokens: u32, context: u32 },
    #[error("queue of {capacity} is full")]
    QueueFull {
        /// Maximum number of waiting sequences.
        capacity: usize,
        /// Seconds until the queue has room again, estimated from its recent throughput.
        retry_after_s: u32,
    },
}

impl Scheduler {
    /// Adds a sequence to the queue of its class.
    ///
    /// # Errors
    /// The model is not loaded, the prompt exceeds the usable context, or the queue is full.
    pub fn submit(&mut self, new: NewSequence, now: Duration) -> Result<(), Refusal> {
        self.now = now;
        let context = self.usable_context(&new.model).ok_or(Refusal::UnknownModel)?;
        let tokens = new.tokens.len() as u32;
        if tokens >= context {
            return Err(Refusal::ContextExceeded { tokens, context });
        }
        if new.caching.is_prewarm() {
            self.add_prewarm(new, context, now);
            return Ok(());
        }
        self.suspend_prewarm();
        let longest_wait = self.make_room(&new, now)?;
        // A batch request with a cached prompt gets a head start in the queue.
        let cached = self.cache.expect(new.caching.prompt(&new.model, &new.tokens), now);
        let queue_key = new.queue_key(now, self.queues[new.class].wait, cached);
        let waiting = &mut self.waiting[new.class];
        if waiting.is_empty() {
            self.turnover[new.class].begins();
        }
        waiting.insert((queue_key, new.id));

        let (id, sequence) = (new.id, Sequence::waiting(new, context, queue_key, now, longest_wait));
        // Editor requests come in series as the user types, so expect another one soon.
        if sequence.is_editors() {
            self.editor_active_until = now + EDITOR_MEMORY;
        }
        self.sequences.insert(id, sequence);
        self.note_arrival();
        Ok(())
    }

    /// Checks that the queue has room for a new sequence. If the queue is full, drops another client's sequence where
    /// fair sharing allows that. Returns the new sequence's queue timeout.
    fn make_room(&mut self, new: &NewSequence, now: Duration) -> Result<Duration, Refusal> {
        // Count only sequences that are at least as urgent as the new one. Less urgent classes may be paused for a long
        // time, and their backlog must not cause a rejection.
        let slot_class = SlotClass::of(new.class, new.is_unmarked, &new.caching);
        let is_surplus = surplus::is_surplus_answer(self, new.id, new.claim);
        let is_ahead = |id: SequenceId| {
            let other = &self.sequences[&id];
            // A follower has a free slot of its own class.
            let has_slot = other.class != new.class && prefixes::awaited(self, other).is_some();
            (slot_class != SlotClass::Editor || other.is_editors())
                && (is_surplus || !surplus::is_surplus_answer(self, id, other.claim))
                && !has_slot
        };
        let waiting = self.waiting.up_to(new.class).iter().flatten().filter(|(_, id)| is_ahead(*id)).count();
        // A sequence that failed over from another node was already accepted there, so it gets the largest queue
        // capacity and the longest timeout.
        let queue = if new.begun {
            QueueBound { capacity: limits::QUEUE.capacity, wait: new.class.max_wait() }
        } else {
            self.queues[new.class]
        };
        // Sequences that will find a free slot do not count against the queue's capacity.
        let yielding = if is_surplus { 0 } else { surplus::running_answers(self, new.class).len() };
        let slots = slots::slots_left(self, slot_class) as usize + yielding;
        if waiting >= queue.capacity + slots {
            let displaced = sharing::displaced_by(self, new).filter(|_| !is_surplus).ok_or_else(|| {
                Refusal::QueueFull {
                    capacity: queue.capacity,
                    retry_after_s: self.turnover[new.class].seconds_for(1, now),
                }
            })?;
            self.waiting[new.class].retain(|(_, id)| *id != displaced);
            self.displaced.push(displaced);
        }
        Ok(queue.wait)
    }

    /// Ends the sequences that were dropped from a full queue to make room for another client, and the prewarmings that
    /// are of no use. Returns their ids.
    pub fn take_displaced(&mut self) -> Vec<SequenceId> {
        let mut displaced = std::mem::take(&mut self.displaced);
        displaced.retain(|id| self.sequences.contains_key(id));
        displaced.append(&mut self.dropped_prewarms);
        for id in &displaced {
            self.end(*id);
        }
        displaced
    }

    /// Seconds until a new sequence of a class gets a slot, estimated from the queue's recent throughput.
    pub fn slot_comes_in(&self, class: Class, now: Duration) -> u32 {
        let waiting = self.waiting[class].len();
        self.turnover[class].seconds_for(waiting + 1, now)
    }

    /// Ends the waiting sequences whose queue timeout has passed. Returns their ids.
    pub fn expire(&mut self, now: Duration) -> Vec<SequenceId> {
        let waiting = self.waiting.iter().flatten().map(|(_, id)| *id);
        let prewarms = self.prewarms.iter().filter(|(_, sequence)| now > sequence.expires);
        let expired: Vec<SequenceId> = waiting
            .filter(|id| self.sequences.get(id).is_some_and(|sequence| now > sequence.expires))
            .chain(prewarms.map(|(id, _)| *id))
            .collect();
        for id in &expired {
            self.end(*id);
        }
        expired
    }
}
