//! Limits the number of speculative draft tokens in a step to what fits in scratch memory (the memory reserved for
//! temporary arrays), so that long drafts never use the KV cache's budget.

use crate::prefill_cost::PrefillCost;

/// Maximum number of draft tokens per sequence and step. Metal's quantised matrix product handles up to 32 tokens in
/// one tile.
pub(crate) const MAX_DEPTH: u32 = 31;
/// Default of [`DraftCost::short_depth`], for devices without a limit of their own.
const SHORT_DEPTH: u32 = 7;

/// Memory cost of verifying draft tokens on one model and back end, beyond that of a prefill chunk of the same length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DraftCost {
    /// Maximum number of draft tokens that the device's decode attention kernel handles. Longer drafts run in
    /// interruptible time slices, and only if they fit in memory.
    pub short_depth: u32,
    /// Temporary bytes of a layer for each query-key pair.
    pub pair_bytes: u64,
    /// Bytes per token, summed over all layers, that are kept until the step ends so that recurrent states can be
    /// rolled back after a rejected draft.
    pub rollback_bytes: u64,
    /// Temporary bytes per token for its logits and for sampling.
    pub logit_bytes: u64,
}

impl Default for DraftCost {
    fn default() -> Self {
        Self { short_depth: SHORT_DEPTH, pair_bytes: 0, rollback_bytes: 0, logit_bytes: 0 }
    }
}

impl DraftCost {
    /// Maximum number of draft tokens that can be verified within `scratch` bytes at a context length of `context`, but
    /// never less than `short_depth`. `state_bytes` is the size of the sequence's recurrent states, which the step has
    /// to duplicate.
    pub fn within_memory(self, prefill: PrefillCost, state_bytes: u64, context: u64, scratch: u64) -> u32 {
        let keys = context + u64::from(MAX_DEPTH);
        let dequantized = prefill.dequantized_bytes(keys, scratch);
        let fits = |depth: &u32| {
            let tokens = u64::from(depth + 1);
            let layer = tokens * (prefill.token_bytes + self.pair_bytes * keys) + dequantized;
            // A layer's arrays are freed only after the next layer's arrays (or the logits) have been allocated.
            let next = layer.max(tokens * self.logit_bytes);
            state_bytes + tokens * self.rollback_bytes + layer + next <= scratch
        };
        let mut depths = (self.short_depth..=MAX_DEPTH).rev();
        depths.find(fits).unwrap_or(self.short_depth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_logits_states_and_dequantised_kv_each_shorten_drafts() {
        let (free, prefill) = (DraftCost::default(), PrefillCost::default());
        let depth = |cost: DraftCost, prefill, state| cost.within_memory(prefill, state, 969, 40_000);
        assert_eq!(depth(free, prefill, 0), MAX_DEPTH);
        let scores = DraftCost { pair_bytes: 1, ..free };
        assert_eq!(depth(scores, prefill, 0), 19);
        assert_eq!(depth(scores, prefill, 20_000), 9);
        let logits = DraftCost { logit_bytes: 3000, ..scores };
        assert_eq!(depth(logits, prefill, 0), 9);
        let rollback = DraftCost { rollback_bytes: 500, ..scores };
        assert_eq!(depth(rollback, prefill, 0), 15);
        let in_8_bits = PrefillCost { context_bytes: 100, ..prefill };
        assert_eq!(depth(scores, in_8_bits, 0), 9);
        assert_eq!(depth(scores, prefill, 50_000), SHORT_DEPTH);
    }
}
