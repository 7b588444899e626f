//! Attention over keys and values in 8 bits: affine groups along each head, as MLX packs weights.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, quantize, quantized_matmul};
use pomona_common::machine::selftest::FastPath;
use pomona_store::Packing;
use pomona_store::quantization::Mode;

use crate::blocks::attention::{Attend, Operand, attend, attend_unfused};
use crate::blocks::quantized::{Quantized, products};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

pub(crate) const KV_BITS: u8 = 8;
/// Numbers in each packed `u32`.
pub(crate) const NUMBERS_PER_WORD: i32 = 4;
/// Most queries of a key head that a step of several tokens multiplies with packed values. Each reads all of them, so
/// more queries move fewer bytes by dequantising once.
const MAX_PACKED_QUERIES: i32 = 16;

/// Numbers that share a scale in a head of this width; `None` if MLX has no kernels for it.
pub(crate) fn group_size(dim: i32) -> Option<i32> {
    [64, 32].into_iter().find(|size| dim % size == 0)
}

/// Packed numbers, scales and biases of `[…, dim]`.
pub(crate) fn pack(x: &Array) -> Result<[Array; 3], Exception> {
    let size = group_size(x.dim(-1)).ok_or_else(|| Exception::custom("a head that cannot be quantised"))?;
    quantize(x, size, i32::from(KV_BITS)).map(Into::into)
}

/// Keys or values from arrays like those of [`pack`], each changed by `view`.
pub(crate) fn packed(
    [weight, scales, biases]: [&Array; 3],
    view: impl Fn(&Array) -> Result<Array, Exception>,
) -> Result<Quantized, Exception> {
    Ok(Quantized {
        packing: Packing {
            mode: Mode::Affine,
            group_size: (weight.dim(-1) * NUMBERS_PER_WORD / scales.dim(-1)) as u32,
            bits: KV_BITS.into(),
        },
        weight: view(weight)?,
        scales: view(scales)?,
        biases: Some(view(biases)?),
    })
}

impl Operand for Quantized {
    fn dims(&self) -> [i32; 4] {
        let [rows, heads, seen, words] = self.weight.dims();
        [rows, heads, seen, words * NUMBERS_PER_WORD]
    }

    fn scores(&self, queries: &Array) -> Result<Array, Exception> {
        products::quantized_matmul(queries, self)
    }

    /// Each query is a product of its own: from four rows on, Metal does not split the long axis among its cores.
    fn weighted_sums(&self, weights: &Array) -> Result<Array, Exception> {
        let values = self.map(|array| array.expand_dims(2))?;
        let sums = quantized_matmul(
            weights.expand_dims(3)?,
            &values.weight,
            &values.scales,
            values.biases.as_ref(),
            false,
            self.packing.group_size as i32,
            self.packing.bits as i32,
        )?;
        sums.reshape(&[weights.dim(0), weights.dim(1), weights.dim(2), -1])
    }
}

/// As [`attend`]. Few queries read the packed numbers in place, where the back end can; others get a dequantised copy.
pub(crate) fn attend_quantized(
    input: &Attend<'_, Quantized>,
    scale: f32,
    backend: &Backend,
) -> Result<Array, Exception> {
    let [rows, kv_heads, seen, dim] = input.keys.dims();
    let queries = input.queries.dim(1) / kv_heads * input.len;
    if backend.uses(FastPath::QuantizedAttention) && (input.len == 1 || queries <= MAX_PACKED_QUERIES) {
        let mask = &input.mask.explicit(input.len, seen, backend)?;
        return attend_unfused(&Attend { mask, ..*input }, scale, backend);
    }
    let head_bytes = rows as u64 * seen as u64 * backend.dequantized_bytes(dim as u32);
    let step = (backend.max_dequantized_bytes / head_bytes).clamp(1, kv_heads as u64) as i32;
    let mut parts: Vec<Array> = Vec::new();
    for first in (0..kv_heads).step_by(step as usize) {
        let heads = [first, kv_heads.min(first + step)];
        parts.push(attend_heads(input, heads, parts.last(), scale, backend)?);
    }
    match &parts[..] {
        [all] => Ok(all.clone()),
        parts => concatenate(parts, 1),
    }
}

/// Attends to the key heads from `first` to `end`. They are dequantised once `previous` is computed, and its copy freed.
fn attend_heads(
    input: &Attend<'_, Quantized>,
    [first, end]: [i32; 2],
    previous: Option<&Array>,
    scale: f32,
    backend: &Backend,
) -> Result<Array, Exception> {
    let [rows, kv_heads, seen, dim] = input.keys.dims();
    let group = input.queries.dim(1) / kv_heads;
    let dense = |stored: &Quantized| {
        let mut heads =
            stored.map(|array| ops::slice(array, &[0, first, 0, 0], &[rows, end, seen, array.dim(3)]))?;
        if let Some(previous) = previous {
            heads.weight = ops::after(&heads.weight, previous)?;
        }
        dequantize(&heads, backend)
    };
    let sinks = input.sinks.map(|sinks| ops::slice(sinks, &[first * group], &[end * group]));
    let sinks = sinks.transpose()?;
    let stop = [input.queries.dim(0), end * group, dim];
    let heads = Attend {
        queries: &ops::slice(input.queries, &[0, first * group, 0], &stop)?,
        keys: &dense(input.keys)?,
        values: &dense(input.values)?,
        mask: input.mask,
        sinks: sinks.as_ref(),
        len: input.len,
    };
    attend(&heads, scale, backend)
}

pub(crate) fn dequantize(stored: &Quantized, backend: &Backend) -> Result<Array, Exception> {
    // On a CPU, MLX's own function shifts and joins whole arrays, and takes twice the memory.
    let Some(biases) = stored.biases.as_ref().filter(|_| !backend.is_gpu()) else {
        return products::dequantize(stored);
    };
    let numbers = stored.weight.view::<u8>()?.as_dtype(stored.scales.dtype())?;
    let by_group = [stored.scales.shape(), &[-1]].concat();
    numbers
        .reshape(&by_group)?
        .multiply(stored.scales.expand_dims(-1)?)?
        .add(biases.expand_dims(-1)?)?
        .reshape(&stored.dims())
}
