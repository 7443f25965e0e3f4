//! A write-back cache of the rows that have changed since the last commit, in front of the store that holds all rows.
//!
//! Most applications change the same rows again and again. A hash map finds these faster than a sorted store,
//! and the store gets each row once for each commit. A scan needs the store, so it first writes the rows there
//! that have changed since the last scan.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;

use hashbrown::HashTable;

use super::StateStore;
use crate::base::sync::{AtomicUsize, Ordering};
use crate::features::handlers::HandlerError;

pub(super) struct Changes {
    store: RefCell<Box<dyn StateStore>>,
    /// `None` if the changes are not collected for a changelog, but written through to the store.
    total: Option<Arc<ChangedBytes>>,
    /// The memory of `rows`, and the part of it that was added to `total`.
    bytes: usize,
    reported_bytes: usize,
    /// In the order of their first change, so that an application does the same in each run of a test.
    rows: Vec<Row>,
    /// The indexes into `rows`, by the hashes of the keys.
    indexes: HashTable<usize>,
    hasher: KeyHasher,
    /// The index that was found last. Most steps write the row that they have just read.
    last: Cell<usize>,
    /// The indexes of the rows that are not written to the store yet.
    unwritten: RefCell<Vec<usize>>,
}

/// The memory of the changed rows in all states of an application.
#[derive(Default)]
pub(in crate::features::stream) struct ChangedBytes(AtomicUsize);

impl ChangedBytes {
    /// The result can lack [`REPORT_STEP_BYTES`] for each state.
    #[inline]
    pub(in crate::features::stream) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A state adds to [`ChangedBytes`] in steps of this size, so that threads seldom write to the shared counter.
const REPORT_STEP_BYTES: usize = 4_096;

/// The memory of a changed row besides its key and value: the row, its entries in two lists, and a block's header.
const ROW_BYTES: usize = size_of::<Row>() + 4 * size_of::<usize>();

/// Hashes keys with a random seed, which protects against hash flooding.
#[derive(Default)]
pub(in crate::features::stream) struct KeyHasher(RandomState);

impl KeyHasher {
    #[inline]
    pub(in crate::features::stream) fn hash(&self, key: &[u8]) -> u64 {
        // `hash_one` would also hash the length, which takes as long as a short key.
        let mut hasher = self.0.build_hasher();
        hasher.write(key);
        hasher.finish()
    }
}

struct Row {
    /// The key, followed by the value.
    bytes: Vec<u8>,
    key_len: usize,
    hash: u64,
    is_removed: bool,
    is_unwritten: Cell<bool>,
}

impl Row {
    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }

    fn value(&self) -> Option<&[u8]> {
        if self.is_removed { None } else { Some(&self.bytes[self.key_len..]) }
    }

    fn set(&mut self, value: Option<&[u8]>) {
        self.is_removed = value.is_none();
        self.bytes.truncate(self.key_len);
        match value {
            Some(value) => {
                // The capacity counts towards an early commit, so it must not double when a row grows by a byte.
                if self.bytes.capacity() - self.key_len < value.len() {
                    self.bytes.reserve_exact(value.len() + value.len() / GROWTH_DIVISOR);
                }
                self.bytes.extend_from_slice(value);
            }
            None if self.bytes.capacity() > self.key_len + KEPT_BYTES_MAX => self.bytes.shrink_to_fit(),
            None => {}
        }
    }
}

/// A row that grows gets this fraction of its value as spare memory.
const GROWTH_DIVISOR: usize = 8;

/// A removed row keeps the memory of its value for the next one, up to this size.
const KEPT_BYTES_MAX: usize = 64;

impl Changes {
    /// Creates an empty write-back cache in front of `store`. With a `total`, changed rows are collected for a
    /// changelog, and counted there. Without it, they are written through to the store.
    pub(super) fn new(store: Box<dyn StateStore>, total: Option<Arc<ChangedBytes>>) -> Self {
        Changes {
            store: RefCell::new(store),
            total,
            bytes: 0,
            reported_bytes: 0,
            rows: Vec::new(),
            indexes: HashTable::new(),
            hasher: KeyHasher::default(),
            last: Cell::new(0),
            unwritten: RefCell::default(),
        }
    }

    /// Returns the store itself. It can lack changes until [`take`](Changes::take) was called.
    pub(super) fn store(&mut self) -> &mut dyn StateStore {
        &mut **self.store.get_mut()
    }

    /// The number of rows that have changed since the last commit.
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    fn index_of(&self, hash: u64, key: &[u8]) -> Option<usize> {
        self.indexes.find(hash, |index| self.rows[*index].key() == key).copied()
    }

    /// Appends the value of `key` to `value`. Returns `false` if there is no such row.
    pub(super) fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool, HandlerError> {
        let Some(index) = self.index_of(self.hasher.hash(key), key) else {
            return self.store.borrow().get(key, value);
        };
        self.last.set(index);
        let Some(changed_value) = self.rows[index].value() else { return Ok(false) };
        value.extend_from_slice(changed_value);
        Ok(true)
    }

    /// Returns the index of a key in `rows`. If the key is missing, adds a row with capacity for `value_len` bytes.
    fn index_or_add(&mut self, key: &[u8], value_len: usize) -> usize {
        let hash = self.hasher.hash(key);
        self.index_of(hash, key).unwrap_or_else(|| {
            let mut bytes = Vec::with_capacity(key.len() + value_len);
            bytes.extend_from_slice(key);
            self.bytes += ROW_BYTES + bytes.capacity();
            self.indexes.insert_unique(hash, self.rows.len(), |index| self.rows[*index].hash);
            self.rows.push(Row {
                bytes,
                key_len: key.len(),
                hash,
                is_removed: true,
                is_unwritten: Cell::new(false),
            });
            self.rows.len() - 1
        })
    }

    /// Writes a row, or removes it.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), HandlerError> {
        if self.total.is_none() {
            return write(self.store(), key, value);
        }
        // The row that was found last needs no hashing.
        let is_last = self.rows.get(self.last.get()).is_some_and(|row| row.key() == key);
        let index =
            if is_last { self.last.get() } else { self.index_or_add(key, value.map_or(0, <[u8]>::len)) };
        self.last.set(index);
        self.set_row(index, value);
        let was_unwritten = self.rows[index].is_unwritten.replace(true);
        if !was_unwritten {
            self.unwritten.get_mut().push(index);
        }
        Ok(())
    }

    /// Gives a changed row another value, and counts its memory.
    #[inline]
    fn set_row(&mut self, index: usize, value: Option<&[u8]>) {
        let row = &mut self.rows[index];
        self.bytes -= row.bytes.capacity();
        row.set(value);
        self.bytes += row.bytes.capacity();
        if self.bytes.abs_diff(self.reported_bytes) >= REPORT_STEP_BYTES {
            self.report_bytes();
        }
    }

    fn report_bytes(&mut self) {
        if let Some(total) = &self.total {
            // The sum wraps around, so this also subtracts.
            total.0.fetch_add(self.bytes.wrapping_sub(self.reported_bytes), Ordering::Relaxed);
        }
        self.reported_bytes = self.bytes;
    }

    /// Writes or removes a row that is restored, or that can be derived from others. This is no change that
    /// [`take`](Changes::take) returns.
    pub(super) fn set_unlogged(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), HandlerError> {
        if let Some(index) = self.index_of(self.hasher.hash(key), key) {
            self.set_row(index, value);
        }
        write(self.store(), key, value)
    }

    /// Calls `visit` with the rows from the key `from` on, in ascending order, until it returns `false`.
    pub(super) fn scan(
        &self,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), HandlerError> {
        self.write_all()?;
        self.store.borrow().scan(from, visit)
    }

    /// Writes the unwritten rows to the store. After an error, the next call writes all of them again.
    fn write_all(&self) -> Result<(), HandlerError> {
        let mut unwritten = self.unwritten.borrow_mut();
        for row in unwritten.iter().map(|index| &self.rows[*index]) {
            write(&mut **self.store.borrow_mut(), row.key(), row.value())?;
        }
        for index in unwritten.drain(..) {
            self.rows[index].is_unwritten.set(false);
        }
        Ok(())
    }

    /// Writes all changes to the store, and then drains them: calls `visit` with each row that has changed since the
    /// last call.
    pub(super) fn take<E>(
        &mut self,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), E>,
        fault: impl Fn(HandlerError) -> E,
    ) -> Result<(), E> {
        self.write_all().map_err(fault)?;
        self.indexes.clear();
        self.bytes = 0;
        self.report_bytes();
        for row in self.rows.drain(..) {
            visit(row.key(), row.value())?;
        }
        Ok(())
    }
}

fn write(store: &mut dyn StateStore, key: &[u8], value: Option<&[u8]>) -> Result<(), HandlerError> {
    match value {
        Some(value) => store.put(key, value),
        None => store.delete(key),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::features::stream::state::Builtin;

    #[test]
    fn reads_scans_and_taken_changes_are_those_of_a_plain_map() {
        let mut seed = 1_u64;
        let mut random = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % below
        };
        let total = Arc::<ChangedBytes>::default();
        let mut changes = Changes::new(Builtin::in_memory(), Some(Arc::clone(&total)));
        let (mut model, mut changed) = (BTreeMap::new(), BTreeSet::new());
        for step in 0..30_000_u32 {
            let key = random(200).to_string().into_bytes();
            let value = (random(3) > 0).then(|| step.to_be_bytes().to_vec());
            match random(10) {
                0 => changes.set_unlogged(&key, value.as_deref()).unwrap(),
                _ => {
                    changes.set(&key, value.as_deref()).unwrap();
                    changed.insert(key.clone());
                }
            }
            match value {
                Some(value) => drop(model.insert(key, value)),
                None => drop(model.remove(&key)),
            }
            let key = random(200).to_string().into_bytes();
            let mut value = Vec::new();
            assert_eq!(changes.get(&key, &mut value).unwrap(), model.contains_key(&key));
            assert_eq!(&value, model.get(&key).unwrap_or(&Vec::new()));
            if random(50) == 0 {
                let mut rows = model.range(key.clone()..);
                let mut visit = |key: &[u8], value: &[u8]| {
                    assert_eq!(rows.next(), Some((&key.to_vec(), &value.to_vec())));
                    true
                };
                changes.scan(&key, &mut visit).unwrap();
                assert_eq!(rows.next(), None);
            }
            if random(100) == 0 {
                assert_eq!(changes.len(), changed.len());
                let bytes: usize = changes.rows.iter().map(|row| ROW_BYTES + row.bytes.capacity()).sum();
                assert!(total.get().abs_diff(bytes) < REPORT_STEP_BYTES);
                let visit = |key: &[u8], value: Option<&[u8]>| {
                    assert!(changed.remove(key));
                    assert_eq!(value, model.get(key).map(Vec::as_slice));
                    Ok(())
                };
                changes.take(visit, |error| error).unwrap();
                assert_eq!((changes.len(), changed.len(), total.get()), (0, 0, 0));
            }
        }
    }
}
