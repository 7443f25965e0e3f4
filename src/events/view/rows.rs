//! The rows that the function of a view reads and changes.

use std::collections::HashMap;
use std::fmt;

use crate::{Partition, Result};

/// How many bytes of values are kept in memory for the next events.
const CACHE_BYTES: usize = 4 * 1024 * 1024;

/// Values by key. `None` if the value was deleted.
type Changes = HashMap<Vec<u8>, Option<Vec<u8>>>;

/// The values of a [`View`](super::View), for the function that applies an event. They include the changes of earlier
/// events.
pub struct Rows {
    partition: Partition,
    /// The changes that are not stored yet.
    pub(super) changed: Changes,
    pub(super) changed_bytes: usize,
    /// A cache of the values that were read or stored.
    cached: Changes,
    cached_bytes: usize,
}

impl Rows {
    pub(super) fn new(partition: &Partition) -> Rows {
        let changed = HashMap::new();
        let cached = HashMap::new();
        Rows { partition: partition.clone(), changed, changed_bytes: 0, cached, cached_bytes: 0 }
    }

    /// Returns the value of a key, or `None` if there is none.
    ///
    /// # Errors
    /// Returns the errors of [`Partition::last_of`].
    pub fn get(&mut self, key: &str) -> Result<Option<&[u8]>> {
        self.value(key.as_bytes())
    }

    pub(super) fn value(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        if !self.changed.contains_key(key) && !self.cached.contains_key(key) {
            let value = value_of(&self.partition, key)?;
            self.cached_bytes += size(key, value.as_deref());
            self.cached.insert(key.to_owned(), value);
        }
        let value = self.changed.get(key).or_else(|| self.cached.get(key));
        Ok(value.and_then(Option::as_deref))
    }

    /// Sets the value of a key.
    pub fn put(&mut self, key: impl Into<String>, value: impl Into<Vec<u8>>) {
        self.change(key.into().into_bytes(), Some(value.into()));
    }

    /// Deletes the value of a key. Does nothing if there is none.
    pub fn delete(&mut self, key: impl Into<String>) {
        self.change(key.into().into_bytes(), None);
    }

    pub(super) fn change(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.changed_bytes += size(&key, value.as_deref());
        self.changed.insert(key, value);
    }

    /// Moves the changes into the cache after they were stored. Clears the cache if it exceeds its limit.
    pub(super) fn mark_stored(&mut self) {
        self.cached_bytes += self.changed_bytes;
        self.cached.extend(self.changed.drain());
        self.changed_bytes = 0;
        if self.cached_bytes > CACHE_BYTES {
            self.clear();
        }
    }

    /// Drops the unstored changes and the cache.
    pub(super) fn clear(&mut self) {
        self.changed.clear();
        self.cached.clear();
        self.changed_bytes = 0;
        self.cached_bytes = 0;
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changed = self.changed.iter().map(|(key, value)| (String::from_utf8_lossy(key), value));
        f.debug_struct("Rows").field("changed", &changed.collect::<HashMap<_, _>>()).finish_non_exhaustive()
    }
}

/// Estimates the memory of one entry.
fn size(key: &[u8], value: Option<&[u8]>) -> usize {
    const ENTRY: usize = 64;
    key.len() + value.map_or(0, <[u8]>::len) + ENTRY
}

pub(super) fn value_of(view: &Partition, key: &[u8]) -> Result<Option<Vec<u8>>> {
    Ok(view.last_of(key)?.and_then(|last| last.record().value().map(<[u8]>::to_vec)))
}
