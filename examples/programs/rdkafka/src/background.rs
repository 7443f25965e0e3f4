//! The thread that runs the requests of an admin client, and reports statistics. It starts when it is first needed.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::base::{Base, Thread};
use crate::error::Result;
use crate::queue::Event;
use crate::statistics;

/// Work for the thread. `None` ends it.
type Job = Option<Box<dyn FnOnce() + Send>>;

pub(crate) struct Background {
    base: Arc<Base>,
    jobs: Sender<Job>,
    /// `None` when the thread has it.
    unstarted: Mutex<Option<Receiver<Job>>>,
    thread: Thread,
}

impl Background {
    pub(crate) fn new(base: &Arc<Base>) -> Background {
        let (jobs, receiver) = mpsc::channel();
        Background {
            base: Arc::clone(base),
            jobs,
            unstarted: Mutex::new(Some(receiver)),
            thread: Thread::default(),
        }
    }

    pub(crate) fn start(&self) -> Result<()> {
        let mut unstarted = self.unstarted.lock();
        let Some(jobs) = unstarted.take() else { return Ok(()) };
        let base = Arc::clone(&self.base);
        self.thread.start("rdkafka-admin", move || work(&base, &jobs))
    }

    /// Runs a job after those that came before. If there is no thread, the caller runs it.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        let _ = self.start();
        if let Err(mpsc::SendError(Some(job))) = self.jobs.send(Some(Box::new(job))) {
            job();
        }
    }

    /// Finishes the jobs, and ends the thread.
    pub(crate) fn stop(&self) {
        drop(self.unstarted.lock().take());
        let _ = self.jobs.send(None);
        self.thread.join();
    }
}

fn work(base: &Base, jobs: &Receiver<Job>) {
    let period = if base.wanted.statistics { base.settings.period("statistics.interval.ms") } else { None };
    let mut due = period.map(|period| Instant::now() + period);
    loop {
        match jobs
            .recv_timeout(due.map_or(Duration::MAX, |due| due.saturating_duration_since(Instant::now())))
        {
            Ok(Some(job)) => _ = base.guarded(job),
            Err(RecvTimeoutError::Timeout) => {}
            Ok(None) | Err(RecvTimeoutError::Disconnected) => break,
        }
        if due.is_some_and(|due| due <= Instant::now()) {
            base.guarded(|| report(base));
            due = period.map(|period| Instant::now() + period);
        }
    }
    // The last jobs may have added others, which call the program with their results.
    for job in jobs.try_iter().flatten() {
        let _ = base.guarded(job);
    }
}

fn report(base: &Base) {
    // Otherwise the reports for a program that does not poll would fill the memory.
    const WAITING_MAX: usize = 100;
    if base.main.target().count(|event| matches!(event, Event::Statistics(_))) < WAITING_MAX
        && let Some(client) = base.client.get().and_then(Weak::upgrade)
    {
        base.main.push(Event::Statistics(statistics::report(&client)));
    }
}
