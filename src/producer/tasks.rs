//! The tasks of async runtimes that await records of a batch.

use std::task::Waker;

use crate::sync::{AtomicBool, Mutex, Ordering, callback};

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
    pub(super) fn add(&self, record: u32, task: &Waker) {
        // Cloning and dropping a waker runs code of the async runtime, so it happens with no lock held.
        let task = task.clone();
        let before = {
            let mut wakers = self.wakers.lock();
            match wakers.iter_mut().find(|(other, _)| *other == record) {
                Some((_, before)) => Some(std::mem::replace(before, task)),
                None => {
                    wakers.push((record, task));
                    None
                }
            }
        };
        if let Some(before) = before {
            callback::drop_user_value(before);
        }
        self.any.swap(true, Ordering::AcqRel);
    }

    /// Returns true if a task was added. A task that is added later finds what the caller did before this call.
    pub(super) fn any(&self) -> bool {
        self.any.fetch_or(false, Ordering::AcqRel)
    }

    /// Returns true for the first caller only.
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
