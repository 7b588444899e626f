//! An encoder's layer on a CPU, in f32. Each input attends to itself, so there is neither padding nor a mask.

use mlx_rs::error::Exception;

use super::kernels::{Factor, Kernel, Matrix, add_attention, add_product, numbers};
use super::layer::{Layer, Norm};
use crate::blocks::Linear;
use crate::blocks::linear::Weight;

/// Queries whose scores are in memory at once: 8 MiB with 8,192 keys.
const QUERY_BLOCK: usize = 256;

/// Applies the layer to `[tokens, hidden]`, which are inputs of these lengths.
pub(crate) fn apply(layer: &Layer, x: &mut Vec<f32>, lengths: &[usize]) -> Result<(), Exception> {
    let (hidden, _) = layer.widths();
    let qkv = project(layer.qkv.single().ok_or_else(quantised)?, x, None)?;
    let mut attended = vec![0.0; x.len()];
    let mut first = 0_usize;
    for len in lengths {
        let own = &qkv[3 * first * hidden..3 * (first + len) * hidden];
        attend(layer, own, &mut attended[first * hidden..]);
        first += len;
    }
    let mut mixed = project(&layer.out, &attended, Some(&x[..]))?;
    normalize(&mut mixed, &layer.attention_norm)?;
    let mut inner = project(&layer.up, &mixed, None)?;
    match layer.has_tanh_gelu {
        true => Kernel::GeluTanh.apply(&mut inner),
        false => Kernel::Gelu.apply(&mut inner),
    }
    *x = project(&layer.down, &inner, Some(&mixed[..]))?;
    normalize(x, &layer.mlp_norm)
}

pub(super) fn normalize(x: &mut [f32], norm: &Norm) -> Result<(), Exception> {
    Kernel::LayerNorm(numbers(&norm.weight)?, numbers(&norm.bias)?, norm.eps).apply(x);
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
fn attend(layer: &Layer, qkv: &[f32], out: &mut [f32]) {
    let (hidden, _) = layer.widths();
    let (dim, stride) = (hidden / layer.heads, 3 * hidden);
    let (len, scale) = (qkv.len() / stride, layer.attention_scale());
    let part = |offset: usize, rows: usize| Matrix {
        numbers: &qkv[offset..],
        rows,
        columns: dim,
        stride,
    };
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
