//! A tower as lists of steps with the names and shapes of their tensors. The same lists say which tensors a folder must
//! have and what the engine computes.
//!
//! Activations have a row for each patch. The patches of a *cell*, which becomes one token, follow each other.

use pomona_common::vision::ImageSize;

#[derive(Debug, Clone, PartialEq)]
pub struct TowerConfig {
    pub patching: Patching,
    /// From a patch's numbers, ordered by row, column and channel, to the input of the first layer.
    pub embedder: Vec<Step>,
    pub rotary: Option<Rotary>,
    pub layers: Vec<LayerConfig>,
    /// From the output of the last layer to a row for each cell.
    pub projector: Vec<Step>,
    /// The decoder's hidden size.
    pub output_width: u32,
}

/// How pixels become patches.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Patching {
    /// Side of a patch in pixels.
    pub side: u32,
    /// Side of a cell in patches.
    pub merge: u32,
    /// Side in pixels of the squares that the tower takes, if it takes no other size.
    pub tile: Option<u32>,
    /// Mean of each channel, for values from 0 to 1.
    pub mean: [f32; 3],
    pub deviation: [f32; 3],
}

impl Patching {
    /// For pixels from -1 to 1.
    pub(super) fn new(side: u32, merge: u32) -> Self {
        Self { side, merge, tile: None, mean: [0.5; 3], deviation: [0.5; 3] }
    }

    /// Side of a cell in pixels.
    pub fn cell_side(&self) -> u32 {
        self.side * self.merge
    }

    pub fn cell_patches(&self) -> u32 {
        self.merge * self.merge
    }

    /// Rows and columns of the whole cells in a size.
    pub fn grid(&self, size: ImageSize) -> (u32, u32) {
        (size.height / self.cell_side(), size.width / self.cell_side())
    }

    pub fn cells(&self, size: ImageSize) -> u32 {
        let (rows, columns) = self.grid(size);
        rows.saturating_mul(columns)
    }

    /// Numbers of a patch.
    pub fn width(&self) -> u32 {
        3 * self.side * self.side
    }
}

/// A transformer block: `x += output(attention(norm(x)))`, then `x += mlp(x)`.
#[derive(Debug, Clone, PartialEq)]
pub struct LayerConfig {
    pub attention: Attention,
    pub norm: Step,
    /// Queries, keys and values before their rotation.
    pub qkv: [Vec<Step>; 3],
    pub output: Vec<Step>,
    pub mlp: Vec<Step>,
    /// A projector of this layer's output, which the decoder adds after one of its own (DeepStack; Meng et al., 2024).
    pub deepstack: Option<Vec<Step>>,
}

impl LayerConfig {
    /// All steps but those of `deepstack`.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        let lists = self.qkv.iter().chain([&self.output, &self.mlp]);
        std::iter::once(&self.norm).chain(lists.flatten())
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Attention {
    pub heads: u32,
    pub kv_heads: u32,
    pub dim: u32,
    /// Factor of the scores.
    pub scale: f32,
}

/// Rotation of queries and keys: half of a head's pairs by the patch's row, and half by its column.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rotary {
    pub kind: RotaryKind,
    /// Width of a head, a multiple of 4.
    pub dim: u32,
    pub theta: f32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotaryKind {
    /// Pairs span the halves of a head. Rows come first.
    Qwen,
    /// The same, with the columns' frequencies halfway between the rows'.
    Pixtral,
    /// Each axis has a half of the head, and pairs within it. Columns come first.
    Gemma4,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    Linear {
        weight: Matrix,
        bias: Option<Vector>,
    },
    Clip {
        min: Vector,
        max: Vector,
    },
    LayerNorm {
        weight: Vector,
        bias: Vector,
        eps: f32,
    },
    /// Normalises each run of `width` numbers, such as a head.
    RmsNorm {
        width: u32,
        weight: Option<Vector>,
        /// Whether the weight is stored less one.
        lacks_one: bool,
        eps: f32,
    },
    Activate(Activation),
    /// The product of two branches.
    Gated([Vec<Step>; 2]),
    AddPositions {
        table: Matrix,
        positions: Positions,
    },
    /// Joins the patches of each cell into one row, one after another or channel by channel.
    JoinCell {
        patches: u32,
        is_by_channel: bool,
    },
    /// Multiplies the mean of each cell's patches by `factor`.
    PoolCell {
        patches: u32,
        factor: f32,
    },
    /// `(x - bias) · scale`.
    Standardize {
        bias: Vector,
        scale: Vector,
    },
}

impl Step {
    pub(super) fn linear(path: &str, rows: u32, columns: u32, has_bias: bool) -> Self {
        Self::stored_linear(path, rows, columns, has_bias, Storage::Plain)
    }

    pub(super) fn stored_linear(
        path: &str,
        rows: u32,
        columns: u32,
        has_bias: bool,
        storage: Storage,
    ) -> Self {
        let weight = Matrix::new(format!("{path}.weight"), rows, columns, storage);
        let bias = has_bias.then(|| Vector::new(path, "bias", weight.stored_rows()));
        Self::Linear { weight, bias }
    }

    pub(super) fn layer_norm(path: &str, width: u32, eps: f32) -> Self {
        Self::LayerNorm {
            weight: Vector::new(path, "weight", width),
            bias: Vector::new(path, "bias", width),
            eps,
        }
    }

    pub(super) fn rms_norm(path: &str, width: u32, eps: f32) -> Self {
        Self::RmsNorm { width, weight: Some(Vector::new(path, "weight", width)), lacks_one: false, eps }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activation {
    /// With the error function.
    Gelu,
    GeluTanh,
    Silu,
}

/// The rows of a table of position embeddings that a patch gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Positions {
    /// A square grid, stretched bilinearly so that its corners are the image's.
    Grid { side: u32 },
    /// One for the patch's column among the first `size`, and one for its row among the next.
    Stacked { size: u32 },
    /// An even one for its column, and an odd one for its row.
    Interleaved,
}

/// A matrix as the engine uses it, with output features or positions as rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Matrix {
    /// As [`tensor_name`](super::tensor_name) gives it.
    pub name: String,
    pub rows: u32,
    pub columns: u32,
    pub storage: Storage,
}

impl Matrix {
    pub(super) fn new(name: impl Into<String>, rows: u32, columns: u32, storage: Storage) -> Self {
        Self { name: name.into(), rows, columns, storage }
    }

    /// The name of its `scales` or `biases`, which it has if it is quantised.
    pub fn sibling(&self, part: &str) -> String {
        format!("{}.{part}", self.name.trim_end_matches(".weight"))
    }

    pub(super) fn stored_rows(&self) -> u32 {
        match self.storage {
            Storage::Third(_) => 3 * self.rows,
            _ => self.rows,
        }
    }
}

/// The form of a matrix in its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Plain,
    /// The first, second or third part of a tensor with three times the rows, counted from 0.
    Third(u32),
    Transposed,
    /// Its rows are two axes of these lengths.
    Split([u32; 2]),
    /// A kernel with the channels first (PyTorch) or last (MLX). One for video has `frames`, which an image fills alike.
    Convolution {
        side: u32,
        frames: Option<u32>,
    },
}

/// A tensor with one axis, or a scalar.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vector {
    /// As [`tensor_name`](super::tensor_name) gives it.
    pub name: String,
    pub len: u32,
}

impl Vector {
    pub(super) fn new(path: &str, name: &str, len: u32) -> Self {
        Self { name: format!("{path}.{name}"), len }
    }
}
