//! An archiver's cache of rounds: all headers, and up to 1 MiB of the lists that the last round builds on. The archiver
//! saves the cache as an index object when it stops, so that the next archiver does not read each round again.
//!
//! ```text
//! "lsindex1", number of headers (4), the headers, and for each list its round (8), its length (4) and the list
//! ```
//!
//! Invariants:
//! - An index only saves requests. One that is missing, damaged or from another history is ignored.
//! - A header is used only while its round is listed, and a list only if it has the checksum in its header.

use std::collections::BTreeMap;

use super::format::Header;
use super::state::ObjectName;
use crate::base::limits::SMALL_FILE_BYTES_MAX;
use crate::base::sync::Arc;
use crate::format::record::Input;

const MAGIC: [u8; 8] = *b"lsindex1";

/// The largest index.
pub(super) const INDEX_BYTES_MAX: u64 = SMALL_FILE_BYTES_MAX;

/// The limit on cached headers, which only an archiver that never prunes reaches.
const HEADERS_MAX: usize = 400_000;

/// The total size of the cached lists. A list that does not fit is read from the archive when it is needed. Without a
/// limit the cache could hold about 140 lists, each of which grows with the number of busy partitions.
const LISTS_BYTES_MAX: usize = 1 << 20;

/// A smaller archive is read without an index.
const INDEXED_ROUNDS_MIN: usize = 16;

/// An index is replaced when it lacks this many rounds.
const UNINDEXED_ROUNDS: usize = 4;

#[derive(Default)]
pub(super) struct RoundCache {
    headers: BTreeMap<u64, Header>,
    lists: BTreeMap<u64, Arc<[u8]>>,
    /// How many headers were added since the index was read.
    added: usize,
    /// The indexes in the archive.
    pub(super) indexes: Vec<ObjectName>,
}

impl RoundCache {
    pub(super) fn header(&self, number: u64) -> Option<Header> {
        self.headers.get(&number).copied()
    }

    pub(super) fn last(&self) -> Option<Header> {
        self.headers.values().next_back().copied()
    }

    pub(super) fn list(&self, number: u64) -> Option<Arc<[u8]>> {
        self.lists.get(&number).cloned()
    }

    pub(super) fn add_header(&mut self, header: Header) {
        if self.headers.len() < HEADERS_MAX && self.headers.insert(header.number, header).is_none() {
            self.added += 1;
        }
    }

    /// Caches the newest round, and evicts the lists of the rounds that are not in its `chain`.
    pub(super) fn add_last(&mut self, header: Header, list: Arc<[u8]>, chain: &[u64]) {
        self.add_header(header);
        self.lists.retain(|number, _| *number != header.number && chain.contains(number));
        let bytes = list.len() + self.lists.values().map(|list| list.len()).sum::<usize>();
        if bytes <= LISTS_BYTES_MAX && chain.contains(&header.number) {
            self.lists.insert(header.number, list);
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.headers.retain(|number, _| is_kept(*number));
        self.lists.retain(|number, _| is_kept(*number));
    }

    /// Encodes the cached headers of rounds and their lists of changes as an index: one object in the archive that
    /// saves the next archiver from reading each round. Returns the number of the last round, and the index. Returns
    /// `None` if the archive has few rounds, if few were added since the stored index, or if the index would be too
    /// large.
    pub(super) fn index(&self) -> Option<(u64, Vec<u8>)> {
        // Each list of changes follows 12 bytes with its round number and its length. The index itself also begins with
        // 12 bytes: the magic and the number of headers.
        let list_bytes: usize = self.lists.values().map(|list| 12 + list.len()).sum();
        let len = 12 + self.headers.len() * Header::BYTES + list_bytes;
        let is_worth_writing = self.headers.len() >= INDEXED_ROUNDS_MIN && self.added >= UNINDEXED_ROUNDS;
        if !is_worth_writing || len as u64 > INDEX_BYTES_MAX {
            return None;
        }
        let mut out = Vec::with_capacity(len);
        out.extend(MAGIC);
        out.extend((self.headers.len() as u32).to_be_bytes());
        for header in self.headers.values() {
            out.extend(header.encode());
        }
        for (number, list) in &self.lists {
            out.extend(number.to_be_bytes());
            out.extend((list.len() as u32).to_be_bytes());
            out.extend_from_slice(list);
        }
        Some((self.last()?.number, out))
    }

    /// Decodes an index object. Returns `None` if it is damaged.
    pub(super) fn of_index(index: &[u8]) -> Option<RoundCache> {
        let mut input = Input(index.strip_prefix(&MAGIC)?);
        let mut cache = RoundCache::default();
        for _ in 0..input.number::<u32>()? {
            let header = Header::decode(input.bytes(Header::BYTES)?).ok()?;
            cache.headers.insert(header.number, header);
        }
        // The rest are lists, each after the number of its round, which must have a header.
        while !input.0.is_empty() {
            let header = cache.header(input.number()?)?;
            let list = input.counted::<u32>()?;
            cache.lists.insert(header.number, list.into());
        }
        Some(cache)
    }
}

/// Fuzz target: parses `data` as an index without its magic. Panics if the result is larger than the input.
#[cfg(feature = "testing")]
pub(crate) fn check_index(data: &[u8]) {
    let Some(cache) = RoundCache::of_index(&[&MAGIC, data].concat()) else { return };
    let lists: usize = cache.lists.values().map(|list| list.len()).sum();
    assert!(cache.headers.len() * Header::BYTES + lists < data.len());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::archive::format::RoundId;

    fn header(number: u64) -> Header {
        let parent = Some(RoundId { number: number - 1, sum: 0 });
        Header {
            level: 0,
            number,
            parent,
            time_ms: 0,
            store: 0,
            bytes: 0,
            list_position: 0,
            list_len: 0,
            list_sum: 0,
        }
    }

    #[test]
    fn the_lists_of_a_long_chain_take_limited_memory() {
        let mut known = RoundCache::default();
        let mut chain = Vec::new();
        let list: Arc<[u8]> = vec![0; LISTS_BYTES_MAX / 10].into();
        for number in 1..=100 {
            chain.push(number);
            known.add_last(header(number), Arc::clone(&list), &chain);
        }
        assert!(chain.iter().all(|number| known.header(*number).is_some()));
        assert_eq!(chain.iter().filter_map(|number| known.list(*number)).count(), 10);

        // Round 101 builds only on round 1. So the cache drops the other lists, and has space for the new one.
        known.add_last(header(101), list, &[1, 101]);
        assert_eq!(Vec::from_iter((1..=101).filter(|number| known.list(*number).is_some())), [1, 101]);
    }
}
