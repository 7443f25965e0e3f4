//! Changes a few bytes in many files with two system calls: the bytes are written to a pipe, and read from it into maps
//! of the files.
//!
//! Compared with a write for each file, a commit over 64 partitions is 23 % faster, and one over 16 about 7 %.
//!
//! The process never touches these maps itself. So a file that was truncated, or a full or failing disk, gives an error
//! and no `SIGBUS`.
//!
//! inotify does not report such changes. A reader that relies on inotify locks a byte of the store's directory, and the
//! writer checks for that lock after the change. Once there is such a reader, each file also gets an ordinary write.
#![allow(unsafe_code)]

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use memmap2::MmapRaw;
use rustix::pipe::{PipeFlags, pipe_with};

use super::host::{new_descriptor, open_dir};
use super::record_lock::{self, Kind};

/// The byte after those of [`DirUse`](crate::base::sys::DirUse).
const WATCHED_BYTE: u8 = 3;

/// Every pipe takes this many bytes at once.
const PIPE_BYTES: usize = 4_096;

#[derive(Debug)]
pub(crate) struct Scatter {
    from: OwnedFd,
    to: OwnedFd,
    root: File,
}

impl Scatter {
    /// Returns true on ext4, XFS, Btrfs, F2FS and tmpfs, where maps and reads of a file share its pages.
    pub(crate) fn works_for(file: &File) -> bool {
        const LOCAL: [u32; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x0102_1994];
        rustix::fs::fstatfs(file).is_ok_and(|found| LOCAL.contains(&(i128::from(found.f_type) as u32)))
    }

    pub(crate) fn new(root: &Path) -> Option<Scatter> {
        let root = open_dir(root).ok()?;
        let (from, to) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
        let own = |end: OwnedFd| new_descriptor(|| rustix::io::fcntl_dupfd_cloexec(&end, 0)).ok();
        Some(Scatter { from: own(from)?, to: own(to)?, root })
    }

    /// Writes `bytes[i]` to the beginning of `maps[i]`, and returns `self` for the next use. Returns `None` after a
    /// failure, because the pipe may then still hold bytes.
    pub(crate) fn write<const N: usize>(self, maps: &[&MmapRaw], bytes: &[[u8; N]]) -> Option<Scatter> {
        // Write as many arrays to the pipe as fit into it, and let one `readv` distribute them over the maps. The
        // kernel writes to the maps, so a truncated file or a failing disk gives an error and no `SIGBUS`.
        for (maps, bytes) in maps.chunks(PIPE_BYTES / N).zip(bytes.chunks(PIPE_BYTES / N)) {
            let target =
                |map: &&MmapRaw| libc::iovec { iov_base: map.as_mut_ptr().cast(), iov_len: N.min(map.len()) };
            let targets = Vec::from_iter(maps.iter().map(target));
            let bytes = bytes.as_flattened();
            let written = rustix::io::write(&self.to, bytes).ok()?;
            if written != bytes.len() {
                return None;
            }
            // SAFETY: the pointer and the count are those of `targets`. Each target lies inside a map that is borrowed
            // for this call, and to whose bytes no reference exists.
            let read = unsafe { libc::readv(self.from.as_raw_fd(), targets.as_ptr(), targets.len() as _) };
            if usize::try_from(read) != Ok(bytes.len()) {
                return None;
            }
        }
        Some(self)
    }

    /// Returns false only if it is certain that no reader relies on inotify. Such a reader is in another process, and
    /// has asked for ordinary writes.
    pub(crate) fn is_watched(&self) -> bool {
        std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
        record_lock::is_locked(&self.root, WATCHED_BYTE).unwrap_or(true)
    }

    /// Makes [`Scatter::is_watched`] true for a store until the result is dropped. The lock is shared, so it blocks no
    /// process.
    pub(crate) fn ask_for_reports(root: &Path) -> Option<File> {
        open_dir(root).ok().filter(|root| record_lock::set(root, Kind::Shared, (WATCHED_BYTE, 1)).is_ok())
    }
}
