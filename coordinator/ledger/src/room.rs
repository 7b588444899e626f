//! Decides from the sizes of the months which records a ledger takes, and which month it compacts. Pure.

use std::collections::BTreeMap;

use crate::month::Month;

/// Some fourteen million requests.
pub(crate) const MAX_BYTES: u64 = 8 << 30;
/// The newest months up to today that keep their records.
const WHOLE_MONTHS: usize = 2;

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
}
