//! Splits the tokens of a group into chunks of one length.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, zeros_dtype};

use crate::runtime::ops;

/// Cuts `[rows, len, heads, width]` into `[count, rows, heads, chunk_len, width]`. The last chunk is filled with zeros,
/// which neither write to a state nor decay it.
pub(super) fn cut(array: &Array, chunk_len: i32) -> Result<Array, Exception> {
    let (rows, len, heads, width) = (array.dim(0), array.dim(1), array.dim(2), array.dim(3));
    let filled = match len % chunk_len {
        0 => array.clone(),
        rest => {
            let zeros = zeros_dtype(&[rows, chunk_len - rest, heads, width], array.dtype())?;
            concatenate(&[array, &zeros], 1)?
        }
    };
    filled.reshape(&[rows, -1, chunk_len, heads, width])?.transpose_axes(&[1, 0, 3, 2, 4])
}

/// The reverse of [`cut`], for `len` tokens.
pub(super) fn join(chunks: &Array, len: i32) -> Result<Array, Exception> {
    let (rows, heads, width) = (chunks.dim(1), chunks.dim(2), chunks.dim(4));
    let filled = chunks.transpose_axes(&[1, 0, 3, 2, 4])?.reshape(&[rows, -1, heads, width])?;
    ops::slice(&filled, &[0, 0, 0, 0], &[rows, len, heads, width])
}

/// A square matrix of zeros, with ones at the rows and columns that `is_one` selects.
pub(super) fn mask(size: i32, is_one: impl Fn(i32, i32) -> bool) -> Array {
    let numbers: Vec<f32> = (0..size * size).map(|at| f32::from(is_one(at / size, at % size))).collect();
    Array::from_slice(&numbers, &[size, size])
}
