//! The rows that the function of a view reads and changes.

use std::collections::HashMap;
use std::fmt;

use crate::{Partition, Result};

/// How many bytes of values are kept in memory for the next events.
const KNOWN_BYTES: usize = 4 * 1024 * 1024;

/// Values by key. `None` if the value was deleted.
type Changes = HashMap<Vec<u8>, Option<Vec<u8>>>;

/// The values of a [`View`](super::View), for the function that applies an event. They include the changes of earlier
/// events.
pub struct Rows {
    partition: Partition,
    /// The changes that are not stored yet.
    pub(super) changed: Changes,
    pub(super) changed_bytes: usize,
    /// Values that were read or stored.
    known: Changes,
    known_bytes: usize,
}

impl Rows {
    pub(super) fn new(partition: &Partition) -> Rows {
        let changed = HashMap::new();
        let known = HashMap::new();
        Rows { partition: partition.clone(), changed, changed_bytes: 0, known, known_bytes: 0 }
    }

    /// Returns the value of a key, or `None` if there is none.
    ///
    /// # Errors
    /// Returns the errors of [`Partition::last_of`].
    pub fn get(&mut self, key: &str) -> Result<Option<&[u8]>> {
        self.value(key.as_bytes())
    }

    pub(super) fn value(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        if !self.changed.contains_key(key) && !self.known.contains_key(key) {
            let value = value_of(&self.partition, key)?;
            self.known_bytes += size(key, value.as_deref());
            self.known.insert(key.to_owned(), value);
        }
        let value = self.changed.get(key).or_else(|| self.known.get(key));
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

    /// The changes are stored.
    pub(super) fn keep(&mut self) {
        self.known_bytes += self.changed_bytes;
        self.known.extend(self.changed.drain());
        self.changed_bytes = 0;
        if self.known_bytes > KNOWN_BYTES {
            self.forget();
        }
    }

    /// Drops the changes, and everything that was read.
    pub(super) fn forget(&mut self) {
        self.changed.clear();
        self.known.clear();
        self.changed_bytes = 0;
        self.known_bytes = 0;
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changed = self.changed.iter().map(|(key, value)| (String::from_utf8_lossy(key), value));
        f.debug_struct("Rows").field("changed", &changed.collect::<HashMap<_, _>>()).finish_non_exhaustive()
    }
}

/// The memory of a value, about.
fn size(key: &[u8], value: Option<&[u8]>) -> usize {
    const ENTRY: usize = 64;
    key.len() + value.map_or(0, <[u8]>::len) + ENTRY
}

pub(super) fn value_of(view: &Partition, key: &[u8]) -> Result<Option<Vec<u8>>> {
    Ok(view.last_of(key)?.and_then(|last| last.record().value().map(<[u8]>::to_vec)))
}
