//! Replaces the records of old months by their sums and an [archive](crate::archive).
//!
//! Sums are lines of a book, which ledgers copy like any other. A month is *compacted* while it has sums and no
//! records. So a crash leaves it either whole or compacted, and another ledger's sums delete nothing.

use std::collections::BTreeMap;
use std::fs;
use std::io;

use pomona_common::{CloudName, ModelName, Prices, durable};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::month::Month;
use crate::records::Fact;
use crate::store::{Book, Ledger};
use crate::summary::Summary;

/// A line of a book of sums.
#[derive(Debug, Serialize, Deserialize)]
struct Sums {
    coordinator: u64,
    records: u64,
    summary: Summary,
}

impl Ledger {
    /// Sums up a month. `facts` are those that may not be stored yet.
    pub fn summary(
        &self,
        month: Month,
        facts: Vec<Fact>,
        cloud_prices: BTreeMap<(CloudName, ModelName), Prices>,
        now_s: u64,
    ) -> io::Result<Summary> {
        let facts = [self.facts()?, facts].concat();
        let counted = self.sum_up(month, facts.clone(), cloud_prices, now_s);

        // Checked afterwards, since a compaction may have deleted the records meanwhile.
        let is_compacted = self.is_compacted(month)?;
        let has_fewer = |sums: &Sums| counted.as_ref().is_ok_and(|(_, records)| *records < sums.records);
        let mut summary = match self.best_sums(month)?.filter(|sums| is_compacted || has_fewer(sums)) {
            Some(Sums { mut summary, .. }) => {
                let mut losses = Context::of(month, facts).losses;
                losses.retain(|loss| !summary.incomplete.contains(loss));
                summary.incomplete.extend(losses);
                Summary { is_compacted: true, ..summary }
            }
            None => {
                let (mut summary, _) = counted?;
                summary.incomplete.extend(is_compacted.then(|| "the month's sums are corrupt".to_owned()));
                summary
            }
        };

        if !self.check_room()? {
            summary.incomplete.push("the ledger is full".to_owned());
        }
        Ok(summary)
    }

    /// The month to compact next, while the ledger is at its limit. `settled_s` is the time that deletions go by.
    pub fn month_to_compact(&self, settled_s: u64) -> io::Result<Option<Month>> {
        Ok(self.sizes()?.month_to_compact(Month::of(settled_s), self.max_bytes))
    }

    /// Stores a month's sums and its archive, and then deletes its records. The other arguments are those of [`Ledger::summary`].
    ///
    /// Returns false, and changes nothing, if the month has gained a record meanwhile.
    pub fn compact(
        &self,
        month: Month,
        facts: Vec<Fact>,
        cloud_prices: BTreeMap<(CloudName, ModelName), Prices>,
        now_s: u64,
    ) -> io::Result<bool> {
        let bytes = self.bytes_of_records(month)?;
        // Without the lock, so that new records are accepted meanwhile.
        let (summary, records) = self.sum_up(month, [self.facts()?, facts].concat(), cloud_prices, now_s)?;
        let archives = self.archive(month)?;
        let is_replaced =
            self.replace_records(bytes, &Sums { coordinator: self.number, records, summary })?;
        if !is_replaced {
            archives.iter().try_for_each(fs::remove_file)?;
        }
        Ok(is_replaced)
    }

    fn replace_records(&self, summed_bytes: u64, sums: &Sums) -> io::Result<bool> {
        let month = sums.summary.month;
        let mut books = self.open.lock();
        if self.bytes_of_records(month)? != summed_bytes {
            return Ok(false);
        }

        self.append(&mut books, Book::Sums(month), &[serde_json::to_string(sums)?])?;
        durable::sync_tree(&self.path(Book::Sums(month)))?;
        durable::sync(&self.path(Book::Usage(month)))?;
        if self.best_sums(month)?.is_none_or(|stored| stored.records < sums.records) {
            return Err(io::Error::other(format!("the sums of {month} cannot be read back")));
        }

        // Records go first: without their senders, they would give other sums after a crash.
        books.clear();
        for book in [Book::Usage(month), Book::Senders(month)] {
            for (file, _) in self.files(book)? {
                fs::remove_file(file)?;
                durable::sync(&self.path(book))?;
            }
        }
        self.sizes().map(|_| true)
    }

    /// Whether a month's sums cover records that the ledger lacks, given the number of lines in its book.
    pub(crate) fn lacks_records(&self, month: Month, lines: u64) -> io::Result<bool> {
        Ok(self.is_compacted(month)? || self.best_sums(month)?.is_some_and(|sums| sums.records > lines))
    }

    /// The sums that cover the most records. Among equals this coordinator's own win, as it has reported them before.
    fn best_sums(&self, month: Month) -> io::Result<Option<Sums>> {
        let all = self.parsed::<Sums>(Book::Sums(month))?.into_iter();
        Ok(all.max_by_key(|sums| (sums.records, sums.coordinator == self.number)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_that_arrives_during_the_summing_is_not_deleted() {
        let root = tempfile::tempdir().unwrap();
        let ledger = Ledger::new(1, root.path().join("ledger"), root.path().join("own"));
        let add = |at_ms: u64| {
            let line =
                format!(r#"{{"at_ms":{at_ms},"model":"m","class":"batch","outcome":"left","answers":[]}}"#);
            ledger.add_records(vec![line], None).unwrap();
        };
        let month = Month::of(0);
        add(1);
        let bytes = ledger.bytes_of_records(month).unwrap();
        let (summary, records) = ledger.sum_up(month, Vec::new(), [].into(), 0).unwrap();

        add(2);

        assert!(!ledger.replace_records(bytes, &Sums { coordinator: 1, records, summary }).unwrap());
        assert_eq!(ledger.summary(month, Vec::new(), [].into(), 0).unwrap().total.requests, 2);
    }
}
