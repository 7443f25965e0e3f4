//! Lets one thread at a time do some work. Unlike a lock, a turn may be held during syncs and calls of the user's code.

use std::time::Instant;

use super::{Arc, Condvar, Mutex};

#[derive(Default)]
pub(crate) struct Turn {
    is_taken: Mutex<bool>,
    freed: Condvar,
}

/// Ends the turn when it is dropped.
pub(crate) struct TurnGuard<'t>(&'t Turn);

/// Like [`TurnGuard`], without a lifetime.
pub(crate) struct OwnedTurn(Arc<Turn>);

impl Turn {
    /// Returns `None` if the turn is taken.
    pub(crate) fn try_take_owned(self: &Arc<Self>) -> Option<OwnedTurn> {
        let was_taken = std::mem::replace(&mut *self.is_taken.lock(), true);
        if was_taken { None } else { Some(OwnedTurn(Arc::clone(self))) }
    }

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

impl Drop for OwnedTurn {
    fn drop(&mut self) {
        drop(TurnGuard(&self.0));
    }
}
