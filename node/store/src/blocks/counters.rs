//! Counters of the block store, which outlast restarts.

use serde::{Deserialize, Serialize};

use super::seal::Miss;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Totals since the folder was created, in blocks unless the name says bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    pub written: u64,
    pub written_bytes: u64,
    /// The part of the writes that is standby copies of other nodes' turns.
    pub copied_bytes: u64,
    pub read: u64,
    pub read_bytes: u64,
    /// Deleted for the size limit.
    pub evicted: u64,
    /// Deleted for the age limit.
    pub expired: u64,
    pub missed_gone: u64,
    pub missed_damaged: u64,
    pub missed_busy: u64,
    pub dropped_queue_full: u64,
    pub dropped_low_disk: u64,
    pub dropped_daily_limit: u64,
    /// Standby copies that exceeded their share of the daily limit, or the rest of it.
    pub dropped_copy_limit: u64,
    /// The block, together with those before it, exceeds the size limit.
    pub dropped_too_large: u64,
    pub dropped_write_error: u64,
}

/// Reason for a dropped write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    QueueFull,
    LowDisk,
    DailyLimit,
    TooLarge,
    WriteError,
}

impl Counters {
    pub(super) fn count_miss(&mut self, miss: Miss) {
        *match miss {
            Miss::Gone => &mut self.missed_gone,
            Miss::Damaged => &mut self.missed_damaged,
            Miss::Busy => &mut self.missed_busy,
        } += 1;
    }

    fn count_refusal(&mut self, refusal: Refusal) {
        *match refusal {
            Refusal::QueueFull => &mut self.dropped_queue_full,
            Refusal::LowDisk => &mut self.dropped_low_disk,
            Refusal::DailyLimit => &mut self.dropped_daily_limit,
            Refusal::TooLarge => &mut self.dropped_too_large,
            Refusal::WriteError => &mut self.dropped_write_error,
        } += 1;
    }
}

/// Content of `counters.json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Totals {
    /// Day of the last write, counted in UTC from 1970.
    day: u64,
    day_bytes: u64,
    /// The part of them that is standby copies.
    day_copied_bytes: u64,
    /// The largest payload that found no room on that day, on the disk or within the daily limit.
    day_refused_bytes: u64,
    pub(super) counters: Counters,
}

impl Totals {
    pub(super) fn written_today(&self, now_ms: u64) -> u64 {
        if self.day == now_ms / DAY_MS { self.day_bytes } else { 0 }
    }

    pub(super) fn copied_today(&self, now_ms: u64) -> u64 {
        if self.day == now_ms / DAY_MS { self.day_copied_bytes } else { 0 }
    }

    pub(super) fn refused_today(&self, now_ms: u64) -> u64 {
        if self.day == now_ms / DAY_MS { self.day_refused_bytes } else { 0 }
    }

    pub(super) fn count_refusal(&mut self, refusal: Refusal, bytes: usize, now_ms: u64) {
        self.counters.count_refusal(refusal);
        if matches!(refusal, Refusal::LowDisk | Refusal::DailyLimit) {
            self.begin_day(now_ms);
            self.day_refused_bytes = self.day_refused_bytes.max(bytes as u64);
        }
    }

    /// Counts bytes against the daily limit.
    pub(super) fn charge(&mut self, bytes: u64, now_ms: u64) {
        self.begin_day(now_ms);
        self.day_bytes = self.day_bytes.saturating_add(bytes);
    }

    /// Counts bytes against the share of copies. Their write is [charged](Self::charge) like any other.
    pub(super) fn charge_copy(&mut self, bytes: u64, now_ms: u64) {
        self.begin_day(now_ms);
        self.day_copied_bytes = self.day_copied_bytes.saturating_add(bytes);
        self.counters.copied_bytes = self.counters.copied_bytes.saturating_add(bytes);
    }

    fn begin_day(&mut self, now_ms: u64) {
        (self.day_bytes, self.day_copied_bytes) = (self.written_today(now_ms), self.copied_today(now_ms));
        self.day_refused_bytes = self.refused_today(now_ms);
        self.day = now_ms / DAY_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_bytes_start_at_zero_each_day() {
        let mut totals = Totals::default();
        totals.charge(5, DAY_MS);
        totals.charge(6, 2 * DAY_MS - 1);
        assert_eq!(totals.written_today(DAY_MS + 1), 11);
        assert_eq!(totals.written_today(2 * DAY_MS), 0);
        totals.charge(7, 2 * DAY_MS);
        assert_eq!(totals.written_today(2 * DAY_MS), 7);
    }

    #[test]
    fn either_kind_of_write_begins_the_day_for_both() {
        let today = |totals: Totals, now_ms| (totals.written_today(now_ms), totals.copied_today(now_ms));
        let mut totals = Totals::default();
        totals.charge_copy(5, DAY_MS);
        totals.charge(6, 2 * DAY_MS);
        assert_eq!(today(totals, 2 * DAY_MS), (6, 0));
        totals.charge_copy(7, 3 * DAY_MS);
        assert_eq!(today(totals, 3 * DAY_MS), (0, 7));
    }
}
