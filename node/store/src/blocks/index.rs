//! The stored blocks in memory, and the order of their eviction.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::limits::KV_FILES;

use super::name::BlockId;

#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    /// Size of the file.
    pub(super) bytes: u64,
    /// Wall-clock time of the last use.
    pub(super) used_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    entries: BTreeMap<BlockId, Entry>,
    bytes: u64,
}

impl Index {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn get(&self, id: &BlockId) -> Option<Entry> {
        self.entries.get(id).copied()
    }

    pub(super) fn insert(&mut self, id: BlockId, entry: Entry) {
        self.remove(&id);
        self.bytes += entry.bytes;
        self.entries.insert(id, entry);
    }

    pub(super) fn remove(&mut self, id: &BlockId) {
        self.bytes -= self.entries.remove(id).map_or(0, |entry| entry.bytes);
    }

    pub(super) fn touch(&mut self, id: BlockId, now_ms: u64) {
        self.entries.entry(id).and_modify(|entry| entry.used_ms = now_ms);
    }

    /// Forgets the blocks of a scope that are not among `present`.
    pub(super) fn retain(&mut self, scope: u64, present: &BTreeSet<BlockId>) {
        self.entries.retain(|id, _| id.scope != scope || present.contains(id));
        self.bytes = self.entries.values().map(|entry| entry.bytes).sum();
    }

    /// Iterates by kind, then by number of tokens.
    pub(super) fn children(&self, scope: u64, parent: u128) -> impl Iterator<Item = BlockId> {
        let later = self.entries.range(BlockId::first_child(scope, parent)..);
        later.map(|(id, _)| *id).take_while(move |id| id.scope == scope && id.parent == parent)
    }

    /// Returns the blocks that were last used before this time, as were all their descendants.
    pub(super) fn unused_since(&self, time_ms: u64) -> Vec<BlockId> {
        self.prune(None, |entry| entry.used_ms < time_ms)
    }

    /// Returns the blocks to delete so that the rest fits `capacity` bytes and leaves room for one more file.
    /// The ancestors of `new` stay: `None` if that is impossible.
    pub(super) fn victims(&self, capacity: u64, new: Option<&BlockId>) -> Option<Vec<BlockId>> {
        let fits = |bytes: u64, files: usize| bytes <= capacity && files < KV_FILES;
        let (mut bytes, mut files) = (self.bytes, self.entries.len());
        if fits(bytes, files) {
            return Some(Vec::new());
        }
        let victims = self.prune(new, |entry| {
            let is_needed = !fits(bytes, files);
            if is_needed {
                bytes -= entry.bytes;
                files -= 1;
            }
            is_needed
        });
        fits(bytes, files).then_some(victims)
    }

    /// Takes the least recently used block without children, for as long as `take` agrees.
    /// A block is useless without its ancestors, so chains shrink from their end.
    fn prune(&self, new: Option<&BlockId>, mut take: impl FnMut(Entry) -> bool) -> Vec<BlockId> {
        let by_name: BTreeMap<u128, &BlockId> = self.entries.keys().map(|id| (id.name, id)).collect();
        let mut children = BTreeMap::<u128, usize>::new();
        for id in self.entries.keys().chain(new) {
            *children.entry(id.parent).or_default() += 1;
        }
        let ranked = |id: &BlockId| (self.entries[id].used_ms, *id);
        let leaves = self.entries.keys().filter(|id| !children.contains_key(&id.name));
        let mut leaves: BTreeSet<(u64, BlockId)> = leaves.map(ranked).collect();
        let mut taken = Vec::new();
        while let Some((_, id)) = leaves.pop_first() {
            if !take(self.entries[&id]) {
                break;
            }
            taken.push(id);
            let siblings = children.entry(id.parent).or_insert(1);
            *siblings -= 1;
            if *siblings == 0 {
                leaves.extend(by_name.get(&id.parent).copied().map(ranked));
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks::Chain;

    /// A shared first block, an old branch of two blocks and a recent one of one, of 10 bytes each.
    fn tree() -> (Index, [BlockId; 4], Chain) {
        let mut chain = Chain::new(&[0; 32], "w", "l", 0);
        let shared = chain.push(0, &[1]);
        let recent = chain.child(0, &[2]);
        let ids = [shared, chain.push(0, &[3]), chain.push(0, &[4]), recent];
        let mut index = Index::default();
        for (id, used_ms) in ids.into_iter().zip([1, 2, 3, 9]) {
            index.insert(id, Entry { bytes: 10, used_ms });
        }
        (index, ids, chain)
    }

    #[test]
    fn chains_are_evicted_from_their_end() {
        let (mut index, [shared, middle, end, recent], _) = tree();
        assert_eq!(index.victims(40, None), Some(vec![]));
        assert_eq!(index.victims(39, None), Some(vec![end]));
        assert_eq!(index.victims(0, None), Some(vec![end, middle, recent, shared]));
        index.touch(end, 10);
        assert_eq!(index.victims(20, None), Some(vec![recent, end]));
    }

    #[test]
    fn a_new_block_never_evicts_its_ancestors() {
        let (index, [.., recent], chain) = tree();
        let new = chain.child(0, &[5]);
        assert_eq!(index.victims(30, Some(&new)), Some(vec![recent]));
        assert_eq!(index.victims(29, Some(&new)), None);
    }

    #[test]
    fn a_recent_block_keeps_its_old_ancestors() {
        let (index, [_, middle, end, _], _) = tree();
        assert!(index.unused_since(3).is_empty());
        assert_eq!(index.unused_since(9), [end, middle]);
        assert_eq!(index.unused_since(10).len(), 4);
    }

    #[test]
    fn the_number_of_files_is_bounded() {
        let (mut index, chain) = (Index::default(), Chain::new(&[0; 32], "w", "l", 0));
        for token in 0..KV_FILES as u32 {
            let used_ms = token.into();
            index.insert(chain.child(0, &[token]), Entry { bytes: 1, used_ms });
        }
        assert_eq!(index.victims(u64::MAX, None), Some(vec![chain.child(0, &[0])]));
    }
}
