//! API keys, and their usage at all endpoints together.

use std::collections::BTreeMap;

use pomona_common::KeyId;
use pomona_common::policy::key::KeyRecord;
use pomona_common::policy::spending::{Account, Batch, Charged, IngressId, Windows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyBook {
    pub keys: BTreeMap<KeyId, KeyRecord>,
    /// What was spent lately.
    pub spent: BTreeMap<Account, Windows>,
    /// Batches of each endpoint that are in `spent`.
    pub charged: BTreeMap<IngressId, Counted>,
}

/// Batches of an endpoint that were counted: they may come again, from the same leader or the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counted {
    pub latest: Charged,
    /// The process before that one: nothing more of it counts.
    pub before: Option<u64>,
}

impl Counted {
    fn has(&self, batch: &Batch) -> bool {
        batch.is_in(self.latest) || self.before == Some(batch.instance)
    }
}

impl KeyBook {
    /// Whether a batch of an entry was counted.
    pub fn has_counted(&self, ingress: IngressId, batch: &Batch) -> bool {
        self.charged
            .get(&ingress)
            .is_some_and(|counted| counted.has(batch))
    }

    /// A key by its name or id.
    pub fn find(&self, text: &str) -> Option<KeyId> {
        let by_name = self.keys.iter().find(|(_, record)| record.name == text);
        let by_id = || self.keys.keys().find(|id| id.to_string() == text).copied();
        by_name.map(|(id, _)| *id).or_else(by_id)
    }
}
