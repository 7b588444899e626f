//! Copies pieces of a row to and from the bytes of a block: part after part, each in the order of its tokens.

use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::transforms::eval;
use pomona_sched::{KvSlot, KvSource};

use super::part::{Kind, Part};
use super::{KvSlabs, missing};

/// Bytes after which an export pauses for the next step: about a millisecond of copying.
const EXPORT_BATCH_BYTES: usize = 8 << 20;

/// The contents of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// First position of its full-attention KV.
    pub(crate) start: u32,
    pub(crate) end: u32,
    /// Whether it also holds the states and windows at `end`.
    pub(crate) is_tail: bool,
}

impl Extent {
    /// The places that it holds of a part.
    fn places(self, part: &Part) -> Vec<Range<u32>> {
        match part.kind {
            Kind::Full => Vec::from_iter((self.start < self.end).then_some(self.start..self.end)),
            Kind::Ring { .. } | Kind::State if self.is_tail => part.checkpoint_ranges(self.end),
            Kind::Ring { .. } | Kind::State => Vec::new(),
        }
    }
}

/// An export under way.
#[derive(Debug)]
pub(crate) struct Export {
    pub(crate) payload: Vec<u8>,
    next_part: usize,
}

impl Export {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            payload: Vec::with_capacity(bytes),
            next_part: 0,
        }
    }
}

/// An import under way.
#[derive(Debug)]
pub(crate) struct Import {
    pub(crate) extent: Extent,
    /// Has [`KvSlabs::payload_bytes`].
    payload: Vec<u8>,
    next_part: usize,
    next_byte: usize,
}

impl Import {
    pub(crate) fn new(extent: Extent, payload: Vec<u8>) -> Self {
        Self {
            extent,
            payload,
            next_part: 0,
            next_byte: 0,
        }
    }
}

impl KvSlabs {
    /// Bytes of all slabs and checkpoints.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        let saved = self
            .checkpoints
            .values()
            .flat_map(|checkpoint| &checkpoint.arrays);
        let arrays = self.slabs.values().flatten().chain(saved.map(|(_, array)| array));
        arrays.map(|array| array.nbytes() as u64).sum()
    }

    pub(crate) fn payload_bytes(&self, extent: Extent) -> usize {
        let bytes = |part: &Part| {
            let places: usize = extent.places(part).iter().map(ExactSizeIterator::len).sum();
            places * part.unit_bytes() as usize
        };
        self.parts.iter().map(bytes).sum()
    }

    /// Appends the next parts of an extent to its payload. Returns whether that is complete.
    pub(crate) fn export(
        &self,
        extent: Extent,
        from: KvSource,
        export: &mut Export,
    ) -> Result<bool, Exception> {
        let slab = self.slabs.get(&from.slot.slab).ok_or_else(missing)?;
        let checkpoint = from
            .checkpoint
            .map(|id| self.checkpoints.get(&id).ok_or_else(missing));
        let saved = checkpoint
            .transpose()?
            .map_or(&[][..], |checkpoint| &checkpoint.arrays[..]);
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        while export.next_part < self.parts.len() && bytes < EXPORT_BATCH_BYTES {
            let (index, mut done) = (export.next_part, 0);
            let part = &self.parts[index];
            for places in extent.places(part) {
                let len = places.end - places.start;
                let piece = match saved.iter().find(|(other, _)| *other == index) {
                    Some((_, array)) => part.read(array, 0, done..done + len)?,
                    None => part.read(&slab[index], from.slot.row, places)?,
                };
                done += len;
                bytes += piece.nbytes();
                pieces.push(piece.contiguous()?.view::<u8>()?);
            }
            export.next_part += 1;
        }
        if !pieces.is_empty() {
            eval(&pieces)?;
        }
        export.payload.reserve(bytes);
        for piece in &pieces {
            let bytes = piece.try_as_slice::<u8>();
            let bytes = bytes.map_err(|error| Exception::custom(error.to_string()))?;
            export.payload.extend_from_slice(bytes);
        }
        Ok(export.next_part == self.parts.len())
    }

    /// Writes the next parts of a payload into a row, up to about `batch_bytes`. Returns whether it is complete.
    pub(crate) fn import(
        &mut self,
        import: &mut Import,
        to: KvSlot,
        batch_bytes: usize,
    ) -> Result<bool, Exception> {
        let target = self.slabs.get_mut(&to.slab).ok_or_else(missing)?;
        let pause_at = import.next_byte + batch_bytes;
        while import.next_part < self.parts.len() && import.next_byte < pause_at {
            let part = &self.parts[import.next_part];
            for places in import.extent.places(part) {
                let len = places.end - places.start;
                let bytes =
                    import.payload[import.next_byte..].get(..len as usize * part.unit_bytes() as usize);
                let bytes = bytes.ok_or_else(|| Exception::custom("a KV block is too short"))?;
                let piece = Array::from_slice(bytes, &[bytes.len() as i32]).view_dtype(part.dtype)?;
                let piece = piece.reshape(&part.shape(1, len))?;
                part.write(&mut target[import.next_part], to.row, places.start, &piece)?;
                import.next_byte += bytes.len();
            }
            import.next_part += 1;
        }
        eval(&*target)?;
        Ok(import.next_part == self.parts.len())
    }
}
