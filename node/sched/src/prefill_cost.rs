//! Estimates the time and the scratch memory (for temporary arrays) that prefilling a chunk takes, from the chunk's
//! length and its context length.

/// Minimum number of tokens in a prefill chunk. A matrix product with fewer tokens is hardly any faster.
pub(crate) const MIN_CHUNK_TOKENS: u32 = 16;

/// Cost of prefill on one model and back end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefillCost {
    /// Context length at which attention takes as long as the matrix products with the weights.
    pub context_unit: u32,
    /// Temporary bytes of a layer for each token.
    pub token_bytes: u64,
    /// The part of `token_bytes` that only recurrent layers need.
    pub recurrent_bytes: u64,
    /// Temporary bytes for each query-key pair; 0 with a fused attention kernel.
    pub pair_bytes: u64,
    /// Temporary bytes of a layer for each token of context, up to [`PrefillCost::max_context_bytes`]; 0 unless KV is
    /// quantised.
    pub context_bytes: u64,
    /// Number of scheduler time slices that computing one layer may take when only one sequence is running.
    pub idle_slices: u32,
    /// Whether the device can compute one time slice's work while the engine builds the next.
    pub overlaps_slices: bool,
    /// Smallest chunk that uses mixture-of-experts layers efficiently; 0 for dense models, and on a CPU.
    pub expert_chunk: u32,
    /// Tile height of matrix products with the weights: a step's tokens are processed in multiples of it. 1 on a CPU.
    pub tile_rows: u32,
}

impl Default for PrefillCost {
    /// The cost on a CPU, where attention takes as long as the weights at 900 tokens of context for SmolLM2-135M.
    fn default() -> Self {
        Self {
            context_unit: 1000,
            token_bytes: 0,
            recurrent_bytes: 0,
            pair_bytes: 0,
            context_bytes: 0,
            idle_slices: 1,
            overlaps_slices: false,
            expert_chunk: 0,
            tile_rows: 1,
        }
    }
}

impl PrefillCost {
    /// Maximum number of bytes that dequantised KV may take: a quarter of `scratch`. One layer may use half of the
    /// scratch memory, and dequantised KV may use half of that.
    pub fn max_context_bytes(scratch: u64) -> u64 {
        scratch / 4
    }

    /// Temporary bytes of a layer that dequantises the KV of this many tokens.
    pub(crate) fn dequantized_bytes(self, keys: u64, scratch: u64) -> u64 {
        Self::max_context_bytes(scratch).min(self.context_bytes * keys)
    }

    /// The largest chunk, up to `most` tokens, for which one layer's temporary arrays fit in half of the `scratch`
    /// bytes. The other half is for the next layer, whose arrays are allocated before this layer's arrays are freed.
    pub fn within_memory(self, context: u32, most: u32, scratch: u64) -> u32 {
        let keys = u64::from(context) + u64::from(most);
        let token = self.token_bytes + self.pair_bytes * keys;
        let dequantized = self.dequantized_bytes(keys, scratch);
        most.min(round_down((scratch / 2 - dequantized) / token.max(1)))
    }

    /// The largest chunk that fits in memory if attention is computed for [a few queries at a
    /// time](Self::part_within_memory), so that the attention scores do not limit the chunk. Half of an attention
    /// layer's memory is reserved for the scores of one such group of queries.
    pub fn within_memory_in_parts(self, context: u32, most: u32, scratch: u64) -> u32 {
        let keys = u64::from(context) + u64::from(most);
        let spare = scratch / 2 - self.dequantized_bytes(keys, scratch);
        let by_attention = spare / 2 / (self.token_bytes - self.recurrent_bytes).max(1);
        let by_any_layer = scratch / 2 / self.token_bytes.max(1);
        let in_parts = most.min(round_down(by_attention.min(by_any_layer)));
        in_parts.max(self.within_memory(context, most, scratch))
    }

    /// Maximum number of queries whose attention scores fit in memory at once, next to the other temporary arrays of a
    /// step with this many `tokens`.
    pub fn part_within_memory(self, context: u32, tokens: u32, scratch: u64) -> u32 {
        let keys = u64::from(context) + u64::from(tokens);
        let of_tokens = u64::from(tokens) * (self.token_bytes - self.recurrent_bytes);
        let spare = (scratch / 2 - self.dequantized_bytes(keys, scratch)).saturating_sub(of_tokens);
        spare.checked_div(self.pair_bytes * keys).map_or(u32::MAX, round_down)
    }

    /// Shortens a prefill chunk to make room for `answers` decode tokens in the same step, so that the total stays a
    /// multiple of `tile_rows`. The chunk is never shortened by more than half.
    pub(crate) fn beside_answers(self, chunk: u32, answers: u32) -> u32 {
        let given_up = [answers, answers % self.tile_rows].into_iter().find(|rows| *rows <= chunk / 2);
        chunk - given_up.filter(|_| self.tile_rows > 1).unwrap_or(0)
    }

    /// Time of one token at this context length, relative to one at zero context.
    pub(crate) fn relative(self, context: u32) -> f64 {
        1.0 + f64::from(context) / f64::from(self.context_unit.max(1))
    }
}

/// Rounds a chunk down to a power of two, so that step sizes repeat and their times can be compared.
pub(crate) fn round_down(tokens: u64) -> u32 {
    1 << tokens.clamp(MIN_CHUNK_TOKENS.into(), 1 << 16).ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_rows_count_towards_the_tiles_of_a_chunk() {
        let metal = PrefillCost { tile_rows: 32, ..PrefillCost::default() };
        let chunks = [(128, 0), (128, 5), (128, 32), (64, 40), (16, 31)];

        assert_eq!(
            chunks.map(|(chunk, answers)| metal.beside_answers(chunk, answers)),
            [128, 123, 96, 56, 16]
        );
        assert_eq!(PrefillCost::default().beside_answers(128, 5), 128);
    }
}
