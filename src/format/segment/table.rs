//! What readers remember about the parts of a segment.

use crate::base::sync::{AtomicU64, OnceLock, Ordering};

/// A sparse array that can grow without a lock. Its values are in groups that are allocated on demand: the first group
/// has 16 values, and each other group has as many as all groups before it.
#[derive(Debug)]
pub(super) struct Table<T>([OnceLock<Box<[T]>>; GROUPS]);

const FIRST_GROUP: usize = 16;

/// Enough for a value per KiB of the largest segment, which has 2 GiB.
const GROUPS: usize = 18;

impl<T> Default for Table<T> {
    fn default() -> Self {
        Table(std::array::from_fn(|_| OnceLock::new()))
    }
}

impl<T: Default> Table<T> {
    /// Returns the group of a value, the size of that group, and the index of the value in it.
    fn locate(number: usize) -> (usize, usize, usize) {
        match (number / FIRST_GROUP).checked_ilog2() {
            None => (0, FIRST_GROUP, number),
            Some(log) => (log as usize + 1, FIRST_GROUP << log, number - (FIRST_GROUP << log)),
        }
    }

    pub(super) fn get(&self, number: usize) -> Option<&T> {
        let (group, _, at) = Self::locate(number);
        self.0.get(group)?.get()?.get(at)
    }

    pub(super) fn get_or_create(&self, number: usize) -> Option<&T> {
        let (group, len, at) = Self::locate(number);
        self.0.get(group)?.get_or_init(|| (0..len).map(|_| T::default()).collect()).get(at)
    }
}

impl Table<AtomicU64> {
    pub(super) fn clear(&self) {
        for word in self.0.iter().filter_map(OnceLock::get).flatten() {
            word.store(0, Ordering::Relaxed);
        }
    }
}
