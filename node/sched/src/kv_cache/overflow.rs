//! Keeps large batch jobs from evicting users' cached conversations.
//!
//! Batch (the lowest priority class) may always run `GUARANTEED_BATCH_SLOTS` sequences. Further batch sequences run in
//! *overflow* slots, and must not evict *protected* rows. A *row* is the KV buffer of one sequence. A cached non-batch
//! row is protected if it was used recently, or is the only copy of a long conversation (`Row::is_protected`).

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, GUARANTEED_BATCH_SLOTS};

use super::row::{Row, common_prefix};
use super::{KvCache, Prompt};
use crate::kv_pool::RowId;

impl KvCache {
    /// Whether at least `GUARANTEED_BATCH_SLOTS` batch sequences are running, so that any further one would overflow.
    pub(super) fn is_batch_full(&self) -> bool {
        self.running_batch_rows() >= GUARANTEED_BATCH_SLOTS
    }

    fn running_batch_rows(&self) -> u32 {
        self.rows.values().filter(|row| row.is_running && row.class == Class::Batch).count() as u32
    }

    /// Whether an allocation of `bytes` fits in the budget without evicting a protected row.
    pub(crate) fn fits_beside_protected(&self, bytes: u64, now: Duration) -> bool {
        self.pinned_bytes(now, |_| true) + bytes <= self.budget
    }

    /// Returns how many bytes are missing to allocate `bytes` for `prompt` while keeping all running and protected
    /// rows. A long row that holds the previous turn of the same conversation counts as free, since the prompt reuses
    /// it.
    pub(crate) fn shortfall(&self, prompt: Prompt<'_>, bytes: u64, now: Duration) -> u64 {
        let is_its_own = |row: &Row| {
            row.is_long()
                && row.is_in_scope(prompt.model, prompt.salt)
                && row.is_continued_by(common_prefix(&row.tokens, prompt.tokens))
        };
        (self.pinned_bytes(now, |row| !is_its_own(row)) + bytes).saturating_sub(self.budget)
    }

    /// Whether the running row `id` may allocate `bytes` for an optional copy or checkpoint. Returns `false` only for a
    /// batch row, when overflow slots are in use and the allocation would evict a protected row.
    pub(super) fn may_take(&self, id: RowId, bytes: u64, now: Duration) -> bool {
        let is_overflow =
            self.rows[&id].class == Class::Batch && self.running_batch_rows() > GUARANTEED_BATCH_SLOTS;
        !is_overflow || self.fits_beside_protected(bytes, now)
    }

    /// Total bytes of the running rows and protected rows that pass the `counts` filter, including their checkpoints.
    fn pinned_bytes(&self, now: Duration, counts: impl Fn(&Row) -> bool) -> u64 {
        let (mut bytes, mut checkpoints) = (0, BTreeMap::new());
        for row in self.rows.values().filter(|row| (row.is_running || row.is_protected(now)) && counts(row)) {
            bytes += row.size().bytes;
            checkpoints
                .extend(row.checkpoints.iter().map(|saved| (saved.id, row.cost.checkpoint(saved.position))));
        }
        bytes + checkpoints.values().sum::<u64>()
    }
}
