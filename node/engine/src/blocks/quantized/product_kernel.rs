//! Our Metal kernel for quantised products of a few rows: steps with drafts, and batches.
//!
//! For so few rows MLX multiplies without 8x8 matrices, or fills a tile of 32 rows. This kernel loads each weight once,
//! and unpacks it straight into such a matrix.

mod check;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_store::quantization::Mode;
use pomona_store::{DecoderConfig, Packing};

use super::Quantized;
use crate::runtime::backend::Backend;
use crate::runtime::kernel::{self, Launch, Launcher, Source};
#[cfg(test)]
pub(crate) use tests::emulated_case;

pub(crate) const SOURCE: Source = Source {
    name: c"pomona_quantized_product",
    inputs: &[c"x", c"weight", c"scales", c"biases"],
    outputs: &[c"y"],
    header: "",
    body: include_str!("product_kernel/product.metal"),
    is_strided: false,
};
/// With fewer rows MLX's own kernel is as fast, and more would need more registers.
pub(crate) const ROWS: RangeInclusive<i32> = 5..=16;
/// Lanes of a SIMD group, and outputs of a threadgroup.
const LANES: i32 = 32;
/// SIMD groups that share the inputs. At most 128 threads: an M2 may refuse large groups.
const SIMD_GROUPS: i32 = 4;
/// Edge of Metal's matrices. So many outputs also keep every input out of the `constant` address space, for which MLX
/// would compile a kernel that was not checked.
const TILE: i32 = 8;

/// The type and the packing that a kernel is compiled for.
type Instance = (Dtype, Packing);
/// A kernel that passed its check, or the reason why it did not.
type Verdict = Result<Rc<dyn Launcher>, String>;

thread_local! {
    // Models share them. There are at most 18: three types in six packings.
    static VERDICTS: RefCell<Vec<(Instance, Verdict)>> = const { RefCell::new(Vec::new()) };
}

/// Whether a model has weights that the kernel covers.
pub(crate) fn applies(config: &DecoderConfig, backend: &Backend) -> bool {
    backend.keep_quantized && !packings(config).is_empty()
}

/// The check at load: compiles and launches the kernel for each packing of a model, and compares it with MLX's product.
/// A packing that fails takes MLX's path from then on.
pub(crate) fn check(config: &DecoderConfig, backend: &Backend) -> Result<(), String> {
    check_packings(&open(backend), config, backend.dtype)
}

/// `x Wᵀ` for `[rows, in]`; `None` if the back end leaves this product to MLX.
pub(crate) fn apply(x: &Array, weight: &Quantized, backend: &Backend) -> Result<Option<Array>, Exception> {
    if !backend.uses(FastPath::ProductKernel) || !covers(x, weight) {
        return Ok(None);
    }
    let instance = (x.dtype(), weight.packing);
    // An MTP head may have a packing that the model's configuration does not name.
    let verdict = recorded(instance).unwrap_or_else(|| {
        judge(&open(backend), instance)
            .inspect_err(|reason| tracing::warn!(%reason, "product kernel failed its check, using MLX's"))
    });
    verdict.ok().map(|kernel| run(kernel.as_ref(), x, weight)).transpose()
}

/// Launches `kernel`, checked or not, on a product that it covers.
pub(crate) fn run(kernel: &dyn Launcher, x: &Array, weight: &Quantized) -> Result<Array, Exception> {
    let Some(biases) = weight.biases.as_ref().filter(|_| covers(x, weight)) else {
        return Err(Exception::custom("the product kernel does not cover this product"));
    };
    let (rows, outputs) = (x.dim(0), weight.scales.dim(0));
    let threads = LANES * SIMD_GROUPS;
    let mut results = kernel.apply(&Launch {
        inputs: &[x, &weight.weight, &weight.scales, biases],
        outputs: &[(&[rows, outputs], x.dtype())],
        dtype: x.dtype(),
        constants: &[
            (c"BITS", weight.packing.bits as i32),
            (c"GROUP", weight.packing.group_size as i32),
            (c"ROW_TILES", (rows + TILE - 1) / TILE),
            (c"SIMD_GROUPS", SIMD_GROUPS),
        ],
        grid: [threads * ((outputs + LANES - 1) / LANES), 1, 1],
        group: [threads, 1, 1],
    })?;
    let y = results.pop();
    y.ok_or_else(|| Exception::custom("the product kernel has one output"))
}

fn covers_packing(packing: Packing) -> bool {
    packing.mode == Mode::Affine
        && matches!(packing.bits, 4 | 8)
        && matches!(packing.group_size, 32 | 64 | 128)
}

/// The kernel trusts these shapes. Those that do not match are left to MLX, which refuses them.
fn covers(x: &Array, weight: &Quantized) -> bool {
    let (&[rows, inputs], &[outputs, groups]) = (x.shape(), weight.scales.shape()) else {
        return false;
    };
    let is_like_scales = |array: &Array| array.dtype() == x.dtype() && array.shape() == [outputs, groups];
    ROWS.contains(&rows)
        && covers_packing(weight.packing)
        && matches!(x.dtype(), Dtype::Bfloat16 | Dtype::Float16 | Dtype::Float32)
        && outputs >= TILE
        && groups > 0
        && inputs == groups * weight.packing.group_size as i32
        && weight.weight.dtype() == Dtype::Uint32
        && weight.weight.shape() == [outputs, inputs / 32 * weight.packing.bits as i32]
        // Its offsets have 32 bits.
        && i32::try_from(weight.weight.size()).is_ok()
        && is_like_scales(&weight.scales)
        && weight.biases.as_ref().is_some_and(is_like_scales)
}

/// The packings of a model that the kernel covers, each once.
fn packings(config: &DecoderConfig) -> Vec<Packing> {
    let Some(quantization) = &config.quantization else {
        return Vec::new();
    };
    let named = quantization.overrides.values().flatten().copied();
    let all = named.chain([quantization.default]);
    let mut packings: Vec<Packing> = all.filter(|packing| covers_packing(*packing)).collect();
    packings.sort_by_key(|packing| (packing.bits, packing.group_size));
    packings.dedup();
    packings
}

fn open(backend: &Backend) -> Verdict {
    kernel::open(SOURCE, backend).map_err(|error| error.what().to_owned())
}

fn check_packings(unchecked: &Verdict, config: &DecoderConfig, dtype: Dtype) -> Result<(), String> {
    let mut packings = packings(config).into_iter();
    packings.try_for_each(|packing| judge(unchecked, (dtype, packing)).map(drop))
}

fn recorded(instance: Instance) -> Option<Verdict> {
    VERDICTS.with_borrow(|verdicts| {
        let found = verdicts.iter().find(|(its, _)| *its == instance);
        found.map(|(_, verdict)| verdict.clone())
    })
}

/// Checks an instance, and records the verdict.
fn judge(unchecked: &Verdict, instance: Instance) -> Verdict {
    let (dtype, packing) = instance;
    let verdict = unchecked.clone().and_then(|kernel| {
        check::compare(kernel.as_ref(), dtype, packing).map_err(|error| {
            let Packing { bits, group_size, .. } = packing;
            format!("{bits} bits in groups of {group_size}: {}", error.what())
        })?;
        Ok(kernel)
    });
    VERDICTS.with_borrow_mut(|verdicts| {
        verdicts.retain(|(its, _)| *its != instance);
        verdicts.push((instance, verdict.clone()));
    });
    verdict
}
