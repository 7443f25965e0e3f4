//! Wakes many threads with one system call. The condition variable of parking_lot wakes them one after the other.

use std::sync::PoisonError;
#[cfg(not(logstead_shuttle))]
use std::sync::{Condvar, Mutex};
use std::time::Instant;

#[cfg(logstead_shuttle)]
use shuttle::sync::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(crate) struct Broadcast {
    lock: Mutex<()>,
    changed: Condvar,
}

impl Broadcast {
    /// If `must_wait` returns true, waits for the next [`Broadcast::wake_all`], and may return earlier. Returns false
    /// if the time was up.
    pub(crate) fn wait_if(&self, must_wait: impl FnOnce() -> bool, deadline: Option<Instant>) -> bool {
        let guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        if !must_wait() {
            return true;
        }
        let Some(deadline) = deadline else {
            drop(self.changed.wait(guard));
            return true;
        };
        let waited = self.changed.wait_timeout(guard, deadline.saturating_duration_since(Instant::now()));
        let (_guard, result) = waited.unwrap_or_else(PoisonError::into_inner);
        !result.timed_out()
    }

    pub(crate) fn wake_all(&self) {
        // Without the lock, a thread that is about to sleep would miss the wake-up.
        drop(self.lock.lock());
        self.changed.notify_all();
    }
}
