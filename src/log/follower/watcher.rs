//! Finds new records for waiting readers in a read-only store. No thread of this process writes there, so
//! nothing else would wake them.
//!
//! A thread (`logstead-follow`, which starts when a reader first waits) waits until the system reports a
//! change in the directory of a log that has waiting readers. Then it checks the log and wakes them.
//! Directories for which the system reports nothing are checked every [`FOLLOW_INTERVAL`]. On hosts without
//! threads, waiting readers and `maintain` check them.
//!
//! Some file systems accept a watch but report no changes: network file systems, those of containers
//! (overlay, FUSE), and Windows drives in WSL. So watched logs are also checked every
//! [`UNREPORTED_INTERVAL`].
//!
//! With many logs on a file system that reports every change, a log becomes *quiet* when such a check finds no change.
//! Until its next report, readers and archivers skip it, and only a few quiet logs are checked each time.
//!
//! Invariants:
//! - A quiet log was checked after its watch began, and has had no report since.
//! - A reader announces the log before it checks it for the last time. So a later change is either reported
//!   or found by the next regular check.
//! - Soon after the last reader has stopped waiting and asking for the quiet logs, no log is checked. No change is
//!   reported twice.
//! - No lock is held while a log is checked.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::limits::FOLLOW_INTERVAL;
use crate::log::Log;
use crate::log::follower::{Follower, NAMES_AGE, NAMES_AGE_ASLEEP};
use crate::storage::{Changes, Storage, Watch};
use crate::sync::{Arc, AtomicBool, Mutex, Notify, OnceLock, Ordering, Rank, Weak, callback};

/// How often a log is checked although its changes should be reported. If nothing has changed, this takes one
/// or two system calls.
const UNREPORTED_INTERVAL: Duration = Duration::from_secs(1);

/// How long many logs stay watched without a reader that waits or asks for the quiet ones.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// With up to this many logs, all are checked in each round. With more, only this many of the quiet ones are.
const CHECKED_MAX: usize = 32;

/// Shared by the logs of a read-only store and the readers that wait for them.
#[derive(Debug)]
pub(crate) struct Watcher {
    storage: Arc<dyn Storage>,
    /// Created when a reader first waits.
    watch: OnceLock<Box<dyn Watch>>,
    state: Mutex<WatchedLogs>,
    /// Whether there is no thread, so that waiting readers must check for themselves.
    has_no_thread: AtomicBool,
}

#[derive(Debug, Default)]
struct WatchedLogs {
    /// The watched logs, by the number of their watch.
    watched: HashMap<i32, Weak<Log>>,
    /// The watched logs that are quiet.
    quiet: Arc<QuietLogs>,
    /// When a reader last asked for them.
    asked_at: Option<Instant>,
    /// When the writer was last asked to write in a way that the OS reports (`Watch::ask_for_reports`).
    requested_at: Option<Instant>,
    /// The rotating position of the next quiet logs to check.
    quiet_checks: usize,
    /// The logs that cannot be watched, and are polled instead.
    polled: Vec<Weak<Log>>,
    /// Tasks that also wait for new partitions. They are woken at the next periodic check, and check for those
    /// themselves.
    reminders: Vec<Weak<Notify>>,
    reminded_at: Option<Instant>,
    /// Whether the thread sleeps without a timeout, because no reader was waiting at its last check.
    is_idle: bool,
    thread: Option<JoinHandle<()>>,
    stopped: bool,
}

/// The addresses of logs. The watcher has a weak reference to each, so no other log gets the same one.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuietLogs(HashSet<usize>);

impl QuietLogs {
    pub(crate) fn contains(&self, log: &Arc<Log>) -> bool {
        self.0.contains(&Arc::as_ptr(log).addr())
    }
}

impl WatchedLogs {
    fn end_quiet(&mut self, log: &Weak<Log>) {
        if self.quiet.0.contains(&log.as_ptr().addr()) {
            Arc::make_mut(&mut self.quiet).0.remove(&log.as_ptr().addr());
        }
    }

    /// Returns how long the thread may wait for a report.
    fn timeout(&self) -> Option<Duration> {
        if !self.polled.is_empty() {
            Some(FOLLOW_INTERVAL)
        } else if self.is_idle {
            None
        } else {
            Some(UNREPORTED_INTERVAL)
        }
    }

    /// Removes the logs for which the OS has reported `changes` from `watched`. Returns each with a flag that is true
    /// if file names have changed in its directory.
    fn take(&mut self, changes: Changes) -> Vec<(Weak<Log>, bool)> {
        match changes {
            Changes::In(reports) => reports
                .iter()
                .filter_map(|(number, have_names_changed)| {
                    Some((self.watched.remove(number)?, *have_names_changed))
                })
                .collect(),
            // The OS has dropped reports, so every log may have changed, including the names of its files.
            Changes::Anywhere => {
                std::mem::take(&mut self.watched).into_values().map(|log| (log, true)).collect()
            }
        }
    }
}

impl Watcher {
    pub(crate) fn new(storage: &Arc<dyn Storage>, own_thread: bool) -> Arc<Watcher> {
        Arc::new(Watcher {
            storage: Arc::clone(storage),
            watch: OnceLock::new(),
            state: Mutex::ranked(Rank::Watcher, WatchedLogs::default()),
            has_no_thread: AtomicBool::new(!own_thread),
        })
    }

    fn watch(&self) -> &dyn Watch {
        self.watch.get_or_init(|| self.storage.watch()).as_ref()
    }

    /// Returns true if waiting readers must check for themselves every [`FOLLOW_INTERVAL`].
    pub(crate) fn has_no_thread(&self) -> bool {
        self.has_no_thread.load(Ordering::Acquire)
    }

    /// Registers a log for watching, unless it is registered already. A reader that is about to wait must call this
    /// before it checks the log for the last time.
    pub(crate) fn announce(self: &Arc<Self>, log: &Arc<Log>) {
        let Some(follow) = &log.follow else { return };
        if !follow.announced.swap(true, Ordering::SeqCst) {
            self.start();
            if !self.add(log, &log.dir) {
                // The directory cannot be watched, perhaps because it was removed. So list it now, which the age zero
                // forces. The result is not needed, because `refresh_within` itself wakes the waiting readers if it
                // fails.
                let _ = Follower::of(log, follow).refresh_within(Duration::ZERO);
            }
        }
    }

    /// Wakes a task once, within [`UNREPORTED_INTERVAL`]. It must be waiting for a log.
    pub(crate) fn remind(&self, notify: &Arc<Notify>) {
        let mut state = self.state.lock();
        let notify = Arc::downgrade(notify);
        state.reminders.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&notify));
        state.reminders.push(notify);
    }

    /// Wakes the tasks that have called `remind`, and forgets them. They wait for new partitions too, and must look for
    /// those themselves.
    fn wake_reminders(&self) {
        let reminders = {
            let mut state = self.state.lock();
            state.reminded_at = Some(Instant::now());
            std::mem::take(&mut state.reminders)
        };
        for notify in reminders.iter().filter_map(Weak::upgrade) {
            callback::notify(notify);
        }
    }

    /// Asks the OS to report changes in `dir`, the directory of `log`. If that is impossible, adds the log to those
    /// that are polled, and returns `false`.
    fn add(&self, log: &Arc<Log>, dir: &Path) -> bool {
        // Lock the state before the watch begins, so that the thread that gets an immediate report finds the log in
        // `watched`.
        let mut state = self.state.lock();
        let watch_number = if self.has_no_thread() { None } else { self.watch().watch(dir) };
        match watch_number {
            Some(watch_number) => {
                // Ask the writing process for ordinary writes, because the OS does not report writes through a map. The
                // request is repeated from time to time, because the store's directory can be replaced by another one.
                if state.requested_at.is_none_or(|at| at.elapsed() >= UNREPORTED_INTERVAL) {
                    self.watch().ask_for_reports(&log.env.root);
                    state.requested_at = Some(Instant::now());
                }
                // If another log had this watch, it gets no more reports. So it must no longer count as quiet, that is,
                // as known to be unchanged.
                if let Some(earlier_log) = state.watched.insert(watch_number, Arc::downgrade(log)) {
                    state.end_quiet(&earlier_log);
                }
                // If the thread is idle, it sleeps without a timeout. Wake it, so that it resumes its periodic checks.
                if std::mem::take(&mut state.is_idle) {
                    self.watch().wake();
                }
                true
            }
            None => {
                state.polled.push(Arc::downgrade(log));
                // The first polled log shortens the timeout of the thread.
                if state.polled.len() == 1 && !self.has_no_thread() {
                    self.watch().wake();
                }
                false
            }
        }
    }

    /// Returns true if logs can become quiet: there are many, the thread runs, and the file system of `dir` reports all
    /// changes.
    fn finds_quiet_logs(&self, dir: &Path, logs: usize) -> bool {
        logs > CHECKED_MAX && !self.has_no_thread() && self.watch().reports_all(dir)
    }

    /// Returns true if [`Watcher::refresh_changed`] is cheap: there are few logs, or it can skip the quiet ones.
    pub(crate) fn finds_changes_cheaply(&self, dir: &Path, logs: usize) -> bool {
        logs <= CHECKED_MAX || self.finds_quiet_logs(dir, logs)
    }

    /// Returns the quiet logs, which have caught up with all that their writer did before this call, or `None` if there
    /// are none or reports are pending. They stay watched as long as this is called regularly.
    pub(crate) fn quiet_logs(&self) -> Option<Arc<QuietLogs>> {
        self.state.lock().asked_at = Some(Instant::now());
        self.known_quiet()
    }

    /// Like [`Watcher::quiet_logs`], but keeps nothing watched.
    pub(crate) fn known_quiet(&self) -> Option<Arc<QuietLogs>> {
        let has_any = !self.state.lock().quiet.0.is_empty();
        if !has_any || self.watch().has_reports() {
            return None;
        }
        Some(Arc::clone(&self.state.lock().quiet))
    }

    /// Refreshes `logs`, except the quiet ones: those that were up to date at a check, and for which the OS has
    /// reported no change since.
    pub(crate) fn refresh_changed(self: &Arc<Self>, logs: &[Arc<Log>]) -> Result<()> {
        let quiet = self.quiet_logs().unwrap_or_default();
        for log in logs.iter().filter(|log| !quiet.contains(log)) {
            // With many logs, have the OS watch each one, so that it can become quiet.
            if logs.len() > CHECKED_MAX {
                self.announce(log);
            }
            if let Some(follower) = log.follower() {
                follower.refresh_within(Duration::ZERO)?;
            }
        }
        Ok(())
    }

    fn start(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.thread.is_some() || state.stopped || self.has_no_thread() {
            return;
        }
        let watcher = Arc::clone(self);
        match crate::sync::spawn("logstead-follow", move || watcher.run()) {
            Ok(thread) => state.thread = Some(thread),
            // If no thread can be started, waiting readers check for themselves.
            Err(_) => self.has_no_thread.store(true, Ordering::Release),
        }
    }

    /// The loop of `logstead-follow`: waits until the OS reports changes in watched directories, and refreshes the
    /// changed logs. It also polls the logs that cannot be watched. Every `UNREPORTED_INTERVAL` it checks the watched
    /// logs too, because some file systems report nothing.
    fn run(&self) {
        let mut checked_at = Instant::now();
        loop {
            let timeout = self.state.lock().timeout();
            let changes = self.watch().wait(timeout);
            let reported = {
                let mut state = self.state.lock();
                if state.stopped {
                    return;
                }
                let reported = state.take(changes);
                // Readers skip quiet logs. A log with a report is no longer quiet.
                for (log, _) in reported.iter() {
                    state.end_quiet(log);
                }
                reported
            };
            // While reports are unhandled, readers do not trust the set of quiet logs. It is up to date again now.
            self.watch().set_handled();
            for (log, have_names_changed) in reported
                .iter()
                .filter_map(|(log, have_names_changed)| Some((log.upgrade()?, *have_names_changed)))
            {
                self.check_reported(&log, have_names_changed);
            }
            self.check_unwatched();
            if checked_at.elapsed() >= UNREPORTED_INTERVAL {
                self.check_watched();
                self.wake_reminders();
                checked_at = Instant::now();
            }
        }
    }

    /// Checks a log after a change was reported, and watches it again if readers are still waiting.
    fn check_reported(&self, log: &Arc<Log>, have_names_changed: bool) {
        let Some(follow) = &log.follow else { return };
        // The report has ended the watch. Whoever sets `announced` again, this thread or a reader, adds the next one.
        follow.announced.store(false, Ordering::SeqCst);
        let is_still_awaited = log.waiters.are_waiting() && !follow.announced.swap(true, Ordering::SeqCst);
        let must_be_polled = is_still_awaited && !self.add(log, &log.dir);
        // An age of zero forces a listing of the directory.
        check_for_waiters(log, if have_names_changed || must_be_polled { Duration::ZERO } else { NAMES_AGE });
    }

    /// Polls the logs whose directories the OS cannot watch, if they have waiting readers.
    pub(crate) fn check_unwatched(&self) {
        let mut awaited = Vec::new();
        self.state.lock().polled.retain(|log| keep_if_awaited(log, &mut awaited));
        for log in awaited.iter() {
            // `check_for_waiters` itself wakes the readers, also after an error.
            let _ = check_for_waiters(log, NAMES_AGE);
        }
        if self.has_no_thread()
            && self.state.lock().reminded_at.is_none_or(|at| at.elapsed() >= UNREPORTED_INTERVAL)
        {
            self.wake_reminders();
        }
    }

    /// The periodic check of the watched logs, for changes that the OS has not reported.
    fn check_watched(&self) {
        // With many logs, `check_many` can skip most of the quiet ones. If it cannot, all logs with waiting readers are
        // checked below, and the other logs are no longer watched.
        if self.check_many() {
            return;
        }
        let mut awaited = Vec::new();
        {
            let mut state = self.state.lock();
            state.quiet = Arc::default();
            state.watched.retain(|_, log| keep_if_awaited(log, &mut awaited));
            // With nothing to watch, the thread needs no periodic checks.
            state.is_idle = state.watched.is_empty();
        }
        for log in awaited.iter() {
            // `check_for_waiters` itself wakes the readers, also after an error.
            let _ = check_for_waiters(log, NAMES_AGE_ASLEEP);
        }
    }

    /// The periodic check for many logs. A log is quiet if it was up to date at a check, and the OS has reported no
    /// change in its directory since. Refreshes all logs that are not quiet, and a rotating few of the quiet ones.
    /// Returns false if no log can count as quiet now, so that the caller must check all.
    fn check_many(&self) -> bool {
        // `quiet_checks` advances at each call, so that other quiet logs have their turn.
        let mut state = self.state.lock();
        state.quiet_checks = state.quiet_checks.wrapping_add(CHECKED_MAX);
        let logs = Vec::from_iter(state.watched.values().filter_map(Weak::upgrade));
        let quiet = Arc::clone(&state.quiet);
        let was_asked_recently = state.asked_at.is_some_and(|at| at.elapsed() < QUIET_TIME);
        let rotation = state.quiet_checks;
        drop(state);
        let has_readers = was_asked_recently || logs.iter().any(|log| log.waiters.are_waiting());
        if !has_readers || !logs.first().is_some_and(|log| self.finds_quiet_logs(&log.env.root, logs.len())) {
            return false;
        }
        let mut now_quiet = QuietLogs::clone(&quiet);
        let first_index = rotation % logs.len();
        for (rank, log) in logs.iter().cycle().skip(first_index).take(logs.len()).enumerate() {
            if rank < CHECKED_MAX || !quiet.contains(log) {
                let end = log.log_end();
                // A log becomes quiet if it is up to date, has not grown, and its file system reports all changes. The
                // age zero forces a listing of its directory.
                if check_for_waiters(log, Duration::ZERO)
                    && log.log_end() == end
                    && self.watch().reports_all(&log.dir)
                {
                    now_quiet.0.insert(Arc::as_ptr(log).addr());
                } else if quiet.contains(log) {
                    // A quiet log has changed without a report, as when the whole store is moved. So no log counts as
                    // quiet any more.
                    self.state.lock().quiet = Arc::default();
                    log.waiters.notify();
                    return false;
                }
            }
        }
        // A report ends the watch of a log, but only this thread handles reports. So all logs in `now_quiet` are still
        // watched.
        self.state.lock().quiet = Arc::new(now_quiet);
        true
    }

    pub(crate) fn stop(&self) {
        let thread = {
            let mut state = self.state.lock();
            state.stopped = true;
            state.thread.take()
        };
        let Some(thread) = thread else { return };
        self.watch().wake();
        // This may be the thread itself, if a task that it woke has dropped the store.
        if thread.thread().id() != std::thread::current().id() {
            // A panic of the thread needs no further handling.
            let _ = thread.join();
        }
    }

    /// Returns when the next check is due, if there is no thread for it.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        let state = self.state.lock();
        (state.thread.is_none() && !state.polled.is_empty()).then_some(FOLLOW_INTERVAL)
    }
}

/// A filter for the lists of watched and polled logs. If `log` has waiting readers, adds it to `awaited` and returns
/// true. If not, returns false and clears its flag `announced`, so that the next reader registers the log again.
fn keep_if_awaited(log: &Weak<Log>, awaited: &mut Vec<Arc<Log>>) -> bool {
    let Some(log) = log.upgrade() else { return false };
    if let Some(follow) = &log.follow
        && !log.waiters.are_waiting()
    {
        follow.announced.store(false, Ordering::SeqCst);
        // Check again: a reader that began to wait just now may have seen `announced` set, and then relies on the log
        // staying in the list. So the log is dropped only if no reader waits, or if a reader has set the flag again and
        // so registers the log itself.
        if !log.waiters.are_waiting() || follow.announced.swap(true, Ordering::SeqCst) {
            return false;
        }
    }
    awaited.push(log);
    true
}

/// Refreshes a log for its waiting readers. They are also woken after an error or if settings may have changed, so that
/// they handle that themselves. They are not woken without a reason, or readers that poll would never sleep. Returns
/// true if the log is up to date.
fn check_for_waiters(log: &Log, names_age: Duration) -> bool {
    let Some(follower) = log.follower() else { return false };
    let refreshed = follower.refresh_within(names_age);
    if follower.lacks_committed_end() {
        log.waiters.notify();
        return false;
    }
    refreshed.is_ok()
}
