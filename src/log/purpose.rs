//! Why a write is made. Its purpose decides whether it goes on in a full queue, a full store or a full disk.
//!
//! A size limit is `max_store_bytes`, or the free space of the disk without its headroom.
//!
//! | purpose | full queue | size limit | the reserve, if the file system refuses |
//! |---|---|---|---|
//! | `Records` | refused | refused | none of it |
//! | `ResultOf` | a little more; the oldest job much more | 5 % more, if its group reads a queue | none of it |
//! | `Tombstones` | | 5 % and 64 KiB more | half of it |
//! | `Commit` | | no limit; the log is compacted | all of it |
//! | `Deletion` | | no limit | all of it |

use std::cell::RefCell;
use std::fmt;
use std::panic::RefUnwindSafe;

use crate::sync::{Arc, thread_local};

/// The purpose of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose<'h> {
    /// New records.
    Records,
    /// New records that follow from a job. The job cannot end without them, and its commit makes room.
    ResultOf(&'h Handling),
    /// Tombstones of a compacted topic, which let a compaction free space.
    Tombstones,
    /// Offsets of groups, states and markers of transactions, and what opening and closing write.
    Commit,
    /// What has to be written so that records can be removed.
    Deletion,
}

impl Purpose<'_> {
    /// Returns the purpose of a batch that has got its room, for which the job no longer matters.
    pub(crate) fn without_job(self) -> Purpose<'static> {
        match self {
            Purpose::Records | Purpose::ResultOf(_) => Purpose::Records,
            Purpose::Tombstones => Purpose::Tombstones,
            Purpose::Commit => Purpose::Commit,
            Purpose::Deletion => Purpose::Deletion,
        }
    }

    pub(crate) fn leads_to_free_space(self) -> bool {
        !matches!(self, Purpose::Records | Purpose::ResultOf(_))
    }
}

/// What the rules for room ask a worker pool. The calls are made with no lock held.
pub(crate) trait JobSource: Send + Sync {
    fn group(&self) -> &str;

    /// Returns true if no earlier record of its partition is unfinished, for a record that this worker has.
    fn has_oldest(&self, worker: usize) -> bool;

    /// Returns true if the pool has finished records whose commit is still to come.
    fn will_commit(&self) -> bool;

    fn is_stop_asked(&self) -> bool;
}

/// The job that one worker of a pool has.
#[derive(Clone)]
pub(crate) struct Handling {
    pub(crate) pool: Arc<dyn JobSource>,
    pub(crate) worker: usize,
    /// Whether a wait for room ends when the pool is told to stop.
    pub(crate) ends_at_stop: bool,
}

// A `Record` refers to this, and programs pass records to `catch_unwind`. The pool is only asked questions.
impl RefUnwindSafe for Handling {}

impl fmt::Debug for Handling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handling").field("group", &self.pool.group()).finish_non_exhaustive()
    }
}

thread_local! {
    /// A handler sends with a producer of its own, so its call has no argument that says which job it has.
    static OF_HANDLER: RefCell<Option<Handling>> = const { RefCell::new(None) };
}

impl Handling {
    /// Calls `handle`. Records that the program sends from it count as results of this worker's job.
    pub(crate) fn run_handlers(self, handle: impl FnOnce()) {
        struct Reset;
        impl Drop for Reset {
            fn drop(&mut self) {
                let _ = OF_HANDLER.try_with(RefCell::take);
            }
        }
        OF_HANDLER.with(|handling| handling.replace(Some(self)));
        let _reset = Reset;
        handle();
    }

    /// Returns the job from which a write follows, if there is one.
    pub(super) fn of(purpose: Purpose<'_>) -> Option<Handling> {
        match purpose {
            Purpose::ResultOf(handling) => Some(handling.clone()),
            Purpose::Records | Purpose::Tombstones => {
                OF_HANDLER.try_with(|handling| handling.borrow().clone()).ok().flatten()
            }
            Purpose::Commit | Purpose::Deletion => None,
        }
    }
}
