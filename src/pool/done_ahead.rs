//! Tells the next pool which records after the committed offset are done, with a word in the offset's metadata.
//!
//! The word is `logstead-done=<last>,<sum>,<gap>,<length>,<gap>,<length>…`. Each gap is the distance from the end of
//! the previous range of offsets, or from 0. `<last>` is the greatest offset that is done, and `<sum>` the checksum of
//! its batch.
//!
//! Invariant: the word never applies to other records with the same offsets. The group removes it when the partition
//! has lost records (`group/ends.rs`). If the metadata is copied to another log, the checksum does not match.

use std::ops::Range;

use crate::Offset;
use crate::group::DONE_AHEAD;
use crate::limits::OFFSET_METADATA_BYTES_MAX;

#[derive(Debug, Default)]
pub(super) struct DoneAhead {
    /// What earlier pools have done, in ascending order.
    earlier: Vec<Range<Offset>>,
    /// `<last>` and `<sum>`.
    last: Option<(Offset, u32)>,
}

impl DoneAhead {
    /// Returns `None` if the metadata has no word that counts. `is_same` checks `<last>` and `<sum>`.
    pub(super) fn read(metadata: &str, is_same: impl FnOnce(Offset, u32) -> bool) -> Option<DoneAhead> {
        let word = metadata.split(' ').find_map(|word| word.strip_prefix(DONE_AHEAD))?;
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
        (end - 1 <= *last && is_same(*last, sum)).then_some(DoneAhead { earlier, last: Some((*last, sum)) })
    }

    /// Returns `true` if an earlier pool has done this record.
    pub(super) fn contains(&self, offset: Offset) -> bool {
        let at = self.earlier.partition_point(|range| range.end <= offset);
        self.earlier.get(at).is_some_and(|range| range.contains(&offset))
    }

    /// Returns how many of these offsets an earlier pool has done.
    pub(super) fn count_in(&self, offsets: &Range<Offset>) -> u64 {
        let shared = |range: &Range<Offset>| range.end.min(offsets.end) - range.start.max(offsets.start);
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
    /// offsets in `read`, and `open` has those in ascending order that are not done.
    pub(super) fn write(
        &self,
        metadata: &mut String,
        read: Range<Offset>,
        open: impl Iterator<Item = Offset>,
    ) {
        let Some((last, sum)) = self.last.filter(|_| self.has_any_from(read.start)) else { return };
        let separator = if metadata.is_empty() { "" } else { " " };
        metadata.push_str(&format!("{separator}{DONE_AHEAD}{last},{sum}"));
        let mut start = read.start;
        let ends = open.filter(|open| read.contains(open)).chain([read.end]);
        let own = ends.map(|end| std::mem::replace(&mut start, end + 1)..end.min(last + 1));
        let unread = self.earlier.iter().map(|range| range.start.max(read.end)..range.end);
        let mut end = 0;
        for range in own.chain(unread).filter(|range| !range.is_empty()) {
            let text = format!(",{},{}", range.start - end, range.end - range.start);
            if metadata.len() + text.len() > OFFSET_METADATA_BYTES_MAX {
                return;
            }
            metadata.push_str(&text);
            end = range.end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_that_is_invalid_or_about_other_records_does_not_count() {
        let read = |numbers: &str| DoneAhead::read(&format!("{DONE_AHEAD}{numbers}"), |_, sum| sum == 7);
        assert!(read("9,7,2,8").unwrap().contains(9));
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
        ahead.write(&mut metadata, 0..10_000, (0..10_000).step_by(2));
        assert!(metadata.len() <= OFFSET_METADATA_BYTES_MAX);
        let next = DoneAhead::read(&metadata, |_, sum| sum == 7).unwrap();
        let done = Vec::from_iter((0..10_000).filter(|offset| next.contains(*offset)));
        assert!(done.len() > 1_000 && done.iter().copied().eq((1..).step_by(2).take(done.len())));
    }
}
