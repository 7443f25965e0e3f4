//! The maintenance work of a store: batches after `linger.ms`, syncs after `flush.ms`, offset files, and
//! expired members of groups.
//!
//! `Store::maintain` does the work that is due, for programs without threads. Otherwise the store's threads
//! do the same. `logstead-timer` finds out what is due, and never accesses files. The `logstead-flush`
//! threads do the work, at most one of them for each partition or producer. `logstead-clean` frees disk space
//! and tends the indexes by keys on its own schedule, so that this slow work does not delay any syncs.

pub(super) mod compaction;
pub(super) mod explain;
pub(super) mod index;
pub(super) mod retention;

use std::collections::HashSet;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::Shared;
use super::producers::EXPIRATION_INTERVAL;
use crate::error::{Error, Result, each};
use crate::log::{Log, OFFSET_FILES_INTERVAL};
use crate::producer::Shared as ProducerShared;
use crate::sync::{Arc, AtomicBool, Mutex, Ordering, Rank, callback};

/// How long the timer pauses while work is running or about to be due.
const TICK: Duration = Duration::from_millis(1);

/// How long the timer sleeps when nothing is due. It can be woken earlier.
const IDLE: Duration = Duration::from_secs(3_600);

/// The result of [`Store::maintain`](crate::Store::maintain).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Maintained {
    /// How long until the next work is due, if any is known.
    pub next_due: Option<Duration>,
}

enum Job {
    Drain(Arc<ProducerShared>),
    Sync(Arc<Log>),
    OffsetFiles,
    ExpireProducers,
    Groups,
    Transactions,
    #[cfg(feature = "metrics")]
    Export,
}

impl Job {
    /// Identifies the producer, partition or task. Only one job with the same key runs at a time.
    fn key(&self) -> usize {
        match self {
            Job::Drain(producer) => Arc::as_ptr(producer).addr(),
            Job::Sync(log) => Arc::as_ptr(log).addr(),
            Job::OffsetFiles => 0,
            Job::ExpireProducers => 2,
            Job::Groups => 1,
            Job::Transactions => 4,
            #[cfg(feature = "metrics")]
            Job::Export => 3,
        }
    }
}

impl Shared {
    /// Returns the work that is due now, and how long until the next is due.
    fn due(&self) -> (Vec<Job>, Option<Duration>) {
        let now = self.context.clock.monotonic();
        let (logs, mut next) = self.context.unsynced.due(now);
        let mut sooner = |left: Duration| next = Some(next.map_or(left, |n| n.min(left)));
        let mut jobs: Vec<Job> = Vec::new();
        for (producer, due) in self.lingering.due() {
            if due <= now { jobs.push(Job::Drain(producer)) } else { sooner(due - now) }
        }
        // While another thread writes the offset files, they are not due.
        if let Some(offset_files) = self.offset_files.try_lock()
            && self.context.offset_files_due.load(Ordering::SeqCst)
        {
            let due = offset_files.written_at + OFFSET_FILES_INTERVAL;
            if due <= now { jobs.push(Job::OffsetFiles) } else { sooner(due - now) }
        }
        match self.groups.due(now) {
            (true, _) => jobs.push(Job::Groups),
            (false, left) => left.into_iter().for_each(&mut sooner),
        }
        match self.coordinator.due(now) {
            (true, _) => jobs.push(Job::Transactions),
            (false, left) => left.into_iter().for_each(&mut sooner),
        }
        jobs.extend(logs.into_iter().map(Job::Sync));
        // The timer is not woken for this, because it does no harm if it happens late.
        if *self.expired_at.lock() + EXPIRATION_INTERVAL <= now {
            jobs.push(Job::ExpireProducers);
        }
        #[cfg(feature = "metrics")]
        if let Some(due) = self.export_due() {
            if due <= now {
                jobs.push(Job::Export)
            } else {
                next = Some(next.map_or(due - now, |n| n.min(due - now)))
            }
        }
        (jobs, next)
    }

    fn run(&self, job: &Job) -> Result<()> {
        match job {
            Job::Drain(producer) => {
                producer.drain_due(self.context.clock.monotonic());
                Ok(())
            }
            Job::Sync(log) => log.sync_due(),
            Job::OffsetFiles => self.write_offset_files(),
            Job::ExpireProducers => {
                self.expire_producers();
                self.expire_transactional_ids();
                Ok(())
            }
            Job::Groups => self.groups.tick(),
            Job::Transactions => self.coordinator.tick(),
            #[cfg(feature = "metrics")]
            Job::Export => {
                self.export();
                Ok(())
            }
        }
    }

    pub(super) fn maintain(&self) -> Result<super::Maintained> {
        if let Some(lookout) = &self.context.lookout {
            lookout.look_at_others();
            return Ok(super::Maintained { next_due: lookout.next_due() });
        }
        let (jobs, _) = self.due();
        let done = each(jobs.iter().map(|job| self.run(job)));
        let now = self.context.clock.monotonic();
        let done = match self.clean_due() <= now {
            true => done.and(self.clean_slice().map(drop)),
            false => done,
        };
        done.and(self.compaction_slice(&|| false)).and(self.index_slice())?;
        let clean = self.cleaner_due().saturating_sub(self.context.clock.monotonic());
        let next = self.due().1;
        Ok(super::Maintained { next_due: Some(next.map_or(clean, |next| next.min(clean))) })
    }
}

impl Shared {
    /// Returns when there is something to delete, to compact or to index, on the monotonic clock.
    fn cleaner_due(&self) -> Duration {
        let clean = self.clean_due().min(self.index_due());
        self.compaction_due().map_or(clean, |compaction| compaction.min(clean))
    }
}

pub(super) struct Threads {
    timer: JoinHandle<()>,
    cleaner: JoinHandle<()>,
    flushers: Arc<Flushers>,
    stop: Arc<AtomicBool>,
}

impl Threads {
    pub(super) fn start(shared: &Arc<Shared>, flush_threads: usize) -> Result<Threads> {
        let (jobs, taken) = unbounded();
        let flushers = Arc::new(Flushers {
            jobs: Mutex::new(Some(jobs)),
            taken,
            at_work: Mutex::default(),
            threads: Mutex::ranked(Rank::FlushThreads, Vec::new()),
            threads_max: flush_threads,
        });
        let stop = Arc::new(AtomicBool::new(false));
        let timer = {
            let (shared, flushers, stop) = (Arc::clone(shared), Arc::clone(&flushers), Arc::clone(&stop));
            spawn("logstead-timer", move || run_timer(&shared, &flushers, &stop))?
        };
        let cleaner = {
            let (shared, stop) = (Arc::clone(shared), Arc::clone(&stop));
            spawn("logstead-clean", move || run_cleaner(&shared, &stop))
        };
        match cleaner {
            Ok(cleaner) => Ok(Threads { timer, cleaner, flushers, stop }),
            Err(error) => {
                stop.store(true, Ordering::SeqCst);
                shared.context.wake.wake_always();
                let _ = timer.join();
                Err(error)
            }
        }
    }

    /// Stops the threads after they have finished their jobs.
    pub(super) fn stop(self, shared: &Shared) {
        self.stop.store(true, Ordering::SeqCst);
        shared.context.wake.wake_always();
        // If a thread has panicked, there is nothing left to do for it.
        let _ = self.timer.join();
        shared.context.upkeep.wake.wake_always();
        let _ = self.cleaner.join();
        self.flushers.jobs.lock().take();
        for thread in std::mem::take(&mut *self.flushers.threads.lock()) {
            let _ = thread.join();
        }
    }
}

/// Starts a thread that closing the store waits for.
fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>> {
    let body = || {
        callback::belong_to_store();
        body();
    };
    Builder::new()
        .name(name.to_owned())
        .spawn(body)
        .map_err(|error| Error::io(name.as_ref(), "start thread", &error))
}

fn run_timer(shared: &Arc<Shared>, flushers: &Arc<Flushers>, stop: &AtomicBool) {
    while !stop.load(Ordering::SeqCst) {
        shared.context.wake.fall_asleep();
        let now = shared.context.clock.monotonic();
        let (jobs, next) = shared.due();
        let busy = !jobs.is_empty();
        for job in jobs {
            flushers.hand_out(shared, job);
        }
        if !stop.load(Ordering::SeqCst) {
            let pause = if busy { TICK } else { next.map_or(IDLE, |next| next.clamp(TICK, IDLE)) };
            shared.context.wake.sleep(now, pause);
        }
    }
}

fn run_cleaner(shared: &Shared, stop: &AtomicBool) {
    while !stop.load(Ordering::SeqCst) {
        shared.context.upkeep.wake.fall_asleep();
        let (due, now) = (shared.cleaner_due(), shared.context.clock.monotonic());
        if due <= now {
            // Errors are reported by `explain_retention`, and the work is tried again. Deleting comes first,
            // because it frees space.
            if shared.clean_due() <= now {
                let _ = shared.clean_slice();
            }
            let _ = shared.compaction_slice(&|| stop.load(Ordering::SeqCst));
            let _ = shared.index_slice();
        } else if !stop.load(Ordering::SeqCst) {
            shared.context.upkeep.wake.sleep(now, (due - now).min(IDLE));
        }
    }
}

/// The threads that access files. Another one is started when there is work for it.
struct Flushers {
    /// `None` once the store is closing.
    jobs: Mutex<Option<Sender<Job>>>,
    taken: Receiver<Job>,
    at_work: Mutex<HashSet<usize>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    threads_max: usize,
}

impl Flushers {
    fn hand_out(self: &Arc<Self>, shared: &Arc<Shared>, job: Job) {
        let at_work = {
            let mut at_work = self.at_work.lock();
            if !at_work.insert(job.key()) {
                return;
            }
            at_work.len()
        };
        let mut threads = self.threads.lock();
        if threads.len() < self.threads_max && threads.len() < at_work {
            let (flushers, shared) = (Arc::clone(self), Arc::clone(shared));
            let thread = spawn("logstead-flush", move || {
                for job in &flushers.taken {
                    // The partition keeps the error, and its next user gets it.
                    let _ = shared.run(&job);
                    flushers.at_work.lock().remove(&job.key());
                }
            });
            // If no thread can be started, the job stays due and is tried again.
            match thread {
                Ok(thread) => threads.push(thread),
                Err(_) if threads.is_empty() => {
                    self.at_work.lock().remove(&job.key());
                    return;
                }
                Err(_) => {}
            }
        }
        if let Some(jobs) = &*self.jobs.lock() {
            // The receiver exists as long as `self`, so this cannot fail.
            let _ = jobs.send(job);
        }
    }
}
