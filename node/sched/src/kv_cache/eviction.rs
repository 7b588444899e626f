//! Evicts cached KV rows and checkpoints, the least valuable first. A long row is truncated before it is dropped
//! entirely.
//!
//! A *row* is the KV buffer of one sequence; it is *long* above `MAX_SHARED_CAPACITY` tokens, and *short* otherwise. A
//! cached row *expires* when its reuse becomes unlikely (`Row::expiry`). A *checkpoint* is a snapshot of a row's
//! recurrent (Mamba-style) states and sliding windows. *Batch* is the lowest priority class.

use std::time::Duration;

use pomona_common::Class;

use super::row::{Rank, Row};
use super::{KvCache, LONG_CAPACITY_STEP, SHORT_RESERVE_DIVISOR};
use crate::kv_pool::RowId;
use crate::row_cost::CAPACITY_STEP;

/// Maximum number of cached KV rows. Every new prompt is compared with each row, and Metal limits the number of
/// buffers.
const MAX_CACHED_ROWS: usize = 256;
/// Maximum total size of cached short KV rows, so that an editor's many code completions do not fill a large budget.
const MAX_SHORT_BYTES: u64 = 2 << 30;

/// Selects which cached rows may be evicted to free memory. `source` is the row from which the caller is about to copy
/// a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reclaim {
    /// Only rows past their [expiry](Row::expiry), except `source`.
    Cold { source: Option<RowId> },
    /// Any row that is not running; `source` is evicted last.
    All { source: Option<RowId> },
}

impl KvCache {
    /// Evicts cached KV until an allocation of `bytes` fits in the budget. Returns whether it fits.
    pub(super) fn reclaim(&mut self, bytes: u64, reclaim: Reclaim, now: Duration) -> bool {
        if bytes > 0 && self.running_bytes() + bytes > self.budget {
            return false;
        }
        loop {
            let deficit = (self.allocated() + bytes).saturating_sub(self.budget);
            if deficit == 0 {
                return true;
            }
            if !self.free_some(deficit, reclaim, now) {
                return false;
            }
        }
    }

    fn free_some(&mut self, deficit: u64, reclaim: Reclaim, now: Duration) -> bool {
        let (Reclaim::Cold { source } | Reclaim::All { source }) = reclaim;
        let evict = |cache: &mut Self, may_go: &dyn Fn(RowId, &Row) -> bool| {
            let victim = cache.least_valuable(may_go);
            victim.map(|victim| cache.evict(victim, deficit, now)).is_some()
        };
        let is_other = |id| Some(id) != source;
        let spared = self.evicted_last(now);
        let is_open = |row: &Row| spared.is_none_or(|spared| !spared.includes(row, now));
        if self.pool.shrink(50, 0)
            || evict(self, &|id, row| is_other(id) && row.expiry() <= now && is_open(row))
        {
            return true;
        }

        // Beside a job, evict all other rows before users' conversations, even the batch row that is to be copied.
        if spared.is_some()
            && matches!(reclaim, Reclaim::All { .. })
            && (self.pool.shrink(100, 0)
                || evict(self, &|id, row| is_other(id) && is_open(row))
                || evict(self, &|_, row| row.class == Class::Batch))
        {
            return true;
        }

        match reclaim {
            Reclaim::Cold { .. } => false,
            Reclaim::All { .. } => {
                self.pool.shrink(100, 0)
                    || self.drop_running_checkpoint(Rank::Periodic)
                    || evict(self, &|id, row| is_other(id) && !row.is_long())
                    || evict(self, &|id, _| is_other(id))
                    || evict(self, &|_, _| true)
                    || self.drop_running_checkpoint(Rank::Boundary)
            }
        }
    }

    /// Bytes of the cached KV rows that are also saved on disk, with their checkpoints.
    pub(crate) fn bytes_on_disk(&self) -> u64 {
        let rows = self.cached().filter(|(_, row)| row.is_on_disk);
        rows.map(|(_, row)| row.size().bytes + row.checkpoint_bytes(Rank::Boundary)).sum()
    }

    /// Evicts cached rows that are also saved on disk, until an allocation of `bytes` fits in the budget or no such row
    /// is left.
    pub(crate) fn evict_on_disk(&mut self, bytes: u64, now: Duration) {
        while self.allocated() + bytes > self.budget
            && let Some(victim) = self.least_valuable(&|_, row| row.is_on_disk)
        {
            self.evict(victim, self.allocated() + bytes - self.budget, now);
        }
    }

    fn cached(&self) -> impl Iterator<Item = (RowId, &Row)> {
        let cached = self.rows.iter().filter(|(_, row)| !row.is_running);
        cached.map(|(id, row)| (*id, row))
    }

    fn least_valuable(&self, may_go: &dyn Fn(RowId, &Row) -> bool) -> Option<RowId> {
        let candidates = self.cached().filter(|(id, row)| may_go(*id, row));
        candidates.min_by_key(|(_, row)| row.expiry()).map(|(id, _)| id)
    }

    fn drop_running_checkpoint(&mut self, up_to: Rank) -> bool {
        let running = self.rows.iter().filter(|(_, row)| row.is_running);
        let most = running
            .filter_map(|(id, row)| Some((row.checkpoints.len(), *id, row.least_checkpoint(up_to)?)))
            .max();
        most.map(|(_, id, index)| self.drop_checkpoint(id, index)).is_some()
    }

    /// Frees about `deficit` bytes from a long cached row by truncating it or dropping a checkpoint. Removes the whole
    /// row if it is short or superseded, or if too little of it would remain.
    fn evict(&mut self, id: RowId, deficit: u64, now: Duration) {
        let row = &self.rows[&id];
        if !row.is_long() || row.is_superseded {
            return self.remove(id);
        }
        if row.checkpoint_bytes(Rank::Periodic) >= deficit
            && let Some(index) = row.least_checkpoint(Rank::Periodic)
        {
            return self.drop_checkpoint(id, index);
        }
        // Every truncation copies the row. So cut at least a quarter off an expired row, to need fewer truncations.
        let least = if row.expiry() <= now { row.slot.capacity / 4 } else { LONG_CAPACITY_STEP / 2 };
        let fitting = row.cost.longest(row.size().bytes.saturating_sub(deficit));
        let capacity = fitting.min((row.slot.capacity - least) / CAPACITY_STEP * CAPACITY_STEP);
        let len = row.reusable(capacity.min(row.len()));
        if len < LONG_CAPACITY_STEP {
            return self.remove(id);
        }
        self.rewind(id, len);
        self.resize(id, len.next_multiple_of(CAPACITY_STEP));
    }

    /// Records whether the system is under memory pressure. Under pressure, at most two unexpired long rows stay
    /// cached: the most recently used and the longest (for example, a sub-agent's and its parent's). Cached short rows
    /// are then limited to `budget / SHORT_RESERVE_DIVISOR` bytes.
    pub(crate) fn set_pressure(&mut self, is_under_pressure: bool, now: Duration) {
        self.is_under_pressure = is_under_pressure;
        self.limit_cached(now);
    }

    pub(super) fn limit_cached(&mut self, now: Duration) {
        let bytes = |(_, row): (RowId, &Row)| row.size().bytes + row.checkpoint_bytes(Rank::Boundary);
        // With wide sliding windows, as Gemma 4 31B has, one short row alone may exceed the limit.
        let largest = self.cached().filter(|(_, row)| !row.is_long()).map(bytes).max();
        let mut short_limit = MAX_SHORT_BYTES.max(2 * largest.unwrap_or(0));
        if self.is_under_pressure {
            short_limit = MAX_SHORT_BYTES.min(self.budget / SHORT_RESERVE_DIVISOR);
            let long = || self.cached().filter(|(_, row)| row.is_long());
            let warm = || long().filter(|(_, row)| row.expiry() > now);
            let kept = [warm().max_by_key(|(_, row)| row.used), warm().max_by_key(|(_, row)| row.len())];
            let is_kept = |id: &RowId| kept.iter().flatten().any(|(kept, _)| kept == id);
            let older: Vec<RowId> = long().map(|(id, _)| id).filter(|id| !is_kept(id)).collect();
            older.into_iter().for_each(|id| self.remove(id));
            self.pool.shrink(100, 0);
        }
        loop {
            let short = self.cached().filter(|(_, row)| !row.is_long());
            // Evict batch rows first while batch fills its guaranteed slots, so that a job's many requests do not push
            // users' conversations out of the cache.
            let of_batch = || self.least_valuable(&|_, row| row.class == Class::Batch && !row.is_long());
            let of_full_batch = || self.is_batch_full().then(of_batch).flatten();
            let spared = self.evicted_last(now);
            let is_open =
                |row: &Row| spared.is_some_and(|spared| !row.is_long() && !spared.includes(row, now));
            let beside_job = || of_full_batch().or_else(|| self.least_valuable(&|_, row| is_open(row)));
            let victim = if short.map(bytes).sum::<u64>() > short_limit {
                beside_job().or_else(|| self.least_valuable(&|_, row| !row.is_long()))
            } else if self.cached().count() > MAX_CACHED_ROWS {
                beside_job().or_else(|| self.least_valuable(&|_, _| true))
            } else {
                None
            };
            match victim {
                Some(victim) => self.remove(victim),
                None => return,
            }
        }
    }
}
