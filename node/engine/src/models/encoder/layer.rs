//! Weights of an encoder's layer.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::fast::{layer_norm, rms_norm};
use pomona_store::bidirectional::EncoderActivation;

use crate::blocks::Linear;
use crate::blocks::activation::{gelu, silu};
use crate::blocks::linear::Joined;
use crate::runtime::backend::Backend;

#[derive(Debug)]
pub(crate) struct Layer {
    pub(crate) attention: Attention,
    pub(crate) mlp: Mlp,
}

#[derive(Debug)]
pub(crate) struct Attention {
    pub(crate) heads: Heads,
    /// Factor of the scores before the softmax.
    pub(crate) scale: f32,
    pub(crate) qkv: Joined,
    /// Norms of each head of queries, and of keys.
    pub(crate) qk_norms: Option<[Norm; 2]>,
    /// Index into the model's ropes; `None` with learned positions.
    pub(crate) rope: Option<usize>,
    pub(crate) reach: Reach,
    pub(crate) out: Linear,
    pub(crate) norms: Norms,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Heads {
    pub(crate) queries: i32,
    pub(crate) keys: i32,
    pub(crate) dim: i32,
}

/// How the distance between a query and a key changes their score.
#[derive(Debug)]
pub(crate) enum Reach {
    All,
    /// Keys up to so many tokens before and after the query are seen.
    Window(i32),
    /// Added to the scores: `[heads, 2·n + 1]` for distances from `-n` to `n`. Longer ones count as these.
    Biased(Array),
}

#[derive(Debug)]
pub(crate) struct Mlp {
    /// With `is_gated`, the gate and then its factor.
    pub(crate) up: Joined,
    pub(crate) is_gated: bool,
    pub(crate) activation: EncoderActivation,
    pub(crate) down: Linear,
    pub(crate) norms: Norms,
}

/// Norms around attention or an MLP.
#[derive(Debug, Default)]
pub(crate) struct Norms {
    pub(crate) input: Option<Norm>,
    pub(crate) output: Option<Norm>,
    /// Norm of the output plus the residual.
    pub(crate) sum: Option<Norm>,
}

/// Layer normalisation (Ba et al., 2016), or RMS normalisation.
#[derive(Debug)]
pub(crate) struct Norm {
    pub(crate) weight: Array,
    pub(crate) bias: Option<Array>,
    pub(crate) is_rms: bool,
    pub(crate) eps: f32,
}

impl Layer {
    pub(crate) fn weight_count(&self) -> usize {
        let (hidden, inner) = self.mlp.down.weight.shape();
        let Heads { queries, keys, dim } = self.attention.heads;
        let matrices = 2 + i32::from(self.mlp.is_gated);
        hidden as usize * (2 * (queries + keys) * dim + matrices * inner) as usize
    }

    /// All arrays that products read, to evaluate them.
    pub(crate) fn arrays(&self) -> Vec<&Array> {
        let Self { attention, mlp } = self;
        [attention.qkv.arrays(), attention.out.arrays(), mlp.up.arrays(), mlp.down.arrays()].concat()
    }
}

impl Norms {
    /// Adds the result of `block` to its input `x`, with these norms.
    pub(crate) fn around(
        &self,
        x: &Array,
        block: impl FnOnce(&Array) -> Result<Array, Exception>,
    ) -> Result<Array, Exception> {
        let output = block(&normalize(x, self.input.as_ref())?)?;
        let sum = x.add(normalize(&output, self.output.as_ref())?)?;
        normalize(&sum, self.sum.as_ref())
    }
}

pub(crate) fn normalize(x: &Array, norm: Option<&Norm>) -> Result<Array, Exception> {
    match norm {
        None => Ok(x.clone()),
        Some(norm) if norm.is_rms => rms_norm(x, Some(&norm.weight), norm.eps),
        Some(norm) => layer_norm(x, Some(&norm.weight), norm.bias.as_ref(), norm.eps),
    }
}

pub(crate) fn activate(
    x: &Array,
    activation: EncoderActivation,
    backend: &Backend,
) -> Result<Array, Exception> {
    match activation {
        EncoderActivation::Gelu => gelu(x, false, backend),
        EncoderActivation::GeluTanh => gelu(x, true, backend),
        EncoderActivation::Silu => silu(x, backend),
    }
}
