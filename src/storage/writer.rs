//! Decides whether this process may change what is on a disk. Every change is checked here first.
//!
//! - A process that was forked from the one that opened the disk has a copy of it, and must not change
//!   anything.
//! - When its lock file was removed, a directory may have been locked by another program. It may also have
//!   been moved. Writes to files do not check this, because it costs system calls. Syncs check it, because
//!   the data is acknowledged after them, and so do all changes of names.

use std::path::{Path, PathBuf};

use super::lock::{DirLock, Lost};
use crate::error::{Error, ErrorKind, Result};
use crate::sync::{Arc, AtomicBool, OnceLock, Ordering, Process, Rank, RwLock, Weak};
use crate::sys::WipedPage;

const TAKEN: &str = "its lock file was removed, and another program has locked the directory since; close that \
                     program, then close this store and open it again";
const MOVED: &str = "the directory was moved, deleted or replaced while it was open; restore it, or close the \
                     store and open it at its new place";

/// Detects, by reading one byte, whether this process was forked from the one that created the mark.
#[derive(Debug)]
struct ForkMark {
    page: Option<WipedPage>,
    /// The process that created the mark. If there is no such page, its id is compared.
    process: Process,
}

impl ForkMark {
    #[inline]
    fn is_forked(&self) -> bool {
        self.page.as_ref().map_or_else(|| !self.process.is_current(), WipedPage::is_wiped)
    }
}

/// The locked directories of a disk, and whether it may still be written to.
#[derive(Debug)]
pub(super) struct Writer {
    mark: ForkMark,
    locks: RwLock<Vec<Weak<DirLock>>>,
    /// The directory of the store, which is the first one that was locked.
    own: OnceLock<PathBuf>,
    /// Set when another program has locked the store's directory.
    is_over: AtomicBool,
}

impl Writer {
    pub(super) fn new() -> Writer {
        Writer {
            mark: ForkMark { page: WipedPage::new(), process: Process::current() },
            locks: RwLock::ranked(Rank::DirLocks, Vec::new()),
            own: OnceLock::new(),
            is_over: AtomicBool::new(false),
        }
    }

    /// Registers a locked directory, to be checked until its lock is released.
    pub(super) fn keep(&self, lock: &Arc<DirLock>) {
        self.own.get_or_init(|| lock.dir().to_owned());
        let mut locks = self.locks.write();
        locks.retain(|lock| lock.strong_count() > 0);
        locks.push(Arc::downgrade(lock));
    }

    /// Stops checking the lock file at `path`. Called before the store removes or renames a file, so that it is not
    /// created again.
    pub(super) fn leave(&self, path: &Path) {
        if path.ends_with(super::LOCK_FILE) {
            self.locks.write().retain(|lock| lock.upgrade().is_some_and(|lock| lock.path() != path));
        }
    }

    /// Returns an error in a forked process.
    #[inline]
    pub(super) fn check_process(&self) -> Result<()> {
        if self.mark.is_forked() { Err(self.mark.process.refusal()) } else { Ok(()) }
    }

    /// Returns an error if this process may not write. Called before every write.
    #[inline]
    pub(super) fn check(&self, path: impl Fn() -> Arc<Path>) -> Result<()> {
        self.check_process()?;
        if self.is_over.load(Ordering::Acquire) { Err(lost(&path(), TAKEN)) } else { Ok(()) }
    }

    /// Like `check`, but also checks the locks. Called before a sync, after which data is acknowledged, and
    /// before a name is created, changed or removed.
    pub(super) fn check_locks(&self, path: impl Fn() -> Arc<Path>) -> Result<()> {
        self.check(&path)?;
        for lock in self.locks.read().iter().filter_map(Weak::upgrade) {
            let why = match lock.check() {
                Ok(()) => continue,
                Err(Lost::Moved) => MOVED,
                Err(Lost::Taken) => {
                    if self.own.get().is_some_and(|own| own == lock.dir()) {
                        self.is_over.store(true, Ordering::Release);
                    }
                    TAKEN
                }
            };
            if path().starts_with(lock.dir()) {
                return Err(lost(lock.dir(), why));
            }
        }
        Ok(())
    }
}

#[cold]
fn lost(path: &Path, why: &str) -> Error {
    ErrorKind::LockLost { path: path.to_owned(), why: why.to_owned() }.into()
}
