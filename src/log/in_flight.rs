//! Counts the appends that are in flight in a log, so that its close can wait for them.
//!
//! The lock of the tail is not enough for that. Before it locks the tail, an append can remove the clean-shutdown
//! marker, and write the committed file, the growth file and the reserve.

use crate::sync::{AtomicUsize, Condvar, Mutex, Ordering};

/// The bit of the count that says that a close waits.
const CLOSE_WAITS: usize = 1 << (usize::BITS - 1);

#[derive(Debug, Default)]
pub(super) struct AppendsInFlight {
    count: AtomicUsize,
    /// Orders the end of the last append with the wait for it.
    lock: Mutex<()>,
    ended: Condvar,
}

/// Counts as an append in flight until it is dropped.
pub(super) struct AppendInFlight<'a>(&'a AppendsInFlight);

impl AppendsInFlight {
    /// Counts an append. The caller must check afterwards that the log is not closed.
    #[inline]
    pub(super) fn begin(&self) -> AppendInFlight<'_> {
        self.count.fetch_add(1, Ordering::SeqCst);
        AppendInFlight(self)
    }

    /// Waits until no append is in flight. The log must be closed already, so that later appends change nothing.
    pub(super) fn wait(&self) {
        let mut guard = self.lock.lock_unordered();
        self.count.fetch_or(CLOSE_WAITS, Ordering::SeqCst);
        while self.count.load(Ordering::SeqCst) != CLOSE_WAITS {
            self.ended.wait(&mut guard);
        }
    }
}

impl Drop for AppendInFlight<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::SeqCst) == CLOSE_WAITS + 1 {
            // No other lock is taken under this one.
            let _guard = self.0.lock.lock_unordered();
            self.0.ended.notify_all();
        }
    }
}
