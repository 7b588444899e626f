//! Numerical routines of vision towers on a CPU: BLAS products, and loops that the compiler vectorises.
#![expect(unsafe_code, reason = "calls into BLAS, and selects AVX2 at run time")]

use std::ffi::c_int;

use mlx_rs::Array;
use mlx_rs::error::Exception;

const ROW_MAJOR: c_int = 101;
const NO_TRANSPOSE: c_int = 111;
const TRANSPOSE: c_int = 112;
/// Independent partial results of a reduction. With one, the order of additions would forbid vector instructions.
const LANES: usize = 16;

// On Linux the function comes with MLX, from `xtask/mlx/shim.c`.
#[cfg_attr(target_os = "macos", link(name = "Accelerate", kind = "framework"))]
unsafe extern "C" {
    fn cblas_sgemm(
        order: c_int,
        transpose_a: c_int,
        transpose_b: c_int,
        m: c_int,
        n: c_int,
        k: c_int,
        alpha: f32,
        a: *const f32,
        a_stride: c_int,
        b: *const f32,
        b_stride: c_int,
        beta: f32,
        c: *mut f32,
        c_stride: c_int,
    );
}

/// A row-major matrix, or some columns of one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Matrix<'a> {
    pub(super) numbers: &'a [f32],
    pub(super) rows: usize,
    pub(super) columns: usize,
    /// Distance between the starts of two rows.
    pub(super) stride: usize,
}

impl<'a> Matrix<'a> {
    fn dense(numbers: &'a [f32], columns: usize) -> Self {
        Self { numbers, rows: numbers.len() / columns, columns, stride: columns }
    }

    fn is_within_bounds(self) -> bool {
        let sizes = [self.rows, self.columns, self.stride];
        sizes.iter().all(|size| (1..=c_int::MAX as usize).contains(size))
            && self.columns <= self.stride
            && (self.rows - 1) * self.stride + self.columns <= self.numbers.len()
    }
}

/// The second factor of a product.
#[derive(Debug, Clone, Copy)]
enum Factor<'a> {
    Plain(Matrix<'a>),
    Transposed(Matrix<'a>),
}

/// `out += scale · a · b`; the rows of `out` are `stride` apart.
fn add_product(out: &mut [f32], stride: usize, scale: f32, a: Matrix<'_>, b: Factor<'_>) {
    let (b, transpose, inner, columns) = match b {
        Factor::Plain(b) => (b, NO_TRANSPOSE, b.rows, b.columns),
        Factor::Transposed(b) => (b, TRANSPOSE, b.columns, b.rows),
    };
    let result = Matrix { numbers: &*out, rows: a.rows, columns, stride };
    assert!(
        inner == a.columns && [a, b, result].into_iter().all(Matrix::is_within_bounds),
        "the shapes of a product fit"
    );
    // SAFETY: all three matrices lie within their slices, and `out` is borrowed exclusively.
    unsafe {
        cblas_sgemm(
            ROW_MAJOR,
            NO_TRANSPOSE,
            transpose,
            a.rows as c_int,
            columns as c_int,
            inner as c_int,
            scale,
            a.numbers.as_ptr(),
            a.stride as c_int,
            b.numbers.as_ptr(),
            b.stride as c_int,
            1.0,
            out.as_mut_ptr(),
            stride as c_int,
        );
    }
}

/// Adds the attention of one head to `out`, whose rows are `stride` apart. `scores` is scratch.
pub(super) fn add_attention(
    out: &mut [f32],
    stride: usize,
    scale: f32,
    [queries, keys, values]: [Matrix<'_>; 3],
    scores: &mut Vec<f32>,
) {
    let seen = keys.rows;
    scores.clear();
    scores.resize(queries.rows * seen, 0.0);
    add_product(scores, seen, scale, queries, Factor::Transposed(keys));
    Kernel::Softmax(seen).apply(scores);
    add_product(out, stride, 1.0, Matrix::dense(scores, seen), Factor::Plain(values));
}

/// The numbers of a contiguous array in f32.
pub(super) fn numbers(array: &Array) -> Result<&[f32], Exception> {
    let numbers = array.try_as_slice();
    numbers.map_err(|error| Exception::custom(error.to_string()))
}

/// An operation in place.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kernel<'a> {
    /// GELU with the error function.
    Gelu,
    /// GELU's tanh approximation.
    GeluTanh,
    /// Softmax of each row of this width.
    Softmax(usize),
    /// Layer normalisation of each row, with weights, biases and epsilon.
    LayerNorm(&'a [f32], &'a [f32], f32),
}

impl Kernel<'_> {
    pub(super) fn apply(self, numbers: &mut [f32]) {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx2") {
            // SAFETY: the processor has AVX2.
            return unsafe { self.run_with_avx2(numbers) };
        }
        self.run(numbers);
    }

    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx2")]
    fn run_with_avx2(self, numbers: &mut [f32]) {
        self.run(numbers);
    }

    /// Inlined with all that it calls, so that it is compiled once more for AVX2.
    #[inline(always)]
    fn run(self, numbers: &mut [f32]) {
        match self {
            Self::Gelu => {
                for x in numbers {
                    *x = gelu(*x);
                }
            }
            Self::GeluTanh => {
                for x in numbers {
                    *x /= 1.0 + exp(-1.595_769 * *x * (1.0 + 0.044_715 * *x * *x));
                }
            }
            Self::Softmax(width) => {
                for row in numbers.chunks_exact_mut(width) {
                    softmax(row);
                }
            }
            Self::LayerNorm(weights, biases, eps) => {
                for row in numbers.chunks_exact_mut(weights.len()) {
                    layer_norm(row, weights, biases, eps);
                }
            }
        }
    }
}

/// e to the power of `x`, which is clamped to ±80. The relative error is below 5e-7.
#[inline(always)]
fn exp(x: f32) -> f32 {
    // Adding 1.5 · 2²³ rounds to an integer, which then is in the lowest bits.
    const ROUNDER: f32 = 12_582_912.0;
    // ln 2 in two parts, of which the first has exact multiples.
    const LN_2: [f32; 2] = [355.0 / 512.0, -2.121_944_4e-4];
    let x = x.clamp(-80.0, 80.0);
    let shifted = x * std::f32::consts::LOG2_E + ROUNDER;
    let twos = shifted - ROUNDER;
    let r = x - twos * LN_2[0] - twos * LN_2[1];
    let tail = 1.0 / 6.0 + r * (1.0 / 24.0 + r * (1.0 / 120.0 + r * (1.0 / 720.0)));
    let power_of_two = f32::from_bits(shifted.to_bits().wrapping_add(127) << 23);
    (1.0 + r * (1.0 + r * (0.5 + r * tail))) * power_of_two
}

/// With the error function of Abramowitz and Stegun, formula 7.1.26, which is exact to 1.5e-7.
#[inline(always)]
fn gelu(x: f32) -> f32 {
    // Beyond 6 the tail is nothing in f32, and would end in subnormal numbers, which are slow.
    let z = (x.abs() * std::f32::consts::FRAC_1_SQRT_2).min(6.0);
    let t = 1.0 / (1.0 + 0.327_591_1 * z);
    let series = 0.254_829_6 + t * (-0.284_496_72 + t * (1.421_413_8 + t * (-1.453_152_1 + t * 1.061_405_4)));
    0.5 * (x + x.abs() * (1.0 - t * series * exp(-z * z)))
}

/// Folds the numbers in [`LANES`] independent parts.
#[inline(always)]
fn fold_lanes(numbers: &[f32], start: f32, step: impl Fn(f32, f32) -> f32) -> [f32; LANES] {
    let mut lanes = [start; LANES];
    let (chunks, rest) = numbers.as_chunks::<LANES>();
    for chunk in chunks {
        for (lane, x) in lanes.iter_mut().zip(chunk) {
            *lane = step(*lane, *x);
        }
    }
    for (lane, x) in lanes.iter_mut().zip(rest) {
        *lane = step(*lane, *x);
    }
    lanes
}

#[inline(always)]
fn sum_of(numbers: &[f32], term: impl Fn(f32) -> f32) -> f32 {
    fold_lanes(numbers, 0.0, |sum, x| sum + term(x)).iter().sum()
}

#[inline(always)]
fn softmax(row: &mut [f32]) {
    // Smaller weights would give subnormal products, which are slow.
    const LEAST_EXPONENT: f32 = -40.0;
    let larger = |a: f32, b: f32| if b > a { b } else { a };
    let highest = fold_lanes(row, f32::MIN, larger).into_iter().fold(f32::MIN, larger);
    for x in row.iter_mut() {
        *x = exp(larger(*x - highest, LEAST_EXPONENT));
    }
    let factor = 1.0 / sum_of(row, |x| x);
    for x in row {
        *x *= factor;
    }
}

#[inline(always)]
fn layer_norm(row: &mut [f32], weights: &[f32], biases: &[f32], eps: f32) {
    let count = row.len() as f32;
    let mean = sum_of(row, |x| x) / count;
    let variance = sum_of(row, |x| (x - mean) * (x - mean)) / count;
    let factor = 1.0 / (variance + eps).sqrt();
    for ((x, weight), bias) in row.iter_mut().zip(weights).zip(biases) {
        *x = (*x - mean) * factor * weight + bias;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exponential_is_accurate_over_its_range() {
        for x in (-8000..=8000).map(|hundredths| hundredths as f32 / 100.0) {
            let error = f64::from(exp(x)) / f64::from(x).exp() - 1.0;
            assert!(error.abs() < 5e-7, "{x}: {error}");
        }
    }

    #[test]
    fn both_forms_of_gelu_match_known_values() {
        for (kernel, expected) in [
            (Kernel::Gelu, [0.0, -0.004_05, -0.158_655, 0.0, 1.954_5, 1e4]),
            (Kernel::GeluTanh, [0.0, -0.003_637, -0.158_808, 0.0, 1.954_598, 1e4]),
        ] {
            let mut numbers = [-1e4, -3.0, -1.0, 0.0, 2.0, 1e4];
            kernel.apply(&mut numbers);
            for (got, want) in numbers.into_iter().zip(expected) {
                assert!((got - want).abs() < 2e-6, "{kernel:?}: {got} is not {want}");
            }
        }
    }

    #[test]
    fn softmax_handles_scores_that_are_far_apart() {
        let mut rows = [1000.0, -1000.0, 1000.0, -500.0, -500.0, -900.0];
        Kernel::Softmax(3).apply(&mut rows);
        for (got, want) in rows.into_iter().zip([0.5, 0.0, 0.5, 0.5, 0.5, 0.0]) {
            assert!((got - want).abs() < 1e-6, "{rows:?}");
        }
    }
}
