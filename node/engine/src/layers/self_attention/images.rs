//! Attention of a chunk with images whose tokens see each other (Gemma).
//!
//! Such a chunk cannot be made shorter to fit the scratch memory or the spare room of a ring. So its queries attend in
//! parts, and where its keys overwrite some that its first tokens see, it attends to a copy of the window.

use std::collections::BTreeMap;
use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::concatenate;
use pomona_store::config::BidirectionalLayers;

use super::{SelfAttention, Stored, Values, heads_of};
use crate::blocks::mask::{block_mask, ring_positions};
use crate::blocks::quantized_attention::attend_quantized;
use crate::blocks::{Attend, attend};
use crate::kv::KvSlabs;
use crate::pass::{Group, Pass, Window};
use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// Fewest queries of a part, so that the number of operations stays bounded.
const MIN_PART_TOKENS: u64 = 16;

/// Keys and values `[1, kv_heads, tokens, dim]` up to the end of a chunk, by the index of its feed.
pub(super) type WindowCopies = BTreeMap<usize, [Array; 2]>;

impl SelfAttention {
    /// Copies the windows that chunks are about to overwrite, and appends their new keys and values from `qkv`.
    pub(super) fn copy_windows(
        &self,
        qkv: &Array,
        pass: &Pass,
        kv: &mut KvSlabs,
    ) -> Result<WindowCopies, Exception> {
        let mut copies = WindowCopies::new();
        let Some(Window { tokens, room }) = pass.window.filter(|_| self.has_window) else {
            return Ok(copies);
        };
        for group in pass.groups.iter().filter(|group| !pass.blocks_of(group).is_empty()) {
            let first = (group.start + 1 - tokens).max(0);
            if group.start + group.len - first <= room {
                continue;
            }
            if group.len > room || self.values == Values::Shared {
                return Err(Exception::custom("a step is too long for the ring of a sliding window"));
            }
            let [keys, values] = &*kv.layer(group.slab, self.kept.layer as usize) else {
                return Err(Exception::custom("a layer without its KV cache"));
            };
            let kv_heads = self.kept.heads as i32;
            let copy = |ring: &Array, first_head: i32| {
                let new = heads_of(qkv, group, first_head, kv_heads)?.swap_axes(0, 1)?;
                let mut pieces = read_ring(ring, group.row, first..group.start)?;
                pieces.push(new.expand_dims(0)?.as_dtype(ring.dtype())?);
                concatenate(&pieces, 2)
            };
            let both = [copy(keys, self.heads)?, copy(values, self.heads + kv_heads)?];
            copies.insert(group.feed, both);
        }
        Ok(copies)
    }

    /// Attends with the `queries` of one chunk, `[len, heads, dim]`, to its row or else to the `copy` of its window.
    pub(super) fn attend_with_blocks(
        &self,
        queries: &Array,
        (pass, group): (&Pass, &Group),
        copy: Option<[Array; 2]>,
        kv: &mut KvSlabs,
        backend: &Backend,
    ) -> Result<Array, Exception> {
        let window = pass.window.filter(|_| self.has_window);
        let end = group.start + group.len;
        let in_order = |keys: Range<i32>| Array::arange::<i32, i32>(keys.start, keys.end, 1);
        let positions = match (&copy, window) {
            (Some([keys, _]), _) => in_order(end - keys.dim(2)..end)?,
            (None, Some(Window { room, .. })) if end > room => {
                ring_positions(&[group.start as u32], group.len, room)
            }
            (None, _) => in_order(group.view(self.has_window).keys.clone())?,
        };
        let stored = match copy {
            Some(copy) => Stored::Dense(copy),
            None => self.read(group, kv)?,
        };
        let blocks: &[Range<u32>] = match pass.bidirectional_layers {
            BidirectionalLayers::All => pass.blocks_of(group),
            BidirectionalLayers::Windowed if self.has_window => pass.blocks_of(group),
            BidirectionalLayers::Windowed | BidirectionalLayers::None => &[],
        };
        let query_bytes = positions.size() as u64 * backend.pair_bytes(self.heads as u64);
        let step = (backend.max_dequantized_bytes / query_bytes).max(MIN_PART_TOKENS);
        let step = step.min(group.len as u64) as i32;
        let mut parts: Vec<Array> = Vec::new();
        for first in (0..group.len).step_by(step as usize) {
            let len = step.min(group.len - first);
            // A part starts when the one before it is computed, and its scores are freed.
            let in_turn = |array: &Array| ops::after_any(array.clone(), parts.last());
            let stop = [first + len, self.heads, queries.dim(2)];
            let queries = in_turn(&ops::slice(queries, &[first, 0, 0], &stop)?)?;
            let tokens = group.start + first..group.start + first + len;
            let window = window.map(|window| window.tokens);
            let mask = block_mask(tokens, blocks, &in_turn(&positions)?, window, backend)?;
            let attended = match &stored {
                Stored::Dense(stored) => {
                    let whole = self.input(group, &queries, stored);
                    attend(&Attend { mask: &mask, len, ..whole }, self.scale, backend)?
                }
                Stored::Packed(stored) => {
                    let whole = self.input(group, &queries, stored);
                    attend_quantized(&Attend { mask: &mask, len, ..whole }, self.scale, backend)?
                }
            };
            parts.push(attended);
        }
        concatenate(&parts, 0)
    }
}

/// Views of these positions of a row's ring, in their order.
fn read_ring(ring: &Array, row: i32, positions: Range<i32>) -> Result<Vec<Array>, Exception> {
    let room = ring.dim(2);
    let first = positions.start % room;
    let end = first + positions.end - positions.start;
    let read = |places: Range<i32>| {
        let stop = [row + 1, ring.dim(1), places.end, ring.dim(3)];
        ops::slice(ring, &[row, 0, places.start, 0], &stop)
    };
    let pieces = [first..end.min(room), 0..end - room].into_iter();
    pieces.filter(|places| !places.is_empty()).map(read).collect()
}
