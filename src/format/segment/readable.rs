//! Which pages of a segment are known to be readable, so that its map may serve them.
//!
//! A block that the device cannot read is an error in `pread`, but kills the process in a map. So the map serves only
//! pages that were in the page cache a moment ago: this process has written or read them, or the system has said so.
//! All that is forgotten once a minute, because the system can evict a page.

use std::ops::Range;
use std::time::Duration;

use super::table::Table;
use crate::base::limits::PAGE_BYTES;
use crate::base::sync::{AtomicU64, OnceLock, Ordering};
use crate::disk::Map;

/// For how long a page counts as readable.
const LIFETIME: Duration = Duration::from_secs(60);

/// The pages of one word of the table.
const WORD_PAGES: u64 = u64::BITS as u64;

/// The system is asked about whole words, so that a walk over small batches seldom has to ask.
const WORD_BYTES: u64 = WORD_PAGES * PAGE_BYTES;

/// A bit for each page of the file.
#[derive(Debug, Default)]
pub(super) struct ReadablePages {
    words: OnceLock<Box<Table<AtomicU64>>>,
    /// In seconds of the monotonic clock.
    expires: AtomicU64,
}

impl ReadablePages {
    /// Notes that these bytes were just written or read. The system does that in whole pages.
    pub(super) fn add(&self, bytes: Range<u64>) {
        if bytes.is_empty() {
            return;
        }
        let words = self.words.get_or_init(Box::default);
        let end_page = bytes.end.div_ceil(PAGE_BYTES);
        let mut page = bytes.start / PAGE_BYTES;
        while page < end_page {
            let first_bit = page % WORD_PAGES;
            let count = (WORD_PAGES - first_bit).min(end_page - page);
            let bits = u64::MAX >> (WORD_PAGES - count) << first_bit;
            // Small appends find their bit set, and leave the cache line to the readers.
            if let Some(word) = words.get_or_create((page / WORD_PAGES) as usize)
                && word.load(Ordering::Relaxed) & bits != bits
            {
                word.fetch_or(bits, Ordering::Relaxed);
            }
            page += count;
        }
    }

    /// Adds the pages in and around `bytes` that the system has in its cache.
    #[cold]
    pub(super) fn add_cached(&self, map: &Map, bytes: Range<u64>) {
        let words = bytes.start / WORD_BYTES * WORD_BYTES..bytes.end.next_multiple_of(WORD_BYTES);
        map.for_each_cached(words, &mut |cached| self.add(cached));
    }

    /// Returns the end of the readable bytes at the start of `bytes`.
    #[inline]
    pub(super) fn end_in(&self, bytes: Range<u64>) -> u64 {
        let Some(words) = self.words.get() else { return bytes.start };
        let mut page = bytes.start / PAGE_BYTES;
        while page * PAGE_BYTES < bytes.end {
            let word = words.get((page / WORD_PAGES) as usize).map_or(0, |word| word.load(Ordering::Relaxed));
            let run = u64::from((word >> (page % WORD_PAGES)).trailing_ones());
            page += run;
            let reaches_next_word = run > 0 && page.is_multiple_of(WORD_PAGES);
            if !reaches_next_word {
                break;
            }
        }
        (page * PAGE_BYTES).max(bytes.start).min(bytes.end)
    }

    /// Forgets all pages if their time is over, and returns `true` then.
    #[inline]
    pub(super) fn expire(&self, now: Duration) -> bool {
        let is_over = now.as_secs() >= self.expires.load(Ordering::Relaxed);
        if is_over {
            self.expires.store((now + LIFETIME).as_secs(), Ordering::Relaxed);
            if let Some(words) = self.words.get() {
                words.clear();
            }
        }
        is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readable_bytes_end_at_the_first_page_that_was_not_read() {
        let page = |number: u64| number * PAGE_BYTES;
        let pages = ReadablePages::default();
        assert_eq!(pages.end_in(10..page(500)), 10);
        pages.add(page(3) + 1..page(128));
        pages.add(page(129)..page(129) + 1);
        assert_eq!(pages.end_in(page(2)..page(500)), page(2));
        assert_eq!(pages.end_in(page(3)..page(500)), page(128));
        assert_eq!(pages.end_in(page(70) + 5..page(71)), page(71));
        assert_eq!(pages.end_in(page(128) + 5..page(500)), page(128) + 5);
        pages.add(page(128)..page(128) + 1);
        assert_eq!(pages.end_in(page(3)..page(500)), page(130));
    }

    #[test]
    fn a_page_counts_as_readable_for_at_most_a_minute() {
        let pages = ReadablePages::default();
        assert!(pages.expire(LIFETIME));
        pages.add(0..100);
        assert!(!pages.expire(2 * LIFETIME - Duration::from_secs(1)));
        assert_eq!(pages.end_in(0..100), 100);
        assert!(pages.expire(2 * LIFETIME));
        assert_eq!(pages.end_in(0..100), 0);
    }
}
