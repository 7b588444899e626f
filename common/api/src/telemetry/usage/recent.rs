//! The latest usage records and totals since the start, in memory for the page.

use std::collections::{BTreeMap, VecDeque};

use pomona_common::{KeyId, limits};
use serde::Serialize;
use serde_json::{Value, json};

use super::{AnswerRecord, REFUSED, Record};

/// More than are shown, so that a quiet key finds its own among those of busy ones.
const KEPT_RECORDS: usize = 500;
const SHOWN_RECORDS: usize = 50;

#[derive(Debug, Default)]
pub(super) struct Recent {
    records: VecDeque<Record>,
    totals: BTreeMap<Option<KeyId>, Totals>,
}

#[derive(Debug, Default, Serialize)]
struct Totals {
    key: Option<KeyId>,
    requests: u64,
    missed: u64,
    /// Of the answers whose energy was reported.
    joules: Option<f64>,
}

impl Recent {
    pub(super) fn add(&mut self, record: Record) {
        let has_room = self.totals.len() <= limits::KEYS || self.totals.contains_key(&record.key);
        if has_room && record.outcome != REFUSED {
            let totals = self.totals.entry(record.key).or_default();
            totals.key = record.key;
            totals.requests += 1;
            totals.missed += u64::from(!record.missed.is_empty());
            for answer in &record.answers {
                if let AnswerRecord::Whole(whole) = answer
                    && let Some(joules) = whole.joules
                {
                    *totals.joules.get_or_insert(0.0) += joules;
                }
            }
        }
        self.records.push_front(record);
        self.records.truncate(KEPT_RECORDS);
    }

    pub(super) fn of_keys(&self, is_shown: impl Fn(Option<KeyId>) -> bool) -> Value {
        let records = self.records.iter().filter(|record| is_shown(record.key));
        let with_reuse = |record: &Record| {
            let mut shown = json!(record);
            shown["reuse"] = json!(record.reuse);
            shown
        };
        json!({
            "requests": records.take(SHOWN_RECORDS).map(with_reuse).collect::<Vec<_>>(),
            "totals": self.totals.values().filter(|totals| is_shown(totals.key)).collect::<Vec<_>>(),
        })
    }
}
