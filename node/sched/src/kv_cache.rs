//! All KV rows of an engine under one budget: those of running sequences, and those that are cached for later prompts.
//!
//! Short rows run in shared slabs, and are copied in and out; `groups.rs` has those with recurrent states.
//! A long row has a slab of its own: it stays as the cache
//! entry when its answer ends, and the next turn takes it back. Any row, running or not, is a source of prefixes for
//! prompts with the same model and salt. Recurrent states and sliding windows go back to checkpoints only.

mod checkpoints;
mod disk;
mod eviction;
mod groups;
mod placement;
mod row;
mod spare;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::ModelName;

use crate::kv_pool::{KvOp, KvPool, KvSlot, RowId, SlabId};
use crate::row_cost::{CAPACITY_STEP, RowCost};
pub(crate) use checkpoints::Cut;
pub use disk::copy::{CopiedTurn, CopyPlan, CopyVerdict, MAX_UNCOPIED_TOKENS, StoredPrefix, plan_copy};
pub use disk::{BLOCK_TOKENS, KvSource, SavePlan, restore_target};
use eviction::Reclaim;
pub(crate) use placement::{Placement, Prompt, RowOwner};
use row::Row;
pub(crate) use row::common_prefix;

/// Longest row of a shared slab, in tokens.
pub(crate) const MAX_SHARED_CAPACITY: u32 = 4096;
/// Long rows hold a multiple of this many tokens. Growing copies the row, layer by layer.
const LONG_CAPACITY_STEP: u32 = 2048;
/// Divisor of the budget that running long rows leave to short ones, so that an editor finds memory beside agents.
const SHORT_RESERVE_DIVISOR: u64 = 16;
/// Shortest prefix worth a copy: below it the copy costs as much as the tokens.
pub(crate) const MIN_PREFIX_TOKENS: u32 = 16;
/// The same for recurrent states and checkpoints, which take many megabytes.
const MIN_STATE_TOKENS: u32 = 256;
/// The same where other prompts are known to share the prefix, so that one checkpoint serves them all.
pub(crate) const MIN_BRANCH_TOKENS: u32 = 32;
/// Spare rows of a mostly idle slab are freed at once beyond this size.
const MAX_SPARE_BYTES: u64 = 512 << 20;

/// Size of the row that a sequence gets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowSize {
    capacity: u32,
    pub(crate) bytes: u64,
    pub(crate) is_own: bool,
    /// Bytes that the vision tower needs beside it.
    pub(crate) reserve: u64,
}

impl RowSize {
    /// That of a stage whose layers have this cost. It never grows.
    pub(crate) fn of_stage(cost: RowCost, tokens: u32) -> Self {
        let capacity = tokens.next_multiple_of(CAPACITY_STEP);
        Self { capacity, bytes: cost.of(capacity.into()), is_own: true, reserve: 0 }
    }

    /// Bytes that the row takes on top while it moves to another slab.
    pub(crate) fn copy_bytes(self) -> u64 {
        if self.is_own { 0 } else { self.bytes }
    }
}

/// Bytes of some running rows.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    all: u64,
    own: u64,
    /// The largest reserve that one of them needs.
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
    /// Its [`usable_context`] under the current budget.
    longest: u32,
    /// Salts and first tokens of recent prompts, to find prefixes that they share.
    history: VecDeque<(u64, Vec<u32>)>,
}

/// Invariant: nothing is allocated beyond the budget. Times are since an origin of the caller's choice, monotonic.
#[derive(Debug, Clone, Default)]
pub(crate) struct KvCache {
    /// Bytes for rows and checkpoints: the total without the reserve.
    budget: u64,
    total: u64,
    /// Bytes that are lent to the vision tower.
    reserve: u64,
    pool: KvPool,
    models: BTreeMap<ModelName, Model>,
    rows: BTreeMap<RowId, Row>,
    last_row: RowId,
    /// Whether the system needs memory back.
    is_under_pressure: bool,
}

/// Tokens of prompt and answer that one sequence can hold under a KV budget, in bytes.
pub fn usable_context(cost: RowCost, budget: u64) -> u32 {
    cost.longest(long_limit(budget))
}

/// The smallest KV budget that gives a sequence this many tokens, in bytes.
pub fn budget_for_context(cost: RowCost, tokens: u32) -> u64 {
    let row = cost.of(tokens.next_multiple_of(CAPACITY_STEP).into());
    row + row.div_ceil(SHORT_RESERVE_DIVISOR - 1)
}

fn long_limit(budget: u64) -> u64 {
    budget - budget / SHORT_RESERVE_DIVISOR
}

impl KvCache {
    /// Changes the budget. Running rows stay; nothing new fits until they are under it.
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

    /// Forgets a model with all its rows.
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

    /// Tokens in the longest row of a model that the budget holds.
    pub(crate) fn longest(&self, model: &ModelName) -> u32 {
        self.models.get(model).map_or(0, |model| model.longest)
    }

    /// Tokens in the longest row of a model that surely fits beside a reserve, however it is rounded.
    pub(crate) fn longest_beside(&self, model: &ModelName, reserve: u64) -> u32 {
        let longest = usable_context(self.cost(model), self.total.saturating_sub(reserve));
        longest / LONG_CAPACITY_STEP * LONG_CAPACITY_STEP
    }

    /// Bytes of all slabs and checkpoints.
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

    /// Size of a row for this many tokens, which are within the usable context, beside a reserve of this size.
    pub(crate) fn size_for(&self, model: &ModelName, tokens: u32, reserve: u64) -> RowSize {
        let cost = self.cost(model);
        let size =
            |capacity: u32, is_own| RowSize { capacity, bytes: cost.of(capacity.into()), is_own, reserve: 0 };
        if tokens > MAX_SHARED_CAPACITY {
            let longest = self.longest(model).max(tokens);
            return size(tokens.next_multiple_of(LONG_CAPACITY_STEP).min(longest), true);
        }
        // A shared row needs room for the copy that keeps it.
        let shared = size(tokens.next_power_of_two().max(CAPACITY_STEP), false);
        match shared.bytes <= self.total.saturating_sub(reserve) / 4 {
            true => shared,
            false => size(tokens.next_multiple_of(CAPACITY_STEP), true),
        }
    }

    /// Whether rows of these sizes can run together beside a reserve, after everything cached is evicted.
    pub(crate) fn holds_beside(&self, usage: Usage, reserve: u64) -> bool {
        let budget = self.total.saturating_sub(reserve.max(usage.reserve));
        usage.all <= budget && usage.own <= long_limit(budget)
    }

    /// Bytes of the rows of running sequences.
    pub(crate) fn running_bytes(&self) -> u64 {
        let running = self.rows.values().filter(|row| row.is_running);
        running.map(|row| row.size().bytes).sum()
    }

    /// Records that a running row now holds these tokens, which continue those that it had.
    pub(crate) fn advance(&mut self, id: RowId, tokens: &[u32]) {
        if let Some(row) = self.rows.get_mut(&id) {
            let new = &tokens[row.tokens.len()..];
            row.note_write(new.len() as u32);
            row.tokens.extend_from_slice(new);
        }
    }

    /// Records a step of `len` tokens that only some layers have computed. The engine writes the states of a chunk after
    /// its last layer, and those of a single token at once.
    pub(crate) fn abandon_step(&mut self, id: RowId, len: u32) {
        if let Some(row) = self.rows.get_mut(&id) {
            row.note_write(len);
            row.has_valid_state &= len > 1;
        }
    }

    /// Caches the row of a sequence that ends or waits, if it is worth its memory.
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

    /// Moves a row from its shared slab to one of its own, unless another row has its tokens or memory is short.
    fn copy_out(&mut self, id: RowId, now: Duration) -> bool {
        let row = &self.rows[&id];
        let (model, cost, from, tokens) = (row.model.clone(), row.cost, row.slot, row.len());
        let covers = |other: &Row| {
            let is_peer = !other.is_running && other.is_in_scope(&model, row.salt);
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

    /// Frees a row with its checkpoints.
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
                self.pool.shrink(25, MAX_SPARE_BYTES);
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

    /// Changes the capacity of a row with a slab of its own.
    fn resize(&mut self, id: RowId, capacity: u32) {
        if let Some(row) = self.rows.get_mut(&id).filter(|row| row.slot.capacity != capacity) {
            self.pool.resize(&row.model, row.slot.slab, 1, capacity, row.cost);
            row.slot.capacity = capacity;
        }
    }

    /// Truncates a row to a length that is [reusable](Row::reusable), through a checkpoint where it needs one.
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
