//! The tasks of async runtimes that await records of a batch.

use std::task::Waker;

use crate::base::sync::{AtomicBool, Mutex, Ordering, callback};

/// The tasks that await records of a batch.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    /// Set when the first task is added.
    any: AtomicBool,
    /// Set when the log was asked to report that the batch is committed.
    follows_log: AtomicBool,
    /// Each task with the index of its record.
    wakers: Mutex<Vec<(u32, Waker)>>,
}

impl Tasks {
    /// Registers the waker of the task that awaits the record with this index, in place of an earlier one.
    pub(super) fn add(&self, record: u32, task: &Waker) {
        // Cloning and dropping a waker runs code of the async runtime, so it happens with no lock held.
        let task = task.clone();
        let replaced = {
            let mut wakers = self.wakers.lock();
            match wakers.iter_mut().find(|(index, _)| *index == record) {
                Some((_, replaced)) => Some(std::mem::replace(replaced, task)),
                None => {
                    wakers.push((record, task));
                    None
                }
            }
        };
        if let Some(replaced) = replaced {
            callback::drop_user_value(replaced);
        }
        // The thread that completes the batch first stores its outcome, and then reads this flag with a
        // read-modify-write (`Tasks::any`). A swap, unlike a store, synchronizes with that read. So if that thread has
        // found no task to wake, this task sees the outcome.
        self.any.swap(true, Ordering::AcqRel);
    }

    /// Returns true if a task was added. This is a read-modify-write, so a task that is added later sees everything
    /// that the caller wrote before this call.
    pub(super) fn any(&self) -> bool {
        self.any.fetch_or(false, Ordering::AcqRel)
    }

    /// Returns true for the first caller only, which must ask the log to report the commit of the batch.
    pub(super) fn follow_log(&self) -> bool {
        !self.follows_log.swap(true, Ordering::AcqRel)
    }

    pub(super) fn wake_all(&self) {
        let wakers = std::mem::take(&mut *self.wakers.lock());
        for (_, task) in wakers {
            callback::call(|| task.wake());
        }
    }
}
