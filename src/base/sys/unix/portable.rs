//! What macOS, iOS and FreeBSD do in place of the calls of Linux.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::time::ClockId;
pub(super) use rustix::time::clock_gettime;

pub(crate) use crate::base::sys::missing::{Notifier, Scatter, WipedPage};
use crate::base::sys::{DirInUse, DirUse, uninterrupted};

pub(super) const MONOTONIC: ClockId = ClockId::Monotonic;
/// On Apple's systems this clock also runs while the machine sleeps.
pub(super) const SINCE_BOOT: ClockId = ClockId::Monotonic;

/// Whether `flock` and record locks ignore each other.
pub(super) const HAS_SEPARATE_FLOCK: bool = false;

/// Locks a directory with `flock`, without waiting. Returns `DirInUse` if it is locked already, and false if the file
/// system has no such locks.
pub(super) fn lock_dir(dir: &File, use_: DirUse) -> Result<bool, DirInUse> {
    let operation = match use_ {
        // The root of a store, or a partition outside the root that a symbolic link leads to.
        DirUse::Store | DirUse::Linked => FlockOperation::NonBlockingLockExclusive,
        // The parent directory of such a partition. The shared lock keeps it from being the root of another store.
        DirUse::HoldsLinked => FlockOperation::NonBlockingLockShared,
    };
    match flock(dir, operation) {
        Err(Errno::WOULDBLOCK) => Err(DirInUse),
        taken => Ok(taken.is_ok()),
    }
}

pub(super) fn unlock_dir(dir: &File) {
    let _ = flock(dir, FlockOperation::Unlock);
}

/// Syncs data and metadata once.
pub(crate) fn sync_once(file: &File, _metadata: bool) -> io::Result<()> {
    or_if_unsupported(full_sync(file), || rustix::fs::fsync(file))
}

/// On Apple's systems only this call empties the cache of the device.
#[cfg(target_vendor = "apple")]
fn full_sync(file: &File) -> rustix::io::Result<()> {
    rustix::fs::fcntl_fullfsync(file)
}

#[cfg(not(target_vendor = "apple"))]
fn full_sync(_file: &File) -> rustix::io::Result<()> {
    Err(Errno::NOTSUP)
}

/// Returns the result of the `full` sync, or calls the `plain` one if the file system does not support a full sync,
/// which is the case with network file systems. Any other error is returned, because a second call may report success
/// for data that the first one lost.
fn or_if_unsupported(
    full: rustix::io::Result<()>,
    plain: impl FnOnce() -> rustix::io::Result<()>,
) -> io::Result<()> {
    match full {
        Err(errno) if [Errno::NOTSUP, Errno::OPNOTSUPP, Errno::NOTTY, Errno::INVAL].contains(&errno) => {
            Ok(plain()?)
        }
        full => Ok(full?),
    }
}

pub(crate) fn size_and_names(file: &File) -> io::Result<(u64, u64)> {
    file.metadata().map(|meta| (meta.len(), meta.nlink()))
}

/// Apple's systems have no call that removes a file from the cache.
pub(crate) fn drop_cache(_file: &File) -> io::Result<()> {
    Ok(())
}

pub(crate) fn set_direct(_file: &File, _on: bool) -> bool {
    false
}

/// Returns how many bytes this user can still write to the file system of a directory.
pub(crate) fn free_bytes(dir: &std::path::Path) -> io::Result<u64> {
    // `statvfs` truncates its counts to 32 bits on Apple's systems, and makes a negative one huge on FreeBSD.
    let found = uninterrupted(|| rustix::fs::statfs(dir))?;
    if found.f_blocks == 0 || found.f_bsize == 0 {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let may_use_reserved = cfg!(target_os = "freebsd") && rustix::process::geteuid().is_root();
    let blocks = if may_use_reserved { i128::from(found.f_bfree) } else { i128::from(found.f_bavail) };
    let bytes = blocks.max(0).saturating_mul(i128::from(found.f_bsize));
    Ok(u64::try_from(bytes).unwrap_or(u64::MAX))
}

/// No call here waits for the space of removed files.
pub(crate) fn settle_free_bytes(_dir: &std::path::Path) -> io::Result<()> {
    Ok(())
}

pub(crate) fn read_ahead(_file: &File, _range: Range<u64>) -> io::Result<()> {
    Ok(())
}

pub(crate) fn stop_reading_ahead(_file: &File) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_sync_that_the_file_system_lacks_is_followed_by_a_plain_one() {
        for lacking in [Errno::NOTSUP, Errno::NOTTY, Errno::INVAL] {
            or_if_unsupported(Err(lacking), || Ok(())).unwrap();
            let error = or_if_unsupported(Err(lacking), || Err(Errno::IO)).unwrap_err();
            assert_eq!(Errno::from_io_error(&error), Some(Errno::IO));
        }
        for full in [Ok(()), Err(Errno::IO), Err(Errno::NOSPC), Err(Errno::INTR)] {
            assert_eq!(or_if_unsupported(full, || panic!("a second sync")).is_ok(), full.is_ok());
        }
    }
}
