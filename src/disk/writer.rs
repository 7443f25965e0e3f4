//! Decides whether this process may change what is on a disk. Every change is checked here first.
//!
//! - A process that was forked from the one that opened the disk has a copy of it, and must not change
//!   anything.
//! - A directory whose lock file was removed may have been locked by another program, and a directory may have been
//!   moved. Writes to files do not check for this, because it costs system calls. Syncs do, because data is
//!   acknowledged after them, and so do all changes of directory entries.

use std::path::{Path, PathBuf};

use super::lock::{DirLock, Lost};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, AtomicBool, OnceLock, Ordering, Process, Rank, RwLock, Weak};
use crate::base::sys::WipedPage;

const TAKEN: &str = "its lock file was removed, and another program has locked the directory since; close that \
                     program, then close this store and open it again";
const MOVED: &str = "the directory was moved, deleted or replaced while it was open; restore it, or close the \
                     store and open it at its new place";

/// Detects, by reading one byte, whether this process was forked from the one that created the detector.
#[derive(Debug)]
pub(crate) struct ForkDetector {
    page: Option<WipedPage>,
    /// The process that created the detector. Its id is compared if the system offers no `page`.
    process: Process,
}

impl ForkDetector {
    #[inline]
    fn is_forked(&self) -> bool {
        self.page.as_ref().map_or_else(|| !self.process.is_current(), WipedPage::is_wiped)
    }

    /// Returns an error in a forked process.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<()> {
        if self.is_forked() { Err(self.process.refusal()) } else { Ok(()) }
    }
}

/// The locked directories of a disk, and whether it may still be written to.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) fork_detector: Arc<ForkDetector>,
    locks: RwLock<Vec<Weak<DirLock>>>,
    /// The directory of the store, which is the first one that was locked.
    store_dir: OnceLock<PathBuf>,
    /// Set for good when another program has locked the store's directory.
    is_fenced: AtomicBool,
}

impl Writer {
    pub(super) fn new() -> Writer {
        Writer {
            fork_detector: Arc::new(ForkDetector { page: WipedPage::new(), process: Process::current() }),
            locks: RwLock::ranked(Rank::DirLocks, Vec::new()),
            store_dir: OnceLock::new(),
            is_fenced: AtomicBool::new(false),
        }
    }

    /// Registers a locked directory, to be checked until its lock is released.
    pub(super) fn keep(&self, lock: &Arc<DirLock>) {
        self.store_dir.get_or_init(|| lock.dir().to_owned());
        let mut locks = self.locks.write();
        locks.retain(|lock| lock.strong_count() > 0);
        locks.push(Arc::downgrade(lock));
    }

    /// Stops checking the lock whose file is `path`, if there is one. Called before the store removes or renames any
    /// file, so that the check does not recreate a lock file that was removed on purpose.
    pub(super) fn leave(&self, path: &Path) {
        if path.ends_with(super::LOCK_FILE) {
            self.locks.write().retain(|lock| lock.upgrade().is_some_and(|lock| lock.path() != path));
        }
    }

    /// Returns an error in a forked process.
    #[inline]
    pub(super) fn check_process(&self) -> Result<()> {
        self.fork_detector.check_process()
    }

    /// Returns an error if this process may not write. Called before every write.
    #[inline]
    pub(super) fn check(&self, path: impl Fn() -> Arc<Path>) -> Result<()> {
        self.check_process()?;
        if self.is_fenced.load(Ordering::Acquire) { Err(lost(&path(), TAKEN)) } else { Ok(()) }
    }

    /// Returns an error if this process may not write at all (`check`), or if `path` is in a directory whose lock was
    /// lost. Called before a sync, after which data is acknowledged, and before a name is created, changed or removed.
    pub(super) fn check_locks(&self, path: impl Fn() -> Arc<Path>) -> Result<()> {
        self.check(&path)?;
        for lock in self.locks.read().iter().filter_map(Weak::upgrade) {
            let why = match lock.check() {
                Ok(()) => continue,
                Err(Lost::Moved) => MOVED,
                Err(Lost::Taken) => {
                    // Losing the store's own directory fences the whole disk: all later writes fail too.
                    if self.store_dir.get().is_some_and(|store_dir| store_dir == lock.dir()) {
                        self.is_fenced.store(true, Ordering::Release);
                    }
                    TAKEN
                }
            };
            // The lost lock fails only calls for paths in its directory.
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
