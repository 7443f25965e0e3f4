//! The failed transactions of a producer, whose input its later transactions must not skip (`consumer/input.rs`).

use std::collections::VecDeque;

use super::losses::Moment;
use crate::base::sync::Mutex;

/// When the transactions of a producer have failed to begin, or were aborted after an attempt to send. Unused ones do
/// not count, because a filter drops its transaction for each poll without output.
#[derive(Debug, Default)]
pub(crate) struct Aborts(Mutex<VecDeque<Moment>>);

/// How many aborts a producer remembers.
const ABORTS_MAX: usize = 64;

impl Aborts {
    pub(crate) fn add(&self, at: Moment) {
        let mut moments = self.0.lock();
        if moments.len() == ABORTS_MAX {
            moments.pop_front();
        }
        moments.push_back(at);
    }

    /// Returns `true` if there can have been an abort after `from`, and up to `to`.
    pub(crate) fn has_between(&self, from: Moment, to: Moment) -> bool {
        let moments = self.0.lock_unordered();
        let may_be_forgotten =
            moments.len() == ABORTS_MAX && moments.front().is_some_and(|oldest| *oldest > to);
        from < to && (may_be_forgotten || moments.iter().any(|at| from < *at && *at <= to))
    }
}
