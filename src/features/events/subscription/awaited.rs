//! A subscription for an async task.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use super::{Progress, Subscription};
use crate::base::types::TopicRole;
#[cfg(doc)]
use crate::features::events::Events;
use crate::features::events::RecordedEvent;
use crate::reading::Waker;
use crate::{Error, ErrorKind, Result, Transaction};

/// After this many consecutive events, an async subscription yields to the other tasks of its thread.
const EVENTS_PER_YIELD: u32 = 32;

impl Subscription {
    /// Returns the subscription in the form that async code awaits.
    ///
    /// ```
    /// # use logstead::events::{Event, Events};
    /// # use logstead::Store;
    /// use logstead::events::Query;
    ///
    /// # let events = Events::open(&Store::in_memory()?, "shop")?;
    /// # events.append("order-1", 0, [Event::new("placed", "2 apples")])?;
    /// # tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
    /// let mut subscription = events.subscribe("emails", Query::all())?.into_async();
    /// assert_eq!(subscription.next().await.unwrap()?.kind(), "placed");
    /// # Ok::<(), logstead::Error>(())
    /// # })?;
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn into_async(self) -> AsyncSubscription {
        AsyncSubscription { inner: self, consecutive_events: 0, committing: None }
    }

    /// Returns the next event. If there is none yet, returns `None`, and the task is woken when there may be one.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Result<Option<RecordedEvent>> {
        self.begin_next()?;
        if self.is_woken() {
            return Err(ErrorKind::Woken.into());
        }
        if self.ready.is_empty() {
            self.store_position()?;
            let polled = self.consumer.poll_ready(cx)?;
            let has_records = self.take_polled(polled)?;
            if self.ready.is_empty() && !has_records {
                // `buffer_matching` may have advanced the position. Store it before the task sleeps.
                self.store_position()?;
            } else if self.ready.is_empty() {
                // No polled record has matched. Yield to other tasks, and poll again at once.
                cx.waker().wake_by_ref();
            }
        }
        Ok(self.ready.pop_front())
    }
}

/// A [`Subscription`] for a task of any async runtime, created by [`Subscription::into_async`]. It needs no thread,
/// and lets other tasks run while it works through a backlog. With the feature `futures` it is a
/// `futures_core::Stream`.
///
/// A subscription with a name blocks its thread for a sync when it begins, takes over from another one, or stores the
/// first position of the store.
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
pub struct AsyncSubscription {
    pub(super) inner: Subscription,
    /// How many events were returned since the task last had to wait.
    consecutive_events: u32,
    /// A transaction commit in flight, and the number of its events. It continues if the caller's future is dropped, so
    /// the next call must wait for it.
    committing: Option<(Commit, usize)>,
}

type Commit = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

impl fmt::Debug for AsyncSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AsyncSubscription").field(&self.inner).finish()
    }
}

impl AsyncSubscription {
    /// Waits for the next event, and marks the previous one as handled. Returns `None` if the [`Waker`] was used or the
    /// store is closed. Dropping the future loses no event.
    ///
    /// # Errors
    /// Returns the errors of [`Subscription::next_within`]. The next call tries again.
    pub async fn next(&mut self) -> Option<Result<RecordedEvent>> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Finishes a commit in flight, and then polls for the next event. Yields after [`EVENTS_PER_YIELD`] consecutive
    /// events.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<RecordedEvent>>> {
        let commit_result = ready!(self.poll_commit(cx));
        if self.consecutive_events == EVENTS_PER_YIELD && commit_result.is_ok() {
            self.consecutive_events = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        match commit_result.and_then(|()| self.inner.poll_event(cx)) {
            // No event yet. The inner call has arranged for the task to be woken.
            Ok(None) => {
                self.consecutive_events = 0;
                Poll::Pending
            }
            Err(error) if matches!(error.kind(), ErrorKind::Woken | ErrorKind::Closed) => Poll::Ready(None),
            next => {
                self.consecutive_events = (self.consecutive_events + 1).min(EVENTS_PER_YIELD);
                Poll::Ready(next.transpose())
            }
        }
    }

    /// Completes the commit of a transaction, if one has begun.
    fn poll_commit(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let Some((commit, count)) = &mut self.committing else { return Poll::Ready(Ok(())) };
        let committed = ready!(commit.as_mut().poll(cx));
        let count = *count;
        self.committing = None;
        Poll::Ready(committed.map(|()| self.inner.end_transaction(count)))
    }

    /// Waits for the next event, and handles it like [`Subscription::next_transactional`]. Returns `false` if the
    /// [`Waker`] was used or the store is closed.
    ///
    /// If the future is dropped after `handler` has returned, the commit continues, and the next call waits for it.
    ///
    /// # Errors
    /// Returns the errors of [`Subscription::next_transactional`].
    pub async fn next_transactional<E: From<Error>>(
        &mut self,
        handler: impl FnOnce(&RecordedEvent, &Transaction) -> Result<(), E>,
    ) -> Result<bool, E> {
        let handled = self.next_batch_transactional(1, |events, txn| handler(&events[0], txn)).await;
        handled.map(|count| count > 0)
    }

    /// Like [`AsyncSubscription::next_transactional`], with up to `max` events in one transaction. Returns their
    /// number. If the future is dropped, they take effect together or come again.
    ///
    /// # Errors
    /// Returns the errors of [`Subscription::next_batch_transactional`].
    pub async fn next_batch_transactional<E: From<Error>>(
        &mut self,
        max: usize,
        handler: impl FnOnce(&[RecordedEvent], &Transaction) -> Result<(), E>,
    ) -> Result<usize, E> {
        self.inner.check_named()?;
        let Some(first) = self.next().await.transpose()? else { return Ok(0) };
        let (txn, count) = self.inner.fill_transaction(first, max, handler)?;
        self.committing = Some((Box::pin(txn.commit_async()), count));
        poll_fn(|cx| self.poll_commit(cx)).await?;
        Ok(count)
    }

    /// Stores the position like [`Subscription::commit`]. If the future is dropped after its first poll, the position
    /// is stored nevertheless.
    ///
    /// # Errors
    /// Returns the errors of [`Subscription::commit`].
    pub async fn commit(&mut self) -> Result<()> {
        poll_fn(|cx| self.poll_commit(cx)).await?;
        let subscription = &mut self.inner;
        subscription.mark_handled();
        if subscription.name.is_none() {
            return Ok(());
        }
        let Some(handled) = subscription.handled else { return Ok(()) };
        subscription.consumer.commit_offsets_async([(subscription.events.name(), 0, handled)])?;
        subscription.committed = Some(handled);
        // The offset was written without a sync. Wait until the offsets topic has committed it.
        subscription.events.inner.store.topic(TopicRole::Offsets.text())?.all_committed().await
    }

    /// Returns a handle that tells other threads which events were handled.
    pub fn progress(&self) -> Progress {
        self.inner.progress()
    }

    /// Returns a handle with which another task or thread ends the current wait, or the next one.
    pub fn waker(&self) -> Waker {
        self.inner.waker()
    }
}

/// Each poll marks the event before it as handled. Combinators such as `for_each_concurrent`, `buffered` and
/// `ready_chunks` poll while they still work on earlier events, which a subscription with a name then does not return
/// again after a crash. With them, use [`Events::follow_from`] and store the position yourself.
#[cfg(feature = "futures")]
impl futures_core::Stream for AsyncSubscription {
    type Item = Result<RecordedEvent>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_event(cx)
    }
}
