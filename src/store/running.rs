//! Counts the calls that change files of a store outside of any open log, so that a close can wait for them.
//!
//! Most changes need no entry here. A log refuses them when it is closed, and waits for those that have begun. Changes
//! of topics hold the catalog, which a close locks too.

use super::{Store, StoreInner};
use crate::base::error::Result;
use crate::base::sync::in_flight::CallInFlight;

impl Store {
    /// Returns [`ErrorKind::Closed`](crate::ErrorKind::Closed) from the moment when a close begins to refuse work.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.shared().check_open()
    }
}

impl StoreInner {
    /// Registers a change, so that a close waits until the returned guard is dropped. Returns an error if the store is
    /// closed or read-only.
    pub(super) fn begin_change(&self) -> Result<CallInFlight<'_>> {
        self.env.check_process()?;
        // Count the change before the check: a close sets `closed` before it reads the count.
        let change = self.running.begin();
        self.check_writable()?;
        Ok(change)
    }
}
