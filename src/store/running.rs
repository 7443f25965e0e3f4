//! Counts the calls that change files of a store outside of any open log, so that a close can wait for them.
//!
//! Most changes need no entry here. A log refuses them when it is closed, and waits for those that have begun. Changes
//! of topics hold the catalog, which a close locks too.

use super::{Store, StoreInner};
use crate::error::Result;
use crate::sync::{Condvar, Mutex};

#[derive(Default)]
pub(super) struct RunningChanges {
    count: Mutex<usize>,
    ended: Condvar,
}

/// Keeps the store from being closed until it is dropped.
pub(super) struct RunningChange<'r>(&'r RunningChanges);

impl RunningChanges {
    /// Waits until no change runs. The store must refuse new ones already.
    pub(super) fn wait(&self) {
        let mut count = self.count.lock();
        while *count > 0 {
            self.ended.wait(&mut count);
        }
    }
}

impl Drop for RunningChange<'_> {
    fn drop(&mut self) {
        *self.0.count.lock() -= 1;
        self.0.ended.notify_all();
    }
}

impl Store {
    /// Returns [`ErrorKind::Closed`](crate::ErrorKind::Closed) from the moment when a close begins to refuse work.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.shared().check_open()
    }
}

impl StoreInner {
    /// Registers a change, so that a close waits until the returned guard is dropped. Returns an error if the store is
    /// closed or read-only.
    pub(super) fn begin_change(&self) -> Result<RunningChange<'_>> {
        self.env.check_process()?;
        let mut count = self.running.count.lock();
        // Check while holding the count's lock: a close sets `closed` before it reads the count.
        self.check_writable()?;
        *count += 1;
        Ok(RunningChange(&self.running))
    }
}
