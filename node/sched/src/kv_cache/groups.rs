//! Groups short KV rows with recurrent states into shared slabs.
//!
//! A step that updates only some states of a slab makes MLX copy all of them. So such a row prefills in a slab of its
//! own, and then joins a *group* of rows that run in the same steps: the decoding rows of its class. A group's slab
//! never has an unused row.

use std::time::Duration;

use pomona_common::GUARANTEED_BATCH_SLOTS;

use super::KvCache;
use super::eviction::Reclaim;
use crate::kv_pool::{KvOp, RowId, SlabId};

/// Most rows in one group's slab. A whole group can then piggyback on a more urgent step, and little is copied when a
/// row joins or leaves.
const MAX_GROUP_ROWS: u32 = GUARANTEED_BATCH_SLOTS;

impl KvCache {
    /// Records that a sequence has begun to decode, and moves its row into a slab with other decoding rows if memory
    /// allows.
    pub(crate) fn begin_decoding(&mut self, id: RowId, now: Duration) {
        let Some(row) = self.rows.get(&id).filter(|row| matches!(row.slot.slab, SlabId::Group(_))) else {
            return;
        };
        let (model, cost, from, bytes) = (row.model.clone(), row.cost, row.slot, row.size().bytes);
        let group = self.fullest_open_group(id);
        self.rows.entry(id).and_modify(|row| row.is_decoding = true);
        let Some((rows, slab)) = group else {
            return;
        };
        if !self.may_take(id, bytes, now) || !self.reclaim(bytes, Reclaim::All { source: None }, now) {
            return;
        }

        self.pool.resize(&model, slab, rows + 1, from.capacity, cost);
        let to = self.pool.occupy(&model, slab, id);
        // Copy the whole capacity, since a pipelined step may already have written beyond the known tokens.
        self.pool.push(&model, KvOp::Copy { from, to, tokens: from.capacity });
        self.set_slot(id, to);
        self.vacate(&model, from);
    }

    /// The fullest group that a row may join: its number of rows, and its slab.
    fn fullest_open_group(&self, id: RowId) -> Option<(u32, SlabId)> {
        let row = &self.rows[&id];
        let peers = self.rows.values().filter(|other| {
            let shares_steps = other.class == row.class && other.is_editors == row.is_editors;
            other.is_decoding
                && shares_steps
                && other.slot.capacity == row.slot.capacity
                && other.model == row.model
        });

        let groups = peers.map(|other| other.slot.slab).filter(|slab| matches!(slab, SlabId::Group(_)));
        let sized = groups.map(|slab| (self.pool.rows(&row.model, slab).1, slab));
        sized.filter(|(rows, _)| *rows < MAX_GROUP_ROWS).max()
    }
}
