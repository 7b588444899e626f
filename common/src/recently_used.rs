//! A bounded memory of results that conversations ask for again in every turn.

use std::collections::BTreeMap;

/// A map that forgets what is not used. Two generations approximate LRU: an entry that is used moves to the young one.
#[derive(Debug)]
pub struct RecentlyUsed<K, V> {
    /// Values with their weights.
    young: BTreeMap<K, (V, usize)>,
    old: BTreeMap<K, (V, usize)>,
    young_weight: usize,
    generation_weight: usize,
}

impl<K: Ord + Copy, V: Clone> RecentlyUsed<K, V> {
    /// An empty map, whose entries will weigh at most twice `generation_weight`.
    pub const fn new(generation_weight: usize) -> Self {
        Self { young: BTreeMap::new(), old: BTreeMap::new(), young_weight: 0, generation_weight }
    }

    pub fn get(&mut self, key: K) -> Option<V> {
        if let Some((value, weight)) = self.old.remove(&key) {
            self.insert(key, value, weight);
        }
        self.young.get(&key).map(|(value, _)| value.clone())
    }

    /// Keeps a value, unless it weighs more than a generation.
    pub fn insert(&mut self, key: K, value: V, weight: usize) {
        if weight > self.generation_weight {
            return;
        }

        if self.young_weight + weight > self.generation_weight {
            self.old = std::mem::take(&mut self.young);
            self.young_weight = 0;
        }
        self.young_weight += weight;
        self.young.insert(key, (value, weight));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_use_stay_while_others_are_forgotten() {
        let mut map = RecentlyUsed::new(100);
        for key in 0..300 {
            map.insert(key, key + 1, 1 + key % 7);
            assert_eq!(map.get(0), Some(1));
            let weights = map.young.values().chain(map.old.values()).map(|(_, weight)| weight);
            assert!(weights.sum::<usize>() <= 200);
        }
        assert_eq!((map.get(1), map.get(299)), (None, Some(300)));
    }

    #[test]
    fn an_entry_beyond_the_bound_displaces_nothing() {
        let mut map = RecentlyUsed::new(100);
        for (key, weight) in [(0, 1), (1, 101), (2, 101)] {
            map.insert(key, (), weight);
        }
        assert_eq!([0, 1, 2].map(|key| map.get(key).is_some()), [true, false, false]);
    }
}
