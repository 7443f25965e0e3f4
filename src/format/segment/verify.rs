//! Compares the indexes of a segment with the log, without changing either.

use std::path::{Path, PathBuf};

use super::{name, offset_index, time_index};
use crate::base::error::Result;
use crate::base::types::Offset;
use crate::disk::{Storage, read_small};
use crate::format::record::BatchHeader;

/// An index entry that does not match the log: the file, the position in it, and the reason.
pub(crate) type Disagreement = (PathBuf, u64, String);

/// One index file, and the number of the next entry to compare.
struct IndexCursor {
    path: PathBuf,
    bytes: Vec<u8>,
    next: usize,
}

impl IndexCursor {
    /// Reads an index file. A damaged file counts as empty, and is added to `problems` with the byte position 0. A
    /// missing file counts as empty too, and is added only if `report_missing` is set.
    fn read(
        storage: &dyn Storage,
        path: PathBuf,
        report_missing: bool,
        problems: &mut Vec<Disagreement>,
    ) -> Result<IndexCursor> {
        let bytes = match read_small(storage, &path) {
            Ok(Some(bytes)) => bytes,
            Ok(None) => {
                if report_missing {
                    let why = "it is missing, and will be rebuilt when it is needed".to_owned();
                    problems.push((path.clone(), 0, why));
                }
                Vec::new()
            }
            Err(error) if error.is_corrupt() => {
                problems.push((path.clone(), 0, error.to_string()));
                Vec::new()
            }
            Err(error) => return Err(error),
        };
        Ok(IndexCursor { path, bytes, next: 0 })
    }

    /// Keeps the whole entries in the first `valid_len` bytes, and reports it if the file is longer.
    fn keep_valid_prefix(&mut self, valid_len: usize, entry_bytes: usize, problems: &mut Vec<Disagreement>) {
        if valid_len < self.bytes.len() {
            let why = "its entries are not in ascending order, or point outside the log".to_owned();
            problems.push((self.path.clone(), valid_len as u64, why));
        }
        self.bytes.truncate(valid_len / entry_bytes * entry_bytes);
    }
}

/// Compares the index files of a closed segment with its batches.
pub(crate) struct IndexCheck {
    base: Offset,
    offsets: IndexCursor,
    times: IndexCursor,
    max_timestamp: i64,
}

impl IndexCheck {
    /// Reads both index files. An implausible tail is added to `problems`, and only the entries before it are compared
    /// later. A missing file is reported only if `report_missing` is set, because a crash can lose its directory entry
    /// although the segment remains.
    pub(crate) fn open(
        storage: &dyn Storage,
        dir: &Path,
        base: Offset,
        log_bytes: u64,
        report_missing: bool,
        problems: &mut Vec<Disagreement>,
    ) -> Result<IndexCheck> {
        let mut offsets =
            IndexCursor::read(storage, dir.join(name::offset_index(base)), report_missing, problems)?;
        let valid_len = offset_index::sane_prefix(&offsets.bytes, log_bytes).len();
        offsets.keep_valid_prefix(valid_len, offset_index::ENTRY_BYTES, problems);
        let mut times =
            IndexCursor::read(storage, dir.join(name::time_index(base)), report_missing, problems)?;
        let valid_len = time_index::sane_prefix(&times.bytes, base).len();
        times.keep_valid_prefix(valid_len, time_index::ENTRY_BYTES, problems);
        Ok(IndexCheck { base, offsets, times, max_timestamp: -1 })
    }

    /// Compares the index entries up to the batch at `position` with it, and adds mismatches to `problems`. Must be
    /// called for each batch in order.
    pub(crate) fn batch(&mut self, position: u64, header: &BatchHeader, problems: &mut Vec<Disagreement>) {
        self.max_timestamp = self.max_timestamp.max(header.max_timestamp);
        // An offset entry must point at the start of this batch, and have its last offset.
        while let Some(entry) = offset_index::entry(&self.offsets.bytes, self.base, self.offsets.next)
            && u64::from(entry.position) <= position
        {
            let position_in_index = (self.offsets.next * offset_index::ENTRY_BYTES) as u64;
            if (u64::from(entry.position), entry.offset) != (position, header.last_offset()) {
                let why = format!(
                    "there is no batch at byte {1} that ends at offset {0}",
                    entry.offset, entry.position
                );
                problems.push((self.offsets.path.clone(), position_in_index, why));
            }
            self.offsets.next += 1;
        }
        // A time entry must have an offset in this batch, and the largest timestamp up to here.
        while let Some(entry) = time_index::entry(&self.times.bytes, self.base, self.times.next)
            && entry.offset <= header.last_offset()
        {
            let position_in_index = (self.times.next * time_index::ENTRY_BYTES) as u64;
            if entry.timestamp != self.max_timestamp || entry.offset < header.base_offset {
                let why = format!(
                    "the record at offset {} does not have the highest timestamp so far, {}",
                    entry.offset, entry.timestamp
                );
                problems.push((self.times.path.clone(), position_in_index, why));
            }
            self.times.next += 1;
        }
    }

    /// After the last batch: reports entries beyond the end of the log, and a time index that does not end with the
    /// largest timestamp.
    pub(crate) fn end(&self, problems: &mut Vec<Disagreement>) {
        if offset_index::entry(&self.offsets.bytes, self.base, self.offsets.next).is_some() {
            let position_in_index = (self.offsets.next * offset_index::ENTRY_BYTES) as u64;
            problems.push((
                self.offsets.path.clone(),
                position_in_index,
                "it has entries after the end of the log".to_owned(),
            ));
        }
        let last_timestamp = time_index::last(&self.times.bytes, self.base).map_or(-1, |last| last.timestamp);
        let has_entries_beyond_log =
            time_index::entry(&self.times.bytes, self.base, self.times.next).is_some();
        let lacks_max_timestamp = last_timestamp < self.max_timestamp;
        // An empty time index is not reported here.
        if !self.times.bytes.is_empty() && (has_entries_beyond_log || lacks_max_timestamp) {
            let why = "its last entry is not the newest record".to_owned();
            problems.push((self.times.path.clone(), self.times.bytes.len() as u64, why));
        }
    }
}
