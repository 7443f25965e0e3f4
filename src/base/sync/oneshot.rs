//! A value that is set once, and for which one thread or async task waits.

use std::future::poll_fn;
use std::task::Poll;

use super::{Mutex, Notify};

#[derive(Debug)]
pub(crate) struct Oneshot<T> {
    value: Mutex<Option<T>>,
    notify: Notify,
}

impl<T> Default for Oneshot<T> {
    fn default() -> Self {
        Oneshot { value: Mutex::default(), notify: Notify::default() }
    }
}

impl<T> Oneshot<T> {
    /// Stores the value and wakes the receiver. This runs code of an async runtime, so no lock may be held.
    pub(crate) fn set(&self, value: T) {
        *self.value.lock() = Some(value);
        self.notify.notify();
    }

    /// Waits for the value without blocking the thread.
    pub(crate) async fn receive(&self) -> T {
        poll_fn(|cx| {
            // The task is registered first, so that it misses no value.
            self.notify.wake_task(cx.waker());
            self.value.lock().take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Blocks until the value is set. Returns `None` if the time was up first.
    pub(crate) fn receive_until(&self, deadline: std::time::Instant) -> Option<T> {
        self.notify.wait_until(deadline);
        self.value.lock().take()
    }
}
