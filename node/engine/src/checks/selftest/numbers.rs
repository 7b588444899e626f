//! Inputs that are the same in every run, and the measure of errors.

use std::slice::ChunksExact;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};

use crate::sampler::draw::{GAMMA, mix};

/// SplitMix64.
#[derive(Default)]
pub(super) struct Random(u64);

impl Random {
    /// A number of up to 32 bits.
    pub(super) fn bits(&mut self, count: u32) -> u32 {
        self.0 = self.0.wrapping_add(GAMMA);
        (mix(self.0) >> (64 - count)) as u32
    }

    /// Multiples of 1/128 from -1 to 1, which bf16 and f16 hold exactly.
    pub(super) fn tensor(&mut self, shape: &[usize]) -> Tensor {
        Tensor::from_fn(shape, |_| f64::from(self.bits(8)) / 128.0 - 1.0)
    }
}

/// Numbers on the host, in row-major order.
pub(super) struct Tensor {
    pub(super) shape: Vec<usize>,
    pub(super) numbers: Vec<f64>,
}

impl Tensor {
    pub(super) fn from_fn(shape: &[usize], number: impl FnMut(usize) -> f64) -> Self {
        Self { shape: shape.to_vec(), numbers: (0..shape.iter().product()).map(number).collect() }
    }

    /// The factor has to be a power of two, so that the numbers stay exact.
    pub(super) fn times(mut self, factor: f64) -> Self {
        self.numbers.iter_mut().for_each(|number| *number *= factor);
        self
    }

    fn width(&self) -> usize {
        self.shape[self.shape.len() - 1]
    }

    /// Vectors along the last axis.
    pub(super) fn rows(&self) -> ChunksExact<'_, f64> {
        self.numbers.chunks_exact(self.width())
    }

    pub(super) fn row(&self, index: usize) -> &[f64] {
        &self.numbers[index * self.width()..][..self.width()]
    }

    pub(super) fn row_mut(&mut self, index: usize) -> &mut [f64] {
        let width = self.width();
        &mut self.numbers[index * width..][..width]
    }

    pub(super) fn array(&self, dtype: Dtype) -> Result<Array, Exception> {
        let numbers = self.numbers.iter().map(|number| *number as f32);
        Array::from_iter(numbers, &dims(&self.shape)).as_dtype(dtype)
    }
}

pub(super) fn dims(shape: &[usize]) -> Vec<i32> {
    shape.iter().map(|dim| *dim as i32).collect()
}

pub(super) fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

pub(super) fn sigmoid(x: f64) -> f64 {
    1.0 / (1.0 + (-x).exp())
}

/// Adds a multiple of `x` to `sum`.
pub(super) fn add_scaled(sum: &mut [f64], factor: f64, x: &[f64]) {
    sum.iter_mut().zip(x).for_each(|(sum, x)| *sum += factor * x);
}

/// Evaluates an array that has to have this shape.
pub(super) fn read(array: &Array, shape: &[usize]) -> Result<Tensor, Exception> {
    if array.shape() != dims(shape) {
        let got = array.shape();
        return Err(Exception::custom(format!("shape {got:?} instead of {shape:?}")));
    }
    let array = array.as_dtype(Dtype::Float32)?.contiguous()?;
    let numbers = array.try_as_slice::<f32>();
    let numbers = numbers.map_err(|error| Exception::custom(error.to_string()))?;
    Ok(Tensor::from_fn(shape, |at| numbers[at].into()))
}

/// Euclidean distance over the length of `expected`. NaN becomes infinite, so that a maximum keeps it.
pub(super) fn relative_error(got: &[f64], expected: &[f64]) -> f64 {
    let square: f64 = got.iter().zip(expected).map(|(a, b)| (a - b).powi(2)).sum();
    let error = (square / dot(expected, expected)).sqrt();
    if error.is_nan() { f64::INFINITY } else { error }
}

/// Largest error of a row, so that one wrong row among many counts in full. The rows of `expected` repeat if it has
/// fewer.
pub(super) fn worst_row(array: &Array, shape: &[usize], expected: &[f64]) -> Result<f64, Exception> {
    let got = read(array, shape)?;
    let rows = got.rows().zip(expected.chunks_exact(got.width()).cycle());
    let errors = rows.map(|(got, expected)| relative_error(got, expected));
    Ok(errors.reduce(f64::max).unwrap_or(f64::INFINITY))
}
