//! Lets three or more threads that commit different logs at the same time share a frame. Each of them is the group
//! commit leader of its log. One writes the frame for all, and those that arrive meanwhile wait for the next one.
//!
//! Invariants:
//! - A thread keeps the lead of its log, and waits, until the frame that took the log has ended.
//! - The writer of a frame waits for no leader and syncs no other file, so a slow or failed log delays no other one. A
//!   log that the frame has not committed is synced by its own thread.
//! - Each thread wakes the readers and calls the hooks of its own log only, because it may hold locks that those of
//!   other logs need.

use std::time::{Duration, Instant};

use crate::base::sync::callback::{DelayedNotifications, Notifications};
use crate::base::sync::{Arc, AtomicBool, AtomicUsize, Condvar, Mutex, Ordering};
use crate::log::Log;
use crate::log::flush::gather::{AdaptiveGather, gather};
use crate::log::journal::Journal;

/// This many threads sync their own files at the same time, before further ones begin to share frames. So a program
/// with one sender and one reader that commits offsets needs no journal.
const OWN_SYNCS_MAX: usize = 2;

#[derive(Debug, Default)]
pub(super) struct SharedFrames {
    /// The threads that sync a log for a caller, or wait for a frame.
    committing: AtomicUsize,
    /// Whether the next frame is expected to have several logs.
    expects_several: AtomicBool,
    /// How many of the threads that the last frame has served have not begun to wait again.
    absent: AtomicUsize,
    gather: AdaptiveGather,
    queue: Mutex<FrameQueue>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct FrameQueue {
    waiting: Vec<Arc<LentLog>>,
    has_writer: bool,
    /// How many frames have taken their logs, and how many have ended.
    taken: u64,
    ended: u64,
    /// How many logs the next frame can expect: those of the last one, and those that were waiting when it ended.
    expected: usize,
    /// How long the last frame took.
    took: Duration,
}

/// A log whose leader lets another thread commit it.
#[derive(Debug)]
pub(super) struct LentLog {
    pub(super) log: Arc<Log>,
    /// The wake-ups and hooks of the commit. The thread that lent the log runs them.
    pub(super) notifications: Notifications,
}

/// Counts a thread that commits a log, until it is dropped.
pub(in crate::log) struct Committing<'l> {
    log: &'l Arc<Log>,
    others: usize,
}

impl<'l> Committing<'l> {
    /// The caller leads the sync of the log.
    pub(in crate::log) fn begin(log: &'l Arc<Log>) -> Self {
        let others = log.env.journal.shared.committing.fetch_add(1, Ordering::Relaxed);
        Committing { log, others }
    }

    /// Commits what was written to the log with a journal frame that it shares with other logs, if those are being
    /// committed too. Returns how long that frame took, or `None` if the caller has to sync the log's file.
    pub(in crate::log) fn share_frame(&self) -> Option<Duration> {
        let log = self.log;
        let journal = &log.env.journal;
        // Frames are shared if enough other threads are committing, or if the last frame suggests that more logs will
        // come.
        let is_contended = self.others >= OWN_SYNCS_MAX;
        if !is_contended && !journal.shared.expects_several.load(Ordering::Relaxed) {
            return None;
        }
        let end = log.log_end();
        if !log.settings.on_disk() || log.high_watermark() >= end {
            return None;
        }
        if !journal.takes_frames() {
            // The store has no open journal. Count the sync that a journal would have saved: when there are enough of
            // them, the store creates a journal.
            let saved_syncs = usize::from(is_contended);
            journal.note_extra_syncs(&log.env, saved_syncs);
            return None;
        }
        if !journal.can_take(log) {
            return None;
        }
        // Lend the log to the thread that writes the frame. That thread collects the log's wake-ups and hooks in
        // `notifications`, and this thread runs them.
        let lent = Arc::new(LentLog { log: Arc::clone(log), notifications: Notifications::default() });
        let took = journal.shared.wait_for_frame(&lent);
        lent.notifications.notify();
        // The frame may have failed, or left this log out.
        (log.high_watermark() >= end).then_some(took)
    }
}

impl Drop for Committing<'_> {
    fn drop(&mut self) {
        self.log.env.journal.shared.committing.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Journal {
    /// Counts a thread that begins to wait for the commit of any log. Returns false if the last frame expects no more.
    pub(in crate::log) fn note_arrival(&self) -> bool {
        let one_less = |absent: usize| absent.checked_sub(1);
        self.shared.absent.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less).is_ok()
    }

    /// Gives the threads of the last frame time to append again. They can come back to any log, so a leader that waited
    /// for those of its own log would often wait in vain, and miss the next frame.
    pub(in crate::log) fn gather(&self, last_sync: Duration) {
        self.shared.gather.wait(last_sync, || self.shared.absent.load(Ordering::Relaxed) == 0);
    }
}

impl SharedFrames {
    /// Queues `lent`, a log that this thread lets another one commit, for the next frame of the journal. Waits for the
    /// end of that frame, and writes it if no other thread does. Returns how long the frame took.
    fn wait_for_frame(&self, lent: &Arc<LentLog>) -> Duration {
        let env = &lent.log.env;
        // Wakers and the clock are user code, which must not run while other threads wait for this one. So the
        // notifications of this thread are delayed until the function returns, and the clock is read now.
        let _later = DelayedNotifications::begin();
        let _frozen = env.freeze_clock();
        let mut queue = self.queue.lock();
        queue.waiting.push(Arc::clone(lent));
        // Frames are numbered. The next one to take the waiting logs takes this one too.
        let own_frame = queue.taken + 1;
        while queue.has_writer {
            self.ended.wait(&mut queue);
            if queue.ended >= own_frame {
                return queue.took;
            }
        }
        // No other thread writes a frame, so this one does. `gather` first waits briefly until as many logs are queued
        // as the last frame suggests.
        queue.has_writer = true;
        let expected = queue.expected;
        let last_frame = queue.took;
        drop(queue);
        gather(last_frame, || self.queue.lock().waiting.len() >= expected);
        let frame = self.take_waiting();
        env.commit_lent(&frame.logs);
        frame.began.elapsed()
    }

    fn take_waiting(&self) -> SharedFrame<'_> {
        let mut queue = self.queue.lock();
        queue.taken += 1;
        SharedFrame { frames: self, logs: std::mem::take(&mut queue.waiting), began: Instant::now() }
    }
}

/// A frame that is being written. Dropping it wakes its threads, and lets the next one begin.
struct SharedFrame<'f> {
    frames: &'f SharedFrames,
    logs: Vec<Arc<LentLog>>,
    began: Instant,
}

impl Drop for SharedFrame<'_> {
    fn drop(&mut self) {
        let mut queue = self.frames.queue.lock();
        queue.has_writer = false;
        queue.ended += 1;
        // The next frame can expect the logs of this one again, and those that are already waiting.
        queue.expected = self.logs.len() + queue.waiting.len();
        queue.took = self.began.elapsed();
        let served = self.logs.iter().map(|lent| 1 + lent.log.followers());
        self.frames.absent.store(served.sum(), Ordering::Relaxed);
        self.frames.expects_several.store(queue.expected > 1, Ordering::Relaxed);
        drop(queue);
        self.frames.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;
    use crate::base::config::TopicConfig;
    use crate::disk::{FaultKind, FaultOp, SimDisk};
    use crate::store::{Maintenance, Store};
    use crate::topic::{Record, Topic};

    const LOGS: i32 = 8;

    fn open(disk: &SimDisk) -> (Store, Topic) {
        let options = Store::options().maintenance(Maintenance::Manual).eager_journal(1 << 20, true);
        let store = options.disk(disk).open("/s").unwrap();
        let topic = store.open_topic("t", TopicConfig::keep_all().partitions(LOGS as u32)).unwrap();
        (store, topic)
    }

    /// Has a thread for each log wait for one record, so that the first one gets a frame and all others share the
    /// next one. Returns the number of syncs. Each hook must run on the thread of its own record.
    fn commit_at_once(disk: &SimDisk, before_frames: impl FnOnce()) -> u64 {
        let (store, topic) = open(disk);
        let record = |partition| Record::to(&topic).partition(partition).value("v");
        store.producer().unwrap().send_all((0..LOGS).map(record)).unwrap();
        let log = topic.inner.log(0).unwrap();
        let journal = &log.env.journal;
        let _others = [(); OWN_SYNCS_MAX].map(|()| Committing::begin(&log));
        let before = disk.counts().syncs;
        let commit = |partition| {
            let producer = store.producer().unwrap();
            let (called, calls) = mpsc::channel();
            producer.on_delivery(move |_| called.send(thread::current().id()).unwrap()).unwrap();
            assert_eq!(producer.send(record(partition)).unwrap().wait().unwrap().offset, 1);
            assert_eq!(calls.try_recv(), Ok(thread::current().id()));
        };
        let wait_until = |is_ready: &dyn Fn(&FrameQueue) -> bool| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !is_ready(&journal.shared.queue.lock()) {
                assert!(Instant::now() < deadline, "the threads do not wait for a frame");
                thread::yield_now();
            }
        };
        thread::scope(|scope| {
            let _no_frame = journal.frame.lock();
            scope.spawn(|| commit(0));
            wait_until(&|queue| queue.taken == 1);
            for partition in 1..LOGS {
                scope.spawn(move || commit(partition));
            }
            wait_until(&|queue| queue.waiting.len() == LOGS as usize - 1);
            before_frames();
        });
        let syncs = disk.counts().syncs - before;
        for seed in 0..4 {
            let (_store, topic) = open(&disk.crash(seed));
            for partition in 0..LOGS {
                assert_eq!(topic.partition(partition).unwrap().try_high_watermark().unwrap(), 2);
            }
        }
        syncs
    }

    #[test]
    fn threads_that_wait_for_different_logs_share_one_sync_and_survive_a_power_cut() {
        assert_eq!(commit_at_once(&SimDisk::new(1), || ()), 2);
    }

    #[test]
    fn after_a_shared_frame_has_failed_each_thread_syncs_its_own_file() {
        let disk = SimDisk::new(1);
        let syncs = commit_at_once(&disk, || disk.fail_nth(FaultOp::SyncData, 2, FaultKind::Io, false));
        assert!(syncs >= LOGS as u64, "{syncs}");
    }

    #[test]
    fn a_thread_that_waits_alone_writes_no_frame() {
        let (store, topic) = open(&SimDisk::new(1));
        let producer = store.producer().unwrap();
        for partition in 0..LOGS {
            producer.send(Record::to(&topic).partition(partition).value("v")).unwrap().wait().unwrap();
        }
        assert_eq!(topic.inner.log(0).unwrap().env.journal.shared.queue.lock().taken, 0);
    }
}
