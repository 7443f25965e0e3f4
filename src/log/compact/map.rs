//! Maps each key to the offset of its last record, in a fixed amount of memory, like Kafka's
//! `SkimpyOffsetMap`.
//!
//! Keys are distinguished by a 128-bit hash (SipHash-2-4) with a new secret for each map, so nobody can
//! choose keys that collide. Among a billion different keys, the chance that any two collide is below 10^-20.
//! If two did, the older one would lose its record.
//!
//! Invariants:
//! - Keys that [`OffsetMap::put`] has accepted are found again. A full map accepts nothing more, not even a
//!   known key.
//! - The system provides zeroed memory when it is first used, so a map that stays nearly empty costs little.

use siphasher::sip128::SipHasher24;

use crate::storage::Buffer;
use crate::types::Offset;

/// The size of an entry: 16 bytes of hash and 8 bytes of offset.
pub(crate) const ENTRY_BYTES: usize = 24;

/// How full the map may get, in tenths. This is Kafka's `log.cleaner.io.buffer.load.factor`.
const FILL_TENTHS: usize = 9;

/// Two words of hash, and the offset plus one. 0 marks a free slot.
type Slot = [[u8; 8]; 3];

#[derive(Debug)]
pub(crate) struct OffsetMap {
    slots: Buffer,
    len: usize,
    len_max: usize,
    hasher: SipHasher24,
    /// The last offset that was read while the map was filled.
    latest: Offset,
}

impl OffsetMap {
    /// Creates a map of at most `bytes`, or smaller if that is enough for `keys`.
    pub(crate) fn new(bytes: usize, keys: u64) -> OffsetMap {
        let slots_max = (bytes / ENTRY_BYTES).max(2);
        // If possible, half of the slots stay free, so that searches are short.
        let wanted = usize::try_from(keys.saturating_mul(2)).unwrap_or(usize::MAX).max(64);
        let mut secret = [0; 16];
        // If this fails the hash is as good, but its secret is known.
        let _ = getrandom::fill(&mut secret);
        OffsetMap {
            slots: Buffer::zeroed(slots_max.min(wanted) * ENTRY_BYTES),
            len: 0,
            len_max: (slots_max * FILL_TENTHS / 10).max(1),
            hasher: SipHasher24::new_with_key(&secret),
            latest: -1,
        }
    }

    /// Notes that `offset` is the last one of a key so far. Returns `false` if the map is full.
    pub(crate) fn put(&mut self, key: &[u8], offset: Offset) -> bool {
        if self.len >= self.len_max {
            return false;
        }
        let hash = self.hash(key);
        let at = self.place(hash);
        let slots: &mut [Slot] = self.slots.as_chunks_mut().0.as_chunks_mut().0;
        let Some(slot) = slots.get_mut(at) else { return false };
        self.len += usize::from(slot[2] == [0; 8]);
        *slot = [hash[0], hash[1], offset as u64 + 1].map(u64::to_ne_bytes);
        self.latest = offset;
        true
    }

    /// Returns the offset of the last record of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Offset> {
        let [.., offset] = self.slot(self.place(self.hash(key)))?;
        offset.checked_sub(1).map(|offset| offset as Offset)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the last offset that was read. Later records are not filtered.
    pub(crate) fn latest(&self) -> Offset {
        self.latest
    }

    pub(crate) fn set_latest(&mut self, offset: Offset) {
        self.latest = offset;
    }

    fn slot(&self, at: usize) -> Option<[u64; 3]> {
        let slots: &[Slot] = self.slots.as_chunks().0.as_chunks().0;
        slots.get(at).map(|slot| slot.map(u64::from_ne_bytes))
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        let hash = self.hasher.hash(key);
        [hash.h1, hash.h2]
    }

    /// Returns the slot of a hash, or the free slot for it. There is one, because the map never fills up.
    fn place(&self, hash: [u64; 2]) -> usize {
        let slots = self.slots.len() / ENTRY_BYTES;
        // The upper half of the product is as evenly distributed as a remainder, and needs no division.
        let mut at = ((u128::from(hash[0]) * slots as u128) >> 64) as usize;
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
    fn each_map_has_its_own_secret() {
        let (one, other) = (OffsetMap::new(100, 1), OffsetMap::new(100, 1));
        assert_ne!(one.hash(b"key"), other.hash(b"key"));
    }
}
