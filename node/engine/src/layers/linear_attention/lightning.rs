//! Lightning attention (Qin et al., 2024), as Ling 2.5 and 2.6 have it: rotated queries and keys, and a constant decay.

use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use mlx_rs::ops::{broadcast_to, concatenate, sigmoid};
use mlx_rs::{Array, Dtype};
use pomona_store::config::LightningConfig;

use super::scan::Scan;
use crate::blocks::linear::Joined;
use crate::blocks::{Linear, Rope};
use crate::kv::state_write::StateInputs;
use crate::layers::states::States;
use crate::pass::{Pass, by_group, columns_of};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

#[derive(Debug)]
pub(crate) struct Lightning {
    pub(crate) config: LightningConfig,
    /// Queries, keys and values; the gate.
    pub(crate) input: Joined,
    /// Weights that each head of queries and keys is normalised with.
    pub(crate) qk_norm: Option<[Array; 2]>,
    /// Logarithm of each head's decay by one token, `[heads]` in f32.
    pub(crate) log_decay: Array,
    pub(crate) norm: Array,
    pub(crate) norm_eps: f32,
    pub(crate) out: Linear,
}

impl Lightning {
    /// The decays of a layer's heads: the slopes of ALiBi (Press et al., 2021), which fade from layer to layer.
    pub(crate) fn log_decay(heads: u32, layer: u32, layers: u32) -> Array {
        let power_of_two = 1_u32 << heads.ilog2();
        let fading = 1.0 - f64::from(layer) / f64::from(layers.max(2) - 1) + 1e-5;
        let of_head = |head: u32| {
            // Heads beyond a power of two take the slopes between those of the first.
            let step = match head.checked_sub(power_of_two) {
                None => f64::from(head) + 1.0,
                Some(beyond) => f64::from(beyond) + 0.5,
            };
            (-fading * (-8.0 * step / f64::from(power_of_two)).exp2()) as f32
        };
        Array::from_iter((0..heads).map(of_head), &[heads as i32])
    }

    /// The layer's rope is the last of `ropes`.
    pub(super) fn apply(
        &self,
        x: &Array,
        pass: &Pass,
        states: &mut States<'_>,
        ropes: &[Rope],
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let config = &self.config;
        let (count, heads, width) = (x.dim(0), config.heads as i32, config.width() as i32);
        let [qkv, gate] = ops::split(&self.input.apply(x, backend)?, 1, 3 * width)?;
        let [both, values] = ops::split(&qkv.reshape(&[count, 3 * heads, -1])?, 1, 2 * heads)?;
        let [turning, still] = ops::split(&self.normalised(both)?, 2, config.rotary_dim as i32)?;
        let rope = ropes.last().zip(pass.rotations.last());
        let (rope, rotation) = rope.ok_or_else(|| Exception::custom("a layer without its rope"))?;
        let both = concatenate(&[rope.rotate(&turning, rotation)?, still], 2)?;
        let all = concatenate(&[both, values], 1)?.reshape(&[count, 3 * width])?;
        let output = by_group(pass, |group| {
            let mixed = columns_of(&all, group, 0..3 * width)?;
            let rates = broadcast_to(&self.log_decay, &[group.rows, group.len, heads])?;
            let (output, state) = self.run(&mixed, &rates, &states.read(group, 0)?, backend)?;
            states.write(group, 0, state, StateInputs::Recurrence { mixed, rates })?;
            Ok(output)
        })?;
        let in_groups = output.reshape(&[count, config.norm_groups as i32, -1])?;
        let normed = rms_norm(in_groups, None, self.norm_eps)?.reshape(&[count, width])?;
        let gated = normed.multiply(&self.norm)?.multiply(sigmoid(gate)?)?;
        self.out.apply(&gated, backend)
    }

    /// Normalises queries and keys, `[N, 2 * heads, dim]`.
    fn normalised(&self, both: Array) -> Result<Array, Exception> {
        let Some([of_queries, of_keys]) = &self.qk_norm else {
            return Ok(both);
        };
        let [queries, keys] = ops::split(&both, 1, self.config.heads as i32)?;
        let norm = |x: Array, weight: &Array| rms_norm(x, Some(weight), self.norm_eps);
        concatenate(&[norm(queries, of_queries)?, norm(keys, of_keys)?], 1)
    }

    /// Takes queries, keys and values `[rows, len, 3 * width]`, and logarithms of decays `[rows, len, heads]`. Gives the
    /// output of each token and the state at the end.
    pub(super) fn run(
        &self,
        mixed: &Array,
        rates: &Array,
        state: &Array,
        backend: &Backend,
    ) -> Result<(Array, Array), Exception> {
        let (rows, len, heads) = (mixed.dim(0), mixed.dim(1), self.config.heads as i32);
        let wide = mixed.as_dtype(Dtype::Float32)?.reshape(&[rows, len, 3 * heads, -1])?;
        let [queries, others] = ops::split(&wide, 2, heads)?;
        let [keys, values] = ops::split(&others, 2, heads)?;
        let scan = Scan {
            queries: queries.multiply(Array::from_f32((self.config.dim as f32).powf(-0.5)))?,
            keys,
            values,
            log_decay: rates.expand_dims(-1)?,
        };
        let (output, state) = scan.run(state, backend)?;
        Ok((output.as_dtype(mixed.dtype())?, state))
    }

    pub(super) fn arrays(&self) -> Vec<&Array> {
        let products = self.input.arrays().into_iter().chain(self.out.arrays());
        let norms = self.qk_norm.iter().flatten();
        products.chain(norms).chain([&self.norm]).collect()
    }
}
