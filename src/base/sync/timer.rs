//! Repeats a maintenance task when its next work is due, and earlier if other threads announce work. Work that
//! such threads hand over runs beside the task.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::background::{Deadline, TaskQueue};
use super::{AtomicU64, Ordering, Task};

/// How long a task sleeps after a panic.
const AFTER_PANIC: Duration = Duration::from_secs(1);

/// How long a new task sleeps, unless it is woken. A program that exits earlier never runs the task.
const FIRST_SLEEP: Duration = Duration::from_millis(50);

/// The value of `next_sleep_max` that does not limit the next sleep.
const NO_BOUND: u64 = 0;

/// How many threads run the work that was handed over to one task. Further work waits for its turn.
const THREADS_BESIDE_MAX: usize = 8;

/// Wakes a maintenance task if it sleeps. A task that sleeps has no thread.
#[derive(Debug, Default)]
pub(crate) struct TaskWaker {
    /// The time at which the task wakes up by itself, in microseconds of the monotonic clock. 0 means that it is awake,
    /// and [`u64::MAX`] that it is about to sleep.
    wakes_at: AtomicU64,
    /// An upper bound for the task's next sleep, in microseconds, or 0. It is set when the task is woken for work that
    /// is due later. So a program that sends a record every now and then, each with its own `linger.ms`, does not wake
    /// the task for every record.
    next_sleep_max: AtomicU64,
    /// The task. It is never set in a store without threads.
    task: OnceLock<Weak<Repeated>>,
}

impl TaskWaker {
    /// Starts the task: calls `work` soon, and again whenever the time that it has returned is over or the task is
    /// woken. The task ends when `work` returns `None`.
    pub(crate) fn start(
        &self,
        queue: &Arc<TaskQueue>,
        work: impl Fn() -> Option<Duration> + Send + Sync + 'static,
    ) {
        let phase = parking_lot::Mutex::new(Phase::Running);
        let task = Arc::new(Repeated {
            queue: Arc::clone(queue),
            phase,
            work: Box::new(work),
            beside: Default::default(),
        });
        let _ = self.task.set(Arc::downgrade(&task));
        // `phase` stays locked until it holds the deadline, which is the task's key in the queue. A concurrent wake
        // needs that key to run the task early.
        let mut phase = task.phase.lock();
        // Announce the sleep, so that a wake from now on ends it.
        self.prepare_sleep();
        let deadline = queue.submit_after(FIRST_SLEEP, Arc::clone(&task) as Arc<dyn Task>);
        *phase = Phase::Sleeping(deadline);
    }

    /// Has a maintenance thread run `work`, which may take long: it does not delay the task, and a close of the store
    /// waits for it. Returns `false` if there is no task, or if it has ended.
    pub(crate) fn run_beside(&self, work: Arc<dyn Task>) -> bool {
        let Some(task) = self.task.get().and_then(Weak::upgrade) else { return false };
        let mut beside = task.beside.lock();
        beside.waiting.push_back(work);
        if beside.runners < THREADS_BESIDE_MAX {
            beside.runners += 1;
            drop(beside);
            task.queue.submit(Arc::new(RunnerBeside(Arc::clone(&task))));
        }
        true
    }

    /// Has a maintenance thread run the short `work` after `delay`. A close of the store does not wait for it. Returns
    /// `false` if there is no task, or if it has ended.
    pub(crate) fn run_after(&self, delay: Duration, work: Arc<dyn Task>) -> bool {
        let Some(task) = self.task.get().and_then(Weak::upgrade) else { return false };
        task.queue.submit_after(delay, work);
        true
    }

    /// Cancels the task if it sleeps. If it is running, its work is called once more, and that call must return `None`.
    pub(crate) fn stop(&self) {
        if let Some((task, deadline)) = self.end_sleep() {
            drop(task.queue.cancel(deadline));
        }
    }

    /// Wakes the task if it sleeps or has announced a sleep. Costs one atomic load if it is awake.
    pub(crate) fn wake(&self) {
        if self.wakes_at.load(Ordering::SeqCst) != 0 && self.wakes_at.swap(0, Ordering::SeqCst) != 0 {
            self.notify();
        }
    }

    /// Wakes the task, unless its sleep ends before `due` anyway. It is also woken if its sleep should have ended by
    /// `now`, which happens when the user's clock runs faster than the system's.
    pub(crate) fn wake_by(&self, now: Duration, due: Duration) {
        let wakes_at = self.wakes_at.load(Ordering::SeqCst);
        if micros(due) < wakes_at || micros(now) >= wakes_at {
            self.next_sleep_max.store(micros(due.saturating_sub(now)), Ordering::SeqCst);
            self.wake();
        }
    }

    /// Wakes the task even if it has not announced its sleep yet: its next sleep ends at once.
    pub(crate) fn wake_always(&self) {
        self.wakes_at.store(0, Ordering::SeqCst);
        self.notify();
    }

    /// Returns false if the task has announced a sleep, and was not woken since.
    #[cfg(test)]
    pub(crate) fn is_awake(&self) -> bool {
        self.wakes_at.load(Ordering::SeqCst) == 0
    }

    fn notify(&self) {
        if let Some((task, deadline)) = self.end_sleep() {
            task.queue.run_early(deadline);
        }
    }

    /// Marks the task as woken. If it was sleeping, returns it with its key in the queue.
    fn end_sleep(&self) -> Option<(Arc<Repeated>, Deadline)> {
        let task = self.task.get()?.upgrade()?;
        let phase = std::mem::replace(&mut *task.phase.lock(), Phase::Woken);
        match phase {
            Phase::Sleeping(deadline) => Some((task, deadline)),
            Phase::Running | Phase::Woken => None,
        }
    }

    /// Announces a sleep. The task must check once more for due work after this.
    pub(crate) fn prepare_sleep(&self) {
        self.wakes_at.store(u64::MAX, Ordering::SeqCst);
    }

    /// Publishes when the task's sleep ends, and returns the length of the sleep, which is at most `time`. `now` is
    /// when the task began to check for due work, so work that came up since is late by at most the duration of that
    /// check.
    pub(crate) fn sleep_time(&self, now: Duration, time: Duration) -> Duration {
        let time = match self.next_sleep_max.swap(NO_BOUND, Ordering::SeqCst) {
            NO_BOUND => time,
            next_sleep_max => time.min(Duration::from_micros(next_sleep_max)),
        };
        let wakes_at = micros(now.saturating_add(time));
        // `prepare_sleep` has set `wakes_at` to `u64::MAX`. If the task was woken since then, the value is 0 and the
        // exchange fails. That is harmless, because the wake also ends the sleep at once.
        let _ = self.wakes_at.compare_exchange(u64::MAX, wakes_at, Ordering::SeqCst, Ordering::SeqCst);
        time
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

struct Repeated {
    queue: Arc<TaskQueue>,
    phase: parking_lot::Mutex<Phase>,
    work: Box<dyn Fn() -> Option<Duration> + Send + Sync>,
    beside: parking_lot::Mutex<WorkBeside>,
}

/// See [`TaskWaker::run_beside`].
#[derive(Default)]
struct WorkBeside {
    waiting: VecDeque<Arc<dyn Task>>,
    runners: usize,
}

/// Runs the work beside a task. It owns the task, so whoever waits for that to be dropped waits for the work too.
struct RunnerBeside(Arc<Repeated>);

impl Task for RunnerBeside {
    fn run(self: Arc<Self>) {
        loop {
            let mut beside = self.0.beside.lock();
            let Some(work) = beside.waiting.pop_front() else {
                beside.runners -= 1;
                return;
            };
            drop(beside);
            // After a panic the runner goes on, because more work may be waiting.
            drop(catch_unwind(AssertUnwindSafe(|| work.run())));
        }
    }
}

enum Phase {
    Running,
    /// The task was woken, and must run again without a sleep.
    Woken,
    Sleeping(Deadline),
}

impl Task for Repeated {
    /// Runs the work once. Then schedules the task after the returned time, or at once if it was woken meanwhile.
    fn run(self: Arc<Self>) {
        *self.phase.lock() = Phase::Running;
        // `None` ends the task. After a panic it is tried again later.
        let Some(sleep_time) = catch_unwind(AssertUnwindSafe(&self.work)).unwrap_or(Some(AFTER_PANIC)) else {
            return;
        };
        let task = Arc::clone(&self);
        let mut phase = self.phase.lock();
        match *phase {
            Phase::Running if !sleep_time.is_zero() => {
                *phase = Phase::Sleeping(self.queue.submit_after(sleep_time, task));
            }
            _ => self.queue.submit(task),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::sync::Background;

    #[test]
    fn a_task_is_woken_for_earlier_work_and_if_its_clock_differs() {
        let at = Duration::from_secs;
        let woken = |wakes_at: Duration, now, due| {
            let wake = TaskWaker::default();
            wake.wakes_at.store(micros(wakes_at), Ordering::SeqCst);
            wake.wake_by(at(now), at(due));
            wake.wakes_at.load(Ordering::SeqCst) == 0
        };
        assert!(woken(at(20), 10, 19));
        assert!(!woken(at(20), 10, 20) && !woken(at(20), 10, 30));
        assert!(woken(at(20), 20, 30), "by the clock of who comes it should be awake");
    }

    #[test]
    fn a_task_that_was_woken_for_later_work_looks_again_without_being_woken() {
        let (background, wake) = (Background::shared().unwrap(), Arc::new(TaskWaker::default()));
        let ((tell, told), timer) = (crossbeam_channel::unbounded(), Arc::clone(&wake));
        wake.start(&background.queue, move || {
            timer.prepare_sleep();
            let time = timer.sleep_time(Duration::from_secs(10), Duration::from_secs(3_600));
            tell.send(time).ok().map(|()| time)
        });
        let next = || told.recv_timeout(Duration::from_secs(60)).unwrap().as_millis();
        assert_eq!(next(), 3_600_000);
        // Only the first sleep is interrupted. The second ends by itself.
        wake.wake_by(Duration::from_secs(10), Duration::from_millis(10_001));
        assert_eq!((next(), next()), (1, 3_600_000));
        drop(told);
        wake.wake_always();
    }
}
