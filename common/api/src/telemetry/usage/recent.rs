//! The latest usage records and totals since the start, in memory for the page.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use pomona_common::{KeyId, PerClass, limits};
use serde::Serialize;
use serde_json::{Value, json};

use super::{AnswerRecord, REFUSED, Record};

/// For each class, so that batch requests do not displace the others. More than are shown, so
/// that a quiet key finds its own among those of busy ones.
const KEPT_RECORDS: usize = 500;
const SHOWN_RECORDS: usize = 50;

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// The newest first, each with its value of `added`.
    records: PerClass<VecDeque<(u64, Record)>>,
    added: u64,
    totals: BTreeMap<Option<KeyId>, Totals>,
}

#[derive(Debug, Default, Serialize)]
struct Totals {
    key: Option<KeyId>,
    requests: u64,
    missed: u64,
    /// Energy of the answers that reported any.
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
        self.added += 1;
        let records = &mut self.records[record.class];
        records.push_front((self.added, record));
        records.truncate(KEPT_RECORDS);
    }

    pub(super) fn of_keys(&self, is_shown: impl Fn(Option<KeyId>) -> bool) -> Value {
        let mut records: Vec<&(u64, Record)> = Vec::new();
        for of_class in self.records.iter() {
            let shown = of_class.iter().filter(|(_, record)| is_shown(record.key));
            records.extend(shown.take(SHOWN_RECORDS));
        }
        records.sort_by_key(|(number, _)| Reverse(*number));
        let with_reuse = |(_, record): &(u64, Record)| {
            let mut shown = json!(record);
            shown["reuse"] = json!(record.reuse);
            shown
        };
        json!({
            "requests": records.into_iter().map(with_reuse).collect::<Vec<_>>(),
            "totals": self.totals.values().filter(|totals| is_shown(totals.key)).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{Class, RequestId};

    use super::*;

    fn record(class: Class, at_ms: u64) -> Record {
        Record {
            at_ms,
            request: RequestId::from_bits(at_ms.into()),
            key: None,
            model: "m".parse().unwrap(),
            class,
            class_reason: "default",
            cloud: None,
            outcome: "finished",
            took_ms: 1.0,
            first_token_ms: None,
            first_node: None,
            missed: Vec::new(),
            answers: Vec::new(),
            fingerprint: None,
            sampling: None,
            finish_reasons: Default::default(),
            reuse: Vec::new(),
        }
    }

    #[test]
    fn batch_requests_do_not_displace_other_classes() {
        let mut recent = Recent::default();
        recent.add(record(Class::Interactive, 0));
        for at_ms in 1..=1000 {
            recent.add(record(Class::Batch, at_ms));
        }
        let shown = recent.of_keys(|_| true);
        assert_eq!(shown["requests"].as_array().unwrap().len(), SHOWN_RECORDS + 1);
        assert_eq!(shown["requests"][0]["at_ms"], 1000);
        assert_eq!(shown["requests"][SHOWN_RECORDS]["class"], "interactive");
    }
}
