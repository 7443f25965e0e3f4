//! Keeps space on the disk for the writes that lead to free space.
//!
//! A write that finds the disk full gets a part of the reserve, and is repeated. The parts are given up one at a time,
//! and only when they are needed, because another program can take whatever becomes free.
//!
//! Invariants:
//! - New records are refused until the reserve is whole again. So they cannot take the space that a deletion needs.
//! - The last part is only for deletions.
//! - The reserve does not grow while a write uses it.
//! - Nothing of it is synced, and nothing but its size is read. A store works without it.

mod files;

use std::path::Path;

use crate::error::{ErrorKind, Result};
use crate::failures::{Failures, Work};
use crate::log::purpose::Purpose;
use crate::storage::Storage;
use crate::sync::{Arc, AtomicBool, AtomicU64, Mutex, Ordering, Rank};
use files::PARTS;
pub(crate) use files::ReserveFiles;

/// Each part is enough for the first commit of a store, or for a deletion in a few partitions.
const BASE_BYTES: u64 = 192 * 1024;

/// A partition has a line in each of four offset files, and an offset in a commit.
const PARTITION_BYTES: u64 = 2 * 1024;

/// The size grows in such steps.
const STEP_BYTES: u64 = 64 * 1024;

/// A store with fewer bytes of records is small, and so is one with less than its reserve would have.
const SMALL_STORE_BYTES: u64 = 512 * 1024;

/// What a small store keeps if it has an inbox, so that other processes can ask for a deletion.
const INBOX_BYTES: u64 = 64 * 1024;

#[derive(Debug)]
pub(crate) struct Reserve {
    /// `None` in a read-only store, and in a store in memory.
    files: Option<ReserveFiles>,
    failures: Failures,
    /// The size of the whole reserve.
    bytes: AtomicU64,
    /// The records in the logs that this run has opened. They are counted only while the store is small.
    record_bytes: AtomicU64,
    /// The files have to be looked at before the next records are written.
    is_due: AtomicBool,
    /// A part is missing, and new records are refused.
    is_short: AtomicBool,
    /// The number of writes that use the reserve. Locked while its files are changed.
    users: Mutex<usize>,
}

impl Reserve {
    pub(super) fn new(storage: Option<&Arc<dyn Storage>>, root: &Path, failures: &Failures) -> Reserve {
        Reserve {
            files: storage.map(|storage| ReserveFiles::new(storage, root)),
            failures: failures.clone(),
            bytes: AtomicU64::new(BASE_BYTES),
            record_bytes: AtomicU64::new(0),
            is_due: AtomicBool::new(true),
            is_short: AtomicBool::new(false),
            users: Mutex::ranked(Rank::Reserve, 0),
        }
    }

    // ───────── its size

    /// Takes the number of all partitions of the store.
    pub(crate) fn set_partitions(&self, partitions: u64) {
        let bytes = BASE_BYTES + partitions * PARTITION_BYTES / STEP_BYTES * STEP_BYTES;
        if self.bytes.swap(bytes, Ordering::Relaxed) < bytes {
            self.check_soon();
        }
    }

    /// Counts records that were written, or found in a log that was opened.
    #[inline]
    pub(in crate::log) fn add_records(&self, bytes: u64) {
        if self.is_wanted() {
            return;
        }
        self.record_bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.is_wanted() {
            self.check_soon();
        }
    }

    /// Counts records that were removed. A store that has a reserve keeps it.
    pub(crate) fn remove_records(&self, bytes: u64) {
        if !self.is_wanted() {
            let less = |before: u64| Some(before.saturating_sub(bytes));
            let _ = self.record_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
        }
    }

    /// Returns false for a small store.
    #[inline]
    pub(crate) fn is_wanted(&self) -> bool {
        !self.is_small(self.record_bytes.load(Ordering::Relaxed))
    }

    #[inline]
    fn is_small(&self, record_bytes: u64) -> bool {
        record_bytes < SMALL_STORE_BYTES.max(self.bytes.load(Ordering::Relaxed))
    }

    /// Has the files looked at before the next records are written.
    pub(in crate::log) fn check_soon(&self) {
        self.is_due.store(true, Ordering::SeqCst);
    }

    #[inline]
    pub(crate) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::SeqCst)
    }

    // ───────── writing

    /// Calls `write`, if the state of the reserve allows that for its purpose. If the disk is full, this gives up the
    /// parts that the purpose may use, and calls `write` again after each.
    #[inline]
    pub(crate) fn write<T>(&self, purpose: Purpose<'_>, mut write: impl FnMut() -> Result<T>) -> Result<T> {
        let kept_parts = match purpose {
            Purpose::Records | Purpose::ResultOf(_) => {
                self.restore()?;
                return write();
            }
            Purpose::Tombstones => 2,
            Purpose::Commit => 1,
            Purpose::Deletion => 0,
        };
        let mut written = write();
        if is_disk_full(&written) {
            let _user = User::of(self);
            while is_disk_full(&written) && self.give_up_part(kept_parts) {
                written = write();
            }
        }
        written
    }

    /// Returns false if nothing is left besides the `kept_parts`.
    #[cold]
    fn give_up_part(&self, kept_parts: u64) -> bool {
        let Some(files) = &self.files else { return false };
        let _users = self.users.lock();
        let part_bytes = self.bytes.load(Ordering::Relaxed) / PARTS;
        if !files.give_up_part(part_bytes, kept_parts) {
            return false;
        }
        self.is_short.store(self.is_wanted(), Ordering::SeqCst);
        self.check_soon();
        true
    }

    /// Makes the reserve whole if that is due. Returns [`ErrorKind::Full`] if a part is still missing.
    #[inline]
    pub(crate) fn restore(&self) -> Result<()> {
        if self.is_due.load(Ordering::SeqCst) { self.restore_now() } else { Ok(()) }
    }

    #[cold]
    fn restore_now(&self) -> Result<()> {
        let Some(files) = &self.files else {
            self.is_due.store(false, Ordering::SeqCst);
            return Ok(());
        };
        let users = self.users.lock();
        if *users == 0 {
            self.is_due.store(false, Ordering::SeqCst);
            let filled = files.fill(self.wanted_bytes());
            // A small store can do without the inodes that it did not get.
            let filled = if self.is_wanted() { filled } else { Ok(()) };
            self.failures.report(Work::Files, "the reserve", &filled);
            // Other errors say nothing about the space. The next new segment tries again.
            self.is_short.store(is_disk_full(&filled), Ordering::SeqCst);
        }
        if !self.is_short() {
            return Ok(());
        }
        self.check_soon();
        Err(ErrorKind::Full { path: files.path().to_owned() }.into())
    }

    /// Takes back what is free, and returns true if the file then has two thirds of its size. Work that can keep some
    /// of the space for good begins only then, so that a part stays for commits.
    pub(crate) fn is_mostly_there(&self) -> bool {
        if self.restore().is_ok() {
            return true;
        }
        let needed_bytes = self.wanted_bytes() / 3 * 2;
        self.files.as_ref().is_some_and(|files| files.len().is_ok_and(|len| len >= needed_bytes))
    }

    fn wanted_bytes(&self) -> u64 {
        if self.is_wanted() { self.bytes.load(Ordering::Relaxed) } else { 0 }
    }

    /// Makes the reserve whole, also in a small store. Another process may have used it for a request.
    pub(crate) fn keep_for_inbox(&self) -> Result<()> {
        let Some(files) = &self.files else { return Ok(()) };
        let users = self.users.lock();
        if *users > 0 {
            return Ok(());
        }
        files.fill(self.wanted_bytes().max(INBOX_BYTES))
    }

    /// Removes the reserve if the store has become small. Returns true if it did. Otherwise a store that has deleted
    /// all its records could wait for ever for space that other programs have taken.
    pub(crate) fn remove_if_small(&self, record_bytes: u64) -> bool {
        let Some(files) = &self.files else { return false };
        if !self.is_small(record_bytes) {
            return false;
        }
        let _users = self.users.lock();
        self.record_bytes.store(record_bytes, Ordering::Relaxed);
        files.remove();
        self.is_short.store(false, Ordering::SeqCst);
        self.failures.report(Work::Files, "the reserve", &Ok(()));
        true
    }
}

/// A write that uses the reserve.
struct User<'r>(&'r Reserve);

impl<'r> User<'r> {
    fn of(reserve: &'r Reserve) -> Self {
        *reserve.users.lock() += 1;
        User(reserve)
    }
}

impl Drop for User<'_> {
    fn drop(&mut self) {
        *self.0.users.lock() -= 1;
    }
}

pub(crate) fn is_disk_full<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::Full { .. }))
}
