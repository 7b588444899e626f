//! Groups short KV rows with recurrent (Mamba-style) states into shared slabs. A *row* is the KV buffer of one
//! sequence, and a *slab* is an allocation that holds one or more rows.
//!
//! If a step (forward pass) updates the states of only some rows in a slab, MLX copies the states of all of them. So a
//! row with recurrent states is prefilled in a slab of its own, and then joins a *group*: a slab of decoding rows of
//! the same priority class, which run in the same steps. A group's slab never has an unused row.

use std::time::Duration;

use pomona_common::GUARANTEED_BATCH_SLOTS;

use super::KvCache;
use super::eviction::Reclaim;
use crate::kv_pool::{KvOp, RowId, SlabId};

/// Maximum number of rows in a group's slab. At most `GUARANTEED_BATCH_SLOTS` batch-class sequences may join a step of
/// a more urgent class, and a group joins whole or not at all, so a larger group could never join. A small slab is
/// also cheap to resize when a row is added or removed.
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
        // Copy the row's whole capacity, since a step that is still in flight may have written KV beyond `row.tokens`.
        self.pool.push(&model, KvOp::Copy { from, to, tokens: from.capacity });
        self.set_slot(id, to);
        self.vacate(&model, from);
    }

    /// Finds the largest group that row `id` can join, and returns that group's row count and slab.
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
