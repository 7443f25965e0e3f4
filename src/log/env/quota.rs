//! Limits the space of a store: the quota, the time that determines the age of records, files that wait for
//! their removal, and requests to make room.
//!
//! Invariants:
//! - The user's code (positions of groups, a clock) is called with no lock held.
//! - Only callers that may wait make room, never a thread that drains a lane, leads a sync or runs a hook.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use crate::error::{Error, ErrorKind, HeldSpace, Result};
use crate::log::env::opened::Opened;
use crate::log::retention::GroupPositions;
use crate::log::{Log, LogCore};
use crate::sync::{Arc, AtomicBool, AtomicU64, Mutex, OnceLock, Ordering, Wake, Weak, callback};
use crate::time::{Clock, Steady, Trusted};

/// Files of removed segments that will be deleted later.
#[derive(Debug)]
pub(crate) struct Doomed {
    /// When to delete them, on the monotonic clock.
    pub(crate) due: Duration,
    pub(crate) log: Weak<Log>,
    /// The names of the files in the log's directory.
    pub(crate) names: Vec<String>,
    /// The size of the files with records.
    pub(crate) bytes: u64,
}

/// How much the commits of groups may exceed the limit of a store. Without a commit, a hold would never release its
/// records.
const COMMITS_RESERVE: u64 = 16 * 1024;

/// How urgently space is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// Little is left. Only work that frees much is worth it.
    Soon,
    /// A write is refused otherwise.
    Now,
}

/// Deletes and compacts what it can, and waits for that. Returns true if this freed space.
type Relief = Box<dyn Fn(Need) -> bool + Send + Sync>;

#[derive(Default)]
pub(crate) struct Upkeep {
    steady: Steady,
    /// When the store was opened, in milliseconds since 1970.
    opened_ms: OnceLock<i64>,
    pub(crate) quota: Quota,
    /// Knows how far groups have read.
    pub(crate) positions: OnceLock<Arc<dyn GroupPositions>>,
    /// The logs that were opened, whose ends must be compared with remembered offsets.
    pub(crate) opened: Opened,
    pub(crate) doomed: Mutex<Vec<Doomed>>,
    relief: OnceLock<Relief>,
    /// Whether room was requested.
    asked: AtomicBool,
    /// Whether there may be new work on indexes by keys and headers.
    index_news: AtomicBool,
    /// The partitions with a limit in bytes that have closed a segment since retention last looked at them.
    grown: Mutex<BTreeSet<(String, i32)>>,
    /// Whether a compacted log has closed a segment since the last search for work.
    compactable: AtomicBool,
    /// Wakes the thread that cleans.
    pub(crate) wake: Wake,
}

impl fmt::Debug for Upkeep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upkeep")
            .field("quota", &self.quota)
            .field("doomed", &self.doomed)
            .finish_non_exhaustive()
    }
}

impl Upkeep {
    /// Remembers when the store was opened.
    pub(crate) fn begin(&self, clock: &dyn Clock) {
        let now = self.now(clock);
        // This is called only once, when the store is opened.
        let _ = self.opened_ms.set(now.now_ms);
    }

    /// Returns the time that determines the age of records.
    pub(crate) fn now(&self, clock: &dyn Clock) -> Trusted {
        self.steady.now(clock)
    }

    /// Uses the wall clock from now on, however far it has jumped.
    pub(crate) fn believe(&self, clock: &dyn Clock) {
        self.steady.believe(clock);
    }

    pub(crate) fn opened_ms(&self) -> i64 {
        self.opened_ms.get().copied().unwrap_or(i64::MAX)
    }

    pub(crate) fn relieve_by(&self, relief: impl Fn(Need) -> bool + Send + Sync + 'static) {
        // This is called only once, when the store is opened.
        let _ = self.relief.set(Box::new(relief));
    }

    /// Requests that the thread that cleans makes room soon.
    pub(crate) fn ask(&self) {
        if !self.asked.swap(true, Ordering::SeqCst) {
            self.wake.wake_always();
        }
    }

    /// Returns true if room was requested since the last call.
    pub(crate) fn take_asked(&self) -> bool {
        self.asked.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn is_asked(&self) -> bool {
        self.asked.load(Ordering::SeqCst)
    }

    /// Has the thread that cleans look at the indexes by keys and headers.
    pub(crate) fn tell_index_news(&self) {
        if !self.index_news.swap(true, Ordering::SeqCst) {
            self.wake.wake_always();
        }
    }

    pub(crate) fn has_index_news(&self) -> bool {
        self.index_news.load(Ordering::SeqCst)
    }

    /// Returns true if [`Upkeep::tell_index_news`] was called since the last call.
    pub(crate) fn take_index_news(&self) -> bool {
        self.index_news.swap(false, Ordering::SeqCst)
    }

    /// Has retention look at a partition that has closed a segment.
    pub(crate) fn tell_grown(&self, partition: (String, i32)) {
        if self.grown.lock().insert(partition) {
            self.wake.wake_always();
        }
    }

    pub(crate) fn has_grown(&self) -> bool {
        !self.grown.lock().is_empty()
    }

    /// Returns the partitions of [`Upkeep::tell_grown`] since the last call.
    pub(crate) fn take_grown(&self) -> BTreeSet<(String, i32)> {
        std::mem::take(&mut *self.grown.lock())
    }

    /// Has the thread that cleans look for a log to compact.
    pub(crate) fn tell_compactable(&self) {
        if !self.compactable.swap(true, Ordering::SeqCst) {
            self.wake.wake_always();
        }
    }

    pub(crate) fn is_compactable(&self) -> bool {
        self.compactable.load(Ordering::SeqCst)
    }

    /// Returns true if [`Upkeep::tell_compactable`] was called since the last call.
    pub(crate) fn take_compactable(&self) -> bool {
        self.compactable.swap(false, Ordering::SeqCst)
    }

    /// Makes room for a write that was refused, if this thread may wait. Returns true if this freed space.
    pub(crate) fn relieve(&self) -> bool {
        self.relieve_for(Need::Now)
    }

    fn relieve_for(&self, need: Need) -> bool {
        !callback::is_inside() && self.relief.get().is_some_and(|relief| relief(need))
    }

    /// Makes room if the store is nearly full, and returns an error if it is still full afterwards. For
    /// callers that may wait.
    #[inline]
    pub(crate) fn check_room(&self) -> Result<()> {
        if self.quota.is_tight() { self.make_room() } else { Ok(()) }
    }

    #[cold]
    fn make_room(&self) -> Result<()> {
        self.prepare_room(1);
        self.quota.admit(1)
    }

    /// Makes room if the store is nearly full, before a caller that may wait writes about this much under a lock.
    pub(crate) fn prepare_room(&self, bytes: u64) {
        let need = if self.quota.has_room(bytes) { Need::Soon } else { Need::Now };
        if self.quota.is_tight() || need == Need::Now {
            self.relieve_for(need);
        }
    }

    /// Removes the files that are due from the queue and returns them, or all of them if `all` is set.
    pub(crate) fn take_due(&self, now: Duration, all: bool) -> Vec<Doomed> {
        let mut doomed = self.doomed.lock();
        doomed.extract_if(.., |files| all || files.due <= now).collect()
    }

    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.doomed.lock().iter().map(|files| files.due).min()
    }
}

/// How many bytes of records a store may have, and how many it has.
#[derive(Debug, Default)]
pub(crate) struct Quota {
    limit: OnceLock<u64>,
    used: AtomicU64,
    /// Whether little or nothing of it is left.
    tight: AtomicBool,
    /// What uses most of the space, according to the last check.
    held: Mutex<Arc<[HeldSpace]>>,
}

impl Quota {
    pub(crate) fn begin(&self, limit: u64, used: u64) {
        // This is called only once, when the store is opened.
        let _ = self.limit.set(limit);
        self.took(used);
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit.get().copied()
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns true if less than a sixteenth is left.
    #[inline]
    pub(crate) fn is_tight(&self) -> bool {
        self.tight.load(Ordering::Relaxed)
    }

    pub(crate) fn took(&self, bytes: u64) {
        if let Some(limit) = self.limit() {
            let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
            if used > limit - limit / 16 {
                self.tight.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn gave_back(&self, bytes: u64) {
        if let Some(limit) = self.limit() {
            let less = |used: u64| Some(used.saturating_sub(bytes));
            let before = self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).unwrap_or(0);
            if before.saturating_sub(bytes) <= limit - limit / 16 {
                self.tight.store(false, Ordering::Relaxed);
            }
        }
    }

    /// Returns an error if the store has no room for this many more bytes.
    #[inline]
    pub(crate) fn admit(&self, bytes: u64) -> Result<()> {
        match self.limit() {
            Some(limit) if !self.has_room(bytes) => Err(self.full(limit)),
            _ => Ok(()),
        }
    }

    #[inline]
    fn has_room(&self, bytes: u64) -> bool {
        self.limit().is_none_or(|limit| self.used().saturating_add(bytes) <= limit)
    }

    #[cold]
    fn full(&self, max_store_bytes: u64) -> Error {
        let held = Arc::clone(&self.held.lock());
        ErrorKind::StoreFull { max_store_bytes, used_bytes: self.used(), held }.into()
    }

    pub(crate) fn note_held(&self, held: Vec<HeldSpace>) {
        *self.held.lock() = held.into();
    }
}

impl LogCore {
    /// Returns an error if the store has no room for this many more bytes in this log.
    #[inline]
    pub(in crate::log) fn admit(&self, bytes: u64) -> Result<()> {
        let quota = &self.context.upkeep.quota;
        let may_exceed = |limit: u64| {
            self.topic() == "__consumer_offsets"
                && quota.used().saturating_add(bytes) <= limit.saturating_add(COMMITS_RESERVE)
        };
        quota
            .admit(bytes)
            .or_else(|full| if quota.limit().is_some_and(may_exceed) { Ok(()) } else { Err(full) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_used_bytes_and_reports_when_little_is_left() {
        let quota = Quota::default();
        quota.took(1 << 60);
        quota.admit(1 << 60).unwrap();
        assert!(!quota.is_tight(), "without a limit nothing is full");
        let quota = Quota::default();
        quota.begin(1_600, 1_000);
        quota.took(400);
        assert!(!quota.is_tight());
        quota.took(101);
        assert!(quota.is_tight());
        quota.admit(99).unwrap();
        let error = quota.admit(100).unwrap_err();
        assert!(error.is_retriable());
        assert!(matches!(
            error.kind(),
            ErrorKind::StoreFull { max_store_bytes: 1_600, used_bytes: 1_501, .. }
        ));
        quota.took(99);
        quota.gave_back(1_500);
        assert!(!quota.is_tight());
        assert_eq!(quota.used(), 100);
        quota.gave_back(1_000);
        assert_eq!(quota.used(), 0);
    }
}
