//! The memory that batch rows beyond their base slots may use: all but that of running rows and of people's caches.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{BASE_BATCH_SLOTS, Class};

use super::row::{Row, common_prefix};
use super::{KvCache, Prompt};
use crate::kv_pool::RowId;

impl KvCache {
    /// Whether batch has taken all its base slots, so that its further needs must evict no protected row.
    pub(super) fn is_batch_full(&self) -> bool {
        self.running_batch_rows() >= BASE_BATCH_SLOTS
    }

    fn running_batch_rows(&self) -> u32 {
        self.rows.values().filter(|row| row.is_running && row.class == Class::Batch).count() as u32
    }

    /// Whether `bytes` more fit without the eviction of a protected row.
    pub(crate) fn has_spare(&self, bytes: u64, now: Duration) -> bool {
        self.pinned_bytes(now, |_| true) + bytes <= self.budget
    }

    /// Bytes that a prompt's row of this size would take from protected rows. The turn that it continues is its own.
    pub(crate) fn shortfall(&self, prompt: Prompt<'_>, bytes: u64, now: Duration) -> u64 {
        let is_its_own = |row: &Row| {
            row.is_long()
                && row.is_in_scope(prompt.model, prompt.salt)
                && row.is_continued_by(common_prefix(&row.tokens, prompt.tokens))
        };
        (self.pinned_bytes(now, |row| !is_its_own(row)) + bytes).saturating_sub(self.budget)
    }

    /// Whether a running row may take `bytes` for a copy or a checkpoint, which it can do without.
    pub(super) fn may_take(&self, id: RowId, bytes: u64, now: Duration) -> bool {
        let is_beyond_base =
            self.rows[&id].class == Class::Batch && self.running_batch_rows() > BASE_BATCH_SLOTS;
        !is_beyond_base || self.has_spare(bytes, now)
    }

    /// Bytes of the running and the protected rows that meet a condition, with their checkpoints.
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
