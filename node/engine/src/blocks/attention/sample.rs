//! Seeded inputs of causal steps, and their attention in f32, for the checks of the variants.

use mlx_rs::error::Exception;
use mlx_rs::ops::zeros_dtype;
use mlx_rs::{Array, Dtype};

use super::{Attend, Heads, attend_unfused};
use crate::blocks::mask::Mask;
use crate::runtime::backend::Backend;
use crate::runtime::ops;
use crate::runtime::row_error::worst_row;
use crate::sampler::draw::{GAMMA, mix};

/// A slab's rows, of which the last is used, so that views begin inside their array.
const ROWS: i32 = 2;

/// Queries, keys and values that are exact in every precision.
#[derive(Debug)]
pub(super) struct Sample {
    /// `[tokens, heads, dim]`.
    queries: Array,
    /// Keys and values, `[1, kv_heads, keys, dim]`.
    stored: [Array; 2],
    /// Tokens that a row of the slab has room for.
    capacity: i32,
}

/// One causal step over views of a slab.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) queries: Array,
    pub(super) views: [Array; 2],
}

impl Sample {
    /// Has enough numbers for steps of up to `tokens` tokens that see up to `keys` keys.
    pub(super) fn new(heads: Heads, tokens: i32, keys: i32, capacity: i32) -> Self {
        let mut seed = 0_u64;
        let mut random = |shape: &[i32]| {
            let number = |_| {
                seed = seed.wrapping_add(GAMMA);
                (mix(seed) >> 56) as f32 / 128.0 - 1.0
            };
            Array::from_iter((0..shape.iter().product::<i32>()).map(number), shape)
        };
        Self {
            queries: random(&[tokens, heads.queries, heads.dim]),
            stored: [(); 2].map(|()| random(&[1, heads.keys, keys, heads.dim])),
            capacity,
        }
    }

    /// The step of the last `len` of `seen` tokens. The rest of its slab is NaN, which shows if it is read.
    pub(super) fn step(&self, len: i32, seen: i32, dtype: Dtype) -> Result<Step, Exception> {
        let view = |stored: &Array| {
            let (heads, dim) = (stored.dim(1), stored.dim(3));
            let nan = Array::from_f32(f32::NAN).as_dtype(dtype)?;
            let slab = zeros_dtype(&[ROWS, heads, self.capacity, dim], dtype)?.add(nan)?;
            let [written, _] = ops::split(stored, 2, seen)?;
            let (start, stop) = ([ROWS - 1, 0, 0, 0], [ROWS, heads, seen, dim]);
            let slab = ops::slice_update(&slab, &written.as_dtype(dtype)?, &start, &stop)?;
            ops::slice(&slab, &start, &stop)
        };
        let [queries, _] = ops::split(&self.queries, 0, len)?;
        Ok(Step {
            queries: queries.as_dtype(dtype)?,
            views: [view(&self.stored[0])?, view(&self.stored[1])?],
        })
    }
}

impl Step {
    pub(super) fn input(&self) -> Attend<'_> {
        Attend {
            queries: &self.queries,
            keys: &self.views[0],
            values: &self.views[1],
            mask: &Mask::Causal,
            sinks: None,
            len: self.queries.dim(0),
        }
    }

    /// Gives the scores a standard deviation of 4/3, so that a key's weight depends on its score.
    pub(super) fn scale(&self) -> f32 {
        4.0 / (self.queries.dim(2) as f32).sqrt()
    }

    /// Largest relative error of a head's output for a token, against plain operations in f32. It is infinite for NaN.
    pub(super) fn error(&self, got: &Array, backend: &Backend) -> Result<f32, Exception> {
        let wide = |array: &Array| array.as_dtype(Dtype::Float32);
        let (input, dim) = (self.input(), self.queries.dim(2));
        let reference = Attend {
            queries: &wide(input.queries)?,
            keys: &wide(input.keys)?,
            values: &wide(input.values)?,
            mask: &input.mask.explicit(input.len, input.keys.dim(2), backend)?,
            ..input
        };
        let expected = attend_unfused(&reference, self.scale(), backend)?;
        worst_row(&got.reshape(&[-1, dim])?, &expected.reshape(&[-1, dim])?)
    }
}
