//! The scheduler's interface to its KV cache: what fits, what is cached, and the operations that the engine executes.

use pomona_common::ModelName;

use super::{Refusal, Scheduler};
use crate::caching::Caching;
use crate::kv_pool::{KvOp, KvSlot};
use crate::sequence::SequenceId;

impl Scheduler {
    /// Maximum sequence length (prompt plus output) for a model: its trained context, capped by the KV budget.
    pub fn usable_context(&self, model: &ModelName) -> Option<u32> {
        let held = self.cache.longest(model);
        self.contexts.get(model).map(|trained| held.min(*trained))
    }

    /// The maximum sequence length that a model would have with a KV budget of `budget` bytes.
    pub fn context_within(&self, model: &ModelName, budget: u64) -> Option<u32> {
        let held = crate::kv_cache::usable_context(self.cache.cost(model), budget);
        self.contexts.get(model).map(|trained| held.min(*trained))
    }

    /// Length of the prompt's longest prefix in the prefix cache.
    pub fn cached_prefix(&self, model: &ModelName, tokens: &[u32], caching: &Caching) -> u32 {
        self.cache.cached_prefix(caching.prompt(model, tokens))
    }

    /// Sets whether the system is short of memory. During a shortage, only interactive sequences are admitted, and most
    /// cached KV is freed.
    pub fn set_memory_pressure(&mut self, is_short: bool) {
        self.is_short = is_short;
        self.update_pressure();
    }

    /// Whether the engine should release memory to the operating system.
    pub fn is_under_pressure(&self) -> bool {
        // Load shedding sets the batch class's slot limit to zero in order to reclaim memory.
        self.is_short || self.knobs.batch.max_slots == 0
    }

    pub(super) fn update_pressure(&mut self) {
        self.cache.set_pressure(self.is_under_pressure(), self.now);
    }

    /// Ends the waiting sequences that have become too long for a reduced KV budget. Returns each id with its error.
    pub fn evict_oversized(&mut self) -> Vec<(SequenceId, Refusal)> {
        let refusal = |id: SequenceId| {
            let sequence = &self.sequences[&id];
            let (tokens, context) = (sequence.known(), self.usable_context(&sequence.model)?);
            (tokens >= context).then_some((id, Refusal::ContextExceeded { tokens, context }))
        };
        let waiting = self.waiting.iter().flatten();
        let oversized: Vec<_> = waiting.filter_map(|(_, id)| refusal(*id)).collect();
        oversized.iter().for_each(|(id, _)| self.end(*id));
        oversized
    }

    /// Drops all KV of a model. The model's running sequences are requeued at the front, and keep their generated
    /// tokens.
    pub fn drop_kv(&mut self, model: &ModelName) {
        let of_model = self.running().filter(|(_, sequence)| sequence.model == *model);
        for id in of_model.map(|(id, _)| *id).collect::<Vec<_>>() {
            super::admission::readmit(self, id, false);
        }
        let cost = self.cache.cost(model);
        self.cache.remove_model(model);
        self.cache.add_model(model.clone(), cost);
        self.saves.remove_model(model);
    }

    /// Whether [`Scheduler::kv_ops`] would return any operations.
    pub fn has_kv_ops(&self) -> bool {
        self.cache.has_ops()
    }

    /// Takes the KV memory operations (such as allocations and copies) that were planned since the last call. The
    /// engine must execute them before the next step.
    pub fn kv_ops(&mut self) -> Vec<(ModelName, KvOp)> {
        self.cache.drain_ops()
    }

    /// The location of a running sequence's KV.
    pub fn kv_slot(&self, id: SequenceId) -> Option<KvSlot> {
        Some(self.cache.slot(self.sequences.get(&id)?.row?))
    }

    /// Bytes of a running sequence's KV row.
    pub(super) fn row_bytes(&self, id: SequenceId) -> u64 {
        self.sequences[&id].row.map_or(0, |row| self.cache.size_of(row).bytes)
    }

    /// Total bytes of allocated KV, running or cached, including recurrent-state checkpoints.
    pub fn kv_allocated(&self) -> u64 {
        self.cache.allocated()
    }

    /// Bytes of the KV of running sequences, apart from a prewarming. All other allocated KV can be evicted.
    pub fn kv_running(&self) -> u64 {
        if self.running_prewarm().is_some() { 0 } else { self.cache.running_bytes() }
    }
}
