//! Limits the memory of batch sequences in overflow slots, those beyond `GUARANTEED_BATCH_SLOTS`. They may evict
//! anything except *protected* rows: cached KV that a user would miss (`Row::is_protected`).

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, GUARANTEED_BATCH_SLOTS};

use super::row::{Row, common_prefix};
use super::{KvCache, Prompt};
use crate::kv_pool::RowId;

impl KvCache {
    /// Whether batch fills all its guaranteed slots, so that it must not evict users' cached conversations for more.
    pub(super) fn is_batch_full(&self) -> bool {
        self.running_batch_rows() >= GUARANTEED_BATCH_SLOTS
    }

    fn running_batch_rows(&self) -> u32 {
        self.rows.values().filter(|row| row.is_running && row.class == Class::Batch).count() as u32
    }

    /// Whether `bytes` more fit without evicting a protected row, one that a user would miss.
    pub(crate) fn fits_beside_protected(&self, bytes: u64, now: Duration) -> bool {
        self.pinned_bytes(now, |_| true) + bytes <= self.budget
    }

    /// Bytes that allocating `bytes` for a prompt would evict from protected rows. The prompt's own previous turn does
    /// not count, since its row is reused.
    pub(crate) fn shortfall(&self, prompt: Prompt<'_>, bytes: u64, now: Duration) -> u64 {
        let is_its_own = |row: &Row| {
            row.is_long()
                && row.is_in_scope(prompt.model, prompt.salt)
                && row.is_continued_by(common_prefix(&row.tokens, prompt.tokens))
        };
        (self.pinned_bytes(now, |row| !is_its_own(row)) + bytes).saturating_sub(self.budget)
    }

    /// Whether a running row may allocate `bytes` for an optional copy or checkpoint. While batch uses overflow slots,
    /// it must evict no protected row for that.
    pub(super) fn may_take(&self, id: RowId, bytes: u64, now: Duration) -> bool {
        let is_overflow =
            self.rows[&id].class == Class::Batch && self.running_batch_rows() > GUARANTEED_BATCH_SLOTS;
        !is_overflow || self.fits_beside_protected(bytes, now)
    }

    /// Bytes of the running and the protected KV rows for which `counts` holds, with their checkpoints.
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
