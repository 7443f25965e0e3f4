//! What a reader's position means: up to where it has read everything, and whether it still belongs to this log.
//!
//! Markers of transactions and compacted offsets are not records, and neither are aborted ones for a reader that does
//! not get them. The lag, `is_caught_up`, gaps, resets and holds all ask [`read_up_to`].

use crate::base::config::IsolationLevel;
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::record::BatchHeader;
use crate::format::segment::Segment;
use crate::log::recovery::start::read_records_end;
use crate::log::retry::retried;
use crate::log::{Log, LogVersion, ReadOptions, RecordRef, Visible};

/// Returns a checksum by which a stored position recognizes the last record before it. It is a part of file formats.
pub(crate) fn record_sum(record: &RecordRef<'_>) -> u32 {
    let fields = [record.key(), record.value()].map(Option::unwrap_or_default);
    fields.into_iter().fold(crc32c::crc32c(&record.timestamp_ms().to_le_bytes()), crc32c::crc32c_append)
}

/// Returns the offset up to which a reader at `position` has read everything: the offset of its next record, or the end
/// of the log for its isolation level. Unreadable offsets count as records, and so do deleted ones, unless they are
/// known to have had no records.
pub(crate) fn read_up_to(log: &Log, position: Offset, level: IsolationLevel) -> Offset {
    let start = log.log_start();
    // Deleted records lie between the position and the log start, and the reader has not read them.
    if position < start && position < deleted_records_end(log, start) {
        return position;
    }
    let from = position.max(start);
    // Fast path: the batch at `from` has a record at each of its offsets, and the reader is sure to get them.
    let is_surely_readable = |batch: BatchHeader| {
        let may_be_aborted = batch.is_transactional() && level == IsolationLevel::ReadCommitted;
        batch.is_full() && !batch.is_control() && !may_be_aborted
    };
    if from >= log.high_watermark() || batch_with(log, from).is_some_and(is_surely_readable) {
        return from;
    }
    // A search for the smallest timestamp finds the next record that the reader gets, whatever its time.
    let Ok(next) = log.position_from(from, i64::MIN, level) else { return from };
    // If retention has passed `from` meanwhile, the search may have skipped records that were unread.
    if log.log_start() > from {
        return from;
    }
    next.max(from)
}

/// Returns one past the last offset below the log start `start` that may have had a record.
pub(crate) fn deleted_records_end(log: &Log, start: Offset) -> Offset {
    read_records_end(log.env.storage.as_ref(), &log.dir, start).unwrap_or(start)
}

/// Returns the size of the batches that a reader at `position` has not read to their end.
pub(crate) fn bytes_from(log: &Log, position: Offset) -> u64 {
    let next_record = read_up_to(log, position.max(log.log_start()), IsolationLevel::ReadCommitted);
    let unread_bytes = |segment: &Segment| {
        if segment.base() >= next_record {
            return segment.written();
        }
        // If the first unread batch cannot be found, the whole segment counts as unread.
        segment.written().saturating_sub(segment.written_position(next_record).unwrap_or(0))
    };
    let segments = log.segments.overlapping(next_record..Offset::MAX);
    segments.iter().map(|located| unread_bytes(&located.segment)).sum()
}

/// Returns the lowest position from which a reader has no record left to read below `end`: the offset after the last
/// such record. It is a binary search.
pub(crate) fn records_end(log: &Log, end: Offset, level: IsolationLevel) -> Offset {
    let mut low = 0;
    let mut high = end;
    let mut step = 1;
    while low < high {
        // Gallop backwards from `end`, because the result is usually near it; never go below the midpoint.
        let position = (high - step).max(low.midpoint(high));
        if read_up_to(log, position, level) >= end {
            high = position;
            step = step.saturating_mul(2);
        } else {
            low = position + 1;
        }
    }
    high
}

/// Returns `false` if the log has lost a record that was read at `offset`, for example because it was restored from an
/// older copy. `is_same` checks the record that has this offset now. A deleted or erased record is not lost.
pub(crate) fn still_has(log: &Log, offset: Offset, is_same: &dyn Fn(&RecordRef<'_>) -> bool) -> Result<bool> {
    if offset >= log.high_watermark() {
        return Ok(false);
    }
    match log.get(offset, Visible::All) {
        Ok(Some(found)) => Ok(found.record().is_erased() || is_same(&found.record())),
        // No record has the offset. It was compacted away, unless a transaction marker has taken its place.
        Ok(None) => Ok(!batch_with(log, offset).is_some_and(|batch| batch.is_control())),
        Err(_) if (0..log.log_start()).contains(&offset) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Why a log no longer has a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// The log begins after it.
    Deleted,
    /// A compaction, an erasure or a recovery has removed it.
    Rewritten,
}

impl LogVersion {
    /// Returns why the record that was read at this offset is gone, or `None` if it still exists. `self` is the state
    /// of the log before that read. Returns an error if the topic was deleted.
    pub(crate) fn removal(self, log: &Log, offset: Offset) -> Result<Option<Removal>> {
        log.check_not_deleted()?;
        if self.is_dropped(log, offset) {
            return Ok(Some(Removal::Rewritten));
        }
        // If the log was neither reopened nor rewritten since, and its start has not passed the offset, the record
        // exists, and the log need not be read.
        if self.holds_from(log, offset) {
            return Ok(None);
        }
        match log.read(offset, ReadOptions::max_bytes(1).without_values()) {
            Ok(records) if records.iter().next().is_some_and(|first| first.offset() == offset) => Ok(None),
            Ok(_) => Ok(Some(Removal::Rewritten)),
            Err(_) if offset < log.log_start() => Ok(Some(Removal::Deleted)),
            Err(error) => Err(error),
        }
    }
}

/// Makes the records below `position` durable, so that their offsets cannot be reused after a power loss.
pub(crate) fn sync_below(log: &Arc<Log>, position: Offset) -> Result<()> {
    match log.follower() {
        Some(follower) => retried(log, || follower.sync()),
        None if log.is_durable(position) => Ok(()),
        None => log.sync_all(),
    }
}

fn batch_with(log: &Log, offset: Offset) -> Option<BatchHeader> {
    let found = log.segment_of(offset)?.segment.find(offset).ok()??;
    (found.header.base_offset <= offset).then_some(found.header)
}
