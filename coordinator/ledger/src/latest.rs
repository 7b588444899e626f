//! The newest usage records. Each class keeps its own, so that a batch job does not displace the others.

use std::collections::BTreeMap;

use pomona_common::PerClass;
use pomona_common::policy::spending::IngressId;
use serde_json::{Map, Value};

use crate::records::Record;

pub(crate) const RECORDS_OF_CLASS: usize = 50;

/// Lines by the time of their arrival at an endpoint, each with its sender once that is known.
#[derive(Debug, Default)]
pub(crate) struct Latest(PerClass<BTreeMap<(u64, String), Option<IngressId>>>);

impl Latest {
    pub(crate) fn add(&mut self, record: &Record, line: String) {
        let lines = &mut self.0[record.class];
        let sender = lines.entry((record.at_ms, line)).or_default();
        *sender = record.sender.or(*sender);
        if lines.len() > RECORDS_OF_CLASS {
            lines.pop_first();
        }
    }

    /// The oldest first. `sender` is the name of a record's sender, never what its own text claims.
    pub(crate) fn records(&self, name_of: impl Fn(IngressId) -> Option<String>) -> Vec<Value> {
        let lines: BTreeMap<_, _> = self.0.iter().flatten().collect();
        let records = lines.into_iter().filter_map(|((_, line), sender)| {
            let mut record: Map<String, Value> = serde_json::from_str(line).ok()?;
            record.remove("sender");
            record.extend(sender.and_then(&name_of).map(|name| ("sender".to_owned(), Value::String(name))));
            Some(Value::Object(record))
        });
        records.collect()
    }
}
