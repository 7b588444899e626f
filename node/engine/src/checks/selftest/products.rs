//! Matrix products and embeddings in every format.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;

use super::numbers::{Random, Tensor, dot, worst_row};
use super::weights::{self, Format, MXFP4, affine, matrix};
use super::{Case, Size};
use crate::blocks::linear::Weight;
use crate::blocks::quantized::product_kernel;
use crate::blocks::{Embedding, Linear};
use crate::runtime::backend::Backend;
use crate::runtime::{kernel, ops};

/// Rows, outputs and inputs. On Metal they reach `qmv_fast`, `qmv` or `qmv_wide`, `qmm_splitk`, and `qmm` or `qmm_nax`.
const SHAPES: [([usize; 3], Size); 4] = [
    ([1, 128, 512], Size::Short),
    ([5, 72, 384], Size::Medium),
    ([40, 128, 512], Size::Short),
    ([290, 896, 128], Size::Large),
];
/// A step with drafts, large enough for `qmv_mma` or `qmv_nax`.
const DRAFTS_SHAPE: [usize; 3] = [8, 2048, 1024];
/// For our kernel: one tile of rows and two, with a last threadgroup that is not full.
const KERNEL_SHAPES: [[usize; 3]; 2] = [[5, 72, 640], [13, 41, 384]];
/// Input rows repeat after so many, which keeps the reference quick. No kernel's tile is a multiple of it.
const DISTINCT_ROWS: usize = 13;

pub(super) fn cases() -> Vec<Case> {
    let mut cases = vec![Case::new("error/refused shapes", Size::Short, &[], refusals)];
    for format in weights::formats() {
        let name = weights::name(format);
        let least = Size::short_if([None, affine(4, 64), MXFP4].contains(&format));
        let of_drafts = [affine(4, 64), MXFP4].contains(&format).then_some((DRAFTS_SHAPE, Size::Large));
        for (shape @ [rows, out, input], size) in SHAPES.into_iter().chain(of_drafts) {
            let name = format!("product/{name}, {rows}x{input} by {input}x{out}");
            let measure = move |backend: &Backend| product(format, shape, as_layer, backend);
            cases.push(Case::new(name, size.max(least), &[], measure));
        }
        let measure = move |backend: &Backend| embedding(format, backend);
        cases.push(Case::new(format!("embedding/{name}"), least, &[], measure));
    }
    cases
}

/// Runs each variant that the back end offers, although a model uses it only after it has won a trial.
pub(super) fn variant_cases(backend: &Backend) -> Vec<Case> {
    let mut cases = Vec::new();
    if backend.offers(FastPath::ProductKernel) {
        let of_bits = |bits| [32, 64, 128].map(|group_size| affine(bits, group_size));
        for format in [4, 8].into_iter().flat_map(of_bits) {
            cases.extend(KERNEL_SHAPES.map(|shape| kernel_case(format, shape)));
        }
    }
    cases
}

fn kernel_case(format: Format, shape @ [rows, ..]: [usize; 3]) -> Case {
    let measure = move |backend: &Backend| product(format, shape, by_kernel, backend);
    let name = format!("product/kernel, {}, {rows} rows", weights::name(format));
    let size = Size::short_if(format == affine(4, 64));
    Case::new(name, size, &[FastPath::ProductKernel], measure)
}

fn as_layer(x: &Array, weight: Weight, backend: &Backend) -> Result<Array, Exception> {
    Linear::new(weight, None).apply(x, backend)
}

/// Without the kernel's own check, whose fallback would hide a fault.
fn by_kernel(x: &Array, weight: Weight, backend: &Backend) -> Result<Array, Exception> {
    match weight {
        Weight::Quantized(weight) if backend.offers(FastPath::ProductKernel) => {
            let kernel = kernel::open(product_kernel::SOURCE, backend)?;
            product_kernel::run(kernel.as_ref(), x, &weight)
        }
        weight => as_layer(x, weight, backend),
    }
}

fn product(
    format: Format,
    [rows, out, input]: [usize; 3],
    multiply: fn(&Array, Weight, &Backend) -> Result<Array, Exception>,
    backend: &Backend,
) -> Result<f64, Exception> {
    let mut random = Random::default();
    let (weight, values) = matrix(&mut random, format, [out, input], backend)?;
    let distinct = random.tensor(&[rows.min(DISTINCT_ROWS), input]);
    let x = Tensor::from_fn(&[rows, input], |at| distinct.numbers[at % distinct.numbers.len()]);
    let y = multiply(&x.array(backend.dtype)?, weight, backend)?;
    let mut expected = Vec::new();
    for x in distinct.rows() {
        expected.extend(values.rows().map(|weights| dot(x, weights)));
    }
    worst_row(&y, &[rows, out], &expected)
}

fn embedding(format: Format, backend: &Backend) -> Result<f64, Exception> {
    let (weight, values) = matrix(&mut Random::default(), format, [16, 256], backend)?;
    let (ids, dtype) = ([15u32, 0, 7, 7], backend.dtype);
    let rows = Embedding { weight, dtype }.lookup(&Array::from_slice(&ids, &[4]))?;
    worst_row(&rows, &[4, 256], &ids.map(|id| values.row(id as usize)).concat())
}

/// MLX throws C++ exceptions. They have to come back as errors, through mlx-rs and through our own calls.
fn refusals(backend: &Backend) -> Result<f64, Exception> {
    let x = Random::default().tensor(&[2, 3]).array(backend.dtype)?;
    match (x.matmul(&x), ops::bitwise_xor(&x, &x.t())) {
        (Err(_), Err(_)) => Ok(0.0),
        _ => Err(Exception::custom("shapes that do not match were accepted")),
    }
}
