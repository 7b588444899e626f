//! A tower's steps with their weights.

use mlx_rs::error::Exception;
use mlx_rs::fast::{layer_norm, rms_norm};
use mlx_rs::ops::{maximum, minimum};
use mlx_rs::{Array, Dtype};
use pomona_store::vision::{Activation, Positions};

use super::host_kernels::{Kernel, numbers};
use super::patches::Patches;
use super::uses_host_kernels;
use crate::blocks::activation::{gelu, silu};
use crate::blocks::pooling;
use crate::blocks::{Embedding, Linear};
use crate::runtime::backend::Backend;

/// A loaded [`Step`](pomona_store::vision::Step). Pixels and pooled cells stay in f32 up to the next product.
#[derive(Debug)]
pub(super) enum Operation {
    Linear(Linear),
    Clip { min: Array, max: Array },
    LayerNorm { weight: Array, bias: Array, eps: f32 },
    RmsNorm { width: i32, weight: Option<Array>, eps: f32 },
    Activate(Activation),
    Gated([Vec<Operation>; 2]),
    AddPositions { table: Embedding, positions: Positions },
    JoinCell { patches: i32, is_by_channel: bool },
    PoolCell { patches: i32, factor: f32 },
    Standardize { bias: Array, scale: Array },
}

/// Applies operations in turn to `x`, which has a row for each of a block's patches.
pub(super) fn apply(
    operations: &[Operation],
    x: &Array,
    block: &Patches,
    backend: &Backend,
) -> Result<Array, Exception> {
    let mut operations = operations.iter();
    operations.try_fold(x.clone(), |x, operation| operation.apply(&x, block, backend))
}

impl Operation {
    pub(super) fn apply(&self, x: &Array, block: &Patches, backend: &Backend) -> Result<Array, Exception> {
        let is_on_host = uses_host_kernels(backend);
        let by_cell = |patches: i32| x.reshape(&[-1, patches, x.dim(1)]);
        match self {
            Self::Linear(linear) => linear.apply(&x.as_dtype(backend.dtype)?, backend),
            Self::Clip { min, max } => minimum(maximum(x, min)?, max),
            Self::LayerNorm { weight, bias, eps } if is_on_host => {
                on_host(x, Kernel::LayerNorm(numbers(weight)?, numbers(bias)?, *eps))
            }
            Self::LayerNorm { weight, bias, eps } => layer_norm(x, Some(weight), Some(bias), *eps),
            Self::RmsNorm { width, weight, eps } => {
                rms_norm(x.reshape(&[-1, *width])?, weight.as_ref(), *eps)?.reshape(x.shape())
            }
            Self::Activate(Activation::Silu) => silu(x, backend),
            Self::Activate(Activation::Gelu) if is_on_host => on_host(x, Kernel::Gelu),
            Self::Activate(Activation::GeluTanh) if is_on_host => on_host(x, Kernel::GeluTanh),
            Self::Activate(activation) => gelu(x, *activation == Activation::GeluTanh, backend),
            Self::Gated([gate, up]) => {
                apply(gate, x, block, backend)?.multiply(apply(up, x, block, backend)?)
            }
            Self::AddPositions { table, positions } => {
                let (rows, weights) = block.position_taps(*positions);
                let taps = rows.len() as i32;
                let weighted = table
                    .lookup(&Array::from_slice(&rows, &[taps]))?
                    .multiply(Array::from_slice(&weights, &[taps, 1]))?;
                let sums = weighted.reshape(&[x.dim(0), -1, x.dim(1)])?.sum_axis(1, false)?;
                x.add(sums)?.as_dtype(x.dtype())
            }
            Self::JoinCell { patches, is_by_channel } => {
                let cells = match is_by_channel {
                    true => by_cell(*patches)?.swap_axes(1, 2)?,
                    false => by_cell(*patches)?,
                };
                cells.reshape(&[-1, patches * x.dim(1)])
            }
            Self::PoolCell { patches, factor } => by_cell(*patches)?
                .as_dtype(Dtype::Float32)?
                .sum_axis(1, false)?
                .multiply(Array::from_f32(factor / *patches as f32)),
            Self::Standardize { bias, scale } => x.subtract(bias)?.multiply(scale),
        }
    }
}

fn on_host(x: &Array, kernel: Kernel<'_>) -> Result<Array, Exception> {
    let mut numbers = pooling::read(x)?;
    kernel.apply(&mut numbers);
    Ok(Array::from_slice(&numbers, x.shape()))
}
