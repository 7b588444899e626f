//! Keeps batch jobs from evicting users' cached conversations.
//!
//! A *row* is the KV buffer of one sequence. The more sequences of the batch class (the lowest priority) run, the more
//! cached rows they have to spare:
//!
//! | batch sequence | spares |
//! |---|---|
//! | the first | nothing, so that a job always advances |
//! | up to `GUARANTEED_BATCH_SLOTS` | recent conversations that are not on disk (`Row::is_in_use`) |
//! | further ones, in *overflow* slots | users' recent rows, and the only copy of a long conversation (`Row::is_protected`) |

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, GUARANTEED_BATCH_SLOTS};

use super::row::{Row, common_prefix};
use super::{KvCache, Prompt};
use crate::kv_pool::RowId;

/// The cached rows that a sequence must not evict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Spared {
    InUse,
    Protected,
    /// Users' rows that have not expired, which the surplus and overflow sequences of other classes spare.
    Warm,
}

impl Spared {
    /// The rows that are spared while `sequences` of the batch class run.
    pub(crate) fn beside(sequences: usize) -> Self {
        if sequences > GUARANTEED_BATCH_SLOTS as usize { Self::Protected } else { Self::InUse }
    }

    pub(super) fn includes(self, row: &Row, now: Duration) -> bool {
        match self {
            Self::InUse => row.is_in_use(now),
            Self::Protected => row.is_protected(now),
            Self::Warm => row.class != Class::Batch && !row.is_running && row.expiry() > now,
        }
    }
}

impl KvCache {
    /// Whether at least `GUARANTEED_BATCH_SLOTS` batch sequences are running, so that any further one would overflow.
    pub(super) fn is_batch_full(&self) -> bool {
        Spared::beside(self.running_batch_rows() + 1) == Spared::Protected
    }

    fn running_batch_rows(&self) -> usize {
        self.rows.values().filter(|row| row.is_running && row.class == Class::Batch).count()
    }

    /// The rows that are evicted last, so that batch work does not push them out. `None` while no job competes with a
    /// conversation.
    pub(super) fn evicted_last(&self, now: Duration) -> Option<Spared> {
        if self.is_batch_full() {
            return Some(Spared::Protected);
        }

        let has_batch_rows = self.rows.values().any(|row| row.class == Class::Batch);
        (has_batch_rows && self.has_rows_in_use(now)).then_some(Spared::InUse)
    }

    fn has_rows_in_use(&self, now: Duration) -> bool {
        self.rows.values().any(|row| row.is_in_use(now) || (row.is_running && row.class != Class::Batch))
    }

    pub(crate) fn has_cached(&self, spared: Spared, now: Duration) -> bool {
        self.rows.values().any(|row| spared.includes(row, now))
    }

    /// Whether batch work may allocate `bytes` without evicting a `spared` row. In the guaranteed slots of a machine
    /// without users, only the budget limits a job.
    pub(crate) fn fits_beside(&self, spared: Spared, bytes: u64, now: Duration) -> bool {
        let is_alone = spared == Spared::InUse && !self.has_rows_in_use(now);
        is_alone
            || self.pinned_bytes(|row| row.is_running || spared.includes(row, now)) + bytes <= self.budget
    }

    /// Returns how many bytes are missing to allocate `bytes` for `prompt` while keeping all running and `spared` rows.
    /// A long row that holds the previous turn of the same conversation counts as free, since the prompt reuses it.
    pub(crate) fn shortfall(&self, spared: Spared, prompt: Prompt<'_>, bytes: u64, now: Duration) -> u64 {
        let is_its_own = |row: &Row| {
            row.is_long()
                && row.is_in_scope(prompt.model, prompt.scope)
                && row.is_continued_by(common_prefix(&row.tokens, prompt.tokens))
        };
        let pinned =
            self.pinned_bytes(|row| (row.is_running || spared.includes(row, now)) && !is_its_own(row));
        (pinned + bytes).saturating_sub(self.budget)
    }

    /// Whether the running row `id` may allocate `bytes` for an optional copy or checkpoint. Returns `false` only for a
    /// batch row whose allocation would evict a spared row, and for a prewarming that would evict anything.
    pub(super) fn may_take(&self, id: RowId, bytes: u64, now: Duration) -> bool {
        let row = &self.rows[&id];
        if row.is_prewarm {
            return self.allocated() + bytes <= self.budget;
        }
        row.class != Class::Batch || self.fits_beside(Spared::beside(self.running_batch_rows()), bytes, now)
    }

    /// Total bytes of the rows that pass the `counts` filter, including their checkpoints.
    fn pinned_bytes(&self, counts: impl Fn(&Row) -> bool) -> u64 {
        let (mut bytes, mut checkpoints) = (0, BTreeMap::new());
        for row in self.rows.values().filter(|row| counts(row)) {
            bytes += row.size().bytes;
            checkpoints
                .extend(row.checkpoints.iter().map(|saved| (saved.id, row.cost.checkpoint(saved.position))));
        }
        bytes + checkpoints.values().sum::<u64>()
    }
}
