//! Files and directories.

use std::fs::{DirEntry, File, Metadata, ReadDir};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

pub(crate) use super::host::open_dir;
use super::host::{self, check_file_size, new_descriptor};
pub(crate) use super::variant::{
    drop_cache, free_bytes, read_ahead, set_direct, settle_free_bytes, size_and_names, stop_reading_ahead,
    sync_once,
};
use crate::base::sys::{FileInfo, OpenMode, uninterrupted};
pub(crate) use std::fs::remove_file as remove_link_to_dir;

fn info(meta: &Metadata) -> FileInfo {
    FileInfo {
        id: (meta.dev(), meta.ino()),
        links: meta.nlink(),
        len: meta.len(),
        is_file: meta.is_file(),
        modified_ns: i128::from(meta.mtime()) * 1_000_000_000 + i128::from(meta.mtime_nsec()),
        changed_s: meta.ctime(),
    }
}

/// Describes an open file.
pub fn info_of(file: &File) -> io::Result<FileInfo> {
    Ok(info(&file.metadata()?))
}

/// Describes the file or directory at `path`, following symbolic links.
pub fn info_of_target(path: &Path) -> io::Result<FileInfo> {
    Ok(info(&std::fs::metadata(path)?))
}

/// Describes the entry at `path`, without following a symbolic link.
pub(crate) fn info_of_name(path: &Path) -> io::Result<FileInfo> {
    Ok(info(&std::fs::symlink_metadata(path)?))
}

/// Describes an entry of a listing, which may be a symbolic link.
pub fn info_of_entry(entry: &DirEntry) -> io::Result<FileInfo> {
    Ok(info(&entry.metadata()?))
}

/// Opens a file without following a symbolic link. A new file is accessible only to its owner.
pub(crate) fn open(path: &Path, mode: OpenMode) -> io::Result<File> {
    let flags = match mode {
        OpenMode::Read => OFlags::RDONLY,
        OpenMode::Write => OFlags::RDWR,
        OpenMode::Create => OFlags::RDWR | OFlags::CREATE,
        OpenMode::CreateNew => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
    };
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    // Refresh the cached `RLIMIT_FSIZE`, which writes are checked against.
    if mode != OpenMode::Read {
        host::read_file_size_limit();
    }
    new_descriptor(|| rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)).map(File::from)
}

/// Returns the reason if [`open`] has failed because the name is not that of a regular file.
pub(crate) fn wrong_kind(error: &io::Error) -> Option<&'static str> {
    match Errno::from_io_error(error)? {
        // FreeBSD returns `EMLINK` for a symbolic link.
        Errno::LOOP | Errno::MLINK => Some("it is a symbolic link"),
        Errno::ISDIR | Errno::NXIO => Some("it is not a regular file"),
        _ => None,
    }
}

/// Returns true if a write has failed because the file is open for reading only.
pub(crate) fn is_not_writable(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::BADF)
}

pub(crate) fn read_dir(dir: &Path) -> io::Result<ReadDir> {
    host::fill_standard_descriptors();
    std::fs::read_dir(dir)
}

/// Truncates a file, or extends it with zeros. Only an extension is checked against `RLIMIT_FSIZE`.
pub(crate) fn set_len(file: &File, len: u64) -> io::Result<()> {
    match check_file_size(len) {
        Err(error) if len > size_and_names(file)?.0 => Err(error),
        _ => file.set_len(len),
    }
}

/// Returns how many files can still be created there. A file system without a limit reports no inodes at all.
pub(crate) fn free_inodes(dir: &Path) -> Option<u64> {
    let found = uninterrupted(|| rustix::fs::statvfs(dir)).ok()?;
    if found.f_files == 0 { None } else { Some(found.f_favail) }
}

/// Creates a private directory.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    uninterrupted(|| rustix::fs::mkdir(dir, Mode::RWXU))
}

/// Returns a second handle of the file if a sync should use one. On Unix any descriptor can sync.
#[inline]
pub(crate) fn handle_for_sync(_file: &File, _id: (u64, u64)) -> io::Result<Option<File>> {
    Ok(None)
}

/// Reads at a position, with one call.
#[inline]
pub fn read_at(file: &File, into: &mut [u8], position: u64) -> io::Result<usize> {
    file.read_at(into, position)
}

#[inline]
pub(crate) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
    check_file_size(position.saturating_add(bytes.len() as u64))?;
    // The C library would make the call a point at which threads can be cancelled, which takes time.
    Ok(rustix::io::pwrite(file, bytes, position)?)
}

#[inline]
pub(crate) fn write_parts_at(file: &File, parts: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
    check_file_size(parts.iter().fold(position, |end, part| end.saturating_add(part.len() as u64)))?;
    Ok(rustix::io::pwritev(file, parts, position)?)
}

/// Returns true if standard output is a regular file.
pub fn is_output_a_file() -> bool {
    use std::os::fd::AsFd;
    let out = io::stdout().as_fd().try_clone_to_owned();
    out.and_then(|out| File::from(out).metadata()).is_ok_and(|out| out.is_file())
}
