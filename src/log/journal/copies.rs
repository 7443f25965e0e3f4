//! Copies of the last batches of a log, for the next frame. They are not read from the page cache, because a page
//! whose write-back has failed can return older bytes.

use crate::base::limits::JOURNAL_ENTRY_BYTES_MAX;
use crate::format::record::Sealed;
use crate::format::segment::Segment;

/// A contiguous range of bytes of the active segment, from `position` on.
#[derive(Debug, Default)]
pub(in crate::log) struct Copies {
    position: u64,
    bytes: Vec<u8>,
}

impl Copies {
    fn end(&self) -> u64 {
        self.position + self.bytes.len() as u64
    }

    /// Returns how many of the copied bytes come before `position`, or `None` if it is outside of them.
    fn count_before(&self, position: u64) -> Option<usize> {
        usize::try_from(position.checked_sub(self.position)?).ok().filter(|count| *count <= self.bytes.len())
    }

    /// Keeps a copy in memory of batches that were just written at `position` of the active segment, for the next frame
    /// of the journal. Drops the copied bytes that are durable by now. Does nothing if the segment has more unsynced
    /// bytes than a frame takes from one log.
    pub(in crate::log) fn add(&mut self, active: &Segment, position: u64, batches: &[Sealed]) {
        let durable = active.durable();
        if active.written().saturating_sub(durable) > JOURNAL_ENTRY_BYTES_MAX {
            return;
        }
        // The copy is one range of the segment's file, from `self.position` on. If the new batches do not continue that
        // range, it starts anew with them. If they do, its first `count` bytes, which are durable, are dropped.
        if self.end() != position {
            self.position = position;
            self.bytes.clear();
        } else if let Some(count) = self.count_before(durable) {
            self.position = durable;
            self.bytes.drain(..count);
        }
        for batch in batches.iter() {
            self.bytes.extend_from_slice(batch.bytes());
        }
    }

    /// Returns the position and the bytes of the segment's part that is not durable, or `None` if it was not copied
    /// completely.
    pub(in crate::log) fn not_durable(&self, active: &Segment) -> Option<(u64, &[u8])> {
        match active.durable() {
            all if all == active.written() => Some((all, &[])),
            from if self.end() == active.written() => Some((from, &self.bytes[self.count_before(from)?..])),
            _ => None,
        }
    }

    /// Frees the memory, unless a frame still needs the bytes.
    pub(in crate::log) fn release(&mut self, active: &Segment) {
        if self.end() <= active.durable() {
            *self = Copies::default();
        }
    }
}
