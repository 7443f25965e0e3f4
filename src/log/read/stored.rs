//! Verified batches in their stored form, for programs that forward them.

use std::fmt;
use std::io;
use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::disk::{File, Region, SendTarget};
use crate::format::record::BatchHeader;

/// Batches in Kafka's format, returned by [`Partition::read_stored`](crate::Partition::read_stored).
#[derive(Clone, Debug)]
pub struct StoredBatches {
    pub(in crate::log) batches: Vec<StoredBatch>,
    pub(in crate::log) next: Option<Offset>,
}

/// One batch of [`StoredBatches`]. It keeps the memory or the file that contains it alive.
#[derive(Clone)]
pub struct StoredBatch {
    pub(in crate::log) header: BatchHeader,
    pub(in crate::log) bytes: Region,
    /// `Some` if `bytes` are a part of this file's memory map, so that the file has exactly the verified bytes.
    pub(in crate::log) file: Option<SharedFile>,
    pub(in crate::log) position: u64,
}

/// A file that is only read, so a panic cannot leave it half changed.
#[derive(Clone)]
pub(in crate::log) struct SharedFile(pub(in crate::log) Arc<dyn File>);

impl UnwindSafe for SharedFile {}
impl RefUnwindSafe for SharedFile {}

impl StoredBatches {
    /// Returns the batches, in the order of their offsets.
    pub fn batches(&self) -> &[StoredBatch] {
        &self.batches
    }

    /// Returns the offset for the next read, or `None` at the end of the range or of the log.
    pub fn next_offset(&self) -> Option<Offset> {
        self.next
    }

    /// Writes the batches to a file or a socket, one after the other, and returns the number of bytes. On Linux the
    /// system copies them from its cache (`sendfile`). They are written as usual on other systems, from segments that
    /// are not mapped, and to a socket in a process that does not ignore SIGPIPE. A socket must be in blocking mode.
    ///
    /// # Errors
    /// Returns the error of the target. A part of the bytes may have been written then.
    pub fn send_to(&self, target: &impl SendTarget) -> io::Result<u64> {
        let mut total = 0;
        for run in self.batches.chunk_by(StoredBatch::is_followed_by) {
            // A run is a sequence of batches that are adjacent in one mapped file.
            let Some(first) = run.first() else { continue };
            let len: u64 = run.iter().map(StoredBatch::size).sum();
            let range = first.position..first.position + len;
            // Send as much of the run as possible with `sendfile`, and write the remainder normally.
            let mut bytes_to_skip = match &first.file {
                Some(SharedFile(file)) => file.send(range, target),
                None => 0,
            };
            for batch in run {
                let unsent = usize::try_from(bytes_to_skip).ok().and_then(|skip| batch.bytes().get(skip..));
                target.write_bytes(unsent.unwrap_or_default())?;
                bytes_to_skip = bytes_to_skip.saturating_sub(batch.size());
            }
            total += len;
        }
        Ok(total)
    }
}

impl StoredBatch {
    /// Returns the first offset that the batch had when it was written.
    pub fn base_offset(&self) -> Offset {
        self.header.base_offset
    }

    /// Returns the last offset that the batch had when it was written.
    pub fn last_offset(&self) -> Offset {
        self.header.last_offset()
    }

    /// Returns the whole batch with its header, compressed and encrypted as it is stored.
    pub fn bytes(&self) -> &[u8] {
        self.bytes.bytes()
    }

    fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn is_followed_by(&self, next: &StoredBatch) -> bool {
        let files = self.file.as_ref().zip(next.file.as_ref());
        files.is_some_and(|(own, other)| Arc::ptr_eq(&own.0, &other.0))
            && self.position + self.size() == next.position
    }
}

impl fmt::Debug for StoredBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let offsets = self.base_offset()..=self.last_offset();
        f.debug_struct("StoredBatch").field("offsets", &offsets).field("bytes", &self.size()).finish()
    }
}
