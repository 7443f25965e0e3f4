//! The work that logs pass to the thread that deletes, compacts and indexes.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::log::Log;
use crate::sync::{AtomicBool, Mutex, Ordering, Timer, Weak};

/// Work that can be requested. Requests for the same work count once.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CleanerWork {
    /// A write was refused, because the disk or the store is full.
    FreeSpace,
    /// There may be new work on indexes by keys and headers.
    Index,
    /// A compacted log has closed a segment.
    Compact,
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
    /// By [`CleanerWork`].
    requested: [AtomicBool; 3],
    /// The partitions with a limit in bytes that have closed a segment since retention last checked them.
    grown: Mutex<BTreeSet<(String, i32)>>,
    deletes: Mutex<Vec<PendingDelete>>,
    pub(crate) wake: Timer,
}

impl CleanerQueue {
    pub(crate) fn request(&self, work: CleanerWork) {
        if !self.requested[work as usize].swap(true, Ordering::SeqCst) {
            self.wake.wake_always();
        }
    }

    pub(crate) fn is_requested(&self, work: CleanerWork) -> bool {
        self.requested[work as usize].load(Ordering::SeqCst)
    }

    /// Returns true if the work was requested since the last call.
    pub(crate) fn take_request(&self, work: CleanerWork) -> bool {
        self.requested[work as usize].swap(false, Ordering::SeqCst)
    }

    /// Has retention check a partition that has closed a segment.
    pub(crate) fn add_grown(&self, partition: (String, i32)) {
        if self.grown.lock().insert(partition) {
            self.wake.wake_always();
        }
    }

    pub(crate) fn has_grown(&self) -> bool {
        !self.grown.lock().is_empty()
    }

    pub(crate) fn take_grown(&self) -> BTreeSet<(String, i32)> {
        std::mem::take(&mut *self.grown.lock())
    }

    pub(crate) fn add_delete(&self, files: PendingDelete) {
        self.deletes.lock().push(files);
        self.wake.wake();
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
