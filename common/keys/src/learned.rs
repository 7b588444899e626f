//! API keys as a node knows them. Several coordinators send them, each as of its own position in the log: of two
//! updates of the same thing, the later position counts.

use std::collections::BTreeMap;

use pomona_common::policy::key::KeyRecord;
use pomona_common::policy::spending::{Account, Charged, Windows};
use pomona_common::{KeyId, MachineRole};
use serde::{Deserialize, Serialize};

use crate::ring::KeyRing;

/// Saved to disk, except for usage.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct KeyCache {
    /// Log index of the latest list of keys.
    pub(crate) applied: u64,
    /// The node's role, once a coordinator sent it.
    pub role: Option<MachineRole>,
    /// All keys; their records, once received, and the log index of each.
    pub(crate) keys: BTreeMap<KeyId, Option<(u64, KeyRecord)>>,
    #[serde(skip)]
    spending: Spending,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Spending {
    applied: u64,
    spent: BTreeMap<Account, Windows>,
    charged: Option<Charged>,
}

impl KeyCache {
    /// Updates the list of keys and the node's role; returns whether anything changed.
    pub fn learn_keys(&mut self, applied: u64, ids: &[KeyId], role: MachineRole) -> bool {
        if applied < self.applied {
            return false;
        }
        self.applied = applied;
        let is_new = self.role != Some(role) || !self.keys.keys().eq(ids);
        if is_new {
            self.role = Some(role);
            let mut before = std::mem::take(&mut self.keys);
            let keys = ids.iter().map(|id| (*id, before.remove(id).flatten()));
            self.keys = keys.collect();
            let keys = &self.keys;
            let spent = &mut self.spending.spent;
            spent.retain(|account, _| keys.contains_key(&account.key));
        }
        is_new
    }

    /// Updates one key's record; returns whether it changed.
    pub fn learn_key(&mut self, applied: u64, id: KeyId, record: KeyRecord) -> bool {
        // An unlisted key comes from a coordinator that lags behind.
        let Some(known) = self.keys.get_mut(&id) else {
            return false;
        };
        if known.as_ref().is_some_and(|(at, _)| applied < *at) {
            return false;
        }
        let is_new = known.as_ref().is_none_or(|(_, known)| *known != record);
        *known = Some((applied, record));
        is_new
    }

    /// Updates the usage of the accounts in `spent`.
    pub fn learn_spent(
        &mut self,
        applied: u64,
        spent: Vec<(Account, Windows)>,
        charged: Option<Charged>,
        now_s: u64,
    ) {
        let own = &mut self.spending;
        if applied < own.applied {
            return;
        }
        own.applied = applied;
        own.charged = charged;
        let spent = spent.into_iter();
        let known = spent.filter(|(account, _)| self.keys.contains_key(&account.key));
        own.spent.extend(known);
        own.spent.retain(|_, windows| !windows.is_over(now_s));
    }

    /// The position from which no update of a key is ignored.
    pub fn position(&self) -> u64 {
        self.keys.values().flatten().map(|(at, _)| *at).fold(self.applied, u64::max)
    }

    /// Fills an endpoint's ring.
    pub fn fill(&self, ring: &mut KeyRing) {
        ring.keys = self.records().map(|(id, record)| (id, record.clone())).collect();
        self.fill_spent(ring);
    }

    /// Copies one key into an endpoint's ring.
    pub fn fill_key(&self, ring: &mut KeyRing, id: KeyId) {
        match self.keys.get(&id) {
            Some(Some((_, record))) => ring.keys.insert(id, record.clone()),
            Some(None) | None => ring.keys.remove(&id),
        };
    }

    /// Copies only the usage into an endpoint's ring.
    pub fn fill_spent(&self, ring: &mut KeyRing) {
        ring.spent.clone_from(&self.spending.spent);
        ring.charged = self.spending.charged;
    }

    /// The keys whose records have been received.
    pub fn records(&self) -> impl Iterator<Item = (KeyId, &KeyRecord)> {
        let keys = self.keys.iter();
        keys.filter_map(|(id, key)| Some((*id, &key.as_ref()?.1)))
    }

    /// Whether a list of keys has arrived, and the record of each key in it.
    pub fn is_complete(&self) -> bool {
        self.role.is_some() && self.keys.values().all(Option::is_some)
    }

    /// Whether it knows of any key.
    pub fn has_keys(&self) -> bool {
        self.keys.values().any(Option::is_some)
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::key::KeyHash;

    use super::*;

    const KEY: KeyId = KeyId::from_bits(1);

    fn record(name: &str) -> KeyRecord {
        KeyRecord::new(name, KeyHash([1; 32]), 0)
    }

    #[test]
    fn stale_update_does_not_restore_revoked_keys() {
        let mut learned = KeyCache::default();
        assert!(learned.learn_keys(5, &[KEY], MachineRole::Laptop));
        assert!(!learned.has_keys(), "not told yet what it is good for");
        assert!(learned.learn_key(5, KEY, record("new")));
        assert!(!learned.learn_key(4, KEY, record("old")));
        assert!(learned.learn_key(6, KEY, record("newer")));
        assert_eq!(learned.position(), 6);
        assert!(learned.learn_keys(7, &[], MachineRole::Laptop), "revoked");
        assert!(!learned.learn_keys(6, &[KEY], MachineRole::Laptop));
        assert!(!learned.learn_key(6, KEY, record("new")));
        assert!(!learned.has_keys());
    }

    #[test]
    fn node_clears_its_keys_when_it_becomes_rented() {
        let mut learned = KeyCache::default();
        learned.learn_keys(5, &[KEY], MachineRole::Rack);
        learned.learn_key(5, KEY, record("ci"));
        assert!(learned.learn_keys(6, &[], MachineRole::Rented));
        let mut ring = KeyRing::default();
        learned.fill(&mut ring);
        assert!(ring.keys.is_empty() && learned.role == Some(MachineRole::Rented));
    }
}
