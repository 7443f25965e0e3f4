//! The rows that the function of a view reads and changes.
//!
//! Invariant: the cache includes all changes that are not stored yet.

use std::collections::HashMap;
use std::fmt;

use super::changes::Changes;
use crate::features::state::MemoryStore;
use crate::{Partition, Result};

/// How many bytes of rows are kept in memory for the next events.
pub(super) const CACHE_BYTES: usize = 4 * 1024 * 1024;

/// The values of a [`View`](super::View), for the function that applies an event. They include the changes of earlier
/// events.
pub struct Rows {
    partition: Partition,
    pub(super) changed: Changes,
    /// The lock is never taken. It keeps `Rows` `Sync`, which a [`MemoryStore`] is not.
    cache: parking_lot::Mutex<Cache>,
    pub(super) buffers: Buffers,
}

/// The encoded key and value of the last call of a typed view, whose memory the next one reuses.
#[derive(Default)]
pub(super) struct Buffers {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
}

#[derive(Default)]
struct Cache {
    rows: MemoryStore,
    /// Keys that were found to have no row, or whose row was deleted. `rows` takes precedence.
    absent: MemoryStore,
    /// Whether `rows` has all rows of the view, so that no key has to be searched.
    is_complete: bool,
    /// The size of the changes that the last eviction had to leave. On a full disk they can exceed any limit.
    pinned_bytes: usize,
}

impl Cache {
    fn bytes(&self) -> usize {
        self.rows.bytes() + self.absent.bytes()
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Some(value) = value {
            return self.rows.put(key, value);
        }
        self.rows.delete(key);
        if !self.is_complete {
            self.absent.put(key, &[]);
        }
    }
}

impl Rows {
    pub(super) fn new(partition: &Partition) -> Rows {
        let cache = parking_lot::Mutex::default();
        Rows { partition: partition.clone(), changed: Changes::default(), cache, buffers: Buffers::default() }
    }

    /// Returns the value of a key, or `None` if there is none.
    ///
    /// # Errors
    /// Returns the errors of [`Partition::last_of`].
    pub fn get(&mut self, key: &str) -> Result<Option<&[u8]>> {
        self.value(key.as_bytes())
    }

    pub(super) fn value(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        let cache = self.cache.get_mut();
        let mut location = cache.rows.locate(key);
        if location.is_none() && !cache.is_complete && cache.absent.locate(key).is_none() {
            cache.set(key, value_of(&self.partition, key)?.as_deref());
            location = cache.rows.locate(key);
        }
        Ok(location.map(|location| cache.rows.value_at(location)))
    }

    /// Sets the value of a key.
    pub fn put(&mut self, key: impl Into<String>, value: impl Into<Vec<u8>>) {
        self.change(key.into().as_bytes(), Some(&value.into()));
    }

    /// Deletes the value of a key. Does nothing if there is none.
    pub fn delete(&mut self, key: impl Into<String>) {
        self.change(key.into().as_bytes(), None);
    }

    pub(super) fn change(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.changed.push(key, value);
        self.cache.get_mut().set(key, value);
    }

    /// Records that the view's topic is empty.
    pub(super) fn mark_topic_empty(&mut self) {
        self.cache.get_mut().is_complete = true;
    }

    pub(super) fn cached_bytes(&mut self) -> usize {
        self.cache.get_mut().bytes()
    }

    /// Evicts the stored rows from the cache if they take more than `bytes`.
    pub(super) fn limit_cache(&mut self, bytes: usize) {
        let cache = self.cache.get_mut();
        let pinned = cache.pinned_bytes;
        // An eviction copies the pinned rows, so it waits until it frees as many bytes.
        let is_within = |cached: usize, limit: usize| cached.saturating_sub(pinned) <= limit.max(pinned);
        // Absent keys are no rows, so a limit that follows from the size of the view does not cover them.
        if is_within(cache.bytes(), bytes) && is_within(cache.absent.bytes(), CACHE_BYTES) {
            return;
        }
        *cache = Cache::default();
        for (key, value) in self.changed.iter() {
            cache.set(key, value);
        }
        cache.pinned_bytes = cache.bytes();
    }

    /// Records that the changes were stored.
    pub(super) fn mark_stored(&mut self) {
        self.changed = Changes::default();
        self.cache.get_mut().pinned_bytes = 0;
    }

    /// Drops the unstored changes and the cache.
    pub(super) fn clear(&mut self) {
        self.changed = Changes::default();
        *self.cache.get_mut() = Cache::default();
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changed = self.changed.iter().map(|(key, value)| (String::from_utf8_lossy(key), value));
        f.debug_struct("Rows").field("changed", &changed.collect::<HashMap<_, _>>()).finish_non_exhaustive()
    }
}

pub(super) fn value_of(view: &Partition, key: &[u8]) -> Result<Option<Vec<u8>>> {
    Ok(view.last_of(key)?.and_then(|last| last.record().value().map(<[u8]>::to_vec)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Store, TopicConfig};

    #[test]
    fn evictions_copy_the_rows_that_cannot_be_stored_only_a_few_times() {
        const LIMIT_BYTES: usize = 10_000;
        let store = Store::in_memory().unwrap();
        let topic = store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let mut rows = Rows::new(&topic.partition(0).unwrap());
        let mut copied_bytes = 0;
        for number in 0..1_000 {
            rows.put(number.to_string(), [7; 200]);
            let pinned_before = rows.cache.get_mut().pinned_bytes;
            rows.limit_cache(LIMIT_BYTES);
            let pinned_bytes = rows.cache.get_mut().pinned_bytes;
            if pinned_bytes != pinned_before {
                copied_bytes += pinned_bytes;
            }
        }
        assert!(copied_bytes > 0 && copied_bytes < 3 * rows.cached_bytes(), "{copied_bytes} bytes");
    }
}
