//! The work that logs pass to the tasks that delete, compact and index.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::sync::{AtomicBool, Mutex, Ordering, TaskWaker, Weak};
use crate::log::Log;

/// The minimum time between two checks of a changed partition, unless a check is urgent: Kafka's
/// `log.cleaner.backoff.ms`.
pub(crate) const CHECK_PAUSE: Duration = Duration::from_secs(15);

/// Work that can be requested. Requests for the same work count once.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CleanerWork {
    /// A write was refused, because the disk or the store is full.
    FreeSpace,
    /// There may be new work on indexes by keys and headers.
    Index,
}

/// The partitions whose deadlines may have changed.
#[derive(Debug, Default)]
pub(crate) struct CheckRequests {
    /// Topics that are new or have new settings, with the time of that on the monotonic clock.
    pub(crate) topics: BTreeMap<String, Duration>,
    /// Partitions, with the time that may pass after their last check.
    pub(crate) partitions: BTreeMap<(String, i32), Duration>,
}

/// Files of removed segments that will be deleted later.
#[derive(Debug)]
pub(crate) struct PendingDelete {
    /// When to delete them, on the monotonic clock.
    pub(crate) due: Duration,
    pub(crate) log: Weak<Log>,
    /// The names of the files in the log's directory.
    pub(crate) names: Vec<String>,
    /// The size of the files with records.
    pub(crate) bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct CleanerQueue {
    /// Indexed by [`CleanerWork`].
    requested: [AtomicBool; 2],
    checks: Mutex<CheckRequests>,
    deletes: Mutex<Vec<PendingDelete>>,
    /// Each kind of work has its own task, so that none waits for another.
    pub(crate) wake_checks: TaskWaker,
    pub(crate) wake_compaction: TaskWaker,
    pub(crate) wake_indexing: TaskWaker,
}

impl CleanerQueue {
    pub(crate) fn request(&self, work: CleanerWork) {
        if !self.requested[work as usize].swap(true, Ordering::SeqCst) {
            match work {
                CleanerWork::FreeSpace => self.wake_checks.wake_always(),
                CleanerWork::Index => self.wake_indexing.wake_always(),
            }
        }
    }

    pub(crate) fn is_requested(&self, work: CleanerWork) -> bool {
        self.requested[work as usize].load(Ordering::SeqCst)
    }

    /// Returns true if the work was requested since the last call.
    pub(crate) fn take_request(&self, work: CleanerWork) -> bool {
        self.requested[work as usize].swap(false, Ordering::SeqCst)
    }

    /// Schedules a check of a partition at most `pause` after its last check.
    pub(crate) fn request_check(&self, partition: (String, i32), pause: Duration) {
        let mut checks = self.checks.lock();
        let requested_pause = checks.partitions.entry(partition).or_insert(Duration::MAX);
        if pause < *requested_pause {
            *requested_pause = pause;
            drop(checks);
            self.wake_checks.wake_always();
        }
    }

    /// Schedules a check of all partitions of a topic that was created or reconfigured at `now`.
    pub(crate) fn request_topic_check(&self, topic: &str, now: Duration) {
        self.checks.lock().topics.insert(topic.to_owned(), now);
        self.wake_checks.wake_always();
    }

    pub(crate) fn take_checks(&self) -> CheckRequests {
        std::mem::take(&mut *self.checks.lock())
    }

    pub(crate) fn add_delete(&self, files: PendingDelete) {
        self.deletes.lock().push(files);
        self.wake_checks.wake();
    }

    /// Removes the files that are due from the queue and returns them, or all of them if `all` is set.
    pub(crate) fn take_deletes(&self, now: Duration, all: bool) -> Vec<PendingDelete> {
        self.deletes.lock().extract_if(.., |files| all || files.due <= now).collect()
    }

    /// Returns when the next files are to be removed, on the monotonic clock.
    pub(crate) fn next_delete(&self) -> Option<Duration> {
        self.deletes.lock().iter().map(|files| files.due).min()
    }
}
