//! Tracks the decisions that are running on this thread, to detect one that would wait for its own command, or that
//! keeps outdating its own state.

use std::cell::RefCell;
use std::ops::Range;

use super::{Events, Query};
use crate::base::sync::{Arc, thread_local};
use crate::{Error, ErrorKind, Offset, Result};

/// A call of a command's `decide` function that has not returned yet.
struct RunningDecision {
    events: Events,
    query: Arc<Query>,
    has_priority: bool,
    /// The positions of the events that this thread has appended during the call.
    appended: Vec<Range<Offset>>,
}

thread_local! {
    /// A stack, with the innermost decision last. During the thread's exit it is inaccessible, and counts as empty.
    static DECISIONS: RefCell<Vec<RunningDecision>> = const { RefCell::new(Vec::new()) };
}

/// Returns the error for a decision that waits for its own command, or keeps changing its own state.
pub(super) fn nested() -> Error {
    ErrorKind::WouldWaitForItself { call: "a command or an append that changes the state being decided on" }
        .into()
}

/// Returns an error if this thread is inside a decision on `query`, made with this handle or a clone of it.
pub(super) fn check_outside(events: &Events, query: &Query) -> Result<()> {
    let is_same =
        |outer: &RunningDecision| Arc::ptr_eq(&outer.events.inner, &events.inner) && *outer.query == *query;
    match DECISIONS.try_with(|all| all.borrow().iter().any(is_same)) {
        Ok(true) => Err(nested()),
        _ => Ok(()),
    }
}

/// Returns `true` if this thread is deciding a command on this query, with any handle of the event store.
pub(super) fn has_turn(events: &Events, query: &Query) -> bool {
    let is_same = |outer: &RunningDecision| {
        Arc::ptr_eq(&outer.events.inner.turns, &events.inner.turns) && *outer.query == *query
    };
    DECISIONS.try_with(|all| all.borrow().iter().any(is_same)).unwrap_or(false)
}

/// Returns `true` if this thread is inside a decision that has the priority, with any handle of the event store.
pub(super) fn has_priority(events: &Events) -> bool {
    let is_prior = |outer: &RunningDecision| {
        outer.has_priority && Arc::ptr_eq(&outer.events.inner.priority, &events.inner.priority)
    };
    DECISIONS.try_with(|all| all.borrow().iter().any(is_prior)).unwrap_or(false)
}

/// Calls `decide`, the user's function that chooses the events of a command. During the call, the decision is on this
/// thread's stack `DECISIONS`, so that a nested command can detect that it would wait for itself. Returns the result of
/// `decide`, and the positions of the events that `decide` has appended directly to this event store.
pub(super) fn run<T>(
    events: &Events,
    query: &Arc<Query>,
    has_priority: bool,
    decide: impl FnOnce() -> T,
) -> (T, Vec<Range<Offset>>) {
    struct PopOnDrop;
    impl Drop for PopOnDrop {
        fn drop(&mut self) {
            drop(DECISIONS.try_with(|all| all.borrow_mut().pop()));
        }
    }
    let decision = RunningDecision {
        events: events.clone(),
        query: Arc::clone(query),
        has_priority,
        appended: Vec::new(),
    };
    // The guard pops the decision also if `decide` panics. During the thread's exit nothing is pushed, and there is no
    // guard.
    let _pop_on_drop = DECISIONS.try_with(|all| all.borrow_mut().push(decision)).map(|()| PopOnDrop);
    let decided = decide();
    let take_appended = |innermost: &mut RunningDecision| std::mem::take(&mut innermost.appended);
    let appended = DECISIONS.try_with(|all| all.borrow_mut().last_mut().map(take_appended));
    (decided, appended.ok().flatten().unwrap_or_default())
}

/// Records an append in each decision on this event store that is running on this thread.
pub(super) fn note_append(events: &Events, positions: &Range<Offset>) {
    let is_same =
        |outer: &&mut RunningDecision| outer.events.inner.topic.identity() == events.inner.topic.identity();
    let _ = DECISIONS.try_with(|all| {
        for outer in all.borrow_mut().iter_mut().filter(is_same) {
            outer.appended.push(positions.clone());
        }
    });
}
