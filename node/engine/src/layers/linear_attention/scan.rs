//! Linear attention whose state decays by one factor for each head. Chunks are products of matrices, as section 6 of
//! Dao and Gu, "Transformers are SSMs" (2024), derives them.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{addmm, concatenate};
use pomona_common::machine::selftest::FastPath;

use super::chunks::{cut, join, mask};
use crate::runtime::backend::Backend;
use crate::runtime::compiled::CompiledGraph;
use crate::runtime::running_sum::{Terms, running_sum};

/// Tokens that are computed together. Each chunk holds a state, and for each head a square of this size.
const CHUNK_TOKENS: i32 = 64;

thread_local! {
    static DECAY_AND_UPDATE: CompiledGraph<4> = CompiledGraph::new(|[state, log_decay, key, value]| {
        state.multiply(log_decay.exp()?)?.add(key.multiply(value)?)
    });
}

/// What the tokens of some rows write and read, in f32. Consecutive heads share the queries and keys of a group.
pub(super) struct Scan {
    /// `[rows, len, groups, key_dim]`.
    pub(super) queries: Array,
    pub(super) keys: Array,
    /// `[rows, len, heads, value_dim]`.
    pub(super) values: Array,
    /// Logarithms of the state's decay before each token, `[rows, len, heads, 1]`.
    pub(super) log_decay: Array,
}

impl Scan {
    /// What is read from the state after each token, in the shape of the values, and the state at the end.
    pub(super) fn run(&self, state: &Array, backend: &Backend) -> Result<(Array, Array), Exception> {
        let (output, next) = match self.keys.dim(1) {
            1 => self.step(state, backend)?,
            len => self.chunks(len.min(CHUNK_TOKENS), state)?,
        };
        Ok((output, next.reshape(state.shape())?))
    }

    fn step(&self, state: &Array, backend: &Backend) -> Result<(Array, Array), Exception> {
        let (rows, groups) = (self.keys.dim(0), self.keys.dim(2));
        let (key_dim, value_dim) = (state.dim(2), state.dim(3));
        let matrices = |array: &Array, height, width| array.reshape(&[rows, groups, -1, height, width]);
        let (state, log_decay) = (matrices(state, key_dim, value_dim)?, matrices(&self.log_decay, 1, 1)?);
        let (key, value) = (matrices(&self.keys, key_dim, 1)?, matrices(&self.values, 1, value_dim)?);

        // Without a compiler, a product saves one of three passes over the state.
        let state = if backend.uses(FastPath::CompiledActivations) {
            DECAY_AND_UPDATE.with(|graph| graph.apply([&state, &log_decay, &key, &value], backend))?
        } else {
            addmm(state.multiply(log_decay.exp()?)?, key, value, 1.0, 1.0)?
        };

        let output = matrices(&self.queries, 1, key_dim)?.matmul(&state)?;
        Ok((output.reshape(self.values.shape())?, state))
    }

    fn chunks(&self, chunk_len: i32, state: &Array) -> Result<(Array, Array), Exception> {
        let (rows, len, groups) = (self.keys.dim(0), self.keys.dim(1), self.keys.dim(2));
        let (key_dim, value_dim) = (state.dim(2), state.dim(3));
        let count = (len + chunk_len - 1) / chunk_len;
        // `[count, rows, groups, heads of a group, chunk_len, width]`
        let grouped = |array: &Array| {
            cut(array, chunk_len)?.reshape(&[count, rows, groups, -1, chunk_len, array.dim(3)])
        };
        let (queries, values) = (grouped(&self.queries)?, grouped(&self.values)?);
        let keys = grouped(&self.keys)?.swap_axes(-1, -2)?;
        let log_decay = grouped(&self.log_decay)?;
        // Each span is summed by itself: a difference of two large sums would lose a small decay after a large one.
        let spans = log_decay.multiply(mask(chunk_len, |row, column| column < row))?;
        let between = running_sum(&spans, -2, Terms::UpToOwn)?.exp()?;
        let scores = queries.matmul(&keys)?.multiply(mask(chunk_len, |row, column| column <= row))?;
        let within = between.multiply(scores)?.matmul(&values)?;
        let until_end = running_sum(&log_decay, -2, Terms::Later)?.exp()?;
        let written = keys.matmul(values.multiply(until_end)?)?;
        let decays = log_decay.sum_axis(-2, true)?.exp()?.split_equal(count, 0)?;
        let mut state = state.reshape(&[1, rows, groups, -1, key_dim, value_dim])?;
        let mut starts = Vec::with_capacity(decays.len());
        for (decay, written) in decays.iter().zip(written.split_equal(count, 0)?) {
            let next = state.multiply(decay)?.add(written)?;
            starts.push(std::mem::replace(&mut state, next));
        }
        let since_start = running_sum(&log_decay, -2, Terms::UpToOwn)?.exp()?;
        let carried = queries.matmul(concatenate(&starts, 0)?)?.multiply(since_start)?;
        let output = within.add(carried)?.reshape(&[count, rows, -1, chunk_len, value_dim])?;
        Ok((join(&output, len)?, state))
    }
}
