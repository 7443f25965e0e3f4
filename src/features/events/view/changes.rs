//! The changes of a view's rows that are not stored yet.
//!
//! They are appended to one buffer, so a change costs neither an allocation nor a search. Those that later ones have
//! replaced are removed in bulk.

use std::collections::HashSet;
use std::ops::Range;

use super::ownership::Writer;
use crate::Result;

/// How many bytes of changes are written at once, about. One event can change more.
const BATCH_BYTES: usize = 256 * 1024;

#[derive(Default)]
pub(super) struct Changes {
    /// The key and the value of each change.
    buffer: Vec<u8>,
    changes: Vec<Change>,
    /// [`Changes::bytes`] after the last [`Changes::consolidate`].
    consolidated_bytes: usize,
}

struct Change {
    key: Range<usize>,
    /// The value follows the key. `None` if the row was deleted.
    value_end: Option<usize>,
    writer: Writer,
}

impl Changes {
    /// Sets the value of a key, or deletes its row.
    pub(super) fn push(&mut self, key: &[u8], value: Option<&[u8]>, writer: Writer) {
        self.append(key, value, writer);
        // Waiting until the changes have doubled keeps the cost of each one constant.
        if self.bytes() >= BATCH_BYTES.max(2 * self.consolidated_bytes) {
            self.consolidate();
        }
    }

    fn append(&mut self, key: &[u8], value: Option<&[u8]>, writer: Writer) {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(key);
        let key = start..self.buffer.len();
        self.buffer.extend_from_slice(value.unwrap_or_default());
        let value_end = value.map(|value| key.end + value.len());
        self.changes.push(Change { key, value_end, writer });
    }

    /// Returns the changes in the order in which they have to be applied.
    pub(super) fn iter(
        &self,
    ) -> impl DoubleEndedIterator<Item = (&[u8], Option<&[u8]>)> + ExactSizeIterator + Clone {
        self.changes.iter().map(|change| {
            let value = change.value_end.map(|end| &self.buffer[change.key.end..end]);
            (&self.buffer[change.key.clone()], value)
        })
    }

    /// Returns the writer of each change, in the order of [`Changes::iter`].
    pub(super) fn writers(&self) -> impl DoubleEndedIterator<Item = &Writer> + ExactSizeIterator {
        self.changes.iter().map(|change| &change.writer)
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the memory that the changes take.
    fn bytes(&self) -> usize {
        self.buffer.len() + self.changes.len() * size_of::<Change>()
    }

    /// Returns `true` if the changes are known to take half of [`BATCH_BYTES`] without those that were replaced.
    pub(super) fn fill_a_batch(&self) -> bool {
        self.consolidated_bytes >= BATCH_BYTES / 2
    }

    /// Drops the new values of the rows for whose keys `is_left_out` returns `true`. Call this after
    /// [`Changes::consolidate`], or an earlier change of such a row would count again.
    pub(super) fn leave_out(&mut self, is_left_out: impl Fn(&[u8]) -> Result<bool>) -> Result<()> {
        let mut kept = Changes::default();
        for ((key, value), writer) in self.iter().zip(self.writers()) {
            if value.is_none() || !is_left_out(key)? {
                kept.append(key, value, *writer);
            }
        }
        kept.consolidated_bytes = kept.bytes();
        *self = kept;
        Ok(())
    }

    /// Keeps only the last change of each key.
    pub(super) fn consolidate(&mut self) {
        if self.bytes() == self.consolidated_bytes {
            return;
        }
        let mut keys = HashSet::with_capacity(self.changes.len());
        let latest =
            Vec::from_iter(self.iter().zip(self.writers()).rev().filter(|((key, _), _)| keys.insert(*key)));
        let bytes = latest.iter().map(|((key, value), _)| key.len() + value.map_or(0, <[u8]>::len)).sum();
        let mut kept = Changes::default();
        kept.buffer.reserve_exact(bytes);
        kept.changes.reserve_exact(latest.len());
        for ((key, value), writer) in latest {
            kept.append(key, value, *writer);
        }
        kept.consolidated_bytes = kept.bytes();
        *self = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replaced_values_of_a_row_take_at_most_a_batch() {
        let mut changes = Changes::default();
        changes.push(b"deleted", Some(b"value"), Writer::NAMED_BY_KEY);
        changes.push(b"deleted", None, Writer::NAMED_BY_KEY);
        for number in 0..=u8::MAX {
            changes.push(b"hot", Some(&[number; 10_000]), Writer::NAMED_BY_KEY);
            assert!(changes.bytes() < BATCH_BYTES && !changes.fill_a_batch());
        }
        changes.consolidate();
        let expected = HashSet::from([(&b"deleted"[..], None), (b"hot", Some(&[u8::MAX; 10_000][..]))]);
        assert_eq!((changes.len(), HashSet::from_iter(changes.iter())), (2, expected));
    }
}
