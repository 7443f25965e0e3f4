//! Queries the free space of the disk, and asks the store to free space before a write is refused.

use super::reserve::is_disk_full;
use crate::error::Result;
use crate::failures::Work;
use crate::log::LogEnv;
use crate::log::env::hooks::Need;
use crate::sync::callback;

/// The name under which a failure is reported while the headroom refuses records.
const FREE_SPACE: &str = "the free space of the disk";

impl LogEnv {
    /// Calls `write`, and retries it after a full disk for as long as this thread or another one frees space.
    /// Concurrent writes may take that space first, so there can be several retries. Only for callers that may block.
    pub(crate) fn retry_on_full_disk<T>(&self, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            // A count of deletions, which reveals whether another thread has freed space since this attempt.
            let removals_before = self.space.quota.removals();
            let written = write();
            if !is_disk_full(&written) {
                return written;
            }
            if !self.free_space(Need::Disk) && self.space.quota.removals() == removals_before {
                return written;
            }
        }
    }

    /// Frees space before a write of about `bytes`, if the store is nearly full or its disk is full. Returns true if
    /// space was freed. Only for callers that may block.
    pub(crate) fn free_space_before_write(&self, bytes: u64) -> bool {
        self.measure_if_due();
        // Make sure that the decision below does not rest on a stale value of the disk's free space.
        self.confirm_lack_of_space(bytes);
        let need = if self.space.reserve.is_short() {
            Need::Disk
        } else if !self.space.quota.has_capacity(bytes) {
            Need::Now
        } else if self.space.quota.is_tight() {
            Need::Soon
        } else {
            return false;
        };
        let has_freed = self.free_space(need);
        // Query the free space again if it still seems too small, because `free_space` may have deleted files.
        self.confirm_lack_of_space(bytes);
        // If the disk's headroom still refuses the write, put that on the store's list of failures.
        if !has_freed && self.space.quota.is_disk_tight() && !self.space.quota.disk_has_capacity(bytes) {
            self.failures.report::<()>(Work::Files, FREE_SPACE, &Err(self.space.quota.full(bytes)));
        }
        has_freed
    }

    /// If the cached free space is too small for `bytes`, queries the file system again, so that no write is refused
    /// because of a stale value. After deletions it also makes the file system account for them, which XFS and Btrfs do
    /// late.
    pub(super) fn confirm_lack_of_space(&self, bytes: u64) {
        if self.space.quota.disk_has_capacity(bytes) {
            return;
        }
        self.measure_disk();
        if !self.space.quota.disk_has_capacity(bytes)
            && !callback::is_inside()
            && self.space.quota.take_removals()
        {
            self.storage.settle_free_bytes(&self.root);
            self.measure_disk();
        }
    }

    /// Queries the free space of the disk, and updates the size limit that follows from it.
    #[cold]
    pub(crate) fn measure_disk(&self) {
        let count_records = || self.hooks().map(|store| store.record_bytes());
        self.space.quota.measure_disk(&|| self.storage.free_bytes(&self.root), &count_records);
        if !self.space.quota.is_disk_tight() {
            self.failures.report(Work::Files, FREE_SPACE, &Ok(()));
        }
    }

    /// Measures the disk's free space, and the size of the store's files other than records, each if its measurement is
    /// due. Only for callers that may block.
    #[inline]
    pub(crate) fn measure_if_due(&self) {
        if self.space.quota.is_disk_measurement_due() && !callback::is_inside() {
            self.measure_disk();
        }
        // The files count only for `max_store_bytes`. `take_measurement` returns true if their measurement is due, and
        // then false until more has been written.
        if self.space.quota.limit().is_some()
            && !callback::is_inside()
            && self.space.quota.take_measurement()
            && let Some(store) = self.hooks()
        {
            store.measure_space();
        }
    }

    #[cold]
    fn free_space(&self, need: Need) -> bool {
        !callback::is_inside() && self.hooks().is_some_and(|store| store.free_space(need))
    }
}
