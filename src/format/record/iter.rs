//! Iterates over the records of a section without copying them.

use std::iter::FusedIterator;

use super::record::RawRecord;
use super::varint;

/// An iterator over a section that [`check_records`](super::check_records) accepted. Over any other section it may end
/// early.
#[derive(Clone, Debug)]
pub(crate) struct RecordIter<'a> {
    section: &'a [u8],
}

impl<'a> RecordIter<'a> {
    /// Creates an iterator over `section`, the uncompressed records of one batch.
    #[inline]
    pub(crate) fn new(section: &'a [u8]) -> Self {
        RecordIter { section }
    }

    /// Skips `count` records. Only their lengths are read.
    pub(crate) fn step_over(&mut self, count: u32) {
        for _ in 0..count {
            let mut rest = self.section;
            let len = varint::read_32(&mut rest).and_then(|len| usize::try_from(len).ok());
            self.section = len.and_then(|len| rest.get(len..)).unwrap_or_default();
        }
    }

    /// Returns the part of the section that has not been iterated yet.
    #[inline]
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.section
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = RawRecord<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<RawRecord<'a>> {
        if self.section.is_empty() {
            return None;
        }
        // The section was checked before, so no error is expected. If a record is malformed nevertheless, the iteration
        // ends.
        let record = RawRecord::take(&mut self.section).ok();
        if record.is_none() {
            self.section = &[];
        }
        record
    }
}

impl FusedIterator for RecordIter<'_> {}
