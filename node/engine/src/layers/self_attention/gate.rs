//! The gate on the output of attention.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::sigmoid;
use pomona_store::config::OutputGate;

use crate::blocks::Linear;
use crate::blocks::activation::softplus;
use crate::runtime::backend::Backend;

#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) projection: Linear,
    pub(crate) kind: OutputGate,
}

impl Gate {
    /// Gates `attended`, `[N, heads × dim]`, by the layer's input `x`.
    pub(super) fn apply(&self, attended: &Array, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let gate = self.projection.apply(x, backend)?;
        match self.kind {
            OutputGate::Sigmoid => attended.multiply(sigmoid(gate)?),
            OutputGate::Softplus => attended.multiply(softplus(&gate, backend)?),
            OutputGate::SoftplusByHead => {
                let by_head = attended.reshape(&[gate.dim(0), gate.dim(1), -1])?;
                let gated = by_head.multiply(softplus(&gate, backend)?.expand_dims(-1)?)?;
                gated.reshape(attended.shape())
            }
        }
    }
}
