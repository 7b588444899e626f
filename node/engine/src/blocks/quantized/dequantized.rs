//! Products of a large prefill chunk with weights that are dequantised once. MLX's quantised kernel unpacks each weight
//! again for every tile of tokens.

#[cfg(test)]
mod tests;

use mlx_rs::error::Exception;
use mlx_rs::ops::concatenate;
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_store::DecoderConfig;
use pomona_store::quantization::Mode;

use super::Quantized;
use crate::backend::Backend;
use crate::ops;

/// Writing a weight in 16 bits takes an M4 Pro about a tenth as long as its products with 400 tokens (computed).
const MIN_TOKENS: u32 = 512;
/// With 512 tokens, the largest matrix of a 27B model has 6 parts, each with hundreds of tiles for the GPU.
const TOKEN_BYTES: u64 = 128 << 10;
/// The same for the emulation, whose tiny models have short prompts and little scratch memory.
const EMULATED_MIN_TOKENS: u32 = 32;
const EMULATED_TOKEN_BYTES: u64 = 4 << 10;
/// Parts are whole tiles of Metal's dense product.
const TILE_OUTPUTS: u64 = 64;

/// Whether a model has weights that this variant would dequantise.
pub(crate) fn applies(config: &DecoderConfig, backend: &Backend) -> bool {
    backend.keep_quantized && config.quantization.is_some()
}

/// Fewest tokens of a step for which weights are dequantised.
pub(crate) fn min_tokens(backend: &Backend) -> u32 {
    backend.emulation.map_or(MIN_TOKENS, |_| EMULATED_MIN_TOKENS)
}

/// Temporary bytes of dequantised weights for each token of a step; 0 without the variant.
pub(crate) fn token_bytes(backend: &Backend) -> u64 {
    match backend.keep_quantized && backend.uses(FastPath::DequantizedPrefill) {
        true => backend.emulation.map_or(TOKEN_BYTES, |_| EMULATED_TOKEN_BYTES),
        false => 0,
    }
}

/// `x Wᵀ` for `[tokens, in]`; `None` if the back end leaves this product to MLX's quantised kernel.
pub(crate) fn apply(x: &Array, weight: &Quantized, backend: &Backend) -> Result<Option<Array>, Exception> {
    if x.ndim() != 2 || weight.scales.ndim() != 2 {
        return Ok(None);
    }
    let outputs = weight.scales.dim(0);
    let output_bytes = x.dim(1) as u64 * number_bytes(weight.packing.mode, x.dtype());
    let Some(height) = part_height(x.dim(0) as u32, outputs as u64, output_bytes, backend) else {
        return Ok(None);
    };
    #[cfg(test)]
    crate::timeline::simulated::note_variant(FastPath::DequantizedPrefill);
    let mut products: Vec<Array> = Vec::new();
    for first in (0..outputs).step_by(height as usize) {
        let end = outputs.min(first + height as i32);
        let mut part = weight.map(|array| ops::slice(array, &[first, 0], &[end, array.dim(1)]))?;
        // Weights depend on nothing, so MLX might otherwise dequantise those of many products ahead.
        part.weight = ops::after(&part.weight, products.last().unwrap_or(x))?;
        products.push(x.matmul(part.dense(x.dtype())?.t())?);
    }
    match products.len() {
        1 => Ok(products.pop()),
        _ => concatenate(&products, 1).map(Some),
    }
}

/// Bytes of a weight while it is dequantised. MLX gives small floating-point numbers in bf16 first.
fn number_bytes(mode: Mode, dtype: Dtype) -> u64 {
    let bytes = if dtype == Dtype::Float32 { 4 } else { 2 };
    match mode == Mode::Affine || dtype == Dtype::Bfloat16 {
        true => bytes,
        false => bytes + 2,
    }
}

/// Outputs that are dequantised at once: even parts within the scratch memory that is reserved for these tokens. `None`
/// for a short step, without the variant, or if no tile fits.
fn part_height(tokens: u32, outputs: u64, output_bytes: u64, backend: &Backend) -> Option<u64> {
    let reserved = u64::from(tokens) * token_bytes(backend);
    let bytes = reserved.min(backend.max_dequantized_bytes);
    let most_tiles = bytes.checked_div(TILE_OUTPUTS * output_bytes)?;
    let tiles = outputs.div_ceil(TILE_OUTPUTS);
    if tokens < min_tokens(backend) || most_tiles == 0 || tiles == 0 {
        return None;
    }
    Some(tiles.div_ceil(tiles.div_ceil(most_tiles)) * TILE_OUTPUTS)
}
