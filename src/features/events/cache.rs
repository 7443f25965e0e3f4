//! A cache that evicts in bulk the entries that were not written recently.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

#[derive(Debug)]
pub(super) struct RecentCache<K, V> {
    entries: HashMap<K, Entry<V>>,
    writes: u64,
    pub(super) capacity: usize,
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    /// The number of writes to the cache before that of this value.
    written_after: u64,
}

impl<K: Hash + Eq, V> RecentCache<K, V> {
    pub(super) fn new(capacity: usize) -> Self {
        RecentCache { entries: HashMap::new(), writes: 0, capacity }
    }

    pub(super) fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).map(|entry| &entry.value)
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.entries.get_mut(key).map(|entry| &mut entry.value)
    }

    /// Adds an entry, or replaces its value. Only [`RecentCache::evict`] removes entries.
    pub(super) fn insert(&mut self, key: K, value: V) {
        self.entries.insert(key, Entry { value, written_after: self.writes });
        self.writes += 1;
    }

    /// If the cache exceeds its capacity, reduces it to half of that, and returns `true`. The entries that were written
    /// last stay. Each other one is passed to `may_evict`, and stays if that returns `false`.
    pub(super) fn evict(&mut self, mut may_evict: impl FnMut(&V) -> bool) -> bool {
        if self.entries.len() <= self.capacity {
            return false;
        }
        let evicted_count = self.entries.len() - self.capacity.div_ceil(2);
        let mut ages = Vec::from_iter(self.entries.values().map(|entry| entry.written_after));
        let (_, newest_evicted, _) = ages.select_nth_unstable(evicted_count - 1);
        self.entries.retain(|_, entry| entry.written_after > *newest_evicted || !may_evict(&entry.value));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_holds_its_capacity_and_then_evicts_the_older_half_except_what_is_pinned() {
        let mut cache = RecentCache::new(4);
        let may_evict = |value: &i32| *value > 0;
        for (key, value) in [("replaced", 1), ("plain", 2), ("pinned", -3), ("older", 4), ("replaced", 5)] {
            cache.insert(key, value);
            assert!(!cache.evict(may_evict));
        }
        cache.insert("new", 6);
        assert!(cache.evict(may_evict));
        let values = ["plain", "pinned", "older", "replaced", "new"].map(|key| cache.get(key).copied());
        assert_eq!(values, [None, Some(-3), None, Some(5), Some(6)]);
    }

    #[test]
    fn a_cache_without_capacity_holds_nothing() {
        let mut cache = RecentCache::new(0);
        cache.insert("key", 1);
        assert!(cache.evict(|_| true));
        assert_eq!(cache.get("key"), None);
    }
}
