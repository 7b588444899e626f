//! KV memory in symbols: each position holds a hash of the tokens up to it, so a wrong or stale one is noticed.

use std::collections::BTreeMap;

use pomona_sched::{CheckpointId, KvOp, KvSlot, RowCost, RowWork, SlabId};

#[derive(Debug, Clone, Default)]
struct Row {
    full: Vec<u64>,
    ring: Vec<u64>,
    state: u64,
}

pub(crate) struct Memory {
    cost: RowCost,
    slabs: BTreeMap<SlabId, Vec<Row>>,
    checkpoints: BTreeMap<CheckpointId, (u32, Row)>,
    /// Tokens that were copied from row to row.
    pub(crate) copied: u64,
}

/// Hashes of all prefixes of `tokens`, from the empty one on.
fn hashes(tokens: &[u32]) -> Vec<u64> {
    let next = |hash: &mut u64, token: &u32| {
        *hash = (*hash ^ u64::from(*token)).wrapping_mul(0x0100_0000_01b3).wrapping_add(1);
        Some(*hash)
    };
    [0].into_iter().chain(tokens.iter().scan(0, next)).collect()
}

impl Memory {
    pub(crate) fn new(cost: RowCost) -> Self {
        Self { cost, slabs: BTreeMap::new(), checkpoints: BTreeMap::new(), copied: 0 }
    }

    pub(crate) fn bytes(&self) -> u64 {
        let rows = self.slabs.values().flatten().map(|row| self.cost.of(row.full.len() as u64));
        let checkpoints = self.checkpoints.values().map(|(position, _)| self.cost.checkpoint(*position));
        rows.chain(checkpoints).sum()
    }

    fn row(&mut self, slot: KvSlot) -> &mut Row {
        let row = &mut self.slabs.get_mut(&slot.slab).unwrap()[slot.row as usize];
        assert_eq!(row.full.len(), slot.capacity as usize);
        row
    }

    /// Sizes of the window and its ring; empty ones without a window.
    fn window(&self) -> (usize, usize) {
        let window = self.cost.window;
        window.map_or((0, 0), |window| (window.tokens as usize, window.room as usize))
    }

    pub(crate) fn apply(&mut self, op: KvOp) {
        let (window, room) = self.window();
        match op {
            KvOp::Resize { slab, rows, capacity } => {
                let slab = self.slabs.entry(slab).or_default();
                slab.resize(rows as usize, Row::default());
                for row in slab {
                    row.full.resize(capacity as usize, 0);
                    row.ring.resize(room.min(capacity as usize), 0);
                }
            }
            KvOp::Copy { from, to, tokens } => {
                self.copied += u64::from(tokens);
                let (from, tokens) = (self.row(from).clone(), tokens as usize);
                let (to, in_ring) = (self.row(to), tokens.min(room));
                to.full[..tokens].copy_from_slice(&from.full[..tokens]);
                to.ring[..in_ring].copy_from_slice(&from.ring[..in_ring]);
                to.state = from.state;
            }
            KvOp::SaveCheckpoint { id, from, position } => {
                let row = self.row(from).clone();
                self.checkpoints.insert(id, (position, row));
            }
            KvOp::RestoreCheckpoint { id, to } => {
                let (position, saved) = self.checkpoints[&id].clone();
                let (to, position) = (self.row(to), position as usize);
                to.state = saved.state;
                for at in position.saturating_sub(window)..position {
                    to.ring[at % room] = saved.ring[at % room];
                }
            }
            KvOp::DropCheckpoint(id) => drop(self.checkpoints.remove(&id).unwrap()),
        }
    }

    /// Checks that a row holds what a step attends to, and writes the step. The state of a chunk is written only when the
    /// step `is_complete`.
    pub(crate) fn compute(&mut self, work: &RowWork, tokens: &[u32], is_complete: bool) {
        let (start, end) = (work.start as usize, (work.start + work.len) as usize);
        let ((window, room), has_state) = (self.window(), self.cost.state > 0);
        let hashes = hashes(&tokens[..end]);
        let row = self.row(work.kv_slot);
        row.full[start..end].copy_from_slice(&hashes[start + 1..]);
        assert!(row.full[..end] == hashes[1..], "wrong KV before {start}");
        if window > 0 {
            (start..end).for_each(|at| row.ring[at % room] = hashes[at + 1]);
            // CUDA pads chunks.
            let padded = if work.len > 1 { work.len.next_multiple_of(64) as usize } else { 0 };
            (end..row.full.len().min(start + padded)).for_each(|at| row.ring[at % room] = 0);
            let mut seen = (start + 1).saturating_sub(window)..end;
            assert!(seen.all(|at| row.ring[at % room] == hashes[at + 1]), "wrong window before {start}");
        }
        if has_state {
            let is_resumed = work.len == 1 && row.state == hashes[end];
            assert!(row.state == hashes[start] || is_resumed, "wrong state before {start}");
            if is_complete || work.len == 1 {
                row.state = hashes[end];
            }
        }
    }
}
