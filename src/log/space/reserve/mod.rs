//! Preallocates disk space for the writes that lead to free space, in case the file system refuses them: another
//! program has filled the disk, or the account has reached its disk quota.
//!
//! The reserve has two parts. When a write finds the disk full, one part is deleted and the write is retried.
//!
//! A part has 256 KiB, plus 32 KiB for every full 32 partitions, and 16 empty files if fewer than 1,024 inodes are
//! free. The reserve is at most a twentieth of `max_store_bytes`, and takes nothing of the headroom. A store with less
//! than 512 KiB of records has none, or 64 KiB if it has an inbox.
//!
//! On a full disk the store also reclaims all space that it can. To get the space for a deletion, a store without a
//! reserve unlinks indexes and a file that only a broker reads (`store/maintenance/retention.rs`).
//!
//! Invariants:
//! - A write is refused while a part is missing that it may not use. So new records cannot take the space that a
//!   deletion needs, and neither can tombstones or compactions.
//! - The reserve does not grow while a write uses it.
//! - Nothing of it is synced, and nothing but its size is read. A store works without it.

mod files;

use std::path::Path;

use super::purpose::Purpose;
use super::quota::Quota;
use crate::base::error::{ErrorKind, Result};
use crate::base::failures::{Failures, Work};
use crate::base::sync::{Arc, AtomicBool, AtomicU64, Mutex, Ordering, Rank};
use crate::disk::Storage;
use files::PARTS;
pub(crate) use files::ReserveFiles;

/// The size of a part. XFS creates a file only while about 190 KiB are free.
const BASE_BYTES: u64 = 256 * 1024;

/// A partition has a line in each of four offset files, and an offset in a commit.
const PARTITION_BYTES: u64 = 1024;

/// The size of a part grows in such steps.
const STEP_BYTES: u64 = 32 * 1024;

/// A part has at most `max_store_bytes` divided by this.
const PARTS_IN_LIMIT: u64 = 40;

/// A store with fewer bytes of records is small, and so is one with less than its reserve would have.
const SMALL_STORE_BYTES: u64 = PARTS * BASE_BYTES;

/// The size of a part in a small store with an inbox, through which other processes can ask for a deletion.
const INBOX_BYTES: u64 = 32 * 1024;

#[derive(Debug)]
pub(crate) struct Reserve {
    /// `None` in a read-only store, and in a store in memory.
    files: Option<ReserveFiles>,
    failures: Failures,
    quota: Arc<Quota>,
    part_bytes: AtomicU64,
    /// Whether the reserve files must be checked before the next records are written.
    is_due: AtomicBool,
    /// Whether the store was too small for a reserve at the last check.
    was_small: AtomicBool,
    /// How many parts were given up or did not fit.
    missing_parts: AtomicU64,
    /// The number of writes that use the reserve. Locked while its files are changed.
    users: Mutex<usize>,
}

impl Reserve {
    pub(super) fn new(
        storage: Option<&Arc<dyn Storage>>,
        root: &Path,
        failures: &Failures,
        quota: &Arc<Quota>,
    ) -> Reserve {
        Reserve {
            files: storage.map(|storage| ReserveFiles::new(storage, root)),
            failures: failures.clone(),
            quota: Arc::clone(quota),
            part_bytes: AtomicU64::new(BASE_BYTES),
            is_due: AtomicBool::new(true),
            was_small: AtomicBool::new(true),
            missing_parts: AtomicU64::new(0),
            users: Mutex::ranked(Rank::Reserve, 0),
        }
    }

    // ───────── its size

    /// Sizes the reserve for this total number of partitions in the store.
    pub(crate) fn set_partitions(&self, partitions: u64) {
        let needed = BASE_BYTES + partitions * PARTITION_BYTES / STEP_BYTES * STEP_BYTES;
        let bytes = needed.min(self.quota.limit().map_or(u64::MAX, |limit| limit / PARTS_IN_LIMIT));
        if self.part_bytes.swap(bytes, Ordering::Relaxed) < bytes {
            self.check_soon();
        }
    }

    /// Returns the size that the reserve should have now.
    pub(crate) fn wanted_bytes(&self) -> u64 {
        if self.files.is_some() && self.is_wanted() {
            PARTS * self.part_bytes.load(Ordering::Relaxed)
        } else {
            0
        }
    }

    /// Returns false for a small store.
    #[inline]
    pub(crate) fn is_wanted(&self) -> bool {
        self.quota.record_bytes() >= SMALL_STORE_BYTES.max(PARTS * self.part_bytes.load(Ordering::Relaxed))
    }

    /// Makes the next append of records check the reserve files first.
    pub(in crate::log) fn check_soon(&self) {
        self.is_due.store(true, Ordering::SeqCst);
    }

    /// Returns true if a part is missing, so that new records are refused.
    #[inline]
    pub(crate) fn is_short(&self) -> bool {
        self.lacks_more_than(0)
    }

    #[inline]
    fn lacks_more_than(&self, parts: u64) -> bool {
        self.missing_parts.load(Ordering::SeqCst) > parts
    }

    // ───────── writing

    /// Calls `write`, unless a part of the reserve is missing that its purpose may not use. If the disk is full,
    /// deletes the parts that the purpose may use, one at a time, and retries `write` after each.
    #[inline]
    pub(super) fn write<T>(&self, purpose: Purpose<'_>, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        let usable_parts = match purpose {
            Purpose::Records | Purpose::FiredTimer | Purpose::ResultOf(_) => 0,
            Purpose::Tombstones => 1,
            Purpose::Commit | Purpose::Deletion => PARTS,
        };
        // Try to restore the reserve if more of it is missing than this write may use. Before new records, which may
        // use none of it, also do so if the reserve's files are due for a check, for example because the reserve has to
        // grow.
        let is_for_new_records = usable_parts == 0;
        if self.lacks_more_than(usable_parts) || is_for_new_records && self.is_check_due() {
            self.restore();
            self.check_lacks_at_most(usable_parts)?;
        }
        let mut written = write();
        if usable_parts > 0 && is_disk_full(&written) {
            // While this guard exists, no other thread restores the reserve, which would take the freed space away
            // again.
            *self.users.lock() += 1;
            let _user = scopeguard::guard((), |()| *self.users.lock() -= 1);
            while is_disk_full(&written) && self.give_up_part(usable_parts) {
                written = write();
            }
        }
        written
    }

    #[inline]
    fn is_check_due(&self) -> bool {
        self.is_due.load(Ordering::SeqCst) || self.was_small.load(Ordering::Relaxed) && self.is_wanted()
    }

    fn check_lacks_at_most(&self, parts: u64) -> Result<()> {
        match &self.files {
            Some(files) if self.lacks_more_than(parts) => Err(ErrorKind::Full { path: files.path(0) }.into()),
            _ => Ok(()),
        }
    }

    /// Deletes one part to free its space. Returns false if none of the `usable_parts` is left.
    #[cold]
    fn give_up_part(&self, usable_parts: u64) -> bool {
        let Some(files) = &self.files else { return false };
        let _users = self.users.lock();
        let Some(part) = files.give_up_part(usable_parts) else { return false };
        // A small store needs no reserve, so a missing part is not counted there and refuses no write.
        if self.is_wanted() {
            // Parts are given up from the highest number down, so this one and all above it are missing now.
            self.missing_parts.fetch_max(PARTS - part, Ordering::SeqCst);
        }
        self.check_soon();
        true
    }

    /// Recreates as much of the reserve as fits, and reports a failure if a part stays missing. Does nothing while a
    /// write uses the reserve.
    #[cold]
    pub(crate) fn restore(&self) {
        let users = self.users.lock();
        if *users > 0 {
            return;
        }
        // A small store needs no reserve. Remember that it was small, so that the reserve is checked again once the
        // store has grown.
        let is_wanted = self.is_wanted();
        self.is_due.store(false, Ordering::SeqCst);
        self.was_small.store(!is_wanted, Ordering::Relaxed);
        let Some(files) = &self.files else { return };
        let mut part_bytes = self.wanted_bytes() / PARTS;
        // If no part counts as missing, the reserve is being created or enlarged. That must not use the disk's
        // headroom, so it gets no bytes if they do not fit. Missing parts (`is_short`) are restored even out of the
        // headroom.
        if !self.is_short() && !self.quota.disk_has_capacity(files.lacking_bytes(part_bytes)) {
            part_bytes = 0;
        }
        let (whole_parts, fill_result) = self.fill(files, part_bytes);
        // A small store works without the reserve's files, so a failure to create them is ignored.
        let fill_result = if is_wanted { fill_result } else { Ok(()) };
        self.failures.report(Work::Files, "the reserve", &fill_result);
        // Only a full disk counts as a missing part. After other errors, the next roll tries again.
        let missing_parts = if is_disk_full(&fill_result) { PARTS - whole_parts } else { 0 };
        self.missing_parts.store(missing_parts, Ordering::SeqCst);
    }

    /// Grows each part to `part_bytes`. Returns the number of complete parts, and the error of the next one.
    fn fill(&self, files: &ReserveFiles, part_bytes: u64) -> (u64, Result<()>) {
        for part in 0..PARTS {
            let has_grown = files.fill(part, part_bytes);
            // The part has grown, or may have grown before an error, so the measured sizes are stale.
            if !matches!(has_grown, Ok(false)) {
                self.quota.measure_disk_soon();
                self.quota.measure_files_soon();
            }
            if let Err(error) = has_grown {
                return (part, Err(error));
            }
        }
        (PARTS, Ok(()))
    }

    /// Restores the reserve for the inbox, even in a small store. Another process may have used it up to write a
    /// request.
    pub(super) fn keep_for_inbox(&self) -> Result<()> {
        let Some(files) = &self.files else { return Ok(()) };
        let users = self.users.lock();
        if *users > 0 {
            return Ok(());
        }
        let (_, fill_result) = self.fill(files, INBOX_BYTES.max(self.wanted_bytes() / PARTS));
        fill_result
    }
}

pub(crate) fn is_disk_full<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::Full { .. }))
}
