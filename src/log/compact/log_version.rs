//! Lets a reader check, before it returns a prefetched record, that retention or compaction has not removed it since.

use crate::base::error::Result;
use crate::base::sync::Ordering;
use crate::base::types::Offset;
use crate::log::{Log, ReadOptions};

/// The state of a log before a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogVersion {
    instance: u64,
    rewrites: u64,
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
    pub(crate) fn of(log: &Log) -> LogVersion {
        LogVersion { instance: log.instance(), rewrites: log.compaction.rewrites.load(Ordering::Acquire) }
    }

    /// Returns true if it is certain that no record from this offset on was removed since this version.
    pub(crate) fn holds_from(self, log: &Log, offset: Offset) -> bool {
        log.log_start() <= offset && LogVersion::of(log) == self
    }

    pub(crate) fn has_same_log(self, other: LogVersion) -> bool {
        self.instance == other.instance
    }

    /// Returns true if a recovery has dropped the record that had this offset. Another one may have it now.
    #[inline]
    pub(crate) fn is_dropped(self, log: &Log, offset: Offset) -> bool {
        log.truncated_since(self.instance).is_some_and(|end| end <= offset)
    }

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
