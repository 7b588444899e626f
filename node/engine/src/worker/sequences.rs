//! The sequences that were granted and have not ended.

use std::collections::BTreeMap;
use std::ops::Index;
use std::time::Duration;

use pomona_common::policy::callers::DISPLACED;
use pomona_common::{Class, Failure, ModelName};
use pomona_sched::{Refusal, Scheduler, SequenceId};

use super::lane::Lane;
use crate::worker::events::{Disconnected, Events};
use crate::worker::sequence::Sequence;

#[derive(Debug, Default)]
pub(crate) struct Sequences(BTreeMap<SequenceId, Sequence>);

impl Index<SequenceId> for Sequences {
    type Output = Sequence;

    fn index(&self, id: SequenceId) -> &Sequence {
        &self.0[&id]
    }
}

impl Sequences {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, id: SequenceId) -> bool {
        self.0.contains_key(&id)
    }

    pub(crate) fn get(&self, id: SequenceId) -> Option<&Sequence> {
        self.0.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: SequenceId) -> Option<&mut Sequence> {
        self.0.get_mut(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SequenceId, &Sequence)> {
        self.0.iter().map(|(id, sequence)| (*id, sequence))
    }

    pub(crate) fn insert(&mut self, id: SequenceId, sequence: Sequence) {
        self.0.insert(id, sequence);
    }

    /// Takes out a sequence that the scheduler has ended.
    pub(crate) fn remove(&mut self, id: SequenceId) -> Option<Sequence> {
        let sequence = self.0.remove(&id)?;
        sequence.log_end();
        Some(sequence)
    }

    /// The same, and tells the node why.
    pub(crate) fn fail(
        &mut self,
        id: SequenceId,
        failure: Failure,
        events: &Events,
    ) -> Result<(), Disconnected> {
        self.remove(id);
        events.send_failure(id, failure)
    }

    /// Ends a stage that cannot go on. The engine that decodes then prefills the rest.
    pub(crate) fn fail_stage(
        &mut self,
        id: SequenceId,
        detail: &str,
        scheduler: &mut Scheduler,
        events: &Events,
    ) -> Result<(), Disconnected> {
        scheduler.end(id);
        let detail = detail.to_owned();
        self.fail(id, Failure::Internal { detail }, events)
    }

    /// Fails the sequences that no longer fit the budget, or have lost their place in the queue.
    pub(crate) fn expire(
        &mut self,
        now: Duration,
        scheduler: &mut Scheduler,
        events: &Events,
    ) -> Result<(), Disconnected> {
        for (id, refusal) in scheduler.evict_oversized() {
            self.fail(id, refused(refusal), events)?;
        }

        let displaced = scheduler.take_displaced().into_iter().map(|id| (id, DISPLACED));
        let expired = scheduler.expire(now).into_iter().map(|id| (id, "no slot became free in time"));
        for (id, detail) in displaced.chain(expired) {
            let class = self.get(id).map_or(Class::Batch, |sequence| sequence.request.class);
            let retry_after_s = scheduler.slot_comes_in(class, now);
            self.fail(id, Failure::Overloaded { detail: detail.into(), retry_after_s }, events)?;
        }
        Ok(())
    }

    /// Builds the grammars of a model's sequences from their answers, since a failed step may have advanced one past a
    /// token that was not sent.
    pub(crate) fn rebuild_constraints(&mut self, model: &ModelName, lane: &Lane) {
        for sequence in self.0.values_mut().filter(|sequence| sequence.request.model == *model) {
            match lane.constraint(&sequence.request, &sequence.answer) {
                Ok(constraint) => {
                    sequence.constraint = constraint;
                    sequence.failure = None;
                }
                Err(failure) => sequence.failure = Some(failure),
            }
        }
    }
}

pub(crate) fn refused(refusal: Refusal) -> Failure {
    match refusal {
        Refusal::UnknownModel => Failure::EngineLost,
        Refusal::ContextExceeded { tokens, context } => Failure::ContextExceeded { tokens, context },
        Refusal::QueueFull { capacity, retry_after_s } => Failure::Overloaded {
            detail: format!("{capacity} requests are waiting on this node"),
            retry_after_s,
        },
    }
}
