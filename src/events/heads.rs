//! A cache of the log of an event store, so that an append need not read it: the versions of the streams
//! that were used lately, and the last events.
//!
//! Invariants:
//! - `end` is the end of the log when this handle wrote last. If the log ends elsewhere, somebody else has
//!   written, or the log was recovered, and nothing here counts until [`Heads::reset`].
//! - Everything that this handle has written and that is not committed yet is here: the index and readers do
//!   not have it.
//! - `generation` changes whenever something is forgotten. What a thread has looked up in the log is valid as
//!   long as the generation is the same.
//! - Each of the last events has the kinds that the first `types` known types read it as.

use std::collections::VecDeque;

use super::cache::TwoGenerationCache;
use super::query::{EventFields, Query, WithKind};
use crate::Offset;
use crate::sync::Arc;

/// How many streams are remembered, at least. At most it is twice as many, and those that are not committed.
const STREAMS: usize = 1 << 15;
/// How many committed events are remembered for the conditions of appends.
const EVENTS: usize = 1 << 10;

/// Where a log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogEnd {
    /// Identifies the log. After a recovery it is another one.
    pub(super) instance: u64,
    pub(super) offset: Offset,
}

/// The last event of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) version: u64,
    /// The end of the batch with this event. 0 if the stream has no events.
    pub(super) end: Offset,
    /// The id of the key with which this handle has encrypted the event.
    pub(super) key: Option<[u8; 8]>,
}

/// An event that was appended lately, without its data.
#[derive(Debug)]
pub(super) struct RecentEvent {
    pub(super) position: Offset,
    pub(super) stream: Arc<str>,
    pub(super) kind: String,
    /// The other kinds that it is read as. No code of the user runs while the heads are locked, so it is asked before.
    pub(super) later_kinds: Vec<String>,
    pub(super) tags: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Heads {
    /// `None` if it is not known.
    pub(super) end: Option<LogEnd>,
    pub(super) generation: u64,
    /// How many of the known types are asked about new events. It is 0 until a condition needs that.
    pub(super) types: usize,
    streams: TwoGenerationCache<Arc<str>, Head>,
    /// All events from `recent_from` on.
    recent: VecDeque<RecentEvent>,
    recent_from: Offset,
}

impl Heads {
    pub(super) fn new() -> Heads {
        Heads {
            end: None,
            generation: 0,
            types: 0,
            streams: TwoGenerationCache::new(STREAMS),
            recent: VecDeque::new(),
            recent_from: 0,
        }
    }

    /// Forgets everything. The log ends at `end`, and all of it is committed.
    pub(super) fn reset(&mut self, end: LogEnd) {
        let generation = self.generation + 1;
        *self =
            Heads { end: Some(end), generation, types: self.types, recent_from: end.offset, ..Heads::new() };
    }

    /// Makes the next append wait for the log and forget everything. Called when it is not known what became
    /// of an append.
    pub(super) fn invalidate(&mut self) {
        self.end = None;
    }

    pub(super) fn of(&self, stream: &str) -> Option<Head> {
        self.streams.get(stream).copied()
    }

    /// Whether all events from `position` on are remembered.
    pub(super) fn has_events_from(&self, position: Offset) -> bool {
        self.recent_from <= position
    }

    /// Returns the last event from `position` on that a query means.
    pub(super) fn last_match(&self, query: &Query, position: Offset) -> Option<Offset> {
        let events = self.recent.iter().rev().take_while(|event| event.position >= position);
        let matches = |event: &&RecentEvent| {
            query.matches(*event)
                || event.later_kinds.iter().any(|kind| query.matches(&WithKind(*event, kind)))
        };
        events.filter(matches).map(|event| event.position).next()
    }

    /// Takes in what was appended: the new head of each stream, and the events.
    pub(super) fn appended(
        &mut self,
        end: LogEnd,
        committed: Offset,
        heads: impl Iterator<Item = (Arc<str>, Head)>,
        events: impl Iterator<Item = RecentEvent>,
    ) {
        self.end = Some(end);
        for (stream, head) in heads {
            self.streams.insert(stream, head);
        }
        if self.streams.evict(|head| head.end > committed) {
            self.generation += 1;
        }
        self.recent.extend(events);
        while self.recent.len() > EVENTS
            && let Some(first) = self.recent.front().map(|first| first.position).filter(|at| *at < committed)
        {
            self.recent_from = first + 1;
            self.recent.pop_front();
        }
    }
}

impl EventFields for RecentEvent {
    fn stream(&self) -> &str {
        &self.stream
    }

    fn kind(&self) -> &str {
        &self.kind
    }

    fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }
}
