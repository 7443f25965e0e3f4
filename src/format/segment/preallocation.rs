//! Preallocation: zeros that the active segment's file holds after its data.
//!
//! A sync of a file that has grown also commits the file system's journal, which takes as long as the sync itself or
//! longer. So a segment that is synced often, with little new data each time, writes zeros ahead of its data, and later
//! appends overwrite them. The zeros are really written, not only allocated, because the first write into an allocated
//! block changes metadata too.
//!
//! A broker would not remove zeros below the recovery point. So if the saved recovery point is at the end of the
//! segment, the truncated file and its indexes are synced before the next segment is created.
//!
//! Invariants:
//! - Readers never see the zeros: they stop at [`Segment::visible`]. A scan treats zeros that reach to the end of the
//!   file as the end of the data (`segment::scan`), except in a compacted segment (`segment::batches`).
//! - The zeros are truncated before the segment is sealed and before the log is closed, and the next sync covers that.
//! - An append that does not fit on a full disk together with new zeros is written without them.

use std::ops::Range;
use std::sync::LazyLock;

use super::{Segment, WriteFailed};
use crate::base::error::{ErrorKind, Result};
use crate::base::limits::SEGMENT_BYTES_MAX;
use crate::base::sync::{AtomicU32, AtomicU64, Ordering};
use crate::disk::{File, Open};

/// The largest number of zeros that are written at once.
const AHEAD_BYTES_MAX: u64 = 64 * 1024;

/// File systems allocate blocks of this size.
const BLOCK_BYTES: u64 = 4096;

/// A sync that covers no more than this is small.
const SMALL_SYNC_BYTES: u64 = 16 * 1024;

/// After this many small syncs in a row, the segment starts to preallocate.
const SMALL_SYNCS: u32 = 3;

/// Allocated on first use, because a constant array would enlarge every executable.
static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; (AHEAD_BYTES_MAX + BLOCK_BYTES) as usize]);

#[derive(Debug, Default)]
pub(super) struct Preallocation {
    /// The length of the file including the zeros. It is at most the end of the data if there are none.
    file_end: AtomicU64,
    /// How many small syncs there were since the last larger one.
    small_syncs: AtomicU32,
    /// How often the file was truncated. Until a truncation is synced, a crash can bring the bytes back, and in a
    /// sealed segment recovery would mistake them for the end of the log.
    truncations: AtomicU64,
    /// How many of the `truncations` are synced.
    synced_truncations: AtomicU64,
}

impl Preallocation {
    /// Records a sync that covered `bytes` of new data and the first `truncations` truncations.
    pub(super) fn record_sync(&self, bytes: u64, truncations: u64) {
        self.synced_truncations.fetch_max(truncations, Ordering::AcqRel);
        if bytes <= SMALL_SYNC_BYTES {
            self.small_syncs.fetch_add(1, Ordering::Relaxed);
        } else {
            self.small_syncs.store(0, Ordering::Relaxed);
        }
    }

    pub(super) fn has_unsynced_truncation(&self) -> bool {
        self.synced_truncations.load(Ordering::Acquire) < self.truncations()
    }

    pub(super) fn truncations(&self) -> u64 {
        self.truncations.load(Ordering::Acquire)
    }

    /// Returns the zeros to write after an append of the range `start..end`. There are none unless recent syncs were
    /// small and the append passes the zeros that the file already has. They take about a quarter of the file's length,
    /// so that a small file does not grow by much, and are rounded up to a block.
    ///
    /// They end a little before `roll_bytes`, the size at which the segment is closed, so that usually none have to be
    /// truncated.
    fn zeros(&self, Range { start, end }: Range<u64>, roll_bytes: u64) -> &'static [u8] {
        let is_wanted = self.small_syncs.load(Ordering::Relaxed) >= SMALL_SYNCS;
        if !is_wanted || end <= self.file_end.load(Ordering::Relaxed) {
            return &[];
        }
        // The zeros keep a distance from `roll_bytes` of at least the size of this append.
        let margin = (roll_bytes / 64).min(SMALL_SYNC_BYTES).max(end - start);
        let wanted_end = (end + (end / 4).min(AHEAD_BYTES_MAX)).next_multiple_of(BLOCK_BYTES);
        let allowed_end = roll_bytes.min(SEGMENT_BYTES_MAX).saturating_sub(margin);
        let len = wanted_end.min(allowed_end).saturating_sub(end);
        usize::try_from(len).ok().and_then(|len| ZEROS.get(..len)).unwrap_or_default()
    }
}

impl Segment {
    /// Appends batches to the file in one operation, with preallocated zeros if they are due, and returns the position.
    /// The batches are not part of the segment before [`Segment::publish`]. After an error the file is truncated to its
    /// old length. If that fails too, the caller must stop using the segment.
    pub(crate) fn write(&self, parts: &[&[u8]], roll_bytes: u64) -> Result<u64, WriteFailed> {
        let position = self.written();
        // Nothing was written yet, so the file has its old length.
        let file = self.file(Open::Write).map_err(|error| WriteFailed { error, is_rolled_back: true })?;
        let end = position + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let zeros = self.ahead.zeros(position..end, roll_bytes);
        let result = match (parts, zeros) {
            ([one], []) => file.write_at(one, position),
            (parts, []) => file.write_all_at(parts, position),
            (parts, zeros) => {
                let with_zeros: Vec<&[u8]> = parts.iter().copied().chain([zeros]).collect();
                match file.write_all_at(&with_zeros, position) {
                    Ok(()) => {
                        self.ahead.file_end.store(end + zeros.len() as u64, Ordering::Relaxed);
                        Ok(())
                    }
                    // There may be enough space for the data without the zeros.
                    Err(error) if error.is_full() && self.truncate_file(file.as_ref(), position).is_ok() => {
                        file.write_all_at(parts, position)
                    }
                    Err(error) => Err(error),
                }
            }
        };
        match result {
            Ok(()) => Ok(position),
            Err(error) => {
                // No rollback is needed if the file could not be opened, or if it has not grown.
                let is_unopened = matches!(error.kind(), ErrorKind::TooManyOpenFiles { .. });
                let is_unchanged = is_unopened || file.len().is_ok_and(|len| len == position);
                let is_rolled_back = is_unchanged || self.truncate_file(file.as_ref(), position).is_ok();
                Err(WriteFailed { error, is_rolled_back })
            }
        }
    }

    /// Like [`Segment::write`], for `len` zeros as the placeholder of a batch. Nothing is written if the preallocated
    /// zeros already cover them.
    pub(crate) fn write_zeros(&self, len: usize, roll_bytes: u64) -> Result<u64, WriteFailed> {
        let position = self.written();
        if position + len as u64 <= self.ahead.file_end.load(Ordering::Relaxed) {
            return Ok(position);
        }
        // Force preallocation, so that the next placeholders need no write.
        self.ahead.small_syncs.fetch_max(SMALL_SYNCS, Ordering::Relaxed);
        self.write(&[&vec![0; len]], roll_bytes)
    }

    /// Truncates the file to `end`, and counts the truncation as unsynced.
    fn truncate_file(&self, file: &dyn File, end: u64) -> Result<()> {
        file.set_len(end)?;
        self.ahead.truncations.fetch_add(1, Ordering::AcqRel);
        self.ahead.file_end.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Makes the truncations of the file durable.
    pub(crate) fn sync_truncation(&self) -> Result<()> {
        let truncations = self.ahead.truncations();
        if self.ahead.has_unsynced_truncation() {
            self.file(Open::Write)?.sync_data()?;
            self.ahead.synced_truncations.fetch_max(truncations, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Removes the bytes that are neither durable nor visible to readers. The segment must not be written again.
    pub(crate) fn truncate_uncommitted(&self) -> Result<()> {
        let end = self.visible().max(self.durable());
        if end < self.written() { self.truncate_file(self.file(Open::Write)?.as_ref(), end) } else { Ok(()) }
    }

    /// Removes the zeros after the data. No append may be in progress.
    pub(crate) fn truncate_zeros(&self) -> Result<()> {
        let written = self.written();
        if self.ahead.file_end.load(Ordering::Relaxed) > written {
            self.truncate_keeping_time(|file| self.truncate_file(file, written))?;
        }
        Ok(())
    }
}
