//! Layers whose state is a matrix of keys by values for each head, `[rows, heads, key_dim, value_dim]` in f32. They
//! compute in plain operations: one token as a step, more in chunks. `delta.rs` has the one with a kernel.

mod channel_delta;
mod chunks;
mod lightning;
mod mamba;
mod scan;
#[cfg(test)]
mod tests;

use mlx_rs::Array;
use mlx_rs::error::Exception;

use crate::blocks::Rope;
use crate::layers::states::States;
use crate::pass::Pass;
use crate::runtime::backend::Backend;
use crate::runtime::ops;
pub(crate) use channel_delta::ChannelDelta;
pub(crate) use lightning::Lightning;
pub(crate) use mamba::Mamba;

#[derive(Debug)]
pub(crate) enum LinearAttention {
    ChannelDelta(ChannelDelta),
    Mamba(Mamba),
    Lightning(Lightning),
}

impl LinearAttention {
    /// Applies to `[N, hidden]`; updates the states of the pass's rows.
    pub(crate) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        ropes: &[Rope],
        backend: &Backend,
    ) -> Result<Array, Exception> {
        match self {
            Self::ChannelDelta(layer) => layer.apply(x, pass, states, backend),
            Self::Mamba(layer) => layer.apply(x, pass, states, backend),
            Self::Lightning(layer) => layer.apply(x, pass, states, ropes, backend),
        }
    }

    /// The state of one row after only the first `tokens` of these inputs.
    pub(crate) fn state_after(
        &self,
        tokens: i32,
        mixed: &Array,
        rates: &Array,
        state: &Array,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let first = |array: &Array| ops::slice(array, &[0, 0, 0], &[1, tokens, array.dim(2)]);
        let (mixed, rates) = (first(mixed)?, first(rates)?);
        let (_, state) = match self {
            Self::ChannelDelta(layer) => layer.run(&mixed, &rates, state)?,
            Self::Mamba(layer) => layer.run(&mixed, &rates, state, backend)?,
            Self::Lightning(layer) => layer.run(&mixed, &rates, state, backend)?,
        };
        Ok(state)
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        match self {
            Self::ChannelDelta(layer) => layer.arrays(),
            Self::Mamba(layer) => layer.arrays(),
            Self::Lightning(layer) => layer.arrays(),
        }
    }
}
