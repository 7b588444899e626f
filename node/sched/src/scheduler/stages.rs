//! The scheduler's interface to pipeline stages: sequences that compute a range of layers for a prompt that several
//! engines prefill together.

#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::Class;

use super::{Refusal, Scheduler};
use crate::row_cost::RowCost;
use crate::sequence::{NewSequence, SequenceId, Stage};

impl Scheduler {
    /// Queues a pipeline stage as background work, with the KV cost of its layers. Its KV only counts against the
    /// budget: the engine allocates it without a [`KvOp`](crate::KvOp), and no prompt reuses it.
    ///
    /// # Errors
    /// As [`Scheduler::submit`].
    pub fn submit_stage(&mut self, new: NewSequence, cost: RowCost, now: Duration) -> Result<(), Refusal> {
        let (id, class) = (new.id, Class::Background);
        self.submit(NewSequence { class, ..new }, now)?;
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.stage = Some(Stage { cost, limit: 0 });
        }
        Ok(())
    }

    /// Lets a pipeline stage prefill up to this position, which is 0 at first. A step that has begun is not affected.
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
