//! Callbacks for records that are committed, or can no longer be.

use std::collections::VecDeque;

use crate::error::Result;
use crate::log::Log;
use crate::sync::{Arc, AtomicUsize, Mutex, Oneshot, Ordering, callback};
use crate::types::{Durability, Offset};

/// Called once, with no lock held, when its records are committed or can no longer be.
pub(crate) trait Completion: std::fmt::Debug + Send + Sync {
    fn complete(&self, outcome: Result<Durability>);
}

impl Completion for Oneshot<Result<()>> {
    fn complete(&self, outcome: Result<Durability>) {
        self.set(outcome.map(drop));
    }
}

#[derive(Debug, Default)]
pub(super) struct Completions {
    queue: Mutex<CompletionQueue>,
    len: AtomicUsize,
}

#[derive(Debug, Default)]
struct CompletionQueue {
    waiting: VecDeque<(Offset, Arc<dyn Completion>)>,
    /// Whether a thread is calling completions.
    running: bool,
}

impl CompletionQueue {
    /// Removes and returns the first completion, if the outcome for its records is known.
    fn next(&mut self, log: &Log) -> Option<(Arc<dyn Completion>, Result<Durability>)> {
        let &(end, _) = self.waiting.front()?;
        let is_committed = log.high_watermark() >= end;
        let outcome = match log.failure() {
            _ if is_committed => Ok(log.durability(end)),
            Some(failure) => Err(failure.clone()),
            None => return None,
        };
        self.waiting.pop_front().map(|(_, completion)| (completion, outcome))
    }
}

impl Log {
    /// Calls `completion` when everything below `end` is committed or the log has failed. This may be at
    /// once.
    pub(crate) fn when_committed(self: &Arc<Self>, end: Offset, completion: Arc<dyn Completion>) {
        let completions = &self.flush.completions;
        {
            let mut queue = completions.queue.lock();
            queue.waiting.push_back((end, completion));
            completions.len.store(queue.waiting.len(), Ordering::SeqCst);
        }
        self.run_completions();
    }

    /// Waits like [`Log::wait_committed`] without blocking the thread: the maintenance threads sync, also if the
    /// future is dropped.
    #[cfg(feature = "events")]
    pub(crate) async fn committed(self: &Arc<Self>, end: Offset) -> Result<()> {
        if self.high_watermark() >= end {
            return Ok(());
        }
        if self.env.is_read_only() {
            return self.check_writable();
        }
        let outcome = Arc::new(Oneshot::default());
        self.when_committed(end, Arc::clone(&outcome) as Arc<dyn Completion>);
        self.ask_for_sync_once();
        outcome.receive().await
    }

    /// Runs the completions whose outcome is known. If this thread holds a [`callback::DelayedNotifications`], they run
    /// when that is dropped.
    pub(crate) fn run_completions(self: &Arc<Self>) {
        // No completion is missed: the caller has already advanced the high watermark, and a thread that adds a
        // completion reads the high watermark afterwards.
        if self.flush.completions.len.load(Ordering::SeqCst) > 0 {
            callback::notify(Arc::clone(self) as Arc<dyn callback::Listener>);
        }
    }
}

impl callback::Listener for Log {
    /// Calls completions in order, on one thread at a time, including those that are added meanwhile.
    fn notify(&self) {
        let completions = &self.flush.completions;
        let mut queue = completions.queue.lock();
        // Another thread is calling completions, and also runs those that are due now.
        if std::mem::replace(&mut queue.running, true) {
            return;
        }
        // A thread that closes the log waits until this one is done.
        let _busy = callback::Busy::begin();
        // The high watermark is compared with the queue locked. A thread that advances it after the last comparison
        // therefore finds `running` cleared, and runs the completions itself.
        while let Some((completion, outcome)) = queue.next(self) {
            completions.len.store(queue.waiting.len(), Ordering::SeqCst);
            drop(queue);
            completion.complete(outcome);
            // The completion may own a delivery hook, so it is dropped while the queue is unlocked.
            drop(completion);
            queue = completions.queue.lock();
        }
        queue.running = false;
    }
}
