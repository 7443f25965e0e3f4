//! A segment as it will be after its repair: its own bytes, overlaid in some ranges with those of the backup. It is
//! read like a file, so the normal segment checks validate the plan before anything is written.

use std::ops::Range;

use super::backup::{BackupSegment, Fetched};
use crate::base::error::Result;
use crate::base::sync::{Arc, Mutex};
use crate::disk::{Contents, File};

/// The unit in which a device reads. An unreadable block loses only this many bytes.
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug)]
pub(super) struct PatchedSegment<'p> {
    /// `None` if the file is missing.
    pub(super) own: Option<Arc<dyn File>>,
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
    pub(super) fn new(own: Option<Arc<dyn File>>, len: u64) -> Self {
        let (patches, rebuilt, fields) = Default::default();
        PatchedSegment { own, len, backup: None, patches, rebuilt, fields, fetched: Mutex::default() }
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

    /// Reads from the store's file. After a read error it retries block by block, and fills the unreadable blocks with
    /// zeros.
    fn read_own(&self, into: &mut [u8], position: u64) -> Result<()> {
        let Some(file) = &self.own else { return Ok(()) };
        match file.read_at(into, position) {
            Err(error) if error.is_unreadable() => into.fill(0),
            read => return read.map(drop),
        }
        // The first part ends at a block boundary, so that the other reads are aligned.
        let (first, rest) =
            into.split_at_mut(into.len().min((BLOCK_BYTES - position % BLOCK_BYTES) as usize));
        let mut at = position;
        for block in std::iter::once(first).chain(rest.chunks_mut(BLOCK_BYTES as usize)) {
            match file.read_at(block, at) {
                Err(error) if error.is_unreadable() => block.fill(0),
                Err(error) => return Err(error),
                Ok(_) => {}
            }
            at += block.len() as u64;
        }
        Ok(())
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
