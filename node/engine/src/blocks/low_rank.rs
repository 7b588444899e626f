//! The product that a LoRA adapter adds to a linear layer.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, zeros_dtype};

use crate::runtime::backend::Backend;

/// `y + x Aᵀ Bᵀ`, beside the layer's own weights: merged into 4 bits, its small changes would be rounded away.
///
/// Both matrices have their outputs first, like the layer's, which is the layout of a GPU's fastest kernel for one token.
#[derive(Debug, Clone)]
pub struct LowRank {
    /// Has the shape `[rank, in]`.
    pub a: Array,
    /// Has the shape `[out, rank]`, and includes the adapter's scale.
    pub b: Array,
}

impl LowRank {
    /// Adds the product of `[N, in]` to the layer's output `[N, out]`.
    pub(crate) fn add_to(&self, y: &Array, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let low = backend.widen(x)?.matmul(self.a.t())?.as_dtype(x.dtype())?;
        // Metal's `addmm` reads past its addend unless the rows fill its tiles (mlx#5233).
        backend.widen(&low)?.matmul(self.b.t())?.add(backend.widen(y)?)?.as_dtype(y.dtype())
    }

    /// The adapter of a layer whose rows are taken in another order.
    pub(crate) fn take_rows(&self, rows: &Array) -> Result<Self, Exception> {
        Ok(Self { a: self.a.clone(), b: self.b.take_axis(rows, 0)? })
    }

    /// One adapter for layers that are stacked, each given with its outputs; `None` if none of them has one. Each
    /// layer's rows of `b` are zero outside its own ranks.
    pub(crate) fn stack(parts: &[(Option<&Self>, i32)]) -> Result<Option<Self>, Exception> {
        let total: i32 = parts.iter().map(|(_, outputs)| outputs).sum();
        let (mut a, mut b, mut above) = (Vec::new(), Vec::new(), 0);
        for (part, outputs) in parts {
            if let Some(part) = part {
                let zeros = |rows: i32| zeros_dtype(&[rows, part.b.dim(1)], part.b.dtype());
                b.push(concatenate(&[&zeros(above)?, &part.b, &zeros(total - above - outputs)?], 0)?);
                a.push(&part.a);
            }
            above += outputs;
        }
        if a.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self { a: concatenate(&a, 0)?, b: concatenate(&b, 1)? }))
    }
}
