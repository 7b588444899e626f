//! The likeliest tokens of a row, without a sort of its vocabulary. On Metal a partition is a whole sort too.
//!
//! The best `k` tokens lie in the `k` blocks with the best maxima. Sorts are stable and always get their input in the
//! order of the columns, so the lower column wins a tie, as in one sort of the row.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{argsort_axis, broadcast_to, concatenate, sort_axis};

use crate::runtime::ops;

/// Metal sorts a row of up to this many values in a single launch.
const SINGLE_LAUNCH_VALUES: u32 = 2048;
/// With shorter blocks, the two sorts together would take more than half of the row.
const MIN_BLOCK_LEN: u32 = 4;

/// Length of the blocks that give the shortest sorts; `None` where one sort of the row is as good.
pub(super) fn block_len(width: u32, k: u32) -> Option<u32> {
    let balanced = (width / k.max(1)).isqrt();
    (width > SINGLE_LAUNCH_VALUES && balanced >= MIN_BLOCK_LEN).then(|| balanced.next_power_of_two())
}

/// The columns `[rows, k]` of each row's largest logits, the largest first.
pub(crate) fn likeliest_columns(logits: &Array, k: i32) -> Result<Array, Exception> {
    let Some(block_len) = block_len(logits.dim(1) as u32, k as u32) else {
        return by_whole_sort(logits, k);
    };

    let candidates = candidate_columns(logits, k, block_len as i32)?;
    let best = by_whole_sort(&logits.take_along_axis(&candidates, -1)?, k)?;
    candidates.take_along_axis(best, -1)
}

pub(super) fn by_whole_sort(logits: &Array, k: i32) -> Result<Array, Exception> {
    ops::slice(&argsort_axis(logits.negative()?, -1)?, &[0, 0], &[logits.dim(0), k])
}

/// The columns of the `k` best blocks, and those after the last whole block, in ascending order. Padding instead of the
/// latter would outrank a NaN, and a queued step would then read an embedding that does not exist.
fn candidate_columns(logits: &Array, k: i32, block_len: i32) -> Result<Array, Exception> {
    let (rows, width) = (logits.dim(0), logits.dim(1));
    let (blocks, rest) = (width / block_len, width % block_len);
    let columns = |first: i32, end: i32| Array::from_iter(first as u32..end as u32, &[1, end - first]);

    let [in_blocks, _] = ops::split(logits, 1, width - rest)?;
    let maxima = in_blocks.reshape(&[rows, blocks, block_len])?.max_axis(-1, false)?;
    let best_blocks = sort_axis(by_whole_sort(&maxima, k)?, -1)?.expand_dims(-1)?;
    let starts = best_blocks.multiply(Array::from_slice(&[block_len as u32], &[1]))?;
    let candidates = starts.add(columns(0, block_len))?.reshape(&[rows, k * block_len])?;

    if rest == 0 {
        return Ok(candidates);
    }
    concatenate(&[candidates, broadcast_to(columns(width - rest, width), &[rows, rest])?], 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recommended_settings_sort_at_most_a_twentieth_of_the_vocabulary() {
        // Qwen3.5 with its lean drafts, Qwen3, MiniMax and Gemma.
        for (width, k) in [(248_320, 20), (73_728, 20), (151_936, 20), (200_064, 40), (262_144, 64)] {
            let len = block_len(width, k).unwrap();
            let sorted = width / len + k + k * len + width % len;
            assert!(sorted <= width / 20, "{k} of {width}: {sorted}");
        }
    }

    #[test]
    fn a_row_has_at_least_k_blocks() {
        for width in [2049, 5000, 32_001, 248_320] {
            for k in 1..=width {
                assert!(block_len(width, k).is_none_or(|len| width / len >= k), "{k} of {width}");
            }
        }
    }
}
