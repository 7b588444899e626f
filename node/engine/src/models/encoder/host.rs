//! BERT's layer on a CPU, in f32. Each input attends to itself, so there is neither padding nor a mask.

use mlx_rs::error::Exception;
use pomona_store::bidirectional::EncoderActivation;

use super::kernels::{Factor, Kernel, Matrix, add_attention, add_product, numbers};
use super::layer::{Attention, Layer, Norm, Reach};
use crate::blocks::Linear;
use crate::blocks::linear::Weight;

/// Queries whose scores are in memory at once: 8 MiB with 8,192 keys.
const QUERY_BLOCK: usize = 256;

/// Whether a layer is BERT's. Those of other families run in MLX's operations on a CPU too.
pub(super) fn covers(Layer { attention, mlp }: &Layer) -> bool {
    let has_plain_scores = attention.rope.is_none() && matches!(attention.reach, Reach::All);
    has_plain_scores && !mlp.is_gated && mlp.activation != EncoderActivation::Silu
}

/// Applies the layer to `[tokens, hidden]`, which are inputs of these lengths.
pub(crate) fn apply(layer: &Layer, x: &mut Vec<f32>, lengths: &[usize]) -> Result<(), Exception> {
    let Layer { attention, mlp } = layer;
    let hidden = (attention.heads.queries * attention.heads.dim) as usize;
    let qkv = project(attention.qkv.single().ok_or_else(quantised)?, x, None)?;
    let mut attended = vec![0.0; x.len()];
    let mut first = 0_usize;
    for len in lengths {
        let own = &qkv[3 * first * hidden..3 * (first + len) * hidden];
        attend(attention, own, &mut attended[first * hidden..]);
        first += len;
    }
    let mut mixed = project(&attention.out, &attended, Some(&x[..]))?;
    normalize(&mut mixed, attention.norms.sum.as_ref())?;
    let mut inner = project(mlp.up.single().ok_or_else(quantised)?, &mixed, None)?;
    match mlp.activation == EncoderActivation::GeluTanh {
        true => Kernel::GeluTanh.apply(&mut inner),
        false => Kernel::Gelu.apply(&mut inner),
    }
    *x = project(&mlp.down, &inner, Some(&mixed[..]))?;
    normalize(x, mlp.norms.sum.as_ref())
}

pub(super) fn normalize(x: &mut [f32], norm: Option<&Norm>) -> Result<(), Exception> {
    let with_bias = norm.and_then(|norm| Some((norm, norm.bias.as_ref()?)));
    let (norm, bias) = with_bias.ok_or_else(|| Exception::custom("BERT has norms with biases"))?;
    Kernel::LayerNorm(numbers(&norm.weight)?, numbers(bias)?, norm.eps).apply(x);
    Ok(())
}

/// `x Wᵀ + b + residual`.
fn project(linear: &Linear, x: &[f32], residual: Option<&[f32]>) -> Result<Vec<f32>, Exception> {
    let Weight::Dense(weight) = &linear.weight else {
        return Err(quantised());
    };
    let weight = Matrix::dense(numbers(weight)?, weight.dim(1) as usize);
    let x = Matrix::dense(x, weight.columns);
    let mut y = match &linear.bias {
        Some(bias) => numbers(bias)?.repeat(x.rows),
        None => vec![0.0; x.rows * weight.rows],
    };
    for (y, residual) in y.iter_mut().zip(residual.unwrap_or_default()) {
        *y += residual;
    }
    add_product(&mut y, weight.rows, 1.0, x, Factor::Transposed(weight));
    Ok(y)
}

/// Adds the attention of one input, from its `[len, 3·hidden]` queries, keys and values, to the first rows of `out`.
fn attend(attention: &Attention, qkv: &[f32], out: &mut [f32]) {
    let dim = attention.heads.dim as usize;
    let hidden = attention.heads.queries as usize * dim;
    let stride = 3 * hidden;
    let (len, scale) = (qkv.len() / stride, attention.scale);
    let part = |offset: usize, rows: usize| Matrix { numbers: &qkv[offset..], rows, columns: dim, stride };
    let mut scores = Vec::new();
    for column in (0..hidden).step_by(dim) {
        let keys = part(hidden + column, len);
        let values = part(2 * hidden + column, len);
        for first in (0..len).step_by(QUERY_BLOCK) {
            let queries = part(first * stride + column, QUERY_BLOCK.min(len - first));
            let out = &mut out[first * hidden + column..];
            add_attention(out, hidden, scale, [queries, keys, values], &mut scores);
        }
    }
}

fn quantised() -> Exception {
    Exception::custom("a CPU computes encoders with dequantised weights")
}
