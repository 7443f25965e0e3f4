//! The offsets that an index lacks, because their records were damaged or could not be decrypted when it was built.
//! Any key may be there, so each search reads these offsets itself, and returns their errors in their place.
//!
//! In a file such a range is an entry with a reserved hash. Its position is the number of offsets.

use std::collections::VecDeque;
use std::ops::Range;

use super::{IndexSpec, SearchTerm};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::RwLock;
use crate::base::types::Offset;
use crate::format::key_runs::{Entry, Hasher, Run};
use crate::log::{Log, ReadOptions, SharedRecord, Visible};

/// How many bytes are read at once.
const READ_BYTES: usize = 256 * 1024;

/// The ranges in order. They do not overlap.
#[derive(Debug, Default)]
pub(super) struct UnreadRanges(RwLock<Vec<Range<Offset>>>);

impl UnreadRanges {
    fn add(&self, mut new: Range<Offset>) {
        let mut ranges = self.0.write();
        let first = ranges.partition_point(|range| range.end < new.start);
        let end = ranges.partition_point(|range| range.start <= new.end);
        for range in ranges.drain(first..end) {
            new = new.start.min(range.start)..new.end.max(range.end);
        }
        ranges.insert(first, new);
    }

    /// Returns the parts of `offsets` that the index lacks.
    pub(super) fn within(&self, offsets: &Range<Offset>) -> Vec<Range<Offset>> {
        let part = |range: &Range<Offset>| range.start.max(offsets.start)..range.end.min(offsets.end);
        self.0.read().iter().map(part).filter(|part| !part.is_empty()).collect()
    }

    /// Loads the unread ranges that a run has recorded: the offsets whose records were damaged or could not be
    /// decrypted when it was built. Returns `false` if the run must be rebuilt, because it is damaged or the records
    /// have become readable again.
    pub(super) fn take_over(&self, log: &Log, run: &Run) -> bool {
        // The run stores each range as an entry with a reserved hash. The entry's `offset` is the start of the range,
        // and its `position` is the number of offsets.
        let positions = run.find(Hasher::new(run.head.secret).unread(), &(0..Offset::MAX));
        let entries = positions
            .and_then(|positions| positions.map(|index| run.entry(index)).collect::<Result<Vec<_>>>());
        let Ok(entries) = entries else { return false };
        if entries.iter().any(|entry| log.read(entry.offset, ReadOptions::max_bytes(1)).is_ok()) {
            return false;
        }
        for entry in &entries {
            self.add(entry.offset..entry.offset.saturating_add(entry.position.into()));
        }
        true
    }
}

impl IndexSpec {
    /// Records that these offsets, or as many as one entry can stand for, cannot be read. Returns their end.
    pub(super) fn add_unread(&self, offsets: Range<Offset>, entries: &mut Vec<Entry>) -> Offset {
        let count = u32::try_from(offsets.end - offsets.start).unwrap_or(u32::MAX);
        entries.push(Entry { hash: self.hasher.unread(), offset: offsets.start, position: count });
        let end = offsets.start + Offset::from(count);
        self.unread.add(offsets.start..end);
        end
    }
}

/// Returns the offset at which reading resumes, if the error of a read at `at` affects only some records.
pub(super) fn resume_offset(error: &Error, at: Offset) -> Option<Offset> {
    match error.kind() {
        // Such a record is intact, so the error has no offset to resume at. The index records it as unread, and each
        // search reads it again.
        ErrorKind::KeyNotFound { offset, .. } => Some(offset + 1),
        _ => error.resume_at().map(|(_, next)| next).filter(|next| *next > at),
    }
}

/// Searches `offsets` without the index. Returns the records and the errors in the order of their offsets.
#[cold]
pub(super) fn search_unread(
    log: &Log,
    wanted: &SearchTerm,
    offsets: Range<Offset>,
) -> VecDeque<Result<SharedRecord>> {
    let mut options = ReadOptions { max_bytes: READ_BYTES, up_to: offsets.end, ..ReadOptions::for_replay() };
    // A search by key needs no values, and keys are not encrypted. So it reads without values, and does not fail at a
    // record of another key whose value cannot be decrypted.
    if matches!(wanted, SearchTerm::Key(_)) {
        options = options.without_values();
    }
    let mut results = VecDeque::new();
    let mut next_offset = offsets.start.max(log.log_start());
    while next_offset < offsets.end {
        match log.read(next_offset, options) {
            Ok(records) => {
                let matches =
                    records.iter().filter(|record| record.offset() < offsets.end && wanted.is_in(record));
                // Each match is read again on its own, because this read may have left out the values.
                results
                    .extend(matches.filter_map(|record| log.get(record.offset(), Visible::All).transpose()));
                next_offset = records.next_offset().unwrap_or(offsets.end);
            }
            Err(error) => {
                next_offset = resume_offset(&error, next_offset).unwrap_or(offsets.end);
                results.push_back(Err(error));
            }
        }
    }
    results
}
