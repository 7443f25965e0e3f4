//! The threads that do the maintenance of a store.
//!
//! `logstead-timer` finds out what is due, and never accesses files. The `logstead-flush` threads do that work, at most
//! one of them for each partition or producer. `logstead-clean` deletes, compacts and indexes on its own schedule, so
//! that this slow work does not delay any syncs.

use std::collections::HashSet;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use super::Job;
use crate::error::{Error, Result};
use crate::store::StoreInner;
use crate::sync::{Arc, AtomicBool, Mutex, Ordering, Task, ThreadPool, callback};

/// How long the timer pauses while work is running or about to be due.
const TICK: Duration = Duration::from_millis(1);

/// How long the timer sleeps when nothing is due. It can be woken earlier.
const IDLE: Duration = Duration::from_secs(3_600);

pub(in crate::store) struct Threads {
    timer: JoinHandle<()>,
    cleaner: JoinHandle<()>,
    flushers: Arc<ThreadPool>,
    stop: Arc<AtomicBool>,
}

impl Threads {
    pub(in crate::store) fn start(shared: &Arc<StoreInner>, flush_threads: usize) -> Result<Threads> {
        let flushers = Arc::new(ThreadPool::joinable("logstead-flush", flush_threads));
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
                shared.env.flush.timer.wake_always();
                let _ = timer.join();
                flushers.join();
                Err(error)
            }
        }
    }

    /// Stops the threads after they have finished their jobs.
    pub(in crate::store) fn stop(self, shared: &StoreInner) {
        self.stop.store(true, Ordering::SeqCst);
        shared.env.flush.timer.wake_always();
        // If a thread has panicked, there is nothing left to do for it.
        let _ = self.timer.join();
        shared.env.cleaner.wake.wake_always();
        let _ = self.cleaner.join();
        self.flushers.join();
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

fn run_timer(shared: &Arc<StoreInner>, flushers: &ThreadPool, stop: &AtomicBool) {
    let running: Arc<Mutex<HashSet<usize>>> = Arc::default();
    while !stop.load(Ordering::SeqCst) {
        shared.env.flush.timer.prepare_sleep();
        let now = shared.env.clock.monotonic();
        let (jobs, next) = shared.scheduler.due(shared);
        let busy = !jobs.is_empty();
        for job in jobs {
            let count = {
                let mut running = running.lock();
                running.insert(job.key()).then(|| running.len())
            };
            if let Some(count) = count {
                // If no thread can be started, the job stays due and is tried again.
                flushers.submit(
                    Arc::new(RunningJob { job, store: Arc::clone(shared), keys: Arc::clone(&running) }),
                    count,
                );
            }
        }
        if !stop.load(Ordering::SeqCst) {
            let pause = if busy { TICK } else { next.map_or(IDLE, |next| next.clamp(TICK, IDLE)) };
            shared.env.flush.timer.sleep(now, pause);
        }
    }
}

fn run_cleaner(shared: &StoreInner, stop: &AtomicBool) {
    while !stop.load(Ordering::SeqCst) {
        shared.env.cleaner.wake.prepare_sleep();
        let (due, now) = (shared.scheduler.cleaning_due(), shared.env.clock.monotonic());
        if due <= now {
            // Errors are reported by `explain_retention`, and the work is tried again.
            let _ = shared.scheduler.clean(&|| stop.load(Ordering::SeqCst));
        } else if !stop.load(Ordering::SeqCst) {
            shared.env.cleaner.wake.sleep(now, (due - now).min(IDLE));
        }
    }
}

/// A job that is queued or running. Until it is dropped, no other job with its key is started.
struct RunningJob {
    job: Job,
    store: Arc<StoreInner>,
    keys: Arc<Mutex<HashSet<usize>>>,
}

impl Task for RunningJob {
    fn run(self: Arc<Self>) {
        // The partition keeps the error, and its next user gets it.
        let _ = self.job.run(&self.store);
    }
}

impl Drop for RunningJob {
    fn drop(&mut self) {
        self.keys.lock().remove(&self.job.key());
    }
}
