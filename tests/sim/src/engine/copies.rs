//! KV-cache copies beside an engine's steps: moved rows, resized slabs and checkpoints, with as many reads and writes as
//! `node/engine/src/kv.rs` causes in MLX.

use std::collections::BTreeMap;

use pomona_common::ModelName;
use pomona_sched::{KvOp, RowCost, SlabId};

#[derive(Default)]
pub(super) struct Copies {
    /// Bytes of each slab.
    slabs: BTreeMap<(ModelName, SlabId), u64>,
    bytes: u64,
}

impl Copies {
    /// Counts a change that the scheduler has decided.
    pub(super) fn follow(&mut self, model: &ModelName, op: KvOp, cost: RowCost) {
        self.bytes += match op {
            KvOp::Resize { slab, rows, capacity } => {
                let (key, new) = ((model.clone(), slab), u64::from(rows) * cost.of(capacity.into()));
                let old = match rows {
                    0 => self.slabs.remove(&key),
                    _ => self.slabs.insert(key, new),
                };
                // All of the new slab is written, and what stays of the old one read and written.
                new + 2 * old.unwrap_or(0).min(new)
            }
            // Within a slab, through a temporary array.
            KvOp::Copy { from, to, tokens } if from.slab == to.slab => 4 * cost.of(tokens.into()),
            KvOp::Copy { tokens, .. } => 2 * cost.of(tokens.into()),
            KvOp::SaveCheckpoint { .. } | KvOp::RestoreCheckpoint { .. } => 2 * cost.checkpoint(u32::MAX),
            KvOp::DropCheckpoint(_) => 0,
        };
    }

    /// Counts bytes that are exported or imported.
    pub(super) fn add(&mut self, bytes: u64) {
        self.bytes += 2 * bytes;
    }

    /// Forgets an unloaded model.
    pub(super) fn forget(&mut self, model: &ModelName) {
        self.slabs.retain(|(of, _), _| of != model);
    }

    /// Bytes read and written since the last call.
    pub(super) fn take(&mut self) -> u64 {
        std::mem::take(&mut self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use pomona_sched::KvSlot;

    use super::*;

    #[test]
    fn reads_and_writes_are_counted() {
        let model: ModelName = "m".parse().unwrap();
        let resize = |rows| KvOp::Resize { slab: SlabId::Shared(256), rows, capacity: 256 };
        let moved = KvOp::Copy { from: KvSlot::shared(256, 1), to: KvSlot::shared(256, 0), tokens: 256 };
        let mut copies = Copies::default();
        for op in [resize(1), resize(2), moved, resize(1), resize(0)] {
            copies.follow(&model, op, 10.into());
        }
        // One new; two, of which one stays; a move; one that stays; none.
        assert_eq!((copies.take(), copies.take()), ((1 + 4 + 4 + 3) * 2560, 0));
    }
}
