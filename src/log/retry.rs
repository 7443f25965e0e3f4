//! The retry rules: what a call does when another thread or process has changed its log concurrently.
//!
//! | the call has failed because | it |
//! |---|---|
//! | a deletion or a compaction has removed or replaced a file | is repeated with the current segments |
//! | the topic was deleted | returns `TopicDeleted`, and not the error of a file |
//! | a recovery has truncated its files | returns `Poisoned`, and not corruption that a reader would step over |
//! | a skip has replaced the log | is repeated once with the new log, while further skips wait |
//!
//! Maintenance does not retry: it drops its work on a log that was replaced or deleted. An error that persists after
//! the retries was not caused by such a change.

use super::{Log, LogCore, LogEnv};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::callback;

/// How often a read is repeated while files change.
const RETRIES_MAX: usize = 100;

/// Runs a step that reads the files of segments, and repeats it if they have changed meanwhile. The caller holds no
/// lock of the log.
pub(crate) fn retried<T>(log: &Log, mut read: impl FnMut() -> Result<T>) -> Result<T> {
    let mut retries_left = RETRIES_MAX;
    loop {
        let result = read();
        let Err(error) = &result else { return result };
        if retries_left == 0 {
            return result;
        }
        retries_left -= 1;
        let is_last_attempt = retries_left == 0;
        if !may_succeed_after(log, error, is_last_attempt)? {
            return result;
        }
    }
}

/// Returns true if a read that failed with `error` should be retried. Only two errors can come from a concurrent change
/// of the files: a file that is gone or replaced (`is_moved`), and corrupt bytes.
#[cold]
fn may_succeed_after(log: &Log, error: &Error, is_last_attempt: bool) -> Result<bool> {
    if !error.is_moved() && !error.is_corrupt() {
        return Ok(false);
    }
    log.check_not_deleted()?;
    // Only a read-only store has a follower, which tracks the writer's changes. It looks at the files again, and asks
    // for a retry if they have changed. A writable store retries only after a file has moved.
    match log.follower() {
        Some(follower) => follower.reload_after(error, is_last_attempt),
        None if error.is_corrupt() => {
            log.check_not_recovered()?;
            Ok(false)
        }
        None => Ok(error.is_moved()),
    }
}

impl LogCore {
    /// Returns an error if this store has noticed the deletion of the topic.
    pub(crate) fn check_not_deleted(&self) -> Result<()> {
        match self.failure() {
            Some(failure) if matches!(failure.kind(), ErrorKind::TopicDeleted { .. }) => Err(failure.clone()),
            _ => Ok(()),
        }
    }

    /// Returns the failure of a poisoned log whose files a recovery may have truncated since. Iterators would take
    /// `Closed` for the end of the store.
    fn check_not_recovered(&self) -> Result<()> {
        match self.failure() {
            Some(failure) if self.is_closed() && !self.is_retired() => Err(failure.clone()),
            _ => Ok(()),
        }
    }

    /// Returns true if the log was abandoned without a fault: another log has replaced it, or its topic was deleted.
    pub(crate) fn is_retired(&self) -> bool {
        let is_no_fault =
            |kind: &ErrorKind| matches!(kind, ErrorKind::Closed | ErrorKind::TopicDeleted { .. });
        self.failure().is_some_and(|failure| is_no_fault(failure.kind()))
    }

    /// Returns the result of maintenance work on this log, but ignores an error if the log is retired.
    pub(crate) fn unless_retired(&self, done: Result<()>) -> Result<()> {
        if self.is_retired() { Ok(()) } else { done }
    }
}

impl LogEnv {
    /// Runs a call that looks up its logs itself, and repeats it once if a skip has closed one of them. The caller
    /// holds no lock. Inside a delivery hook the error is returned, because the skip may be waiting for the hook.
    pub(crate) fn retried_after_skip<T>(&self, mut call: impl FnMut() -> Result<T>) -> Result<T> {
        match call() {
            Err(error) if matches!(error.kind(), ErrorKind::Closed) && !callback::is_inside() => {
                let _paused = self.skips.pause();
                call()
            }
            result => result,
        }
    }
}
