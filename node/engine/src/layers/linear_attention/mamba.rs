//! Mamba-2 (Dao and Gu, 2024). Its B, C and x are the keys, queries and values of linear attention.

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{logaddexp, maximum, minimum};
use mlx_rs::{Array, Dtype};
use pomona_store::config::MambaConfig;

use super::scan::Scan;
use crate::blocks::Linear;
use crate::blocks::activation::{precise_swiglu, silu};
use crate::kv::state_write::StateInputs;
use crate::layers::conv::{after_past, convolve};
use crate::layers::states::States;
use crate::pass::{Pass, by_group, columns_of};
use crate::runtime::backend::Backend;
use crate::runtime::compiled::CompiledGraph;
use crate::runtime::ops;

thread_local! {
    static TIME_STEPS: CompiledGraph<4> = CompiledGraph::new(|[rates, bias, least, most]| {
        let steps = logaddexp(rates.as_dtype(Dtype::Float32)?.add(bias)?, Array::from_f32(0.0))?;
        minimum(maximum(steps, least)?, most)
    });
    static WITH_SKIP: CompiledGraph<3> = CompiledGraph::new(|[output, values, skip]| {
        output.add(values.as_dtype(Dtype::Float32)?.multiply(skip)?)?.as_dtype(values.dtype())
    });
}

#[derive(Debug)]
pub(crate) struct Mamba {
    pub(crate) config: MambaConfig,
    /// The gate; values, keys and queries; and each head's time step.
    pub(crate) input: Linear,
    /// Weights of the last tokens and of this one, `[kernel, channels]`.
    pub(crate) conv: Array,
    pub(crate) conv_bias: Option<Array>,
    /// Logarithm of each head's decay in a time step of 1, `[heads, 1]` in f32, as are the next two.
    pub(crate) decay: Array,
    pub(crate) time_step_bias: Array,
    /// Factor of the values that bypass the state.
    pub(crate) skip: Array,
    /// Weight of the output's norm, which takes each group of heads by itself.
    pub(crate) norm: Array,
    pub(crate) norm_eps: f32,
    pub(crate) out: Linear,
}

impl Mamba {
    pub(super) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let (count, width) = (x.dim(0), self.config.width() as i32);
        let mixed_end = width + self.config.channels() as i32;
        let all = self.input.apply(x, backend)?;
        let output = by_group(pass, |group| {
            let mixed = after_past(&columns_of(&all, group, width..mixed_end)?, group, states)?;
            let mut mixed = convolve(&self.conv, &mixed, backend)?;
            if let Some(bias) = &self.conv_bias {
                mixed = mixed.add(bias)?;
            }
            let mixed = silu(&mixed, backend)?;
            let rates = columns_of(&all, group, mixed_end..all.dim(1))?;
            let (output, state) = self.run(&mixed, &rates, &states.read(group, 1)?, backend)?;
            states.write(group, 1, state, StateInputs::Recurrence { mixed, rates })?;
            Ok(output)
        })?;
        let gate = ops::slice(&all, &[0, 0], &[count, width])?;
        let gated =
            precise_swiglu(&gate, &output, backend)?.reshape(&[count, self.config.groups as i32, -1])?;
        let normed = rms_norm(gated, None, self.norm_eps)?.reshape(&[count, width])?;
        self.out.apply(&normed.multiply(&self.norm)?, backend)
    }

    /// Takes values, keys and queries `[rows, len, channels]`, and raw time steps `[rows, len, heads]`. Gives the output
    /// of each token and the state at the end.
    pub(super) fn run(
        &self,
        mixed: &Array,
        rates: &Array,
        state: &Array,
        backend: &Backend,
    ) -> Result<(Array, Array), Exception> {
        let config = &self.config;
        let (rows, len) = (mixed.dim(0), mixed.dim(1));
        let by_head = |array: &Array, heads: u32| array.reshape(&[rows, len, heads as i32, -1]);
        let [values, others] = ops::split(&mixed.as_dtype(Dtype::Float32)?, 2, config.width() as i32)?;
        let [keys, queries] = ops::split(&others, 2, others.dim(2) / 2)?;
        let values = by_head(&values, config.heads)?;

        let [least, most] = config.time_step_limits.map(Array::from_f32);
        let inputs = [&by_head(rates, config.heads)?, &self.time_step_bias, &least, &most];
        let time_steps = TIME_STEPS.with(|graph| graph.apply(inputs, backend))?;

        let scan = Scan {
            queries: by_head(&queries, config.groups)?,
            keys: by_head(&keys, config.groups)?,
            values: values.multiply(&time_steps)?,
            log_decay: time_steps.multiply(&self.decay)?,
        };
        let (output, state) = scan.run(state, backend)?;

        let [skipping, _] = ops::split(mixed, 2, config.width() as i32)?;
        let inputs = [&output, &by_head(&skipping, config.heads)?, &self.skip];
        Ok((WITH_SKIP.with(|graph| graph.apply(inputs, backend))?, state))
    }

    pub(super) fn arrays(&self) -> Vec<&Array> {
        let vectors = [&self.conv, &self.decay, &self.time_step_bias, &self.skip, &self.norm];
        let products = self.input.arrays().into_iter().chain(self.out.arrays());
        products.chain(vectors).chain(&self.conv_bias).collect()
    }
}
