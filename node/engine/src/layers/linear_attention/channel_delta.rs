//! The delta rule with a decay for each channel of the keys (Kimi Team, "Kimi Linear", 2025).

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{addmm, concatenate, sigmoid, zeros_dtype};
use mlx_rs::{Array, Dtype};
use pomona_store::config::ChannelDeltaConfig;

use super::chunks::{cut, join, mask};
use crate::blocks::Linear;
use crate::blocks::activation::silu;
use crate::blocks::linear::Joined;
use crate::kv::state_write::StateInputs;
use crate::layers::conv::{after_past, convolve};
use crate::layers::states::States;
use crate::pass::{Pass, by_group, columns_of};
use crate::runtime::backend::Backend;
use crate::runtime::ops;
use crate::runtime::running_sum::{Terms, running_sum};

/// Most tokens that are computed together. The published models' decay allows no more.
const MAX_CHUNK_TOKENS: i32 = 16;
/// Keeps norms of queries and keys from dividing by zero.
const EPSILON: f32 = 1e-6;

#[derive(Debug)]
pub(crate) struct ChannelDelta {
    pub(crate) config: ChannelDeltaConfig,
    /// Queries, keys and values; the gate; how much each channel forgets, and each head learns.
    pub(crate) input: Joined,
    /// Weights of the last tokens and of this one, `[kernel, channels]`.
    pub(crate) conv: Array,
    /// Added to the decay that a token asks for, `[heads, dim]` in f32.
    pub(crate) decay_bias: Array,
    /// Factor of that sum before its sigmoid, `[heads, 1]` in f32.
    pub(crate) decay_slope: Array,
    pub(crate) norm: Array,
    pub(crate) norm_eps: f32,
    pub(crate) out: Linear,
}

/// What the tokens of some rows write and read, each `[rows, len, heads, dim]` in f32.
pub(super) struct DeltaRule {
    pub(super) queries: Array,
    /// Keys, normalised to length one.
    pub(super) keys: Array,
    pub(super) values: Array,
    /// Logarithms of the decay of the state's rows before each token.
    pub(super) log_decay: Array,
    /// Learning rates, `[rows, len, heads, 1]`.
    pub(super) beta: Array,
}

impl ChannelDelta {
    pub(super) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (count, channels) = (x.dim(0), self.config.channels() as i32);
        let gate_end = channels + self.config.width() as i32;
        let all = self.input.apply(x, backend)?;
        let output = by_group(pass, |group| {
            let mixed = after_past(&columns_of(&all, group, 0..channels)?, group, states)?;
            let mixed = silu(&convolve(&self.conv, &mixed, backend)?, backend)?;
            let rates = columns_of(&all, group, gate_end..all.dim(1))?;
            let (output, state) = self.run(&mixed, &rates, &states.read(group, 1)?)?;
            states.write(group, 1, state, StateInputs::Recurrence { mixed, rates })?;
            Ok(output)
        })?;
        let by_head = output.reshape(&[count, self.config.heads as i32, -1])?;
        let normed = rms_norm(by_head, Some(&self.norm), self.norm_eps)?.reshape(&[count, -1])?;
        let gate = ops::slice(&all, &[0, channels], &[count, gate_end])?.as_dtype(Dtype::Float32)?;
        let gated = normed.multiply(sigmoid(gate)?.as_dtype(x.dtype())?)?;
        self.out.apply(&gated, backend)
    }

    /// Takes queries, keys and values `[rows, len, channels]`, and raw rates of decay and learning `[rows, len, width +
    /// heads]`. Gives the output of each token and the state at the end.
    pub(super) fn run(
        &self,
        mixed: &Array,
        rates: &Array,
        state: &Array,
    ) -> Result<(Array, Array), Exception> {
        let config = &self.config;
        let (rows, len, heads) = (mixed.dim(0), mixed.dim(1), config.heads as i32);
        let wide = mixed.as_dtype(Dtype::Float32)?.reshape(&[rows, len, 3 * heads, -1])?;
        let [both, values] = ops::split(&wide, 2, 2 * heads)?;
        let scale = Array::from_f32((config.dim as f32).powf(-0.5));
        // The length is one then, as the mean of squares times their number is.
        let both = rms_norm(both, None, EPSILON / config.dim as f32)?.multiply(&scale)?;
        let [queries, keys] = ops::split(&both, 2, heads)?;
        let [decay, learning] = ops::split(&rates.as_dtype(Dtype::Float32)?, 2, config.width() as i32)?;
        let decay = decay.reshape(keys.shape())?.add(&self.decay_bias)?;
        let rule = DeltaRule {
            queries: queries.multiply(scale)?,
            keys,
            values,
            log_decay: sigmoid(decay.multiply(&self.decay_slope)?)?
                .multiply(Array::from_f32(config.min_log_decay))?,
            beta: sigmoid(learning)?.expand_dims(-1)?,
        };
        let (output, state) = rule.run(config.min_log_decay, state)?;
        Ok((output.as_dtype(mixed.dtype())?, state))
    }

    pub(super) fn arrays(&self) -> Vec<&Array> {
        let vectors = [&self.conv, &self.decay_bias, &self.decay_slope, &self.norm];
        let products = self.input.arrays().into_iter().chain(self.out.arrays());
        products.chain(vectors).collect()
    }
}

impl DeltaRule {
    /// What is read from the state after each token, and the state at the end. No decay is below `min_log_decay`.
    pub(super) fn run(&self, min_log_decay: f32, state: &Array) -> Result<(Array, Array), Exception> {
        let within_range = (ChannelDeltaConfig::MIN_LOG_DECAY / min_log_decay) as i32;
        match self.keys.dim(1) {
            1 => self.step(state),
            len => self.chunks(within_range.clamp(1, MAX_CHUNK_TOKENS).min(len), state),
        }
    }

    fn step(&self, state: &Array) -> Result<(Array, Array), Exception> {
        let (rows, heads) = (self.keys.dim(0), self.keys.dim(2));
        let row = |array: &Array| array.reshape(&[rows, heads, 1, -1]);
        let column = |array: &Array| array.reshape(&[rows, heads, -1, 1]);
        let decayed = state.multiply(column(&self.log_decay)?.exp()?)?;
        let predicted = row(&self.keys)?.matmul(&decayed)?;
        let change = row(&self.values)?.subtract(predicted)?.multiply(row(&self.beta)?)?;
        let state = addmm(decayed, column(&self.keys)?, change, 1.0, 1.0)?;
        let output = row(&self.queries)?.matmul(&state)?;
        Ok((output.reshape(self.values.shape())?, state))
    }

    /// Products of matrices take the place of steps, as in `delta/plain.rs`. The decay between two tokens differs by
    /// channel here, so it is split into a factor for each of them.
    fn chunks(&self, chunk_len: i32, state: &Array) -> Result<(Array, Array), Exception> {
        let cut = |array: &Array| cut(array, chunk_len);
        let (queries, keys, beta) = (cut(&self.queries)?, cut(&self.keys)?, cut(&self.beta)?);
        let since_start = running_sum(&cut(&self.log_decay)?, -2, Terms::UpToOwn)?;
        let [_, whole] = ops::split(&since_start, 3, chunk_len - 1)?;
        // Counted from half of the chunk's decay, neither factor leaves the range of f32.
        let centred = since_start.subtract(whole.multiply(Array::from_f32(0.5))?)?;
        let as_later = centred.exp()?;
        let as_earlier = keys.divide(&as_later)?.swap_axes(-1, -2)?;
        let learnt = keys.multiply(&beta)?;
        let solved = inverse(&learnt.multiply(&as_later)?.matmul(&as_earlier)?)?;
        let read = queries
            .multiply(as_later)?
            .matmul(as_earlier)?
            .multiply(mask(chunk_len, |row, column| column <= row))?;
        let deltas = solved.matmul(cut(&self.values)?.multiply(beta)?)?;
        let decay = since_start.exp()?;
        let predicting = solved.matmul(learnt.multiply(&decay)?)?.negative()?;
        let until_end = whole.subtract(since_start)?.exp()?;
        // One product with the state gives a chunk's changes, and below them what its queries read from that state.
        let zeros = zeros_dtype(deltas.shape(), Dtype::Float32)?;
        let by_chunk = |array: Array| array.split_equal(keys.dim(0), 0);
        let offsets = by_chunk(concatenate(&[deltas, zeros], 3)?)?;
        let factors = by_chunk(concatenate(&[predicting, queries.multiply(decay)?], 3)?)?;
        let writing = by_chunk(keys.multiply(until_end)?.swap_axes(-1, -2)?)?;
        let decays = by_chunk(whole.exp()?.swap_axes(-1, -2)?)?;
        let mut next = state.expand_dims(0)?;
        let mut results = Vec::with_capacity(decays.len());
        for (nth, decay) in decays.iter().enumerate() {
            // Metal's `addmm` would read past `offsets`, whose few rows fill no tile (mlx#5233).
            let result = factors[nth].matmul(&next)?.add(&offsets[nth])?;
            let [changes, _] = ops::split(&result, 3, chunk_len)?;
            next = addmm(next.multiply(decay)?, &writing[nth], changes, 1.0, 1.0)?;
            results.push(result);
        }
        let [changes, carried] = ops::split(&concatenate(&results, 0)?, 3, chunk_len)?;
        let output = carried.add(read.matmul(changes)?)?;
        Ok((join(&output, self.keys.dim(1))?, next.reshape(state.shape())?))
    }
}

/// `(1 + L)⁻¹`, where `L` is the part of `matrix` below its diagonal. Blocks on the diagonal double in each round: a
/// series of powers would cancel large numbers where keys are alike.
fn inverse(matrix: &Array) -> Result<Array, Exception> {
    let size = matrix.dim(-1);
    let corners = |block: i32| {
        matrix.multiply(mask(size, |row, column| row / block % 2 == 1 && column / block == row / block - 1))
    };
    let mut inverse = mask(size, |row, column| row == column).subtract(corners(1)?)?;
    let mut block = 2;
    while block < size {
        inverse = inverse.subtract(inverse.matmul(corners(block)?)?.matmul(&inverse)?)?;
        block *= 2;
    }
    Ok(inverse)
}
