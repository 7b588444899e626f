//! Recent responses and their items, in memory, for `previous_response_id` and `item_reference`.
//!
//! A response is the list of its conversation's items, which are stored once for all turns. Each key has entries of its
//! own. A full store evicts from the key that holds the most, so one key cannot flush the conversations of others.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::KeyId;

/// Two conversations of the largest body, or hundreds of usual ones.
const STORE_BYTES: usize = 64 << 20;
/// Time since its last use after which an entry is gone: a conversation outlasts a night.
const MAX_IDLE_S: u64 = 24 * 3600;
/// Allowance for an entry's name and its places in the maps.
const ENTRY_BYTES: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    /// Its text is the names of its items, as JSON.
    Response(String),
    /// An item of an output by its id, or of an input by its hash.
    Item(String),
}

/// The store of one endpoint.
pub(crate) struct ResponseStore {
    capacity_bytes: usize,
    partitions: Mutex<BTreeMap<Option<KeyId>, Partition>>,
}

/// The entries of one key.
#[derive(Default)]
struct Partition {
    entries: BTreeMap<Name, Entry>,
    /// Least recently used first.
    by_use: BTreeMap<u64, Name>,
    uses: u64,
    bytes: usize,
}

struct Entry {
    text: Arc<str>,
    /// Its key in `by_use`.
    last_use: u64,
    used_s: u64,
}

impl Default for ResponseStore {
    fn default() -> Self {
        Self { capacity_bytes: STORE_BYTES, partitions: Mutex::default() }
    }
}

/// Leaves out the conversations, which no log may have.
impl fmt::Debug for ResponseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseStore").finish_non_exhaustive()
    }
}

impl ResponseStore {
    fn get(&self, key: Option<KeyId>, name: &Name, now_s: u64) -> Option<Arc<str>> {
        let mut partitions = self.unexpired(now_s);
        let partition = partitions.get_mut(&key)?;
        let text = partition.remove(name)?;
        partition.insert(name.clone(), text.clone(), now_s);
        Some(text)
    }

    fn put(&self, key: Option<KeyId>, name: Name, text: Arc<str>, now_s: u64) {
        if text.len() + ENTRY_BYTES > self.capacity_bytes {
            return;
        }
        let mut partitions = self.unexpired(now_s);
        let partition = partitions.entry(key).or_default();
        partition.remove(&name);
        partition.insert(name, text, now_s);
        while partitions.values().map(|one| one.bytes).sum::<usize>() > self.capacity_bytes {
            if let Some(largest) = partitions.values_mut().max_by_key(|one| one.bytes) {
                largest.evict_oldest();
            }
        }
    }

    fn unexpired(&self, now_s: u64) -> MutexGuard<'_, BTreeMap<Option<KeyId>, Partition>> {
        let mut partitions = self.partitions.lock();
        partitions.retain(|_, partition| {
            let is_expired = |entry: &Entry| now_s.saturating_sub(entry.used_s) > MAX_IDLE_S;
            while partition.oldest().is_some_and(is_expired) {
                partition.evict_oldest();
            }
            !partition.entries.is_empty()
        });
        partitions
    }
}

/// Seconds since boot: they count sleep, and cannot be set.
fn now_s() -> u64 {
    pomona_clocks::read().boot.as_secs()
}

impl Partition {
    fn insert(&mut self, name: Name, text: Arc<str>, now_s: u64) {
        self.uses += 1;
        self.bytes += text.len() + ENTRY_BYTES;
        self.by_use.insert(self.uses, name.clone());
        let entry = Entry { text, last_use: self.uses, used_s: now_s };
        self.entries.insert(name, entry);
    }

    fn remove(&mut self, name: &Name) -> Option<Arc<str>> {
        let entry = self.entries.remove(name)?;
        self.by_use.remove(&entry.last_use);
        self.bytes -= entry.text.len() + ENTRY_BYTES;
        Some(entry.text)
    }

    fn oldest(&self) -> Option<&Entry> {
        self.entries.get(self.by_use.first_key_value()?.1)
    }

    fn evict_oldest(&mut self) {
        if let Some((_, name)) = self.by_use.pop_first() {
            self.remove(&name);
        }
    }
}

/// The store as one caller sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallerStore {
    pub(crate) store: Arc<ResponseStore>,
    pub(crate) key: Option<KeyId>,
}

impl CallerStore {
    /// Also counts as a use of the entry.
    pub(crate) fn get(&self, name: &Name) -> Option<Arc<str>> {
        self.store.get(self.key, name, now_s())
    }

    pub(crate) fn put(&self, name: Name, text: impl Into<Arc<str>>) {
        self.store.put(self.key, name, text.into(), now_s());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(n: u32) -> Name {
        Name::Item(n.to_string())
    }

    /// Holds four entries of one byte.
    fn store() -> ResponseStore {
        ResponseStore { capacity_bytes: 4 * (ENTRY_BYTES + 1), partitions: Mutex::default() }
    }

    #[test]
    fn stored_responses_are_isolated_per_key() {
        let (store, other) = (store(), Some(KeyId::from_bits(1)));
        store.put(None, name(0), "a".into(), 0);
        assert_eq!(store.get(other, &name(0), 0), None);
        for n in 0..100 {
            store.put(other, name(n), "b".into(), 0);
        }
        assert_eq!(store.get(None, &name(0), 0).as_deref(), Some("a"));
        let kept = (0..100).filter(|n| store.get(other, &name(*n), 0).is_some());
        assert_eq!(kept.collect::<Vec<_>>(), [97, 98, 99]);
    }

    #[test]
    fn access_refreshes_eviction_order_and_ttl() {
        let store = store();
        for n in 0..10 {
            store.put(None, name(n), "a".into(), 0);
            assert!(store.get(None, &name(0), 0).is_some());
        }
        store.put(None, name(10), "a".repeat(5 * ENTRY_BYTES).into(), 0);
        assert_eq!(store.get(None, &name(10), 0), None);
        assert!(store.get(None, &name(0), MAX_IDLE_S).is_some());
        assert_eq!(store.get(None, &name(9), MAX_IDLE_S + 1), None);
        assert!(store.get(None, &name(0), MAX_IDLE_S + 1).is_some());
        assert!(store.unexpired(3 * MAX_IDLE_S).is_empty());
    }
}
