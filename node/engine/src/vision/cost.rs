//! Memory and slices of a tower, from its shapes.

use mlx_rs::Dtype;
use pomona_common::machine::selftest::FastPath;
use pomona_common::vision::ImageSize;
use pomona_store::VisionFolder;
use pomona_store::vision::{Inventory, Matrix, Patching, Step, TowerConfig};

use super::tower_backend;
use crate::runtime::backend::Backend;

/// Most multiplications of a slice, on a CPU and on a GPU: some 30 ms on two cores and on a base M1.
pub(super) const SLICE_MULTIPLICATIONS: [u64; 2] = [2_000_000_000, 30_000_000_000];
/// The softmax of a score takes about as long as this many multiplications in a product.
const SCORE_MULTIPLICATIONS: u64 = 64;
/// Products gain nothing from more rows, and temporaries would take more memory.
const MAX_BLOCK_PATCHES: u64 = 2048;
/// Memory for a block's scores where attention builds them all.
const MAX_SCORE_BYTES: u64 = 192 << 20;
/// Scores, their differences from the highest, and their exponentials.
const SCORE_COPIES: u64 = 3;
/// Head widths for which MLX 0.32.5 chooses Metal's fused attention by itself (72 since mlx#4330).
const FUSED_HEADS: [u32; 5] = [64, 72, 80, 96, 128];
/// Temporaries around a product (norm, bias, rotation, activation), as a multiple of its input and output. A GPU may keep
/// them all until the slice ends.
const TEMPORARY_COPIES: u64 = 4;
/// Arrays of the hidden size that a patch keeps: input, queries, two rounds' keys and values, their joined copy and angles.
const KEPT_COPIES: u64 = 8;
/// Rows of the position table that a patch reads at most.
const POSITION_TAPS: u64 = 4;

#[derive(Debug, Clone, Copy)]
pub struct TowerCost {
    /// Bytes of the loaded weights, at most.
    pub weight_bytes: u64,
    /// The same for the parts that a [`StreamedEncoding`](super::StreamedEncoding) holds at a time.
    pub streamed_weight_bytes: u64,
    patching: Patching,
    slice_multiplications: u64,
    max_slice_bytes: u64,
    /// For each cell in a slice, without attention.
    cell_multiplications: u64,
    cell_bytes: u64,
    /// For each pair of patches in attention.
    pair_multiplications: u64,
    pair_bytes: u64,
    /// For each patch between slices.
    kept_bytes: u64,
    /// Features of a token.
    token_bytes: u64,
}

impl TowerCost {
    /// For a decoder on this back end.
    pub fn of(folder: &VisionFolder, backend: &Backend) -> Self {
        Self::new(&folder.tower, &folder.inventory, backend)
    }

    pub(super) fn new(tower: &TowerConfig, inventory: &Inventory, backend: &Backend) -> Self {
        let backend = tower_backend(backend);
        let number: u64 = match backend.wide_dtype(backend.dtype) {
            Dtype::Float32 => 4,
            _ => 2,
        };
        let quantized_bytes = if backend.keep_quantized && backend.emulation.is_none() {
            inventory.quantized_bytes
        } else {
            inventory.quantized_numbers * number
        };
        // A slice has at most the work of one layer and both ends.
        let (layer, patches) = (tower.layers.first(), u64::from(tower.patching.cell_patches()));
        let mut work = Work::default();
        work.add(&tower.embedder, patches);
        work.add(layer.into_iter().flat_map(|layer| layer.steps()), patches);
        work.add(&tower.projector, patches);
        let (heads, dim) = layer.map_or((0, 0), |layer| (layer.attention.heads, layer.attention.dim));
        let is_fused = backend.name == "metal"
            && backend.is_on_gpu()
            && backend.uses(FastPath::FusedAttention)
            && FUSED_HEADS.contains(&dim);
        let (heads, dim) = (u64::from(heads), u64::from(dim));
        let deepstack = tower.layers.iter().filter(|layer| layer.deepstack.is_some());
        let weight_bytes = inventory.dense_numbers * number + quantized_bytes;
        Self {
            weight_bytes,
            streamed_weight_bytes: weight_bytes.min(streamed_numbers(tower) * number),
            patching: tower.patching,
            slice_multiplications: SLICE_MULTIPLICATIONS[usize::from(backend.is_on_gpu())],
            max_slice_bytes: u64::MAX,
            cell_multiplications: work.multiplications,
            cell_bytes: TEMPORARY_COPIES * work.numbers * number,
            pair_multiplications: heads * (2 * dim + SCORE_MULTIPLICATIONS),
            pair_bytes: if is_fused { 0 } else { SCORE_COPIES * heads * number },
            kept_bytes: KEPT_COPIES * heads * dim * number,
            token_bytes: (1 + deepstack.count() as u64)
                * u64::from(tower.output_width)
                * backend.kv_number_bytes(),
        }
    }

    /// With blocks so small that the temporary arrays of a slice take at most so many bytes, if one cell's do.
    #[must_use]
    pub fn within(self, slice_bytes: u64) -> Self {
        Self { max_slice_bytes: slice_bytes, ..self }
    }

    pub fn feature_bytes(&self, tokens: u32) -> u64 {
        u64::from(tokens) * self.token_bytes
    }

    /// Peak memory of encoding an image of an accepted size, with its pixels and features.
    pub fn scratch_bytes(&self, resized: ImageSize) -> u64 {
        let (slice, state) = self.slice_and_state_bytes(resized);
        slice + state
    }

    /// The part of that which lasts from slice to slice, or exceeds the limit of a slice.
    pub fn state_bytes(&self, resized: ImageSize) -> u64 {
        let (slice, state) = self.slice_and_state_bytes(resized);
        slice.saturating_sub(self.max_slice_bytes) + state
    }

    fn slice_and_state_bytes(&self, resized: ImageSize) -> (u64, u64) {
        let tile = self.patching.tile.map_or(resized, |side| ImageSize { width: side, height: side });
        // Several tiles come with a global one.
        let tiles = resized.pixels() / tile.pixels().max(1) + u64::from(tile != resized);
        let cells = self.patching.cells(tile);
        let slice = u64::from(self.block_cells(cells)) * self.temporary_bytes(cells);
        let kept = u64::from(cells) * u64::from(self.patching.cell_patches()) * self.kept_bytes;
        // Features are there in blocks and joined.
        let ends = tiles * (3 * tile.pixels() + 2 * self.feature_bytes(cells));
        (slice, kept + ends)
    }

    /// Cells in each block of a tile with so many.
    pub(super) fn block_cells(&self, cells: u32) -> u32 {
        let by_time = self.slice_multiplications / self.multiplications(cells).max(1);
        let by_scores = MAX_SCORE_BYTES / (self.pairs(cells) * self.pair_bytes).max(1);
        let by_rows = MAX_BLOCK_PATCHES / u64::from(self.patching.cell_patches());
        let by_memory = self.max_slice_bytes / self.temporary_bytes(cells).max(1);
        let most = by_time.min(by_scores).min(by_rows).min(by_memory).max(1) as u32;
        // Even blocks spare a last one of a few rows.
        cells.div_ceil(cells.div_ceil(most).max(1))
    }

    /// Multiplications for one cell in a slice of a tile with so many.
    pub(super) fn multiplications(&self, cells: u32) -> u64 {
        self.cell_multiplications + self.pairs(cells) * self.pair_multiplications
    }

    /// Temporary bytes for one cell in a slice of a tile with so many.
    fn temporary_bytes(&self, cells: u32) -> u64 {
        self.cell_bytes + self.pairs(cells) * self.pair_bytes
    }

    /// Scores of one cell in one head.
    fn pairs(&self, cells: u32) -> u64 {
        u64::from(self.patching.cell_patches()).pow(2) * u64::from(cells)
    }
}

/// Weights of the largest two parts that follow each other.
fn streamed_numbers(tower: &TowerConfig) -> u64 {
    let mut parts = vec![weight_numbers(&tower.embedder)];
    for layer in &tower.layers {
        parts.push(weight_numbers(layer.steps()) + weight_numbers(layer.deepstack.iter().flatten()));
    }
    parts.push(weight_numbers(&tower.projector));
    let pairs = parts.iter().zip(&parts[1..]);
    pairs.map(|(first, second)| first + second).max().unwrap_or(0)
}

fn weight_numbers<'a>(steps: impl IntoIterator<Item = &'a Step>) -> u64 {
    steps.into_iter().map(numbers_of_step).sum()
}

fn numbers_of_step(step: &Step) -> u64 {
    let of_matrix = |matrix: &Matrix| u64::from(matrix.rows) * u64::from(matrix.columns);
    match step {
        Step::Linear { weight, bias } => {
            of_matrix(weight) + bias.as_ref().map_or(0, |_| u64::from(weight.rows))
        }
        Step::AddPositions { table, .. } => of_matrix(table),
        Step::Clip { min, max } => u64::from(min.len + max.len),
        Step::LayerNorm { weight, bias, .. } => u64::from(weight.len + bias.len),
        Step::Standardize { bias, scale } => u64::from(bias.len + scale.len),
        Step::RmsNorm { weight, .. } => weight.as_ref().map_or(0, |weight| u64::from(weight.len)),
        Step::Gated([gate, up]) => weight_numbers(gate) + weight_numbers(up),
        Step::Activate(_) | Step::JoinCell { .. } | Step::PoolCell { .. } => 0,
    }
}

/// The products of some steps.
#[derive(Default)]
struct Work {
    multiplications: u64,
    /// In their inputs and outputs.
    numbers: u64,
}

impl Work {
    /// Counts one cell, which enters the steps as so many rows.
    fn add<'a>(&mut self, steps: impl IntoIterator<Item = &'a Step>, mut rows: u64) {
        for step in steps {
            match step {
                Step::Linear { weight, .. } => {
                    let (outputs, inputs) = (u64::from(weight.rows), u64::from(weight.columns));
                    self.multiplications += rows * outputs * inputs;
                    self.numbers += rows * (outputs + inputs);
                }
                Step::AddPositions { table, .. } => {
                    self.numbers += rows * POSITION_TAPS * u64::from(table.columns)
                }
                Step::Gated(branches) => self.add(branches.iter().flatten(), rows),
                Step::JoinCell { .. } | Step::PoolCell { .. } => rows = 1,
                Step::Clip { .. }
                | Step::LayerNorm { .. }
                | Step::RmsNorm { .. }
                | Step::Activate(_)
                | Step::Standardize { .. } => {}
            }
        }
    }
}
