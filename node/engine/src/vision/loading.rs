//! Weights of a checked folder into a tower.

use std::collections::HashMap;
use std::mem::replace;

use mlx_rs::transforms::eval;
use mlx_rs::{Array, Dtype};
use pomona_store::quantization::Mode;
use pomona_store::vision::{LayerConfig, Matrix, Step, Storage, Vector};
use pomona_store::{Packing, VisionFolder};

use super::cost::TowerCost;
use super::layer::Layer;
use super::operations::Operation;
use super::source::TowerSource;
use super::{Tower, tower_backend};
use crate::blocks::linear::Weight;
use crate::blocks::quantized::Quantized;
use crate::blocks::{Embedding, Linear};
use crate::models::loader::{LoadError, check_group_size};
use crate::runtime::backend::Backend;

/// A tower that is being loaded part by part, so that others can run in between.
#[derive(Debug)]
pub struct TowerLoading {
    source: TowerSource,
    decoder_backend: Backend,
    /// Tensors of the parts that are still to come. MLX reads them when they are evaluated.
    tensors: HashMap<String, Array>,
    /// With the parts so far.
    pub(super) tower: Tower,
    pub(super) parts: usize,
}

impl TowerLoading {
    /// Begins a tower for a decoder on this back end; nothing is read yet but the files' headers.
    ///
    /// # Errors
    /// A file cannot be read, or has changed.
    pub fn open(source: &TowerSource, backend: &Backend) -> Result<Self, LoadError> {
        Ok(Self {
            source: source.clone(),
            decoder_backend: backend.clone(),
            tensors: source.tensors()?,
            tower: without_weights(&source.folder, backend),
            parts: 0,
        })
    }

    /// Drops all parts, and begins again.
    pub(super) fn rewind(&mut self) -> Result<(), LoadError> {
        *self = Self::open(&self.source, &self.decoder_backend)?;
        Ok(())
    }

    /// Bytes that the parts so far take in memory.
    pub fn bytes(&self) -> u64 {
        self.tower.bytes
    }

    /// Loads the next part: the embedder, a layer or the projector. Gives the tower when that was the last.
    ///
    /// # Errors
    /// A file has changed, or a tensor has no kernels on this back end.
    pub fn advance(&mut self) -> Result<Option<Tower>, LoadError> {
        self.load_part()?;
        let is_whole = self.parts == self.tower.layers.len() + 2;
        let empty = is_whole.then(|| without_weights(&self.source.folder, &self.decoder_backend));
        Ok(empty.map(|empty| replace(&mut self.tower, empty)))
    }

    pub(super) fn load_part(&mut self) -> Result<(), LoadError> {
        self.source.check_unchanged()?;
        let (config, tower) = (&self.source.folder.tower, &mut self.tower);
        let mut part = Part {
            folder: &self.source.folder,
            backend: &tower.backend,
            tensors: &mut self.tensors,
            stored: HashMap::new(),
            arrays: Vec::new(),
        };
        match self.parts.checked_sub(1) {
            None => tower.embedder = part.operations(&config.embedder)?,
            Some(nth) => match config.layers.get(nth) {
                Some(layer) => tower.layers[nth] = Some(part.layer(layer)?),
                None => tower.projector = part.operations(&config.projector)?,
            },
        }
        tower.bytes += part.finish()?;
        self.parts += 1;
        // A write may have begun during the read.
        self.source.check_unchanged()
    }
}

fn without_weights(folder: &VisionFolder, decoder_backend: &Backend) -> Tower {
    Tower {
        spec: folder.spec.clone(),
        patching: folder.tower.patching,
        rotary: folder.tower.rotary,
        embedder: Vec::new(),
        layers: folder.tower.layers.iter().map(|_| None).collect(),
        projector: Vec::new(),
        backend: tower_backend(decoder_backend),
        feature_dtype: decoder_backend.dtype,
        cost: TowerCost::of(folder, decoder_backend),
        bytes: 0,
    }
}

/// Weights that are evaluated together, after which their stored forms are freed.
struct Part<'a> {
    folder: &'a VisionFolder,
    backend: &'a Backend,
    tensors: &'a mut HashMap<String, Array>,
    /// The tensors that it has taken. Several steps may read one.
    stored: HashMap<String, Array>,
    arrays: Vec<Array>,
}

impl Part<'_> {
    /// Gives its bytes.
    fn finish(self) -> Result<u64, LoadError> {
        eval(&self.arrays)?;
        Ok(self.arrays.iter().map(|array| array.nbytes() as u64).sum())
    }

    fn layer(&mut self, config: &LayerConfig) -> Result<Layer, LoadError> {
        let [queries, keys, values] = &config.qkv;
        let deepstack = config.deepstack.as_deref();
        Ok(Layer {
            attention: config.attention,
            norm: self.operation(&config.norm)?,
            qkv: [self.operations(queries)?, self.operations(keys)?, self.operations(values)?],
            output: self.operations(&config.output)?,
            mlp: self.operations(&config.mlp)?,
            deepstack: deepstack.map(|steps| self.operations(steps)).transpose()?,
        })
    }

    fn operations(&mut self, steps: &[Step]) -> Result<Vec<Operation>, LoadError> {
        steps.iter().map(|step| self.operation(step)).collect()
    }

    fn operation(&mut self, step: &Step) -> Result<Operation, LoadError> {
        Ok(match step {
            Step::Linear { weight, bias } => Operation::Linear(self.linear(weight, bias.as_ref())?),
            Step::Clip { min, max } => Operation::Clip { min: self.vector(min)?, max: self.vector(max)? },
            Step::LayerNorm { weight, bias, eps } => {
                Operation::LayerNorm { weight: self.vector(weight)?, bias: self.vector(bias)?, eps: *eps }
            }
            Step::RmsNorm { width, weight, lacks_one, eps } => Operation::RmsNorm {
                width: *width as i32,
                weight: match weight {
                    Some(weight) if *lacks_one => Some(self.plus_one(weight)?),
                    Some(weight) => Some(self.vector(weight)?),
                    None => None,
                },
                eps: *eps,
            },
            Step::Activate(activation) => Operation::Activate(*activation),
            Step::Gated([gate, up]) => Operation::Gated([self.operations(gate)?, self.operations(up)?]),
            Step::AddPositions { table, positions } => Operation::AddPositions {
                table: Embedding { weight: self.linear(table, None)?.weight, dtype: Dtype::Float32 },
                positions: *positions,
            },
            Step::JoinCell { patches, is_by_channel } => {
                Operation::JoinCell { patches: *patches as i32, is_by_channel: *is_by_channel }
            }
            Step::PoolCell { patches, factor } => {
                Operation::PoolCell { patches: *patches as i32, factor: *factor }
            }
            Step::Standardize { bias, scale } => {
                Operation::Standardize { bias: self.vector(bias)?, scale: self.vector(scale)? }
            }
        })
    }

    fn vector(&mut self, vector: &Vector) -> Result<Array, LoadError> {
        let array = self.tensor(&vector.name)?.as_dtype(self.backend.dtype)?;
        self.arrays.push(array.clone());
        Ok(array)
    }

    fn plus_one(&mut self, vector: &Vector) -> Result<Array, LoadError> {
        let sum = self.tensor(&vector.name)?.add(Array::from_f32(1.0))?;
        let array = sum.as_dtype(self.backend.dtype)?;
        self.arrays.push(array.clone());
        Ok(array)
    }

    fn linear(&mut self, matrix: &Matrix, bias: Option<&Vector>) -> Result<Linear, LoadError> {
        let mut weight = match self.folder.inventory.packings.get(&matrix.name).copied() {
            Some(packing) => self.quantized(matrix, packing)?,
            None => self.dense(matrix)?,
        };
        let mut bias = match bias {
            Some(bias) => Some(self.tensor(&bias.name)?.as_dtype(self.backend.dtype)?),
            None => None,
        };
        if let Storage::Third(nth) = matrix.storage {
            let rows = Array::from_iter(nth * matrix.rows..(nth + 1) * matrix.rows, &[matrix.rows as i32]);
            weight = weight.take_rows(&rows)?;
            bias = bias.map(|bias| bias.take_axis(&rows, 0)).transpose()?;
        }
        let linear = Linear::new(weight, bias);
        self.arrays.extend(linear.arrays().into_iter().cloned());
        Ok(linear)
    }

    fn dense(&mut self, matrix: &Matrix) -> Result<Weight, LoadError> {
        let stored = self.tensor(&matrix.name)?;
        let (rows, columns) = (matrix.rows as i32, matrix.columns as i32);
        let weight = match matrix.storage {
            Storage::Plain | Storage::Third(_) => stored,
            Storage::Transposed => stored.swap_axes(0, 1)?.contiguous()?,
            Storage::Split(_) => stored.reshape(&[rows, columns])?,
            Storage::Convolution { .. } => {
                let channels_last = match stored.dim(-1) {
                    3 => stored,
                    _ => stored.reshape(&[rows, 3, -1])?.swap_axes(1, 2)?,
                };
                // All frames of an image are equal, so their weights add up.
                let frames = channels_last.reshape(&[rows, -1, columns])?;
                frames.as_dtype(Dtype::Float32)?.sum_axis(1, false)?
            }
        };
        Ok(Weight::Dense(self.backend.widen(&weight.as_dtype(self.backend.dtype)?)?))
    }

    fn quantized(&mut self, matrix: &Matrix, packing: Packing) -> Result<Weight, LoadError> {
        check_group_size(&matrix.name, packing, self.backend)?;
        let quantized = Quantized {
            weight: self.tensor(&matrix.name)?,
            scales: self.tensor(&matrix.sibling("scales"))?,
            biases: match packing.mode {
                Mode::Affine => Some(self.tensor(&matrix.sibling("biases"))?),
                Mode::Mxfp4 | Mode::Mxfp8 | Mode::Nvfp4 => None,
            },
            packing,
        };
        Ok(Weight::of_quantized(quantized, self.backend)?)
    }

    fn tensor(&mut self, name: &str) -> Result<Array, LoadError> {
        self.stored.extend(self.tensors.remove_entry(name));
        let tensor = self.stored.get(name).cloned();
        tensor.ok_or_else(|| LoadError::Missing(name.to_owned()))
    }
}
