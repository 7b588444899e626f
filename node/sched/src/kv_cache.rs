//! Manages all KV memory of an engine under one budget, for both running sequences and the prefix cache.
//!
//! | term | meaning |
//! |---|---|
//! | row | The contiguous KV buffer of one sequence. A *long* row has more than `MAX_SHARED_CAPACITY` tokens. |
//! | slab | One allocation with one or more rows of equal capacity. |
//! | recurrent state | The fixed-size state of a Mamba-style or linear-attention layer, valid for one position only. |
//! | checkpoint | A snapshot of a row's recurrent states and sliding windows, which cannot simply be truncated. |
//! | scope | The requests that may share prefixes: one API key's, or one machine's without a key. |
//! | reserve | The part of the budget that is set aside for the vision tower (the image encoder). |
//! | warm, cold | A cached row is warm until its expiry time (`Row::expiry`), and cold afterwards. |
//! | spared | A user's cached row that batch sequences must not evict; see `sparing.rs`. |
//!
//! Short rows run in shared slabs: a cached prefix is copied in at admission, and the row is copied out for caching
//! when its sequence ends. `groups.rs` handles short rows with recurrent states. A long row has a slab of its own,
//! which becomes the cache entry when the sequence ends and is reused in place by the conversation's next turn. A
//! prompt can copy its prefix from any row with the same model and scope, running or cached.

mod checkpoints;
mod disk;
mod eviction;
mod groups;
mod placement;
mod prewarm;
mod row;
mod sparing;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::{CacheScope, ModelName};

use crate::kv_pool::{KvOp, KvPool, KvSlot, RowId, SlabId};
use crate::row_cost::{CAPACITY_STEP, RowCost};
pub(crate) use checkpoints::Cut;
pub use disk::copy::{CopiedTurn, CopyPlan, CopyVerdict, MAX_UNCOPIED_TOKENS, StoredPrefix, plan_copy};
pub use disk::{BLOCK_TOKENS, KvSource, SavePlan, restore_target};
use eviction::Reclaim;
pub(crate) use placement::{Placement, Prompt, RowOwner};
use row::Row;
pub(crate) use row::{CONVERSATION_LIFETIME, common_prefix, serves};
pub(crate) use sparing::Spared;

/// Maximum capacity, in tokens, of a KV row that shares its allocation (slab) with other rows.
pub(crate) const MAX_SHARED_CAPACITY: u32 = 4096;
/// The capacity of a long KV row is rounded up to a multiple of this many tokens. The step is large because every
/// resize copies the row, layer by layer.
const LONG_CAPACITY_STEP: u32 = 2048;
/// Rows with a slab of their own must leave `budget / SHORT_RESERVE_DIVISOR` bytes free for short rows, so that a code
/// completion still fits while agents with long contexts are running.
const SHORT_RESERVE_DIVISOR: u64 = 16;
/// Minimum length of a cached prefix that is reused. For a shorter prefix, copying the KV costs as much as recomputing
/// it.
pub(crate) const MIN_PREFIX_TOKENS: u32 = 16;
/// Minimum length of a prefix that is cached together with recurrent states or a checkpoint. Both take many megabytes,
/// however short the prefix is.
pub(crate) const MIN_STATE_TOKENS: u32 = 256;
/// Minimum length of a prefix that gets a checkpoint when several prompts are known to share the prefix. Lower than
/// `MIN_STATE_TOKENS`, since all these prompts reuse the same checkpoint.
pub(crate) const MIN_BRANCH_TOKENS: u32 = 32;
/// The unused rows of a mostly empty slab are freed at once if they exceed this size.
const MAX_UNUSED_BYTES: u64 = 512 << 20;

/// Size of the KV row that a sequence gets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowSize {
    capacity: u32,
    pub(crate) bytes: u64,
    pub(crate) is_own: bool,
    /// Bytes that the vision tower needs in addition to the row.
    pub(crate) reserve: u64,
}

impl RowSize {
    /// Size of the KV row for one stage of a pipeline-parallel model. `cost` covers only that stage's layers. Such a
    /// row is never resized.
    pub(crate) fn of_stage(cost: RowCost, tokens: u32) -> Self {
        let capacity = tokens.next_multiple_of(CAPACITY_STEP);
        Self { capacity, bytes: cost.of(capacity.into()), is_own: true, reserve: 0 }
    }

    /// Extra bytes needed temporarily to copy the row out of its shared slab. Zero if the row has its own slab.
    pub(crate) fn copy_bytes(self) -> u64 {
        if self.is_own { 0 } else { self.bytes }
    }
}

/// Total bytes of a set of running KV rows.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    all: u64,
    own: u64,
    /// The largest vision-tower reserve that any of the rows needs, in bytes.
    reserve: u64,
}

impl FromIterator<RowSize> for Usage {
    fn from_iter<I: IntoIterator<Item = RowSize>>(sizes: I) -> Self {
        sizes.into_iter().fold(Self::default(), |sum, size| Self {
            all: sum.all + size.bytes,
            own: sum.own + if size.is_own { size.bytes } else { 0 },
            reserve: sum.reserve.max(size.reserve),
        })
    }
}

#[derive(Debug, Clone)]
struct Model {
    cost: RowCost,
    /// The model's [`usable_context`] under the current budget.
    longest: u32,
    /// The scope and leading tokens of each recent prompt, used to detect prefixes that several prompts share.
    history: VecDeque<(CacheScope, Vec<u32>)>,
}

/// The KV rows and checkpoints of all models. Invariant: nothing is allocated beyond the budget. Times are monotonic,
/// from an origin of the caller's choice.
#[derive(Debug, Clone, Default)]
pub(crate) struct KvCache {
    /// Bytes for rows and checkpoints: `total` minus `reserve`.
    budget: u64,
    total: u64,
    /// Bytes that are reserved for the vision tower.
    reserve: u64,
    pool: KvPool,
    models: BTreeMap<ModelName, Model>,
    rows: BTreeMap<RowId, Row>,
    last_row: RowId,
    /// Whether the system is under memory pressure.
    is_under_pressure: bool,
}

/// Maximum sequence length (prompt plus output) that fits in a KV budget of `budget` bytes.
pub fn usable_context(cost: RowCost, budget: u64) -> u32 {
    cost.longest(long_limit(budget))
}

/// The smallest KV budget, in bytes, that lets one sequence hold this many tokens.
pub fn budget_for_context(cost: RowCost, tokens: u32) -> u64 {
    let row = cost.of(tokens.next_multiple_of(CAPACITY_STEP).into());
    row + row.div_ceil(SHORT_RESERVE_DIVISOR - 1)
}

fn long_limit(budget: u64) -> u64 {
    budget - budget / SHORT_RESERVE_DIVISOR
}

impl KvCache {
    /// Changes the budget. If running sequences exceed the new budget, they keep their KV, but no new row is allocated
    /// until usage has dropped below the budget.
    pub(crate) fn set_budget(&mut self, budget: u64, now: Duration) {
        self.total = budget;
        for model in self.models.values_mut() {
            model.longest = usable_context(model.cost, budget);
        }
        self.set_reserve(self.reserve, now);
    }

    pub(crate) fn reserve(&self) -> u64 {
        self.reserve
    }

    pub(crate) fn set_reserve(&mut self, bytes: u64, now: Duration) {
        self.reserve = bytes;
        self.budget = self.total.saturating_sub(bytes);
        self.reclaim(0, Reclaim::All { source: None }, now);
    }

    pub(crate) fn add_model(&mut self, model: ModelName, cost: RowCost) {
        let (longest, history) = (usable_context(cost, self.total), VecDeque::new());
        self.models.insert(model, Model { cost, longest, history });
    }

    /// Removes a model and frees all its KV.
    pub(crate) fn remove_model(&mut self, model: &ModelName) {
        let rows = self.rows.iter().filter(|(_, row)| row.model == *model);
        for id in rows.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
        self.pool.remove_model(model);
        self.models.remove(model);
    }

    pub(crate) fn cost(&self, model: &ModelName) -> RowCost {
        self.models.get(model).map_or(1.into(), |model| model.cost)
    }

    /// Maximum sequence length of this model that fits in the KV budget.
    pub(crate) fn longest(&self, model: &ModelName) -> u32 {
        self.models.get(model).map_or(0, |model| model.longest)
    }

    /// Maximum sequence length when `reserve` bytes of the budget are set aside for the vision tower. The result is
    /// rounded down to a multiple of `LONG_CAPACITY_STEP`, because row capacities are rounded up to such a multiple.
    pub(crate) fn longest_beside(&self, model: &ModelName, reserve: u64) -> u32 {
        let longest = usable_context(self.cost(model), self.total.saturating_sub(reserve));
        longest / LONG_CAPACITY_STEP * LONG_CAPACITY_STEP
    }

    /// Allocated bytes of all KV rows and checkpoints.
    pub(crate) fn allocated(&self) -> u64 {
        self.pool.allocated()
    }

    pub(crate) fn has_ops(&self) -> bool {
        self.pool.has_ops()
    }

    pub(crate) fn drain_ops(&mut self) -> Vec<(ModelName, KvOp)> {
        self.pool.drain_ops()
    }

    pub(crate) fn slot(&self, row: RowId) -> KvSlot {
        self.rows[&row].slot
    }

    pub(crate) fn size_of(&self, row: RowId) -> RowSize {
        self.rows[&row].size()
    }

    /// Chooses the size of a KV row for `tokens` tokens, given that `reserve` bytes of the budget are set aside for the
    /// vision tower. `tokens` must not exceed the model's [`usable_context`].
    pub(crate) fn size_for(&self, model: &ModelName, tokens: u32, reserve: u64) -> RowSize {
        let cost = self.cost(model);
        let size =
            |capacity: u32, is_own| RowSize { capacity, bytes: cost.of(capacity.into()), is_own, reserve: 0 };
        if tokens > MAX_SHARED_CAPACITY {
            let longest = self.longest(model).max(tokens);
            return size(tokens.next_multiple_of(LONG_CAPACITY_STEP).min(longest), true);
        }
        // A row in a shared slab briefly needs twice its memory when it is copied out for caching. So a row that would
        // take more than a quarter of the budget gets its own slab instead.
        let shared = size(tokens.next_power_of_two().max(CAPACITY_STEP), false);
        if shared.bytes <= self.total.saturating_sub(reserve) / 4 {
            shared
        } else {
            size(tokens.next_multiple_of(CAPACITY_STEP), true)
        }
    }

    /// Whether the running rows summed up in `usage` fit in the budget, if `reserve` bytes are set aside for the vision
    /// tower and all cached rows are evicted.
    pub(crate) fn holds_beside(&self, usage: Usage, reserve: u64) -> bool {
        let budget = self.total.saturating_sub(reserve.max(usage.reserve));
        usage.all <= budget && usage.own <= long_limit(budget)
    }

    /// Bytes of the KV rows of running sequences.
    pub(crate) fn running_bytes(&self) -> u64 {
        let running = self.rows.values().filter(|row| row.is_running);
        running.map(|row| row.size().bytes).sum()
    }

    /// Records that a running row now holds the KV of `tokens`, which must extend its previous tokens.
    pub(crate) fn advance(&mut self, id: RowId, tokens: &[u32]) {
        if let Some(row) = self.rows.get_mut(&id) {
            let new = &tokens[row.tokens.len()..];
            row.note_write(new.len() as u32);
            row.tokens.extend_from_slice(new);
        }
    }

    /// Records that a forward pass over `len` tokens was abandoned after only some layers. An abandoned prefill chunk
    /// leaves the recurrent states valid, because it updates them only after the last layer. An abandoned single-token
    /// step invalidates them, because each layer updates its state immediately.
    pub(crate) fn abandon_step(&mut self, id: RowId, len: u32) {
        if let Some(row) = self.rows.get_mut(&id) {
            row.note_write(len);
            row.has_valid_state &= len > 1;
        }
    }

    /// Moves the KV row of a finished or preempted sequence into the prefix cache. Frees the row instead if it is too
    /// short to be worth caching, or is not copied out of its shared slab.
    pub(crate) fn keep(&mut self, id: RowId, now: Duration) {
        let Some(row) = self.rows.get_mut(&id) else {
            return;
        };
        row.used = now;
        row.is_on_disk = false;
        let least = match row.cost.state {
            0 => MIN_PREFIX_TOKENS,
            _ => MIN_STATE_TOKENS,
        };
        let (is_long_enough, is_own) = (row.len() >= least, row.size().is_own);
        let is_kept =
            (is_long_enough || self.holds_uncached_branch(id)) && (is_own || self.copy_out(id, now));
        match self.rows.get_mut(&id).filter(|_| is_kept) {
            Some(row) => row.is_running = false,
            None => self.remove(id),
        }
        self.limit_cached(now);
    }

    /// Moves a KV row from its shared slab into a slab of its own, for caching. Returns `false` if another cached row
    /// already provides the same prefix, or if there is no memory for the copy.
    fn copy_out(&mut self, id: RowId, now: Duration) -> bool {
        let row = &self.rows[&id];
        let (model, cost, from, tokens) = (row.model.clone(), row.cost, row.slot, row.len());
        let covers = |other: &Row| {
            let is_peer = !other.is_running && other.is_in_scope(&model, row.scope);
            is_peer && other.tokens.starts_with(&row.tokens) && other.reusable(tokens) == tokens
        };
        if self.rows.values().any(covers)
            || !self.may_take(id, cost.of(tokens.into()), now)
            || !self.reclaim(cost.of(tokens.into()), Reclaim::All { source: None }, now)
        {
            return false;
        }
        self.pool.resize(&model, SlabId::Own(id), 1, tokens, cost);
        let to = self.pool.occupy(&model, SlabId::Own(id), id);
        self.pool.push(&model, KvOp::Copy { from, to, tokens });
        self.set_slot(id, to);
        self.vacate(&model, from);
        true
    }

    /// Frees a KV row and its checkpoints.
    pub(crate) fn remove(&mut self, id: RowId) {
        let Some(row) = self.rows.remove(&id) else {
            return;
        };
        for checkpoint in &row.checkpoints {
            self.pool.release_checkpoint(&row.model, checkpoint.id);
        }
        self.vacate(&row.model, row.slot);
    }

    fn vacate(&mut self, model: &ModelName, slot: KvSlot) {
        if let Some(moved) = self.pool.vacate(model, slot) {
            self.set_slot(moved, slot);
        }
        match slot.slab {
            SlabId::Shared(_) => {
                self.pool.shrink(25, MAX_UNUSED_BYTES);
            }
            SlabId::Group(_) => {
                let (_, used) = self.pool.rows(model, slot.slab);
                self.pool.resize(model, slot.slab, used, slot.capacity, self.cost(model));
            }
            SlabId::Own(_) => {}
        }
    }

    fn set_slot(&mut self, id: RowId, slot: KvSlot) {
        self.rows.entry(id).and_modify(|row| row.slot = slot);
    }

    /// Changes the capacity of a KV row that has its own slab.
    fn resize(&mut self, id: RowId, capacity: u32) {
        if let Some(row) = self.rows.get_mut(&id).filter(|row| row.slot.capacity != capacity) {
            self.pool.resize(&row.model, row.slot.slab, 1, capacity, row.cost);
            row.slot.capacity = capacity;
        }
    }

    /// Truncates a KV row to `len` tokens, which must be a [reusable](Row::reusable) length. If truncation alone cannot
    /// roll back the recurrent states or sliding windows, restores them from the checkpoint at `len`.
    fn rewind(&mut self, id: RowId, len: u32) {
        let Some(row) = self.rows.get_mut(&id) else {
            return;
        };
        if !row.can_truncate(len) {
            let Some(checkpoint) = row.checkpoints.iter().find(|saved| saved.position == len) else {
                unreachable!("a reusable length has a checkpoint");
            };
            let (id, to) = (checkpoint.id, row.slot);
            self.pool.push(&row.model, KvOp::RestoreCheckpoint { id, to });
            row.note_restore(len);
        }
        row.tokens.truncate(len as usize);
        for later in row.checkpoints.extract_if(.., |saved| saved.position > len) {
            self.pool.release_checkpoint(&row.model, later.id);
        }
    }
}
