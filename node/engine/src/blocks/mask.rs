//! Masks of attention: none where a kernel knows the pattern, else an array that the device computes from positions.

use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::select;

use crate::runtime::backend::Backend;

#[derive(Debug, Clone)]
pub enum Mask {
    /// Every query sees every key.
    All,
    /// Causal, aligned at the last query and key. Fused kernels only.
    Causal,
    /// Added to the scores: `[rows, 1, len, seen]` or broadcastable to it.
    Scores(Array),
}

impl Mask {
    /// The same for `len` queries and `seen` keys, in a form that needs no fused kernel.
    pub(crate) fn explicit(&self, len: i32, seen: i32, backend: &Backend) -> Result<Self, Exception> {
        match self {
            Self::All | Self::Scores(_) => Ok(self.clone()),
            Self::Causal => {
                let keys = Array::arange::<i32, i32>(0, seen, 1)?;
                scores(&[(seen - len) as u32], len, &keys, None, backend)
            }
        }
    }
}

/// Causal mask of rows with `len` queries each, from the positions `starts` on, over the keys of these positions. With
/// a `window` each query sees at most that many of them.
///
/// Rows of equal length need no mask array; the fast kernels of CUDA take none.
///
/// # Errors
/// MLX refuses the shapes.
pub fn causal_mask(
    starts: &[u32],
    len: i32,
    keys: Range<i32>,
    window: Option<i32>,
    backend: &Backend,
) -> Result<Mask, Exception> {
    let seen = keys.end - keys.start;
    if starts.iter().all(|start| *start as i32 + len == keys.end) {
        // Without a mask, cuDNN takes a view of keys to begin with its array.
        if len == 1 && keys.start == 0 && window.is_none_or(|window| seen <= window) {
            return Ok(Mask::All);
        }
        let is_fused = backend.fuses_attention(len) && len * keys.end > backend.small_attention;
        if len > 1 && window.is_none() && is_fused {
            return Ok(Mask::Causal);
        }
    }
    scores(starts, len, &Array::from_iter(keys, &[seen]), window, backend)
}

/// As [`causal_mask`] with a window, over a ring of `places` keys, in which later keys replace the first.
///
/// # Errors
/// MLX refuses the shapes.
pub fn ring_mask(
    starts: &[u32],
    len: i32,
    places: i32,
    window: i32,
    backend: &Backend,
) -> Result<Mask, Exception> {
    scores(starts, len, &ring_positions(starts, len, places), Some(window), backend)
}

/// Positions of the keys in rings after a step of `len` tokens, `[rows, 1, 1, places]`.
pub(crate) fn ring_positions(starts: &[u32], len: i32, places: i32) -> Array {
    let of_row = |start: &u32| {
        let last = *start as i32 + len - 1;
        // Places that a short row has not reached lie in its future.
        (0..places).map(move |place| (last - (last - place).rem_euclid(places)).max(place))
    };
    let keys: Vec<i32> = starts.iter().flat_map(of_row).collect();
    Array::from_slice(&keys, &[starts.len() as i32, 1, 1, places])
}

/// Mask of one row's `queries` over the keys at the positions `keys`. It is causal, but the tokens of a block also see
/// its later ones. A `window` only bounds the look back.
pub(crate) fn block_mask(
    queries: Range<i32>,
    blocks: &[Range<u32>],
    keys: &Array,
    window: Option<i32>,
    backend: &Backend,
) -> Result<Mask, Exception> {
    let shape = [1, 1, queries.end - queries.start, 1];
    let last_seen = |query: i32| {
        let block = blocks.iter().find(|block| block.contains(&(query as u32)));
        block.map_or(query, |block| block.end as i32 - 1)
    };
    let mut sees = keys.le(Array::from_iter(queries.clone().map(last_seen), &shape))?;
    if let Some(window) = window {
        let last_hidden = Array::from_iter(queries.map(|query| query - window), &shape);
        sees = sees.logical_and(keys.gt(last_hidden)?)?;
    }
    additive(&sees, backend)
}

/// A mask from the positions of the keys.
fn scores(
    starts: &[u32],
    len: i32,
    keys: &Array,
    window: Option<i32>,
    backend: &Backend,
) -> Result<Mask, Exception> {
    let queries = |offset: i32| {
        let of_row = |start: &u32| *start as i32 + offset..*start as i32 + offset + len;
        let positions: Vec<i32> = starts.iter().flat_map(of_row).collect();
        Array::from_slice(&positions, &[starts.len() as i32, 1, len, 1])
    };
    let mut sees = keys.le(queries(0))?;
    if let Some(window) = window {
        sees = sees.logical_and(keys.gt(queries(-window))?)?;
    }
    additive(&sees, backend)
}

/// The mask that hides the keys for which `sees` is false.
pub(crate) fn additive(sees: &Array, backend: &Backend) -> Result<Mask, Exception> {
    let number = |number: f32| Array::from_f32(number).as_dtype(backend.dtype);
    Ok(Mask::Scores(select(sees, number(0.0)?, number(f32::NEG_INFINITY)?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A line for each query, with `x` for the keys that it sees.
    fn picture(mask: &Mask) -> Vec<String> {
        let Mask::Scores(scores) = mask else {
            panic!("{mask:?}");
        };
        let marks = scores.to_vec_cast::<f32>().unwrap();
        let mark = |score: &f32| if *score == 0.0 { 'x' } else { '.' };
        let lines = marks.chunks(scores.dim(3) as usize);
        lines.map(|line| line.iter().map(mark).collect()).collect()
    }

    #[test]
    fn tokens_of_a_block_see_each_other_but_not_the_next_block() {
        let (backend, blocks) = (Backend::detect(), [2..5, 5..7]);
        let keys = Array::from_iter(0..8_i32, &[8]);
        let whole = block_mask(1..8, &blocks, &keys, None, &backend).unwrap();
        assert_eq!(
            picture(&whole),
            ["xx......", "xxxxx...", "xxxxx...", "xxxxx...", "xxxxxxx.", "xxxxxxx.", "xxxxxxxx"]
        );
        let windowed = block_mask(2..6, &blocks, &keys, Some(2), &backend).unwrap();
        assert_eq!(picture(&windowed), [".xxxx...", "..xxx...", "...xx...", "....xxx."]);
    }

    #[test]
    fn a_block_is_found_where_a_ring_wraps() {
        // The places hold the positions 6, 7, 8, 3, 4 and 5.
        let (keys, block) = (ring_positions(&[5], 4, 6), 5..8);
        let mask = block_mask(5..9, &[block], &keys, Some(3), &Backend::detect()).unwrap();
        assert_eq!(picture(&mask), ["xx.xxx", "xx..xx", "xx...x", "xxx..."]);
    }

    #[test]
    fn sliding_window_with_an_offset_gets_a_mask() {
        let mask = |keys| causal_mask(&[299], 1, keys, Some(300), &Backend::gpu("cuda")).unwrap();
        assert!(matches!(mask(0..300), Mask::All) && matches!(mask(44..300), Mask::Scores(_)));
    }
}
