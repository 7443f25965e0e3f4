//! The threads that have sent records to a queue since their last flush.
//!
//! Threads that share a producer fill the same batches. So the flush of one thread must not take away an error that
//! concerns the records of another.

use std::sync::{Arc, Weak};

use crate::error::Error;
use crate::sync::thread_local;

thread_local! {
    /// Its address identifies the thread, and it is dropped when the thread ends.
    static THREAD: Arc<()> = Arc::new(());
}

#[derive(Debug, Default)]
pub(super) struct Senders(Vec<Sender>);

#[derive(Debug)]
struct Sender {
    thread: Weak<()>,
    /// The first error that the flush of another thread has returned.
    error: Option<Error>,
}

impl Senders {
    #[inline]
    fn index_of(&self, thread: &Arc<()>) -> Option<usize> {
        self.0.iter().position(|sender| sender.thread.as_ptr() == Arc::as_ptr(thread))
    }

    #[inline]
    pub(super) fn add_current(&mut self) {
        // This fails only while the thread ends.
        let _ = THREAD.try_with(|thread| {
            if self.index_of(thread).is_none() {
                self.0.retain(|sender| sender.thread.strong_count() > 0);
                self.0.push(Sender { thread: Arc::downgrade(thread), error: None });
            }
        });
    }

    /// Removes the current thread, and returns the error that was kept for it.
    pub(super) fn remove_current(&mut self) -> Option<Error> {
        let index = THREAD.try_with(|thread| self.index_of(thread)).ok()??;
        self.0.swap_remove(index).error
    }

    /// Keeps an error for the next flush of each thread.
    pub(super) fn keep_for_each(&mut self, error: &Error) {
        for sender in &mut self.0 {
            sender.error.get_or_insert_with(|| error.clone());
        }
    }

    pub(super) fn has_error(&self) -> bool {
        self.0.iter().any(|sender| sender.error.is_some() && sender.thread.strong_count() > 0)
    }
}
