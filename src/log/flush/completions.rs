//! Callbacks for records that are committed, or can no longer be.
//!
//! Invariants:
//! - The completions of a log are called in order, by one thread at a time.
//! - A thread calls the completions that are due when it begins. It hands later ones on to a maintenance thread, so
//!   slow hooks capture no thread that has other work. Only in a store without threads does it call them too.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::base::error::Result;
use crate::base::sync::{Arc, AtomicUsize, Mutex, Oneshot, Ordering, Task, callback};
use crate::base::types::{Durability, Offset};
use crate::log::Log;

/// A maintenance thread calls this many completions of one log, before it turns to those of other logs.
const COMPLETIONS_PER_TURN: usize = 32;

/// A wait for completions on other threads ends if none returns in this time. One may need a lock that the waiting
/// thread holds.
const COMPLETION_WAIT: Duration = Duration::from_secs(1);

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
    /// Whether a thread is calling completions, or has handed them on.
    running: bool,
    /// How many completions have returned.
    returned: u64,
}

/// The completions of a log that were due or running at one moment.
struct DueCompletions<'l> {
    log: &'l Arc<Log>,
    /// The value of [`CompletionQueue::returned`] from which on the completions are later ones.
    goal: u64,
    /// Set when all of them have returned.
    end: Arc<Oneshot<Result<()>>>,
}

impl DueCompletions<'_> {
    /// Returns `None` if there are none.
    fn of(log: &Arc<Log>) -> Option<DueCompletions<'_>> {
        let completions = &log.flush.completions;
        let mut queue = completions.queue.lock();
        let due_count = queue.due(log).count();
        if due_count == 0 && !queue.running {
            return None;
        }
        // Completions run in order, so this one follows those that are due.
        let end = Arc::new(Oneshot::default());
        queue.waiting.insert(due_count, (log.high_watermark(), Arc::clone(&end) as Arc<dyn Completion>));
        completions.len.store(queue.waiting.len(), Ordering::SeqCst);
        let goal = queue.returned + due_count as u64 + u64::from(queue.running);
        drop(queue);
        log.run_completions();
        Some(DueCompletions { log, goal, end })
    }

    /// Returns a number that rises each time that one of them returns.
    fn progress(&self) -> u64 {
        self.log.flush.completions.queue.lock().returned.min(self.goal)
    }
}

/// Waits for the completions of these logs that are due now. Returns false if it gives up: at `deadline`, or after a
/// second in which none of them returns.
pub(crate) fn wait_for_due_completions(logs: &[Arc<Log>], deadline: Option<Instant>) -> bool {
    let all_due = Vec::from_iter(logs.iter().filter_map(DueCompletions::of));
    let progress = || all_due.iter().map(DueCompletions::progress).sum::<u64>();
    for due in &all_due {
        loop {
            let progress_before = progress();
            let next_check = Instant::now() + COMPLETION_WAIT;
            let until = deadline.map_or(next_check, |deadline| deadline.min(next_check));
            if due.end.receive_until(until).is_some() {
                break;
            }
            if until < next_check || progress() == progress_before {
                return false;
            }
        }
    }
    true
}

impl CompletionQueue {
    /// Returns the first completions, as far as the outcome for their records is known.
    fn due(&self, log: &Log) -> impl Iterator {
        let high_watermark = log.high_watermark();
        let has_failed = log.failure().is_some();
        self.waiting.iter().take_while(move |(end, _)| has_failed || *end <= high_watermark)
    }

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

impl Log {
    /// Calls up to `count` completions, and hands on those that are due afterwards. The caller has set `running`, or
    /// was handed the completions.
    fn call_completions(self: &Arc<Self>, mut count: usize) {
        let completions = &self.flush.completions;
        // A close of the store may wait for this thread.
        let _busy = callback::Busy::begin();
        let mut queue = completions.queue.lock();
        // The high watermark is compared with the queue locked. A thread that advances it after the last comparison
        // therefore finds `running` cleared, and runs the completions itself.
        while queue.due(self).next().is_some() {
            if count == 0 {
                drop(queue);
                if self.env.flush.timer.run_beside(Arc::clone(self) as Arc<dyn Task>) {
                    return;
                }
                count = usize::MAX;
                queue = completions.queue.lock();
            }
            let Some((completion, outcome)) = queue.next(self) else { break };
            count -= 1;
            completions.len.store(queue.waiting.len(), Ordering::SeqCst);
            drop(queue);
            completion.complete(outcome);
            // The completion may own a delivery hook, so it is dropped while the queue is unlocked.
            drop(completion);
            queue = completions.queue.lock();
            queue.returned += 1;
        }
        queue.running = false;
    }
}

/// Calls the completions that another thread has handed on.
impl Task for Log {
    fn run(self: Arc<Self>) {
        self.call_completions(COMPLETIONS_PER_TURN);
    }
}

impl callback::Listener for Log {
    /// Calls the completions that are due now, unless another thread is calling completions and so takes care of them.
    fn notify(self: Arc<Self>) {
        let mut queue = self.flush.completions.queue.lock();
        if queue.running {
            return;
        }
        let count = queue.due(&self).count();
        if count > 0 {
            queue.running = true;
            drop(queue);
            self.call_completions(count);
        }
    }
}
