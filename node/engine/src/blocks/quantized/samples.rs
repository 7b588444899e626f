//! Pseudo-random inputs for checks of products, the same in every run.

use mlx_rs::error::Exception;
use mlx_rs::ops::quantize;
use mlx_rs::{Array, Dtype};
use pomona_store::Packing;

use super::Quantized;
use crate::sampler::draw::{GAMMA, mix};

/// Numbers from -1 to 1. Each shape has its own.
pub(super) fn numbers(shape @ [rows, columns]: [i32; 2], dtype: Dtype) -> Result<Array, Exception> {
    let mut state = ((rows as u64) << 32) + columns as u64;
    let next = || {
        state = state.wrapping_add(GAMMA);
        (mix(state) >> 48) as f32 / 32_768.0 - 1.0
    };
    let numbers: Vec<f32> = std::iter::repeat_with(next).take((rows * columns) as usize).collect();
    Array::from_slice(&numbers, &shape).as_dtype(dtype)
}

/// An affine matrix `[out, in]`. Its groups differ in size, so that a scale of the wrong group shows.
pub(super) fn matrix(shape: [i32; 2], packing: Packing, dtype: Dtype) -> Result<Quantized, Exception> {
    let group_size = packing.group_size as i32;
    let groups = shape[0] * shape[1] / group_size;
    let sizes = numbers([groups, 1], Dtype::Float32)?;
    let dense = numbers([groups, group_size], Dtype::Float32)?.multiply(sizes)?;
    let (weight, scales, biases) = quantize(dense.reshape(&shape)?, group_size, packing.bits as i32)?;
    let quantized = Quantized { weight, scales, biases: Some(biases), packing };
    quantized.with_scales_in(dtype)
}
