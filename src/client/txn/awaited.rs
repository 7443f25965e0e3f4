//! Commits that async tasks await. One thread takes all that are queued and commits them in one wave, so that any
//! number of tasks shares one thread and its syncs.

use super::Coordinator;
use super::slot::TxnSlot;
use crate::base::error::Result;
use crate::base::sync::{Arc, Mutex, Task};

/// A transaction whose commit is awaited. If it is dropped before [`AwaitedCommit::end`], it must notify its task.
pub(crate) trait AwaitedCommit: Send {
    /// Writes everything that belongs to the transaction, and returns its slot.
    fn write(&mut self) -> Result<Arc<TxnSlot>>;
    /// Passes the outcome of the commit to the task.
    fn end(self: Box<Self>, outcome: Result<()>);
}

#[derive(Default)]
pub(super) struct AwaitedCommits(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    waiting: Vec<Box<dyn AwaitedCommit>>,
    /// Whether a [`Committer`] is queued or running, and will take `waiting`.
    is_scheduled: bool,
}

/// The task that commits the queued transactions. It keeps the owner of the coordinator alive.
#[derive(Clone)]
pub(crate) struct Committer(pub(crate) Arc<dyn AsRef<Coordinator> + Send + Sync>);

impl Committer {
    /// Queues the transaction for a thread of the store. If there is no such thread, commits it on this one.
    pub(crate) fn add(&self, commit: Box<dyn AwaitedCommit>) {
        let was_scheduled = {
            let mut queue = self.coordinator().awaited.0.lock();
            queue.waiting.push(commit);
            std::mem::replace(&mut queue.is_scheduled, true)
        };
        if !was_scheduled {
            self.schedule();
        }
    }

    fn coordinator(&self) -> &Coordinator {
        (*self.0).as_ref()
    }

    fn schedule(&self) {
        let task = Arc::new(self.clone());
        if !self.coordinator().env.pool.start(Arc::clone(&task) as Arc<dyn Task>) {
            task.run();
        }
    }
}

impl Task for Committer {
    /// Writes the queued transactions, commits them in one wave, and passes each outcome to its task.
    fn run(self: Arc<Self>) {
        // The commits that are queued meanwhile are scheduled afterwards, also after a panic.
        let _next = scopeguard::guard((), |()| {
            let mut queue = self.coordinator().awaited.0.lock();
            queue.is_scheduled = !queue.waiting.is_empty();
            if queue.is_scheduled {
                drop(queue);
                self.schedule();
            }
        });
        let waiting = std::mem::take(&mut self.coordinator().awaited.0.lock().waiting);
        let mut written = Vec::new();
        let mut slots = Vec::new();
        for mut commit in waiting {
            match commit.write() {
                Ok(slot) => {
                    slots.push(slot);
                    written.push(commit);
                }
                Err(error) => commit.end(Err(error)),
            }
        }
        for (commit, outcome) in written.into_iter().zip(self.coordinator().commit_all(&slots)) {
            commit.end(outcome);
        }
    }
}
