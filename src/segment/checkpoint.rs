//! Provides what a copy of a segment needs: a check of its bytes, its digest, and indexes for the part that is copied.
//!
//! Invariants:
//! - Indexes are made from the log, never from files that have the segment's name, which may be another's by now.
//! - They contain nothing after the end of the copy, and their last time entry is the record with the largest timestamp
//!   before it, as if the segment had been closed there.

use std::ops::Range;

use super::index::{Index, IndexBytes};
use super::offset_index::OffsetIndex;
use super::scan::Step;
use super::time_index::TimeIndex;
use super::{Found, IndexDraft, Segment};
use crate::error::Result;
use crate::storage::{File, Open, ReadOnce};
use crate::types::Offset;

/// The result of [`Segment::check`].
#[derive(Debug, Default)]
pub(crate) struct SegmentCheck {
    /// The indexes of the batches that were found.
    pub(crate) index: IndexBytes,
    /// Describes the first damage.
    pub(crate) damage: Option<String>,
    pub(crate) has_markers: bool,
}

impl Segment {
    /// Checks that these bytes are whole batches in their places, and that they end at the offset `end`.
    pub(crate) fn check(&self, bytes: Range<u64>, end: Offset) -> Result<SegmentCheck> {
        let mut index = IndexDraft::new(self.base, self.config);
        let mut damage = None;
        let mut next = self.base;
        let mut has_markers = false;
        if !bytes.is_empty() {
            let file = self.file(Open::Read)?.as_ref();
            let mut pass = ReadOnce::begin(file, bytes.clone());
            if bytes.start > 0 && self.is_contiguous() {
                // The end confirms this offset.
                let first = self.scan(file, bytes.start, bytes.end).header_at(bytes.start)?;
                next = first.map_or(next, |first| first.base_offset);
            }
            let mut batches = self.batches(file, bytes, next, true)?.below(Some(end)).reading_ahead();
            loop {
                match batches.next()? {
                    Found::Batch { position, header } => {
                        pass.reach(position);
                        index.note(position, &header);
                        next = header.next_offset();
                        has_markers |= header.is_control();
                    }
                    Found::Damage { position, why } => {
                        let path = self.path();
                        damage.get_or_insert(format!(
                            "{} is damaged at byte {position}: {why}",
                            path.display()
                        ));
                    }
                    Found::End => break,
                }
            }
        }
        if self.lacks_end(next, end) {
            damage.get_or_insert(format!(
                "the offsets {next}..{end} are missing in or after {}",
                self.path().display()
            ));
        }
        Ok(SegmentCheck { index: index.end(), damage, has_markers })
    }

    /// Returns true if the first `len` bytes of a copy of this segment contain a batch that is not whole.
    pub(crate) fn is_damaged_in(&self, copy: &dyn File, len: u64) -> Result<bool> {
        let mut scan = self.scan(copy, 0, len);
        loop {
            match scan.next(true)? {
                Step::Batch { .. } => {}
                Step::Bad { .. } => return Ok(true),
                Step::End => return Ok(false),
            }
        }
    }

    /// Returns the content of the digest's file, if the segment has a valid one.
    pub(crate) fn digest_bytes(&self) -> Result<Option<&[u8]>> {
        Ok(self.digest()?.map(|digest| digest.bytes()))
    }

    /// Returns the indexes of the first `position` bytes, which end at offset `end`. This reads all of them, unless
    /// the segment is still growing.
    pub(crate) fn index_below(&self, position: u64, end: Offset) -> Result<IndexBytes> {
        let room = self.config.segment_index_bytes;
        let growing = match &*self.index.entries.read() {
            Index::Growing(growing) if position > 0 => Some((
                OffsetIndex::from_bytes(self.base, growing.offsets.bytes().to_vec(), room),
                TimeIndex::from_bytes(self.base, growing.times.bytes().to_vec(), room),
            )),
            _ => None,
        };
        let Some((mut offsets, mut times)) = growing else { return Ok(self.check(0..position, end)?.index) };
        offsets.truncate_to(end);
        times.truncate_to(end);
        // There is an entry every few kilobytes, so only the batches after the last one must be read.
        let from = offsets.last().map_or(0, |last| u64::from(last.position));
        let mut scan = self.scan(self.file(Open::Read)?.as_ref(), from, position);
        let mut youngest = (-1, self.base);
        while let Step::Batch { header, .. } = scan.next(false)? {
            if header.max_timestamp > youngest.0 {
                youngest = (header.max_timestamp, header.last_offset());
            }
        }
        times.append_last(youngest.0, youngest.1);
        Ok(IndexBytes { offsets: offsets.bytes().to_vec(), times: times.bytes().to_vec() })
    }
}
