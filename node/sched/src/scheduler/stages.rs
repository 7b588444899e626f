//! Scheduling for pipeline-parallel prefill, in which several engines prefill one prompt together. Each engine runs one
//! *stage*: a sequence that computes only a range of the layers.

#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::Class;

use super::{Refusal, Scheduler};
use crate::row_cost::RowCost;
use crate::sequence::{NewSequence, SequenceId, Stage};

impl Scheduler {
    /// Queues a stage as background work. `cost` gives the KV memory that the stage's layers need. The scheduler only
    /// charges that memory to the KV budget: the engine allocates it without a [`KvOp`](crate::KvOp), and it never
    /// enters the prefix cache.
    ///
    /// # Errors
    /// The same as for [`Scheduler::submit`].
    pub fn submit_stage(&mut self, new: NewSequence, cost: RowCost, now: Duration) -> Result<(), Refusal> {
        let (id, class) = (new.id, Class::Background);
        self.submit(NewSequence { class, ..new }, now)?;
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.stage = Some(Stage { cost, limit: 0 });
        }
        Ok(())
    }

    /// Allows a stage to prefill the first `tokens` tokens of its prompt. The limit starts at 0. A change does not
    /// affect a step that has already begun.
    pub fn limit_stage(&mut self, id: SequenceId, tokens: u32) {
        if let Some(stage) = self.sequences.get_mut(&id).and_then(|one| one.stage.as_mut()) {
            stage.limit = tokens;
        }
    }

    /// Number of tokens that a pipeline stage has prefilled; `None` until it is admitted.
    pub fn stage_progress(&self, id: SequenceId) -> Option<u32> {
        self.sequences.get(&id)?.prefilled()
    }
}
