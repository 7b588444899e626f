//! Copies pieces of a row to and from the bytes of a block: part after part, each in the order of its tokens.

use std::ops::Range;

use mlx_rs::error::Exception;
use mlx_rs::transforms::eval;
use mlx_rs::{Array, Dtype};
use pomona_sched::{KvSlot, KvSource};
use pomona_store::blocks::Validator;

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

    fn bytes(self, part: &Part) -> usize {
        let places: usize = self.places(part).iter().map(ExactSizeIterator::len).sum();
        places * part.unit_bytes() as usize
    }
}

/// Whether no number is NaN or infinite: those have all bits of their exponent set. Folds, unlike searches, are vectorised.
fn are_finite(bytes: &[u8], dtype: Dtype) -> bool {
    let of_16_bits = |exponent: u16| {
        let numbers = bytes.as_chunks::<2>().0.iter();
        let exponents = numbers.map(|number| u16::from_ne_bytes(*number) & exponent);
        exponents.fold(0, u16::max) < exponent
    };
    match dtype {
        Dtype::Float16 => of_16_bits(0x7c00),
        Dtype::Bfloat16 => of_16_bits(0x7f80),
        Dtype::Float32 => {
            let numbers = bytes.as_chunks::<4>().0.iter();
            let exponents = numbers.map(|number| u32::from_ne_bytes(*number) & 0x7f80_0000);
            exponents.fold(0, u32::max) < 0x7f80_0000
        }
        _ => true,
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
        Self { payload: Vec::with_capacity(bytes), next_part: 0 }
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
        Self { extent, payload, next_part: 0, next_byte: 0 }
    }
}

impl KvSlabs {
    /// Bytes of all slabs and checkpoints.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        let saved = self.checkpoints.values().flat_map(|checkpoint| &checkpoint.arrays);
        let arrays = self.slabs.values().flatten().chain(saved.map(|(_, array)| array));
        arrays.map(|array| array.nbytes() as u64).sum()
    }

    pub(crate) fn payload_bytes(&self, extent: Extent) -> usize {
        self.parts.iter().map(|part| extent.bytes(part)).sum()
    }

    /// A test for another thread: that a payload has the size of an extent, and only finite numbers.
    pub(crate) fn validator(&self, extent: Extent) -> Validator {
        let of_part = |part: &Part| (extent.bytes(part), part.dtype);
        let parts: Vec<(usize, Dtype)> = self.parts.iter().map(of_part).collect();
        Box::new(move |payload: &[u8]| {
            let rest = parts.iter().try_fold(payload, |rest, (bytes, dtype)| {
                let (numbers, rest) = rest.split_at_checked(*bytes)?;
                are_finite(numbers, *dtype).then_some(rest)
            });
            rest.is_some_and(<[u8]>::is_empty)
        })
    }

    /// Appends the next parts of an extent to its payload. Returns whether that is complete.
    pub(crate) fn export(
        &self,
        extent: Extent,
        from: KvSource,
        export: &mut Export,
    ) -> Result<bool, Exception> {
        let slab = self.slabs.get(&from.slot.slab).ok_or_else(missing)?;
        let checkpoint = from.checkpoint.map(|id| self.checkpoints.get(&id).ok_or_else(missing));
        let saved = checkpoint.transpose()?.map_or(&[][..], |checkpoint| &checkpoint.arrays[..]);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_nan_or_infinity_is_found_in_each_type() {
        let half = |bits: u16| bits.to_ne_bytes().to_vec();
        let single = |number: f32| number.to_ne_bytes().to_vec();
        // The lowest finite number, the infinities and a NaN.
        for (dtype, [lowest, others @ ..]) in [
            (Dtype::Float16, [0xfbff, 0x7c00, 0xfc00, 0x7e00].map(half)),
            (Dtype::Bfloat16, [0xff7f, 0x7f80, 0xff80, 0x7fc0].map(half)),
            (Dtype::Float32, [f32::MIN, f32::INFINITY, f32::NEG_INFINITY, f32::NAN].map(single)),
        ] {
            let finite = lowest.repeat(100);
            assert!(are_finite(&finite, dtype), "{dtype:?}");
            for other in others {
                let bytes = [&finite[..], &other[..], &finite[..]].concat();
                assert!(!are_finite(&bytes, dtype), "{dtype:?}: {other:?}");
            }
        }
        assert!(are_finite(&[0xff; 8], Dtype::Uint32));
    }
}
