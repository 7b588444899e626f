//! A tower's tensors: their names in the published layouts, and the check of their shapes.

use std::collections::{BTreeMap, BTreeSet};

use super::tower::{Matrix, Step, Storage, TowerConfig, Vector};
use crate::header::TensorInfo;
use crate::quantization::Packing;

/// Starts of the tower's names in the makers' files and in mlx-vlm's. The first that matches counts.
const TOWER_PREFIXES: [&str; 4] = ["vision_tower.vision_model.", "vision_tower.", "vision_model.", "visual."];
const PROJECTOR_PREFIXES: [&str; 4] =
    ["multi_modal_projector.", "connector.", "embed_vision.", "vision_embedder."];
const FLOATS: [&str; 3] = ["F16", "BF16", "F32"];

/// The name that a tensor of a tower or projector has in a [`TowerConfig`]; `None` for other tensors.
pub fn tensor_name(stored: &str) -> Option<String> {
    let name = stored.trim_prefix("model.");
    match TOWER_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)) {
        Some(rest) => Some(format!("vision_tower.{rest}")),
        None => {
            let is_of_projector = PROJECTOR_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            is_of_projector.then(|| name.to_owned())
        }
    }
}

/// The sizes and the quantisation of a tower's tensors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    pub dense_numbers: u64,
    pub quantized_numbers: u64,
    /// With scales and offsets.
    pub quantized_bytes: u64,
    /// By the names of quantised matrices. Shapes tell it, since a tower may differ from the decoder without notice.
    pub packings: BTreeMap<String, Packing>,
}

type Stored = BTreeMap<String, TensorInfo>;

impl Inventory {
    /// Checks all tensors of a tower; `None` if one is missing.
    pub(super) fn take(tower: &TowerConfig, stored: &Stored) -> Result<Option<Self>, String> {
        let mut needs = Needs::default();
        needs.add(tower.embedder.iter().chain(&tower.projector));
        for layer in &tower.layers {
            needs.add(layer.steps().chain(layer.deepstack.iter().flatten()));
        }
        let (mut inventory, mut seen) = (Self::default(), BTreeSet::new());
        for vector in needs.vectors.iter().filter(|vector| seen.insert(&vector.name)) {
            let Some(tensor) = stored.get(&vector.name) else {
                return Ok(None);
            };
            let mut shapes = vec![vec![vector.len]];
            shapes.extend((vector.len == 1).then(Vec::new));
            inventory.add_dense(&vector.name, tensor, &shapes)?;
        }
        for matrix in needs.matrices.iter().filter(|matrix| seen.insert(&matrix.name)) {
            let Some(tensor) = stored.get(&matrix.name) else {
                return Ok(None);
            };
            match stored.get(&matrix.sibling("scales")) {
                Some(scales) => {
                    inventory.add_quantized(matrix, tensor, scales, stored.get(&matrix.sibling("biases")))?;
                }
                None => inventory.add_dense(&matrix.name, tensor, &dense_shapes(matrix))?,
            }
        }
        Ok(Some(inventory))
    }

    fn add_dense(&mut self, name: &str, tensor: &TensorInfo, shapes: &[Vec<u32>]) -> Result<(), String> {
        if !FLOATS.contains(&tensor.dtype.as_str()) {
            let dtype = &tensor.dtype;
            return Err(format!("tensor `{name}` has the type {dtype}, which is not supported"));
        }
        if !shapes.iter().any(|shape| has_shape(tensor, shape)) {
            let (got, want) = (&tensor.shape, &shapes[0]);
            return Err(format!("tensor `{name}` has shape {got:?}, expected {want:?}"));
        }
        self.dense_numbers += tensor.shape.iter().product::<u64>();
        Ok(())
    }

    fn add_quantized(
        &mut self,
        matrix: &Matrix,
        words: &TensorInfo,
        scales: &TensorInfo,
        biases: Option<&TensorInfo>,
    ) -> Result<(), String> {
        let (rows, columns) = (matrix.stored_rows(), matrix.columns);
        let width = |tensor: &TensorInfo| tensor.shape.last().copied().unwrap_or(0);
        let fits = |packing: &Packing| {
            let groups = [rows, columns / packing.group_size];
            matches!(matrix.storage, Storage::Plain | Storage::Third(_))
                && columns.is_multiple_of(packing.group_size)
                && words.dtype == "U32"
                && has_shape(words, &[rows, columns * packing.bits / 32])
                && biases.into_iter().chain([scales]).all(|part| has_shape(part, &groups))
        };
        let packing = Packing::of_row(columns.into(), width(words), width(scales), biases.is_some());
        let Some(packing) = packing.filter(fits) else {
            let name = &matrix.name;
            return Err(format!("tensor `{name}` is no quantised matrix of shape [{rows}, {columns}]"));
        };
        self.quantized_numbers += u64::from(rows) * u64::from(columns);
        self.quantized_bytes += words.bytes + scales.bytes + biases.map_or(0, |biases| biases.bytes);
        self.packings.insert(matrix.name.clone(), packing);
        Ok(())
    }
}

fn has_shape(tensor: &TensorInfo, shape: &[u32]) -> bool {
    tensor.shape.iter().copied().eq(shape.iter().copied().map(u64::from))
}

/// The shapes that a matrix may have in floating point, the makers' first.
fn dense_shapes(matrix: &Matrix) -> Vec<Vec<u32>> {
    let (rows, columns) = (matrix.stored_rows(), matrix.columns);
    match matrix.storage {
        Storage::Plain | Storage::Third(_) => vec![vec![rows, columns]],
        Storage::Transposed => vec![vec![columns, rows]],
        Storage::Split([first, second]) => vec![vec![first, second, columns]],
        Storage::Convolution { side, frames: None } => {
            vec![vec![rows, 3, side, side], vec![rows, side, side, 3]]
        }
        Storage::Convolution { side, frames: Some(frames) } => {
            vec![vec![rows, 3, frames, side, side], vec![rows, frames, side, side, 3]]
        }
    }
}

/// The tensors that steps read.
#[derive(Default)]
struct Needs<'a> {
    matrices: Vec<&'a Matrix>,
    vectors: Vec<&'a Vector>,
}

impl<'a> Needs<'a> {
    fn add(&mut self, steps: impl IntoIterator<Item = &'a Step>) {
        for step in steps {
            match step {
                Step::Linear { weight, bias } => {
                    self.matrices.push(weight);
                    self.vectors.extend(bias);
                }
                Step::Clip { min, max } => self.vectors.extend([min, max]),
                Step::LayerNorm { weight, bias, .. } => self.vectors.extend([weight, bias]),
                Step::RmsNorm { weight, .. } => self.vectors.extend(weight),
                Step::Gated(branches) => self.add(branches.iter().flatten()),
                Step::AddPositions { table, .. } => self.matrices.push(table),
                Step::Standardize { bias, scale } => self.vectors.extend([bias, scale]),
                Step::Activate(_) | Step::JoinCell { .. } | Step::PoolCell { .. } => {}
            }
        }
    }
}
