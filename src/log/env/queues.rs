//! The queues of a store that lack room, and the async tasks that wait for it.

use std::time::{Duration, Instant};

use crate::log::Log;
use crate::sync::{Arc, AtomicBool, Mutex, Notify, Ordering, Weak};

/// The longest time between two commits while a queue is tight.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// The logs that were tight when they were last looked at. See `Space::is_tight_queue`.
    tight: Mutex<Vec<Weak<Log>>>,
    has_tight: AtomicBool,
    tasks: Mutex<Vec<WaitingTask>>,
}

#[derive(Debug)]
struct WaitingTask {
    log: Weak<Log>,
    bytes: u64,
    notify: Weak<Notify>,
    due: Instant,
}

impl Queues {
    pub(in crate::log) fn add_tight(&self, log: &Arc<Log>) {
        let mut tight = self.tight.lock();
        tight.push(Arc::downgrade(log));
        self.has_tight.store(true, Ordering::Relaxed);
    }

    /// Returns true if one of the chosen logs is a tight queue.
    pub(crate) fn is_any_tight(&self, is_chosen: &dyn Fn(&Log) -> bool) -> bool {
        let at = |index: usize| self.tight.lock().get(index).cloned();
        let mut index = 0;
        while self.has_tight.load(Ordering::Relaxed)
            && let Some(listed) = at(index)
        {
            match listed.upgrade() {
                Some(log) if !is_chosen(&log) => index += 1,
                Some(log) if log.is_in_use() && log.space().is_tight_queue() => return true,
                log => {
                    let mut tight = self.tight.lock();
                    tight.retain(|other| !other.ptr_eq(&listed));
                    self.has_tight.store(!tight.is_empty(), Ordering::Relaxed);
                    log.iter().for_each(|log| log.demand.is_listed.store(false, Ordering::SeqCst));
                }
            }
        }
        false
    }

    /// Shortens the time between two commits, if senders to one of the chosen logs depend on them.
    pub(crate) fn commit_interval(&self, interval: Duration, is_chosen: &dyn Fn(&Log) -> bool) -> Duration {
        if self.is_any_tight(is_chosen) { interval.min(COMMIT_INTERVAL) } else { interval }
    }

    /// Has maintenance make room and wake a task, at the latest after `pause`.
    pub(crate) fn add_task(&self, log: &Arc<Log>, bytes: u64, notify: &Arc<Notify>, pause: Duration) {
        let (notify, due) = (Arc::downgrade(notify), Instant::now() + pause);
        self.tasks.lock().push(WaitingTask { log: Arc::downgrade(log), bytes, notify, due });
        log.env.flush.timer.wake();
    }

    /// Returns the time until [`Queues::serve_tasks`] is due. Like `max.block.ms`, it is real time.
    pub(crate) fn due_in(&self) -> Option<Duration> {
        let first = self.tasks.lock().iter().map(|task| task.due).min()?;
        Some(first.saturating_duration_since(Instant::now()))
    }

    /// Makes room for the tasks, and lets them try again.
    pub(crate) fn serve_tasks(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for same in tasks.chunk_by(|one, other| one.log.ptr_eq(&other.log)) {
            if let Some(log) = same[0].log.upgrade() {
                log.space().make_room(same.iter().map(|task| task.bytes).sum(), true);
            }
        }
        wake(&tasks);
    }

    /// Lets the tasks find out that their producer is closed.
    pub(crate) fn wake_tasks(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        wake(&tasks);
    }
}

fn wake(tasks: &[WaitingTask]) {
    tasks.iter().filter_map(|task| task.notify.upgrade()).for_each(|notify| notify.notify());
}
