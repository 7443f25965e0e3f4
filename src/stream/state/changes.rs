//! The rows that have changed since the last commit, in front of the store that holds all rows.
//!
//! Most applications change the same rows again and again. A hash map finds these faster than a sorted store,
//! and the store gets each row once for each commit. A scan needs the store, so it first writes the changes
//! there. From then until the next commit every change is written there at once, so that the next scans have
//! nothing to write.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, DefaultHasher};

use super::StateStore;
use crate::HandlerError;

/// The current value of each changed row, or `None` if it was removed. The hash is always the same, so that an
/// application does the same in each run of a test.
type Changed = HashMap<Box<[u8]>, Option<Vec<u8>>, BuildHasherDefault<DefaultHasher>>;

pub(super) struct Changes {
    store: RefCell<Box<dyn StateStore>>,
    /// `None` if nobody asks for the changes.
    changed: Option<Changed>,
    /// Whether the store has all changes.
    written: Cell<bool>,
}

impl Changes {
    pub(super) fn new(store: Box<dyn StateStore>, logged: bool) -> Self {
        Changes {
            store: RefCell::new(store),
            changed: logged.then(Changed::default),
            written: Cell::new(!logged),
        }
    }

    /// Returns the store itself. It can lack changes until [`take`](Changes::take) was called.
    pub(super) fn store(&mut self) -> &mut dyn StateStore {
        &mut **self.store.get_mut()
    }

    /// The number of rows that have changed since the last commit.
    pub(super) fn len(&self) -> usize {
        self.changed.as_ref().map_or(0, HashMap::len)
    }

    /// Appends the value of `key` to `value`. Returns `false` if there is no such row.
    pub(super) fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool, HandlerError> {
        match self.changed.as_ref().and_then(|changed| changed.get(key)) {
            Some(Some(now)) => value.extend_from_slice(now),
            Some(None) => return Ok(false),
            None => return self.store.borrow().get(key, value),
        }
        Ok(true)
    }

    /// Writes a row, or removes it.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), HandlerError> {
        if self.written.get() {
            write(self.store(), key, value)?;
        }
        let Some(changed) = &mut self.changed else { return Ok(()) };
        match (changed.get_mut(key), value) {
            (Some(Some(old)), Some(value)) => {
                old.clear();
                old.extend_from_slice(value);
            }
            (Some(old), value) => *old = value.map(<[u8]>::to_vec),
            (None, value) => drop(changed.insert(key.into(), value.map(<[u8]>::to_vec))),
        }
        Ok(())
    }

    /// Writes or removes a row that is restored, or that can be derived from others. This is no change that
    /// [`take`](Changes::take) returns.
    pub(super) fn set_unlogged(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), HandlerError> {
        if let Some(changed) = self.changed.as_mut().and_then(|changed| changed.get_mut(key)) {
            *changed = value.map(<[u8]>::to_vec);
        }
        write(self.store(), key, value)
    }

    /// Calls `visit` with the rows from the key `from` on, in ascending order, until it returns `false`.
    pub(super) fn scan(
        &self,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), HandlerError> {
        if !self.written.get() {
            let mut store = self.store.borrow_mut();
            for (key, value) in self.changed.iter().flatten() {
                write(&mut **store, key, value.as_deref())?;
            }
            self.written.set(true);
        }
        self.store.borrow().scan(from, visit)
    }

    /// Calls `visit` with each row that has changed since the last call. The store has all changes then.
    pub(super) fn take<E>(
        &mut self,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), E>,
        fault: impl Fn(HandlerError) -> E,
    ) -> Result<(), E> {
        let Some(changed) = &mut self.changed else { return Ok(()) };
        let store = &mut **self.store.get_mut();
        for (key, value) in changed.drain() {
            if !self.written.get() {
                write(store, &key, value.as_deref()).map_err(&fault)?;
            }
            visit(&key, value.as_deref())?;
        }
        self.written.set(false);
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
    use crate::stream::state::Builtin;

    #[test]
    fn reads_scans_and_taken_changes_are_those_of_a_plain_map() {
        let mut seed = 1_u64;
        let mut random = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % below
        };
        let mut changes = Changes::new(Builtin::in_memory(), true);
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
                let visit = |key: &[u8], value: Option<&[u8]>| {
                    assert!(changed.remove(key));
                    assert_eq!(value, model.get(key).map(Vec::as_slice));
                    Ok(())
                };
                changes.take(visit, |error| error).unwrap();
                assert_eq!((changes.len(), changed.len()), (0, 0));
            }
        }
    }
}
