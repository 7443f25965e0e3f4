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
//! With many logs on a file system that reports every change, a log becomes *quiet* when a check finds nothing left to
//! read. Until its next report, readers and archivers skip it, and only a few quiet logs are checked each time. A
//! reader first takes the pending reports itself, so it does not depend on how soon the thread runs.
//!
//! Invariants:
//! - A quiet log was checked after its watch began, and has had no report since.
//! - Reports are taken and applied under one lock. So none that another thread has taken is still without effect.
//! - When a log ceases to be quiet, the flags of its idle readers are set at once, and the thread wakes them.
//! - A reader announces the log before it checks it for the last time. So a later change is either reported
//!   or found by the next regular check.
//! - Soon after the last reader has stopped waiting and taking reports, no log is checked. No change is reported
//!   twice.
//! - No lock is held while a log is checked.

use std::collections::HashMap;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::base::error::Result;
use crate::base::limits::FOLLOW_INTERVAL;
use crate::base::sync::{
    Arc, AtomicBool, AtomicUsize, Mutex, Notify, OnceLock, Ordering, Rank, Weak, callback,
};
use crate::disk::{Changes, Storage, Watch};
use crate::log::Log;
use crate::log::follower::quiet::Ticket;
use crate::log::follower::{Follower, NAMES_AGE, NAMES_AGE_ASLEEP};

/// How often a log is checked although its changes should be reported. If nothing has changed, this takes one
/// or two system calls.
const UNREPORTED_INTERVAL: Duration = Duration::from_secs(1);

/// How long many logs stay watched without a reader that waits or takes reports.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// With up to this many logs, all are checked in each pass. With more, only this many of the quiet ones are.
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
    /// Set before the first check that can make a log quiet. Until then readers need not take reports.
    may_have_quiet_logs: AtomicBool,
    /// The number of waiting consumers. They do not count as waiters of their idle partitions.
    waiting: AtomicUsize,
}

#[derive(Debug, Default)]
struct WatchedLogs {
    /// The watched logs, by the number of their watch.
    watched: HashMap<i32, Weak<Log>>,
    last_ticket: Ticket,
    /// The logs that the thread has to check, each with a flag that is true if names have changed in its directory.
    reported: Vec<(Weak<Log>, bool)>,
    /// The logs that have ceased to be quiet, and whose readers the thread has to wake.
    to_wake: Vec<Weak<Log>>,
    /// When a reader last relied on quiet logs.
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

/// Whether the directory of a log can still report a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WatchState {
    Running,
    Ended,
}

impl WatchedLogs {
    /// Discards what checks have found out about a log. While its watch runs, a later check can make it quiet.
    fn end_quiet(&mut self, log: &Weak<Log>, watch: WatchState) {
        let Some(strong) = log.upgrade() else { return };
        let ticket = (watch == WatchState::Running).then(|| self.last_ticket.issue());
        if strong.follow.as_ref().is_some_and(|follow| follow.quiet.reset(ticket)) {
            strong.waiters.set_flags();
            self.to_wake.push(Weak::clone(log));
        }
    }

    /// Returns how long the thread may wait for a report.
    fn timeout(&self) -> Option<Duration> {
        if self.has_work_for_thread() {
            Some(Duration::ZERO)
        } else if !self.polled.is_empty() {
            Some(FOLLOW_INTERVAL)
        } else if self.is_idle {
            None
        } else {
            Some(UNREPORTED_INTERVAL)
        }
    }

    /// Moves the logs for which the OS has a report from `watched` to `reported`, and ends their quiet.
    fn take_reports(&mut self, watch: &dyn Watch) {
        let reports = match watch.take() {
            Changes::In(reports) => reports,
            // The OS has dropped reports, so every log may have changed, including the names of its files.
            Changes::Anywhere => self.watched.keys().map(|number| (*number, true)).collect(),
        };
        for (number, have_names_changed) in reports {
            if let Some(log) = self.watched.remove(&number) {
                self.end_quiet(&log, WatchState::Ended);
                self.reported.push((log, have_names_changed));
            }
        }
        for number in watch.arriving() {
            if let Some(log) = self.watched.get(&number).cloned() {
                self.end_quiet(&log, WatchState::Ended);
            }
        }
    }

    fn has_work_for_thread(&self) -> bool {
        !self.reported.is_empty() || !self.to_wake.is_empty()
    }
}

impl Watcher {
    pub(crate) fn new(storage: &Arc<dyn Storage>, own_thread: bool) -> Arc<Watcher> {
        Arc::new(Watcher {
            storage: Arc::clone(storage),
            watch: OnceLock::new(),
            state: Mutex::ranked(Rank::Watcher, WatchedLogs::default()),
            has_no_thread: AtomicBool::new(!own_thread),
            may_have_quiet_logs: AtomicBool::new(false),
            waiting: AtomicUsize::new(0),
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
                // The directory cannot be watched, perhaps because it was removed. So check it now, which the age zero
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
                    state.end_quiet(&earlier_log, WatchState::Ended);
                }
                state.end_quiet(&Arc::downgrade(log), WatchState::Running);
                // If the thread is idle, it sleeps without a timeout. Wake it, so that it resumes its periodic checks.
                if std::mem::take(&mut state.is_idle) || !state.to_wake.is_empty() {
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
    pub(crate) fn finds_quiet_logs(&self, dir: &Path, logs: usize) -> bool {
        logs > CHECKED_MAX && !self.has_no_thread() && self.watch().reports_all(dir)
    }

    /// Returns true if [`Watcher::refresh_changed`] is cheap: there are few logs, or it can skip the quiet ones.
    pub(crate) fn finds_changes_cheaply(&self, dir: &Path, logs: usize) -> bool {
        logs <= CHECKED_MAX || self.finds_quiet_logs(dir, logs)
    }

    /// Ends the quiet of each log that its writer has changed before this call. A reader must call this before it
    /// relies on [`Log::is_quiet`]. The logs stay watched as long as it does so regularly.
    pub(crate) fn take_reports(&self) {
        // A forked process shares the queue of reports with its parent, and must leave them there.
        if !self.may_have_quiet_logs.load(Ordering::SeqCst) || self.storage.check_process().is_err() {
            return;
        }
        let mut state = self.state.lock();
        state.asked_at = Some(Instant::now());
        let had_work = state.has_work_for_thread();
        state.take_reports(self.watch());
        if !had_work && state.has_work_for_thread() {
            self.watch().wake();
        }
    }

    /// Watches these logs and checks them, so that those without news become quiet although no reader waits.
    pub(crate) fn make_quiet(self: &Arc<Self>, logs: &[Arc<Log>]) {
        self.state.lock().asked_at = Some(Instant::now());
        for log in logs.iter().filter(|log| !log.is_quiet()) {
            self.announce(log);
            self.check_for_quiet(log);
        }
    }

    /// Checks a log, and makes it quiet if it is watched, nothing is left to read, and no report has come meanwhile.
    fn check_for_quiet(&self, log: &Log) {
        let Some(follow) = &log.follow else { return };
        self.may_have_quiet_logs.store(true, Ordering::SeqCst);
        let ticket = follow.quiet.ticket();
        // A partition can be a link to another file system.
        if is_settled_after_check(log)
            && let Some(ticket) = ticket
            && self.watch().reports_all(&log.dir)
        {
            follow.quiet.redeem(ticket);
        }
    }

    /// Counts a consumer that is about to wait, so that its idle partitions stay watched.
    pub(crate) fn begin_wait(&self) {
        self.waiting.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn end_wait(&self) {
        self.waiting.fetch_sub(1, Ordering::SeqCst);
    }

    /// Refreshes `logs`, except the quiet ones.
    pub(crate) fn refresh_changed(self: &Arc<Self>, logs: &[Arc<Log>]) -> Result<()> {
        self.state.lock().asked_at = Some(Instant::now());
        self.take_reports();
        for log in logs.iter().filter(|log| !log.is_quiet()) {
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
        match crate::base::sync::spawn("logstead-follow", move || watcher.run()) {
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
            self.watch().sleep(timeout);
            let reported = {
                let mut state = self.state.lock();
                if state.stopped {
                    return;
                }
                state.take_reports(self.watch());
                std::mem::take(&mut state.reported)
            };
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
            let to_wake = std::mem::take(&mut self.state.lock().to_wake);
            for log in to_wake.iter().filter_map(Weak::upgrade) {
                log.waiters.notify();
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
        // An age of zero forces a check of the names in the directory.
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
            for (number, log) in std::mem::take(&mut state.watched) {
                if keep_if_awaited(&log, &mut awaited) {
                    state.end_quiet(&log, WatchState::Running);
                    state.watched.insert(number, log);
                } else {
                    state.end_quiet(&log, WatchState::Ended);
                }
            }
            // With nothing to watch, the thread needs no periodic checks.
            state.is_idle = state.watched.is_empty();
        }
        for log in awaited.iter() {
            // `check_for_waiters` itself wakes the readers, also after an error.
            let _ = check_for_waiters(log, NAMES_AGE_ASLEEP);
        }
    }

    /// The periodic check for many logs. Checks all that are not quiet, and a rotating few of the quiet ones. Returns
    /// false if no log can count as quiet now, so that the caller must check all.
    fn check_many(&self) -> bool {
        // `quiet_checks` advances at each call, so that other quiet logs have their turn.
        let mut state = self.state.lock();
        state.quiet_checks = state.quiet_checks.wrapping_add(CHECKED_MAX);
        let logs = Vec::from_iter(state.watched.values().filter_map(Weak::upgrade));
        let was_asked_recently = state.asked_at.is_some_and(|at| at.elapsed() < QUIET_TIME);
        let rotation = state.quiet_checks;
        drop(state);
        let has_readers = was_asked_recently
            || self.waiting.load(Ordering::SeqCst) > 0
            || logs.iter().any(|log| log.waiters.are_waiting());
        // Quiet logs stay so while most others have had a report and are not watched.
        let has_quiet_logs = logs.iter().any(|log| log.is_quiet());
        let can_be_quiet =
            |log: &Arc<Log>| has_quiet_logs || self.finds_quiet_logs(&log.env.root, logs.len());
        if !has_readers || !logs.first().is_some_and(can_be_quiet) {
            return false;
        }
        let first_index = rotation % logs.len();
        for (rank, log) in logs.iter().cycle().skip(first_index).take(logs.len()).enumerate() {
            if !log.is_quiet() {
                self.check_for_quiet(log);
            } else if rank < CHECKED_MAX && self.has_unreported_change(log) {
                return false;
            }
        }
        true
    }

    /// Returns true if a quiet log has changed without a report, as when the whole store is moved.
    fn has_unreported_change(&self, log: &Log) -> bool {
        let end = log.log_end();
        if is_settled_after_check(log) && log.log_end() == end {
            return false;
        }
        self.state.lock().take_reports(self.watch());
        log.is_quiet()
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

/// Refreshes a log, including the names in its directory. Returns true if only a further write can bring news.
fn is_settled_after_check(log: &Log) -> bool {
    check_for_waiters(log, Duration::ZERO) && log.follower().is_some_and(|follower| follower.is_settled())
}
