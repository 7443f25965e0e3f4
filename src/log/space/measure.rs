//! Queries the free space of the disk, and asks the store to free space before a write is refused.
//!
//! The store queries the disk before its first write, each time it has written a sixteenth of the remaining space or 16
//! MiB, and before it refuses a record. Each pass of a compaction does so too, because the free space limits what it
//! merges. XFS and Btrfs report the space of unlinked files late, so after a deletion the store syncs such a file
//! system once before it refuses a record.

use std::time::Duration;

use super::quota::{Exceptions, StoreAllowance};
use super::reserve::is_disk_full;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::failures::Work;
use crate::base::sync::callback;
use crate::log::LogEnv;
use crate::log::env::hooks::{Need, Scan};

/// The name under which a failure is reported while the headroom refuses records.
const FREE_SPACE: &str = "the free space of the disk";

/// On a disk that stays tight, that failure ends only this long after the last refusal. Otherwise a program that
/// deletes a little for each write would log it each time.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(60);

/// The last write that the headroom has refused.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal {
    bytes: u64,
    /// On the monotonic clock.
    at: Duration,
}

impl LogEnv {
    // ───────── freeing space

    /// Calls `write`, and retries it after a full disk for as long as this thread or another one frees space.
    /// Concurrent writes may take that space first, so there can be several retries. Only for callers that may block.
    pub(crate) fn retry_on_full_disk<T>(&self, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            // A count of deletions, which reveals whether another thread has freed space since this attempt.
            let removals_before = self.space.removals();
            let written = write();
            if !is_disk_full(&written) {
                return written;
            }
            if !self.free_space(Need::Disk) && self.space.removals() == removals_before {
                return written;
            }
        }
    }

    /// Frees space before a write of about `bytes`, if the store is nearly full or its disk is full. Returns true if
    /// space was freed. Only for callers that may block.
    pub(crate) fn free_space_before_write(&self, bytes: u64) -> bool {
        self.free_space_for(bytes, Need::Now)
    }

    /// Does the work that frees much space, if the store is nearly full or its disk is full. Only for callers that may
    /// block.
    pub(crate) fn free_space_if_tight(&self) {
        self.free_space_for(0, Need::Soon);
    }

    /// Commits are never refused for a size limit, so from time to time they free space themselves.
    pub(crate) fn free_space_after_excess(&self) {
        if self.space.quota.take_excess() {
            let smallest_write_bytes = 1;
            self.free_space_before_write(smallest_write_bytes);
        }
    }

    /// Like [`LogEnv::free_space_before_write`]. `at_limit` says how urgent space is if the bytes exceed a limit.
    fn free_space_for(&self, bytes: u64, at_limit: Need) -> bool {
        let quota = &self.space.quota;
        // A refusal must not rest on a stale value of the disk's free space, neither before nor after a deletion.
        let confirm_lack_of_space = || {
            if at_limit > Need::Soon {
                self.confirm_lack_of_space(bytes);
            }
        };
        self.measure_if_due();
        confirm_lack_of_space();
        let need = if self.space.reserve.is_short() {
            Need::Disk
        } else if !quota.has_capacity(bytes) {
            at_limit
        } else if quota.is_tight() {
            Need::Soon
        } else {
            return false;
        };
        let has_freed = self.free_space(need);
        confirm_lack_of_space();
        has_freed
    }

    /// Frees space for `bytes` that a limit has refused. Returns true if it has freed any, or if they fit by now.
    pub(super) fn free_space_at_limit(&self, bytes: u64, need: Need) -> bool {
        self.free_space_for(bytes, need) || self.space.quota.has_capacity(bytes)
    }

    /// Frees space if the store is tight, and returns an error unless the limits would then admit `bytes` to this
    /// compacted topic, and leave one of `parts` parts free. Claims nothing. Only for callers that may block.
    pub(crate) fn admit_unclaimed(&self, topic: &str, bytes: u64, parts: u64) -> Result<()> {
        let quota = &self.space.quota;
        self.measure_if_due();
        let Some(scale) = quota.scale() else { return Ok(()) };
        let bytes = bytes + scale / parts;
        self.free_space_before_write(bytes);
        if !quota.has_capacity(bytes)
            && let Some(store) = self.reclaim.get()
        {
            let exceptions =
                Exceptions { credit_bytes: store.credit_of(topic, Scan::WholeLog), ..Exceptions::default() };
            if quota.admits(bytes, StoreAllowance::Limit, exceptions) {
                return Ok(());
            }
        }
        quota.admit(bytes).inspect_err(|refusal| self.report_refusal(bytes, refusal))
    }

    #[cold]
    fn free_space(&self, need: Need) -> bool {
        !callback::is_inside() && self.reclaim.get().is_some_and(|store| store.free_space(need))
    }

    // ───────── measuring

    /// If the cached free space is too small for `bytes`, queries the file system again, so that no write is refused
    /// because of a stale value. After deletions it also makes the file system account for them, which XFS and Btrfs do
    /// late.
    pub(super) fn confirm_lack_of_space(&self, bytes: u64) {
        let quota = &self.space.quota;
        if quota.disk_has_capacity(bytes) {
            return;
        }
        self.measure_disk();
        if !quota.disk_has_capacity(bytes) && !callback::is_inside() && quota.take_removals() {
            self.storage.settle_free_bytes(&self.root);
            self.measure_disk();
        }
    }

    /// Queries the free space of the disk, and updates the size limit that follows from it. No lock may be held.
    #[cold]
    pub(crate) fn measure_disk(&self) {
        let count_records = || self.reclaim.get().map(|store| store.record_bytes());
        self.space.quota.measure_disk(&|| self.storage.free_bytes(&self.root), &count_records);
        self.end_refusal_if_over();
    }

    /// Queries the free space of the disk if the store is short of it, so that it notices without a write when there is
    /// space again.
    pub(crate) fn measure_disk_if_short(&self) {
        let is_refusal_listed = self.space.refusal.lock().is_some();
        if is_refusal_listed || self.space.quota.is_disk_tight() {
            self.measure_disk();
        }
    }

    /// Measures the disk's free space, and the size of the store's files other than records, each if its measurement is
    /// due. Only for callers that may block.
    #[inline]
    pub(crate) fn measure_if_due(&self) {
        let quota = &self.space.quota;
        if quota.is_disk_measurement_due() && !callback::is_inside() {
            self.measure_disk();
        }
        // The files count only for `max_store_bytes`.
        if quota.limit().is_some()
            && !callback::is_inside()
            && quota.take_measurement()
            && let Some(store) = self.reclaim.get()
        {
            store.measure_space();
        }
    }

    // ───────── what fits

    /// Returns how many bytes the store can still take for the work on a backlog, if it has a limit.
    pub(crate) fn capacity_for_backlog(&self) -> Option<u64> {
        // After a start, the limit of the disk is unknown until it is measured.
        self.measure_if_due();
        self.space.quota.capacity_for_backlog()
    }

    /// Measures the disk, because another program may have filled it.
    pub(crate) fn is_disk_nearly_full(&self) -> bool {
        self.measure_disk();
        self.space.reserve.is_short() || self.space.quota.is_disk_tight()
    }

    /// Returns true unless the disk is known to have less free space than this. The headroom counts as free, because it
    /// is kept for the copies that a compaction writes.
    pub(in crate::log) fn has_space_for_copy(&self, bytes: u64) -> bool {
        self.storage.free_bytes(&self.root).is_none_or(|free_bytes| free_bytes >= bytes)
    }

    /// Returns true if this many bytes of records would reach a size limit or fill the disk.
    pub(in crate::log) fn is_short_of(&self, bytes: u64) -> bool {
        let exceeds_limit = self.space.quota.remaining_capacity().is_some_and(|remaining| remaining < bytes);
        // The disk is asked too, because it sets no limit with `keep_free_bytes(0)` or before the first write.
        exceeds_limit || !self.has_space_for_copy(bytes)
    }

    /// Returns true if the store can spare `bytes` for files that only make it faster: they leave the headroom free,
    /// and take at most one of `parts` parts of the free space and of `max_store_bytes`.
    pub(in crate::log) fn can_spare(&self, bytes: u64, parts: u64) -> bool {
        let quota = &self.space.quota;
        let whole_bytes = bytes * parts;
        self.measure_disk();
        // The files that the caller creates make this measurement stale.
        quota.measure_disk_soon();
        quota.disk_has_capacity(bytes)
            && quota.limit().is_none_or(|limit| limit >= whole_bytes)
            && self.has_space_for_copy(whole_bytes)
    }

    // ───────── the failure that the statistics list

    /// Lists `error` among the store's failures, if the headroom of a tight disk has refused these bytes with it.
    pub(super) fn report_refusal(&self, bytes: u64, error: &Error) {
        if matches!(error.kind(), ErrorKind::Full { .. }) && self.space.quota.is_disk_tight() {
            let at = self.clock.monotonic();
            self.failures.report::<()>(Work::Files, FREE_SPACE, &Err(error.clone()));
            *self.space.refusal.lock() = Some(Refusal { bytes, at });
        }
    }

    fn end_refusal_if_over(&self) {
        let quota = &self.space.quota;
        let Some(refusal) = *self.space.refusal.lock() else { return };
        let is_old = || self.clock.monotonic() >= refusal.at + REFUSAL_LIFETIME;
        if !quota.is_disk_tight() || quota.disk_has_capacity(refusal.bytes) && is_old() {
            *self.space.refusal.lock() = None;
            self.failures.report(Work::Files, FREE_SPACE, &Ok(()));
        }
    }
}
