//! The rotation of a product's input that spreads its outliers, so that weights need fewer bits (Tseng et al., QuIP#, 2024).

use std::sync::Arc;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};

/// Flips signs, and then applies a normalised Walsh-Hadamard transform to each block of the last axis.
#[derive(Debug, Clone)]
pub struct Hadamard {
    block: i32,
    /// Has the shape `[width]`, in f32.
    signs: Array,
    /// The same on the host, to find products that can share a rotation.
    is_flipped: Arc<[bool]>,
}

impl PartialEq for Hadamard {
    fn eq(&self, other: &Self) -> bool {
        self.block == other.block && self.is_flipped == other.is_flipped
    }
}

impl Hadamard {
    /// `block` is a power of two that divides the number of signs.
    pub(crate) fn new(block: u32, is_flipped: Arc<[bool]>) -> Self {
        let signs = is_flipped.iter().map(|is_flipped| if *is_flipped { -1.0_f32 } else { 1.0 });
        Self { block: block as i32, signs: Array::from_iter(signs, &[is_flipped.len() as i32]), is_flipped }
    }

    pub(crate) fn signs(&self) -> &Array {
        &self.signs
    }

    /// Rotates the last axis in f32, as the weights were calibrated.
    pub(crate) fn apply(&self, x: &Array) -> Result<Array, Exception> {
        self.transform(&x.multiply(&self.signs)?)?.as_dtype(x.dtype())
    }

    /// The inverse of [`Hadamard::apply`].
    pub(crate) fn undo(&self, x: &Array) -> Result<Array, Exception> {
        let transformed = self.transform(&x.as_dtype(Dtype::Float32)?)?;
        transformed.multiply(&self.signs)?.as_dtype(x.dtype())
    }

    fn transform(&self, x: &Array) -> Result<Array, Exception> {
        if self.block == 1 {
            return Ok(x.clone());
        }
        let scale = f64::from(self.block).sqrt().recip() as f32;
        let blocks = x.reshape(&[-1, self.block])?;
        blocks.hadamard_transform(scale)?.reshape(x.shape())
    }
}
