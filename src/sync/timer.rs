//! Repeats a maintenance task when its next work is due, and earlier if other threads announce work.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::background::{Deadline, TaskQueue};
use super::{AtomicU64, Ordering, Task};

/// How long a task sleeps after a panic.
const AFTER_PANIC: Duration = Duration::from_secs(1);

/// How long a new task sleeps, unless it is woken. A program that ends earlier has then needed no thread for it.
const FIRST_SLEEP: Duration = Duration::from_millis(50);

/// Wakes a maintenance task if it sleeps. A task that sleeps has no thread.
#[derive(Debug, Default)]
pub(crate) struct TaskWaker {
    /// When the task wakes up by itself, in microseconds of the monotonic clock. 0 means that it is awake,
    /// and [`u64::MAX`] that it is about to sleep.
    until: AtomicU64,
    /// If the task was woken for work that is due later: how much later, in microseconds. Its next sleep is
    /// no longer than that. So a program that sends a record every now and then, each with its own
    /// `linger.ms`, does not wake the task for every record.
    notice: AtomicU64,
    /// A store without threads has none.
    task: OnceLock<Weak<Repeated>>,
}

impl TaskWaker {
    /// Calls `work` soon, and again whenever the time that it has returned is over or this timer is woken. It is
    /// dropped when it returns `None`.
    pub(crate) fn start(
        &self,
        queue: &Arc<TaskQueue>,
        work: impl Fn() -> Option<Duration> + Send + Sync + 'static,
    ) {
        let phase = parking_lot::Mutex::new(Phase::Running);
        let task = Arc::new(Repeated { queue: Arc::clone(queue), phase, work: Box::new(work) });
        let _ = self.task.set(Arc::downgrade(&task));
        let mut phase = task.phase.lock();
        self.prepare_sleep();
        let deadline = queue.submit_after(FIRST_SLEEP, Arc::clone(&task) as Arc<dyn Task>);
        *phase = Phase::Sleeping(deadline);
    }

    /// Drops the task if it sleeps, and otherwise has its work called once more. That call must return `None`.
    pub(crate) fn stop(&self) {
        if let Some((task, deadline)) = self.end_sleep() {
            drop(task.queue.cancel(deadline));
        }
    }

    /// Costs nothing if the task is awake.
    pub(crate) fn wake(&self) {
        if self.until.load(Ordering::SeqCst) != 0 && self.until.swap(0, Ordering::SeqCst) != 0 {
            self.notify();
        }
    }

    /// Wakes the task, unless its sleep ends before `due` anyway. If it should have been awake by `now`,
    /// the user's clock is faster than the system's, and the task is woken too.
    pub(crate) fn wake_by(&self, now: Duration, due: Duration) {
        let until = self.until.load(Ordering::SeqCst);
        if micros(due) < until || micros(now) >= until {
            self.notice.store(micros(due.saturating_sub(now)), Ordering::SeqCst);
            self.wake();
        }
    }

    /// Wakes the task even if it has not announced its sleep yet: its next sleep ends at once.
    pub(crate) fn wake_always(&self) {
        self.until.store(0, Ordering::SeqCst);
        self.notify();
    }

    fn notify(&self) {
        if let Some((task, deadline)) = self.end_sleep() {
            task.queue.run_early(deadline);
        }
    }

    /// Marks the task as woken. If it was sleeping, returns it with its place in the queue.
    fn end_sleep(&self) -> Option<(Arc<Repeated>, Deadline)> {
        let task = self.task.get()?.upgrade()?;
        let phase = std::mem::replace(&mut *task.phase.lock(), Phase::Woken);
        match phase {
            Phase::Sleeping(deadline) => Some((task, deadline)),
            Phase::Running | Phase::Woken => None,
        }
    }

    /// Announces a sleep. The task must look once more for due work after this.
    pub(crate) fn prepare_sleep(&self) {
        self.until.store(u64::MAX, Ordering::SeqCst);
    }

    /// Returns how long the task may sleep, which is at most `time`. `now` is when it looked for due work, so work
    /// that came up since is late by at most the duration of that look.
    pub(crate) fn sleep_time(&self, now: Duration, time: Duration) -> Duration {
        let time = match self.notice.swap(0, Ordering::SeqCst) {
            0 => time,
            notice => time.min(Duration::from_micros(notice)),
        };
        let until = micros(now.saturating_add(time));
        // If the task was woken since the announcement, its sleep ends at once.
        let _ = self.until.compare_exchange(u64::MAX, until, Ordering::SeqCst, Ordering::SeqCst);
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
}

enum Phase {
    Running,
    /// The work has to begin once more.
    Woken,
    Sleeping(Deadline),
}

impl Task for Repeated {
    fn run(self: Arc<Self>) {
        *self.phase.lock() = Phase::Running;
        let Some(time) = catch_unwind(AssertUnwindSafe(&self.work)).unwrap_or(Some(AFTER_PANIC)) else {
            return;
        };
        let task = Arc::clone(&self);
        let mut phase = self.phase.lock();
        match *phase {
            Phase::Running if !time.is_zero() => {
                *phase = Phase::Sleeping(self.queue.submit_after(time, task));
            }
            _ => self.queue.submit(task),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::Background;

    #[test]
    fn a_task_is_woken_for_earlier_work_and_if_its_clock_differs() {
        let at = Duration::from_secs;
        let woken = |until: Duration, now, due| {
            let wake = TaskWaker::default();
            wake.until.store(micros(until), Ordering::SeqCst);
            wake.wake_by(at(now), at(due));
            wake.until.load(Ordering::SeqCst) == 0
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
