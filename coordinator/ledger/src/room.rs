//! Decides from the sizes of the months which records a ledger takes, and which month it compacts. Pure.

use std::collections::BTreeMap;

use crate::month::Month;

/// Some fourteen million requests.
pub(crate) const MAX_BYTES: u64 = 8 << 30;
/// The newest months up to today that keep their records.
const WHOLE_MONTHS: usize = 2;
/// The room at which the first warning comes.
const FIRST_MARGIN_PERCENT: u64 = 20;
const MAX_LATER_MARGIN_PERCENT: u64 = 5;
const WEEKS_A_MONTH: u64 = 4;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Level {
    #[default]
    Roomy,
    /// Near its limit, or above it until old months are compacted.
    Filling,
    /// Today's records are refused.
    Full,
}

/// Bytes on disk.
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    /// Records with their senders, for the months that have any.
    pub(crate) months: BTreeMap<Month, u64>,
    pub(crate) sums: u64,
    /// Facts and steps.
    pub(crate) others: u64,
}

impl Sizes {
    fn total(&self) -> u64 {
        self.months.values().sum::<u64>() + self.sums + self.others
    }

    /// Old months can be compacted, so they never count. The last two months have the whole limit, and so have
    /// those in the future: a wrong clock's records must not keep today's out.
    pub(crate) fn takes(&self, month: Month, today: Month, max_bytes: u64) -> bool {
        let rivals = if month > today {
            self.months.iter().filter(|(other, _)| **other > today).map(|(_, bytes)| bytes).sum::<u64>()
        } else if month >= today.previous() {
            self.months.range(today.previous()..=today).map(|(_, bytes)| bytes).sum::<u64>()
        } else {
            0
        };
        rivals < max_bytes
    }

    /// The newest months are those with records, so a clock that is far ahead exposes none until it has dated some.
    pub(crate) fn month_to_compact(&self, today: Month, max_bytes: u64) -> Option<Month> {
        let old = self.months.range(..=today).rev().skip(WHOLE_MONTHS);
        old.map(|(month, _)| *month).min().filter(|_| self.total() >= max_bytes)
    }

    /// The room at which the warning comes. A ledger that compacts stays within a month of its limit, so it warns only
    /// about a week before each compaction.
    fn margin(&self, max_bytes: u64) -> u64 {
        if self.sums == 0 {
            return max_bytes * FIRST_MARGIN_PERCENT / 100;
        }
        let oldest = self.months.values().next().copied().unwrap_or(0);
        (oldest / WEEKS_A_MONTH).min(max_bytes * MAX_LATER_MARGIN_PERCENT / 100)
    }

    pub(crate) fn level(&self, today: Month, max_bytes: u64) -> Level {
        if !self.takes(today, today, max_bytes) {
            Level::Full
        } else if self.total() + self.margin(max_bytes) >= max_bytes {
            Level::Filling
        } else {
            Level::Roomy
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn month(text: &str) -> Month {
        text.parse().unwrap()
    }

    fn sizes(months: &[(&str, u64)]) -> Sizes {
        Sizes {
            months: months.iter().map(|(text, bytes)| (month(text), *bytes)).collect(),
            ..Sizes::default()
        }
    }

    #[test]
    fn only_size_compacts_a_month_and_never_one_of_the_newest_two() {
        let ledger =
            sizes(&[("2026-10", 30), ("2026-11", 30), ("2026-12", 30), ("2027-01", 5), ("2031-05", 5)]);
        for (today, max_bytes, expected) in [
            ("2027-01", 100, Some("2026-10")),
            ("2027-01", 101, None),
            ("2099-01", 101, None),
            ("2026-11", 100, None),
            ("2001-01", 100, None),
        ] {
            assert_eq!(ledger.month_to_compact(month(today), max_bytes), expected.map(month), "{today}");
        }

        let two = sizes(&[("2026-11", 900), ("2026-12", 900)]);
        assert_eq!(two.month_to_compact(month("2040-01"), 100), None);
    }

    #[test]
    fn neither_old_nor_future_months_keep_todays_records_out() {
        let takes = |ledger: &Sizes| {
            ["2026-01", "2026-12", "2027-01", "2027-02"]
                .map(|of| ledger.takes(month(of), month("2027-01"), 100))
        };

        assert_eq!(takes(&sizes(&[("2026-11", 900), ("2026-12", 99)])), [true; 4]);
        assert_eq!(takes(&sizes(&[("2031-05", 900)])), [true, true, true, false]);
        assert_eq!(takes(&sizes(&[("2026-12", 60), ("2027-01", 40)])), [true, false, false, true]);
    }

    #[test]
    fn the_warning_comes_before_each_compaction_and_ends_after_it() {
        let level = |bytes, sums| Sizes { sums, ..sizes(&[("2026-01", bytes)]) }.level(month("2027-01"), 100);

        assert_eq!([level(79, 0), level(85, 1)], [Level::Roomy; 2]);
        assert_eq!([level(80, 0), level(94, 1), level(500, 0)], [Level::Filling; 3]);
        assert_eq!(sizes(&[("2027-01", 100)]).level(month("2027-01"), 100), Level::Full);

        for (newer_bytes, expected) in [(91, Level::Roomy), (94, Level::Filling)] {
            let small_months = Sizes { sums: 1, ..sizes(&[("2026-01", 4), ("2026-02", newer_bytes)]) };
            assert_eq!(small_months.level(month("2027-01"), 100), expected);
        }
    }
}
