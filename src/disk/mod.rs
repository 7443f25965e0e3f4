//! Files, directories, memory maps and file locks, real or simulated. This folder knows nothing about Kafka, and
//! imports only `base`.
//!
//! Invariants:
//! - Every byte that the crate reads or writes passes through [`Storage`] and [`File`].
//! - A write either writes all of its bytes or returns an error: short writes are continued, and interrupted
//!   calls are repeated.
//! - The content of a file is durable after `sync_data` of that file. A name that was created, renamed or
//!   removed is durable after `sync_dir` of its directory. The simulated disk can lose everything else in a
//!   crash.
//! - A failed `sync_data` or `sync_dir` is reported once and never retried here.
//! - Bytes below the published end of a map never change, and the file is never truncated below it; see [`Map`].
//! - An open file stays usable when its name is changed or removed. On Windows [`Tolerant`] makes that possible.
//! - In a process that was forked from the one that opened the disk, every change is refused, and no lock is
//!   released.
//! - A file with several hard links is only read, never opened for writing, because it also belongs to
//!   another directory.

mod atomic;
mod bad_blocks;
mod buffer;
mod contents;
mod descriptors;
mod dir_stamp;
mod dry_run;
mod hints;
mod ledger;
mod lock;
mod mmap;
mod read_once;
mod real;
mod region;
mod resolve;
mod retry;
mod snapshot;
// The faults and crash states are for tests. Without the feature `testing`, only `in_memory` is used.
#[cfg_attr(not(feature = "testing"), allow(dead_code, unreachable_pub, unused_imports))]
mod sim;
#[cfg(test)]
mod tests;
mod text_file;
mod tolerant;
mod trash;
mod watch;
mod writer;

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Arc;

pub use crate::base::sys::transfer::SendTarget;
pub(crate) use atomic::{
    copy_range, detach, detach_without, read_small, read_unless_lost, remove_if_exists, replace,
    replace_name, sum_of, sync_or_evict, truncate, write_new,
};
pub(crate) use bad_blocks::{BadBlocks, find_bad_blocks, read_around_bad_blocks};
pub(crate) use buffer::Buffer;
pub(crate) use contents::Contents;
pub(crate) use dir_stamp::DirStamp;
pub(crate) use dry_run::DryRun;
pub(crate) use hints::{HintMap, HintWriter};
pub(crate) use ledger::Ledger;
pub(crate) use mmap::{Map, prefetch};
pub(crate) use read_once::ReadOnce;
pub(crate) use real::Disk;
pub(crate) use region::Region;
pub(crate) use resolve::resolve;
#[cfg_attr(not(feature = "testing"), allow(unused_imports, unreachable_pub))]
pub use sim::{CrashPoint, FaultKind, FaultOp, OpCounts, SimDisk};
pub(crate) use snapshot::{Kept, SnapshotFile, SnapshotStorage};
pub(crate) use text_file::{TextFile, check_sum, with_sum};
pub(crate) use tolerant::Tolerant;
pub(crate) use watch::{Changes, Watch};
pub(crate) use writer::ForkDetector;

/// Implements methods of [`Storage`] or [`File`] for a wrapper, by calling those of one of its fields.
macro_rules! forward {
    ($field:ident: $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.$field.$name($($argument),*)
        }
    )*};
}
pub(crate) use forward;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The name, without its directory. Listings omit names that are not UTF-8: this crate creates none.
    pub(crate) name: String,
    pub(crate) kind: EntryKind,
    /// The length in bytes, for a regular file.
    pub(crate) len: u64,
    /// Device and inode of a regular file. Hard links of the same file have the same numbers.
    pub(crate) file: (u64, u64),
    /// The number of names (hard links) that the file has.
    pub(crate) links: u64,
    /// The time of the last write, in milliseconds since 1970.
    pub(crate) modified_ms: i64,
}

impl Entry {
    /// Creates an entry for anything but a regular file.
    fn other(name: String, kind: EntryKind) -> Entry {
        Entry { name, kind, len: 0, file: (0, 0), links: 1, modified_ms: 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    File,
    /// A directory, or a symbolic link to one: partitions can be moved to another disk that way.
    Directory,
    /// Anything else, such as a socket or another symbolic link. It is never followed or opened.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Open {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Creates the file, or empties it if it exists.
    Truncate,
    /// Creates the file, which must not exist.
    New,
}

/// The lock file in the directory of a store, with the same name as a broker's.
pub(crate) const LOCK_FILE: &str = ".lock";

/// A file system. It is used as a trait object; hot paths call it at most once per batch. Only methods for hints and
/// optional features have defaults, so no implementation can skip a check by accident.
pub(crate) trait Storage: fmt::Debug + Send + Sync {
    /// Returns all names in a directory, in no particular order.
    fn list(&self, dir: &Path) -> Result<Vec<Entry>>;
    /// Creates a directory and its missing parents. An existing directory is not an error.
    fn create_dir(&self, dir: &Path) -> Result<()>;
    /// Opens a regular file; symbolic links are refused.
    ///
    /// If the file has several hard links and is opened for writing, the real disk first replaces this link by a copy,
    /// which takes time. The simulated disk returns an error instead, so that tests find code that relies on the copy.
    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>>;
    /// Renames a file or directory. A file that already has the new name is replaced. A directory in a container's
    /// image, or one with open files on Windows, cannot be renamed, so its files are moved one by one; a crash can
    /// interrupt that.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Creates the hard link `to`, which must not exist. Returns `false`, without having done anything, if that is not
    /// possible: the paths are on different file systems, the file system has no hard links, or the file has too many.
    fn hard_link(&self, from: &Path, to: &Path) -> Result<bool>;
    /// Returns the absolute path without symbolic links and dots. The path must exist.
    fn canonical(&self, path: &Path) -> Result<PathBuf>;
    fn remove_file(&self, path: &Path) -> Result<()>;
    /// Removes an empty directory, or a symbolic link to one.
    fn remove_dir(&self, dir: &Path) -> Result<()>;
    /// Deletes removed files whose deletion was deferred because they were still mapped, and returns the bytes freed.
    /// Only Windows needs this.
    fn empty_trash(&self) -> u64 {
        0
    }
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> Result<()>;
    /// Takes the exclusive lock of a directory, whose lock file is `path`. It is released when the guard is
    /// dropped.
    fn lock(&self, path: &Path) -> Result<Box<dyn LockGuard>>;
    /// Makes new files below `dir` get the owner and the mode of its existing files, as [`Storage::lock`] does, but
    /// without locking it. A disk without owners has nothing to do.
    fn follow_access(&self, _dir: &Path) -> Result<()> {
        Ok(())
    }
    /// Returns false only if it is certain that no process holds this lock now. Takes no lock.
    fn may_be_locked(&self, path: &Path) -> bool;
    /// Returns true if the machine may have restarted since `written_ms` (milliseconds since 1970). Only then
    /// can data that was written but not synced be missing: the death of a process loses nothing that the
    /// operating system already has.
    fn has_restarted_since(&self, written_ms: i64) -> bool;
    /// Returns true if a mapped file cannot be truncated, and if names such as `aux.log` are those of devices.
    fn has_windows_rules(&self) -> bool;
    /// Returns the user and the group that own the files of a locked directory, if this process cannot create
    /// files for them.
    fn foreign_owner(&self, dir: &Path) -> Result<Option<(u32, u32)>>;
    /// Registers `dir` as the target of a backup or a restore. In a process of root, new files there get the owner of
    /// their directory. A file system there that cannot sync directories is tolerated, as file servers may be used for
    /// backups.
    fn use_for_copy(&self, _dir: &Path) {}
    /// Returns an error in a process that was forked from the one that opened the disk. Such a process has
    /// neither the lock of the directory nor the other threads, so it must not write. Calls that write, and
    /// drops, check this before they lock anything: see [`Process`](crate::base::sync::Process).
    fn check_process(&self) -> Result<()> {
        self.fork_detector().map_or(Ok(()), |detector| detector.check_process())
    }
    /// Returns the detector that [`Storage::check_process`] reads, or `None` if a forked process may use the disk.
    fn fork_detector(&self) -> Option<&Arc<ForkDetector>>;
    /// Returns how many bytes this process can still write to the file system of a directory, if that is known.
    fn free_bytes(&self, dir: &Path) -> Option<u64>;
    /// Waits until [`Storage::free_bytes`] includes the space of removed files. This can sync the whole file system.
    fn settle_free_bytes(&self, _dir: &Path) {}
    /// Returns how many files can still be created there, if the file system limits that.
    fn free_inodes(&self, _dir: &Path) -> Option<u64> {
        None
    }
    /// Returns the number of open descriptors. A disk in memory has none.
    fn open_files(&self) -> usize {
        0
    }
    /// Returns how many descriptors may currently be open.
    fn max_open_files(&self) -> usize {
        usize::MAX
    }
    /// Returns the stamp of a directory, or `None` if only a listing can tell whether its names have changed.
    fn dir_stamp(&self, _dir: &Path) -> Option<DirStamp> {
        None
    }
    /// Returns a watch that reports changes made by other processes, as far as the system supports that.
    fn watch(&self) -> Box<dyn Watch> {
        Box::new(watch::NoReports::default())
    }
}

/// Holds the lock of a directory until it is dropped.
pub(crate) trait LockGuard: fmt::Debug + Send + Sync {
    /// Sets a text that is appended to the holder's name in the [`ErrorKind::Locked`] that other openers get.
    fn note(&self, note: &'static str);
    /// Returns true if a mode was set for the store, and the locked directory or files below it may lack it.
    fn lacks_mode(&self) -> bool {
        false
    }
    /// Gives the locked directory, or a file or directory below it, the mode that was set for the store.
    fn set_mode(&self, _path: &Path) -> Result<()> {
        Ok(())
    }
}

pub(crate) trait File: fmt::Debug + Send + Sync {
    fn len(&self) -> Result<u64>;
    /// Returns the device and the inode, as in [`Entry::file`].
    fn id(&self) -> (u64, u64);
    /// Keeps the descriptor open as long as this handle exists. By default the pool may close and reopen it, and
    /// reopening fails after another process has unlinked the file.
    fn stay_open(&self) -> Result<()> {
        Ok(())
    }
    /// Returns an error if another program has removed the file's name, or given it to another file. The content
    /// would then be gone once the file is closed.
    fn check_name(&self) -> Result<()>;
    /// Returns `true` if the file has no hard link any more. This is faster than [`File::check_name`].
    fn is_unlinked(&self) -> Result<bool>;
    /// Reads from `position` until `into` is full or the file ends. Returns the number of bytes read.
    fn read_at(&self, into: &mut [u8], position: u64) -> Result<usize>;
    /// Writes all of `bytes` at `position`. The file grows if necessary. After an error, any part may have
    /// been written.
    fn write_at(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.write_all_at(&[bytes], position)
    }
    /// Writes several buffers, one after the other, as a single operation.
    fn write_all_at(&self, parts: &[&[u8]], position: u64) -> Result<()>;
    /// Like `write_at`, for bytes that may be lost: they do not count as unsynced.
    fn write_hint(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.write_at(bytes, position)
    }
    /// Maps the first `len` bytes for a [`HintWriter`], if they exist and the system allows it.
    fn map_hint(&self, _len: usize) -> Option<HintMap> {
        None
    }
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> Result<()>;
    /// Makes the content and the length durable (`fdatasync`).
    fn sync_data(&self) -> Result<()>;
    /// Drops the file from the cache of the operating system, so that the next read uses the device.
    fn drop_cache(&self) -> Result<()>;
    /// Makes later reads through this handle use the device, where the system allows that, and leaves its cache as it
    /// is. The default is for files that no map can fail to read.
    fn bypass_cache(&self) -> Result<()> {
        self.drop_cache()
    }
    /// Makes later reads through this handle fail only if they include an unreadable block. Otherwise Linux reads ahead
    /// in folios of up to megabytes, and fails the reads of a whole folio for one bad sector.
    fn isolate_bad_blocks(&self) -> Result<()> {
        Ok(())
    }
    /// Tells the operating system that these bytes will be read soon. This is a hint, so errors are ignored.
    fn read_ahead(&self, _range: Range<u64>) {}
    /// Returns the parts of a range that are known not to be in the cache of the operating system, in ascending order.
    fn uncached(&self, _range: Range<u64>) -> Vec<Range<u64>> {
        Vec::new()
    }
    /// Tells the operating system that it may evict these bytes from its cache. This is a hint, so errors are ignored.
    fn release(&self, _range: Range<u64>) {}
    /// Sends a range with `sendfile`, and returns how many bytes were sent. Errors are not reported: the caller writes
    /// the rest itself, and gets the error then.
    fn send(&self, _range: Range<u64>, _to: &dyn SendTarget) -> u64 {
        0
    }
    /// Returns the time of the last write, in milliseconds since 1970.
    fn modified_ms(&self) -> Result<i64>;
    /// Sets the time of the last write, in milliseconds since 1970.
    fn set_modified_ms(&self, ms: i64) -> Result<()>;
    /// Maps `len` bytes for reading. The file must have at least `min_file_len` bytes, and may grow into the rest of
    /// the map. Returns an error if it is shorter, because then another program has truncated it.
    ///
    /// Returns `None` if maps are not available (on the simulated disk, or if too many maps or too little address space
    /// are left): use `read_at` then. Windows maps only whole files.
    fn map(&self, min_file_len: u64, len: u64) -> Result<Option<Arc<Map>>>;
    /// Returns whether this process has a map of the file, created through any handle of any store.
    fn is_mapped(&self) -> bool;
}

/// Returns true if Windows treats a file or directory with this name as a device. Only the part before the first dot
/// counts.
pub(crate) fn is_device_name(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    matches!(
        stem.as_bytes(),
        b"con" | b"prn" | b"aux" | b"nul" | [b'c', b'o', b'm', b'0'..=b'9'] | [b'l', b'p', b't', b'0'..=b'9']
    )
}

/// Creates the error for a failed sync. It is never [`ErrorKind::Full`], whatever the errno, because data
/// that was written earlier may be lost.
#[cold]
fn sync_error(path: &Path, op: &'static str, error: &std::io::Error) -> Error {
    Error::caused_by(
        ErrorKind::Io { path: path.to_owned(), op, kind: error.kind(), code: error.raw_os_error() },
        error,
    )
}

/// Creates the error of [`File::check_name`].
#[cold]
fn name_lost(path: &Path) -> Error {
    Error::bad_file(path, "another program has deleted, moved or replaced it while it was in use")
}

/// Returns the directory that contains `path`. For a bare name, this is the current directory.
fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}
