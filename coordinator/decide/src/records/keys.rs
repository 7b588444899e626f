//! API keys, and their usage at all endpoints together.

use std::collections::BTreeMap;

use pomona_common::KeyId;
use pomona_common::policy::key::KeyRecord;
use pomona_common::policy::spending::{Account, Batch, Charged, IngressId, Spent, Windows};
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
        self.charged.get(&ingress).is_some_and(|counted| counted.has(batch))
    }

    pub(crate) fn add_spent<'a>(&mut self, spent: impl Iterator<Item = &'a Spent>, now_s: u64) {
        for one in spent {
            if self.is_account(&one.account) {
                let windows = self.spent.entry(one.account.clone()).or_default();
                windows.add(one.at_s, now_s, one.amount);
            }
        }
    }

    /// Whether usage is counted under an account. This bounds their number, whatever endpoints report.
    fn is_account(&self, account: &Account) -> bool {
        let terms = self.keys.get(&account.key).map(|record| &record.terms);
        terms.is_some_and(|terms| {
            let model = account.model.as_ref();
            model.is_none_or(|model| terms.of_models.contains_key(model))
        })
    }

    /// A key by its name or id.
    pub fn find(&self, text: &str) -> Option<KeyId> {
        let by_name = self.keys.iter().find(|(_, record)| record.name == text);
        let by_id = || self.keys.keys().find(|id| id.to_string() == text).copied();
        by_name.map(|(id, _)| *id).or_else(by_id)
    }
}
