//! The metrics of a log, read without waiting for other threads.

use super::Log;
use super::key_index::KeyFigures;
use crate::error::Error;
use crate::metrics::{SyncTimes, Traffic};
use crate::sync::Ordering;
use crate::types::Offset;

/// The metrics of one log. Each is correct, but they are not all from exactly the same moment.
#[derive(Debug)]
pub(crate) struct LogFigures {
    /// Identifies the log among all that the store has opened. Counters of different instances are unrelated.
    pub(crate) instance: u64,
    pub(crate) log_start: Offset,
    pub(crate) last_stable_offset: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) log_end: Offset,
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
    pub(crate) pinned_bytes: u64,
    pub(crate) index: KeyFigures,
    pub(crate) written: Traffic,
    pub(crate) read: Traffic,
    pub(crate) deleted: Traffic,
    pub(crate) missed: u64,
    pub(crate) syncs: SyncTimes,
    pub(crate) failure: Option<Error>,
}

impl Log {
    /// Counts offsets that a reader has skipped, because they were deleted.
    pub(crate) fn note_missed(&self, offsets: u64) {
        self.missed.fetch_add(offsets, Ordering::Relaxed);
    }

    pub(crate) fn figures(&self) -> LogFigures {
        let unstable = self.producers.first_unstable_now();
        // Read in this order, so that each end is at or after the one before it.
        let (log_start, high_watermark, log_end) = (self.log_start(), self.high_watermark(), self.log_end());
        let (segments, bytes) = self.segments.size();
        LogFigures {
            instance: self.source.instance,
            log_start,
            last_stable_offset: unstable.map_or(high_watermark, |first| first.min(high_watermark)),
            high_watermark,
            log_end,
            segments,
            bytes,
            pinned_bytes: self.source.pins.bytes(),
            index: self.key_figures(),
            written: self.written.get(),
            read: self.source.read.get(),
            deleted: self.deleted.get(),
            missed: self.missed.load(Ordering::Relaxed),
            syncs: self.syncs.get(),
            failure: self.failure().cloned(),
        }
    }
}
