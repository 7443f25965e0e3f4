//! The threads and the clones of a producer that have sent records since their last flush.
//!
//! All of them fill the same batches. So the flush of one must not take away an error that concerns the records of
//! another. Threads that share one clone are told apart by their thread, and async tasks by their clones.

use std::sync::{Arc, Weak};

use crate::base::error::Error;
use crate::base::sync::{AtomicU64, Mutex, Ordering, thread_local};

thread_local! {
    /// Its address identifies the thread, and it is dropped when the thread ends.
    static THREAD: Arc<()> = Arc::new(());
}

/// The errors that flushes have returned.
#[derive(Debug, Default)]
pub(super) struct TakenErrors {
    count: AtomicU64,
    last: Mutex<Option<Error>>,
}

/// Zero if this clone of the producer has sent nothing since its last flush. Otherwise one more than the count of
/// [`TakenErrors`] at its first send since then.
#[derive(Debug, Default)]
pub(super) struct FirstSend(AtomicU64);

impl Clone for FirstSend {
    fn clone(&self) -> Self {
        FirstSend::default()
    }
}

impl TakenErrors {
    fn add(&self, error: &Error) {
        *self.last.lock() = Some(error.clone());
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    #[inline]
    pub(super) fn note_send(&self, first: &FirstSend) {
        if first.0.load(Ordering::Relaxed) == 0 {
            first.0.store(self.count.load(Ordering::SeqCst) + 1, Ordering::Relaxed);
        }
    }

    /// Ends the flush of a clone and resets its `first`. If any flush has taken an error since the clone's first send,
    /// returns the latest such error.
    pub(super) fn end_flush(&self, first: &FirstSend) -> Option<Error> {
        let count = self.count.load(Ordering::SeqCst);
        let first = first.0.swap(0, Ordering::Relaxed);
        // `first` is at most `count` only if an error was added since the first send.
        if (1..=count).contains(&first) { self.last.lock().clone() } else { None }
    }
}

#[derive(Debug, Default)]
pub(super) struct Senders(Vec<Sender>);

#[derive(Debug)]
struct Sender {
    thread: Weak<()>,
    /// The first error that the flush of another thread has returned.
    error: Option<Error>,
    /// The first error that only the flush or the sync of another thread has returned, for the next sync of this one.
    error_for_sync: Option<Error>,
}

impl Senders {
    #[inline]
    fn index_of(&self, thread: &Arc<()>) -> Option<usize> {
        self.0.iter().position(|sender| sender.thread.as_ptr() == Arc::as_ptr(thread))
    }

    #[inline(always)]
    pub(super) fn add_current(&mut self) {
        // The thread-local is missing only while the thread ends.
        let _ = THREAD.try_with(|thread| {
            if self.index_of(thread).is_none() {
                self.add(thread);
            }
        });
    }

    /// Adds a thread, and removes those that have ended.
    #[cold]
    fn add(&mut self, thread: &Arc<()>) {
        self.0.retain(|sender| sender.thread.strong_count() > 0);
        self.0.push(Sender { thread: Arc::downgrade(thread), error: None, error_for_sync: None });
    }

    /// Removes the current thread, and returns the error that was kept for it.
    pub(super) fn remove_current(&mut self) -> Option<Error> {
        let index = THREAD.try_with(|thread| self.index_of(thread)).ok()??;
        self.0.swap_remove(index).error
    }

    /// Keeps an error for the next flush of each thread and clone.
    pub(super) fn keep_for_each(&mut self, error: &Error, taken: &TakenErrors) {
        taken.add(error);
        for sender in &mut self.0 {
            sender.error.get_or_insert_with(|| error.clone());
        }
    }

    pub(super) fn keep_for_syncs(&mut self, error: &Error) {
        for sender in &mut self.0 {
            sender.error_for_sync.get_or_insert_with(|| error.clone());
        }
    }

    pub(super) fn take_for_sync(&mut self) -> Option<Error> {
        let index = THREAD.try_with(|thread| self.index_of(thread)).ok()??;
        self.0[index].error_for_sync.take()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn has_error(&self) -> bool {
        self.0.iter().any(|sender| sender.error.is_some() && sender.thread.strong_count() > 0)
    }
}
