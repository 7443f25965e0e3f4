//! Limits the memory that the indexes of a store use for entries that are in no file yet.

use std::collections::VecDeque;

use crate::base::sync::{Arc, AtomicUsize, Mutex, Ordering, Weak};
use crate::log::Log;

/// The least memory for a store: what one partition needs before it writes a file.
const BYTES_MIN: usize = 2 << 20;

/// How many threads make files at the same time, at most, if many records are to be indexed.
pub(super) const BUILDERS: usize = 2;

/// The memory for each entry of a file that is being made.
const BUILT_ENTRY_BYTES: usize = 64;

#[derive(Debug)]
pub(crate) struct IndexMemory {
    /// How many entries a new file has.
    pub(super) run_entries: usize,
    /// How many entries a new file has in bulk indexing. Such a file needs no merge for a long time, but all its
    /// entries are in memory while it is built.
    pub(super) backlog_entries: usize,
    bytes_max: usize,
    used: AtomicUsize,
    /// A close saves one index at a time, because each takes memory beyond the limit meanwhile.
    pub(super) saving: Mutex<()>,
    /// The logs whose indexes grew, the latest last.
    logs: Mutex<VecDeque<Weak<Log>>>,
}

impl IndexMemory {
    pub(crate) fn new(bytes_max: usize, run_entries: usize) -> Self {
        let bytes_max = bytes_max.max(BYTES_MIN);
        let backlog_entries = (bytes_max / BUILDERS / BUILT_ENTRY_BYTES).clamp(run_entries, run_entries * 4);
        let used = AtomicUsize::new(0);
        let logs = Mutex::default();
        IndexMemory { run_entries, backlog_entries, bytes_max, used, saving: Mutex::default(), logs }
    }

    /// Updates the total for an index whose memory has changed from `before` to `now` bytes.
    pub(super) fn count(&self, before: usize, now: usize) {
        self.used.fetch_add(now, Ordering::Relaxed);
        self.used.fetch_sub(before, Ordering::Relaxed);
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn is_full(&self) -> bool {
        self.used() > self.bytes_max
    }

    /// Limits the memory of the indexes by key, after entries were added to the index of `log`. While too much is in
    /// use, it writes the entries that are only in memory to files, beginning with the index that grew least recently.
    /// The caller holds `work`, the lock for updating the index of `log`.
    pub(super) fn bound(&self, log: &Arc<Log>) {
        let is_log = |other: &Weak<Log>| std::ptr::eq(other.as_ptr(), Arc::as_ptr(log));
        // Move `log` to the back of the list, where the index that grew last is.
        {
            let mut logs = self.logs.lock();
            if !logs.back().is_some_and(is_log) {
                logs.retain(|other| other.strong_count() > 0 && !is_log(other));
                logs.push_back(Arc::downgrade(log));
            }
        }
        while self.is_full() {
            let oldest_log = self.logs.lock().pop_front();
            let Some(oldest_log) = oldest_log.and_then(|oldest_log| oldest_log.upgrade()) else { break };
            let Some(index) = oldest_log.key_index.loaded.get() else { continue };
            // Both calls write the entries to a file and free their memory. `release_tail` expects `work` to be locked,
            // which it is for `log`. `release` tries to lock it, and skips an index on which another thread works.
            if Arc::ptr_eq(&oldest_log, log) {
                index.release_tail(log);
            } else {
                index.release(&oldest_log);
            }
        }
    }
}
