//! An output layer of which only some pages of rows are read.
//!
//! The pages are a view of the layer's own weights, and MLX multiplies with them as with a model's chosen experts. So
//! nothing is copied, and each step of each sequence may choose other pages.

use mlx_rs::error::Exception;
use mlx_rs::ops::gather_mm;
use mlx_rs::{Array, Dtype};
use pomona_sched::DraftVocabulary;

use crate::blocks::linear::{Linear, Weight};
use crate::blocks::quantized::products;
use crate::runtime::backend::Backend;

const PAGE_ROWS: i32 = DraftVocabulary::PAGE_TOKENS as i32;

/// An output layer with a choice of pages.
#[derive(Debug)]
pub struct PagedHead {
    /// Has the shape `[all pages, PAGE_ROWS, hidden]`.
    weight: Weight,
    /// Has only the rows of the chosen pages.
    bias: Option<Array>,
    pages: Array,
}

impl PagedHead {
    /// Chooses pages of [`DraftVocabulary::PAGE_TOKENS`] rows.
    ///
    /// # Errors
    /// The layer does not consist of whole pages, or lacks one of these.
    pub fn new(layer: &Linear, pages: &[u32]) -> Result<Self, Exception> {
        let count = layer.weight.shape().0 / PAGE_ROWS;
        if pages.iter().any(|page| *page >= count as u32) {
            return Err(Exception::custom("a page beyond the output layer"));
        }

        let pages = Array::from_slice(pages, &[pages.len() as i32]);
        let of_pages = |bias: &Array| bias.reshape(&[count, PAGE_ROWS])?.take_axis(&pages, 0)?.reshape(&[-1]);
        let bias = layer.bias.as_ref().map(of_pages).transpose()?;
        Ok(Self { weight: layer.weight.split(count)?, bias, pages })
    }

    /// The logits `[1, tokens of the pages]` in f32 of `[1, hidden]`, in the order of the pages.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn logits(&self, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let logits = self.product(&self.weight, x, backend)?.as_dtype(Dtype::Float32)?.reshape(&[1, -1])?;
        match &self.bias {
            Some(bias) => logits.add(bias),
            None => Ok(logits),
        }
    }

    /// [`Linear::apply_chosen`] would take so many pages for a prompt, and convert all scales on chips without bf16.
    fn product(&self, weight: &Weight, x: &Array, backend: &Backend) -> Result<Array, Exception> {
        let wide = backend.widen(x)?.expand_dims(0)?;
        // Declared as sorted, pages may get Metal's matrix-matrix kernel, with a copy of `x` for each.
        let is_sorted = false;
        let y = match weight {
            Weight::Rotated(weight, rotation) => self.product(weight, &rotation.apply(x)?, backend)?,
            Weight::Dense(weight) => {
                let weight = backend.widen(weight)?.swap_axes(-1, -2)?;
                gather_mm(&wide, weight, None, &self.pages, is_sorted)?
            }
            Weight::Quantized(weight) => {
                let weight = weight.clone().with_scales_in(wide.dtype())?;
                products::gather_qmm(&wide, &weight, &self.pages, is_sorted)?
            }
        };
        y.as_dtype(x.dtype())
    }
}
