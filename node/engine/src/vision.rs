//! Vision towers: from an image's pixels to the embeddings of its tokens.
//!
//! `pomona-store` describes each family's tower as lists of steps, so nothing here depends on the family. A slice takes
//! one block of patches through one layer, whatever the image's size, and other requests run between two slices.

pub(crate) mod attention;
mod cost;
mod encoding;
mod held_file;
mod host_kernels;
mod layer;
mod loading;
mod operations;
mod patches;
mod source;
mod streaming;
#[cfg(test)]
mod tests;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_common::vision::{ImageSize, VisionSpec};
use pomona_image::Pixels;
use pomona_store::VisionFolder;
use pomona_store::vision::{Patching, Rotary};

use crate::models::loader::LoadError;
use crate::runtime::backend::Backend;
pub use cost::TowerCost;
pub use encoding::Encoding;
use layer::Layer;
pub use loading::TowerLoading;
use operations::Operation;
pub use source::TowerSource;
pub use streaming::StreamedEncoding;

/// Weights of a tower and its projector, ready to run.
#[derive(Debug)]
pub struct Tower {
    spec: VisionSpec,
    patching: Patching,
    rotary: Option<Rotary>,
    embedder: Vec<Operation>,
    /// All are there, except while the tower is being loaded or streamed.
    layers: Vec<Option<Layer>>,
    projector: Vec<Operation>,
    backend: Backend,
    /// The decoder's type.
    feature_dtype: Dtype,
    cost: TowerCost,
    bytes: u64,
}

/// An image as the decoder reads it, evaluated and in the decoder's type.
#[derive(Debug, Clone)]
pub struct Features {
    /// `[tokens, hidden]`. They replace the embeddings of the image's tokens, after those are scaled.
    pub rows: Array,
    /// Arrays shaped like `rows`; one is added after each of the decoder's first layers.
    pub deepstack: Vec<Array>,
}

impl Features {
    pub fn bytes(&self) -> u64 {
        let arrays = self.deepstack.iter().chain([&self.rows]);
        arrays.map(|array| array.nbytes() as u64).sum()
    }
}

impl Tower {
    /// Loads a tower in one go, for a decoder on this back end.
    ///
    /// # Errors
    /// As [`TowerLoading::advance`].
    pub fn load(folder: &VisionFolder, backend: &Backend) -> Result<Self, LoadError> {
        let mut loading = TowerLoading::open(&TowerSource::open(folder.clone())?, backend)?;
        loop {
            if let Some(tower) = loading.advance()? {
                return Ok(tower);
            }
        }
    }

    /// Bytes that its weights take in memory.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Starts to encode one image, or its tiles in the order of their tokens. Nothing is computed yet.
    /// `slice_bytes` is as in [`TowerCost::within`].
    ///
    /// # Errors
    /// The tower does not take pixels of this size.
    pub fn begin(&self, tiles: Vec<Pixels>, slice_bytes: u64) -> Result<Encoding, Exception> {
        let takes = |size: ImageSize| match self.patching.tile {
            Some(side) => size.width == side && size.height == side,
            None => tiles.len() == 1 && self.spec.accepts(size),
        };
        let is_whole = |tile: &Pixels| takes(tile.size) && tile.rgb.len() as u64 == 3 * tile.size.pixels();
        let Some(first) = tiles.first().filter(|_| tiles.iter().all(is_whole)) else {
            return Err(Exception::custom("the vision tower does not take pixels of this size"));
        };
        let cells = self.patching.cells(first.size);
        let block_cells = self.cost.within(slice_bytes).block_cells(cells);
        Ok(Encoding::new(tiles, block_cells))
    }

    /// Computes the next slice, and waits for it. Gives the features after the last one.
    ///
    /// # Errors
    /// MLX fails, or the features are not finite. The encoding cannot continue then.
    pub fn advance(&self, encoding: &mut Encoding) -> Result<Option<Features>, Exception> {
        encoding.advance(self)
    }

    /// Encodes an image in one go.
    ///
    /// # Errors
    /// As [`Tower::begin`] and [`Tower::advance`].
    pub fn encode(&self, tiles: Vec<Pixels>) -> Result<Features, Exception> {
        let mut encoding = self.begin(tiles, u64::MAX)?;
        loop {
            if let Some(features) = self.advance(&mut encoding)? {
                return Ok(features);
            }
        }
    }
}

/// The back end of a decoder's tower. It never computes in f16, which the activations of SigLIP and Gemma 4 overflow.
fn tower_backend(of_decoder: &Backend) -> Backend {
    let mut backend = of_decoder.untuned();
    if backend.dtype == Dtype::Float16 {
        backend.dtype = Dtype::Bfloat16;
    }
    backend
}

/// Whether our own loops compute softmax, GELU and layer norms, which MLX takes one number at a time on a CPU.
fn uses_host_kernels(backend: &Backend) -> bool {
    !backend.is_gpu() && backend.dtype == Dtype::Float32
}
