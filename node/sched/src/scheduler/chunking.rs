//! Chooses the chunk of a sequence's prompt from the knobs, the load and the measured cost of its model.

use std::ops::Range;
use std::time::Duration;

use pomona_common::{Class, ModelName};

use super::Scheduler;
use crate::prefill_cost::PrefillCost;
use crate::sequence::Sequence;
use crate::step::Step;

/// Time after sequences last ran together during which chunks stay small for the next one.
const CONTENTION_MEMORY: Duration = Duration::from_secs(60);
/// Most tokens in a step of a stage. The next stage idles during the first step, and this one during that stage's last.
pub const MAX_STAGE_CHUNK: u32 = 512;

impl Scheduler {
    /// Sets the bytes that the temporary arrays of steps may take.
    pub fn set_scratch(&mut self, bytes: u64) {
        self.scratch = bytes;
    }

    /// Bytes that the temporary arrays of steps may take.
    pub fn scratch(&self) -> u64 {
        self.scratch
    }

    /// Replaces the default cost of a model's prefill.
    pub fn set_prefill_cost(&mut self, model: &ModelName, cost: PrefillCost) {
        if let Some(chunks) = self.chunks.get_mut(model) {
            chunks.cost = cost;
        }
    }

    /// Records the time of one layer of a step: later chunks are sized so that a layer fits its slices.
    pub fn note_layer(&mut self, step: &Step, took: Duration) {
        if let Some(chunks) = self.chunks.get_mut(&step.model) {
            chunks.note(&step.rows, took);
        }
    }

    /// Expected time to prefill these positions with a model of so many layers.
    pub fn prefill_time(&self, model: &ModelName, positions: Range<u32>, layers: usize) -> Duration {
        let chunks = self.chunks.get(model);
        chunks.map_or(Duration::ZERO, |chunks| chunks.prefill_time(positions, layers))
    }

    /// Keeps chunks small for a while if a new sequence meets others.
    pub(super) fn note_arrival(&mut self) {
        if !self.sequences.is_empty() {
            self.contended_until = self.now + CONTENTION_MEMORY;
        }
    }

    /// Tokens of a sequence's prompt that one step may read.
    pub(crate) fn chunk(&self, sequence: &Sequence) -> u32 {
        // A user waits for a stage, and the small chunks of background work are slow.
        let (class, cap) = match sequence.stage {
            Some(_) => (Class::Interactive, MAX_STAGE_CHUNK),
            None => (sequence.class, u32::MAX),
        };
        let most = self.knobs.class(class).prefill_chunk.min(cap);
        let Some(chunks) = self.chunks.get(&sequence.model) else {
            return most;
        };
        let is_alone = self.sequences.len() == 1 && self.now >= self.contended_until;
        let slices = match sequence.class {
            Class::Interactive if is_alone => chunks.cost.idle_slices,
            _ => 1,
        };
        let time = slices * Duration::from_millis(self.knobs.slice_ms.into());
        let context = sequence.prefilled().unwrap_or(0);
        let most = most
            .min(chunks.within_time(class, context, time))
            .min(self.cache.cost(&sequence.model).step());
        chunks.cost.within_memory(context, most, self.scratch)
    }
}
