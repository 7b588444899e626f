//! Grouped-query attention of rows of equal length over their KV slab.

pub(crate) mod folded;
mod fused;
mod sample;
pub(crate) mod tiled;

use mlx_rs::error::Exception;
use mlx_rs::ops::{broadcast_to, max_axis, maximum, softmax_axis, sum_axis};
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_store::{DecoderConfig, LayerKind};

use crate::blocks::activation::exp;
use crate::blocks::mask::Mask;
use crate::runtime::backend::Backend;

/// In the emulation, attention over more pairs of query and key takes [`long_attention`].
const MAX_FUSED_PAIRS: i32 = 1 << 16;

/// Queries of `rows` rows with `len` tokens each, and the keys they see.
#[derive(Debug)]
pub struct Attend<'a, T = Array> {
    /// `[rows·len, heads, dim]`, rotated.
    pub queries: &'a Array,
    /// `[rows, kv_heads, seen, dim]`.
    pub keys: &'a T,
    /// Has the same shape as `keys`.
    pub values: &'a T,
    /// Hides keys from queries.
    pub mask: &'a Mask,
    /// A score of each head that belongs to no key: heads may look at nothing (Xiao et al., 2023).
    pub sinks: Option<&'a Array>,
    /// Number of query tokens in each row.
    pub len: i32,
}

/// Heads of an attention layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Heads {
    queries: i32,
    keys: i32,
    dim: i32,
}

impl Heads {
    fn of_layers(config: &DecoderConfig) -> impl Iterator<Item = Self> {
        let has_heads = |layer: &u32| {
            let kind = config.layer_kind(*layer);
            matches!(kind, LayerKind::FullAttention | LayerKind::WindowAttention(_))
        };
        (0..config.num_hidden_layers).filter(has_heads).map(|layer| {
            let kept = config.keys_and_values(layer);
            Self { queries: config.query_heads(layer) as i32, keys: kept.heads as i32, dim: kept.dim as i32 }
        })
    }
}

impl Attend<'_> {
    fn heads(&self) -> Heads {
        Heads { queries: self.queries.dim(1), keys: self.keys.dim(1), dim: self.keys.dim(3) }
    }
}

/// Keys or values in a form that products can read.
pub(crate) trait Operand {
    /// `[rows, kv_heads, seen, dim]`.
    fn dims(&self) -> [i32; 4];
    /// Multiplies queries `[rows, kv_heads, n, dim]` with these keys.
    fn scores(&self, queries: &Array) -> Result<Array, Exception>;
    /// Multiplies weights `[rows, kv_heads, n, seen]` with these values.
    fn weighted_sums(&self, weights: &Array) -> Result<Array, Exception>;
}

impl Operand for Array {
    fn dims(&self) -> [i32; 4] {
        [0, 1, 2, 3].map(|axis| self.dim(axis))
    }

    fn scores(&self, queries: &Array) -> Result<Array, Exception> {
        queries.matmul(self.swap_axes(-1, -2)?)
    }

    fn weighted_sums(&self, weights: &Array) -> Result<Array, Exception> {
        weights.matmul(self)
    }
}

/// Gives `[rows·len, heads·dim]`.
///
/// # Errors
/// MLX refuses the shapes.
pub fn attend(input: &Attend<'_>, scale: f32, backend: &Backend) -> Result<Array, Exception> {
    let [rows, kv_heads, seen, dim] = input.keys.dims();
    let (heads, len) = (input.queries.dim(1), input.len);
    let is_short_prompt =
        len > 1 && len * seen <= backend.small_attention && matches!(input.mask, Mask::Scores(_));
    if !backend.fuses_attention(len) || is_short_prompt {
        return attend_unfused(input, scale, backend);
    }
    // Sinks would take further copies of the scores, in f32.
    if heads > kv_heads && input.sinks.is_none() && backend.leaves_tiles_unfilled(dim as u32, len as u32) {
        let mask = &input.mask.explicit(len, seen, backend)?;
        return attend_unfused(&Attend { mask, ..*input }, scale, backend);
    }
    if backend.emulation.is_some() && len * seen > MAX_FUSED_PAIRS {
        return long_attention(input, scale, backend);
    }
    let queries = input.queries.reshape(&[rows, len, heads, dim])?;
    let queries = backend.widen(&queries.transpose_axes(&[0, 2, 1, 3])?)?;
    let (keys, values) = (backend.widen(input.keys)?, backend.widen(input.values)?);
    let is_forced = backend.forces_step(dim as u32, len as u32) && backend.is_on_gpu();
    fused::fused_attention([&queries, &keys, &values], scale, input.mask, input.sinks, is_forced)?
        .as_dtype(input.queries.dtype())?
        .transpose_axes(&[0, 2, 1, 3])?
        .reshape(&[rows * len, heads * dim])
}

/// As [`attend`], for a decoder's step over views of its slab. Several tokens may take a variant of the tuner.
pub(crate) fn attend_step(input: &Attend<'_>, scale: f32, backend: &Backend) -> Result<Array, Exception> {
    if backend.uses(FastPath::AttentionKernel) && tiled::covers(input) {
        return tiled::attend(input, scale, backend);
    }
    if backend.uses(FastPath::FoldedAttention) && folded::covers(input, backend) {
        #[cfg(test)]
        crate::runtime::timeline::simulated::note_variant(FastPath::FoldedAttention);
        return folded::attend(input, scale, backend);
    }
    attend(input, scale, backend)
}

/// As [`attend`], by two products. It does not take [`Mask::Causal`], but values of another width than keys.
///
/// The query heads that share a key head become rows of one product: a third to an eighth of the BLAS calls of the
/// generic path, which is most of what attention costs on CPUs.
pub(crate) fn attend_unfused<T: Operand>(
    input: &Attend<'_, T>,
    scale: f32,
    backend: &Backend,
) -> Result<Array, Exception> {
    let [rows, kv_heads, seen, dim] = input.keys.dims();
    let (heads, len) = (input.queries.dim(1), input.len);
    let group = heads / kv_heads;
    // MLX widens everything after a product with a wider scalar.
    let scale = Array::from_f32(scale).as_dtype(input.queries.dtype())?;
    let queries = input
        .queries
        .multiply(scale)?
        .reshape(&[rows, len, kv_heads, group, dim])?
        .transpose_axes(&[0, 2, 3, 1, 4])?
        .reshape(&[rows, kv_heads, group * len, dim])?;
    let dtype = queries.dtype();
    let weighted_sums =
        |weights: &Array| input.values.weighted_sums(&backend.widen(weights)?)?.as_dtype(dtype);
    let mut scores = input.keys.scores(&backend.widen(&queries)?)?.as_dtype(dtype)?;
    if let Mask::Scores(mask) = input.mask {
        // The mask has one row a token; group and token share an axis, the token inner.
        scores = scores.reshape(&[rows, kv_heads * group, len, seen])?.add(mask)?.reshape(&[
            rows,
            kv_heads,
            group * len,
            seen,
        ])?;
    }
    let sinks = input.sinks.map(|sinks| {
        let by_group = sinks.reshape(&[1, kv_heads, group, 1])?;
        broadcast_to(&by_group, &[1, kv_heads, group, len])?.reshape(&[1, kv_heads, group * len, 1])
    });
    let attended = match sinks.transpose()? {
        None if backend.is_gpu() => weighted_sums(&softmax_axis(&scores, -1, true)?)?,
        // Divided last: values have fewer numbers than scores.
        None => {
            let weights = exp(&scores.subtract(max_axis(&scores, -1, true)?)?)?;
            let sums = weighted_sums(&weights)?;
            sums.divide(sum_axis(&weights, -1, true)?)?
        }
        // Sums of many small numbers need more than 16 bits.
        Some(sinks) => {
            let (scores, sinks) = (scores.as_dtype(Dtype::Float32)?, sinks.as_dtype(Dtype::Float32)?);
            let highest = maximum(max_axis(&scores, -1, true)?, &sinks)?;
            let weights = exp(&scores.subtract(&highest)?)?;
            let all = sum_axis(&weights, -1, true)?.add(sinks.subtract(highest)?.exp()?)?;
            let weights = weights.divide(all)?.as_dtype(dtype)?;
            weighted_sums(&weights)?
        }
    };
    attended
        .reshape(&[rows, kv_heads, group, len, -1])?
        .transpose_axes(&[0, 3, 1, 2, 4])?
        .reshape(&[rows * len, -1])
}

/// Stands in for Metal's fused kernel, at three times the speed of MLX's own on a CPU.
fn long_attention(input: &Attend<'_>, scale: f32, backend: &Backend) -> Result<Array, Exception> {
    let cpu = Backend { name: "cpu", dtype: Dtype::Float32, ..backend.clone() };
    let wide = Attend {
        queries: &backend.widen(input.queries)?,
        mask: &input.mask.explicit(input.len, input.keys.dim(2), &cpu)?,
        ..*input
    };
    attend_unfused(&wide, scale, &cpu)?.as_dtype(input.queries.dtype())
}

#[cfg(test)]
mod tests {
    use mlx_rs::ops::ones_dtype;

    use super::*;
    use crate::blocks::mask::causal_mask;

    #[test]
    fn attention_keeps_the_precision_of_its_queries() {
        let backend = Backend::gpu("cuda");
        let of = |shape: &[i32]| ones_dtype(shape, backend.dtype).expect("array");
        for (starts, len) in [([4, 4], 1), ([2, 4], 1), ([1, 1], 4), ([0, 1], 4)] {
            let mask = causal_mask(&starts, len, 0..5, None, &backend).expect("mask");
            let input = Attend {
                queries: &of(&[2 * len, 4, 8]),
                keys: &of(&[2, 2, 5, 8]),
                values: &of(&[2, 2, 5, 8]),
                mask: &mask,
                sinks: None,
                len,
            };
            let attended = attend(&input, 0.5, &backend).expect("attention");
            assert_eq!(attended.dtype(), Dtype::Bfloat16, "{starts:?}, {len}");
            assert_eq!(attended.shape(), [2 * len, 32]);
        }
    }

    /// 2,000 equal scores and a sink like them: the mean of the values, but for one part of 2,001.
    #[test]
    fn attention_sinks_work_in_every_dtype() -> Result<(), Exception> {
        let seen = 2000;
        for backend in [Backend::gpu("metal"), Backend::gpu("cuda"), Backend::detect()] {
            let of = |shape: &[i32]| ones_dtype(shape, backend.dtype);
            for small_attention in [0, i32::MAX] {
                let backend = Backend { small_attention, ..backend.clone() };
                let input = Attend {
                    queries: &of(&[2, 4, 8])?.multiply(Array::from_f32(0.0).as_dtype(backend.dtype)?)?,
                    keys: &of(&[1, 2, seen, 8])?,
                    values: &of(&[1, 2, seen, 8])?,
                    mask: &causal_mask(&[seen as u32], 2, 0..seen, None, &backend)?,
                    sinks: Some(&of(&[4])?.multiply(Array::from_f32(0.0).as_dtype(backend.dtype)?)?),
                    len: 2,
                };
                let attended = attend(&input, 1.0, &backend)?.as_dtype(Dtype::Float32)?;
                let share = attended.mean(None)?.item_exact::<f32>();
                assert!((share - 0.9995).abs() < 0.005, "{} {small_attention}: {share}", backend.name);
            }
        }
        Ok(())
    }
}
