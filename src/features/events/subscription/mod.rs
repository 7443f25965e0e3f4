//! Subscriptions, which return the existing events and then follow new ones.
//!
//! Invariants:
//! - An event counts as handled when the caller asks for the next one. Only handled events are committed, and only
//!   they are reported by [`Progress`].
//! - No matching event is skipped: the consumer reads the log in order, up to the high watermark, and seeks only past
//!   positions that were searched in the index.
//! - Nothing is committed before the subscription has read its position from the group.
//! - While the outcome of a transaction is in doubt, no event is returned and no position is stored.

mod awaited;
mod progress;

pub use awaited::AsyncSubscription;
pub use progress::Progress;
use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use super::append::first_after;
use super::erasures::ErasureWatch;
use super::feeds::Feed;
use super::selector::Selector;
use super::sparse::{SPARSE_RATIO, search_candidates};
use super::{Bookmark, Events, EventsInner, Query, RecordedEvent};
use crate::base::sync::Process;
use crate::reading::Waker;
use crate::wall::{DrivenConsumer, Polled, Truncation};
use crate::{
    AutoOffsetReset, Consumer, ConsumerConfig, Error, ErrorKind, Offset, Producer, ProducerConfig, Records,
    Result, TopicPartition, Transaction,
};
use progress::ProgressGuard;

/// How often the position is stored while the events of one poll are handled.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// How many bytes a feed fetches while few records match. It sleeps through the events of others, and so wakes up with
/// a backlog that the index passes faster.
const SPARSE_FETCH_BYTES: usize = 8 * 1024;

/// A catch-up subscription. It follows the events that match a query: first those that exist, then new ones as they are
/// committed. Created by [`Events::subscribe`] and [`Events::follow`].
///
/// As an iterator it waits for events. It ends when its [`Waker`] is used, even if more events are waiting, or when the
/// store is closed. Asking for the next event marks the previous one as handled. Async code uses
/// [`Subscription::into_async`].
///
/// A subscription that is kept after its handler has failed goes on with the next event, and skips the failed one. To
/// get that event again, drop the subscription without a commit and subscribe anew, or handle the events with
/// [`Subscription::next_transactional`].
#[doc(alias = "catch-up subscription")]
pub struct Subscription {
    events: Events,
    selector: Selector,
    progress: ProgressGuard,
    consumer: DrivenConsumer,
    /// `None` if each append wakes the consumer.
    feed: Option<Feed>,
    /// The group that keeps the position.
    name: Option<String>,
    /// Events that were read and not returned yet.
    ready: VecDeque<RecordedEvent>,
    /// The position after the last record that was read. `None` until the group has assigned the partition to this
    /// subscription.
    read_to: Option<Offset>,
    /// All events before this position were handled, or did not match.
    handled: Option<Offset>,
    /// The position that this subscription has stored last.
    committed: Option<Offset>,
    /// The time at which `committed` was stored, on the store's monotonic clock.
    committed_at: Duration,
    /// Begins the transactions of [`Subscription::next_transactional`].
    producer: Option<Producer>,
    /// The outcome of the last transaction is in doubt, so the next call must seek to the group's committed offset.
    must_seek: bool,
    watch: ErasureWatch,
}

impl Events {
    /// The monotonic time of the store's clock.
    pub(super) fn now(&self) -> Duration {
        self.inner.topic.clock().monotonic()
    }

    /// Follows events under a name. The store keeps the position for this name as a checkpoint, so a program that
    /// starts again continues there. A new name begins with the first event. A read model in memory needs all events at
    /// each start, so it takes [`Events::follow`].
    ///
    /// After a crash, the last events are returned again: each event is handled at least once. The position is stored
    /// whenever a batch of events is handled, at least once a second between two events, and by
    /// [`Subscription::commit`]. It never expires, and an event may take any time. If several subscriptions have
    /// the same name, one of them gets all events, and another one takes over when it is dropped. The name is that
    /// of a consumer group, which [`Store::group`](crate::Store::group) shows.
    ///
    /// Asking for the next event marks the previous one as handled, even if its handler has failed. So after a failure,
    /// drop the subscription and subscribe anew.
    ///
    /// Each subscription costs two syncs, even if no event waits. To wait for events, keep it and call
    /// [`Subscription::next_within`].
    ///
    /// ```
    /// use std::time::Duration;
    /// use logstead::Store;
    /// use logstead::events::{Event, Events, Expected, Query};
    ///
    /// let events = Events::open(&Store::in_memory()?, "shop")?;
    /// events.append("order-1", Expected::Any, [Event::new("placed", "2 apples")])?;
    ///
    /// let mut placed = events.subscribe("emails", Query::matching(["placed"], []))?;
    /// let order = placed.next_within(Duration::from_secs(10))?.unwrap();
    /// println!("Thank you for your order of {:?}", order.data());
    /// assert!(placed.next_within(Duration::ZERO)?.is_none()); // the order is handled
    /// drop(placed);
    ///
    /// let mut again = events.subscribe("emails", Query::matching(["placed"], []))?;
    /// assert!(again.next_within(Duration::ZERO)?.is_none());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidConfig`] if the name has had another user since the store was opened: a consumer, a
    /// stream application, or a query that neither includes `query` nor is a part of it.
    /// [`Events::set_subscription_position`] frees the name. Also returns the errors of
    /// [`Group::consumer`](crate::Group::consumer).
    #[doc(alias = "persistent subscription")]
    pub fn subscribe(&self, name: &str, query: Query) -> Result<Subscription> {
        let group = self.inner.store.group(name).from_beginning().driven();
        group.use_name(self.name(), Selector::new(self, query.clone()).query().clone())?;
        let mut consumer = group.consumer()?;
        consumer.subscribe([self.name()])?;
        Subscription::new(self, query, consumer, Some(name.to_owned()))
    }

    /// Follows the events after a position. `None` begins with the first event, which is what a read model in memory
    /// needs at each start.
    ///
    /// A program can also store the position itself, as its checkpoint. If it stores it together with the results, each
    /// event takes effect exactly once. A position does not show whether the store was restored from a backup since;
    /// [`Events::follow_from`] notices that.
    ///
    /// Thousands of these subscriptions can wait at little cost, if each alternative of their queries has a stream or a
    /// tag: an append wakes only those of its streams and first tags. It wakes all of them in a read-only store, and
    /// those whose [`Subscription::progress`] was taken. An event that no registered type has encoded wakes all with a
    /// tag, if such a type gives tags.
    ///
    /// ```
    /// use std::time::Duration;
    /// use logstead::Store;
    /// use logstead::events::{Event, Events, Expected, Query};
    ///
    /// let events = Events::open(&Store::in_memory()?, "bank")?;
    /// for amount in ["50", "20"] {
    ///     events.append("account-1", Expected::Any, [Event::new("deposited", amount)])?;
    /// }
    /// // In a real program, both are in one row or file that is replaced as a whole.
    /// let mut total = 50;
    /// let mut seen = Some(0);
    /// let mut deposits = events.follow(Query::all(), seen)?;
    /// while let Some(event) = deposits.next_within(Duration::ZERO)? {
    ///     total += String::from_utf8_lossy(event.data()).parse::<u64>().unwrap();
    ///     seen = Some(event.position());
    /// }
    /// assert_eq!((total, seen), (70, Some(1)));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Store::consumer`](crate::Store::consumer). If `after` is beyond the last event, reading
    /// returns [`ErrorKind::OffsetOutOfRange`]: the store was restored or has lost events, so discard the results and
    /// follow from `None`.
    pub fn follow(&self, query: Query, after: impl Into<Option<Offset>>) -> Result<Subscription> {
        // Do not reset a position that does not exist. It means that the caller's results do not belong to this event
        // store.
        let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None);
        let mut consumer = self.inner.store.consumer_with(config)?;
        consumer.assign([(self.name(), 0)])?;
        consumer.seek(self.name(), 0, first_after(after))?;
        Subscription::new(self, query, consumer, None)
    }

    /// Follows the events after a bookmark like [`Events::follow`], if the event store still has the event of the
    /// bookmark. `None` begins with the first event. See [`Bookmark`].
    ///
    /// ```
    /// # use logstead::events::Events;
    /// # use logstead::Store;
    /// use logstead::events::{Event, Query};
    ///
    /// # let events = Events::open(&Store::in_memory()?, "shop")?;
    /// events.append("order-1", 0, [Event::new("placed", "2 apples"), Event::new("paid", "")])?;
    /// let bookmark = events.get(0)?.unwrap().bookmark();
    ///
    /// let mut subscription = events.follow_from(Query::all(), bookmark)?;
    /// assert_eq!(subscription.next().unwrap()?.kind(), "paid");
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownBookmark`] if the event is lost, and the errors of [`Events::get`] and
    /// [`Events::follow`].
    pub fn follow_from(&self, query: Query, after: impl Into<Option<Bookmark>>) -> Result<Subscription> {
        let after = after.into();
        if let Some(after) = after {
            after.check(self)?;
        }
        self.follow(query, after.map(|after| after.position()))
    }

    /// Returns the checkpoint of a subscription with a name: it has handled all events up to this position.
    /// Returns `None` if it begins with the first event.
    ///
    /// # Errors
    /// Returns the errors of [`Group::committed`](crate::Group::committed).
    #[doc(alias = "checkpoint")]
    pub fn subscription_position(&self, name: &str) -> Result<Option<Offset>> {
        let stored = self.inner.store.group(name).committed()?;
        let committed = stored
            .into_iter()
            .find(|(at, _)| *at.topic == *self.name())
            .map(|(_, committed)| committed.offset);
        // The group stores the offset of the next event to read.
        Ok(committed.filter(|next| *next > 0).map(|next| next - 1))
    }

    /// Makes the next subscription with this name continue after a position, or with `None` at the first event. When
    /// this returns, the position is durable.
    ///
    /// A [concurrent](super::ProcessManager::concurrent) process manager can have handled events after its position.
    /// If the position moves forward, these stay handled. Otherwise the manager gets them again.
    ///
    /// `logstead reset` moves the position from a shell. For a process manager it needs `--topic`, or it skips
    /// deadlines too.
    ///
    /// # Errors
    /// Returns the errors of [`Group::commit_offsets`](crate::Group::commit_offsets). It refuses a position after the
    /// last event, and any position while a subscription with this name is reading.
    pub fn set_subscription_position(&self, name: &str, after: impl Into<Option<Offset>>) -> Result<()> {
        let group = self.inner.store.group(name).driven();
        let partition = TopicPartition::new(self.name(), 0);
        let offsets = group.after_reset([(&partition, first_after(after))].into_iter());
        group.commit_offsets(offsets.into_iter().map(|offset| (self.name(), 0, offset)))
    }
}

impl Subscription {
    fn new(events: &Events, query: Query, consumer: Consumer, name: Option<String>) -> Result<Subscription> {
        let consumer = DrivenConsumer::new(consumer);
        let EventsInner { feeds, partition, topic, .. } = &*events.inner;
        // A group's position must move past the events of others too. A read-only store learns nothing from appends.
        let feed = if name.is_none() && !topic.is_read_only() {
            topic.check_process()?;
            partition.add_listener(feeds)?;
            feeds.add(&query, &consumer)
        } else {
            None
        };
        Ok(Subscription {
            events: events.clone(),
            selector: Selector::new(events, query),
            consumer,
            feed,
            name,
            ready: VecDeque::new(),
            read_to: None,
            handled: None,
            committed: None,
            committed_at: events.now(),
            producer: None,
            must_seek: false,
            watch: ErasureWatch::new(events)?,
            progress: ProgressGuard(Progress::default(), Process::current()),
        })
    }

    /// Returns the next event, and marks the previous one as handled. Waits up to `timeout` for it. Returns `None` if
    /// there is none in this time, or if the [`Waker`] was used.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::poll`](crate::Consumer::poll) and
    /// [`Consumer::commit_async`](crate::Consumer::commit_async). The next call tries again.
    pub fn next_within(&mut self, timeout: Duration) -> Result<Option<RecordedEvent>> {
        self.begin_next()?;
        if self.is_woken() {
            return Ok(None);
        }
        if self.ready.is_empty() {
            self.wait_for_events(timeout)?;
        }
        Ok(self.ready.pop_front())
    }

    /// Polls until `ready` has an event, the time is over, or the [`Waker`] is used.
    fn wait_for_events(&mut self, timeout: Duration) -> Result<()> {
        // A timeout that is too long for an `Instant` has no deadline.
        let deadline = Instant::now().checked_add(timeout);
        // The first poll does not block. It steps over records that do not match, so that `Progress` is up to date
        // before a later poll blocks.
        let mut poll_timeout = Duration::ZERO;
        while self.ready.is_empty() {
            self.store_position()?;
            let has_records = match self.consumer.poll(poll_timeout) {
                Err(error) if matches!(error.kind(), ErrorKind::Woken) => break,
                polled => self.take_polled(polled?)?,
            };
            poll_timeout =
                deadline.map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()));
            if !has_records && poll_timeout.is_zero() {
                break;
            }
        }
        Ok(())
    }

    /// Calls `handler` with the next event and a transaction, and commits the transaction together with the position
    /// after the event. So the records and [timers](crate::timers) of the transaction exist exactly once for each
    /// event.
    ///
    /// Waits up to `timeout` for the event. Returns `false` if there is none in this time, or if the [`Waker`] was
    /// used.
    ///
    /// ```
    /// use std::time::Duration;
    /// use logstead::events::{Event, Events, Query};
    /// use logstead::{Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// store.create_topic("emails", TopicConfig::default())?;
    /// let events = Events::open(&store, "shop")?;
    /// events.append("order-1", 0, [Event::new("placed", "2 apples")])?;
    ///
    /// let mut orders = events.subscribe("emails", Query::kinds(["placed"]))?;
    /// while orders.next_transactional(Duration::ZERO, |order, txn| {
    ///     txn.send(Record::to("emails").key(order.stream()).value("Thank you")).map(drop)
    /// })? {}
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the error of `handler`, the errors of [`Subscription::next_within`] and [`Transaction::commit`], and
    /// [`ErrorKind::NoGroup`] if the subscription has no name. The next call gets the same event again, unless its
    /// transaction was committed. To skip the event, take it with [`Subscription::next_within`].
    pub fn next_transactional<E: From<Error>>(
        &mut self,
        timeout: Duration,
        handler: impl FnOnce(&RecordedEvent, &Transaction) -> Result<(), E>,
    ) -> Result<bool, E> {
        let handled = self.next_batch_transactional(1, timeout, |events, txn| handler(&events[0], txn));
        handled.map(|count| count > 0)
    }

    /// Like [`Subscription::next_transactional`], with up to `max` events in one transaction. This is the fast way
    /// through a backlog, because each transaction waits for syncs. It waits only for the first event.
    ///
    /// Returns the number of events. It is 0 if there was none in time, or if the [`Waker`] was used.
    ///
    /// # Errors
    /// Returns the errors of [`Subscription::next_transactional`]. After an error of `handler`, none of the events is
    /// handled.
    pub fn next_batch_transactional<E: From<Error>>(
        &mut self,
        max: usize,
        timeout: Duration,
        handler: impl FnOnce(&[RecordedEvent], &Transaction) -> Result<(), E>,
    ) -> Result<usize, E> {
        self.check_named()?;
        let Some(first) = self.next_within(timeout)? else { return Ok(0) };
        let (txn, count) = self.fill_transaction(first, max, handler)?;
        txn.commit()?;
        self.end_transaction(count);
        Ok(count)
    }

    fn check_named(&self) -> Result<()> {
        if self.name.is_some() { Ok(()) } else { Err(ErrorKind::NoGroup.into()) }
    }

    /// Begins a transaction, calls `handler` with up to `max` events from `first` on, and adds the position after them
    /// to the transaction. Returns the uncommitted transaction and the number of events.
    fn fill_transaction<E: From<Error>>(
        &mut self,
        first: RecordedEvent,
        max: usize,
        handler: impl FnOnce(&[RecordedEvent], &Transaction) -> Result<(), E>,
    ) -> Result<(Transaction, usize), E> {
        // The events stay in `ready` until their transaction is committed, so they are returned again after a failure.
        self.ready.push_front(first);
        let txn = self.begin_transaction()?;
        let count = self.ready.len().min(max.max(1));
        handler(&self.ready.make_contiguous()[..count], &txn)?;
        let member = self.consumer.group_metadata()?;
        let next_position = self.ready[count - 1].position() + 1;
        // Until `end_transaction` confirms the commit, it is unknown whether the new position takes effect. If that
        // call never comes, `must_seek` makes the next read continue at the group's committed offset. Without
        // `handled`, no position is stored meanwhile.
        self.must_seek = true;
        self.handled = None;
        txn.commit_offsets_of(&member, [(self.events.name(), 0, next_position)])?;
        Ok((txn, count))
    }

    /// Marks the first `count` buffered events as handled, after their transaction has committed.
    fn end_transaction(&mut self, count: usize) {
        let next = self.ready.drain(..count).next_back().map(|last| last.position() + 1);
        self.must_seek = false;
        self.mark_handled();
        self.committed = next;
        self.committed_at = self.events.now();
    }

    /// Consumes a pending wake-up if events are still buffered. With an empty buffer the next poll consumes it.
    fn is_woken(&self) -> bool {
        !self.ready.is_empty() && self.consumer.take_wake()
    }

    fn begin_transaction(&mut self) -> Result<Transaction> {
        let producer = match self.producer.take() {
            Some(producer) => producer,
            None => self.events.inner.store.producer_with(ProducerConfig::default().driven())?,
        };
        self.producer.insert(producer).begin()
    }

    /// Prepares for returning the next event: resolves a transaction in doubt, discards outdated buffered events, marks
    /// the previous event as handled, and stores the position if that is due.
    fn begin_next(&mut self) -> Result<()> {
        // The group's committed offset shows whether a transaction in doubt has taken effect, so continue there.
        if self.must_seek {
            self.consumer.seek_to_committed()?;
            self.ready.clear();
            self.read_to = None;
            self.must_seek = false;
        }
        if let Some(truncation) = self.consumer.new_truncation() {
            self.forget_dropped(&truncation);
            // A search in the index may have moved the consumer during the recovery.
            if let Some(read_to) = self.read_to {
                self.consumer.seek(self.events.name(), 0, read_to)?;
            }
        }
        self.discard_outdated()?;
        self.mark_handled();
        let is_due = self.name.is_some() && self.events.now() >= self.committed_at + STORE_INTERVAL;
        if is_due { self.store_position() } else { Ok(()) }
    }

    /// Takes the result of a poll, and returns whether the next poll can have more at once.
    fn take_polled(&mut self, polled: Polled) -> Result<bool> {
        match polled {
            Polled::Records(records) => {
                let has_records = !records.is_empty();
                self.buffer_matching(records).map(|()| has_records)
            }
            Polled::Truncated(truncation) => {
                self.forget_dropped(&truncation);
                Ok(true)
            }
        }
    }

    /// Forgets the events and the positions that a recovery has dropped.
    fn forget_dropped(&mut self, truncation: &Truncation) {
        self.consumer.acknowledge(truncation);
        for &(_, end) in &truncation.ends {
            self.ready.retain(|event| event.position() < end);
            for position in [&mut self.read_to, &mut self.handled, &mut self.committed] {
                *position = position.map(|position| position.min(end));
            }
            self.progress.0.move_back_to(end);
        }
    }

    /// Discards the events that were read ahead, if some of them may since have been erased or have lost their
    /// encryption key.
    fn discard_outdated(&mut self) -> Result<()> {
        let keyring = self.events.inner.store.keyring();
        // `watch` reports each erasure in the event store once.
        let has_erased = self.watch.has_erased()?;
        match self.ready.front() {
            // An event was erased or an encryption key was deleted, so read again from the first buffered event. An
            // event store has only partition 0.
            Some(first_buffered) if has_erased || first_buffered.record.may_be_forgotten(keyring)? => {
                let position = first_buffered.position();
                // If the seek fails, rewind the watch so that the next call detects the erasure again.
                self.consumer.seek(self.events.name(), 0, position).inspect_err(|_| self.watch.rewind())?;
                self.read_to = Some(position);
                self.ready.clear();
            }
            // No event is buffered here, but the consumer may have fetched records ahead.
            None if has_erased => self.consumer.discard_fetched(),
            _ => {}
        }
        Ok(())
    }

    /// Adds the matching events of a poll to `ready`. If few records match, continues through the backlog with the
    /// index.
    fn buffer_matching(&mut self, records: Records) -> Result<()> {
        // Fail if the topic was deleted. The group would continue with a new topic of the same name, whose positions
        // restart.
        self.events.inner.topic.check_not_deleted()?;
        // An event store has only partition 0.
        let read_to = self.consumer.position(self.events.name(), 0).ok();
        // The selector picks up newly registered event types. It fails if one of them matches an event that was already
        // skipped.
        if let Some(first) = records.iter().next().map(|first| first.offset())
            && let Err(error) = self.selector.begin(&self.events, &(first..read_to.unwrap_or(first)))
        {
            // Seek back, so that the next call does not skip these records.
            self.consumer.seek(self.events.name(), 0, first)?;
            return Err(error);
        }
        self.read_to = read_to;
        let polled = records.len();
        // If a recovery has followed the poll, the consumer has moved back to the first dropped record.
        let is_dropped = |position| read_to.is_some_and(|read_to| position >= read_to);
        for record in records.into_shared() {
            self.ready.push_back(RecordedEvent::unparsed(record));
            let is_wanted = self.ready.back_mut().is_some_and(|event| {
                event.parse().is_some() && !is_dropped(event.position()) && event.choose(&self.selector)
            });
            if !is_wanted {
                self.ready.pop_back();
            }
        }
        let are_matches_sparse = self.ready.len() * SPARSE_RATIO < polled;
        if self.feed.is_some() {
            let is_busy = polled > 0 && !are_matches_sparse;
            self.consumer.limit_fetches(if is_busy { usize::MAX } else { SPARSE_FETCH_BYTES });
        }
        if let Some(from) = read_to
            && are_matches_sparse
        {
            // Ignore an error, and fall back to polling. If it concerns the log and not just the index, a poll returns
            // it at its position.
            let _ = self.search_backlog(from);
        }
        // Advance the handled position over the records that did not match, up to the first buffered event.
        self.mark_handled();
        Ok(())
    }

    /// If the backlog from `from` on is large, buffers its next matching events from the index, and seeks the consumer
    /// past the searched range.
    fn search_backlog(&mut self, from: Offset) -> Result<()> {
        let Some((candidates, end)) = search_candidates(&self.events, &self.selector, from)? else {
            return Ok(());
        };
        let searched_with = self.selector.clone();
        // Pick up the event types that were registered meanwhile.
        self.selector.begin(&self.events, &(from..end))?;
        // With such a type, the search may have missed events.
        if self.selector.has_types_of(&searched_with) {
            self.consumer.seek(self.events.name(), 0, end)?;
            self.read_to = Some(end);
            self.ready.extend(candidates.into_iter().filter_map(|event| event.chosen(&self.selector)));
        }
        Ok(())
    }

    /// Stores that all events that were returned are handled, including the last one. After this, not even a power loss
    /// makes the subscription return them again. Does nothing if the subscription has no name, or while it still waits
    /// to take over the position from another subscription of the same name.
    ///
    /// ```
    /// # use logstead::events::{Event, Events};
    /// # use logstead::Store;
    /// use logstead::events::Query;
    ///
    /// # let events = Events::open(&Store::in_memory()?, "shop")?;
    /// # events.append("order-1", 0, [Event::new("placed", "2 apples")])?;
    /// let mut subscription = events.subscribe("emails", Query::all())?;
    /// let event = subscription.next().unwrap()?;
    /// // Send the email, and then:
    /// subscription.commit()?;
    /// assert_eq!(events.subscription_position("emails")?, Some(event.position()));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::commit`](crate::Consumer::commit).
    pub fn commit(&mut self) -> Result<()> {
        self.mark_handled();
        if self.name.is_some()
            && let Some(handled) = self.handled
        {
            // An event store has only partition 0.
            self.consumer.commit_offsets([(self.events.name(), 0, handled)])?;
            self.committed = self.handled;
        }
        Ok(())
    }

    /// Returns a handle that tells other threads which events were handled.
    pub fn progress(&self) -> Progress {
        // The progress includes the events that do not match.
        if let Some(feed) = &self.feed {
            feed.keep_due();
        }
        self.progress.0.clone()
    }

    /// Returns a handle with which another thread ends the current wait, or the next one.
    pub fn waker(&self) -> Waker {
        self.consumer.waker()
    }

    /// Advances `handled` to the first buffered event, or to the end of what was read, and publishes it to
    /// [`Progress`]. Does nothing while a transaction is in doubt.
    fn mark_handled(&mut self) {
        if self.must_seek {
            return;
        }
        self.handled = self.ready.front().map(RecordedEvent::position).or(self.read_to);
        if let Some(handled) = self.handled {
            self.progress.0.advance_to(handled);
        }
    }

    fn report_position(&self, stored: &Result<()>) {
        if let Some(name) = &self.name {
            self.events.report(format_args!("position of {name}"), stored);
        }
    }

    /// Commits the position if it has changed, without waiting for a sync. The commit survives a kill of the process.
    fn store_position(&mut self) -> Result<()> {
        if self.name.is_none() || self.committed == self.handled {
            return Ok(());
        }
        let Some(handled) = self.handled else { return Ok(()) };
        match self.consumer.commit_offsets_async([(self.events.name(), 0, handled)]) {
            // Another subscription owns the partition now, and continues at the last stored position.
            Err(error) if matches!(error.kind(), ErrorKind::NotOwner { .. }) => {}
            stored => stored?,
        }
        // Reporting success clears an earlier failure.
        self.report_position(&Ok(()));
        self.committed = self.handled;
        self.committed_at = self.events.now();
        Ok(())
    }
}

impl Iterator for Subscription {
    type Item = Result<RecordedEvent>;

    /// Waits for the next event. Returns `None` if the [`Waker`] was used or the store is closed.
    fn next(&mut self) -> Option<Result<RecordedEvent>> {
        match self.next_within(Duration::MAX) {
            Err(error) if matches!(error.kind(), ErrorKind::Closed) => None,
            next => next.transpose(),
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // If this fails, some events are returned again.
        let stored = self.store_position();
        self.report_position(&stored);
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("query", self.selector.query())
            .field("handled", &self.handled)
            .finish()
    }
}
