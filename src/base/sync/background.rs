//! The threads that do the maintenance of all stores of a process.
//!
//! `logstead-worker` threads run the tasks. `logstead-timer` runs none: it queues the tasks that are due, and starts
//! another worker when a task has waited too long for one. So a task that blocks delays other tasks only briefly, and a
//! burst of short tasks starts no threads.
//!
//! Invariants:
//! - The worker that became idle last gets the next task. So the other workers time out when there is little work.
//! - No task is run or dropped while the lock is held.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::spawn::has_memory_for_thread;
use super::thread_pool::{IDLE, Task};
use super::{Process, callback};
use crate::base::error::{Error, Result, op};

const TIMER: &str = "logstead-timer";
const WORKER: &str = "logstead-worker";

/// How long a task waits before a further worker is started, for each worker that exists.
const WAIT_PER_WORKER: Duration = Duration::from_micros(250);
/// When a task has waited this long, the workers count as blocked and not just busy, and another one is started however
/// many exist.
const WAIT_OF_BLOCKED: Duration = Duration::from_millis(100);
/// How long the timer waits before it tries again, after a worker could not be started.
const WAIT_AFTER_REFUSAL: Duration = Duration::from_millis(100);

/// The threads that are in use, and the process that started them. The child of a `fork()` does not have them.
static SHARED: Mutex<Option<(Process, Weak<Background>)>> = Mutex::new(None);

/// Keeps the threads running. Dropping it joins them, so none of these threads may drop it.
#[derive(Debug)]
pub(crate) struct Background {
    pub(crate) queue: Arc<TaskQueue>,
}

/// The key of a scheduled task: its due time, and a sequence number that makes the key unique.
pub(super) type Deadline = (Instant, u64);

pub(crate) struct TaskQueue {
    state: Mutex<QueueState>,
    timer: Condvar,
    /// A worker ends after it had nothing to do for this long, unless it is the last one.
    idle: Duration,
}

#[derive(Default)]
struct QueueState {
    /// The tasks that wait for a worker, each with the time at which it became ready.
    ready: VecDeque<(Instant, Arc<dyn Task>)>,
    scheduled: BTreeMap<Deadline, Arc<dyn Task>>,
    last_sequence: u64,
    workers: usize,
    /// The condition variables of the idle workers. A thread that wakes a worker removes it from this list.
    sleeping: Vec<Arc<Condvar>>,
    /// How many workers were started or woken, and have not checked the queue yet.
    waking: usize,
    /// When a worker last took a task.
    last_taken: Option<Instant>,
    /// When the timer last started a worker.
    last_start: Option<Instant>,
    /// No worker is started before this time. It is set after each attempt to start one.
    next_start: Option<Instant>,
    /// When the timer wakes up by itself.
    timer_wakes: Option<Instant>,
    threads: Vec<JoinHandle<()>>,
    has_ended: bool,
}

impl Background {
    /// Returns the threads of this process, and starts them if no store holds them.
    pub(crate) fn shared() -> Result<Arc<Background>> {
        let mut shared = SHARED.lock();
        if let Some((process, threads)) = &*shared
            && process.is_current()
            && let Some(running) = threads.upgrade()
        {
            return Ok(running);
        }
        let started = Arc::new(Background::start(IDLE)?);
        *shared = Some((Process::current(), Arc::downgrade(&started)));
        Ok(started)
    }

    fn start(idle: Duration) -> Result<Background> {
        let queue = Arc::new(TaskQueue { state: Mutex::default(), timer: Condvar::new(), idle });
        let background = Background { queue };
        background.queue.spawn(&mut background.queue.state.lock(), TIMER, TaskQueue::run_timer)?;
        background.queue.start_worker(&mut background.queue.state.lock())?;
        Ok(background)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let threads = {
            let mut state = self.queue.state.lock();
            state.has_ended = true;
            self.queue.timer.notify_one();
            // Wake all idle workers, so that they see `has_ended`.
            while state.wake_worker() {}
            std::mem::take(&mut state.threads)
        };
        for thread in threads {
            let _ = thread.join();
        }
    }
}

impl QueueState {
    /// Wakes the worker that became idle last. Returns false if none is idle.
    fn wake_worker(&mut self) -> bool {
        let Some(worker) = self.sleeping.pop() else { return false };
        self.waking += 1;
        worker.notify_one();
        true
    }

    /// Wakes an idle worker for each ready task. If a task is left without one, returns the time at which the timer
    /// should start another worker.
    fn dispatch(&mut self) -> Option<Instant> {
        // Each waking worker will take one task.
        while self.ready.len() > self.waking && self.wake_worker() {}
        // The oldest task that no waking worker will take.
        let (ready_since, _) = self.ready.get(self.waking)?;
        Some(self.start_of_worker_for(*ready_since))
    }

    /// Returns when to start a worker for a task that has found none. The delay grows with the number of workers, but
    /// ends when the task has been ready for `WAIT_OF_BLOCKED`.
    fn start_of_worker_for(&self, ready_since: Instant) -> Instant {
        let delay_begins = self.last_start.map_or(ready_since, |last| last.max(ready_since));
        let paced_start = delay_begins + self.wait_for_worker();
        let latest_start = ready_since + WAIT_OF_BLOCKED;
        let earliest_start = self.next_start.unwrap_or(ready_since);
        paced_start.min(latest_start).max(earliest_start)
    }

    fn wait_for_worker(&self) -> Duration {
        WAIT_PER_WORKER.saturating_mul(u32::try_from(self.workers).unwrap_or(u32::MAX))
    }
}

impl TaskQueue {
    /// Queues a task for the next free worker.
    pub(crate) fn submit(&self, task: Arc<dyn Task>) {
        self.add_ready(&mut self.state.lock(), task);
    }

    /// Schedules a task to run after `time`. The result identifies it for [`TaskQueue::run_early`] and
    /// [`TaskQueue::cancel`].
    pub(super) fn submit_after(&self, time: Duration, task: Arc<dyn Task>) -> Deadline {
        let mut state = self.state.lock();
        state.last_sequence += 1;
        let deadline = (Instant::now() + time, state.last_sequence);
        state.scheduled.insert(deadline, task);
        self.wake_timer_by(&mut state, deadline.0);
        deadline
    }

    /// Makes a scheduled task ready now, unless it has become ready already.
    pub(super) fn run_early(&self, deadline: Deadline) {
        let mut state = self.state.lock();
        if let Some(task) = state.scheduled.remove(&deadline) {
            self.add_ready(&mut state, task);
        }
    }

    /// Removes a task that is still scheduled, and returns it so that the caller drops it without the lock.
    pub(super) fn cancel(&self, deadline: Deadline) -> Option<Arc<dyn Task>> {
        self.state.lock().scheduled.remove(&deadline)
    }

    fn add_ready(&self, state: &mut QueueState, task: Arc<dyn Task>) {
        state.ready.push_back((Instant::now(), task));
        if let Some(start) = state.dispatch() {
            self.wake_timer_by(state, start);
        }
    }

    /// Makes the timer thread wake up at `time` at the latest.
    fn wake_timer_by(&self, state: &mut QueueState, time: Instant) {
        if state.timer_wakes.is_none_or(|wakes| time < wakes) {
            state.timer_wakes = Some(time);
            self.timer.notify_one();
        }
    }

    fn spawn(self: &Arc<Self>, state: &mut QueueState, name: &str, run: fn(&Arc<Self>)) -> Result<()> {
        let queue = Arc::clone(self);
        let thread = super::spawn(name, move || run(&queue));
        state.threads.retain(|thread| !thread.is_finished());
        state.threads.push(thread.map_err(|error| Error::io(name.as_ref(), op::START_THREAD, &error))?);
        Ok(())
    }

    fn start_worker(self: &Arc<Self>, state: &mut QueueState) -> Result<()> {
        self.spawn(state, WORKER, |queue| queue.run_worker())?;
        state.workers += 1;
        state.waking += 1;
        Ok(())
    }

    /// The loop of `logstead-timer`: makes due tasks ready, starts a worker if a task has waited too long, and sleeps
    /// until the next of these events.
    fn run_timer(self: &Arc<Self>) {
        let mut state = self.state.lock();
        while !state.has_ended {
            let now = Instant::now();
            while let Some(due) = state.scheduled.first_entry().filter(|first| first.key().0 <= now) {
                let task = due.remove();
                state.ready.push_back((now, task));
            }
            if state.dispatch().is_some_and(|start| start <= now) {
                // Near the memory limit, leave the tasks to the existing workers, unless those are blocked and might
                // never get to them.
                let are_blocked = state.last_taken.is_some_and(|taken| taken + WAIT_OF_BLOCKED <= now);
                let has_started_worker =
                    (are_blocked || has_memory_for_thread()) && self.start_worker(&mut state).is_ok();
                state.last_start = Some(now);
                state.next_start =
                    Some(now + if has_started_worker { WAIT_PER_WORKER } else { WAIT_AFTER_REFUSAL });
            }
            // Sleep until the next scheduled task is due, or until another worker should be started.
            let first_scheduled = state.scheduled.first_key_value().map(|((time, _), _)| *time);
            state.timer_wakes = state.dispatch().into_iter().chain(first_scheduled).min();
            match state.timer_wakes {
                Some(time) => drop(self.timer.wait_until(&mut state, time)),
                None => self.timer.wait(&mut state),
            }
        }
    }

    /// The loop of a `logstead-worker`: runs ready tasks, and sleeps while there are none. It exits after the idle
    /// time, unless it is the last worker.
    fn run_worker(&self) {
        callback::belong_to_store();
        let wakeup = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        loop {
            // The thread that has started or woken this worker has counted it in `waking`.
            state.waking -= 1;
            while let Some((_, task)) = state.ready.pop_front() {
                state.last_taken = Some(Instant::now());
                // After a panic the thread goes on, because other tasks are waiting.
                MutexGuard::unlocked(&mut state, || drop(catch_unwind(AssertUnwindSafe(|| task.run()))));
            }
            if state.has_ended {
                return;
            }
            state.sleeping.push(Arc::clone(&wakeup));
            // The worker counts as woken when it has been removed from `sleeping`.
            let sleeping_index =
                |state: &QueueState| state.sleeping.iter().position(|other| Arc::ptr_eq(other, &wakeup));
            wakeup.wait_while_for(&mut state, |state| sleeping_index(state).is_some(), self.idle);
            // Still in the list, so the wait has timed out.
            if state.workers > 1
                && let Some(sleeping_index) = sleeping_index(&state)
            {
                state.sleeping.remove(sleeping_index);
                state.workers -= 1;
                return;
            }
            // The last worker goes on sleeping, without a timeout. For a worker that was woken, this returns at once.
            wakeup.wait_while(&mut state, |state| sleeping_index(state).is_some());
        }
    }
}

impl std::fmt::Debug for TaskQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TaskQueue").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use crossbeam_channel::unbounded;

    use super::*;

    const HANG: Duration = Duration::from_secs(60);

    struct Call<F>(F);

    impl<F: Fn() + Send + Sync> Task for Call<F> {
        fn run(self: Arc<Self>) {
            (self.0)();
        }
    }

    #[test]
    fn tasks_that_block_do_not_stop_the_others_and_their_workers_end_afterwards() {
        let background = Background::start(Duration::ZERO).unwrap();
        let (barrier, (tell, told)) = (Arc::new(Barrier::new(20)), unbounded());
        for _ in 0..20 {
            let (barrier, tell) = (Arc::clone(&barrier), tell.clone());
            background.queue.submit(Arc::new(Call(move || tell.send(barrier.wait()).unwrap())));
        }
        (0..20).for_each(|_| _ = told.recv_timeout(HANG).unwrap());
        let start = Instant::now();
        while background.queue.state.lock().workers > 1 {
            assert!(start.elapsed() < HANG);
            std::thread::yield_now();
        }
    }

    #[test]
    fn every_task_runs_once_even_if_workers_end_and_tasks_panic() {
        for idle in [Duration::ZERO, IDLE] {
            let background = Background::start(idle).unwrap();
            let (tell, told) = unbounded();
            for number in 0..2_000_u64 {
                let tell = tell.clone();
                let task = Arc::new(Call(move || {
                    tell.send(number).unwrap();
                    assert_ne!(number, 50, "this panic is part of the test");
                }));
                match number % 3 {
                    0 => background.queue.submit(task),
                    1 => drop(background.queue.submit_after(Duration::from_micros(number % 200), task)),
                    _ => {
                        let deadline = background.queue.submit_after(10 * HANG, task);
                        (0..2).for_each(|_| background.queue.run_early(deadline));
                    }
                }
                assert_eq!(told.recv_timeout(HANG), Ok(number));
            }
            drop((tell, background));
            assert!(told.recv_timeout(HANG).unwrap_err().is_disconnected());
        }
    }
}
