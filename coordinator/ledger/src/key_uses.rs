//! The last request of each API key. Each record is read once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use pomona_common::KeyId;

use crate::month::Month;
use crate::records::Record;
use crate::store::{Book, Ledger};

#[derive(Debug, Default)]
pub struct KeyUseIndex {
    cursors: BTreeMap<Month, String>,
    /// Arrival of each key's last request, in seconds since 1970.
    last_s: BTreeMap<KeyId, u64>,
}

impl KeyUseIndex {
    /// Reads the records that the months from `since_s` to `now_s` have gained. It may block.
    pub fn catch_up(&mut self, ledger: &Ledger, since_s: u64, now_s: u64) -> io::Result<()> {
        let (first, last) = (Month::of(since_s), Month::of(now_s));
        self.cursors.retain(|month, _| *month >= first);
        self.last_s.retain(|_, at_s| *at_s >= first.seconds().start);

        let next = |month: &Month| (*month < last).then(|| Month::of(month.seconds().end));
        std::iter::successors(Some(first), next).try_for_each(|month| self.read(ledger, month))
    }

    /// The keys with a request from `since_s` on, as far as the books are read.
    pub fn used_since(&self, since_s: u64) -> BTreeSet<KeyId> {
        self.last_s.iter().filter(|(_, at_s)| **at_s >= since_s).map(|(key, _)| *key).collect()
    }

    fn read(&mut self, ledger: &Ledger, month: Month) -> io::Result<()> {
        let folder = ledger.path(Book::Usage(month));
        let cursor = self.cursors.entry(month).or_default();
        if !pomona_journal::can_resume(&folder, cursor.as_str()) {
            cursor.clear();
        }

        loop {
            let page = pomona_journal::read_after(&folder, cursor.as_str())?;
            let is_last = !page.is_full();
            let records = page.lines.iter().filter_map(|line| serde_json::from_str::<Record>(line).ok());
            for (key, at_s) in records.filter_map(|record| Some((record.key?, record.at_ms / 1000))) {
                let last_s = self.last_s.entry(key).or_default();
                *last_s = at_s.max(*last_s);
            }
            *cursor = page.cursor;
            if is_last {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// 2026-12-01, in seconds since 1970.
    const DECEMBER_S: u64 = 1_796_083_200;

    #[test]
    fn keys_count_from_their_last_request_across_months() {
        let root = tempfile::tempdir().unwrap();
        let ledger = Ledger::new(1, root.path().join("ledger"), root.path().join("own"));
        let add = |key: KeyId, at_s: u64| {
            let record = json!({
                "at_ms": at_s * 1000, "key": key, "model": "m", "class": "batch", "outcome": "finished", "answers": [],
            });
            ledger.add_records(vec![record.to_string()], None).unwrap();
        };
        let [old, weekly, new] = [1, 2, 3].map(KeyId::from_bits);
        let (since_s, now_s) = (DECEMBER_S - 1000, DECEMBER_S + 1000);
        let mut index = KeyUseIndex::default();

        add(old, since_s - 1);
        add(weekly, since_s);
        add(weekly, since_s - 5);
        index.catch_up(&ledger, since_s, now_s).unwrap();
        assert_eq!(index.used_since(since_s), BTreeSet::from([weekly]));

        add(new, now_s);
        index.catch_up(&ledger, since_s, now_s).unwrap();
        assert_eq!(index.used_since(since_s), BTreeSet::from([weekly, new]));
    }
}
