//! Detects that the current process is the child of a `fork()`.
//!
//! The child has only the thread that called `fork()`. A mutex that another thread held at that moment stays locked
//! forever, so the child must not take it, not even to drop a value. And `parking_lot` has one table for all sleeping
//! threads of a process. The child inherits entries of threads that it does not have, so a store of its own could hang
//! or crash when it waits for any lock.
//!
//! The child is recognized by a page of memory that the system clears in it. A process also counts its open stores. A
//! child that inherits a count above zero refuses to open a store.

use std::path::Path;
use std::sync::atomic::Ordering;

use super::atomic64::AtomicU64;
use crate::base::error::{Error, ErrorKind, Result};

const ADVICE: &str = "fork before any store is open, or start the child as a new program";

/// The id of a process in the upper 32 bits, and the number of its open stores in the lower 32. A child inherits it.
static OPEN_STORES: AtomicU64 = AtomicU64::new(0);

/// A process id. Comparing it with the current one is a system call, so hot paths use `Storage::check_process`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process(u32);

impl Process {
    pub(crate) fn current() -> Process {
        Process(std::process::id())
    }

    pub(crate) fn is_current(self) -> bool {
        self.0 == std::process::id()
    }

    /// Returns the error for a call in a process that was forked from this one.
    #[cold]
    pub(crate) fn refusal(self) -> Error {
        let why = format!("process {} opened it before it forked this one; {ADVICE}", self.0);
        ErrorKind::LockLost { path: "the store".into(), why }.into()
    }
}

/// Counts a store as open in this process, until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenStore(Process);

impl OpenStore {
    /// Counts the store in `dir` as open. Returns an error if this process was forked from one that had a store open at
    /// that time.
    pub(crate) fn count(dir: &Path) -> Result<OpenStore> {
        let process = Process::current();
        let owner_of = |packed: u64| Process((packed >> 32) as u32);
        // A count of 0 is taken over by this process. Any other count must already be its own.
        let open_stores = |packed: u64| packed as u32;
        let increment = |packed: u64| match open_stores(packed) {
            0 => Some(u64::from(process.0) << 32 | 1),
            _ if owner_of(packed) == process => Some(packed + 1),
            _ => None,
        };
        OPEN_STORES.fetch_update(Ordering::SeqCst, Ordering::SeqCst, increment).map_err(|packed| {
            let Process(parent) = owner_of(packed);
            let why = format!("process {parent} had a store open when it forked this one, so this one cannot open any; {ADVICE}");
            ErrorKind::LockLost { path: dir.to_owned(), why }
        })?;
        Ok(OpenStore(process))
    }

    /// Returns an error in a forked process. Unlike `Storage::check_process`, it also does so for a store in memory.
    pub(crate) fn check_process(&self) -> Result<()> {
        if self.0.is_current() { Ok(()) } else { Err(self.0.refusal()) }
    }
}

impl Drop for OpenStore {
    fn drop(&mut self) {
        // A child must not lower the inherited count: it still has its parent's `parking_lot` table.
        if self.0.is_current() {
            OPEN_STORES.fetch_sub(1, Ordering::SeqCst);
        }
    }
}
