//! The host: the clock, the threads, the space and the keys of the store to which a topic belongs.

use std::sync::LazyLock;
use std::thread::available_parallelism;
use std::time::Duration;

use crate::base::config::TopicConfig;
use crate::base::error::Result;
use crate::base::failures::WarnOnce;
use crate::base::sync::{Arc, Task};
use crate::base::time::{Clock, ClockFreeze};
use crate::topic::Topic;

impl Topic {
    /// Returns a number that is the same for all handles of this topic, and for no other topic that has a handle.
    pub(crate) fn identity(&self) -> usize {
        Arc::as_ptr(&self.inner).addr()
    }

    /// Like [`Topic::config`], but without a copy.
    pub(crate) fn settings(&self) -> Arc<TopicConfig> {
        self.inner.config()
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.inner.env.clock
    }

    /// Returns an error in a process that was forked from the one that has opened the store.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.inner.env.check_process()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.inner.env.is_read_only()
    }

    #[cfg(feature = "encryption")]
    pub(crate) fn store_dir(&self) -> &std::path::Path {
        &self.inner.env.root
    }

    /// Returns how many bytes the store can still take for the work on a backlog, if it has a limit.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.inner.env.capacity_for_backlog()
    }

    /// Returns an error unless the store can take these bytes and keep `1 / share` of its limit free. Retention may
    /// free space first.
    pub(crate) fn check_free_space(&self, bytes: u64, share: u64) -> Result<()> {
        self.inner.env.admit_unclaimed(self.name(), bytes, share)
    }
}

impl Topic {
    /// Returns the warning that the feature which owns the topic gives only once.
    pub(crate) fn owners_warning(&self) -> &WarnOnce {
        &self.inner.owners_warning
    }

    /// Returns an error if the store is read-only or closed.
    pub(crate) fn check_writable_store(&self) -> Result<()> {
        self.inner.env.check_writable()
    }

    /// Keeps this thread from calling the user's clock, which must not run under a lock, until the guard is dropped.
    pub(crate) fn freeze_clock(&self) -> ClockFreeze {
        self.inner.env.freeze_clock()
    }

    /// Has a maintenance thread run the short `work` after `delay`. Returns false in a store without threads.
    pub(crate) fn run_after(&self, delay: Duration, work: Arc<dyn Task>) -> bool {
        self.inner.env.flush.timer.run_after(delay, work)
    }

    /// Queues short `work` for a thread of the store. Returns false if it has no such thread, or only one processor.
    pub(crate) fn run_on_spare_core(&self, work: Arc<dyn Task>) -> bool {
        static CORES: LazyLock<usize> = LazyLock::new(|| available_parallelism().map_or(1, usize::from));
        *CORES > 1 && self.inner.env.pool.start(work)
    }

    /// See `Keyring::deletions`.
    pub(crate) fn deleted_keys(&self) -> Result<Option<u64>> {
        self.inner.env.keyring.deletions()
    }

    /// Returns a checksum of the keys that count as lost in this topic, which is 0 without such keys.
    pub(crate) fn sum_of_lost_keys(&self) -> Result<u32> {
        if self.settings().get_encrypted() { self.inner.env.keyring.sum_of_lost() } else { Ok(0) }
    }
}
