//! Calls the functions of indexes for the rows of a view, and keeps their results.
//!
//! Invariants:
//! - An index is valid only while the replica lists it. It then has the entries of the replica's rows, or a failure.
//! - An index is changed and read only under the lock of the replica, so a read finds rows and entries of one moment.
//!   That is why the user's function runs under this lock. Calls that wait return an error in it, and no append waits
//!   for the lock.
//! - A failure of an index is no failure of the replica, and does not affect other indexes.

use std::any::Any;
use std::panic::{AssertUnwindSafe, Location, catch_unwind};

use super::codecs::Codecs;
use super::entries::{Entries, write_terminated};
use crate::base::sync::{Arc, Weak, callback};
use crate::features::codec::Key;
use crate::features::state::{KeyRange, Overlay, Visit};
use crate::{Error, Result};

/// Gets the pair of a row's key and value, and adds its index keys.
pub(super) type Function = dyn Fn(&dyn Any, &mut KeyBuffer) + Send + Sync;

/// The codecs of a view without their types. A row is decoded once for all indexes that have the same codecs.
pub(super) trait Decoder: Send + Sync {
    /// Calls `work` with the pair of the decoded key and value.
    fn with_row(&self, key: &[u8], value: &[u8], work: &mut dyn FnMut(&dyn Any)) -> Result<()>;

    /// Names a row for an error.
    fn describe(&self, key: &[u8]) -> String;
}

impl<K: 'static, V: 'static> Decoder for Codecs<K, V> {
    fn with_row(&self, key: &[u8], value: &[u8], work: &mut dyn FnMut(&dyn Any)) -> Result<()> {
        work(&(self.decode_key(key)?, self.decode_value(key, value)?));
        Ok(())
    }

    fn describe(&self, key: &[u8]) -> String {
        // The key of a row can be its index key too.
        if self.is_encrypted {
            format!("a row of {}", self.topic)
        } else {
            format!("the row {} of {}", key.escape_ascii(), self.topic)
        }
    }
}

/// The index keys of one row. The next row reuses the memory.
#[derive(Default)]
pub(super) struct KeyBuffer {
    terminated: Vec<u8>,
    scratch: Vec<u8>,
}

impl KeyBuffer {
    pub(super) fn add(&mut self, index_key: &impl Key) {
        self.scratch.clear();
        index_key.write_whole(&mut self.scratch);
        write_terminated(&self.scratch, &mut self.terminated);
    }
}

pub(super) struct Index {
    decoder: Arc<dyn Decoder>,
    function: Box<Function>,
    /// Where the program has created the index, which has no name.
    location: &'static Location<'static>,
    /// The entries are here and not in the replica, so that dropping the last handle of the index frees them.
    entries: parking_lot::Mutex<Result<Entries, FailedRow>>,
}

/// The row for which an index has failed.
struct FailedRow {
    key: Vec<u8>,
    error: Error,
}

impl Index {
    pub(super) fn new(
        decoder: Arc<dyn Decoder>,
        function: Box<Function>,
        location: &'static Location<'static>,
    ) -> Index {
        Index { decoder, function, location, entries: Ok(Entries::default()).into() }
    }

    /// Begins to derive the index. It gets all rows from [`set_row`] then, and is complete after [`Index::sort`].
    pub(super) fn clear(&self) {
        *self.entries.lock() = Ok(Entries::default());
    }

    pub(super) fn sort(&self) -> Result<()> {
        self.entries.lock().as_mut().map_or(Ok(()), Entries::sort)
    }

    /// Returns the key of the row for which the index has failed, if it has.
    pub(super) fn failed_row(&self) -> Option<Vec<u8>> {
        self.entries.lock().as_ref().err().map(|row| row.key.clone())
    }

    /// Returns the terminated index keys of a row, without changing the index.
    pub(super) fn keys_of(&self, key: &[u8], value: &[u8]) -> Result<Vec<u8>> {
        let mut buffer = KeyBuffer::default();
        let mut is_complete = false;
        self.with_row(key, value, &mut |row| is_complete = self.call(row, &mut buffer))?;
        if is_complete { Ok(buffer.terminated) } else { Err(self.panic_error(key)) }
    }

    /// Translates changes of rows into changes of entries. Returns an error if the index has failed, or fails for one
    /// of the changes.
    pub(super) fn overlay(&self, changes: &Overlay) -> Result<Overlay> {
        let entries = self.entries.lock();
        let entries = entries.as_ref().map_err(|row| row.error.clone())?;
        let mut overlay = Overlay::default();
        for (key, value) in &changes.0 {
            let index_keys = match value {
                Some(value) => self.keys_of(key, value)?,
                None => Vec::new(),
            };
            entries.add_change(key, &index_keys, &mut overlay);
        }
        Ok(overlay)
    }

    /// Calls `visit` with the entries of a range, and with empty values.
    pub(super) fn scan(&self, range: KeyRange<'_>, visit: &mut Visit<'_>) -> Result<()> {
        self.entries.lock().as_ref().map_err(|row| row.error.clone())?.scan(range, visit)
    }

    /// Decodes a row for `work`. The codecs are the user's code too, so a panic in them becomes an error.
    fn with_row(&self, key: &[u8], value: &[u8], work: &mut dyn FnMut(&dyn Any)) -> Result<()> {
        let mut decoded = None;
        callback::run(|| decoded = Some(self.decoder.with_row(key, value, work)));
        decoded.unwrap_or_else(|| Err(self.panic_error(key)))
    }

    /// Puts the index keys of a decoded row into `buffer`. Returns `false` if the function has panicked.
    fn call(&self, row: &dyn Any, buffer: &mut KeyBuffer) -> bool {
        buffer.terminated.clear();
        catch_unwind(AssertUnwindSafe(|| (self.function)(row, buffer))).is_ok()
    }

    /// Replaces the entries of a decoded row. An index that has failed stays as it is.
    fn set(&self, key: &[u8], row: &dyn Any, buffer: &mut KeyBuffer) {
        let mut state = self.entries.lock();
        let Ok(entries) = &mut *state else { return };
        if self.call(row, buffer) {
            entries.set(key, &buffer.terminated);
        } else {
            *state = Err(FailedRow { key: key.to_vec(), error: self.panic_error(key) });
        }
    }

    fn remove(&self, key: &[u8]) {
        if let Ok(entries) = &mut *self.entries.lock() {
            entries.set(key, &[]);
        }
    }

    fn fail(&self, key: &[u8], error: &Error) {
        let mut state = self.entries.lock();
        if state.is_ok() {
            *state = Err(FailedRow { key: key.to_vec(), error: error.clone() });
        }
    }

    /// The message of the panic is left out, because it can quote the row.
    #[cold]
    fn panic_error(&self, key: &[u8]) -> Error {
        let value = format!("the function at {}, for {}", self.location, self.decoder.describe(key));
        let why = "it panicked, or a codec of the view did; correct it, or change or delete the row";
        Error::invalid_config("index_by", value, why)
    }
}

/// Replaces the entries of a row in each of these indexes, or removes them.
pub(super) fn set_row(indexes: &[Arc<Index>], key: &[u8], value: Option<&[u8]>, buffer: &mut KeyBuffer) {
    let Some(value) = value else {
        for index in indexes {
            index.remove(key);
        }
        return;
    };
    // The handles of a view share its database, and each has its own codecs.
    for group in indexes.chunk_by(|one, other| Arc::ptr_eq(&one.decoder, &other.decoder)) {
        let decoded = group[0].with_row(key, value, &mut |row| {
            for index in group {
                index.set(key, row, buffer);
            }
        });
        if let Err(error) = decoded {
            for index in group {
                index.fail(key, &error);
            }
        }
    }
}

/// Indexes that stay in the list until their last handles are dropped.
#[derive(Default)]
pub(super) struct IndexList(Vec<Weak<Index>>);

impl IndexList {
    pub(super) fn add(&mut self, index: &Arc<Index>) {
        self.0.retain(|listed| listed.strong_count() > 0);
        self.0.push(Arc::downgrade(index));
    }

    pub(super) fn remove(&mut self, index: &Index) {
        self.0.retain(|listed| !std::ptr::eq(listed.as_ptr(), index));
    }

    pub(super) fn contains(&self, index: &Index) -> bool {
        self.0.iter().any(|listed| std::ptr::eq(listed.as_ptr(), index))
    }

    pub(super) fn to_vec(&self) -> Vec<Arc<Index>> {
        self.0.iter().filter_map(Weak::upgrade).collect()
    }
}
