//! Reading from async code.

use std::future::poll_fn;

use super::Consumer;
use crate::base::error::Result;
use crate::client::group::PollEnd;
use crate::log::Records;

impl Consumer {
    /// Waits for the next records without blocking the thread, with any async runtime. The result is never empty. A
    /// future that is dropped has taken no records, so it can be used in `select!` and with a time limit.
    /// [`Consumer::poll_ready`] has the details.
    ///
    /// ```
    /// async fn print_all(mut consumer: logstead::Consumer) -> logstead::Result<()> {
    ///     loop {
    ///         for record in &consumer.recv_async().await? {
    ///             println!("{:?}", record.value());
    ///         }
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::poll`].
    pub async fn recv_async(&mut self) -> Result<Records> {
        let waiting = Waiting(self);
        poll_fn(|cx| waiting.0.poll_ready(cx)).await
    }
}

/// Ends the poll when a `recv_async` future is dropped. A parked member cannot exceed `max.poll.interval.ms`, so
/// without this it would never expire.
struct Waiting<'c>(&'c mut Consumer);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.0.armed && self.0.topics.env.check_process().is_ok() {
            self.0.disarm();
            self.0.end_poll(PollEnd::Returned);
        }
    }
}

/// Each item has the records of one poll, and a commit includes all items that were returned. The stream ends when the
/// [`Waker`](crate::reading::Waker) is used or the store is closed. It repeats an error until its cause is gone.
#[cfg(feature = "futures")]
impl futures_core::Stream for Consumer {
    type Item = Result<Records>;

    fn poll_next(
        self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Self::Item>> {
        use crate::base::error::ErrorKind::{Closed, Woken};
        self.get_mut().poll_ready(cx).map(|polled| match polled {
            Err(error) if matches!(error.kind(), Woken | Closed) => None,
            polled => Some(polled),
        })
    }
}
