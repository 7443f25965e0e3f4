//! Wakes readers when a partition has new records. Each reader has a [`Notify`], which is notified by the thread that
//! moves the high watermark.
//!
//! That thread stores the high watermark and then reads the number of waiting readers. A reader increments this number
//! and then reads the high watermark. All of this is sequentially consistent, so at least one of the two sees the
//! other.
//!
//! A reader with many partitions does not register as waiting in its idle ones. It leaves a [`ChangeFlag`] with each of
//! them, and checks the flags before it sleeps. The next change sets the flag, and then wakes the readers even if none
//! is registered as waiting.

use std::task;
use std::time::Instant;

use super::callback;
use crate::base::sync::{Arc, AtomicBool, AtomicUsize, ChangeFlag, Condvar, Mutex, Ordering, Weak};

/// Wakes one reader, which is a thread or an async task.
#[derive(Debug, Default)]
pub(crate) struct Notify {
    state: Mutex<NotifyState>,
    notified: Condvar,
}

#[derive(Debug, Default)]
struct NotifyState {
    is_notified: bool,
    task: Option<task::Waker>,
}

impl Notify {
    /// Wakes the waiting thread or task. If no thread waits, its next wait ends at once.
    pub(crate) fn notify(&self) {
        let task = {
            let mut state = self.state.lock();
            state.is_notified = true;
            state.task.take()
        };
        self.notified.notify_all();
        // Waking runs code of the async runtime, so it happens after the lock is released.
        if let Some(task) = task {
            callback::call(|| task.wake());
        }
    }

    /// Waits until this is notified or the time is up. If it was notified before, the wait ends at once.
    pub(crate) fn wait_until(&self, deadline: Instant) {
        let mut state = self.state.lock();
        while !state.is_notified && self.notified.wait_until(&mut state, deadline) {}
        state.is_notified = false;
    }

    /// Registers `task` to be woken by the next notification, in place of an earlier task, and forgets past
    /// notifications.
    pub(crate) fn wake_task(&self, task: &task::Waker) {
        // Cloning and dropping a waker runs code of the async runtime, so this happens without the lock.
        let task = Some(task.clone());
        let previous = {
            let mut state = self.state.lock();
            state.is_notified = false;
            std::mem::replace(&mut state.task, task)
        };
        callback::drop_user_value(previous);
    }
}

impl callback::Listener for Notify {
    fn notify(self: Arc<Self>) {
        Notify::notify(&self);
    }
}

impl Drop for Notify {
    /// Dropping the waker runs code of the async runtime, possibly on the thread that notified it last.
    fn drop(&mut self) {
        let task = self.state.lock().task.take();
        if let Some(task) = task {
            callback::drop_user_value(task);
        }
    }
}

/// The readers of one partition.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    waiting: AtomicUsize,
    waiters: Mutex<Vec<Weak<dyn callback::Listener>>>,
    /// The flags that the next change sets.
    flags: Mutex<Vec<ChangeFlag>>,
    has_flags: AtomicBool,
    /// Flags were set, and their readers were not woken yet.
    must_wake: AtomicBool,
}

impl Waiters {
    /// Registers a reader. It has one entry, which is removed some time after it is dropped.
    pub(crate) fn add(&self, notify: &Arc<impl callback::Listener + 'static>) {
        let mut waiters = self.waiters.lock();
        waiters.retain(|added| is_other_reader(added, notify));
        waiters.push(Arc::downgrade(notify) as Weak<dyn callback::Listener>);
    }

    pub(crate) fn remove(&self, notify: &Arc<Notify>) {
        self.waiters.lock().retain(|added| is_other_reader(added, notify));
    }

    /// Counts a reader that is about to sleep. It must check the high watermark once more before it sleeps.
    pub(crate) fn begin_wait(&self) {
        self.waiting.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn end_wait(&self) {
        self.waiting.fetch_sub(1, Ordering::SeqCst);
    }

    pub(crate) fn are_waiting(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }

    /// Registers a flag that the next change of the partition sets, once.
    pub(crate) fn add_flag(&self, flag: ChangeFlag) {
        let mut flags = self.flags.lock();
        // Before the vector grows, drop the flags of readers that are gone.
        if flags.len() == flags.capacity() {
            flags.retain(ChangeFlag::is_in_use);
        }
        flags.push(flag);
        self.has_flags.store(true, Ordering::SeqCst);
    }

    /// Sets the flags that readers have registered to learn of the next change of this partition, and unregisters them.
    /// It runs no code of the user, so the caller may hold locks. It wakes no reader, so `notify` must follow.
    #[inline]
    pub(crate) fn set_flags(&self) {
        if !self.has_flags.load(Ordering::SeqCst) {
            return;
        }
        let mut flags = self.flags.lock();
        for flag in flags.drain(..) {
            flag.set();
        }
        self.must_wake.store(true, Ordering::SeqCst);
        // Clear this last, because a thread that reads false relies on the flags being set.
        self.has_flags.store(false, Ordering::SeqCst);
    }

    /// Wakes the readers after the high watermark was stored. Costs nothing if no reader sleeps.
    pub(crate) fn notify(&self) {
        self.set_flags();
        // The flag is read before the swap, so that the usual case writes nothing.
        let must_wake = self.must_wake.load(Ordering::SeqCst) && self.must_wake.swap(false, Ordering::SeqCst);
        if must_wake || self.are_waiting() {
            let readers: Vec<_> = self.waiters.lock().iter().filter_map(Weak::upgrade).collect();
            for notify in readers {
                callback::notify(notify);
            }
        }
    }
}

/// Returns whether `added` still exists, and is not `reader`.
fn is_other_reader<T>(added: &Weak<dyn callback::Listener>, reader: &Arc<T>) -> bool {
    added.strong_count() > 0 && !std::ptr::addr_eq(added.as_ptr(), Arc::as_ptr(reader))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use std::time::Duration;

    /// The last handle of a task, with all that the task owned.
    struct Task(Arc<Notify>);

    impl task::Wake for Task {
        fn wake(self: Arc<Self>) {}
    }

    impl Drop for Task {
        fn drop(&mut self) {
            self.0.notify();
        }
    }

    #[test]
    fn a_partition_keeps_only_the_flags_of_readers_that_exist() {
        use crate::base::sync::changes::ChangeFlags;
        let waiters = Waiters::default();
        let reader = ChangeFlags::new(1);
        waiters.add_flag(reader.flag(0));
        for _ in 0..1_000 {
            waiters.add_flag(ChangeFlags::new(1).flag(0));
        }
        assert!(waiters.flags.lock().len() < 10);
        waiters.set_flags();
        assert!(reader.is_any_set());
    }

    #[test]
    fn a_replaced_waker_is_dropped_with_no_lock_held() {
        let (done, waited) = mpsc::channel();
        std::thread::spawn(move || {
            let notify = Arc::new(Notify::default());
            notify.wake_task(&Arc::new(Task(Arc::clone(&notify))).into());
            notify.wake_task(task::Waker::noop());
            done.send(notify.state.lock().is_notified)
        });
        assert!(waited.recv_timeout(Duration::from_secs(10)).unwrap());
    }
}
