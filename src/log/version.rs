//! Tells whether records and offsets that were taken from a log are still valid.
//!
//! | the caller keeps | it takes | which outlasts |
//! |---|---|---|
//! | records, or results of them | a [`LogVersion`] | appends and retention |
//! | an offset | a [`LogPosition`] | compactions and erasures too |
//! | offsets of many partitions | a [`TruncationCount`](super::TruncationCount) | every recovery that drops nothing |

use crate::base::sync::{AtomicU64, Ordering};
use crate::base::types::Offset;
use crate::log::Log;

/// Identifies a log among all that the store has opened. A recovery opens the partition's log again, with a greater id.
/// The default is the id of no log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LogId(u64);

/// A [`LogId`] that several threads can read and replace.
#[derive(Debug, Default)]
pub(super) struct AtomicLogId(AtomicU64);

impl AtomicLogId {
    pub(super) fn new(id: LogId) -> AtomicLogId {
        AtomicLogId(AtomicU64::new(id.0))
    }

    pub(super) fn get(&self) -> LogId {
        LogId(self.0.load(Ordering::Acquire))
    }

    pub(super) fn set(&self, id: LogId) {
        self.0.store(id.0, Ordering::Release);
    }

    /// Moves on to the next id, and returns it.
    pub(super) fn advance(&self) -> LogId {
        LogId(self.0.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

/// An offset in one log. After a recovery another record can have it. A position in a later log compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    log: LogId,
    pub(crate) offset: Offset,
}

impl LogPosition {
    pub(crate) fn new(log: &Log, offset: Offset) -> LogPosition {
        LogPosition { log: log.id(), offset }
    }

    /// Returns another offset in the same log.
    pub(crate) fn at(self, offset: Offset) -> LogPosition {
        LogPosition { offset, ..self }
    }

    /// Returns the offset, unless the log of that version is another one.
    pub(crate) fn offset_in(self, version: LogVersion) -> Option<Offset> {
        if self.log == version.log { Some(self.offset) } else { None }
    }

    /// Returns true if a recovery has dropped records before this position.
    pub(crate) fn follows_dropped(self, log: &Log) -> bool {
        log.truncated_since(self.log).is_some_and(|end| end < self.offset)
    }
}

/// The state of a log before a read. It changes when a recovery, a compaction or an erasure may have removed committed
/// records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogVersion {
    log: LogId,
    rewrites: u64,
}

impl LogVersion {
    pub(crate) fn of(log: &Log) -> LogVersion {
        LogVersion { log: log.id(), rewrites: log.compaction.rewrites() }
    }

    /// Returns true if it is certain that no record from this offset on was removed since this version.
    pub(crate) fn holds_from(self, log: &Log, offset: Offset) -> bool {
        log.log_start() <= offset && LogVersion::of(log) == self
    }

    /// Returns true if the log was not opened again between the two versions.
    pub(crate) fn has_same_log(self, other: LogVersion) -> bool {
        self.log == other.log
    }

    /// Returns true if a recovery has dropped the record that had this offset. Another one may have it now.
    #[inline]
    pub(crate) fn is_dropped(self, log: &Log, offset: Offset) -> bool {
        log.truncated_since(self.log).is_some_and(|end| end <= offset)
    }
}
