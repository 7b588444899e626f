//! Attention of a few tokens in plain operations, with all queries of a key head as the rows of one matrix.
//!
//! MLX's decode attention reads keys and values for each query head and token, and its fallback for each query head.
//! These products read views of the slab, for each key head.

use std::ops::RangeInclusive;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::ones_dtype;
use pomona_store::DecoderConfig;

use super::{Attend, Heads, Operand, attend_unfused};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// Tokens of the steps that it takes: up to the longest draft.
pub(crate) const TOKENS: RangeInclusive<i32> = 2..=32;
/// Values that one product sums. Metal does not split the long axis of a batched product among its cores.
pub(crate) const SPAN_TOKENS: i32 = 512;

/// Stored keys or values, of which a GPU sums spans side by side.
#[derive(Debug)]
pub(crate) struct InSpans(pub(crate) Array);

impl InSpans {
    /// Views of the whole spans, `[rows, heads, spans, SPAN_TOKENS, dim]`, and of the rest, which is never empty.
    fn views(&self) -> Result<Option<[Array; 2]>, Exception> {
        let [rows, heads, seen, dim] = self.dims();
        let spans = (seen - 1) / SPAN_TOKENS;
        if spans == 0 {
            return Ok(None);
        }
        let [whole, rest] = ops::split(&self.0, 2, spans * SPAN_TOKENS)?;
        Ok(Some([whole.reshape(&[rows, heads, spans, SPAN_TOKENS, dim])?, rest]))
    }
}

impl Operand for InSpans {
    fn dims(&self) -> [i32; 4] {
        self.0.dims()
    }

    fn scores(&self, queries: &Array) -> Result<Array, Exception> {
        self.0.scores(queries)
    }

    fn weighted_sums(&self, weights: &Array) -> Result<Array, Exception> {
        let Some([values, other_values]) = self.views()? else {
            return self.0.weighted_sums(weights);
        };
        let ([rows, heads, _, dim], spans) = (self.dims(), values.dim(2));
        let [weights, other_weights] = ops::split(weights, 3, spans * SPAN_TOKENS)?;
        let weights = weights.reshape(&[rows, heads, -1, spans, SPAN_TOKENS])?.swap_axes(2, 3)?;
        let of_spans = weights.matmul(values)?.reshape(&[rows, heads, spans, -1])?;
        // A product adds in f32, and a sum in the 16 bits of its terms.
        let sums = ones_dtype(&[1, spans], of_spans.dtype())?.matmul(&of_spans)?;
        sums.reshape(&[rows, heads, -1, dim])?.add(other_weights.matmul(other_values)?)
    }
}

/// Whether some layer of a model has steps that it covers. Keys in 8 bits are folded without it.
pub(crate) fn applies(config: &DecoderConfig, backend: &Backend) -> bool {
    !config.has_sinks && !backend.quantizes_kv && Heads::of_layers(config).next().is_some()
}

/// The scores must fit half of the scratch memory: a prompt's short chunk has none reserved for them. Sinks would take
/// further copies of them, in f32.
pub(super) fn covers(input: &Attend<'_>, backend: &Backend) -> bool {
    let pairs = input.queries.dim(0) as u64 * input.keys.dim(2) as u64;
    let bytes = pairs * backend.pair_bytes(input.queries.dim(1) as u64);
    TOKENS.contains(&input.len)
        && input.sinks.is_none()
        && bytes <= backend.max_dequantized_bytes.saturating_mul(2)
}

/// As [`attend`](super::attend).
pub(super) fn attend(input: &Attend<'_>, scale: f32, backend: &Backend) -> Result<Array, Exception> {
    let input = Attend {
        queries: input.queries,
        keys: &InSpans(input.keys.clone()),
        values: &InSpans(input.values.clone()),
        mask: &input.mask.explicit(input.len, input.keys.dim(2), backend)?,
        sinks: input.sinks,
        len: input.len,
    };
    attend_unfused(&input, scale, backend)
}

#[cfg(test)]
mod tests {
    use mlx_rs::Dtype;
    use pomona_common::machine::selftest::FastPath;

    use super::*;
    use crate::blocks::attention::attend_step;
    use crate::blocks::attention::sample::Sample;
    use crate::blocks::mask::causal_mask;

    /// Those of the 27B, but narrower.
    const HEADS: Heads = Heads { queries: 12, keys: 2, dim: 32 };

    #[test]
    fn folded_steps_match_the_attention_of_mlx_at_the_edges_of_spans() -> Result<(), Exception> {
        crate::runtime::device::select_for_test();
        let plain = Backend { dtype: Dtype::Float32, ..Backend::metal() };
        let folding = plain.clone().forcing([FastPath::FoldedAttention]);
        let sample = Sample::new(HEADS, 32, 1600, 2048);
        for (len, seen) in [(2, 2), (5, 512), (5, 513), (9, 516), (16, 1025), (32, 1600)] {
            let step = sample.step(len, seen, Dtype::Float32)?;
            let windowed = causal_mask(&[(seen - len) as u32], len, 0..seen, Some(100), &plain)?;
            let causal = step.input();
            for mask in [causal.mask, &windowed] {
                let input = Attend { mask, ..causal };
                let got = attend_step(&input, step.scale(), &folding)?;
                let distance = |other: Array| {
                    let largest = got.subtract(other)?.abs()?.max(None)?;
                    Ok::<_, Exception>(largest.item_exact::<f32>())
                };
                assert_eq!(distance(attend(&input, step.scale(), &plain)?)?, 0.0, "not folded");
                let error = distance(attend_step(&input, step.scale(), &plain)?)?;
                assert!(error < 1e-5, "{len} of {seen}: {error}");
            }
        }
        Ok(())
    }

    #[test]
    fn steps_whose_scores_exceed_the_scratch_memory_are_not_folded() -> Result<(), Exception> {
        crate::runtime::device::select_for_test();
        let sample = Sample::new(HEADS, 33, 100, 128);
        // 26 numbers of 2 bytes for each of 5 tokens and 100 keys.
        for (len, max_dequantized_bytes, is_covered) in
            [(5, 13_000, true), (5, 12_999, false), (1, u64::MAX, false), (33, u64::MAX, false)]
        {
            let backend = Backend { max_dequantized_bytes, ..Backend::metal() };
            let step = sample.step(len, 100, backend.dtype)?;
            assert_eq!(covers(&step.input(), &backend), is_covered, "{len} tokens");
        }
        Ok(())
    }

    /// Metal's products copy a matrix only if neither of its axes has a stride of 1 (`check_transpose`).
    #[test]
    fn spans_are_views_of_the_slab() -> Result<(), Exception> {
        crate::runtime::device::select_for_test();
        let step = Sample::new(HEADS, 5, 1600, 2048).step(5, 1600, Dtype::Bfloat16)?;
        let [_, values] = step.views;
        let [spans, rest] = InSpans(values).views()?.unwrap();
        mlx_rs::transforms::eval([&spans, &rest])?;
        assert_eq!(spans.strides()[1..], [2048 * 32, 512 * 32, 32, 1]);
        assert_eq!(rest.strides()[1..], [2048 * 32, 32, 1]);
        Ok(())
    }
}
