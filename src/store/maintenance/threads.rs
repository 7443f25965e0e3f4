//! The threads that do the maintenance of a store.
//!
//! `logstead-timer` finds out what is due, and never accesses files. The `logstead-flush` threads do that work, at most
//! one of them for each partition or producer. `logstead-clean` deletes, compacts and indexes on its own schedule, so
//! that this slow work does not delay any syncs.

use std::collections::HashSet;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::Job;
use crate::error::{Error, Result};
use crate::store::Shared;
use crate::sync::{Arc, AtomicBool, Mutex, Ordering, Rank, callback};

/// How long the timer pauses while work is running or about to be due.
const TICK: Duration = Duration::from_millis(1);

/// How long the timer sleeps when nothing is due. It can be woken earlier.
const IDLE: Duration = Duration::from_secs(3_600);

pub(in crate::store) struct Threads {
    timer: JoinHandle<()>,
    cleaner: JoinHandle<()>,
    flushers: Arc<Flushers>,
    stop: Arc<AtomicBool>,
}

impl Threads {
    pub(in crate::store) fn start(shared: &Arc<Shared>, flush_threads: usize) -> Result<Threads> {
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
                shared.context.flush.timer.wake_always();
                let _ = timer.join();
                Err(error)
            }
        }
    }

    /// Stops the threads after they have finished their jobs.
    pub(in crate::store) fn stop(self, shared: &Shared) {
        self.stop.store(true, Ordering::SeqCst);
        shared.context.flush.timer.wake_always();
        // If a thread has panicked, there is nothing left to do for it.
        let _ = self.timer.join();
        shared.context.cleaner.wake.wake_always();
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
        shared.context.flush.timer.fall_asleep();
        let now = shared.context.clock.monotonic();
        let (jobs, next) = shared.scheduler.due(shared);
        let busy = !jobs.is_empty();
        for job in jobs {
            flushers.hand_out(shared, job);
        }
        if !stop.load(Ordering::SeqCst) {
            let pause = if busy { TICK } else { next.map_or(IDLE, |next| next.clamp(TICK, IDLE)) };
            shared.context.flush.timer.sleep(now, pause);
        }
    }
}

fn run_cleaner(shared: &Shared, stop: &AtomicBool) {
    while !stop.load(Ordering::SeqCst) {
        shared.context.cleaner.wake.fall_asleep();
        let (due, now) = (shared.scheduler.cleaning_due(), shared.context.clock.monotonic());
        if due <= now {
            // Errors are reported by `explain_retention`, and the work is tried again.
            let _ = shared.scheduler.clean(&|| stop.load(Ordering::SeqCst));
        } else if !stop.load(Ordering::SeqCst) {
            shared.context.cleaner.wake.sleep(now, (due - now).min(IDLE));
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
                    let _ = job.run(&shared);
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
