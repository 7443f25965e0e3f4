//! Determines after a crash whether a partition is still as it was when it was last closed, so that it needs no
//! recovery.
//!
//! The last step of closing a log writes a checksum of the listing of its directory to `logstead-committed`.
//!
//! Invariants:
//! - The checksum is written when all else is durable, and only if no transaction is open. It is not synced.
//! - Every change, by any program, gives another listing, and so does a copy. The partition is then recovered.

use std::path::Path;

use crate::base::error::Result;
use crate::base::types::Offset;
use crate::disk::{Entry, Open, Storage};
use crate::log::flush::committed_file::{self, LISTING_AT};
use crate::log::{LogCore, OpenHints, first_segment_files};

/// A store with up to this many partitions checks all after a crash. That is quick, and finds damage early.
pub(crate) const CHECKED_PARTITIONS_MAX: usize = 64;

/// A partition that was never written has its id, its leader epochs and the three files of its first segment. It may
/// also have a committed end.
const NEW_PARTITION_FILES: usize = 5;

/// Returns a checksum of the names, lengths, inodes and times of `files`, and of `offsets`: the recovery point and the
/// log start. The store's offset files are written after the checksum, so with stale values from there it does not
/// match.
fn listing_sum(mut files: Vec<Entry>, offsets: [Option<Offset>; 2]) -> [u8; 4] {
    files.sort_by(|one, other| one.name.cmp(&other.name));
    let mut sum = crc32fast::Hasher::new();
    sum.update(offsets.map(|offset| offset.unwrap_or(-1).to_be_bytes()).as_flattened());
    // `logstead-committed` is left out, because the checksum itself is written to it.
    for file in files.iter().filter(|file| file.name != committed_file::FILE_NAME) {
        sum.update(file.name.as_bytes());
        let (_device, inode) = file.file;
        sum.update([file.len, inode, file.modified_ms.cast_unsigned()].map(u64::to_be_bytes).as_flattened());
    }
    sum.finalize().to_be_bytes()
}

/// Writes the checksum of the directory listing to `logstead-committed`, if it has changed.
pub(in crate::log) fn note_listing(log: &LogCore) -> Result<()> {
    let sum =
        listing_sum(log.env.storage.list(&log.dir)?, [Some(log.log_end()), log.log_start_to_remember()]);
    let file = log.env.storage.open(&log.dir.join(committed_file::FILE_NAME), Open::Write)?;
    let mut stored = [0; 4];
    file.read_at(&mut stored, LISTING_AT)?;
    if stored == sum { Ok(()) } else { file.write_hint(&sum, LISTING_AT) }
}

/// Returns true if the partition was never written, or its listing has the checksum that its last close has stored.
pub(crate) fn is_unchanged(storage: &dyn Storage, dir: &Path, hints: &OpenHints) -> Result<bool> {
    let files = storage.list(dir)?;
    let is_empty = |name: &String| files.iter().any(|file| file.name == *name && file.len == 0);
    // No records are known to have been synced, so the directory must look as it did when it was created. A new
    // partition may or may not have `logstead-committed`.
    if hints.recovery_point.is_none_or(|end| end == 0) {
        let count = files.iter().filter(|file| file.name != committed_file::FILE_NAME).count();
        return Ok(count == NEW_PARTITION_FILES && first_segment_files().iter().all(is_empty));
    }
    // The last close has stored the checksum in `logstead-committed`, at the byte position `LISTING_AT`.
    let mut stored = [0; 4];
    let read =
        storage.open(&dir.join(committed_file::FILE_NAME), Open::Read)?.read_at(&mut stored, LISTING_AT)?;
    Ok(read == stored.len() && stored == listing_sum(files, [hints.recovery_point, hints.log_start]))
}
