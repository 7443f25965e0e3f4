//! Writes the segment that a compaction creates. The names of its files end in `.cleaned`, and the files are
//! synced at the end.
//!
//! Invariants:
//! - No file with the regular name of a segment is written.
//! - A write has [`WRITE_BYTES`] or a little more, however small the batches are.

use std::path::Path;

use super::swap::CLEANED;
use crate::base::error::{ErrorKind, Result};
use crate::base::limits::SEGMENT_BYTES_MAX;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::disk::{Buffer, File, Open, Storage};
use crate::format::record::BatchHeader;
use crate::format::segment::{AbortedTxn, DigestDraft, IndexDraft, SegmentConfig, name, txn_index};

/// The size of a write, which is the best one for a growing file.
const WRITE_BYTES: usize = 128 * 1024;

pub(super) struct Output<'o> {
    storage: &'o dyn Storage,
    dir: &'o Path,
    base: Offset,
    file: Arc<dyn File>,
    buffer: Buffer,
    /// The position in the file where `buffer` belongs.
    written: u64,
    sum: crc32fast::Hasher,
    index: IndexDraft,
    digest: DigestDraft,
    pub(super) batches: u64,
}

/// A segment that was written. `sum` is the CRC-32 of its `.log`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NewSegment {
    /// The names of its files, without their suffix.
    pub(super) files: Vec<String>,
    pub(super) bytes: u64,
    pub(super) sum: u32,
    /// The offset after the last tombstone that has expired in this pass, or 0.
    pub(super) tombstones_to: Offset,
}

impl<'o> Output<'o> {
    pub(super) fn create(
        storage: &'o dyn Storage,
        dir: &'o Path,
        base: Offset,
        config: SegmentConfig,
    ) -> Result<Output<'o>> {
        let open = |name: String| storage.open(&dir.join(name + CLEANED), Open::Truncate);
        Ok(Output {
            storage,
            dir,
            base,
            file: open(name::log(base))?,
            buffer: Buffer::default(),
            written: 0,
            sum: crc32fast::Hasher::new(),
            index: IndexDraft::new(base, config),
            digest: DigestDraft::new(open(name::digest(base))?, base),
            batches: 0,
        })
    }

    /// Appends a batch to the new segment, and adds it to the indexes and the digest.
    pub(super) fn push(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<()> {
        let position = self.written + self.buffer.len() as u64;
        if position + batch.len() as u64 > SEGMENT_BYTES_MAX {
            // A batch can become larger if another program had compressed it better.
            let file = self.dir.join(name::log(self.base));
            let why = "its batches do not fit into a segment after they are compressed again".to_owned();
            return Err(ErrorKind::BadFile { file, why }.into());
        }
        self.index.note(position, header);
        self.digest.note(position, batch)?;
        self.batches += 1;
        if batch.len() >= WRITE_BYTES {
            // A large batch is written directly, without a copy into the buffer.
            self.flush()?;
            return self.write(batch);
        }
        self.buffer.extend_from_slice(batch);
        if self.buffer.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let written = if buffer.is_empty() { Ok(()) } else { self.write(&buffer) };
        buffer.clear();
        self.buffer = buffer;
        written
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_at(bytes, self.written)?;
        self.sum.update(bytes);
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Flushes the buffer, writes the indexes, and syncs all files of the new segment. The directory is not synced yet.
    pub(super) fn end(mut self, aborted: &[AbortedTxn], modified_ms: i64) -> Result<NewSegment> {
        self.flush()?;
        let write_file = |name: String, bytes: &[u8]| {
            let file = self.storage.open(&self.dir.join(name + CLEANED), Open::Truncate)?;
            file.write_at(bytes, 0)?;
            file.sync_data()
        };
        let indexes = self.index.end();
        write_file(name::offset_index(self.base), &indexes.offsets)?;
        write_file(name::time_index(self.base), &indexes.times)?;
        let mut files = [name::log, name::offset_index, name::time_index, name::digest]
            .map(|name_of| name_of(self.base))
            .to_vec();
        if !aborted.is_empty() {
            files.push(name::txn_index(self.base));
            write_file(name::txn_index(self.base), &txn_index::encoded(aborted))?;
        }
        self.digest.end(self.written)?;
        // Retention uses this time if records have no timestamps. It becomes durable with the content.
        self.file.set_modified_ms(modified_ms)?;
        self.file.sync_data()?;
        Ok(NewSegment { files, bytes: self.written, sum: self.sum.finalize(), tombstones_to: 0 })
    }
}
