//! The metrics of a log, read without waiting for other threads.

use super::Log;
use super::key_index::KeyIndexStats;
use crate::base::error::Error;
use crate::base::metrics::{SyncTimes, Traffic};
use crate::base::sync::Ordering;
use crate::base::types::Offset;
use crate::log::LogId;

/// The metrics of one log. Each is correct, but they are not all from exactly the same moment.
#[derive(Debug)]
pub(crate) struct LogStats {
    /// The counters of different logs are unrelated.
    pub(crate) log_id: LogId,
    pub(crate) log_start: Offset,
    pub(crate) last_stable_offset: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) log_end: Offset,
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
    pub(crate) pinned_bytes: u64,
    pub(crate) index: KeyIndexStats,
    pub(crate) written: Traffic,
    pub(crate) read: Traffic,
    pub(crate) deleted: Traffic,
    pub(crate) missed: u64,
    pub(crate) syncs: SyncTimes,
    pub(crate) failure: Option<Error>,
}

impl LogStats {
    pub(crate) fn of(log: &Log) -> LogStats {
        let unstable = log.producers.first_unstable_now();
        // Other threads can advance these offsets meanwhile. They are read in this order, so that the log start is not
        // above the high watermark, and the high watermark is not above the log end.
        let log_start = log.log_start();
        let high_watermark = log.high_watermark();
        let log_end = log.log_end();
        let (segments, bytes) = log.segments.size();
        // A retired log was replaced by another one, or its topic was deleted. Its error is no fault, and is left out.
        LogStats {
            log_id: log.source.log_id,
            log_start,
            last_stable_offset: unstable.map_or(high_watermark, |first| first.min(high_watermark)),
            high_watermark,
            log_end,
            segments,
            bytes,
            pinned_bytes: log.source.pins.bytes(),
            index: log.key_index.stats(),
            written: log.counters.written.get(),
            read: log.source.read.get(),
            deleted: log.counters.deleted.get(),
            missed: log.counters.missed.load(Ordering::Relaxed),
            syncs: log.flush.times.get(),
            failure: match log.failure() {
                Some(failure) if !log.is_retired() => Some(failure.clone()),
                _ => None,
            },
        }
    }
}
