//! Wakes only those live feeds that an append can concern.
//!
//! A *feed* is a subscription without a name whose query has a stream or a tag in each alternative. The partition does
//! not wake its consumer. It notifies [`Feeds`], which passes that on to the feeds that are *due*. A feed still reads
//! the log like any other subscription, so this module decides only when it reads, and never what it gets.
//!
//! Invariants:
//! - An append makes the feeds of its streams and tags due. Any other change of the log's end makes all feeds due, and
//!   so does a log that is not in use.
//! - A due feed gets each notification of the partition, up to the first one after its records are committed.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;

use super::kinds::Types;
use super::query::QueryItem;
use super::{Append, Query};
use crate::base::sync::callback::{self, Listener};
use crate::base::sync::{Arc, Mutex, Notify, Process};
use crate::wall::{Attachment, LogPosition, OpenedPartition, PartitionWatch};
use crate::{Consumer, Offset};

/// What a feed waits for.
#[derive(Clone, Copy, Hash)]
enum Interest<'n> {
    Stream(&'n str),
    Tag(&'n str),
    /// An event to which a registered type may give a tag that is not stored.
    LateTag,
    /// A change that may concern any feed.
    Unknown,
}

/// The address of a feed's [`Notify`].
type FeedId = usize;

/// The feeds of one event store, for all its handles.
#[derive(Debug)]
pub(super) struct Feeds {
    partition: PartitionWatch,
    hasher: RandomState,
    state: Mutex<State>,
}

impl Attachment for Feeds {}

#[derive(Debug, Default)]
struct State {
    /// Each feed under the hashes of its interests. A collision only wakes a feed in vain.
    feeds: BTreeMap<(u64, FeedId), Arc<Notify>>,
    /// Each due feed, with the high watermark at which that ends.
    due: BTreeMap<FeedId, (Arc<Notify>, Offset)>,
    /// All feeds are due up to this high watermark.
    all_due_until: Option<Offset>,
    /// The records before this position have made their feeds due.
    known_end: LogPosition,
    /// The number of registered types at the last append.
    known_types: usize,
    /// An append may have moved the end of the log, and has not said yet whom it concerns.
    is_appending: bool,
}

impl State {
    fn make_due(&mut self, interest: u64, until: Offset) {
        for ((_, id), notify) in self.feeds.range(entries_of(interest)) {
            let (_, due_until) = self.due.entry(*id).or_insert_with(|| (Arc::clone(notify), until));
            *due_until = until.max(*due_until);
        }
    }
}

fn entries_of(interest: u64) -> RangeInclusive<(u64, FeedId)> {
    (interest, 0)..=(interest, FeedId::MAX)
}

impl Feeds {
    pub(super) fn new(partition: PartitionWatch) -> Feeds {
        Feeds { partition, hasher: RandomState::new(), state: Mutex::default() }
    }

    /// Takes over the wake-ups of a consumer that has not polled yet. Returns `None` if `query` is not that of a feed.
    pub(super) fn add(self: &Arc<Self>, query: &Query, consumer: &Consumer) -> Option<Feed> {
        let mut interests = vec![Interest::Unknown];
        for QueryItem { stream, tags, .. } in &query.items {
            match stream.as_deref().filter(|stream| !stream.is_empty()) {
                Some(stream) => interests.push(Interest::Stream(stream)),
                // A matching event has all of the tags, so one is enough.
                None => interests.extend([Interest::Tag(tags.first()?), Interest::LateTag]),
            }
        }
        let interests = Vec::from_iter(interests.iter().map(|interest| self.hasher.hash_one(interest)));
        let notify = consumer.hand_over_wake_ups();
        let feed = Feed { feeds: Arc::clone(self), notify, interests, process: Process::current() };
        let mut state = self.state.lock();
        for interest in &feed.interests {
            state.feeds.insert((*interest, feed.id()), Arc::clone(&feed.notify));
        }
        // The appends that were written before may not be committed yet.
        let until = state.known_end.offset;
        state.due.insert(feed.id(), (Arc::clone(&feed.notify), until));
        drop(state);
        Some(feed)
    }

    /// Call this under the lock of the heads, before an append is written. Returns `None` if there are no feeds.
    pub(super) fn begin_append(self: &Arc<Self>) -> Option<Appending<'_>> {
        let mut state = self.state.lock();
        state.is_appending = !state.feeds.is_empty();
        state.is_appending.then(|| Appending(self))
    }
}

impl Listener for Feeds {
    fn notify(self: Arc<Self>) {
        let opened = self.partition.opened();
        let mut state = self.state.lock();
        // This is checked under the lock, so that `state` has no positions of a later log.
        let log = opened.as_ref().filter(|log| log.is_in_use());
        let end = log.map(|log| log.position(log.log_end()));
        // A running append calls this again when it ends.
        if end.is_none_or(|end| end != state.known_end && !state.is_appending) {
            state.all_due_until = state.all_due_until.max(Some(end.map_or(0, |end| end.offset)));
            state.known_end = end.unwrap_or(state.known_end);
        }
        let high_watermark = log.map_or(0, OpenedPartition::high_watermark);
        let due = if state.all_due_until.is_some() {
            let all = state.feeds.range(entries_of(self.hasher.hash_one(Interest::Unknown)));
            Vec::from_iter(all.map(|(_, notify)| Arc::clone(notify)))
        } else {
            Vec::from_iter(state.due.values().map(|(notify, _)| Arc::clone(notify)))
        };
        state.all_due_until.take_if(|until| *until <= high_watermark);
        state.due.retain(|_, (_, until)| *until > high_watermark);
        drop(state);
        for notify in due {
            callback::notify(notify);
        }
    }
}

/// An append that is being written.
pub(super) struct Appending<'f>(&'f Arc<Feeds>);

impl Appending<'_> {
    /// Makes the feeds due that can match `append`, which was written from `start` to `end`.
    pub(super) fn note_written(self, append: &Append, types: &Types, start: LogPosition, end: Offset) {
        let Appending(feeds) = self;
        let mut state = feeds.state.lock();
        // A new type can give tags to the events that a feed has not been woken for.
        let has_missed_changes = (state.known_end, state.known_types) != (start, types.len());
        state.known_end = start.at(end);
        state.known_types = types.len();
        if has_missed_changes {
            state.all_due_until = Some(end);
        }
        let mut make_due = |interest: Interest<'_>| state.make_due(feeds.hasher.hash_one(interest), end);
        for part in &append.parts {
            make_due(Interest::Stream(&part.stream));
        }
        for tag in append.events().flat_map(|event| &event.tags) {
            make_due(Interest::Tag(tag));
        }
        if !append.is_typed && types.all().iter().any(|known| known.may_give_tags()) {
            make_due(Interest::LateTag);
        }
    }
}

impl Drop for Appending<'_> {
    fn drop(&mut self) {
        self.0.state.lock().is_appending = false;
        callback::notify(Arc::clone(self.0) as Arc<dyn Listener>);
    }
}

/// The entry of one subscription in [`Feeds`].
pub(super) struct Feed {
    feeds: Arc<Feeds>,
    notify: Arc<Notify>,
    interests: Vec<u64>,
    process: Process,
}

impl Feed {
    fn id(&self) -> FeedId {
        Arc::as_ptr(&self.notify).addr()
    }

    /// Wakes the feed now, and for each later change of the partition.
    pub(super) fn keep_due(&self) {
        if self.process.is_current() {
            self.feeds.state.lock().due.insert(self.id(), (Arc::clone(&self.notify), Offset::MAX));
            Notify::notify(&self.notify);
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        if self.process.is_current() {
            let mut state = self.feeds.state.lock();
            state.due.remove(&self.id());
            for interest in &self.interests {
                state.feeds.remove(&(*interest, self.id()));
            }
        }
    }
}
