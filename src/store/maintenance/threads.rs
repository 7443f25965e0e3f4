//! The maintenance of a store, as tasks for the threads that all stores share.
//!
//! One task finds out which jobs are due, and never accesses files. Up to `flush_threads` others do these jobs, at most
//! one for each partition or producer. Each kind of [`SlowWork`] has a further task, so that it delays neither syncs
//! nor the other kinds. A read-only store has only one task, which closes the files that its writer has deleted.
//!
//! Up to eight further tasks call the delivery hooks that other threads have handed on, and free space for async
//! senders.
//!
//! The tasks of a store begin 50 ms after its open, unless work wakes them earlier. A close drops those that sleep.

use std::collections::{HashMap, HashSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};

use super::{Job, RELEASE_INTERVAL, SlowWork};
use crate::base::error::Result;
use crate::base::sync::{Arc, Background, Mutex, Task, TaskQueue};
use crate::base::time::{ClockWatch, sleep_for};
use crate::log::LogEnv;
use crate::store::StoreInner;

/// How long the search for jobs pauses while some are running or about to be due.
const TICK: Duration = Duration::from_millis(1);

/// How long a job that has failed waits, although it is still due.
const RETRY: Duration = Duration::from_millis(100);

/// How long a task sleeps when nothing is due. It can be woken earlier.
const IDLE: Duration = Duration::from_secs(3_600);

pub(in crate::store) struct Threads {
    tasks: Arc<Tasks>,
    /// Disconnects when the last task has dropped its reference to the store.
    ended: Receiver<()>,
    background: Arc<Background>,
    _watch: ClockWatch,
}

/// What the tasks of a store share.
struct Tasks {
    store: Arc<StoreInner>,
    queue: Arc<TaskQueue>,
    flush_threads: usize,
    jobs: Mutex<Jobs>,
    /// Set when the tasks must end. A running compaction may go on until this time.
    stop: OnceLock<Instant>,
    /// The sender of `Threads::ended`. It is the last field, so that it is dropped after the store.
    _running: Sender<()>,
}

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    /// The keys of the jobs that wait or run. No other job with such a key is added.
    keys: HashSet<usize>,
    /// The keys of the jobs that have failed, and when they did.
    failed: HashMap<usize, Instant>,
    /// The number of tasks that do jobs.
    runners: usize,
}

impl Threads {
    /// Starts the maintenance tasks of a store on the shared threads: the timer that dispatches jobs, and one task for
    /// each kind of slow work. A read-only store gets only the task that closes deleted files.
    pub(in crate::store) fn start(store: &Arc<StoreInner>, flush_threads: usize) -> Result<Threads> {
        let background = Background::shared()?;
        // Nothing is ever sent. `stop` waits until the channel disconnects.
        let (_running, ended) = bounded(0);
        let tasks = Arc::new(Tasks {
            store: Arc::clone(store),
            queue: Arc::clone(&background.queue),
            flush_threads,
            jobs: Mutex::default(),
            stop: OnceLock::new(),
            _running,
        });
        let for_jobs = Arc::clone(&tasks);
        if store.env.is_read_only() {
            store.env.flush.timer.start(&tasks.queue, move || for_jobs.release_deleted_files());
        } else {
            store.env.flush.timer.start(&tasks.queue, move || for_jobs.start_due_jobs());
            for work in SlowWork::ALL {
                let for_work = Arc::clone(&tasks);
                work.timer(&store.env).start(&tasks.queue, move || for_work.do_slow_work(work));
            }
        }
        // A `ManualClock` wakes all tasks when it is moved.
        let _watch = ClockWatch::default();
        _watch.start(&*store.env.clock, &store.env, wake_all);
        Ok(Threads { tasks, ended, background, _watch })
    }

    /// Stops the tasks after they have finished their jobs. A compaction that has not ended by `end` is cancelled.
    pub(in crate::store) fn stop(self, store: &StoreInner, end: Instant) {
        self.tasks.stop.get_or_init(|| end);
        store.env.flush.timer.stop();
        for work in SlowWork::ALL {
            work.timer(&store.env).stop();
        }
        // Drop this reference first, because the channel below disconnects only when no reference to `Tasks` is left.
        drop(self.tasks);
        // Nothing is ever sent, so `recv` returns when the last task has ended and dropped its reference.
        let _ = self.ended.recv();
        drop(self.background);
    }
}

fn wake_all(env: &LogEnv) {
    env.flush.timer.wake_always();
    for work in SlowWork::ALL.iter() {
        work.timer(env).wake_always();
    }
}

impl Tasks {
    fn is_stopping(&self) -> bool {
        self.stop.get().is_some()
    }

    /// Queues the jobs that are due, except those that have just failed. Returns how long to sleep before the next
    /// call, or `None` if the store is stopping.
    fn start_due_jobs(self: &Arc<Self>) -> Option<Duration> {
        if self.is_stopping() {
            return None;
        }
        let timer = &self.store.env.flush.timer;
        // Announce the sleep before looking for due jobs, so that a wake-up in between is not lost.
        timer.prepare_sleep();
        let now = self.store.env.clock.monotonic();
        // Pass on the messages about failures that are still queued for the logger.
        self.store.env.failures.log_waiting();
        let (due, next_in) = self.store.scheduler.due(&self.store);
        // A job that has just failed is paused for `RETRY`, in real time. The deadlines are on the store's clock.
        let (paused, due): (Vec<Job>, Vec<Job>) = {
            let failed = &mut self.jobs.lock().failed;
            failed.retain(|_, at| at.elapsed() < RETRY);
            due.into_iter().partition(|job| failed.contains_key(&job.key()))
        };
        let mut next_in = next_in.unwrap_or(IDLE);
        if !paused.is_empty() {
            next_in = next_in.min(RETRY);
        }
        // While jobs are due, look again after the shortest pause, `TICK`. If none is due, sleep until the next
        // deadline.
        let pause = if due.is_empty() { next_in.clamp(TICK, IDLE) } else { TICK };
        for job in due {
            self.add(job);
        }
        Some(timer.sleep_time(now, pause))
    }

    /// Queues a job unless one with its key waits or runs, and starts another runner if fewer than `flush_threads` are
    /// active.
    fn add(self: &Arc<Self>, job: Job) {
        let mut jobs = self.jobs.lock();
        if !jobs.keys.insert(job.key()) {
            return;
        }
        jobs.waiting.push_back(job);
        if jobs.runners < self.flush_threads {
            jobs.runners += 1;
            drop(jobs);
            self.queue.submit(Arc::clone(self) as Arc<dyn Task>);
        }
    }

    /// Takes the next job. Returns `None` if there is none; the calling runner is then no longer counted, and must end.
    fn next_job(&self) -> Option<Job> {
        let mut jobs = self.jobs.lock();
        let job = jobs.waiting.pop_front();
        if job.is_none() {
            jobs.runners -= 1;
        }
        job
    }

    /// Runs one slice of `work` if it is due. Returns how long to sleep before the next call, or `None` if the store is
    /// stopping.
    fn do_slow_work(&self, work: SlowWork) -> Option<Duration> {
        if self.is_stopping() {
            return None;
        }
        let StoreInner { env, scheduler, .. } = &*self.store;
        // Announce the sleep before reading the deadline, so that a wake-up in between is not lost.
        work.timer(env).prepare_sleep();
        let due = work.due(scheduler);
        let now = env.clock.monotonic();
        if due > now {
            return Some(work.timer(env).sleep_time(now, sleep_for(due - now).min(IDLE)));
        }
        let is_cancelled = || self.stop.get().is_some_and(|end| Instant::now() >= *end);
        // The work reports its own failure, and is tried again.
        let _ = work.run_slice(scheduler, &is_cancelled);
        // No sleep: more slices may be due.
        Some(Duration::ZERO)
    }

    /// Closes the files that the writer has deleted. Returns the time until the next call, or `None` if the store is
    /// stopping.
    fn release_deleted_files(&self) -> Option<Duration> {
        if self.is_stopping() {
            return None;
        }
        self.store.release_deleted_files();
        Some(RELEASE_INTERVAL)
    }
}

impl Task for Tasks {
    /// Runs queued jobs until none is left. A job that fails or panics is recorded, so that it pauses before its next
    /// run.
    fn run(self: Arc<Self>) {
        while let Some(job) = self.next_job() {
            // After a panic, which the panic hook has printed, the job is still due.
            let done = catch_unwind(AssertUnwindSafe(|| job.run(&self.store)));
            let mut jobs = self.jobs.lock();
            jobs.keys.remove(&job.key());
            if !matches!(done, Ok(Ok(()))) {
                jobs.failed.insert(job.key(), Instant::now());
            }
        }
    }
}
