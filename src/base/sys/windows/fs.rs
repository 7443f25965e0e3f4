//! Files and directories. Every handle lets others read, write, rename and delete the file.

use std::fs::{DirEntry, File};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::os::windows::io::{AsRawHandle, FromRawHandle};
use std::path::Path;

use windows_sys::Win32::Foundation::{GENERIC_WRITE, INVALID_HANDLE_VALUE};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_ATTRIBUTE_DIRECTORY, FILE_ATTRIBUTE_REPARSE_POINT, FILE_BASIC_INFO,
    FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT, FILE_INFO_BY_HANDLE_CLASS, FILE_SHARE_DELETE,
    FILE_SHARE_READ, FILE_SHARE_WRITE, FILE_STANDARD_INFO, FileBasicInfo, FileStandardInfo,
    GetDiskFreeSpaceExW, GetFileInformationByHandle, GetFileInformationByHandleEx, ReOpenFile,
};

use crate::base::sys::{FileInfo, OpenMode};
pub(crate) use std::fs::remove_dir as remove_link_to_dir;

/// Lets a directory be opened like a file.
const ANY_KIND: u32 = FILE_FLAG_BACKUP_SEMANTICS;

/// Opens a symbolic link itself.
const NO_FOLLOW: u32 = FILE_FLAG_OPEN_REPARSE_POINT;

/// Buffers are joined for one write up to this size.
const JOINED_BYTES_MAX: usize = 1 << 20;

fn information(file: &File) -> io::Result<BY_HANDLE_FILE_INFORMATION> {
    let mut found = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the handle is open, and the pointer leads to a value of the type that the call fills in.
    match unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut found) } {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(found),
    }
}

/// Asks the file system for one structure. Unlike [`information`], this does not ask the volume too.
///
/// # Safety
/// `T` must be the structure of `class`.
unsafe fn query<T: Default>(file: &File, class: FILE_INFO_BY_HANDLE_CLASS) -> io::Result<T> {
    let mut found = T::default();
    let into = (&raw mut found).cast();
    let size = size_of::<T>() as u32;
    // SAFETY: the handle is open, and the call writes a `T` of at most `size` bytes.
    match unsafe { GetFileInformationByHandleEx(file.as_raw_handle(), class, into, size) } {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(found),
    }
}

fn times_and_attributes(file: &File) -> io::Result<FILE_BASIC_INFO> {
    // SAFETY: the structure is that of the class.
    unsafe { query(file, FileBasicInfo) }
}

fn joined(high: u32, low: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

/// Windows counts in steps of 100 ns from the year 1601.
fn ns_since_1970(time: i64) -> i128 {
    (i128::from(time) - 116_444_736_000_000_000) * 100
}

/// Describes an open file.
pub fn info_of(file: &File) -> io::Result<FileInfo> {
    let handle_info = information(file)?;
    // A directory or a reparse point needs a further call, because a reparse point can still be a regular file.
    let is_file =
        match handle_info.dwFileAttributes & (FILE_ATTRIBUTE_DIRECTORY | FILE_ATTRIBUTE_REPARSE_POINT) {
            0 => true,
            _ => file.metadata()?.is_file(),
        };
    let times = times_and_attributes(file)?;
    Ok(FileInfo {
        id: (
            handle_info.dwVolumeSerialNumber.into(),
            joined(handle_info.nFileIndexHigh, handle_info.nFileIndexLow),
        ),
        links: handle_info.nNumberOfLinks.into(),
        len: joined(handle_info.nFileSizeHigh, handle_info.nFileSizeLow),
        is_file,
        modified_ns: ns_since_1970(times.LastWriteTime),
        changed_s: (ns_since_1970(times.ChangeTime.max(times.CreationTime)) / 1_000_000_000) as i64,
    })
}

/// Describes `path` through a handle without any access rights, which conflicts with no other handle.
fn info_at(path: &Path, flags: u32) -> io::Result<FileInfo> {
    info_of(&File::options().access_mode(0).custom_flags(ANY_KIND | flags).open(path)?)
}

/// Describes the file or directory at `path`, following symbolic links.
pub fn info_of_target(path: &Path) -> io::Result<FileInfo> {
    info_at(path, 0)
}

/// Describes the entry at `path`, without following a symbolic link.
pub(crate) fn info_of_name(path: &Path) -> io::Result<FileInfo> {
    info_at(path, NO_FOLLOW)
}

/// Describes an entry of a listing, which may be a symbolic link.
pub fn info_of_entry(entry: &DirEntry) -> io::Result<FileInfo> {
    // The listing itself has no ids, and old sizes of files that are open.
    info_of_name(&entry.path())
}

/// Truncates a file, or extends it with zeros.
pub(crate) fn set_len(file: &File, len: u64) -> io::Result<()> {
    file.set_len(len)
}

/// The space of a removed file is reported at once here.
pub(crate) fn settle_free_bytes(_dir: &Path) -> io::Result<()> {
    Ok(())
}

/// The number of files has no limit of its own here.
pub(crate) fn free_inodes(_dir: &Path) -> Option<u64> {
    None
}

/// Returns how many bytes this user can still write to the volume of a directory.
pub(crate) fn free_bytes(dir: &Path) -> io::Result<u64> {
    use std::os::windows::ffi::OsStrExt;
    // The name of a network share must end with a backslash here.
    let name: Vec<u16> = dir.join("").as_os_str().encode_wide().chain([0]).collect();
    let mut free = 0;
    let unwanted = std::ptr::null_mut();
    // SAFETY: the name ends with a zero, the first pointer leads to a number, and the others may be null.
    match unsafe { GetDiskFreeSpaceExW(name.as_ptr(), &raw mut free, unwanted, unwanted) } {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(free),
    }
}

pub(crate) fn size_and_names(file: &File) -> io::Result<(u64, u64)> {
    // SAFETY: the structure is that of the class.
    let found: FILE_STANDARD_INFO = unsafe { query(file, FileStandardInfo) }?;
    Ok((found.EndOfFile.cast_unsigned(), found.NumberOfLinks.into()))
}

/// Opens a file without following a symbolic link.
pub(crate) fn open(path: &Path, mode: OpenMode) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(mode != OpenMode::Read);
    options.create(mode == OpenMode::Create).create_new(mode == OpenMode::CreateNew);
    let file = options.custom_flags(ANY_KIND | NO_FOLLOW).open(path)?;
    let basic_info = times_and_attributes(&file)?;
    // Files that the system has compressed, deduplicated or moved to a server are reparse points too, but unlike links
    // they count as regular files. Their content is only found by following them, so open them again without the flags.
    if basic_info.FileAttributes & FILE_ATTRIBUTE_REPARSE_POINT != 0 && file.metadata()?.is_file() {
        return options.custom_flags(0).open(path);
    }
    Ok(file)
}

/// Returns the reason if [`open`] has failed because the name is not that of a regular file. Here it opens every kind.
pub(crate) fn wrong_kind(_error: &io::Error) -> Option<&'static str> {
    None
}

/// Returns true if a write has failed because the file is open for reading only.
pub(crate) fn is_not_writable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
}

/// Opens a directory for [`sync_once`].
pub(crate) fn open_dir(dir: &Path) -> io::Result<File> {
    File::options().write(true).custom_flags(ANY_KIND).open(dir)
}

/// Reads the whole listing at once, because an open directory may refuse to be renamed or removed.
pub(crate) fn read_dir(dir: &Path) -> io::Result<Vec<io::Result<DirEntry>>> {
    let listing = std::fs::read_dir(dir).map(Iterator::collect);
    listing.map_err(|error| if dir.is_file() { io::ErrorKind::NotADirectory.into() } else { error })
}

pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    // For the root of a drive the error is "access denied".
    std::fs::create_dir(dir)
        .map_err(|error| if dir.is_dir() { io::ErrorKind::AlreadyExists.into() } else { error })
}

/// Opens a second, writable handle of the file for a sync. Only a writable handle can sync, and the calls on one handle
/// are serialized, so a sync on the first one would block reads and writes.
pub(crate) fn handle_for_sync(file: &File, id: (u64, u64)) -> io::Result<Option<File>> {
    let sharing = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the handle is open, and the other arguments are numbers.
    let handle = unsafe { ReOpenFile(file.as_raw_handle(), GENERIC_WRITE, sharing, 0) };
    if handle == INVALID_HANDLE_VALUE {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the handle is new, so nothing else owns it.
    let second = unsafe { File::from_raw_handle(handle) };
    // Check that the new handle is for the same file, whose identity is `id`. Wine reopens a file by its original name,
    // which can belong to another file by now.
    if info_of(&second)?.id == id { Ok(Some(second)) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Syncs data and metadata once.
pub(crate) fn sync_once(file: &File, _metadata: bool) -> io::Result<()> {
    file.sync_all()
}

/// Windows has no call that removes a file from the cache.
pub(crate) fn drop_cache(_file: &File) -> io::Result<()> {
    Ok(())
}

pub(crate) fn set_direct(_file: &File, _on: bool) -> bool {
    false
}

pub(crate) fn read_ahead(_file: &File, _range: Range<u64>) -> io::Result<()> {
    Ok(())
}

pub(crate) fn stop_reading_ahead(_file: &File) -> io::Result<()> {
    Ok(())
}

/// Reads at a position, with one call.
pub fn read_at(file: &File, into: &mut [u8], position: u64) -> io::Result<usize> {
    file.seek_read(into, position)
}

pub(crate) fn write_at(file: &File, bytes: &[u8], position: u64) -> io::Result<usize> {
    file.seek_write(bytes, position)
}

/// Writes a prefix of `parts`, and returns its length. Windows has vectored writes only for unbuffered files, so small
/// parts are joined in a copy.
pub(crate) fn write_parts_at(file: &File, parts: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
    let mut joined_bytes = 0;
    let fits = |part: &&IoSlice<'_>| {
        joined_bytes += part.len();
        joined_bytes <= JOINED_BYTES_MAX
    };
    match parts.iter().take_while(fits).map(|part| &**part).collect::<Vec<&[u8]>>()[..] {
        // Fewer than two parts fit together, so write the first one alone, without a copy.
        [] | [_] => write_at(file, parts.first().map_or(&[], |first| first), position),
        ref joinable_parts => write_at(file, &joinable_parts.concat(), position),
    }
}

/// Returns true if standard output is a regular file.
pub fn is_output_a_file() -> bool {
    use windows_sys::Win32::Storage::FileSystem::{FILE_TYPE_DISK, GetFileType};
    // SAFETY: the call only asks about the handle, and accepts one that is not valid.
    unsafe { GetFileType(io::stdout().as_raw_handle()) == FILE_TYPE_DISK }
}
