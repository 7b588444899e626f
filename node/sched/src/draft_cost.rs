//! Bounds the drafts of a step by the scratch memory, so that long ones take nothing from the KV budget.

use crate::prefill_cost::PrefillCost;

/// Greatest depth of any source. Metal's quantised product takes up to 32 rows in one tile.
pub(crate) const MAX_DEPTH: u32 = 31;
/// Greatest short depth where a device has no limit of its own.
const SHORT_DEPTH: u32 = 7;

/// Cost of a step with drafts on one model and back end, beyond that of a prompt chunk of its width.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DraftCost {
    /// Greatest depth that the device's decode attention takes. Longer drafts run in slices, and only if they fit.
    pub short_depth: u32,
    /// Temporary bytes of a layer for each pair of a token and its context.
    pub pair_bytes: u64,
    /// Bytes for each token that all layers keep until the step ends, to roll their states back.
    pub rollback_bytes: u64,
    /// Temporary bytes for each token's logits and the draw from them.
    pub logit_bytes: u64,
}

impl Default for DraftCost {
    fn default() -> Self {
        Self { short_depth: SHORT_DEPTH, pair_bytes: 0, rollback_bytes: 0, logit_bytes: 0 }
    }
}

impl DraftCost {
    /// Greatest depth after `context` tokens whose step fits `scratch` bytes, and at least the short depth. The step
    /// keeps a second copy of its row's `state_bytes`.
    pub fn within_memory(self, prefill: PrefillCost, state_bytes: u64, context: u64, scratch: u64) -> u32 {
        let keys = context + u64::from(MAX_DEPTH);
        let dequantized = prefill.dequantized_bytes(keys, scratch);
        let fits = |depth: &u32| {
            let tokens = u64::from(depth + 1);
            let layer = tokens * (prefill.token_bytes + self.pair_bytes * keys) + dequantized;
            // A layer's arrays are freed only after those of the next layer, or the logits, are made.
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
