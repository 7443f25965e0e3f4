//! Keeps track of the data that a log has written and not synced, and of a store's logs that have such data.
//!
//! A file with unsynced bytes stays open, because the error of a failed write can be lost when the file is closed. So
//! the number of logs with unsynced bytes is limited to half of `max_open_files`. An append to one more log syncs
//! the logs that have waited longest.
//!
//! Invariants:
//! - A partition of a `Disk` topic never has more than [`TopicConfig::unsynced_window`] unsynced bytes.
//!   Recovery relies on this. Bytes are counted while the tail is locked, before readers see them. Those that
//!   a sync covers count until it has ended and `logstead-committed` is updated.
//! - Unsynced files stay open. So a log has at most [`SEALED_MAX`] unsynced sealed segments, and those of a store use
//!   at most a quarter of its descriptors.
//! - A log with unsynced data is in the store's list, or the thread that wrote the data is about to add it.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use crate::base::config::TopicConfig;
use crate::base::error::Result;
use crate::base::sync::{
    Arc, AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Mutex, Ordering, Rank, callback,
};
use crate::base::types::Offset;
use crate::format::segment::Segment;
use crate::log::Log;

#[derive(Debug, Default)]
pub(in crate::log) struct Unsynced {
    /// The bytes written to a partition of a `Disk` topic since the last sync began. Appends change it with
    /// the tail locked.
    bytes: AtomicU64,
    /// The bytes that the current sync covers.
    in_sync_bytes: AtomicU64,
    /// The time of the oldest write that must be synced even if no caller waits for it, in milliseconds of the
    /// monotonic clock, plus one. [`NO_WRITE`] if there is none, [`AT_ONCE`] if the sync is due now.
    since_ms: AtomicU64,
    /// Sealed segments that are not known to be synced, oldest first, and their number.
    sealed: Mutex<Vec<Arc<Segment>>>,
    sealed_len: AtomicUsize,
    /// The offsets of the segments that are being sealed, or whose sync after that has not ended, each with a
    /// clone of [`UnsyncedLogs::unfinished`].
    unfinished: Mutex<Vec<(Range<Offset>, Arc<()>)>>,
    /// The highest recovery point that [`Unsynced::remember`] has returned. It changes with `unfinished` locked.
    remembered: AtomicI64,
    /// Whether the log is in the store's list.
    listed: AtomicBool,
}

/// How many sealed segments of a log may be unsynced. Each keeps a file descriptor open.
const SEALED_MAX: usize = 32;

/// If too many logs are unsynced, the limit divided by this is synced in addition to the excess. The device merges
/// their syncs, and the list is not searched for each one.
const SYNCED_PART: usize = 16;

/// A background sync begins when `flush_bytes` divided by this are unsynced. So the device works while a writer goes
/// on, and the writer seldom reaches the limit, at which it stops for a whole sync.
const EARLY_PART: u64 = 4;

/// The value of `since_ms` while no write waits for a background sync.
const NO_WRITE: u64 = 0;

/// The value of `since_ms` that makes a sync due immediately.
const AT_ONCE: u64 = 1;

/// The pending work that a sync has taken from [`Unsynced`]. It is put back if the sync cannot begin.
pub(in crate::log) struct Covered {
    since_ms: u64,
    pub(in crate::log) sealed: Vec<Arc<Segment>>,
}

impl Unsynced {
    /// Returns how many bytes were written since the last sync began.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns how many bytes may be written before the next sync. Only a `Disk` topic has such a limit. The tail
    /// must be locked.
    pub(in crate::log) fn window_left(&self, config: &TopicConfig) -> u64 {
        let Some(window) = config.unsynced_window() else { return u64::MAX };
        let in_sync = self.in_sync_bytes.load(Ordering::Acquire);
        window.saturating_sub(self.bytes.load(Ordering::Relaxed) + in_sync)
    }

    /// Counts bytes that were written to a partition of a `Disk` topic. The tail must be locked.
    pub(in crate::log) fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(in crate::log) fn add_sealed(&self, segment: &Arc<Segment>) {
        let mut sealed = self.sealed.lock();
        sealed.push(Arc::clone(segment));
        self.sealed_len.store(sealed.len(), Ordering::SeqCst);
    }

    pub(in crate::log) fn sealed_len(&self) -> usize {
        self.sealed_len.load(Ordering::SeqCst)
    }

    /// Records that the active segment, which has these offsets, is about to be sealed. Returns true if a recovery
    /// point at its end was already handed out for the offset file.
    pub(in crate::log) fn add_unfinished(&self, offsets: Range<Offset>, of_store: &UnsyncedLogs) -> bool {
        let mut unfinished = self.unfinished.lock();
        let end = offsets.end;
        unfinished.push((offsets, Arc::clone(&of_store.unfinished)));
        self.remembered.load(Ordering::Relaxed) >= end
    }

    /// Records that this segment's length and indexes are durable, or that it was not sealed after all.
    pub(in crate::log) fn remove_unfinished(&self, segment: &Segment) {
        self.unfinished.lock().retain(|(offsets, _)| offsets.start != segment.base());
    }

    /// Returns the base of the first sealed segment whose length or indexes may not be durable.
    pub(in crate::log) fn first_unfinished(&self) -> Option<Offset> {
        self.unfinished.lock().first().map(|(offsets, _)| offsets.start)
    }

    /// Returns the recovery point for the offset file, and records it: `proven`, but at most the last offset of the
    /// first unfinished segment. It never moves back, because a backup may rely on it. The roll has synced a segment
    /// that an earlier point covers.
    pub(in crate::log) fn remember(&self, proven: Offset) -> Offset {
        let unfinished = self.unfinished.lock();
        let point = unfinished.first().map_or(proven, |(offsets, _)| proven.min(offsets.end - 1));
        let earlier = self.remembered.fetch_max(point, Ordering::Relaxed);
        point.max(earlier.min(proven))
    }

    /// Begins a sync. Returns the result of `read_end`, and the sealed segments that the sync must cover. Only the
    /// leader calls this. `read_end` must lock the tail, read the end of the log, and call [`Unsynced::cover_bytes`],
    /// which assigns the unsynced bytes to this sync.
    pub(super) fn begin<T>(&self, read_end: impl FnOnce() -> T) -> (T, Covered) {
        // The timer is reset before the end of the log is read, so that later writes make another sync due.
        let since_ms = self.since_ms.swap(NO_WRITE, Ordering::SeqCst);
        let end = read_end();
        // The sealed segments are taken after the end of the log was read. A roll adds the old segment to `self.sealed`
        // before the next one becomes active, so no segment below that end is missed.
        let sealed = match self.sealed_len() {
            0 => Vec::new(),
            _ => {
                let mut sealed = self.sealed.lock();
                self.sealed_len.store(0, Ordering::SeqCst);
                std::mem::take(&mut *sealed)
            }
        };
        (end, Covered { since_ms, sealed })
    }

    /// Moves all bytes written so far to the sync that begins now. The tail must be locked.
    pub(super) fn cover_bytes(&self) {
        self.in_sync_bytes.store(self.bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Like [`Unsynced::begin`], for a frame of the journal. The tail must be locked, and no sealed segment may wait.
    pub(in crate::log) fn cover_active(&self) -> Covered {
        self.cover_bytes();
        Covered { since_ms: self.since_ms.swap(NO_WRITE, Ordering::SeqCst), sealed: Vec::new() }
    }

    /// Undoes [`Unsynced::begin`] if the sync was not possible, so that the next one covers the same data.
    pub(in crate::log) fn put_back(&self, covered: Covered) {
        {
            let mut sealed = self.sealed.lock();
            sealed.splice(0..0, covered.sealed);
            self.sealed_len.store(sealed.len(), Ordering::SeqCst);
        }
        // In this order the bytes count twice for a moment. In the other order they would not count at all.
        self.bytes.fetch_add(self.in_sync_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        self.in_sync_bytes.store(0, Ordering::Relaxed);
        // Restore the flush deadline, unless a write has set a new one meanwhile.
        let _ =
            self.since_ms.compare_exchange(NO_WRITE, covered.since_ms, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Ends the sync, after `logstead-committed` was updated, so that its bytes no longer count as unsynced. Returns
    /// their number.
    pub(in crate::log) fn end(&self) -> u64 {
        self.in_sync_bytes.swap(0, Ordering::Release)
    }
}

#[cfg(test)]
impl Unsynced {
    /// Simulates that the list has dropped the log.
    pub(in crate::log) fn forget_listed(&self) {
        self.listed.store(false, Ordering::SeqCst);
    }
}

impl Log {
    /// Returns true if the log has data that was not synced.
    fn has_unsynced(&self) -> bool {
        self.failure().is_none()
            && (self.recovery_point() < self.log_end() || self.flush.unsynced.sealed_len() > 0)
    }

    /// Returns true if the log must be synced before it begins a new segment, because each unsynced sealed segment
    /// keeps a file open, and this log or the whole store has too many of them.
    pub(in crate::log) fn must_sync_before_roll(&self) -> bool {
        // The store's own reference is subtracted.
        let unsynced_in_store = Arc::strong_count(&self.env.flush.unsynced.unfinished) - 1;
        let log_has_too_many = self.flush.unsynced.unfinished.lock().len() >= SEALED_MAX;
        let are_too_many =
            log_has_too_many || unsynced_in_store >= self.env.max_open_files() / 4 && self.has_unsynced();
        // An append from inside a delivery hook must not wait for a sync, so it leaves the sync to a later append.
        are_too_many && !callback::is_inside()
    }

    /// Adds the log to the store's list of unsynced logs, and schedules a background sync if the topic has `flush.ms`
    /// or a sealed segment is unsynced. The sync is due after `flush.ms`, but at once for a sealed segment of a
    /// `PageCache` topic with `flush.ms`.
    pub(in crate::log) fn schedule_sync(self: &Arc<Self>) {
        let needs_background_sync = self.settings.flush_ms() > 0 || self.flush.unsynced.sealed_len() > 0;
        let is_newly_listed =
            !self.flush.unsynced.listed.load(Ordering::SeqCst) && self.env.flush.unsynced.add(self);
        if !needs_background_sync {
            return;
        }
        if self.settings.syncs_page_cache() && self.flush.unsynced.sealed_len() > 0 {
            self.ask_for_sync_once();
        }
        let now = self.env.clock.monotonic();
        let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX - 1);
        // Start the `flush.ms` timer if this is the first write since a sync began. Maintenance is woken only if it may
        // not know the deadline yet.
        let since_ms = &self.flush.unsynced.since_ms;
        let has_started_timer = since_ms.load(Ordering::SeqCst) == NO_WRITE
            && since_ms.compare_exchange(NO_WRITE, now_ms + 1, Ordering::SeqCst, Ordering::SeqCst).is_ok();
        if (is_newly_listed || has_started_timer)
            && let Some(due) = self.sync_due_at()
        {
            self.env.flush.timer.wake_by(now, due);
        }
    }

    /// Requests an immediate background sync. Call it after the append.
    pub(crate) fn ask_for_sync(&self) {
        self.flush.unsynced.since_ms.store(AT_ONCE, Ordering::SeqCst);
        self.env.flush.timer.wake();
    }

    /// Like [`Log::ask_for_sync`], but wakes no thread if such a sync was asked for and has not begun.
    pub(crate) fn ask_for_sync_once(&self) {
        if self.flush.unsynced.since_ms.load(Ordering::SeqCst) != AT_ONCE {
            self.ask_for_sync();
        }
    }

    /// Requests a background sync after `wait`, unless another sync comes first. Call it after the append. Has no
    /// effect in a `PageCache` topic.
    pub(crate) fn ask_for_sync_within(&self, wait: Duration) {
        if !self.settings.on_disk() {
            return;
        }
        let now = self.env.clock.monotonic();
        let due_ms = u64::try_from((now + wait).as_millis()).unwrap_or(u64::MAX - 1);
        // A sync is due `flush.ms` after `since_ms`, so `since_ms` is backdated to give the wanted deadline. An earlier
        // deadline is kept.
        let since_ms = due_ms.saturating_sub(self.settings.flush_ms()) + 1;
        let move_earlier =
            |old_since_ms: u64| (old_since_ms == NO_WRITE || old_since_ms > since_ms).then_some(since_ms);
        if self.flush.unsynced.since_ms.fetch_update(Ordering::SeqCst, Ordering::SeqCst, move_earlier).is_ok()
        {
            self.env.flush.timer.wake_by(now, now + wait);
        }
    }

    /// Returns true if a sync is due even if no caller waits for it.
    pub(crate) fn is_sync_due(&self) -> bool {
        self.sync_due_at().is_some_and(|due| due <= self.env.clock.monotonic())
    }

    /// Returns the time of the monotonic clock at which a sync is due even if no caller waits for it.
    fn sync_due_at(&self) -> Option<Duration> {
        let due = match self.flush.unsynced.since_ms.load(Ordering::SeqCst) {
            NO_WRITE => return None,
            // Time 0 has always passed.
            AT_ONCE => 0,
            since => (since - 1).saturating_add(self.settings.flush_ms()),
        };
        self.failure().is_none().then_some(Duration::from_millis(due))
    }

    /// The background form of [`Log::bound_unsynced`], for an append whose caller does not wait for the commit and may
    /// hold a lock of its own. Requests a sync if much is unsynced. It blocks only if too many files would stay open.
    pub(crate) fn ask_to_bound_unsynced(self: &Arc<Self>) -> Result<()> {
        let unsynced = &self.flush.unsynced;
        let early_bytes = self.settings.flush_bytes() / EARLY_PART;
        if unsynced.sealed_len() > SEALED_MAX / 2 || unsynced.bytes() > early_bytes {
            self.ask_for_sync_once();
        }
        self.env.bound_dirty();
        Ok(())
    }

    /// Called after an append. If more than `flush_bytes` are unsynced, leads a sync or waits for the thread
    /// that does. The leader of a sync must not call this.
    pub(crate) fn bound_unsynced(self: &Arc<Self>) -> Result<()> {
        // An append from inside a delivery hook must not wait for a sync. The next append does it.
        if !callback::is_inside() && self.flush.unsynced.bytes() > self.settings.flush_bytes() {
            self.wait_committed(self.log_end(), None)?;
        }
        self.ask_to_bound_unsynced()
    }
}

/// The logs of a store that have unsynced data, in the order in which they were first written to.
#[derive(Debug)]
pub(crate) struct UnsyncedLogs {
    logs: Mutex<VecDeque<Arc<Log>>>,
    len: AtomicUsize,
    /// Its clones count the sealed segments of all logs whose sync has not ended.
    unfinished: Arc<()>,
}

impl Default for UnsyncedLogs {
    fn default() -> Self {
        let logs = Mutex::ranked(Rank::UnsyncedLogs, VecDeque::new());
        UnsyncedLogs { logs, len: AtomicUsize::new(0), unfinished: Arc::default() }
    }
}

impl UnsyncedLogs {
    /// Returns the logs whose sync is due, and the time until the next one is. Removes synced logs from the
    /// list.
    pub(crate) fn due(&self, now: Duration) -> (Vec<Arc<Log>>, Option<Duration>) {
        let mut due = Vec::new();
        let mut time_to_next: Option<Duration> = None;
        let mut logs = self.logs.lock();
        self.retain_unsynced(&mut logs);
        for log in logs.iter() {
            match log.sync_due_at() {
                Some(due_at) if due_at <= now => due.push(Arc::clone(log)),
                Some(due_at) => {
                    time_to_next =
                        Some(time_to_next.map_or(due_at - now, |time_to_next| time_to_next.min(due_at - now)))
                }
                None => {}
            }
        }
        (due, time_to_next)
    }

    /// Removes the logs that have no unsynced data from the list.
    fn retain_unsynced(&self, logs: &mut VecDeque<Arc<Log>>) {
        logs.retain(|log| {
            let listed = &log.flush.unsynced.listed;
            if log.has_unsynced() {
                return true;
            }
            listed.store(false, Ordering::SeqCst);
            // Check again: an append may have written just before, and did not add the log because it was listed.
            log.has_unsynced() && !listed.swap(true, Ordering::SeqCst)
        });
        self.len.store(logs.len(), Ordering::Relaxed);
    }

    /// Adds a log that has unsynced data to the list. Returns false, and adds nothing, if the log has failed or is
    /// listed already.
    fn add(&self, log: &Arc<Log>) -> bool {
        let mut logs = self.logs.lock();
        // The failure is checked with the list locked, because a log that was given up after the write must not get
        // into the list.
        if log.failure().is_some() || log.flush.unsynced.listed.swap(true, Ordering::SeqCst) {
            return false;
        }
        logs.push_back(Arc::clone(log));
        self.len.store(logs.len(), Ordering::Relaxed);
        true
    }

    /// If there are more than `max` logs, returns the excess and some more: those that have waited longest for a sync.
    /// The caller syncs them, so they move to the end of the list.
    pub(in crate::log) fn oldest_over(&self, max: usize) -> Vec<Arc<Log>> {
        if self.len.load(Ordering::Relaxed) <= max {
            return Vec::new();
        }
        let mut logs = self.logs.lock();
        self.retain_unsynced(&mut logs);
        if logs.len() <= max {
            return Vec::new();
        }
        let sync_count = logs.len() - max + max / SYNCED_PART;
        logs.rotate_left(sync_count);
        logs.iter().skip(logs.len() - sync_count).map(Arc::clone).collect()
    }

    pub(in crate::log) fn forget(&self, log: &Arc<Log>) {
        let mut logs = self.logs.lock();
        logs.retain(|other| !Arc::ptr_eq(other, log));
        self.len.store(logs.len(), Ordering::Relaxed);
    }

    pub(crate) fn clear(&self) {
        self.logs.lock().clear();
        self.len.store(0, Ordering::Relaxed);
    }
}
