//! The failed transactions of a producer, whose input its later transactions must not skip (`consumer/input.rs`).

use std::cell::RefCell;
use std::collections::VecDeque;

use super::Groups;
use super::losses::Moment;
use crate::base::sync::{Arc, Mutex, Weak, thread_local};

/// When the transactions of a producer have failed to begin, or were aborted after an attempt to send. Unused ones do
/// not count, because a filter drops its transaction for each poll without output.
#[derive(Debug, Default)]
pub(crate) struct Aborts(Mutex<VecDeque<Moment>>);

/// How many aborts a producer remembers.
const ABORTS_MAX: usize = 64;

struct LastAbort {
    of_producer: Weak<Aborts>,
    in_store: Weak<Groups>,
    at: Moment,
}

thread_local! {
    /// A loop can make a new producer for each poll, or after an error. Once the producer of this abort is gone, the
    /// abort counts for the other producers that the thread uses.
    static LAST_OF_THREAD: RefCell<Option<LastAbort>> = const { RefCell::new(None) };
}

impl Aborts {
    pub(crate) fn add(self: &Arc<Self>, groups: &Arc<Groups>) {
        let at = groups.next_moment();
        let last = LastAbort { of_producer: Arc::downgrade(self), in_store: Arc::downgrade(groups), at };
        // A thread that is ending begins no further transaction.
        let _ = LAST_OF_THREAD.try_with(|of_thread| of_thread.replace(Some(last)));
        let mut moments = self.0.lock();
        if moments.len() == ABORTS_MAX {
            moments.pop_front();
        }
        moments.push_back(at);
    }

    /// Returns `true` if there can have been an abort after `from`, and up to `to`.
    pub(crate) fn has_between(&self, groups: &Groups, from: Moment, to: Moment) -> bool {
        let is_between = |at: &Moment| from < *at && *at <= to;
        let is_inherited = |last: &LastAbort| {
            last.of_producer.strong_count() == 0
                && std::ptr::eq(last.in_store.as_ptr(), groups)
                && is_between(&last.at)
        };
        let has_inherited = LAST_OF_THREAD.try_with(|last| last.borrow().as_ref().is_some_and(is_inherited));
        if has_inherited.unwrap_or(false) {
            return true;
        }
        let moments = self.0.lock_unordered();
        let is_full = moments.len() == ABORTS_MAX;
        let may_be_forgotten = from < to && is_full && moments.front().is_some_and(|oldest| *oldest > to);
        may_be_forgotten || moments.iter().any(is_between)
    }
}
