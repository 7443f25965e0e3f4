//! The real disk. Reads and writes are positioned and continued until they are complete. A sync is tried only
//! once.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "only storage uses the file system")]

use std::fs::File as StdFile;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

#[cfg(target_os = "linux")]
use rustix::fs::{AtFlags, StatxFlags, statx};
use rustix::fs::{Mode, OFlags, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;

use super::lock::{self, DirLock};
use super::mmap::{self, MapPermit};
use super::pool::{Pool, Slot, flags_of};
use super::retry::retry;
use super::{
    Entry, EntryKind, File, LockGuard, Map, Open, Storage, Watch, bad_file, detach, parent, sync_error, watch,
};
use crate::error::{Error, Result};
use crate::sync::{Arc, Mutex, OnceLock, Weak};
use crate::time::{Clock, SystemClock};

/// The largest number of live maps per disk. Linux allows 65,530 mappings per process, and the rest of the
/// program needs some of them.
const MAPS_MAX: usize = 4_096;

/// The largest number of buffers that are passed to the operating system in one call.
const PARTS_PER_CALL: usize = 64;

/// The file system of this machine, accessed with a bounded number of open descriptors.
#[derive(Debug)]
pub(crate) struct Disk {
    pool: Arc<Pool>,
}

impl Disk {
    /// Creates a disk that keeps at most `max_open_files` descriptors open. More are open only while files
    /// are in use or have unsynced data.
    pub(crate) fn new(max_open_files: usize) -> Disk {
        Disk { pool: Pool::new(max_open_files, false) }
    }

    /// Like [`Disk::new`], but all disks of the process that were created by this function share the limit.
    pub(crate) fn sharing(max_open_files: usize) -> Disk {
        Disk { pool: Pool::new(max_open_files, true) }
    }

    /// Sets the mode of the store's files, if one is given.
    pub(crate) fn with_mode(self, mode: Option<u32>) -> Disk {
        self.pool.access.set_mode(mode);
        self
    }
}

/// An open file. Its descriptor may be closed and reopened while no call uses it.
#[derive(Debug)]
struct DiskFile {
    slot: Arc<Slot>,
    pool: Arc<Pool>,
    /// The last map of the file, if there was one. The file must not be cut below the map's published end.
    map: OnceLock<Mutex<Weak<Map>>>,
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        self.pool.forget(&self.slot);
    }
}

#[derive(Debug)]
struct Guard {
    _lock: Arc<DirLock>,
}

impl LockGuard for Guard {}

impl Storage for Disk {
    fn list(&self, dir: &Path) -> Result<Vec<Entry>> {
        let err = |error: io::Error| Error::io(dir, "list", &error);
        self.pool.with_spare(|| {
            let mut entries = Vec::new();
            for entry in std::fs::read_dir(dir).map_err(err)? {
                let entry = entry.map_err(err)?;
                let Ok(name) = entry.file_name().into_string() else { continue };
                let kind = entry.file_type().map_err(err)?;
                if !kind.is_file() {
                    let is_dir = kind.is_dir() || kind.is_symlink() && entry.path().is_dir();
                    let kind = if is_dir { EntryKind::Directory } else { EntryKind::Other };
                    entries.push(Entry::other(name, kind));
                    continue;
                }
                match entry.metadata() {
                    Ok(meta) => entries.push(Entry {
                        name,
                        kind: EntryKind::File,
                        len: meta.len(),
                        file: (meta.dev(), meta.ino()),
                        links: meta.nlink(),
                        modified_ms: modified_ms(&meta),
                    }),
                    // The file was removed after it was listed.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(Error::io(&entry.path(), "stat", &error)),
                }
            }
            Ok(entries)
        })
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        self.check_locks(&absolute(dir)?)?;
        let make = || retry(|| rustix::fs::mkdir(dir, Mode::RWXU));
        let made = match make() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && parent(dir) != dir => {
                self.create_dir(parent(dir))?;
                make()
            }
            made => made,
        };
        match made {
            Ok(()) => self.pool.access.give_dir(&absolute(dir)?),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match std::fs::metadata(dir) {
                Ok(meta) if meta.is_dir() => Ok(()),
                _ => Err(bad_file(dir, "it is not a directory")),
            },
            Err(error) => Err(Error::io(dir, "create directory", &error)),
        }
    }

    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>> {
        let path = absolute(path)?;
        if how != Open::Read {
            self.check_locks(&path)?;
        }
        let flags = flags_of(how != Open::Read)
            | match how {
                Open::Read | Open::Write => OFlags::empty(),
                // The file is emptied below, once it is known to have no other hard links.
                Open::Truncate => OFlags::CREATE,
                Open::New => OFlags::CREATE | OFlags::EXCL,
            };
        let open = || self.pool.open(path.clone(), how != Open::Read, flags);
        let slot = match open() {
            Err(_) if how != Open::Read && has_several_names(&path) => {
                self.detach(&path, how)?;
                open()?
            }
            opened => opened?,
        };
        let file = DiskFile { slot, pool: Arc::clone(&self.pool), map: OnceLock::new() };
        if how == Open::Truncate {
            file.set_len(0)?;
        }
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let (from, to) = (absolute(from)?, absolute(to)?);
        self.check_locks(&to)?;
        self.pool.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<bool> {
        self.check_locks(&absolute(to)?)?;
        match rustix::fs::link(from, to) {
            Ok(()) => Ok(true),
            Err(Errno::XDEV | Errno::PERM | Errno::MLINK | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
            Err(errno) => Err(Error::io(from, "link", &errno.into())),
        }
    }

    fn canonical(&self, path: &Path) -> Result<PathBuf> {
        std::fs::canonicalize(path).map_err(|error| Error::io(path, "resolve", &error))
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        let path = absolute(path)?;
        self.check_locks(&path)?;
        self.pool.writer.leave(&path);
        self.pool.remove_file(&path)
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        self.check_locks(&absolute(dir)?)?;
        let removed = match retry(|| rustix::fs::rmdir(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory && dir.is_dir() => {
                // `dir` is a symbolic link. Its target is removed too, unless it is a mount point.
                let _ = std::fs::canonicalize(dir).map(|target| retry(|| rustix::fs::rmdir(&target)));
                retry(|| rustix::fs::unlink(dir))
            }
            removed => removed,
        };
        removed.map_err(|error| Error::io(dir, "remove directory", &error))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.check_locks(&absolute(dir)?)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let handle = self.pool.with_spare(|| {
            retry(|| rustix::fs::open(dir, flags, Mode::empty()))
                .map_err(|error| Error::io(dir, "open directory", &error))
        })?;
        sync_once(&handle.into(), true).map_err(|error| sync_error(dir, "sync directory", &error))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn LockGuard>> {
        let path = absolute(path)?;
        self.check_process()?;
        let lock = Arc::new(self.pool.with_spare(|| lock::lock(&path))?);
        // The guard is created first, so that an error below releases the lock.
        let guard = Box::new(Guard { _lock: Arc::clone(&lock) });
        lock.keep_as(self.pool.with_spare(|| self.pool.access.learn(lock.dir()))?)?;
        self.pool.writer.keep(&lock);
        Ok(guard)
    }

    fn foreign_owner(&self, dir: &Path) -> Result<Option<(u32, u32)>> {
        self.check_locks(&absolute(dir)?)?;
        self.pool.access.foreign_owner(&absolute(dir)?)
    }

    fn check_process(&self) -> Result<()> {
        self.pool.writer.check(|| Path::new("the store").into())
    }

    fn may_be_locked(&self, path: &Path) -> bool {
        super::lock::may_be_locked(path)
    }

    fn has_restarted_since(&self, written_ms: i64) -> bool {
        let running_ms = i64::try_from(SystemClock.steady().as_millis()).unwrap_or(i64::MAX);
        written_ms <= SystemClock.now_ms().saturating_sub(running_ms)
    }

    fn open_files(&self) -> usize {
        self.pool.open_count()
    }

    fn max_open_files(&self) -> usize {
        self.pool.cap()
    }

    fn watch(&self) -> Box<dyn Watch> {
        watch::of_the_system()
    }
}

impl Disk {
    fn check_locks(&self, path: &Path) -> Result<()> {
        self.pool.writer.check_locks(|| path.into())
    }

    /// Replaces a name that shares its file with other names (`cp -al` creates such copies) by a file of its
    /// own, durably. The other names keep the old file.
    #[cold]
    fn detach(&self, path: &Path, how: Open) -> Result<()> {
        if how == Open::Truncate {
            return self.remove_file(path);
        }
        detach(self, path, self.open(path, Open::Read)?.len()?)
    }
}

fn has_several_names(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok_and(|meta| meta.is_file() && meta.nlink() > 1)
}

impl DiskFile {
    #[inline]
    fn with<R>(&self, op: &'static str, f: impl FnOnce(&StdFile) -> io::Result<R>) -> Result<R> {
        self.slot.with(&self.pool, |file| f(file).map_err(|error| self.error(op, &error)))
    }

    /// Like `with`, for a call that changes the file. Afterwards the descriptor stays open until a sync
    /// succeeds.
    #[inline]
    fn with_write<R>(&self, op: &'static str, f: impl FnOnce(&StdFile) -> io::Result<R>) -> Result<R> {
        self.pool.writer.check(|| self.slot.path())?;
        self.with(op, |file| {
            let result = f(file);
            self.slot.record_write();
            result
        })
    }

    #[cold]
    fn error(&self, op: &'static str, error: &io::Error) -> Error {
        if self.slot.is_writable() && error.raw_os_error() == Some(Errno::BADF.raw_os_error()) {
            // The descriptor was closed and then reopened for reading only.
            let why = "a hard link to it was created while it was open, so it is not written any more; close \
                       the store and open it again, which copies the file";
            return bad_file(&self.slot.path(), why);
        }
        Error::io(&self.slot.path(), op, error)
    }

    fn published(&self) -> u64 {
        self.map.get().and_then(|map| map.lock().upgrade()).map_or(0, |map| map.published())
    }
}

impl File for DiskFile {
    fn len(&self) -> Result<u64> {
        self.with("stat", |file| Ok(size_and_names(file)?.0))
    }

    fn id(&self) -> (u64, u64) {
        self.slot.id()
    }

    fn stay_open(&self) -> Result<()> {
        self.slot.pin();
        // It may have been closed just before.
        self.len().map(drop)
    }

    fn check_name(&self) -> Result<()> {
        self.pool.check_name(&self.slot)
    }

    fn read_at(&self, into: &mut [u8], position: u64) -> Result<usize> {
        self.with("read", |file| {
            let mut done = 0;
            while done < into.len() {
                match file.read_at(&mut into[done..], position + done as u64) {
                    Ok(0) => break,
                    Ok(n) => done += n,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(done)
        })
    }

    fn write_at(&self, bytes: &[u8], position: u64) -> Result<()> {
        debug_assert!(position >= self.published(), "a write below the published end of a map");
        self.with_write("write", |file| write_whole(file, bytes, position))
    }

    fn write_hint(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.pool.writer.check(|| self.slot.path())?;
        // This does not count as an unsynced write, so the descriptor may be closed before a sync.
        self.with("write", |file| write_whole(file, bytes, position))
    }

    fn write_all_at(&self, parts: &[&[u8]], position: u64) -> Result<()> {
        debug_assert!(position >= self.published(), "a write below the published end of a map");
        self.with_write("write", |file| {
            write_parts(parts, position, |iov, at| rustix::io::pwritev(file, iov, at))
        })
    }

    fn set_len(&self, len: u64) -> Result<()> {
        if len < self.published() {
            let why = io::Error::new(io::ErrorKind::InvalidInput, "below the published end of a map");
            return Err(self.error("set length", &why));
        }
        self.with_write("set length", |file| file.set_len(len))
    }

    fn sync_data(&self) -> Result<()> {
        let slot = &self.slot;
        self.pool.writer.check_locks(|| slot.path())?;
        let names = slot.with(&self.pool, |file| {
            let covered = slot.writes();
            sync_once(file, false).map_err(|error| sync_error(&slot.path(), "sync", &error))?;
            slot.record_sync(covered);
            Ok(size_and_names(file).map_or(1, |(_, names)| names))
        })?;
        // Without a name, the content is gone once the file is closed.
        if names == 0 { self.check_name() } else { Ok(()) }
    }

    fn drop_cache(&self) -> Result<()> {
        #[cfg(target_os = "linux")]
        self.with("drop cache", |file| {
            Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
        })?;
        Ok(())
    }

    fn read_ahead(&self, range: Range<u64>) {
        #[cfg(not(target_os = "linux"))]
        let _ = range;
        #[cfg(target_os = "linux")]
        let _ = self.with("read ahead", |file| {
            let len = std::num::NonZeroU64::new(range.end.saturating_sub(range.start));
            Ok(rustix::fs::fadvise(file, range.start, len, rustix::fs::Advice::WillNeed)?)
        });
    }

    fn modified_ms(&self) -> Result<i64> {
        self.with("stat", |file| Ok(modified_ms(&file.metadata()?)))
    }

    fn set_modified_ms(&self, ms: i64) -> Result<()> {
        self.pool.writer.check(|| self.slot.path())?;
        let time =
            Timespec { tv_sec: ms.div_euclid(1_000), tv_nsec: (ms.rem_euclid(1_000) * 1_000_000) as _ };
        let times =
            Timestamps { last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT }, last_modification: time };
        self.with("set time", |file| Ok(rustix::fs::futimens(file, &times)?))
    }

    fn map(&self, there: u64, len: u64) -> Result<Option<Arc<Map>>> {
        let Some(permit) = MapPermit::take(&self.pool.maps, MAPS_MAX, self.slot.id()) else {
            return Ok(None);
        };
        let found = self.len()?;
        if found < there {
            // Reading the missing part of the map would kill the process with SIGBUS.
            let why = format!(
                "it has {found} bytes instead of {there}, because another program truncated it; \
                 restore the file"
            );
            return Err(bad_file(&self.slot.path(), why));
        }
        let Some(map) = self.with("map", |file| Map::new(file, len, permit))? else { return Ok(None) };
        let map = Arc::new(map);
        *self.map.get_or_init(Mutex::default).lock() = Arc::downgrade(&map);
        Ok(Some(map))
    }

    fn is_mapped(&self) -> bool {
        mmap::is_mapped(self.slot.id())
    }
}

/// Returns the size of a file and the number of its names, and asks the system for nothing else. If a program asks for
/// the times of a file, Linux (since version 6.13) updates them exactly with the next write, and syncing that write
/// takes a third longer.
fn size_and_names(file: &StdFile) -> io::Result<(u64, u64)> {
    #[cfg(target_os = "linux")]
    if let Ok(found) = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::SIZE | StatxFlags::NLINK) {
        return Ok((found.stx_size, found.stx_nlink.into()));
    }
    file.metadata().map(|meta| (meta.len(), meta.nlink()))
}

fn modified_ms(meta: &std::fs::Metadata) -> i64 {
    meta.mtime().saturating_mul(1_000).saturating_add(meta.mtime_nsec() / 1_000_000)
}

/// Syncs once. Even an interrupted call is not repeated, because a second one may report success for data
/// that the first one lost.
#[cfg(not(target_vendor = "apple"))]
fn sync_once(file: &StdFile, metadata: bool) -> io::Result<()> {
    let synced = if metadata { rustix::fs::fsync(file) } else { rustix::fs::fdatasync(file) };
    synced.map_err(io::Error::from)
}

/// Syncs once. On Apple systems only `F_FULLFSYNC` reaches the device, and it covers data and metadata.
#[cfg(target_vendor = "apple")]
fn sync_once(file: &StdFile, _metadata: bool) -> io::Result<()> {
    rustix::fs::fcntl_fullfsync(file).map_err(io::Error::from)
}

fn write_whole(file: &StdFile, mut bytes: &[u8], mut position: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        match file.write_at(bytes, position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => {
                bytes = &bytes[n..];
                position += n as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Writes all parts, in as many calls as necessary.
fn write_parts(
    mut parts: &[&[u8]],
    mut position: u64,
    mut write: impl FnMut(&[IoSlice<'_>], u64) -> rustix::io::Result<usize>,
) -> io::Result<()> {
    // The number of bytes of the first part that are already written.
    let mut skip = 0;
    loop {
        while parts.first().is_some_and(|part| part.len() == skip) {
            parts = &parts[1..];
            skip = 0;
        }
        let Some(first) = parts.first() else { return Ok(()) };
        let mut iov = [IoSlice::new(&[]); PARTS_PER_CALL];
        let count = parts.len().min(PARTS_PER_CALL);
        iov[0] = IoSlice::new(&first[skip..]);
        for (slice, part) in iov[1..count].iter_mut().zip(&parts[1..]) {
            *slice = IoSlice::new(part);
        }
        let mut wrote = match write(&iov[..count], position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => n,
            Err(Errno::INTR) => continue,
            Err(errno) => return Err(errno.into()),
        };
        position += wrote as u64;
        while let Some(part) = parts.first() {
            let rest = part.len() - skip;
            if wrote < rest {
                skip += wrote;
                break;
            }
            wrote -= rest;
            skip = 0;
            parts = &parts[1..];
        }
    }
}

/// Returns the absolute path. It identifies the file even if the program changes its current directory.
fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(|error| Error::io(path, "resolve", &error))
}

#[cfg(test)]
mod tests;
