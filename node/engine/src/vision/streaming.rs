//! Encodes an image where the whole tower does not fit: its parts are read as they are needed, and dropped after use.
//!
//! The parts are the embedder, the layers and the projector. Round `n` of an encoding needs parts `n` and `n + 1`.

use pomona_image::Pixels;

use super::Features;
use super::encoding::Encoding;
use super::loading::TowerLoading;
use super::source::TowerSource;
use crate::models::loader::LoadError;
use crate::runtime::backend::Backend;

/// An image on its way through a tower of which two parts at most are in memory.
#[derive(Debug)]
pub struct StreamedEncoding {
    loading: TowerLoading,
    encoding: Encoding,
}

impl StreamedEncoding {
    /// As [`Tower::begin`](super::Tower::begin), for a decoder on this back end.
    ///
    /// # Errors
    /// A file cannot be read, or the tower does not take pixels of this size.
    pub fn begin(
        source: &TowerSource,
        backend: &Backend,
        tiles: Vec<Pixels>,
        slice_bytes: u64,
    ) -> Result<Self, LoadError> {
        let loading = TowerLoading::open(source, backend)?;
        let encoding = loading.tower.begin(tiles, slice_bytes)?;
        Ok(Self { loading, encoding })
    }

    /// Reads a part or computes a slice. Gives the features after the last one.
    ///
    /// # Errors
    /// As [`TowerLoading::advance`] and [`Tower::advance`](super::Tower::advance).
    pub fn advance(&mut self) -> Result<Option<Features>, LoadError> {
        let round = self.encoding.round();
        let needed_parts = round + 2;
        if self.loading.parts == needed_parts {
            return Ok(self.loading.tower.advance(&mut self.encoding)?);
        }
        if self.loading.parts > needed_parts {
            // The next tile has begun.
            self.loading.rewind()?;
            return Ok(None);
        }
        match round {
            0 => {}
            1 => self.loading.tower.embedder.clear(),
            _ => self.loading.tower.layers[round - 2] = None,
        }
        self.loading.load_part()?;
        Ok(None)
    }
}
