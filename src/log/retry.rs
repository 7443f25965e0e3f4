//! The rule for trying again: what a call does when another thread or process has changed its log meanwhile.
//!
//! | the call has failed because | it |
//! |---|---|
//! | a deletion or a compaction has removed or replaced a file | is repeated with the current segments |
//! | the topic was deleted | returns `TopicDeleted`, and not the error of a file |
//! | a skip has replaced the log | is repeated once with the new log, while further skips wait |
//!
//! Maintenance has no such caller: it drops its work on a log that was replaced or deleted.
//! An error that remains is not the effect of such a change.

use super::{Log, LogCore, LogEnv};
use crate::error::{Error, ErrorKind, Result};
use crate::sync::callback;

/// How often a read is repeated while files change.
const RETRIES_MAX: usize = 100;

/// Runs a step that reads the files of segments, and repeats it if they have changed meanwhile. The caller holds no
/// lock of the log.
pub(crate) fn retried<T>(log: &Log, mut read: impl FnMut() -> Result<T>) -> Result<T> {
    let mut left = RETRIES_MAX;
    loop {
        let result = read();
        let Err(error) = &result else { return result };
        if left == 0 {
            return result;
        }
        left -= 1;
        if !may_succeed_after(log, error, left == 0)? {
            return result;
        }
    }
}

#[cold]
fn may_succeed_after(log: &Log, error: &Error, is_last_attempt: bool) -> Result<bool> {
    if !error.is_moved() && !error.is_corrupt() {
        return Ok(false);
    }
    log.check_not_deleted()?;
    match log.follower() {
        Some(follower) => follower.reload_after(error, is_last_attempt),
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

    /// Returns true if the log was given up without a fault: for the next log of its partition, or with its topic.
    pub(crate) fn is_retired(&self) -> bool {
        let is_no_fault =
            |kind: &ErrorKind| matches!(kind, ErrorKind::Closed | ErrorKind::TopicDeleted { .. });
        self.failure().is_some_and(|failure| is_no_fault(failure.kind()))
    }

    /// Returns the result of maintenance work on this log, unless that work is no longer needed.
    pub(crate) fn unless_retired(&self, done: Result<()>) -> Result<()> {
        if self.is_retired() { Ok(()) } else { done }
    }
}

impl LogEnv {
    /// Runs a call that asks for its logs itself, and repeats it if a skip has closed one of them. The caller holds no
    /// lock. A delivery hook gets the error, because the skip may be waiting for it.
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
