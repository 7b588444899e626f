//! Matrices of packed numbers.

#[cfg(test)]
mod fixture;
pub(crate) mod product_kernel;
pub(crate) mod products;
mod samples;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::Packing;
use pomona_store::quantization::Mode;

/// A matrix that is quantised in groups, or a stack of them with one for each expert.
#[derive(Debug, Clone)]
pub struct Quantized {
    /// Packed numbers, `[…, out, in·bits/32]`.
    pub weight: Array,
    /// Scale of each group, `[…, out, in/group]`.
    pub scales: Array,
    /// Offset of each group, where the kind has one.
    pub biases: Option<Array>,
    /// Kind, group size and bits.
    pub packing: Packing,
}

impl Quantized {
    /// In floating point.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn dense(&self, dtype: Dtype) -> Result<Array, Exception> {
        // In f32 from the start: f16 arithmetic is emulated on CPUs and rounds twice.
        let dense = match dtype {
            Dtype::Float32 => products::dequantize(&self.clone().with_scales_in(dtype)?),
            _ => products::dequantize(self),
        };
        dense?.as_dtype(dtype)
    }

    /// The same with scales and offsets of this type; small floating-point numbers have scales of a type of their own.
    ///
    /// # Errors
    /// MLX refuses the conversion.
    pub fn with_scales_in(self, dtype: Dtype) -> Result<Self, Exception> {
        if self.packing.mode != Mode::Affine {
            return Ok(self);
        }
        Ok(Self {
            scales: self.scales.as_dtype(dtype)?,
            biases: self.biases.map(|biases| biases.as_dtype(dtype)).transpose()?,
            ..self
        })
    }

    /// The same with each of its arrays changed.
    ///
    /// # Errors
    /// Those of `change`.
    pub fn map(&self, change: impl Fn(&Array) -> Result<Array, Exception>) -> Result<Self, Exception> {
        Ok(Self {
            weight: change(&self.weight)?,
            scales: change(&self.scales)?,
            biases: self.biases.as_ref().map(change).transpose()?,
            packing: self.packing,
        })
    }

    pub fn arrays(&self) -> impl Iterator<Item = &Array> {
        [&self.weight, &self.scales].into_iter().chain(&self.biases)
    }
}
