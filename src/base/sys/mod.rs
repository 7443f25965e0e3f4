//! The calls that differ between operating systems. No other module names a system.
//!
//! `unix` and `windows` offer the same items: clocks and error codes, [`fs`] for files, [`lock`] for their locks, and
//! [`access`] for owners and modes. They wrap single system calls. The logic on top of them is in `disk`, for all
//! systems.
//!
//! The resources of the process belong to the program. `host` reads their limits, and the functions here say which
//! share of them the library uses.
//!
//! With `--cfg logstead_portable`, Linux makes only the calls that macOS and iOS have too, so that tests can run them.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "storage makes its calls through this module"
)]

mod mapped_vec;
#[cfg(any(not(any(target_os = "linux", target_os = "android")), logstead_portable))]
mod missing;
pub(crate) mod transfer;
#[cfg(unix)]
mod unix;
mod wall_clock;
#[cfg(windows)]
mod windows;

use std::collections::BTreeSet;

#[cfg(unix)]
use unix as system;
#[cfg(windows)]
use windows as system;

pub(crate) use mapped_vec::MappedVec;
pub(crate) use system::host::{open_files_max, with_signals_blocked};
pub(crate) use system::{Notifier, Scatter, WipedPage, access, code, fs, lock, monotonic, since_boot};
pub(crate) use wall_clock::now_ms;

use std::io;
use std::path::{Path, PathBuf};

use crate::base::sync::RwLock;

/// Whether the system refuses to delete, replace or truncate files that are in use, and reserves names for devices.
pub(crate) const HAS_WINDOWS_RULES: bool = cfg!(windows);

/// How much address space the maps of a process may take. A program has 2 or 3 GiB with 32 bits, and not much more on
/// iOS.
const MAPPED_BYTES_MAX: Option<u64> = if cfg!(any(not(target_pointer_width = "64"), logstead_portable)) {
    Some(256 << 20)
} else if cfg!(all(target_vendor = "apple", not(target_os = "macos"))) {
    Some(1 << 30)
} else {
    None
};

/// The default size of a thread's stack.
const STACK_BYTES: u64 = 2 << 20;

/// The address space that the allocator of glibc reserves for a thread.
const ARENA_BYTES: u64 = 64 << 20;

/// The limits of the process, in bytes. `None` is no limit.
struct MemoryLimits {
    /// For the heap and the stacks of threads, whether they are used or not.
    data: Option<u64>,
    address_space: Option<u64>,
}

/// Returns true if the maps of the process may have a total size of `bytes`. After `mlockall` nothing may be mapped,
/// because a locked map would keep a whole file in memory.
pub(crate) fn may_map(bytes: u64) -> bool {
    MAPPED_BYTES_MAX.is_none_or(|max| bytes <= max)
        && system::host::memory_limits().address_space.is_none_or(|limit| bytes <= limit / 8)
        && !system::host::locks_new_maps()
}

/// Returns the memory limit of the process divided by `parts`, or `usize::MAX` if there is none.
pub(crate) fn memory_share(parts: u64) -> usize {
    let MemoryLimits { data, address_space } = system::host::memory_limits();
    let limit = data.into_iter().chain(address_space).min();
    limit.and_then(|limit| usize::try_from(limit / parts).ok()).unwrap_or(usize::MAX)
}

/// Returns how many threads fit into an eighth of the memory limits.
pub(crate) fn threads_max() -> u64 {
    let MemoryLimits { data, address_space } = system::host::memory_limits();
    let within = |limit: Option<u64>, each: u64| limit.map_or(u64::MAX, |limit| limit / 8 / each);
    within(data, STACK_BYTES).min(within(address_space, STACK_BYTES + ARENA_BYTES))
}

/// What the system knows about a file or directory.
#[derive(Clone, Copy, Debug)]
pub struct FileInfo {
    /// The device and the inode. Hard links of the same file have the same numbers.
    pub id: (u64, u64),
    /// The number of names.
    pub links: u64,
    /// The length in bytes.
    pub len: u64,
    /// Whether it is a regular file.
    pub is_file: bool,
    /// The time of the last write, in nanoseconds since 1970.
    pub modified_ns: i128,
    /// When the file was last created or written, in seconds since 1970. A copy does not take over this time.
    pub changed_s: i64,
}

impl FileInfo {
    pub(crate) fn modified_ms(&self) -> i64 {
        self.modified_ns.div_euclid(1_000_000).clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }
}

/// The ways to open a file. None of them follows a symbolic link, or blocks on a pipe or a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenMode {
    Read,
    /// For reading and writing, like the next two.
    Write,
    /// Creates the file if it is missing.
    Create,
    /// Creates the file, which must not exist.
    CreateNew,
}

/// The result of an attempt to lock a lock file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Locking {
    Taken,
    Refused,
    /// The holder is known not to be a store.
    RefusedByOtherProgram,
}

/// The uses for which a directory itself is locked. Unlike a lock file, such a lock cannot be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirUse {
    /// The root of a store.
    Store = 0,
    /// A partition outside of its store's root, where a symbolic link leads to it.
    Linked = 1,
    /// The parent directory of such a partition. It must not be the root of another store.
    HoldsLinked = 2,
}

impl DirUse {
    #[allow(dead_code, reason = "where flock is used, its two kinds have the same conflicts")]
    fn conflicts(self) -> &'static [DirUse] {
        match self {
            DirUse::Store => &[DirUse::Store, DirUse::HoldsLinked],
            DirUse::Linked => &[DirUse::Linked],
            DirUse::HoldsLinked => &[DirUse::Store],
        }
    }
}

/// The target directories of backups and restores.
#[derive(Debug, Default)]
pub(crate) struct Copies(RwLock<BTreeSet<PathBuf>>);

impl Copies {
    pub(crate) fn add(&self, dir: &Path) {
        self.0.write().insert(dir.to_owned());
    }

    /// Returns true if `path` is inside one of these directories, or is an ancestor of one.
    pub(crate) fn is_near(&self, path: &Path) -> bool {
        self.0.read().iter().any(|dir| path.starts_with(dir) || dir.starts_with(path))
    }
}

/// Another process uses the directory.
#[derive(Debug)]
pub(crate) struct DirInUse;

/// Repeats a call that was interrupted by a signal.
pub(crate) fn uninterrupted<R, E: Into<io::Error>>(mut call: impl FnMut() -> Result<R, E>) -> io::Result<R> {
    loop {
        match call().map_err(E::into) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
