//! Records which records after the committed offset are done, so that the next pool skips them. This *done list* is one
//! word in the metadata of the offset.
//!
//! The word is `logstead-done=<last>,<sum>,<gap>,<length>,<gap>,<length>…`. Each gap is the distance from the end of
//! the previous range of offsets, or from 0. `<last>` is the greatest offset that is done, and `<sum>` the checksum of
//! its batch. `;<topic>` can follow, which is a checksum of the topic's id or empty.
//!
//! The metadata has as many ranges as fit. If there are more when a partition is given back, when the store closes, or
//! in a process manager, the whole list is stored in a topic, and `logstead-more=<offset>,<checksum>` refers to it. A
//! done record stays done, so later commits keep the reference for as long as their ranges do not fit.
//!
//! In words of earlier versions, keys can follow as `;<hash>,<offset>`: their records from this offset on are not done.
//!
//! Invariant: the word never applies to other records with the same offsets. The group removes it when the partition
//! has lost records (`client/group/moving_back/`). If the metadata is copied to another log, the checksum does not
//! match.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::Offset;
use crate::base::limits::OFFSET_METADATA_BYTES_MAX;
use crate::wall::DONE_AHEAD;

/// The done list of one partition.
#[derive(Debug, Default)]
pub(super) struct DoneAhead {
    /// The ranges of offsets that earlier pools have done, in ascending order.
    earlier_ranges: Vec<Range<Offset>>,
    /// The exceptions from these ranges: the first offset that is not done, by the hash of a key.
    key_exceptions: BTreeMap<u32, Offset>,
    /// The greatest offset that is done, and the checksum of its batch.
    last: Option<(Offset, u32)>,
    /// The checksum of the topic's id.
    pub(super) topic: Option<u32>,
    pub(super) stored: Option<StoredDoneList>,
}

/// Identifies the log that a done list belongs to: `<last>`, `<sum>` and `<topic>`.
pub(super) struct LastDone {
    pub(super) offset: Offset,
    pub(super) sum: u32,
    pub(super) topic: Option<u32>,
}

/// A reference to a done list in the topic of `done_topic`.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredDoneList {
    pub(super) offset: Offset,
    pub(super) sum: u32,
}

const MORE: &str = " logstead-more=";

/// The limit for metadata to which a reference must still fit.
const NOTE_BYTES_MAX: usize = OFFSET_METADATA_BYTES_MAX - MORE.len() - 30;

impl StoredDoneList {
    pub(super) fn of(metadata: &str) -> Option<StoredDoneList> {
        let (offset, sum) = metadata.split_once(MORE)?.1.split_once(',')?;
        Some(StoredDoneList { offset: offset.parse().ok()?, sum: sum.parse().ok()? })
    }
}

impl DoneAhead {
    /// Parses the done list in the metadata of a committed offset. Returns `None` if there is no list, if it is
    /// malformed, or if `is_same_log` finds that it belongs to another log.
    pub(super) fn read(metadata: &str, is_same_log: impl FnOnce(&LastDone) -> bool) -> Option<DoneAhead> {
        let word = metadata.split(' ').find_map(|word| word.strip_prefix(DONE_AHEAD))?;
        // The list has parts between semicolons: first the numbers, then a checksum of the topic's id. Only earlier
        // versions wrote further parts. Each of those has the hash of a key, and the offset from which that key's
        // records are not done although they lie in a range.
        let mut parts = word.split(';');
        let word = parts.next()?;
        let topic = parts.next().and_then(|sum| sum.parse().ok());
        let mut key_exceptions = BTreeMap::default();
        for part in parts {
            let (key, offset) = part.split_once(',')?;
            key_exceptions.insert(key.parse().ok()?, offset.parse().ok()?);
        }
        let numbers = word.split(',').map(|number| number.parse().ok().filter(|number| *number >= 0));
        let numbers: Vec<Offset> = numbers.collect::<Option<_>>()?;
        // The numbers are pairs. The first pair is the greatest done offset and the checksum of its batch. Each further
        // pair is a range: its gap from the previous range, and its length.
        let ([[last, sum], ranges @ ..], []) = numbers.as_chunks() else { return None };
        let mut earlier_ranges = Vec::new();
        let mut previous_end = 0;
        for [gap, length] in ranges {
            let start = gap.checked_add(previous_end)?;
            previous_end = start.checked_add(*length)?;
            earlier_ranges.push(start..previous_end);
        }
        let sum = u32::try_from(*sum).ok()?;
        // No range may go beyond the last done offset.
        if previous_end - 1 > *last || !is_same_log(&LastDone { offset: *last, sum, topic }) {
            return None;
        }
        Some(DoneAhead { earlier_ranges, key_exceptions, last: Some((*last, sum)), topic, stored: None })
    }

    /// Sets `<topic>` for the lists that are written.
    pub(super) fn of_topic(self, topic: Option<u32>) -> DoneAhead {
        DoneAhead { topic, ..self }
    }

    pub(super) fn stored_as(self, stored: StoredDoneList) -> DoneAhead {
        DoneAhead { stored: Some(stored), ..self }
    }

    /// Returns `true` if an earlier pool has done this record. `key` returns the hash of its key.
    pub(super) fn contains(&self, offset: Offset, key: impl FnOnce() -> u32) -> bool {
        let at = self.earlier_ranges.partition_point(|range| range.end <= offset);
        self.earlier_ranges.get(at).is_some_and(|range| range.contains(&offset))
            && self.key_exceptions.get(&key()).is_none_or(|first| offset < *first)
    }

    /// Returns how many of these offsets an earlier pool is known to have done.
    pub(super) fn count_in(&self, offsets: &Range<Offset>) -> u64 {
        let end = self.key_exceptions.values().copied().fold(offsets.end, Offset::min);
        let shared = |range: &Range<Offset>| range.end.min(end) - range.start.max(offsets.start);
        self.earlier_ranges.iter().map(|range| shared(range).max(0).unsigned_abs()).sum()
    }

    /// Notes that a record is done. `sum` is the checksum of its batch.
    pub(super) fn finish(&mut self, offset: Offset, sum: u32) {
        self.last = self.last.max(Some((offset, sum)));
    }

    pub(super) fn has_any_from(&self, offset: Offset) -> bool {
        self.last.is_some_and(|(last, _)| last >= offset)
    }

    /// Appends the done list to the metadata with which the offset `read.start` is committed, and returns whether the
    /// whole list fits. `read` are the offsets that this pool has read, and `open` those of them that are not done, in
    /// ascending order.
    pub(super) fn write(
        &self,
        metadata: &mut String,
        read: Range<Offset>,
        open: &mut dyn Iterator<Item = Offset>,
    ) -> bool {
        let fits = self.write_up_to(NOTE_BYTES_MAX, metadata, read, open);
        // If the list was truncated and a whole one is stored in a topic, add the offset and the checksum of that
        // record.
        if !fits && let Some(StoredDoneList { offset, sum }) = self.stored {
            metadata.push_str(&format!("{MORE}{offset},{sum}"));
        }
        fits
    }

    /// Returns the done list with all its ranges.
    pub(super) fn whole(&self, read: Range<Offset>, open: &mut dyn Iterator<Item = Offset>) -> String {
        let mut word = String::new();
        self.write_up_to(usize::MAX, &mut word, read, open);
        word
    }

    /// Appends the done list from `read.start` on to `metadata`. Writes as many ranges as keep `metadata` within
    /// `bytes_max`, and returns whether all fit. `read` are the offsets that this pool has read, and `open` those of
    /// them that are not done, in ascending order.
    fn write_up_to(
        &self,
        bytes_max: usize,
        metadata: &mut String,
        read: Range<Offset>,
        open: &mut dyn Iterator<Item = Offset>,
    ) -> bool {
        // If no record from `read.start` on is done, the list is empty, which counts as fitting.
        let Some((last, sum)) = self.last else { return true };
        if !self.has_any_from(read.start) {
            return true;
        }
        let separator = if metadata.is_empty() { "" } else { " " };
        metadata.push_str(&format!("{separator}{DONE_AHEAD}{last},{sum}"));
        let open = open.filter(|offset| read.contains(offset));
        // Earlier pools have done `earlier_ranges`. Those that reach beyond what this pool has read are carried over.
        let unread =
            &self.earlier_ranges[self.earlier_ranges.partition_point(|range| range.end <= read.end)..];
        // The suffix has a checksum of the topic's id, and the exceptions from the carried ranges: each is the hash of
        // a key, and the offset from which that key's records are not done.
        let mut suffix = format!(";{}", self.topic.map_or_else(String::new, |sum| sum.to_string()));
        if !unread.is_empty() {
            suffix.extend(
                self.key_exceptions.iter().map(|(key, first)| format!(";{key},{}", read.end.max(*first))),
            );
        }
        // This pool has done the ranges between its open offsets, up to the last done one.
        let mut range_start = read.start;
        let done_here = open.chain([read.end]).map(|open_offset| {
            let range = range_start..open_offset.min(last + 1);
            range_start = open_offset + 1;
            range
        });
        let unread = unread.iter().map(|range| range.start.max(read.end)..range.end);
        // Each range is written as its gap from the previous one, and its length.
        let mut previous_end = 0;
        let mut fits = true;
        for range in done_here.chain(unread).filter(|range| !range.is_empty()) {
            let text = format!(",{},{}", range.start - previous_end, range.end - range.start);
            if metadata.len() + text.len() + suffix.len() > bytes_max {
                fits = false;
                break;
            }
            metadata.push_str(&text);
            previous_end = range.end;
        }
        // For each range that it wrote, the loop has left space for the suffix. So the suffix can be left out only from
        // a list without ranges, where it has no meaning.
        if metadata.len() + suffix.len() <= bytes_max {
            metadata.push_str(&suffix);
        }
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
    fn the_waiting_keys_in_a_word_of_an_earlier_version_stay_not_done() {
        let earlier = DoneAhead::read(&format!("{DONE_AHEAD}9,7,0,10;;5,2"), |_| true).unwrap();
        let next = DoneAhead::read(&earlier.whole(2..6, &mut [2].into_iter()), |_| true).unwrap();
        let done = |key| Vec::from_iter((2..10).filter(|offset| next.contains(*offset, || key)));
        assert_eq!((done(5), done(6)), (vec![3, 4, 5], Vec::from_iter(3..10)));
    }

    #[test]
    fn ranges_that_do_not_fit_count_as_not_done() {
        let (mut ahead, mut metadata) = (DoneAhead::default(), "other".to_owned());
        ahead.finish(9_999, 7);
        ahead.stored = Some(StoredDoneList { offset: Offset::MAX, sum: u32::MAX });
        assert!(!ahead.write(&mut metadata, 0..10_000, &mut (0..10_000).step_by(2)));
        assert!(metadata.len() <= OFFSET_METADATA_BYTES_MAX);
        let next = DoneAhead::read(&metadata, |last| last.sum == 7).unwrap();
        let done = Vec::from_iter((0..10_000).filter(|offset| next.contains(*offset, || 0)));
        assert!(done.len() > 1_000 && done.iter().copied().eq((1..).step_by(2).take(done.len())));
    }
}
