//! Reads the log and makes the entries of its records.

use std::ops::Range;

use super::IndexSpec;
use super::unread::behind_damage;
use crate::error::{ErrorKind, Result};
use crate::key_index::{Entry, Mark};
use crate::log::{Log, ReadCursor, ReadOptions, RecordRef};
use crate::types::Offset;

/// How many entries are passed on at once, about, but not more than a file has. Searches wait while these are added.
const PIECE: usize = 1024;

/// Receives entries, the offset below which there are no others, and a batch that contains the last record or
/// a later one.
pub(super) type EntrySink<'t> = dyn FnMut(&mut Vec<Entry>, Offset, Mark) -> Result<()> + 't;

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

/// Passes the entries of the committed records in `offsets` to `take`. The last read can return later records
/// too. Those before `limit` are passed as well.
pub(super) fn index_records(
    log: &Log,
    spec: &IndexSpec,
    cursor: &mut Option<ReadCursor>,
    offsets: Range<Offset>,
    limit: Offset,
    take: &mut EntrySink<'_>,
) -> Result<()> {
    let piece = log.env.index_memory.run_entries.min(PIECE);
    let mut entries = Vec::new();
    // Keys are not encrypted.
    let options = if spec.by.headers.is_empty() {
        ReadOptions::for_replay().without_values()
    } else {
        ReadOptions::for_replay()
    };
    let mut at = offsets.start;
    let mut mark = Mark::NONE;
    while at < offsets.end {
        if !log.env.is_read_only() && log.is_closed() {
            return Err(ErrorKind::Closed.into());
        }
        let records = match log.read_on(cursor, at, options) {
            Ok(records) => records,
            Err(error) => {
                at = match (behind_damage(&error, at), error.kind()) {
                    (Some(next), _) => spec.add_unread(at..next.min(limit), &mut entries),
                    // They were deleted in the meantime.
                    (_, ErrorKind::OffsetOutOfRange { valid, .. }) if valid.start > at => {
                        valid.start.min(limit)
                    }
                    _ => return Err(error),
                };
                take(&mut entries, at, mark)?;
                continue;
            }
        };
        for batch in records.batches().take_while(|batch| batch.base_offset() < limit) {
            mark = Mark { base_offset: batch.base_offset(), crc: batch.crc() };
            if batch.is_control() {
                continue;
            }
            for record in batch.records().take_while(|record| record.offset() < limit) {
                spec.add(&record, batch.position(), &mut entries);
                if entries.len() >= piece {
                    take(&mut entries, record.offset() + 1, mark)?;
                }
            }
        }
        at = records.next_offset().unwrap_or(offsets.end).min(limit);
        take(&mut entries, at, mark)?;
    }
    Ok(())
}
