//! Wakes readers when a partition has new records. Each reader has a bell, which is rung by the thread that
//! moves the high watermark.
//!
//! That thread stores the high watermark and then reads the number of sleepers. A reader raises this number
//! and then reads the high watermark. All of this is sequentially consistent, so at least one of the two sees
//! the other.

use std::task;
use std::time::Instant;

use super::callback;
use crate::sync::{Arc, AtomicUsize, Condvar, Mutex, Ordering, Weak};

/// What a reader waits on, either as a thread or as an async task.
#[derive(Debug, Default)]
pub(crate) struct Bell {
    state: Mutex<State>,
    ringing: Condvar,
}

#[derive(Debug, Default)]
struct State {
    rung: bool,
    task: Option<task::Waker>,
}

impl Bell {
    pub(crate) fn ring(&self) {
        let task = {
            let mut state = self.state.lock();
            state.rung = true;
            state.task.take()
        };
        self.ringing.notify_all();
        // This runs code of the async runtime, so the lock was released.
        if let Some(task) = task {
            callback::call(|| task.wake());
        }
    }

    /// Waits until the bell is rung or the time is up. If it was rung before, the wait ends at once.
    pub(crate) fn wait_until(&self, deadline: Instant) {
        let mut state = self.state.lock();
        while !state.rung && self.ringing.wait_until(&mut state, deadline) {}
        state.rung = false;
    }

    /// Wakes the task at the next ring.
    pub(crate) fn wake_task(&self, task: &task::Waker) {
        // Cloning and dropping a waker runs code of the async runtime, so this happens without the lock.
        let task = Some(task.clone());
        let before = {
            let mut state = self.state.lock();
            state.rung = false;
            std::mem::replace(&mut state.task, task)
        };
        callback::let_go(before);
    }
}

impl callback::Listener for Bell {
    fn notify(&self) {
        self.ring();
    }
}

impl Drop for Bell {
    /// Dropping the waker runs code of the async runtime, possibly on the thread that rang last.
    fn drop(&mut self) {
        let task = self.state.lock().task.take();
        if let Some(task) = task {
            callback::let_go(task);
        }
    }
}

/// The bells of one partition.
#[derive(Debug, Default)]
pub(crate) struct Bells {
    sleeping: AtomicUsize,
    bells: Mutex<Vec<Weak<Bell>>>,
}

impl Bells {
    /// Adds a bell. It is removed after its owner was dropped.
    pub(crate) fn hang(&self, bell: &Arc<Bell>) {
        let mut bells = self.bells.lock();
        bells.retain(|bell| bell.strong_count() > 0);
        bells.push(Arc::downgrade(bell));
    }

    pub(crate) fn take_off(&self, bell: &Arc<Bell>) {
        self.bells
            .lock()
            .retain(|hung| hung.strong_count() > 0 && !std::ptr::eq(hung.as_ptr(), Arc::as_ptr(bell)));
    }

    /// Counts a reader that is about to sleep. It must check the high watermark once more before it sleeps.
    pub(crate) fn sleep(&self) {
        self.sleeping.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn awake(&self) {
        self.sleeping.fetch_sub(1, Ordering::SeqCst);
    }

    pub(crate) fn have_sleepers(&self) -> bool {
        self.sleeping.load(Ordering::SeqCst) > 0
    }

    /// Rings the bells after the high watermark was stored. Costs nothing if no reader sleeps.
    pub(crate) fn ring(&self) {
        if self.have_sleepers() {
            let hung: Vec<Arc<Bell>> = self.bells.lock().iter().filter_map(Weak::upgrade).collect();
            for bell in hung {
                callback::tell(bell);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use std::time::Duration;

    /// The last handle of a task, with all that the task owned.
    struct Task(Arc<Bell>);

    impl task::Wake for Task {
        fn wake(self: Arc<Self>) {}
    }

    impl Drop for Task {
        fn drop(&mut self) {
            self.0.ring();
        }
    }

    #[test]
    fn a_replaced_waker_is_dropped_with_no_lock_held() {
        let (done, waited) = mpsc::channel();
        std::thread::spawn(move || {
            let bell = Arc::new(Bell::default());
            bell.wake_task(&Arc::new(Task(Arc::clone(&bell))).into());
            bell.wake_task(task::Waker::noop());
            done.send(bell.state.lock().rung)
        });
        assert!(waited.recv_timeout(Duration::from_secs(10)).unwrap());
    }
}
