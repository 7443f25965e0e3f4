//! The last batch that a reader has seen, by which it detects that the log was truncated or replaced.

use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::disk::{File, Open};
use crate::format::record::BatchHeader;
use crate::format::segment::{Fault, Segment, name};
use crate::log::compact;
use crate::log::recovery::open::Opening;

#[derive(Clone, Copy, Debug)]
pub(super) struct LastBatch {
    pub(super) segment_base: Offset,
    last_offset: Offset,
    /// The batch's checksum, and its position in the file.
    crc: u32,
    crc_at: u64,
}

impl LastBatch {
    pub(super) fn new(segment: &Segment, position: u64, header: &BatchHeader) -> LastBatch {
        // The byte position of the checksum in a batch: 12 in formats 0 and 1, and 17 in format 2.
        let crc_at = position + if header.is_legacy() { 12 } else { 17 };
        LastBatch { segment_base: segment.base(), last_offset: header.last_offset(), crc: header.crc, crc_at }
    }

    fn is_in(&self, file: &dyn File) -> Result<bool> {
        let mut crc = [0; 4];
        Ok(file.read_at(&mut crc, self.crc_at)? == crc.len() && crc == self.crc.to_be_bytes())
    }

    /// Returns true if the batch was in this segment, and the segment's open file no longer has it.
    pub(super) fn is_overwritten(&self, segment: &Segment) -> Result<bool> {
        Ok(segment.base() == self.segment_base && !self.is_in(segment.file(Open::Read)?.as_ref())?)
    }

    /// Returns true if this batch, the last one that a read-only store has seen, was lost by a truncation or
    /// replacement of the log: the newly opened `segments` end before it, or have another batch at its offset. Returns
    /// false if it was only deleted by retention, compacted or damaged. `is_shorter` says that `segments` end below the
    /// high watermark that the store knew before.
    pub(super) fn is_lost(
        &self,
        opening: &Opening<'_>,
        segments: &[Arc<Segment>],
        is_shorter: bool,
    ) -> Result<bool> {
        let storage = opening.env.storage.as_ref();
        // If all segments begin after the batch, retention has deleted it.
        let Some(segment) = segments.iter().rfind(|segment| segment.base() <= self.last_offset) else {
            return Ok(false);
        };
        let differs = if is_shorter {
            // The end of `segments` can lag behind the file, like the committed end that the writer publishes. So look
            // for the batch's checksum in the file itself.
            match storage.open(&opening.dir.join(name::log(self.segment_base)), Open::Read) {
                Err(error) if error.is_not_found() => true,
                file => !self.is_in(file?.as_ref())?,
            }
        } else if segment.base() < opening.bounds.cleaned.sparse_below {
            // A compaction may have rewritten the batch, so its checksum proves nothing.
            false
        } else {
            match segment.find(self.last_offset) {
                Ok(batch) => batch.is_some_and(|batch| {
                    batch.header.base_offset <= self.last_offset && batch.header.crc != self.crc
                }),
                Err(Fault::Disk(error)) if !error.is_moved() => return Err(error),
                Err(_) => false,
            }
        };
        // A difference counts only if the number of exchanges is still the same as when the segments were found. A
        // compaction in between may have replaced the file.
        Ok(differs && compact::readable(storage, &opening.dir)?.exchanges == opening.bounds.cleaned.exchanges)
    }
}
