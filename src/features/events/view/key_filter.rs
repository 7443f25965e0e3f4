//! Tells without a search that a view has no row with a key.
//!
//! Before a row is written, its [owner](super::ownership) must be known. A function that only adds new rows would pay a
//! search for each. So a call that searches often reads the keys of all records once, into a Bloom filter.

use siphasher::sip::SipHasher13;

use super::stored::RowLookup;
use crate::{Offset, Partition, Result};

/// The filter takes 2 MiB. With a million keys, it takes less than 1 % of the others for present.
const WORDS: usize = 1 << 18;

/// A key sets this many bits in one word.
const BITS_OF_A_KEY: u32 = 4;

/// Fewer searches than this are never worth the memory.
const SEARCHES_MIN: Offset = 1_000;

/// About this many records are scanned in the time of one search.
const RECORDS_FOR_A_SEARCH: Offset = 16;

/// Is valid as long as the cache of rows, and must be told of each change.
#[derive(Default)]
pub(super) struct KeyFilter {
    searches: Offset,
    /// Empty until the keys are read.
    words: Vec<u64>,
    /// The filter has the keys of the records, which can be hashes.
    rows: RowLookup,
}

impl KeyFilter {
    /// Returns `false` if no stored record and no change has this key.
    pub(super) fn may_have(&self, key: &[u8]) -> bool {
        if self.words.is_empty() {
            return true;
        }
        let (word, bits) = place_of(&self.rows.record_key(key));
        self.words[word] & bits == bits
    }

    pub(super) fn add(&mut self, key: &[u8]) {
        if !self.words.is_empty() {
            self.add_record_key(&self.rows.record_key(key));
        }
    }

    fn add_record_key(&mut self, record_key: &[u8]) {
        let (word, bits) = place_of(record_key);
        self.words[word] |= bits;
    }

    /// Counts a search. Once the searches have cost as much as a scan, adds the keys of the stored rows, and
    /// those of the changes that are not stored.
    pub(super) fn count_search<'k>(
        &mut self,
        view: &Partition,
        rows: RowLookup,
        unstored: impl Iterator<Item = &'k [u8]>,
    ) -> Result<()> {
        self.searches += 1;
        let is_checked = self.words.is_empty() && self.searches % SEARCHES_MIN == 0;
        if !is_checked || self.searches * RECORDS_FOR_A_SEARCH < view.try_log_end_offset()? - rows.base {
            return Ok(());
        }
        let mut filled = KeyFilter { searches: self.searches, words: vec![0; WORDS], rows };
        for records in view.keys_only().scan(rows.base.max(view.try_log_start_offset()?)) {
            for record in &records? {
                if let Some(key) = record.key() {
                    filled.add_record_key(key);
                }
            }
        }
        for key in unstored {
            filled.add(key);
        }
        *self = filled;
        Ok(())
    }
}

/// Returns the index of a key's word, and its bits there. They come from opposite ends of the hash.
fn place_of(key: &[u8]) -> (usize, u64) {
    let hash = SipHasher13::new().hash(key);
    let bit = |number: u32| 1 << (hash.rotate_left((number + 1) * u64::BITS.ilog2()) % u64::from(u64::BITS));
    (hash as usize % WORDS, (0..BITS_OF_A_KEY).map(bit).fold(0, |bits, bit: u64| bits | bit))
}
