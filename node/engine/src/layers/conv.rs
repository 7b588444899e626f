//! Convolutions over the last tokens.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, conv1d};

use crate::blocks::Linear;
use crate::kv::state_write::StateInputs;
use crate::layers::states::States;
use crate::pass::{Group, Pass, by_group, columns_of};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// A short convolution over the last tokens (LFM2).
#[derive(Debug)]
pub(crate) struct ShortConv {
    /// Projects to the gates before and after the convolution, and to its input.
    pub(crate) input: Linear,
    /// Weights of the last tokens and of this one, `[kernel, hidden]`.
    pub(crate) weights: Array,
    pub(crate) out: Linear,
}

impl ShortConv {
    /// Applies to `[N, hidden]`; updates the states of the pass's rows.
    pub(crate) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (count, hidden) = (x.dim(0), x.dim(1));
        let all = self.input.apply(x, backend)?;
        let part = |nth: i32| ops::slice(&all, &[0, nth * hidden], &[count, (nth + 1) * hidden]);
        let mixed = part(0)?.multiply(part(2)?)?;
        let output = by_group(pass, |group| {
            let all = after_past(&columns_of(&mixed, group, 0..hidden)?, group, states)?;
            convolve(&self.weights, &all, backend)
        })?;
        self.out.apply(&part(1)?.multiply(output)?, backend)
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        let products = self.input.arrays().into_iter().chain(self.out.arrays());
        products.chain([&self.weights]).collect()
    }
}

/// Puts the inputs of the last tokens, a layer's first state, before `mixed`, `[rows, len, channels]`, and updates them.
pub(crate) fn after_past(mixed: &Array, group: &Group, states: &mut States<'_>) -> Result<Array, Exception> {
    after_past_of(0, mixed, group, states)
}

/// As [`after_past`], with the state that is the layer's array number `part`.
pub(crate) fn after_past_of(
    part: usize,
    mixed: &Array,
    group: &Group,
    states: &mut States<'_>,
) -> Result<Array, Exception> {
    let all = concatenate(&[&states.read(group, part)?, mixed], 1)?;
    let past = past_after(&all, group.len, all.dim(1) - group.len)?;
    states.write(group, part, past, StateInputs::Conv(all.clone()))?;
    Ok(all)
}

/// The inputs of the `past` last tokens after the first `tokens` new ones, from the result of [`after_past`].
pub(crate) fn past_after(all: &Array, tokens: i32, past: i32) -> Result<Array, Exception> {
    ops::slice(all, &[0, tokens, 0], &[all.dim(0), tokens + past, all.dim(2)])
}

/// A weighted sum of each channel's last numbers, for the result of [`after_past`].
pub(crate) fn convolve(weights: &Array, all: &Array, backend: &Backend) -> Result<Array, Exception> {
    let (rows, channels, kernel) = (all.dim(0), all.dim(2), weights.dim(0));
    if backend.is_gpu() {
        // Metal's depthwise kernel takes one pass over memory, and adds in f32.
        let by_channel = backend.widen(weights)?.t().expand_dims(-1)?;
        return conv1d(backend.widen(all)?, by_channel, 1, 0, 1, channels)?.as_dtype(all.dtype());
    }

    let len = all.dim(1) + 1 - kernel;
    if len == 1 {
        return all.multiply(weights)?.sum_axis(1, true);
    }
    let term = |nth: i32| {
        let weight = ops::slice(weights, &[nth, 0], &[nth + 1, channels])?;
        ops::slice(all, &[0, nth, 0], &[rows, nth + len, channels])?.multiply(weight)
    };
    (1..kernel).try_fold(term(0)?, |sum, nth| sum.add(term(nth)?))
}
