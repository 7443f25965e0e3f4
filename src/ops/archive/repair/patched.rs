//! A segment as it will be after its repair: its own bytes, overlaid in some ranges with those of the backup. It is
//! read like a file, so the normal segment checks validate the plan before anything is written.

use std::ops::Range;

use super::backup::{BackupSegment, Fetched};
use crate::base::error::Result;
use crate::base::sync::{Arc, Mutex};
use crate::disk::{BadBlocks, Contents, File, find_bad_blocks};

#[derive(Debug)]
pub(super) struct PatchedSegment<'p> {
    /// `None` if the file is missing.
    pub(super) own: Option<Arc<dyn File>>,
    /// The blocks of `own` that were unreadable when it was opened. They count as zeros and are not read again, so that
    /// the plan and its execution see the same bytes. Any later failure is an error.
    bad_blocks: Vec<BadBlocks>,
    pub(super) len: u64,
    /// The backup's segment, if it is the same version.
    pub(super) backup: Option<&'p BackupSegment>,
    /// The bytes that come from the backup.
    pub(super) patches: Vec<Range<u64>>,
    /// The content of the patches, in their order, if the backup has another version of the segment.
    rebuilt: Vec<Vec<u8>>,
    /// The positions of the fields that Kafka's checksum does not cover, with their right values: the leader epoch
    /// and the format.
    pub(super) fields: Vec<(u64, [u8; 5])>,
    fetched: Mutex<Fetched>,
}

impl PatchedSegment<'_> {
    pub(super) fn without_file(len: u64) -> Self {
        let (bad_blocks, patches, rebuilt, fields, fetched) = Default::default();
        PatchedSegment { own: None, bad_blocks, len, backup: None, patches, rebuilt, fields, fetched }
    }

    pub(super) fn open(own: Arc<dyn File>, len: u64) -> Result<Self> {
        let bad_blocks = find_bad_blocks(own.as_ref(), 0..len)?;
        Ok(PatchedSegment { own: Some(own), bad_blocks, ..PatchedSegment::without_file(len) })
    }

    pub(super) fn has_bad_blocks(&self) -> bool {
        !self.bad_blocks.is_empty()
    }

    /// Returns the parts of `bytes` that the device could not read, in order.
    pub(super) fn bad_blocks_in(&self, bytes: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = self.bad_blocks.partition_point(|bad| bad.bytes.end <= bytes.start);
        let overlap = move |bad: &BadBlocks| bad.bytes.start.max(bytes.start)..bad.bytes.end.min(bytes.end);
        self.bad_blocks[first..].iter().map(overlap).take_while(|part| !part.is_empty())
    }

    /// Adds a patch with a batch that was made from another version of the segment.
    pub(super) fn add_rebuilt(&mut self, position: u64, batch: &[u8]) {
        let end = position + batch.len() as u64;
        self.len = self.len.max(end);
        match (self.patches.last_mut(), self.rebuilt.last_mut()) {
            // The batch directly follows the previous patch, so extend that.
            (Some(last), Some(bytes)) if last.end == position => {
                last.end = end;
                bytes.extend_from_slice(batch);
            }
            _ => {
                self.patches.push(position..end);
                self.rebuilt.push(batch.to_vec());
            }
        }
    }

    /// Frees the cached extent of the backup.
    pub(super) fn forget_fetched(&self) {
        *self.fetched.lock() = Fetched::default();
    }

    /// Closes the store's file, so that it can be replaced.
    pub(super) fn close(&mut self) {
        self.own = None;
        self.forget_fetched();
    }

    /// Reads from the store's file, around its unreadable blocks.
    fn read_own(&self, into: &mut [u8], position: u64) -> Result<()> {
        let Some(file) = &self.own else { return Ok(()) };
        let end = position + into.len() as u64;
        let mut read = |bytes: Range<u64>| match overlap(into, position, bytes) {
            Some((part, at)) => file.read_at(part, at).map(drop),
            None => Ok(()),
        };
        let mut readable_from = position;
        for bad in self.bad_blocks_in(position..end) {
            read(readable_from..bad.start)?;
            readable_from = bad.end;
        }
        read(readable_from..end)
    }
}

/// `buffer` holds the file's bytes from `position` on. Returns the part of it that lies in `range`, and the file
/// position of that part.
fn overlap(buffer: &mut [u8], position: u64, range: Range<u64>) -> Option<(&mut [u8], u64)> {
    let start = range.start.max(position);
    let end = range.end.min(position + buffer.len() as u64);
    if start >= end {
        return None;
    }
    let part = buffer.get_mut((start - position) as usize..(end - position) as usize)?;
    Some((part, start))
}

impl Contents for PatchedSegment<'_> {
    fn size(&self) -> u64 {
        self.len
    }

    fn source(&self) -> Option<&dyn File> {
        self.own.as_deref()
    }

    /// Reads the segment as it will be after the repair: the bytes of the store's file, overlaid with the patches and
    /// with the corrected header fields of batches.
    fn read(&self, into: &mut [u8], position: u64) -> Result<usize> {
        let Some((into, _)) = overlap(into, position, 0..self.len) else { return Ok(0) };
        into.fill(0);
        self.read_own(into, position)?;
        // The content of the patches has one of two sources. If the backup has this version of the segment, it is read
        // from `backup`. If not, it was rebuilt from another version and is in `rebuilt`.
        if let Some(backup) = &self.backup {
            for patch in &self.patches {
                if let Some((part, at)) = overlap(into, position, patch.clone()) {
                    // Only one thread reads, so no other waits for this lock.
                    backup.read(part, at, &mut self.fetched.lock_unordered())?;
                }
            }
        }
        let rebuilt = self.patches.iter().zip(&self.rebuilt).map(|(patch, bytes)| (patch.start, &bytes[..]));
        let fields = self.fields.iter().map(|(begin, bytes)| (*begin, &bytes[..]));
        for (begin, bytes) in rebuilt.chain(fields) {
            if let Some((part, at)) = overlap(into, position, begin..begin + bytes.len() as u64) {
                for (to, from) in part.iter_mut().zip(bytes.iter().skip((at - begin) as usize)) {
                    *to = *from;
                }
            }
        }
        Ok(into.len())
    }
}
