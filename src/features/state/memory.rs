//! The ordered store in memory, which is the default.

use std::cell::RefCell;

use super::block::{Block, Position, head};
use super::{KeyRange, OrderedStore, Visit};
use crate::Result;

/// Holds the rows in memory.
///
/// The rows are in small blocks that need little more memory than the rows themselves. The blocks are in groups,
/// because inserting a block into one long list would take too long.
pub(crate) struct MemoryStore {
    /// No group is empty, and no block, except the only block of an empty store.
    groups: Vec<Vec<Block>>,
    /// The sum of [`Block::memory`].
    bytes: usize,
    /// A scratch buffer for the headers and keys of encoded rows.
    scratch: Vec<u8>,
    /// The result of the last lookup. Most steps write the row that they have just read.
    last: RefCell<LastLookup>,
}

#[derive(Default)]
struct LastLookup {
    key: Vec<u8>,
    /// `None` after a change that moved rows.
    found: Option<KeyLocation>,
}

/// Where a key is in the store, or would be inserted.
#[derive(Clone, Copy)]
pub(crate) struct KeyLocation {
    group: usize,
    /// The index of the block in the group.
    at: usize,
    position: Position,
}

/// A group is split when it has more blocks than this.
const GROUP_MAX: usize = 512;

impl Default for MemoryStore {
    fn default() -> Self {
        MemoryStore {
            groups: vec![vec![Block::default()]],
            bytes: Block::default().memory(),
            scratch: Vec::new(),
            last: RefCell::default(),
        }
    }
}

impl MemoryStore {
    /// Creates a store whose rows have these keys and empty values. The keys must be ascending and distinct.
    #[cfg(feature = "events")]
    pub(crate) fn of_sorted_keys<'a>(keys: impl Iterator<Item = &'a [u8]>) -> MemoryStore {
        let mut keys = keys.peekable();
        let mut scratch = Vec::new();
        let mut groups = Vec::new();
        while keys.peek().is_some() {
            let mut group = Vec::new();
            while group.len() < GROUP_MAX / 2 && keys.peek().is_some() {
                group.push(Block::of_sorted_keys(&mut keys, &mut scratch));
            }
            groups.push(group);
        }
        if groups.is_empty() {
            return MemoryStore::default();
        }
        let bytes = groups.iter().flatten().map(Block::memory).sum();
        MemoryStore { groups, bytes, ..MemoryStore::default() }
    }

    /// Returns the memory of the rows, including the unused space of their blocks.
    #[cfg(feature = "events")]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The group and the block to which a key belongs.
    fn find(&self, key: &[u8]) -> (usize, usize) {
        let start = head(key);
        let group = self.groups.partition_point(|group| group[0].begins_by(start, key)).saturating_sub(1);
        let block = self.groups[group].partition_point(|block| block.begins_by(start, key)).saturating_sub(1);
        (group, block)
    }

    /// Returns where the row of a key is, if there is one. That holds until the next change.
    #[inline]
    pub(crate) fn locate(&self, key: &[u8]) -> Option<KeyLocation> {
        let (group, at) = self.find(key);
        let position = self.groups[group][at].find(key);
        let location = KeyLocation { group, at, position };
        // Remember the position for a `put` of the same key.
        let last = &mut *self.last.borrow_mut();
        last.key.clear();
        last.key.extend_from_slice(key);
        last.found = Some(location);
        position.exists.then_some(location)
    }

    #[inline]
    pub(crate) fn value_at(&self, location: KeyLocation) -> &[u8] {
        self.groups[location.group][location.at].value(&location.position)
    }

    /// Inserts or replaces a row. The sorted rows are stored in small blocks, and the blocks in groups. A block or a
    /// group that gets too large is split.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) {
        let last = self.last.get_mut();
        // Reuse the location that the last `locate` has cached, if it was for this key. The cache is cleared even if it
        // was for another key, because this write can move rows.
        let KeyLocation { group, at, position } = match last.found.take() {
            Some(found) if last.key == key => found,
            _ => {
                let (group, at) = self.find(key);
                KeyLocation { group, at, position: self.groups[group][at].find(key) }
            }
        };
        let block = &mut self.groups[group][at];
        self.bytes -= block.memory();
        if position.exists {
            block.set_value(&position, value, &mut self.scratch);
        } else {
            block.insert(&position, key, value, &mut self.scratch);
        }
        let second_half = block.split();
        self.bytes += block.memory();
        if let Some(second_half) = second_half {
            self.bytes += second_half.memory();
            let blocks = &mut self.groups[group];
            blocks.insert(at + 1, second_half);
            if blocks.len() > GROUP_MAX {
                let second_half = blocks.split_off(GROUP_MAX / 2);
                self.groups.insert(group + 1, second_half);
            }
        }
    }

    /// Removes a row. The sorted rows are stored in small blocks, and the blocks in groups. A block or a group that
    /// becomes empty is removed too, unless it is the last one of the store.
    pub(crate) fn delete(&mut self, key: &[u8]) {
        // Forget the location that the last `locate` has cached, because this removal can move rows.
        self.last.get_mut().found = None;
        let (group, block_index) = self.find(key);
        let block = &mut self.groups[group][block_index];
        let position = block.find(key);
        if !position.exists {
            return;
        }
        self.bytes -= block.memory();
        block.remove(&position, &mut self.scratch);
        let is_empty = block.is_empty();
        let memory = block.memory();
        if is_empty && self.groups[group].len() > 1 {
            self.groups[group].remove(block_index);
        } else if is_empty && self.groups.len() > 1 {
            self.groups.remove(group);
        } else {
            self.bytes += memory;
        }
    }

    fn scan_forward(&self, from: &[u8], visit: &mut Visit<'_>) {
        let (group, block) = self.find(from);
        let blocks = self.groups[group][block..].iter().chain(self.groups[group + 1..].iter().flatten());
        let mut key = Vec::with_capacity(2 * from.len());
        for block in blocks {
            if !block.scan(from, &mut key, visit) {
                return;
            }
        }
    }

    /// Calls `visit` with the rows before the key `to`, in descending order.
    fn scan_backward(&self, to: Option<&[u8]>, visit: &mut Visit<'_>) {
        let last_group = self.groups.len() - 1;
        let (group, block) = match to {
            Some(to) => self.find(to),
            None => (last_group, self.groups[last_group].len() - 1),
        };
        let blocks = self.groups[..group].iter().flatten().chain(&self.groups[group][..=block]);
        // Rows from `to` on are skipped, without ending the scan.
        let mut visit = |key: &[u8], value: &[u8]| to.is_some_and(|to| key >= to) || visit(key, value);
        for block in blocks.rev() {
            if !block.scan_backward(&mut visit) {
                return;
            }
        }
    }
}

impl OrderedStore for MemoryStore {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool> {
        let Some(location) = self.locate(key) else { return Ok(false) };
        value.extend_from_slice(self.value_at(location));
        Ok(true)
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        match value {
            Some(value) => self.put(key, value),
            None => self.delete(key),
        }
        Ok(())
    }

    fn scan(&self, range: KeyRange<'_>, visit: &mut Visit<'_>) -> Result<()> {
        let KeyRange { from, to, is_backward } = range;
        match (is_backward, to) {
            (true, _) => self.scan_backward(to, &mut |key, value| key >= from && visit(key, value)),
            (false, Some(to)) => self.scan_forward(from, &mut |key, value| key < to && visit(key, value)),
            (false, None) => self.scan_forward(from, visit),
        }
        Ok(())
    }

    fn clear(&mut self) -> Result<()> {
        *self = MemoryStore::default();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Keys with long and short common beginnings, some of which are the beginning of others.
    fn key(random: u64) -> Vec<u8> {
        let mut key = b"common-".repeat(random as usize % 3);
        key.extend((random >> 8 & 0xfff).to_string().bytes());
        key.extend(std::iter::repeat_n(b'x', (random >> 20) as usize % 200 / 66));
        key
    }

    #[test]
    fn the_rows_are_those_of_a_plain_map() {
        let mut seed = 1_u64;
        let mut random = || {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            seed >> 16
        };
        let (mut store, mut model) = (MemoryStore::default(), BTreeMap::new());
        let steps = crate::base::cases::plain_or(12_000, 60_000);
        for step in 0..steps {
            let key = key(random());
            // At first the store grows, and then it shrinks.
            if random() % 100 < if step < steps / 2 { 80 } else { 30 } {
                let value = vec![step as u8; random() as usize % 20];
                store.put(&key, &value);
                model.insert(key.clone(), value);
            } else {
                store.delete(&key);
                model.remove(&key);
            }
            let mut value = Vec::new();
            assert_eq!(store.get(&key, &mut value).unwrap(), model.contains_key(&key));
            assert_eq!(&value, model.get(&key).unwrap_or(&Vec::new()));
            if step % 5_000 == 0 {
                assert_eq!(store.bytes, store.groups.iter().flatten().map(Block::memory).sum::<usize>());
                let mut rows = model.range(key.clone()..);
                store.scan_forward(&key, &mut |key, value| {
                    assert_eq!(rows.next(), Some((&key.to_vec(), &value.to_vec())));
                    true
                });
                assert_eq!(rows.next(), None);
                let mut rows = model.range(..key.clone());
                store.scan_backward(Some(&key), &mut |key, value| {
                    assert_eq!(rows.next_back(), Some((&key.to_vec(), &value.to_vec())));
                    true
                });
                assert_eq!(rows.next(), None);
            }
        }
    }

    #[test]
    fn small_rows_do_not_stay_in_the_block_of_a_large_one() {
        let mut store = MemoryStore::default();
        store.put(b"large", &[7; 100_000]);
        for number in 0..100_u8 {
            store.put(&[number], &[7; 100]);
            assert_ne!(store.find(&[number]), store.find(b"large"));
        }
    }

    #[test]
    fn rows_can_be_larger_than_a_block() {
        let mut store = MemoryStore::default();
        for key in ["b", "a", "c"] {
            store.put(key.as_bytes(), &[7; 5_000]);
        }
        let mut keys = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            keys.push((key.to_vec(), value.len()));
            keys.len() < 2
        };
        store.scan_forward(b"", &mut visit);
        assert_eq!(keys, [(b"a".to_vec(), 5_000), (b"b".to_vec(), 5_000)]);
    }
}
