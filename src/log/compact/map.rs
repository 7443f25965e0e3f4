//! Maps each key to the offset of its last record, in a limited amount of memory, like Kafka's
//! `SkimpyOffsetMap`.
//!
//! Keys are distinguished by a 128-bit hash (SipHash-2-4) with a new secret for each map, so nobody can
//! choose keys that collide. Among a billion different keys, the chance that any two collide is below 10^-20.
//! If two did, the older one would lose its record.
//!
//! Invariants:
//! - Keys that [`OffsetMap::put`] has accepted are found again. A full map accepts nothing more, not even a
//!   known key.
//! - The memory follows the number of keys. A large map consists of several tables, which grow one at a time, so
//!   growing needs little more than the map has afterwards.
//! - If the system refuses more memory, the map is full.

use siphasher::sip128::SipHasher24;

use crate::storage::Buffer;
use crate::types::Offset;

/// The size of an entry: 16 bytes of hash and 8 bytes of offset.
pub(crate) const ENTRY_BYTES: usize = 24;

/// How full the map may get, in tenths. This is Kafka's `log.cleaner.io.buffer.load.factor`.
const FILL_TENTHS: usize = 9;

/// Two words of hash, and the offset plus one. 0 marks a free slot.
type Slot = [[u8; 8]; 3];

/// A map is divided only into tables of at least this many slots, so that they fill evenly.
const TABLE_SLOTS_MIN: usize = 1 << 16;
const TABLES_MAX: usize = 32;

/// A table begins with one page of memory.
const FIRST_SLOTS: usize = 4_096 / ENTRY_BYTES;

#[derive(Debug)]
pub(crate) struct OffsetMap {
    tables: Vec<Table>,
    /// The limit of each table.
    slots_max: usize,
    is_full: bool,
    hasher: SipHasher24,
    /// The last offset that was read while the map was filled.
    latest: Offset,
}

impl OffsetMap {
    /// Creates a map that grows up to `bytes`, for the keys of this many records.
    pub(crate) fn new(bytes: usize, records: u64) -> OffsetMap {
        let slots = (bytes / ENTRY_BYTES).max(2);
        let records = usize::try_from(records).unwrap_or(usize::MAX);
        let tables = (slots.min(records) / TABLE_SLOTS_MIN).clamp(1, TABLES_MAX);
        let mut secret = [0; 16];
        // If this fails the hash is as good, but its secret is known.
        let _ = getrandom::fill(&mut secret);
        OffsetMap {
            tables: (0..tables).map(|_| Table::default()).collect(),
            slots_max: slots / tables,
            is_full: false,
            hasher: SipHasher24::new_with_key(&secret),
            latest: -1,
        }
    }

    /// Notes that `offset` is the last one of a key so far. Returns `false` if the map is full.
    pub(crate) fn put(&mut self, key: &[u8], offset: Offset) -> bool {
        let hash = self.hash(key);
        let at = below(self.tables.len(), hash[1]);
        let Some(table) = self.tables.get_mut(at) else { return false };
        self.is_full = self.is_full || !table.make_room(self.slots_max);
        if !self.is_full {
            table.put([hash[0], hash[1], offset as u64 + 1]);
            self.latest = offset;
        }
        !self.is_full
    }

    /// Returns the offset of the last record of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Offset> {
        let hash = self.hash(key);
        let table = self.tables.get(below(self.tables.len(), hash[1]))?;
        let [.., offset] = table.slot(table.place(hash))?;
        offset.checked_sub(1).map(|offset| offset as Offset)
    }

    pub(crate) fn len(&self) -> usize {
        self.tables.iter().map(|table| table.len).sum()
    }

    /// Returns the last offset that was read. Later records are not filtered.
    pub(crate) fn latest(&self) -> Offset {
        self.latest
    }

    pub(crate) fn set_latest(&mut self, offset: Offset) {
        self.latest = offset;
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        let hash = self.hasher.hash(key);
        [hash.h1, hash.h2]
    }
}

/// Returns a number below `end`. It is as evenly distributed as a remainder, and needs no division.
fn below(end: usize, hash: u64) -> usize {
    ((u128::from(hash) * end as u128) >> 64) as usize
}

#[derive(Debug, Default)]
struct Table {
    slots: Buffer,
    len: usize,
}

impl Table {
    /// Returns false if no further key fits.
    fn make_room(&mut self, slots_max: usize) -> bool {
        let slots = self.slots.len() / ENTRY_BYTES;
        if slots == slots_max {
            return self.len < slots * FILL_TENTHS / 10;
        }
        // While that is possible, a quarter of the slots stays free, so that searches are short.
        if self.len < slots / 4 * 3 {
            return true;
        }
        let bytes = (2 * slots).max(FIRST_SLOTS).min(slots_max) * ENTRY_BYTES;
        let Some(larger) = Buffer::try_zeroed(bytes) else { return false };
        let old = std::mem::replace(self, Table { slots: larger, len: 0 });
        (0..slots)
            .filter_map(|at| old.slot(at))
            .filter(|entry| entry[2] != 0)
            .for_each(|entry| self.put(entry));
        true
    }

    fn put(&mut self, entry: [u64; 3]) {
        let at = self.place([entry[0], entry[1]]);
        let slots: &mut [Slot] = self.slots.as_chunks_mut().0.as_chunks_mut().0;
        if let Some(slot) = slots.get_mut(at) {
            self.len += usize::from(slot[2] == [0; 8]);
            *slot = entry.map(u64::to_ne_bytes);
        }
    }

    fn slot(&self, at: usize) -> Option<[u64; 3]> {
        let slots: &[Slot] = self.slots.as_chunks().0.as_chunks().0;
        slots.get(at).map(|slot| slot.map(u64::from_ne_bytes))
    }

    /// Returns the slot of a hash, or the free slot for it. There is one, because the table never fills up.
    fn place(&self, hash: [u64; 2]) -> usize {
        let slots = self.slots.len() / ENTRY_BYTES;
        let mut at = below(slots, hash[0]);
        while let Some(slot) = self.slot(at) {
            if slot[2] == 0 || (slot[0] == hash[0] && slot[1] == hash[1]) {
                break;
            }
            at = if at + 1 == slots { 0 } else { at + 1 };
        }
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    #[test]
    fn the_map_returns_the_last_offset_of_each_key_and_none_for_unknown_keys() {
        let mut map = OffsetMap::new(10_000, 100);
        assert_eq!((map.get(b"a"), map.latest()), (None, -1));
        assert!(map.put(b"a", 0) && map.put(b"b", 1) && map.put(b"a", 7));
        assert_eq!((map.get(b"a"), map.get(b"b"), map.get(b"")), (Some(7), Some(1), None));
        assert_eq!((map.len(), map.latest()), (2, 7));
    }

    #[test]
    fn a_full_map_accepts_nothing_more_not_even_a_known_key() {
        // There are ten slots, of which nine can be used.
        let mut map = OffsetMap::new(10 * ENTRY_BYTES, 1_000);
        for i in 0..9_u8 {
            assert!(map.put(&[i], i.into()), "{i}");
        }
        assert!(!map.put(&[9], 9) && !map.put(&[0], 10));
        assert_eq!((map.get(&[0]), map.get(&[8]), map.get(&[9])), (Some(0), Some(8), None));
        assert_eq!(map.latest(), 8);
    }

    #[test]
    fn a_nearly_full_map_agrees_with_a_hash_map() {
        let mut map = OffsetMap::new(1_000 * ENTRY_BYTES, u64::MAX);
        let mut plain = HashMap::new();
        let mut x = 7_u64;
        for offset in 0..5_000 {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let key = (x >> 33) % 880;
            assert!(map.put(&key.to_be_bytes(), offset));
            plain.insert(key, offset);
        }
        for key in 0..2_000_u64 {
            assert_eq!(map.get(&key.to_be_bytes()), plain.get(&key).copied(), "{key}");
        }
        assert_eq!(map.len(), plain.len());
    }

    #[test]
    fn the_memory_follows_the_keys_and_growing_loses_none() {
        let mut map = OffsetMap::new(128 << 20, 4_000_000);
        assert!((0..40_000_i64).all(|offset| map.put(&(offset % 20_000).to_be_bytes(), offset)));
        assert!((0..20_000_i64).all(|key| map.get(&key.to_be_bytes()) == Some(key + 20_000)));
        assert_eq!((map.len(), map.tables.len()), (20_000, TABLES_MAX));
        assert!(map.tables.iter().map(|table| table.slots.len()).sum::<usize>() <= 20_000 * 64);
    }

    #[test]
    fn each_map_has_its_own_secret() {
        let (one, other) = (OffsetMap::new(100, 1), OffsetMap::new(100, 1));
        assert_ne!(one.hash(b"key"), other.hash(b"key"));
    }
}
