//! The memory behind the scheduler's KV cache: for every layer of one model the keys and the values of a slab, each
//! `[rows, kv_heads, capacity, dim]`, or the states of a recurrent layer.
//!
//! Keys and values are separate arrays. As halves of one, Metal copies them in every batched decode step, and cuDNN does
//! not decode over them. In 8 bits each is three arrays: packed numbers, scales and biases.

mod part;
mod payload;
pub(crate) mod state_write;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use mlx_rs::error::Exception;
use mlx_rs::ops::{concatenate, zeros_dtype};
use mlx_rs::{Array, Dtype};
use pomona_sched::{CheckpointId, KvOp, KvSlot, RowCost, SlabId, WindowCost};
use pomona_store::DecoderConfig;

use crate::blocks::quantized_attention::{KV_BITS, group_size};
use crate::runtime::backend::Backend;
use crate::runtime::{ops, timeline};
use part::{Kind, Part};
pub(crate) use payload::{Export, Extent, Import};

/// Bytes that a resize copies before it waits for the device, so that old and new are never in memory as a whole.
const RESIZE_BATCH_BYTES: usize = 32 << 20;

/// All slabs and checkpoints of one model.
#[derive(Debug)]
pub struct KvSlabs {
    /// The arrays of a slab, layer after layer.
    parts: Vec<Part>,
    /// Index of each layer's first part, and the number of parts.
    first_parts: Vec<usize>,
    slabs: BTreeMap<SlabId, Vec<Array>>,
    checkpoints: BTreeMap<CheckpointId, Checkpoint>,
}

/// States and windows of a row at one position, by the index of their parts.
#[derive(Debug)]
struct Checkpoint {
    position: u32,
    arrays: Vec<(usize, Array)>,
}

impl KvSlabs {
    pub fn new(config: &DecoderConfig, dtype: Dtype) -> Self {
        let (mut parts, mut first_parts) = (Vec::new(), vec![0]);
        for layer in 0..config.kv_layers() {
            parts.extend(Part::of_layer(config, layer, dtype));
            first_parts.push(parts.len());
        }
        Self { parts, first_parts, slabs: BTreeMap::new(), checkpoints: BTreeMap::new() }
    }

    /// In the type and the bits of a model's back end.
    pub fn of(config: &DecoderConfig, backend: &Backend) -> Self {
        let plain = Self::new(config, backend.dtype);
        if !backend.quantizes_kv {
            return plain;
        }
        let (mut parts, mut first_parts) = (Vec::new(), vec![0]);
        for layer in plain.first_parts.windows(2) {
            parts.extend(plain.parts[layer[0]..layer[1]].iter().flat_map(Part::quantized));
            first_parts.push(parts.len());
        }
        Self { parts, first_parts, ..plain }
    }

    /// Empty memory like this, in which only some layers have arrays. The payloads of consecutive ranges add up to that of
    /// all layers.
    pub(crate) fn of_layers(&self, layers: Range<usize>) -> Self {
        let Range { start: first, end } = self.parts_of(layers);
        let moved = self.first_parts.iter().map(|part| (*part).clamp(first, end) - first);
        Self {
            parts: self.parts[first..end].to_vec(),
            first_parts: moved.collect(),
            slabs: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
        }
    }

    /// Indices of the parts of those of these layers that exist.
    fn parts_of(&self, layers: Range<usize>) -> Range<usize> {
        let first_part = |layer: usize| self.first_parts[layer.min(self.first_parts.len() - 1)];
        let end = first_part(layers.end);
        first_part(layers.start).min(end)..end
    }

    /// Checks that the keys and values of a model can be stored in this many bits.
    pub(crate) fn check_bits(config: &DecoderConfig, bits: u8) -> Result<(), String> {
        if bits != KV_BITS {
            return Err(format!("kv_bits is {bits}: set it to {KV_BITS}, or remove it"));
        }
        let parts = Self::new(config, Dtype::Float32).parts;
        let mut widths = parts.iter().filter_map(Part::full_width);
        match widths.find(|dim| group_size(*dim).is_none()) {
            Some(dim) => Err(format!(
                "its attention heads have a width of {dim}, and KV in {KV_BITS} bits needs a multiple of 32: remove \
                 kv_bits for this model"
            )),
            None => Ok(()),
        }
    }

    /// Whether a layer's keys and values are in 8 bits.
    pub(crate) fn is_quantized(&self, layer: usize) -> bool {
        let parts = &self.parts[self.first_parts[layer]..self.first_parts[layer + 1]];
        parts.first().is_some_and(|part| part.dtype == Dtype::Uint32)
    }

    /// A digest of the kinds, shapes and types of a row's arrays. Payloads are exchanged only between equal layouts.
    pub(crate) fn layout(&self) -> String {
        let parts: String = self.parts.iter().map(Part::layout).collect();
        pomona_store::digest::of_bytes(parts.as_bytes())[..32].to_owned()
    }

    /// KV cache cost of a sequence.
    pub fn cost(&self) -> RowCost {
        let mut cost = RowCost::from(0);
        for part in &self.parts {
            match part.kind {
                Kind::Full => cost.token += part.unit_bytes(),
                Kind::State => cost.state += part.unit_bytes(),
                Kind::Ring { room, window } => {
                    let empty = WindowCost { token: 0, room, tokens: window };
                    cost.window.get_or_insert(empty).token += part.unit_bytes();
                }
            }
        }
        cost
    }

    /// The arrays of a layer in a slab; none if the slab does not exist.
    pub fn layer(&mut self, slab: SlabId, layer: usize) -> &mut [Array] {
        let parts = self.first_parts[layer]..self.first_parts[layer + 1];
        let arrays = self.slabs.get_mut(&slab);
        arrays.map_or(&mut [], |arrays| &mut arrays[parts])
    }

    /// All arrays of a slab, to evaluate them.
    pub fn arrays_of(&self, slab: SlabId) -> impl Iterator<Item = &Array> {
        self.arrays_in(slab, 0..usize::MAX)
    }

    /// The same of some layers.
    pub(crate) fn arrays_in(&self, slab: SlabId, layers: Range<usize>) -> impl Iterator<Item = &Array> {
        let parts = self.parts_of(layers);
        self.slabs.get(&slab).map_or(&[][..], |arrays| &arrays[parts]).iter()
    }

    /// Carries out a change that the scheduler decided.
    ///
    /// # Errors
    /// MLX cannot allocate, or the change names a slab or checkpoint that does not exist.
    pub fn apply(&mut self, op: KvOp) -> Result<(), Exception> {
        match op {
            KvOp::Resize { slab, rows, capacity } => self.resize(slab, rows, capacity),
            KvOp::Copy { from, to, tokens } => self.copy(from, to, tokens),
            KvOp::SaveCheckpoint { id, from, position } => self.save_checkpoint(id, from, position),
            KvOp::RestoreCheckpoint { id, to } => self.restore_checkpoint(id, to),
            KvOp::DropCheckpoint(id) => {
                self.checkpoints.remove(&id);
                Ok(())
            }
        }
    }

    fn resize(&mut self, slab: SlabId, rows: u32, capacity: u32) -> Result<(), Exception> {
        let mut old = self.slabs.remove(&slab).into_iter().flatten();
        if rows == 0 {
            return Ok(());
        }
        let mut arrays = Vec::with_capacity(self.parts.len());
        let mut pending_bytes = 0;
        for part in &self.parts {
            let shape = part.shape(rows, capacity);
            let array = match old.next() {
                None => zeros_dtype(&shape, part.dtype)?,
                Some(old) if old.shape() == shape => old,
                Some(old) => {
                    let kept: Vec<i32> = shape.iter().zip(old.shape()).map(|(a, b)| *a.min(b)).collect();
                    let start = vec![0; kept.len()];
                    pending_bytes += old.nbytes();
                    let old = ops::slice(&old, &start, &kept)?;
                    // A view would keep the memory of a slab that shrinks.
                    ops::slice_update(&zeros_dtype(&shape, part.dtype)?, &old, &start, &kept)?.contiguous()?
                }
            };
            arrays.push(array);
            if pending_bytes >= RESIZE_BATCH_BYTES {
                timeline::wait(&arrays)?;
                pending_bytes = 0;
            }
        }
        if pending_bytes > 0 {
            timeline::wait(&arrays)?;
        }
        self.slabs.insert(slab, arrays);
        Ok(())
    }

    fn copy(&mut self, from: KvSlot, to: KvSlot, tokens: u32) -> Result<(), Exception> {
        let source = self.slabs.get(&from.slab).ok_or_else(missing)?;
        let read = |(part, array): (&Part, &Array)| part.read(array, from.row, 0..part.stored(tokens));
        let mut rows = (self.parts.iter().zip(source).map(read)).collect::<Result<Vec<_>, _>>()?;
        if from.slab == to.slab {
            // While a view of the slab exists, a write would copy all of it.
            rows = rows.into_iter().map(|row| row.contiguous()).collect::<Result<_, _>>()?;
            timeline::wait(&rows)?;
        }
        let target = self.slabs.get_mut(&to.slab).ok_or_else(missing)?;
        for ((part, array), row) in self.parts.iter().zip(target.iter_mut()).zip(rows) {
            part.write(array, to.row, 0, &row)?;
        }
        timeline::wait(&*target)
    }

    fn save_checkpoint(&mut self, id: CheckpointId, from: KvSlot, position: u32) -> Result<(), Exception> {
        let source = self.slabs.get(&from.slab).ok_or_else(missing)?;
        let mut arrays = Vec::new();
        for (index, (part, array)) in self.parts.iter().zip(source).enumerate() {
            let ranges = part.checkpoint_ranges(position).into_iter();
            let pieces = ranges.map(|range| part.read(array, from.row, range));
            match &pieces.collect::<Result<Vec<_>, _>>()?[..] {
                [] => {}
                [whole] => arrays.push((index, whole.contiguous()?)),
                wrapped => arrays.push((index, concatenate(wrapped, 2)?)),
            }
        }
        timeline::wait(arrays.iter().map(|(_, array)| array))?;
        self.checkpoints.insert(id, Checkpoint { position, arrays });
        Ok(())
    }

    fn restore_checkpoint(&mut self, id: CheckpointId, to: KvSlot) -> Result<(), Exception> {
        let checkpoint = self.checkpoints.get(&id).ok_or_else(missing)?;
        let target = self.slabs.get_mut(&to.slab).ok_or_else(missing)?;
        for (index, saved) in &checkpoint.arrays {
            let part = &self.parts[*index];
            let mut done = 0;
            for range in part.checkpoint_ranges(checkpoint.position) {
                let len = range.end - range.start;
                let piece = part.read(saved, 0, done..done + len)?;
                part.write(&mut target[*index], to.row, range.start, &piece)?;
                done += len;
            }
        }
        timeline::wait(&*target)
    }
}

fn missing() -> Exception {
    Exception::custom("a KV slab or checkpoint does not exist")
}
