//! A lock on a directory itself. Unlike a lock file, it cannot be removed while the directory exists.
//!
//! It is a shared record lock, the only kind that a directory can have. So after taking it, each process
//! checks whether another one holds it too. It does not conflict with `flock DIR PROGRAM` or other locks on
//! directories. Network file systems do not show it to other machines. Where such locks are not available,
//! the lock file alone protects the directory.
#![allow(clippy::disallowed_types, reason = "only storage uses the file system")]

use std::fs::File;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use super::retry::retry;

/// The use of a directory. Each use locks a different byte. Directories have no bytes, but record locks
/// do not need them to exist.
#[derive(Clone, Copy, Debug)]
pub(super) enum Use {
    /// The root of a store.
    Store = 0,
    /// A partition outside of its store's root, where a symbolic link leads to it.
    Linked = 1,
    /// The parent directory of such a partition. It must not be the root of another store.
    HoldsLinked = 2,
}

impl Use {
    #[cfg(target_os = "linux")]
    fn conflicts(self) -> &'static [Use] {
        match self {
            Use::Store => &[Use::Store, Use::HoldsLinked],
            Use::Linked => &[Use::Linked],
            Use::HoldsLinked => &[Use::Store],
        }
    }
}

/// Another process uses the directory.
#[derive(Debug)]
pub(super) struct InUse;

/// Reserves a directory for one use until it is dropped. If two processes ask at the same moment, both may be
/// refused; usually the lock file, which they lock first, has already decided between them.
#[derive(Debug)]
pub(super) struct Claim(File);

impl Claim {
    /// Returns `None` if such locks are not available.
    pub(super) fn take(dir: &Path, use_: Use) -> Result<Option<Claim>, InUse> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let Ok(file) = retry(|| rustix::fs::open(dir, flags, Mode::empty())) else { return Ok(None) };
        Claim(file.into()).lock(use_)
    }

    #[cfg(target_os = "linux")]
    fn lock(self, use_: Use) -> Result<Option<Claim>, InUse> {
        use super::record_lock::open_file::{SHARED, is_locked, set};
        if set(&self.0, SHARED, (use_ as u8, 1)).is_err() {
            return Ok(None);
        }
        match use_.conflicts().iter().any(|other| is_locked(&self.0, *other as u8) == Ok(true)) {
            true => {
                self.release();
                Err(InUse)
            }
            false => Ok(Some(self)),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn lock(self, use_: Use) -> Result<Option<Claim>, InUse> {
        use rustix::fs::FlockOperation;
        if !matches!(use_, Use::Store) {
            return Ok(None);
        }
        match rustix::fs::flock(&self.0, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(self)),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(InUse),
            Err(_) => Ok(None),
        }
    }

    /// Releases the directory, even if a forked process has a copy of the descriptor.
    pub(super) fn release(&self) {
        #[cfg(target_os = "linux")]
        let _ = super::record_lock::open_file::set(
            &self.0,
            super::record_lock::open_file::NONE,
            super::record_lock::open_file::ALL,
        );
        #[cfg(not(target_os = "linux"))]
        let _ = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}
