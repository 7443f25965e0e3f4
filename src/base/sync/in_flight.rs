//! Counts the calls that are in flight, so that a close can wait for them.
//!
//! A call first counts itself, and then checks that its owner is open. A close first marks the owner as closed, and
//! then waits. So either the call finds the owner closed, or the close waits for the call.
//!
//! The commands of an event store use the same protocol, each time that one of them keeps the others from appending.

use super::{AtomicUsize, Condvar, Mutex, Ordering};

/// The bit of the count that says that a close waits.
const CLOSE_WAITS: usize = 1 << (usize::BITS - 1);

/// A count of calls. It takes no lock until a close waits.
#[derive(Debug, Default)]
pub(crate) struct CallsInFlight {
    count: AtomicUsize,
    /// Orders the end of the last call with the wait for it.
    lock: Mutex<()>,
    ended: Condvar,
}

/// Counts as a call in flight until it is dropped.
pub(crate) struct CallInFlight<'c>(&'c CallsInFlight);

impl CallsInFlight {
    /// Counts a call. The caller must check afterwards that the owner is not closed.
    #[inline]
    pub(crate) fn begin(&self) -> CallInFlight<'_> {
        self.count.fetch_add(1, Ordering::SeqCst);
        CallInFlight(self)
    }

    /// Waits until no call is in flight. The owner must be closed already, so that later calls change nothing.
    pub(crate) fn wait(&self) {
        let mut guard = self.lock.lock_unordered();
        self.count.fetch_or(CLOSE_WAITS, Ordering::SeqCst);
        while self.count.load(Ordering::SeqCst) != CLOSE_WAITS {
            self.ended.wait(&mut guard);
        }
    }
}

impl Drop for CallInFlight<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::SeqCst) == CLOSE_WAITS + 1 {
            // No other lock is taken under this one.
            let _guard = self.0.lock.lock_unordered();
            self.0.ended.notify_all();
        }
    }
}
