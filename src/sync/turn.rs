//! Lets one thread at a time do some work. Unlike a lock, a turn may be held during syncs and calls of the user's code.

use std::time::Instant;

use super::{Condvar, Mutex};

#[derive(Default)]
pub(crate) struct Turn {
    is_taken: Mutex<bool>,
    freed: Condvar,
}

/// Ends the turn when it is dropped.
pub(crate) struct TurnGuard<'t>(&'t Turn);

impl Turn {
    pub(crate) fn take(&self) -> TurnGuard<'_> {
        let mut is_taken = self.is_taken.lock();
        while std::mem::replace(&mut *is_taken, true) {
            self.freed.wait(&mut is_taken);
        }
        TurnGuard(self)
    }

    /// Returns `None` if another thread still has the turn at the deadline.
    pub(crate) fn take_until(&self, deadline: Instant) -> Option<TurnGuard<'_>> {
        let mut is_taken = self.is_taken.lock();
        while std::mem::replace(&mut *is_taken, true) {
            if !self.freed.wait_until(&mut is_taken, deadline) {
                return None;
            }
        }
        Some(TurnGuard(self))
    }
}

impl Drop for TurnGuard<'_> {
    fn drop(&mut self) {
        *self.0.is_taken.lock() = false;
        self.0.freed.notify_all();
    }
}
