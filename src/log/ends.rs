//! The offsets at which a log starts, ends, is committed and is synced.
//!
//! `log_start` ≤ `high_watermark` ≤ `log_end`. All but `log_start` are one past the last offset that they
//! include.

use crate::base::sync::{AtomicI64, Ordering};
use crate::base::types::Offset;

#[derive(Debug)]
pub(super) struct Ends {
    pub(super) log_start: AtomicI64,
    /// The log start that may already be on disk. It is above `log_start` while a move of the start is in progress, or
    /// after one has failed.
    pub(super) written_start: AtomicI64,
    pub(super) log_end: AtomicI64,
    pub(super) high_watermark: AtomicI64,
    pub(super) recovery_point: AtomicI64,
    /// The end of the last entry in the journal.
    pub(super) journaled: AtomicI64,
    /// The program no longer needs the records below this offset. It is not stored.
    pub(super) released: AtomicI64,
}

impl Ends {
    /// Creates the offsets of a log that was just opened: everything in it is committed and synced.
    pub(super) fn new(log_start: Offset, log_end: Offset) -> Self {
        Ends {
            log_start: AtomicI64::new(log_start),
            written_start: AtomicI64::new(log_start),
            log_end: AtomicI64::new(log_end),
            high_watermark: AtomicI64::new(log_end),
            recovery_point: AtomicI64::new(log_end),
            journaled: AtomicI64::new(log_end),
            released: AtomicI64::new(0),
        }
    }

    pub(super) fn log_start(&self) -> Offset {
        self.log_start.load(Ordering::Acquire)
    }

    /// Returns the offset after the last written one.
    pub(super) fn log_end(&self) -> Offset {
        self.log_end.load(Ordering::SeqCst)
    }

    /// Returns the offset after the last committed one.
    pub(super) fn high_watermark(&self) -> Offset {
        self.high_watermark.load(Ordering::SeqCst)
    }

    /// Returns the offset below which everything is synced in its file.
    pub(super) fn recovery_point(&self) -> Offset {
        self.recovery_point.load(Ordering::Acquire)
    }
}
