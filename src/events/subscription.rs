//! Subscriptions: events of the past, and then those of the present.
//!
//! Invariants:
//! - An event counts as handled when the caller asks for the next one. Only handled events are committed, and only
//!   they are reported by [`Progress`].
//! - No event is left out: the consumer reads the log in order, up to the high watermark.
//! - Nothing is committed before the subscription has read its position from the group.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::append::first_after;
use super::read::shared;
use super::{Bookmark, Events, Query, RecordedEvent};
use crate::group::OFFSETS_TOPIC;
use crate::sync::{Arc, Condvar, Mutex, Process};
use crate::{
    AutoOffsetReset, Consumer, ConsumerConfig, Error, ErrorKind, Offset, Producer, ProducerConfig, Records,
    Result, Transaction, Waker,
};

/// How long one poll waits. Between two polls the subscription notices that its group has given it the events.
const POLL: Duration = Duration::from_secs(1);

/// How often the position is stored while the events of one poll are handled.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the events that a query means: first those that exist, then new ones as they are committed. Created by
/// [`Events::subscribe`] and [`Events::follow`].
///
/// As an iterator it waits for events. It ends when its [`Waker`] is used or the store is closed. Asking for the next
/// event says that the previous one is handled. Async code uses [`Subscription::into_async`].
pub struct Subscription {
    events: Events,
    query: Query,
    progress: ProgressGuard,
    consumer: Consumer,
    /// Whether a group keeps the position.
    is_named: bool,
    /// Events that were read and not returned yet.
    ready: VecDeque<RecordedEvent>,
    /// The position after everything that was read. `None` until the group has given the events to this subscription.
    read_to: Option<Offset>,
    /// Everything before this position was handled or left out.
    handled: Option<Offset>,
    /// The position that this subscription has stored last.
    committed: Option<Offset>,
    /// When that was, on the store's clock.
    committed_at: Duration,
    /// Begins the transactions of [`Subscription::next_transactional`].
    producer: Option<Producer>,
    /// A commit of a transaction has failed, so only the group knows where to continue.
    must_seek: bool,
}

impl Events {
    /// The monotonic time of the store's clock.
    pub(super) fn now(&self) -> Duration {
        self.inner.topic.inner.env.clock.monotonic()
    }

    /// Follows events under a name. The store remembers the position for this name, so a program that starts again
    /// continues there. A new name begins with the first event.
    ///
    /// After a crash, the last events are returned again: each event is handled at least once. The position is stored
    /// whenever a batch of events is handled, at least once a second between two events, and by
    /// [`Subscription::commit`]. It never expires, and an event may take any time. If several subscriptions have
    /// the same name, one of them gets all events, and another one takes over when it is dropped. The name is that
    /// of a consumer group, which [`Store::group`](crate::Store::group) shows.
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
    /// Returns the errors of [`Group::consumer`](crate::Group::consumer).
    pub fn subscribe(&self, name: &str, query: Query) -> Result<Subscription> {
        let mut consumer = self.inner.store.group(name).from_beginning().driven().consumer()?;
        consumer.subscribe([self.name()])?;
        Ok(Subscription::new(self, query, consumer, true))
    }

    /// Follows the events after a position, for a program that stores the position itself. If it stores it together
    /// with the results, each event takes effect exactly once. `None` begins with the first event. A position does not
    /// show whether the store was restored from a backup since; [`Events::follow_from`] notices that.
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
    /// let (mut total, mut seen) = (50, Some(0));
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
    /// Returns the errors of [`Store::consumer`](crate::Store::consumer).
    pub fn follow(&self, query: Query, after: impl Into<Option<Offset>>) -> Result<Subscription> {
        // A position that does not exist is an error. The results do not belong to this event store then.
        let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None);
        let mut consumer = self.inner.store.consumer_with(config)?;
        consumer.assign([(self.name(), 0)])?;
        consumer.seek(self.name(), 0, first_after(after))?;
        Ok(Subscription::new(self, query, consumer, false))
    }

    /// Follows the events after a bookmark like [`Events::follow`], if the event store still has the event of the
    /// bookmark. `None` begins with the first event. See [`Bookmark`].
    ///
    /// # Errors
    /// Returns [`ErrorKind::UnknownBookmark`] if the event is lost, and the errors of [`Events::get`] and
    /// [`Events::follow`].
    pub fn follow_from(&self, query: Query, after: impl Into<Option<Bookmark>>) -> Result<Subscription> {
        let after = after.into();
        after.map_or(Ok(()), |after| after.check(self))?;
        self.follow(query, after.map(|after| after.position()))
    }

    /// Returns the stored position of a subscription with a name: it has handled all events up to this position.
    /// Returns `None` if it begins with the first event.
    ///
    /// # Errors
    /// Returns the errors of [`Group::committed`](crate::Group::committed).
    pub fn subscription_position(&self, name: &str) -> Result<Option<Offset>> {
        let stored = self.inner.store.group(name).committed()?;
        let next = stored.into_iter().find(|(at, _)| *at.topic == *self.name()).map(|(_, next)| next.offset);
        Ok(next.filter(|next| *next > 0).map(|next| next - 1))
    }

    /// Makes the next subscription with this name continue after a position, or with `None` at the first event. When
    /// this returns, the position is durable.
    ///
    /// # Errors
    /// Returns the errors of [`Group::commit_offsets`](crate::Group::commit_offsets). It refuses a position after the
    /// last event, and any position while a subscription with this name is reading.
    pub fn set_subscription_position(&self, name: &str, after: impl Into<Option<Offset>>) -> Result<()> {
        self.inner.store.group(name).driven().commit_offsets([(self.name(), 0, first_after(after))])
    }
}

impl Subscription {
    fn new(events: &Events, query: Query, consumer: Consumer, is_named: bool) -> Subscription {
        Subscription {
            events: events.clone(),
            query,
            consumer,
            is_named,
            ready: VecDeque::new(),
            read_to: None,
            handled: None,
            committed: None,
            committed_at: events.now(),
            producer: None,
            must_seek: false,
            progress: ProgressGuard(Progress::default(), Process::current()),
        }
    }

    /// Returns the next event, and marks the previous one as handled. Waits up to `timeout` for it. Returns `None` if
    /// there is none in this time, or if the [`Waker`] was used.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::poll`](crate::Consumer::poll) and
    /// [`Consumer::commit_async`](crate::Consumer::commit_async). The next call tries again.
    pub fn next_within(&mut self, timeout: Duration) -> Result<Option<RecordedEvent>> {
        let deadline = Instant::now().checked_add(timeout);
        self.begin_next()?;
        // The first poll does not wait, so that the progress is right while the others do.
        let mut wait = Duration::ZERO;
        while self.ready.is_empty() {
            self.store_position()?;
            let records = match self.consumer.poll(wait) {
                Err(error) if matches!(error.kind(), ErrorKind::Woken) => return Ok(None),
                records => records?,
            };
            self.take_in(&records);
            wait = deadline.map_or(POLL, |end| end.saturating_duration_since(Instant::now())).min(POLL);
            if records.is_empty() && wait.is_zero() {
                return Ok(None);
            }
        }
        Ok(self.ready.pop_front())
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
    /// store.create_topic("emails", TopicConfig::keep_all())?;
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
        if !self.is_named {
            return Err(Error::from(ErrorKind::NoGroup).into());
        }
        let Some(event) = self.next_within(timeout)? else { return Ok(false) };
        // The event counts as not returned until its transaction is committed.
        self.ready.push_front(event.clone());
        let txn = self.begin_transaction()?;
        handler(&event, &txn)?;
        let (member, next) = (self.consumer.group_metadata()?, event.position() + 1);
        (self.must_seek, self.handled) = (true, None);
        txn.commit_offsets_of(&member, [(self.events.name(), 0, next)])?;
        txn.commit()?;
        self.must_seek = false;
        self.ready.pop_front();
        self.mark_handled();
        (self.committed, self.committed_at) = (Some(next), self.events.now());
        Ok(true)
    }

    fn begin_transaction(&mut self) -> Result<Transaction> {
        let producer = match self.producer.take() {
            Some(producer) => producer,
            None => self.events.inner.store.producer_with(ProducerConfig::default().driven())?,
        };
        self.producer.insert(producer).begin()
    }

    /// Returns the subscription in the form that async code awaits.
    pub fn into_async(self) -> AsyncSubscription {
        AsyncSubscription(self)
    }

    /// Marks the previous event as handled, and stores the position if that is due.
    fn begin_next(&mut self) -> Result<()> {
        if self.must_seek {
            self.consumer.seek_to_committed()?;
            self.ready.clear();
            (self.read_to, self.must_seek) = (None, false);
        }
        self.mark_handled();
        let is_due = self.is_named && self.events.now() >= self.committed_at + STORE_INTERVAL;
        if is_due { self.store_position() } else { Ok(()) }
    }

    /// Keeps the events of a poll that the query means.
    fn take_in(&mut self, records: &Records) {
        self.read_to = self.consumer.position(self.events.name(), 0).ok();
        let events = shared(records).filter_map(RecordedEvent::new);
        self.ready.extend(events.filter(|event| self.query.matches(event)));
        self.mark_handled();
    }

    /// Returns the next event, or wakes the task when there may be one.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Result<Option<RecordedEvent>> {
        self.begin_next()?;
        if self.ready.is_empty() {
            self.store_position()?;
            let records = match self.consumer.poll_ready(cx) {
                Poll::Ready(records) => records?,
                Poll::Pending => Records::default(),
            };
            self.take_in(&records);
            if self.ready.is_empty() && records.is_empty() {
                self.store_position()?;
            } else if self.ready.is_empty() {
                // Other tasks can run while many events are left out.
                cx.waker().wake_by_ref();
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Stores that all events that were returned are handled, including the last one. After this, not even a power
    /// cut makes the subscription return them again. Does nothing if the subscription has no name, or if it
    /// has not taken over from another one of the same name.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::commit`](crate::Consumer::commit).
    pub fn commit(&mut self) -> Result<()> {
        self.mark_handled();
        if let Some(handled) = self.handled.filter(|_| self.is_named) {
            self.consumer.commit_offsets([(self.events.name(), 0, handled)])?;
            self.committed = self.handled;
        }
        Ok(())
    }

    /// Returns a handle that tells other threads which events were handled.
    pub fn progress(&self) -> Progress {
        self.progress.0.clone()
    }

    /// Returns a handle with which another thread ends the current wait, or the next one.
    pub fn waker(&self) -> Waker {
        self.consumer.waker()
    }

    /// Everything that was returned is handled, and so is what was left out.
    fn mark_handled(&mut self) {
        if self.must_seek {
            return;
        }
        self.handled = self.ready.front().map(RecordedEvent::position).or(self.read_to);
        if let Some(handled) = self.handled {
            self.progress.0.reach(handled);
        }
    }

    /// Commits the position, if it has changed. A process that is killed later continues there.
    fn store_position(&mut self) -> Result<()> {
        let is_new = self.is_named && self.committed != self.handled;
        let Some(handled) = self.handled.filter(|_| is_new) else { return Ok(()) };
        match self.consumer.commit_offsets_async([(self.events.name(), 0, handled)]) {
            // Another subscription has these events now. It continues at the last position that was stored.
            Err(error) if matches!(error.kind(), ErrorKind::NotOwner { .. }) => {}
            stored => stored?,
        }
        (self.committed, self.committed_at) = (self.handled, self.events.now());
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
        let _ = self.store_position();
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("query", &self.query).field("handled", &self.handled).finish()
    }
}

/// A [`Subscription`] for a task of any async runtime, created by [`Subscription::into_async`]. It needs no thread.
/// With the feature `futures` it is a `futures_core::Stream`.
///
/// ```
/// use logstead::events::{Events, Query};
///
/// async fn print_orders(events: &Events) -> logstead::Result<()> {
///     let mut feed = events.follow(Query::stream_prefix("order-"), None)?.into_async();
///     while let Some(event) = feed.next().await {
///         println!("{}", event?.kind());
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct AsyncSubscription(Subscription);

impl AsyncSubscription {
    /// Waits for the next event, and marks the previous one as handled. Returns `None` if the [`Waker`] was used or the
    /// store is closed. Dropping the future loses no event.
    ///
    /// # Errors
    /// Returns the errors of [`Subscription::next_within`]. The next call tries again.
    pub async fn next(&mut self) -> Option<Result<RecordedEvent>> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<RecordedEvent>>> {
        match self.0.poll_event(cx) {
            Ok(None) => Poll::Pending,
            Err(error) if matches!(error.kind(), ErrorKind::Woken | ErrorKind::Closed) => Poll::Ready(None),
            next => Poll::Ready(next.transpose()),
        }
    }

    /// Stores the position like [`Subscription::commit`]. If the future is dropped after its first poll, the position
    /// is stored nevertheless.
    ///
    /// # Errors
    /// Returns the errors of [`Subscription::commit`].
    pub async fn commit(&mut self) -> Result<()> {
        let subscription = &mut self.0;
        subscription.mark_handled();
        let Some(handled) = subscription.handled.filter(|_| subscription.is_named) else { return Ok(()) };
        subscription.consumer.commit_offsets_async([(subscription.events.name(), 0, handled)])?;
        subscription.committed = Some(handled);
        let logs = subscription.events.inner.store.topic(OFFSETS_TOPIC)?.inner.opened_logs();
        for (_, log) in logs {
            log.committed(log.log_end()).await?;
        }
        Ok(())
    }

    /// Returns a handle that tells other threads which events were handled.
    pub fn progress(&self) -> Progress {
        self.0.progress()
    }

    /// Returns a handle with which another task or thread ends the current wait, or the next one.
    pub fn waker(&self) -> Waker {
        self.0.waker()
    }
}

#[cfg(feature = "futures")]
impl futures_core::Stream for AsyncSubscription {
    type Item = Result<RecordedEvent>;

    fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_event(cx)
    }
}

/// Tells how far a [`Subscription`] is. Cheap to clone, and usable from any thread.
///
/// ```
/// use std::time::Duration;
/// use logstead::Store;
/// use logstead::events::{Event, Events, Query};
///
/// let events = Events::open(&Store::in_memory()?, "shop")?;
/// let mut view = events.subscribe("orders", Query::all())?;
/// let (seen, stop) = (view.progress(), view.waker());
/// let thread = std::thread::spawn(move || view.by_ref().map(Result::unwrap).count());
///
/// // A request that must find its own order in the view.
/// let placed = events.append("order-1", 0, [Event::new("placed", "2 apples")])?;
/// assert!(seen.wait_for(placed.end - 1, Duration::from_secs(10))?);
/// stop.wake();
/// assert_eq!(thread.join().unwrap(), 1);
/// # Ok::<(), logstead::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<ProgressInner>);

#[derive(Debug, Default)]
struct ProgressInner {
    state: Mutex<ProgressState>,
    moved: Condvar,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProgressState {
    /// Everything before this position is handled.
    handled: Offset,
    has_ended: bool,
}

impl Progress {
    /// Returns the position up to which all events are handled, or `None` if there is none.
    pub fn position(&self) -> Option<Offset> {
        self.0.state.lock().handled.checked_sub(1).filter(|position| *position >= 0)
    }

    /// Waits until the subscription has handled all events up to this position that its query means. Returns `false`
    /// if that takes longer than `timeout`.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Closed`] if the subscription was dropped before.
    pub fn wait_for(&self, position: Offset, timeout: Duration) -> Result<bool> {
        let deadline = Instant::now().checked_add(timeout);
        let mut state = self.0.state.lock();
        while state.handled <= position {
            if state.has_ended {
                return Err(ErrorKind::Closed.into());
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(false);
            }
            self.0.moved.wait_until(&mut state, deadline);
        }
        Ok(true)
    }

    fn reach(&self, handled: Offset) {
        let mut state = self.0.state.lock();
        if handled > state.handled {
            state.handled = handled;
            self.0.moved.notify_all();
        }
    }
}

/// Ends the waits for a subscription when it is dropped, even if storing its position panics.
struct ProgressGuard(Progress, Process);

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        let ProgressGuard(Progress(inner), process) = self;
        if process.is_current() {
            inner.state.lock().has_ended = true;
            inner.moved.notify_all();
        }
    }
}
