//! Reads the log and makes the entries of its records.

use std::ops::Range;

use super::IndexSpec;
use super::unread::resume_offset;
use crate::base::error::{ErrorKind, Result};
use crate::base::types::Offset;
use crate::format::key_runs::{Entry, LastIndexed};
use crate::log::{Log, ReadCursor, ReadOptions, RecordRef};

/// The approximate number of entries that are passed on at once, unless a run has fewer. Searches wait while they are
/// added.
const CHUNK_ENTRIES: usize = 1024;

/// Receives new entries, the offset below which the index is then complete, and the identity of a batch that contains
/// the last record or a later one.
pub(super) type EntrySink<'t> = dyn FnMut(&mut Vec<Entry>, Offset, LastIndexed) -> Result<()> + 't;

impl IndexSpec {
    fn add(&self, record: &RecordRef<'_>, position: u32, entries: &mut Vec<Entry>) {
        let offset = record.offset();
        if self.by.keys
            && let Some(key) = record.key()
        {
            entries.push(Entry { hash: self.hasher.key(key), offset, position });
        }
        if self.by.headers.is_empty() {
            return;
        }
        for (name, value) in record.headers().iter_bytes() {
            if let Some(value) = value
                && self.by.headers.iter().any(|indexed| indexed.as_bytes() == name)
            {
                entries.push(Entry { hash: self.hasher.header(name, value), offset, position });
            }
        }
    }
}

/// Passes the index entries of the committed records in `offsets` to `sink`. The last read can return later records
/// too, which are indexed as far as they are below `limit`. Unreadable ranges get an entry of their own.
///
/// With the entries, `sink` gets the offset below which the index is then complete, and a `LastIndexed`: the base
/// offset and CRC of the last batch that was read, by which the index can later check that the log still has that
/// batch.
pub(super) fn index_records(
    log: &Log,
    spec: &IndexSpec,
    cursor: &mut Option<ReadCursor>,
    offsets: Range<Offset>,
    limit: Offset,
    sink: &mut EntrySink<'_>,
) -> Result<()> {
    let chunk_entries = log.env.index_memory.run_entries.min(CHUNK_ENTRIES);
    let mut entries = Vec::new();
    // If no headers are indexed, only the keys are needed. Keys are not encrypted, so `without_values` saves the
    // decryption.
    let options = if spec.by.headers.is_empty() {
        ReadOptions::for_replay().without_values()
    } else {
        ReadOptions::for_replay()
    };
    let mut next_offset = offsets.start;
    let mut last_indexed = LastIndexed::NONE;
    while next_offset < offsets.end {
        if !log.env.is_read_only() && log.is_closed() {
            log.check_not_deleted()?;
            return Err(ErrorKind::Closed.into());
        }
        let records = match log.read_on(cursor, next_offset, options) {
            Ok(records) => records,
            Err(error) => {
                next_offset = match (resume_offset(&error, next_offset), error.kind()) {
                    // Damaged or undecryptable records are recorded as unread, and indexing continues after them.
                    (Some(next), _) => spec.add_unread(next_offset..next.min(limit), &mut entries),
                    // Retention has deleted the records meanwhile.
                    (_, ErrorKind::OffsetOutOfRange { valid, .. }) if valid.start > next_offset => {
                        valid.start.min(limit)
                    }
                    _ => return Err(error),
                };
                sink(&mut entries, next_offset, last_indexed)?;
                continue;
            }
        };
        for batch in records.batches().take_while(|batch| batch.base_offset() < limit) {
            last_indexed = LastIndexed { base_offset: batch.base_offset(), crc: batch.crc() };
            if batch.is_control() {
                continue;
            }
            for record in batch.records().take_while(|record| record.offset() < limit) {
                spec.add(&record, batch.position(), &mut entries);
                if entries.len() >= chunk_entries {
                    sink(&mut entries, record.offset() + 1, last_indexed)?;
                }
            }
        }
        next_offset = records.next_offset().unwrap_or(offsets.end).min(limit);
        sink(&mut entries, next_offset, last_indexed)?;
    }
    Ok(())
}
