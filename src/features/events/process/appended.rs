//! Collects the positions of the events that a reaction appends on its thread, with whichever call.

use std::cell::RefCell;
use std::ops::Range;

use crate::Offset;
use crate::base::sync::thread_local;
use crate::features::events::Events;

struct Collection {
    /// The identity of the topic of the manager's event store.
    topic: usize,
    positions: Vec<Range<Offset>>,
}

thread_local! {
    /// A stack, because a reaction can let another manager catch up. During the thread's exit it counts as empty.
    static COLLECTIONS: RefCell<Vec<Collection>> = const { RefCell::new(Vec::new()) };
}

/// Calls `react`, and returns its result with the positions that it has appended to `events`, in ascending order.
pub(super) fn collect<T>(events: &Events, react: impl FnOnce() -> T) -> (T, Vec<Range<Offset>>) {
    struct PopOnDrop;
    impl Drop for PopOnDrop {
        fn drop(&mut self) {
            drop(COLLECTIONS.try_with(|all| all.borrow_mut().pop()));
        }
    }
    let collection = Collection { topic: events.inner.topic.identity(), positions: Vec::new() };
    let _pop_on_drop = COLLECTIONS.try_with(|all| all.borrow_mut().push(collection)).map(|()| PopOnDrop);
    let result = react();
    let take_positions = |innermost: &mut Collection| std::mem::take(&mut innermost.positions);
    let positions = COLLECTIONS.try_with(|all| all.borrow_mut().last_mut().map(take_positions));
    (result, positions.ok().flatten().unwrap_or_default())
}

/// Adds committed events to the collections of the reactions that run on this thread.
pub(in crate::features::events) fn note_append(events: &Events, positions: &Range<Offset>) {
    let topic = events.inner.topic.identity();
    let _ = COLLECTIONS.try_with(|all| {
        for collection in all.borrow_mut().iter_mut().filter(|collection| collection.topic == topic) {
            collection.positions.push(positions.clone());
        }
    });
}
