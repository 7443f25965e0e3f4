//! Keeps the indexes by keys and headers close to the ends of their logs, in a task of its own.
//!
//! While records are committed, the indexer polls the logs ten times a second. When nothing is committed any more, it
//! waits like a reader until it is notified. So appends do nothing for the indexes, and an idle store does not wake up.

use std::task::Wake;
use std::time::Duration;

use crate::base::error::{Result, each};
use crate::base::failures::Work;
use crate::base::sync::{Arc, Mutex, Notify, Rank, Waiters, Weak, callback};
use crate::log::env::cleaner::CleanerWork;
use crate::log::{Log, LogEnv};
use crate::topic::Topics;

/// The polling interval while records are committed.
const PAUSE: Duration = Duration::from_millis(100);

/// How long to wait after an error, such as that of a full disk.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(10);

pub(super) struct Indexer {
    env: Arc<LogEnv>,
    topics: Arc<Topics>,
    /// Whether a thread of the store does the indexing. Without one there is no task to wake, so the indexer polls.
    has_thread: bool,
    /// Locked by the thread that does this work.
    turn: Mutex<IndexWaiter>,
    /// When the next slice is due, on the monotonic clock. Opening an indexed log requests the first one.
    due: Mutex<Duration>,
}

/// The indexer's registration as a waiter of the indexed logs.
#[derive(Default)]
struct IndexWaiter {
    notify: Arc<Notify>,
    registered: Vec<Arc<Waiters>>,
}

impl Indexer {
    pub(super) fn new(env: &Arc<LogEnv>, topics: &Arc<Topics>, has_thread: bool) -> Self {
        Indexer {
            env: Arc::clone(env),
            topics: Arc::clone(topics),
            has_thread,
            turn: Mutex::ranked(Rank::Indexer, IndexWaiter::default()),
            due: Mutex::new(Duration::MAX),
        }
    }

    /// Returns when indexes need attention, on the monotonic clock.
    pub(super) fn due(&self) -> Duration {
        if self.env.cleaner.is_requested(CleanerWork::Index) { Duration::ZERO } else { *self.due.lock() }
    }

    /// Does a slice of work on each index, and then decides when to run again: at once, after a pause, or when a log
    /// wakes the indexer.
    pub(super) fn run_slice(&self) -> Result<()> {
        let _frozen = self.env.freeze_clock();
        let now = self.env.clock.monotonic();
        if callback::is_inside() || self.due() > now {
            return Ok(());
        }
        let mut waiter = self.turn.lock();
        let was_requested = self.env.cleaner.take_request(CleanerWork::Index);
        // An idle indexer is registered as a waiter of the logs, so that their next commit wakes it. Remove that
        // registration during the work.
        waiter.remove();
        let topics = self.topics.sorted();
        let logs = topics.iter().flat_map(|topic| topic.opened_logs()).map(|(_, log)| log);
        let logs: Vec<Arc<Log>> = logs.filter(|log| log.key_index().exists()).collect();
        let mut has_new_records = false;
        let mut has_work_left = false;
        let done = each(logs.iter().map(|log| {
            let result = log.key_index().maintain();
            log.report(Work::Indexing, &result);
            let result = result.map(|result| {
                has_new_records |= result.has_grown;
                has_work_left |= result.has_more;
            });
            // An error is ignored if another log has replaced this one, or its topic was deleted.
            log.unless_retired(result)
        }));
        let pause = if done.is_err() {
            PAUSE_AFTER_ERROR
        } else if has_work_left {
            Duration::ZERO
        } else if has_new_records || was_requested {
            // Records are arriving, so poll after a pause. If the indexer registered as a waiter instead, the very next
            // append would wake it again.
            PAUSE
        } else if logs.is_empty() {
            Duration::MAX
        } else if self.has_thread {
            // The logs are idle: register as their waiter, and sleep until one of them has a commit.
            self.wait_for_commit(&mut waiter, &logs)
        } else {
            // Without a thread there is no task that a log could wake, so poll.
            PAUSE
        };
        *self.due.lock() = now.saturating_add(pause);
        done
    }

    /// Registers the indexer as a waiter of idle logs, so that their next commit wakes it. Returns how long it may
    /// sleep.
    fn wait_for_commit(&self, waiter: &mut IndexWaiter, logs: &[Arc<Log>]) -> Duration {
        waiter.notify.wake_task(&Arc::new(RequestIndexing(Arc::downgrade(&self.env))).into());
        waiter.add(logs);
        // Records that were committed before the registration caused no wake-up, so check once more.
        if logs.iter().any(|log| log.key_index().has_grown()) { PAUSE } else { Duration::MAX }
    }
}

impl IndexWaiter {
    fn add(&mut self, logs: &[Arc<Log>]) {
        for log in logs {
            log.waiters.add(&self.notify);
            log.waiters.begin_wait();
            self.registered.push(Arc::clone(&log.waiters));
        }
    }

    fn remove(&mut self) {
        for waiters in self.registered.drain(..) {
            waiters.end_wait();
            waiters.remove(&self.notify);
        }
    }
}

impl Drop for IndexWaiter {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Wakes the task that indexes when records are committed.
struct RequestIndexing(Weak<LogEnv>);

impl Wake for RequestIndexing {
    fn wake(self: Arc<Self>) {
        if let Some(env) = self.0.upgrade() {
            env.cleaner.request(CleanerWork::Index);
        }
    }
}
