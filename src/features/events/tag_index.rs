//! What an event store knows about the late tags of its registered types. The module `late_tags` fills and reads it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::atomic::AtomicBool;

use parking_lot::{Mutex, RwLock};

use crate::Offset;
use crate::wall::LogPosition;

thread_local! {
    /// The type for which the default of `EventType::tags` has run last. An empty result does not show that a type has
    /// no tags, because it may tag only some of its events.
    pub(super) static TYPE_WITHOUT_TAGS: Cell<&'static str> = const { Cell::new("") };
}

/// The late tags that one type gives.
#[derive(Debug, Default)]
pub(super) struct LateTags {
    /// The hash of each tag with the position of its event.
    pub(super) index: RwLock<BTreeSet<(u64, Offset)>>,
    pub(super) hasher: RandomState,
    /// `None` before the first check. The lock is held during a check, for which other queries must wait.
    pub(super) checked: Mutex<Option<Checked>>,
    /// Whether the type has turned out to give no tags at all.
    pub(super) has_no_tags: AtomicBool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Checked {
    pub(super) end: LogPosition,
    /// Covers the events with late tags, and those that could not be read.
    pub(super) to_read_again: Range<Offset>,
    /// The end that the mark has.
    pub(super) marked: Offset,
    /// The number of types and aggregates that were registered at the last check.
    pub(super) registered: usize,
    /// Whether the type has turned out to give tags.
    pub(super) has_tags: bool,
}

/// The position from which registered types have encoded all events. These have today's tags, and need no check.
#[derive(Debug, Default)]
pub(super) struct TypedTail(Mutex<Option<Offset>>);

impl TypedTail {
    /// Notes an append before it is written.
    pub(super) fn note_append(&self, position: Offset, is_typed: bool) {
        let mut start = self.0.lock();
        *start = is_typed.then(|| start.map_or(position, |start| start.min(position)));
    }

    /// Returns `Offset::MAX` if the last event is not among them.
    pub(super) fn start(&self) -> Offset {
        self.0.lock().unwrap_or(Offset::MAX)
    }

    pub(super) fn end(&self) {
        *self.0.lock() = None;
    }
}

impl LateTags {
    pub(super) fn is_empty(&self) -> bool {
        self.index.read().is_empty()
    }

    pub(super) fn contains(&self, tag: &str, position: Offset) -> bool {
        let index = self.index.read();
        !index.is_empty() && index.contains(&(self.hasher.hash_one(tag), position))
    }
}

impl Checked {
    pub(super) fn read_again(&mut self, positions: Range<Offset>) {
        let start = if self.to_read_again.is_empty() { positions.start } else { self.to_read_again.start };
        self.to_read_again = start.min(positions.start)..self.to_read_again.end.max(positions.end);
    }
}
