//! Knows which commands this thread is deciding, so that a decision cannot wait for its own command, or outdate it
//! again and again.

use std::cell::RefCell;
use std::ops::Range;

use super::{Events, Query};
use crate::sync::{Arc, thread_local};
use crate::{Error, ErrorKind, Offset, Result};

struct Decision {
    events: Events,
    query: Arc<Query>,
    /// The positions of the events that were appended from within it.
    appended: Vec<Range<Offset>>,
}

thread_local! {
    /// The innermost decision is the last one. A thread that is ending has none.
    static DECISIONS: RefCell<Vec<Decision>> = const { RefCell::new(Vec::new()) };
}

pub(super) fn nested() -> Error {
    ErrorKind::WouldWaitForItself { call: "a command or an append that changes the state being decided on" }
        .into()
}

/// Returns an error if a command that this thread is deciding has the turn for this query.
pub(super) fn check_outside(events: &Events, query: &Query) -> Result<()> {
    let is_same =
        |outer: &Decision| Arc::ptr_eq(&outer.events.inner, &events.inner) && *outer.query == *query;
    match DECISIONS.try_with(|all| all.borrow().iter().any(is_same)) {
        Ok(true) => Err(nested()),
        _ => Ok(()),
    }
}

/// Returns `true` if this thread is deciding a command on this query, with any handle of the event store.
pub(super) fn has_turn(events: &Events, query: &Query) -> bool {
    let is_same = |outer: &Decision| {
        Arc::ptr_eq(&outer.events.inner.turns, &events.inner.turns) && *outer.query == *query
    };
    DECISIONS.try_with(|all| all.borrow().iter().any(is_same)).unwrap_or(false)
}

/// Calls a decision. Returns its result, and the positions of the events that it has appended to this event store.
pub(super) fn run<T>(
    events: &Events,
    query: &Arc<Query>,
    decide: impl FnOnce() -> T,
) -> (T, Vec<Range<Offset>>) {
    struct Ended;
    impl Drop for Ended {
        fn drop(&mut self) {
            drop(DECISIONS.try_with(|all| all.borrow_mut().pop()));
        }
    }
    let decision = Decision { events: events.clone(), query: Arc::clone(query), appended: Vec::new() };
    let _ended = DECISIONS.try_with(|all| all.borrow_mut().push(decision)).map(|()| Ended);
    let decided = decide();
    let take = |own: &mut Decision| std::mem::take(&mut own.appended);
    (
        decided,
        DECISIONS.try_with(|all| all.borrow_mut().last_mut().map(take)).ok().flatten().unwrap_or_default(),
    )
}

/// Tells the decisions of this thread that it has appended events.
pub(super) fn note_append(events: &Events, positions: &Range<Offset>) {
    let is_same =
        |outer: &&mut Decision| outer.events.inner.topic.identity() == events.inner.topic.identity();
    let _ = DECISIONS.try_with(|all| {
        for outer in all.borrow_mut().iter_mut().filter(is_same) {
            outer.appended.push(positions.clone());
        }
    });
}
