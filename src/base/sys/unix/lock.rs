//! The locks on a lock file and on a directory.
//!
//! A record lock keeps out a broker. On Linux a `flock` on the same file keeps out other stores. On the other systems
//! the two kinds conflict with each other, so the record lock does both.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;

use super::record_lock::{self, ALL, Kind};
use super::variant::{self, HAS_SEPARATE_FLOCK};
use crate::base::sys::{DirInUse, DirUse, Locking};

/// Locks a lock file until [`unlock`] is called or the process ends. Does not wait.
pub(crate) fn try_lock(file: &File) -> io::Result<Locking> {
    // The record lock below keeps out a broker. Where `flock` and record locks ignore each other, as on Linux, a
    // `flock` is taken first, which keeps out other stores. Elsewhere the record lock does both.
    if HAS_SEPARATE_FLOCK {
        match flock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(Locking::Refused),
            result => result?,
        }
    }
    let result = match record_lock::set(file, Kind::Exclusive, ALL) {
        // This file system, or a sandbox, supports POSIX locks only.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            fcntl_lock(file, FlockOperation::NonBlockingLockExclusive).map_err(io::Error::from)
        }
        result => result,
    };
    match result {
        Ok(()) => Ok(Locking::Taken),
        // `EAGAIN` and `EACCES` mean that the lock is held. Any other error is a failure of the call.
        Err(error) if !matches!(Errno::from_io_error(&error), Some(Errno::AGAIN | Errno::ACCESS)) => {
            Err(error)
        }
        // The `flock` was free, so the holder of the record lock is not a store.
        Err(_) if HAS_SEPARATE_FLOCK => Ok(Locking::RefusedByOtherProgram),
        Err(_) => Ok(Locking::Refused),
    }
}

/// Releases the locks, even if a forked process has a copy of the descriptor. The record lock goes first, so that a
/// store which then gets the `flock` finds no record lock.
pub(crate) fn unlock(file: &File) {
    let _ = record_lock::set(file, Kind::Unlocked, ALL);
    let _ = fcntl_lock(file, FlockOperation::NonBlockingUnlock);
    let _ = flock(file, FlockOperation::Unlock);
}

/// Returns true if a store or a broker has locked the file through another descriptor. It does not disturb them.
pub(crate) fn is_locked(file: &File) -> io::Result<bool> {
    record_lock::is_locked(file, 0)
}

/// A lock on a directory itself, for one use. If two processes ask at the same moment, both may be refused; usually the
/// lock file, which they lock first, has already decided between them. Other machines do not see this lock.
#[derive(Debug)]
pub(crate) struct Claim(File);

impl Claim {
    /// Returns `None` if such locks are not available.
    pub(crate) fn take(dir: &Path, use_: DirUse) -> Result<Option<Claim>, DirInUse> {
        let Ok(dir) = super::fs::open_dir(dir) else { return Ok(None) };
        let claim = Claim(dir);
        let is_taken = variant::lock_dir(&claim.0, use_).inspect_err(|_| claim.release())?;
        Ok(if is_taken { Some(claim) } else { None })
    }

    /// Returns true if a store has locked this directory as its root. It does not disturb that store.
    pub(crate) fn is_taken_by_store(dir: &Path) -> bool {
        // Where directories are locked with `flock`, this call reports those locks too.
        super::fs::open_dir(dir)
            .is_ok_and(|dir| record_lock::is_locked(&dir, DirUse::Store as u8).unwrap_or(false))
    }

    /// Releases the directory, even if a forked process has a copy of the descriptor.
    pub(crate) fn release(&self) {
        variant::unlock_dir(&self.0);
    }
}
