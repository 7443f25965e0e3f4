//! A cache that evicts in bulk the entries that were not written recently.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

/// New entries go to the young generation. When that is full it becomes the old one, and the old one is dropped.
#[derive(Debug)]
pub(super) struct TwoGenerationCache<K, V> {
    young: HashMap<K, V>,
    old: HashMap<K, V>,
    /// The number of entries at which the young generation is full.
    capacity: usize,
}

impl<K: Hash + Eq, V> TwoGenerationCache<K, V> {
    pub(super) fn new(capacity: usize) -> Self {
        TwoGenerationCache { young: HashMap::new(), old: HashMap::new(), capacity }
    }

    pub(super) fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.young.get_mut(key).or_else(|| self.old.get_mut(key))
    }

    /// Adds an entry, or replaces its value. Only [`TwoGenerationCache::evict`] removes entries.
    pub(super) fn insert(&mut self, key: K, value: V) {
        self.young.insert(key, value);
    }

    /// If the young generation is full, makes it the old one, drops the entries of the previous old generation, and
    /// returns `true`. Entries for which `is_pinned` returns true stay in the cache.
    pub(super) fn evict(&mut self, is_pinned: impl Fn(&V) -> bool) -> bool {
        if self.young.len() < self.capacity {
            return false;
        }
        let evicted = std::mem::replace(&mut self.old, std::mem::take(&mut self.young));
        // A pinned entry moves to the young generation, but only if `self.old` has no newer value for its key. Lookups
        // try the young generation first, so the pinned entry would hide that value.
        let stays = |(key, value): &(K, V)| is_pinned(value) && !self.old.contains_key(key);
        self.young.extend(evicted.into_iter().filter(stays));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_leaves_after_two_generations_unless_it_is_pinned_or_written_again() {
        let mut cache = TwoGenerationCache::new(3);
        let is_pinned = |value: &i32| *value < 0;
        for generation in
            [[("plain", 1), ("pinned", -1), ("replaced", -2)], [("replaced", 2), ("a", 3), ("b", 4)]]
        {
            for (key, value) in generation {
                assert!(!cache.evict(is_pinned));
                cache.insert(key, value);
            }
            assert_eq!(cache.get("plain"), Some(&1));
            assert!(cache.evict(is_pinned));
        }
        let values = ["plain", "pinned", "replaced", "a"].map(|key| cache.get(key).copied());
        assert_eq!(values, [None, Some(-1), Some(2), Some(3)]);
    }
}
