//! Allocates KV *rows* (one contiguous KV buffer per sequence) within *slabs*, the arrays that hold one or more rows.
//! The pool only does the accounting: the engine owns the memory, and executes the pool's [`KvOp`]s in order.

use std::collections::BTreeMap;

use pomona_common::ModelName;

use crate::row_cost::RowCost;

/// Identifies a KV row, the KV buffer of one sequence. Never reused within one engine.
pub(crate) type RowId = u64;
/// Identifies a checkpoint: a snapshot of a sequence's recurrent states and sliding-window KV, from which a later
/// prompt can resume. Never reused within one engine.
pub type CheckpointId = u64;

/// Identifies a slab: the arrays that hold one or more KV rows of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlabId {
    /// A slab shared by running sequences whose rows have this capacity in tokens, so that their attention is batched.
    Shared(u32),
    /// A slab shared by short sequences of a recurrent model that run in the same steps. Named after its first row.
    Group(RowId),
    /// A slab that holds a single row: a long sequence, or an entry of the prefix cache.
    Own(RowId),
}

/// The location of a KV row within a slab.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KvSlot {
    pub slab: SlabId,
    /// Tokens that each row of this slab can hold.
    pub capacity: u32,
    /// Index of the row within the slab.
    pub row: u32,
}

impl KvSlot {
    /// A row of the shared slab with this capacity.
    pub const fn shared(capacity: u32, row: u32) -> Self {
        Self { slab: SlabId::Shared(capacity), capacity, row }
    }
}

/// A change of one model's KV memory, to be carried out in order before the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvOp {
    /// Resize a slab, keeping the contents that fit and zeroing new parts. Zero rows frees the slab.
    Resize {
        slab: SlabId,
        rows: u32,
        capacity: u32,
    },
    /// Copy the KV of a row's first tokens, with its sliding windows and recurrent states, into another row.
    Copy {
        from: KvSlot,
        to: KvSlot,
        tokens: u32,
    },
    /// Snapshot a row's recurrent states, and the sliding-window KV of the tokens just before `position`.
    SaveCheckpoint {
        id: CheckpointId,
        from: KvSlot,
        position: u32,
    },
    /// Restore a snapshot into a row.
    RestoreCheckpoint {
        id: CheckpointId,
        to: KvSlot,
    },
    DropCheckpoint(CheckpointId),
}

#[derive(Debug, Clone)]
struct Slab {
    rows: u32,
    capacity: u32,
    row_bytes: u64,
    /// The occupied rows, without gaps.
    used: Vec<RowId>,
}

impl Slab {
    fn unused_bytes(&self) -> u64 {
        u64::from(self.rows - self.used.len() as u32) * self.row_bytes
    }
}

/// The slabs and checkpoints of all models, with the bytes that they take.
#[derive(Debug, Clone, Default)]
pub(crate) struct KvPool {
    slabs: BTreeMap<(ModelName, SlabId), Slab>,
    /// Bytes of each checkpoint, and the number of rows that refer to it.
    checkpoints: BTreeMap<CheckpointId, (u64, u32)>,
    last_checkpoint: CheckpointId,
    allocated: u64,
    ops: Vec<(ModelName, KvOp)>,
}

impl KvPool {
    /// Bytes of all slabs and checkpoints.
    pub(crate) fn allocated(&self) -> u64 {
        self.allocated
    }

    /// A slab's numbers of allocated rows and of occupied rows.
    pub(crate) fn rows(&self, model: &ModelName, slab: SlabId) -> (u32, u32) {
        let slab = self.slabs.get(&(model.clone(), slab));
        slab.map_or((0, 0), |slab| (slab.rows, slab.used.len() as u32))
    }

    pub(crate) fn resize(&mut self, model: &ModelName, id: SlabId, rows: u32, capacity: u32, cost: RowCost) {
        self.reshape((model.clone(), id), rows, capacity, cost.of(capacity.into()));
    }

    fn reshape(&mut self, key: (ModelName, SlabId), rows: u32, capacity: u32, row_bytes: u64) {
        let old = self.slabs.remove(&key);
        self.allocated -= old.as_ref().map_or(0, |old| u64::from(old.rows) * old.row_bytes);
        self.allocated += u64::from(rows) * row_bytes;
        let slab = key.1;
        self.push(&key.0, KvOp::Resize { slab, rows, capacity });
        if rows > 0 {
            let used = old.map_or_else(Vec::new, |old| old.used);
            let slab = Slab { rows, capacity, row_bytes, used };
            self.slabs.insert(key, slab);
        }
    }

    /// Occupies a slab's first free row. The caller ensures that there is one.
    pub(crate) fn occupy(&mut self, model: &ModelName, id: SlabId, row: RowId) -> KvSlot {
        let slab = self.slabs.get_mut(&(model.clone(), id));
        let Some(slab) = slab.filter(|slab| slab.unused_bytes() > 0) else {
            unreachable!("the slab was given a free row");
        };
        slab.used.push(row);
        KvSlot { slab: id, capacity: slab.capacity, row: slab.used.len() as u32 - 1 }
    }

    /// Records a row whose memory the engine allocates on its own, so no `KvOp` is emitted.
    pub(crate) fn book(&mut self, model: &ModelName, row: RowId, capacity: u32, cost: RowCost) -> KvSlot {
        self.resize(model, SlabId::Own(row), 1, capacity, cost);
        self.ops.pop();
        self.occupy(model, SlabId::Own(row), row)
    }

    /// Frees a row. To keep a shared slab compact, the slab's last row is moved into the gap. Returns the id of the
    /// moved row, if any.
    pub(crate) fn vacate(&mut self, model: &ModelName, slot: KvSlot) -> Option<RowId> {
        let key = (model.clone(), slot.slab);
        if matches!(slot.slab, SlabId::Own(_)) {
            self.reshape(key, 0, 0, 0);
            return None;
        }
        let slab = self.slabs.get_mut(&key)?;
        slab.used.swap_remove(slot.row as usize);
        let moved = *slab.used.get(slot.row as usize)?;
        let copy = KvOp::Copy {
            from: KvSlot { row: slab.used.len() as u32, ..slot },
            to: slot,
            tokens: slot.capacity,
        };
        self.push(model, copy);
        Some(moved)
    }

    /// Frees the unused rows of slabs that are at most `used_percent` occupied, if those rows take more than
    /// `min_bytes`. Returns whether any slab shrank.
    pub(crate) fn shrink(&mut self, used_percent: u32, min_bytes: u64) -> bool {
        let is_idle = |slab: &Slab| {
            slab.unused_bytes() > min_bytes && 100 * slab.used.len() as u32 <= used_percent * slab.rows
        };
        let idle = self.slabs.iter().filter(|(_, slab)| is_idle(slab));
        let idle: Vec<_> = idle.map(|(key, slab)| (key.clone(), slab.clone())).collect();
        for (key, slab) in &idle {
            self.reshape(key.clone(), slab.used.len() as u32, slab.capacity, slab.row_bytes);
        }
        !idle.is_empty()
    }

    pub(crate) fn save_checkpoint(
        &mut self,
        model: &ModelName,
        from: KvSlot,
        position: u32,
        bytes: u64,
    ) -> CheckpointId {
        self.last_checkpoint += 1;
        let id = self.last_checkpoint;
        self.checkpoints.insert(id, (bytes, 1));
        self.allocated += bytes;
        self.push(model, KvOp::SaveCheckpoint { id, from, position });
        id
    }

    /// Increments a checkpoint's reference count.
    pub(crate) fn share_checkpoint(&mut self, id: CheckpointId) {
        self.checkpoints.entry(id).and_modify(|(_, rows)| *rows += 1);
    }

    /// Decrements a checkpoint's reference count, and frees the checkpoint at zero.
    pub(crate) fn release_checkpoint(&mut self, model: &ModelName, id: CheckpointId) {
        let Some((bytes, rows)) = self.checkpoints.get_mut(&id) else {
            return;
        };
        *rows -= 1;
        if *rows == 0 {
            self.allocated -= *bytes;
            self.checkpoints.remove(&id);
            self.push(model, KvOp::DropCheckpoint(id));
        }
    }

    /// Drops a model's slabs and pending operations, after all its rows have been freed. No `KvOp` is emitted, since
    /// the engine frees the model's memory as a whole.
    pub(crate) fn remove_model(&mut self, model: &ModelName) {
        for (_, slab) in self.slabs.extract_if(.., |(owner, _), _| owner == model) {
            self.allocated -= u64::from(slab.rows) * slab.row_bytes;
        }
        self.ops.retain(|(owner, _)| owner != model);
    }

    pub(crate) fn push(&mut self, model: &ModelName, op: KvOp) {
        self.ops.push((model.clone(), op));
    }

    pub(crate) fn has_ops(&self) -> bool {
        !self.ops.is_empty()
    }

    /// Takes the operations that were queued since the last call.
    pub(crate) fn drain_ops(&mut self) -> Vec<(ModelName, KvOp)> {
        std::mem::take(&mut self.ops)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_of(rows: u32, used: u64) -> (ModelName, KvPool) {
        let (model, mut pool) = ("m".parse().unwrap(), KvPool::default());
        pool.resize(&model, SlabId::Shared(256), rows, 256, 1.into());
        for row in 0..used {
            pool.occupy(&model, SlabId::Shared(256), row);
        }
        pool.drain_ops();
        (model, pool)
    }

    #[test]
    fn last_row_is_moved_into_a_freed_slot() {
        let (model, mut pool) = pool_of(4, 3);
        assert_eq!(pool.vacate(&model, KvSlot::shared(256, 0)), Some(2));
        let copy = KvOp::Copy { from: KvSlot::shared(256, 2), to: KvSlot::shared(256, 0), tokens: 256 };
        assert_eq!(pool.drain_ops(), [(model.clone(), copy)]);
        assert_eq!(pool.vacate(&model, KvSlot::shared(256, 1)), None);
    }

    #[test]
    fn only_slabs_that_are_idle_enough_shrink() {
        let (_, mut pool) = pool_of(16, 12);
        assert!(!pool.shrink(50, 0) && !pool.shrink(100, 4 * 256));
        assert!(pool.shrink(100, 0));
        assert_eq!(pool.allocated(), 12 * 256);
    }

    #[test]
    fn a_shared_checkpoint_counts_once_until_its_last_row_is_gone() {
        let (model, mut pool) = pool_of(1, 1);
        let id = pool.save_checkpoint(&model, KvSlot::shared(256, 0), 100, 1000);
        pool.share_checkpoint(id);
        pool.release_checkpoint(&model, id);
        assert_eq!(pool.allocated(), 1256);
        pool.release_checkpoint(&model, id);
        assert_eq!(pool.allocated(), 256);
    }
}
