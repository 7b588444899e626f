//! The newest usage records. Each class keeps its own, so that a batch job does not displace the others.

use std::collections::BTreeSet;

use pomona_common::PerClass;
use serde_json::Value;

use crate::records::Record;

pub(crate) const RECORDS_OF_CLASS: usize = 50;

/// Lines by the time of their arrival at an endpoint.
#[derive(Debug, Default)]
pub(crate) struct Latest(PerClass<BTreeSet<(u64, String)>>);

impl Latest {
    pub(crate) fn add(&mut self, record: &Record, line: String) {
        let lines = &mut self.0[record.class];
        lines.insert((record.at_ms, line));
        if lines.len() > RECORDS_OF_CLASS {
            lines.pop_first();
        }
    }

    /// The oldest first.
    pub(crate) fn records(&self) -> Vec<Value> {
        let lines = BTreeSet::from_iter(self.0.iter().flatten());
        let parsed = lines.into_iter().map(|(_, line)| serde_json::from_str(line));
        parsed.filter_map(Result::ok).collect()
    }
}
