//! Tells the next pool which records after the committed offset are done, with a word in the offset's metadata.
//!
//! The word is `logstead-done=<last>,<sum>,<gap>,<length>,<gap>,<length>…`. Each gap is the distance from the end of
//! the previous range of offsets, or from 0. `<last>` is the greatest offset that is done, and `<sum>` the checksum of
//! its batch. `;<topic>` can follow, which is a checksum of the topic's id or empty.
//!
//! If the ranges do not fit, they also cover the records of the keys with the most waiting ones. Each of these keys
//! follows as `;<hash>,<offset>`: its records from this offset on are not done.
//!
//! Invariant: the word never applies to other records with the same offsets. The group removes it when the partition
//! has lost records (`group/ends.rs`). If the metadata is copied to another log, the checksum does not match.

use std::ops::Range;

use crate::Offset;
use crate::group::DONE_AHEAD;
use crate::limits::OFFSET_METADATA_BYTES_MAX;
use crate::sorted::{SortedMap, sort_by_key};

#[derive(Debug, Default)]
pub(super) struct DoneAhead {
    /// What earlier pools have done, in ascending order.
    earlier: Vec<Range<Offset>>,
    /// The exceptions from these ranges: the first offset that is not done, by the hash of a key.
    held: SortedMap<u32, Offset>,
    /// `<last>` and `<sum>`.
    last: Option<(Offset, u32)>,
    pub(super) topic: Option<u32>,
}

/// `<last>`, `<sum>` and `<topic>`.
pub(super) struct LastDone {
    pub(super) offset: Offset,
    pub(super) sum: u32,
    pub(super) topic: Option<u32>,
}

/// How many keys a word names at most, and how many waiting records each of them has at least.
const HELD_KEYS_MAX: usize = 150;
const HELD_RECORDS_MIN: usize = 6;

impl DoneAhead {
    /// Returns `None` if the metadata has no word that counts. `is_same` checks that it is about this log.
    pub(super) fn read(metadata: &str, is_same: impl FnOnce(&LastDone) -> bool) -> Option<DoneAhead> {
        let word = metadata.split(' ').find_map(|word| word.strip_prefix(DONE_AHEAD))?;
        let mut parts = word.split(';');
        let (word, topic) = (parts.next()?, parts.next().and_then(|sum| sum.parse().ok()));
        let mut held = SortedMap::default();
        for part in parts {
            let (key, offset) = part.split_once(',')?;
            held.insert(key.parse().ok()?, offset.parse().ok()?);
        }
        let numbers = word.split(',').map(|number| number.parse().ok().filter(|number| *number >= 0));
        let numbers: Vec<Offset> = numbers.collect::<Option<_>>()?;
        let ([[last, sum], ranges @ ..], []) = numbers.as_chunks() else { return None };
        let (mut earlier, mut end) = (Vec::new(), 0);
        for [gap, length] in ranges {
            let start = gap.checked_add(end)?;
            end = start.checked_add(*length)?;
            earlier.push(start..end);
        }
        let sum = u32::try_from(*sum).ok()?;
        let counts = end - 1 <= *last && is_same(&LastDone { offset: *last, sum, topic });
        counts.then_some(DoneAhead { earlier, held, last: Some((*last, sum)), topic })
    }

    /// Sets `<topic>` for the words that are written.
    pub(super) fn of_topic(self, topic: Option<u32>) -> DoneAhead {
        DoneAhead { topic, ..self }
    }

    /// Returns `true` if an earlier pool has done this record. `key` returns the hash of its key.
    pub(super) fn contains(&self, offset: Offset, key: impl FnOnce() -> u32) -> bool {
        let at = self.earlier.partition_point(|range| range.end <= offset);
        self.earlier.get(at).is_some_and(|range| range.contains(&offset))
            && self.held.get(&key()).is_none_or(|first| offset < *first)
    }

    /// Returns how many of these offsets an earlier pool is known to have done.
    pub(super) fn count_in(&self, offsets: &Range<Offset>) -> u64 {
        let end = self.held.values().copied().fold(offsets.end, Offset::min);
        let shared = |range: &Range<Offset>| range.end.min(end) - range.start.max(offsets.start);
        self.earlier.iter().map(|range| shared(range).max(0).unsigned_abs()).sum()
    }

    /// Notes that a record is done. `sum` is the checksum of its batch.
    pub(super) fn finish(&mut self, offset: Offset, sum: u32) {
        self.last = self.last.max(Some((offset, sum)));
    }

    pub(super) fn has_any_from(&self, offset: Offset) -> bool {
        self.last.is_some_and(|(last, _)| last >= offset)
    }

    /// Adds the word to the metadata of the offset `read.start`, with as many ranges as fit. This pool has read the
    /// offsets in `read`, and `open` has those in ascending order that are not done, with the hashes of their keys.
    pub(super) fn write(
        &self,
        metadata: &mut String,
        read: Range<Offset>,
        open: impl Iterator<Item = (Offset, u32)> + Clone,
    ) {
        let Some((last, sum)) = self.last.filter(|_| self.has_any_from(read.start)) else { return };
        let separator = if metadata.is_empty() { "" } else { " " };
        metadata.push_str(&format!("{separator}{DONE_AHEAD}{last},{sum}"));
        let (length, open) = (metadata.len(), open.filter(|(offset, _)| read.contains(offset)));
        let mut held = SortedMap::default();
        if self.earlier.last().is_some_and(|range| range.end > read.end) {
            self.held.iter().for_each(|(key, first)| _ = held.insert(*key, read.end.max(*first)));
        }
        if self.write_ranges(metadata, &read, last, &mut open.clone().map(|(offset, _)| offset), &held) {
            return;
        }
        let mut keys = SortedMap::<u32, (Offset, usize)>::default();
        open.clone().for_each(|(offset, key)| keys.entry(key).or_insert((offset, 0)).1 += 1);
        let mut keys = Vec::from_iter(keys.iter().filter(|(_, (_, count))| *count >= HELD_RECORDS_MIN));
        sort_by_key(&mut keys, |(_, (_, count))| std::cmp::Reverse(*count));
        for (key, (first, _)) in keys {
            if held.len() < HELD_KEYS_MAX || held.contains_key(key) {
                held.insert(*key, *first);
            }
        }
        let others = open.filter(|(offset, key)| held.get(key).is_none_or(|first| offset < first));
        metadata.truncate(length);
        self.write_ranges(metadata, &read, last, &mut others.map(|(offset, _)| offset), &held);
    }

    /// Adds the rest of the word. Returns whether all ranges fit.
    fn write_ranges(
        &self,
        metadata: &mut String,
        read: &Range<Offset>,
        last: Offset,
        open: &mut dyn Iterator<Item = Offset>,
        held: &SortedMap<u32, Offset>,
    ) -> bool {
        let mut rest = format!(";{}", self.topic.map_or_else(String::new, |sum| sum.to_string()));
        rest.extend(held.iter().map(|(key, first)| format!(";{key},{first}")));
        let mut start = read.start;
        let own = open.chain([read.end]).map(|end| std::mem::replace(&mut start, end + 1)..end.min(last + 1));
        let unread = self.earlier.iter().map(|range| range.start.max(read.end)..range.end);
        let mut end = 0;
        let fits = own.chain(unread).filter(|range| !range.is_empty()).all(|range| {
            let text = format!(",{},{}", range.start - end, range.end - range.start);
            end = range.end;
            let fits = metadata.len() + text.len() + rest.len() <= OFFSET_METADATA_BYTES_MAX;
            metadata.extend(fits.then_some(text));
            fits
        });
        // Without a range, the keys say nothing.
        metadata.extend((metadata.len() + rest.len() <= OFFSET_METADATA_BYTES_MAX).then_some(rest));
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_that_is_invalid_or_about_other_records_does_not_count() {
        let read = |numbers: &str| DoneAhead::read(&format!("{DONE_AHEAD}{numbers}"), |last| last.sum == 7);
        assert!(read("9,7,2,8").unwrap().contains(9, || 0));
        for numbers in
            ["", "9", "9,7,2", "9,8,2,8", "9,7,2,9", "9,7,-2,8", "9,7,x,1", "9,7,9223372036854775807,1"]
        {
            assert!(read(numbers).is_none(), "{numbers}");
        }
    }

    #[test]
    fn ranges_that_do_not_fit_count_as_not_done() {
        let (mut ahead, mut metadata) = (DoneAhead::default(), "other".to_owned());
        ahead.finish(9_999, 7);
        ahead.write(&mut metadata, 0..10_000, (0..10_000).step_by(2).map(|offset| (offset, offset as u32)));
        assert!(metadata.len() <= OFFSET_METADATA_BYTES_MAX);
        let next = DoneAhead::read(&metadata, |last| last.sum == 7).unwrap();
        let done = Vec::from_iter((0..10_000).filter(|offset| next.contains(*offset, || 0)));
        assert!(done.len() > 1_000 && done.iter().copied().eq((1..).step_by(2).take(done.len())));
    }
}
