//! Lets one thread at a time do some work. Unlike a lock, a turn may be held during syncs and calls of the user's code.
//! Waiting threads get it in the order of their arrival.

use std::collections::VecDeque;
use std::time::Instant;

use super::{Arc, Condvar, Mutex};

#[derive(Default)]
pub(crate) struct Turn {
    line: Mutex<Line>,
    freed: Condvar,
}

#[derive(Default)]
struct Line {
    /// The numbers of the thread that has the turn, and of those that wait for it.
    threads: VecDeque<u64>,
    next_number: u64,
}

impl Line {
    fn join(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.threads.push_back(number);
        number
    }

    fn is_first(&self, number: u64) -> bool {
        self.threads.front() == Some(&number)
    }
}

/// Ends the turn when it is dropped.
pub(crate) struct TurnGuard<'t>(&'t Turn);

/// Like [`TurnGuard`], without a lifetime.
pub(crate) struct OwnedTurn(Arc<Turn>);

impl Turn {
    /// Returns `None` if the turn is taken.
    pub(crate) fn try_take_owned(self: &Arc<Self>) -> Option<OwnedTurn> {
        let mut line = self.line.lock();
        if !line.threads.is_empty() {
            return None;
        }
        line.join();
        Some(OwnedTurn(Arc::clone(self)))
    }

    pub(crate) fn take(&self) -> TurnGuard<'_> {
        let mut line = self.line.lock();
        let own = line.join();
        while !line.is_first(own) {
            self.freed.wait(&mut line);
        }
        TurnGuard(self)
    }

    /// Returns `None` if another thread still has the turn at the deadline.
    pub(crate) fn take_until(&self, deadline: Instant) -> Option<TurnGuard<'_>> {
        let mut line = self.line.lock();
        let own = line.join();
        while !line.is_first(own) && self.freed.wait_until(&mut line, deadline) {}
        if !line.is_first(own) {
            line.threads.retain(|number| *number != own);
            return None;
        }
        Some(TurnGuard(self))
    }
}

impl Drop for TurnGuard<'_> {
    fn drop(&mut self) {
        self.0.line.lock().threads.pop_front();
        self.0.freed.notify_all();
    }
}

impl Drop for OwnedTurn {
    fn drop(&mut self) {
        drop(TurnGuard(&self.0));
    }
}
