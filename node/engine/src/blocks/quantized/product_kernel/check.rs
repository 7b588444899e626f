//! Compares the kernel with MLX's product in f32. No length is a template argument, so a small matrix launches the same
//! pipelines as a model does.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::Packing;

use crate::blocks::quantized::{Quantized, products, samples};
use crate::runtime::kernel::Launcher;
use crate::runtime::row_error::{require_within, worst_row};

/// The edges of one tile of rows and of two, which are a pipeline each.
const ROW_COUNTS: [i32; 4] = [5, 8, 9, 16];
/// Two threadgroups and a part of a third, whose SIMD groups get unequal shares of the inputs.
const OUTPUTS: i32 = 75;
const GROUPS: i32 = 9;
/// Largest relative error of a row: a few roundings of bf16.
const TOLERANCE: f32 = 0.01;

pub(super) fn compare(kernel: &dyn Launcher, dtype: Dtype, packing: Packing) -> Result<(), Exception> {
    let inputs = GROUPS * packing.group_size as i32;
    let weight = samples::matrix([OUTPUTS, inputs], packing, dtype)?;
    for rows in ROW_COUNTS {
        let x = samples::numbers([rows, inputs], dtype)?;
        let error = worst_row(&super::run(kernel, &x, &weight)?, &reference(&x, &weight)?)?;
        require_within(error, TOLERANCE, format_args!("a product of {rows} rows"))?;
    }
    Ok(())
}

fn reference(x: &Array, weight: &Quantized) -> Result<Array, Exception> {
    let weight = weight.clone().with_scales_in(Dtype::Float32)?;
    products::quantized_matmul(&x.as_dtype(Dtype::Float32)?, &weight)
}
