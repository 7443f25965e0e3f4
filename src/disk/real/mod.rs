//! The real disk. Reads and writes are positioned and continued until they are complete. A sync is tried only
//! once.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "only storage uses the file system")]

use std::fs::File as StdFile;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::descriptors::{Pool, Slot};
use super::lock::{self, DirLock};
use super::mmap::{self, MapPermit};
use super::retry::patiently;
use super::tolerant::{RawStorage, Tolerant};
use super::{
    DirStamp, Entry, EntryKind, File, HintMap, LockGuard, Map, Open, Storage, Watch, parent, sync_error,
    trash, watch,
};
use crate::base::error::{Error, Result, op};
use crate::base::sync::{Arc, AtomicBool, AtomicI64, Mutex, OnceLock, Ordering, Weak};
use crate::base::sys::transfer::{self, SendTarget};
use crate::base::sys::{self, OpenMode, uninterrupted};

/// The largest number of live maps per disk.
const MAPS_MAX: usize = 4_096;

/// The largest number of buffers that are passed to the operating system in one call.
const PARTS_PER_CALL: usize = 64;

/// The file system of this machine, accessed with a bounded number of open descriptors.
pub(crate) type Disk = Tolerant<RawDisk>;

#[derive(Debug)]
pub(crate) struct RawDisk {
    pool: Arc<Pool>,
}

impl Disk {
    /// Creates a disk that keeps at most `max_open_files` descriptors open. More are open only while files
    /// are in use or have unsynced data.
    pub(crate) fn new(max_open_files: usize) -> Disk {
        Tolerant::above(RawDisk { pool: Pool::new(max_open_files, false) })
    }

    /// Like [`Disk::new`], but all disks of the process that were created by this function share the limit.
    pub(crate) fn sharing(max_open_files: usize) -> Disk {
        Tolerant::above(RawDisk { pool: Pool::new(max_open_files, true) })
    }

    /// Sets the mode of the store's files, if one is given.
    pub(crate) fn with_mode(self, mode: Option<u32>) -> Disk {
        self.raw.pool.access.set_mode(mode);
        self
    }

    /// Sets whether [`File::map`] returns maps. The maps of hints stay: only the kernel accesses them, and it returns
    /// an error where the process would get a signal.
    pub(crate) fn with_maps(self, on: bool) -> Disk {
        self.raw.pool.reads_through_maps.store(on, Ordering::Relaxed);
        self
    }

    /// Lets only the files whose names `is_own_file` accepts decide the owner and the mode of new files.
    pub(crate) fn with_own_files(self, is_own_file: fn(&str) -> bool) -> Disk {
        self.raw.pool.access.set_own_files(is_own_file);
        self
    }
}

/// An open file. Its descriptor may be closed and reopened while no call uses it.
#[derive(Debug)]
struct DiskFile {
    slot: Arc<Slot>,
    pool: Arc<Pool>,
    /// The last map of the file, if there was one. The file must not be truncated below the map's published end.
    map: OnceLock<Mutex<Weak<Map>>>,
    hint_time: HintTime,
    /// Whether this handle has created or emptied the file.
    is_new: bool,
    /// Whether reads bypass the cache.
    is_direct: AtomicBool,
}

/// The time at which a hint write last updated the modification time of its file. Only Windows needs it.
///
/// Readers use the modification time to decide whether a hint was written before the last start of the machine. Windows
/// may not update it until the file is closed, and once a handle has set the time, its writes no longer change it. So
/// hint writes set it explicitly.
#[derive(Debug)]
struct HintTime(AtomicI64);

impl HintTime {
    fn new() -> HintTime {
        HintTime(AtomicI64::new(i64::MIN))
    }

    /// Calls `set`, unless it has succeeded less than a second before or after `now_ms`.
    fn keep_current(&self, now_ms: i64, set: impl FnOnce() -> Result<()>) -> Result<()> {
        if now_ms.abs_diff(self.0.load(Ordering::Relaxed)) >= 1_000 {
            set()?;
            self.0.store(now_ms, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        if self.pool.writer.check_process().is_ok() {
            self.pool.forget(&self.slot);
        }
    }
}

#[derive(Debug)]
struct Guard {
    lock: Arc<DirLock>,
    lacks_mode: bool,
}

impl LockGuard for Guard {
    fn note(&self, note: &'static str) {
        self.lock.note(note);
    }

    fn lacks_mode(&self) -> bool {
        self.lacks_mode
    }

    fn set_mode(&self, path: &Path) -> Result<()> {
        self.lock.set_mode(&absolute(path)?)
    }
}

impl RawStorage for RawDisk {
    fn look_up(&self, path: &Path) -> Result<Option<(EntryKind, u64)>> {
        match std::fs::symlink_metadata(path) {
            Ok(meta) if meta.is_file() => Ok(Some((EntryKind::File, meta.len()))),
            Ok(meta) => Ok(Some((if meta.is_dir() { EntryKind::Directory } else { EntryKind::Other }, 0))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::io(path, op::STAT, &error)),
        }
    }

    fn needs_own_copy(&self, path: &Path) -> bool {
        sys::fs::info_of_name(path).is_ok_and(|info| info.is_file && info.links > 1)
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

impl Storage for RawDisk {
    fn list(&self, dir: &Path) -> Result<Vec<Entry>> {
        let err = |error: io::Error| Error::io(dir, op::LIST, &error);
        // Listing needs a descriptor. `with_spare` closes others and tries again if the process has none left.
        self.pool.with_spare(|| {
            let mut entries = Vec::new();
            for entry in sys::fs::read_dir(dir).map_err(err)? {
                let entry = entry.map_err(err)?;
                let Ok(name) = entry.file_name().into_string() else { continue };
                let kind = entry.file_type().map_err(err)?;
                // Do not stat a file in the trash: on Windows that can fail for a deleted file that is still open.
                if !kind.is_file() || trash::is_trash(&name) {
                    let is_dir = kind.is_dir() || kind.is_symlink() && entry.path().is_dir();
                    let kind = if is_dir { EntryKind::Directory } else { EntryKind::Other };
                    entries.push(Entry::other(name, kind));
                    continue;
                }
                match sys::fs::info_of_entry(&entry) {
                    Ok(info) => entries.push(Entry {
                        name,
                        kind: EntryKind::File,
                        len: info.len,
                        file: info.id,
                        links: info.links,
                        modified_ms: info.modified_ms(),
                    }),
                    // The file was removed after it was listed.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(Error::io(&entry.path(), op::STAT, &error)),
                }
            }
            Ok(entries)
        })
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        self.check_locks(&absolute(dir)?)?;
        let make = || sys::fs::create_dir(dir);
        // The loop repeats if another process removes the directory between its creation and the check.
        loop {
            let created = match make() {
                Err(error) if error.kind() == io::ErrorKind::NotFound && parent(dir) != dir => {
                    self.create_dir(parent(dir))?;
                    make()
                }
                created => created,
            };
            let checked = match created {
                // A new directory gets the owner and mode of the store. An existing path must be a directory.
                Ok(()) => self.pool.access.give_dir(&absolute(dir)?),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => check_dir(dir),
                Err(error) => return Err(Error::io(dir, "create directory", &error)),
            };
            let was_removed_meanwhile = checked.as_ref().is_err_and(Error::is_not_found);
            if !was_removed_meanwhile {
                return checked;
            }
        }
    }

    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>> {
        let path = absolute(path)?;
        if how != Open::Read {
            self.check_locks(&path)?;
        }
        let mode = match how {
            Open::Read => OpenMode::Read,
            Open::Write => OpenMode::Write,
            // The file is not emptied by the open, but below, after `pool.open` has refused a file with other hard
            // links.
            Open::Truncate => OpenMode::Create,
            Open::New => OpenMode::CreateNew,
        };
        let slot = self.pool.open(path, mode)?;
        let is_new = matches!(how, Open::Truncate | Open::New);
        let pool = Arc::clone(&self.pool);
        let is_direct = AtomicBool::new(false);
        let file =
            DiskFile { slot, pool, map: OnceLock::new(), hint_time: HintTime::new(), is_new, is_direct };
        // Skip the truncation of an empty file: ext4 flushes every truncated file to the device when it is closed.
        if how == Open::Truncate && file.len()? > 0 {
            file.set_len(0)?;
        }
        Ok(Arc::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let from = absolute(from)?;
        let to = absolute(to)?;
        self.check_locks(&to)?;
        // If `from` is a lock file, stop checking it, so that it is not created again.
        self.pool.writer.leave(&from);
        self.pool.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<bool> {
        self.check_locks(&absolute(to)?)?;
        match uninterrupted(|| std::fs::hard_link(from, to)) {
            Ok(()) => Ok(true),
            // No link is possible here, for example because the paths are on different file systems.
            Err(error) if error.raw_os_error().is_some_and(|code| sys::code::NO_LINK.contains(&code)) => {
                Ok(false)
            }
            Err(error) => Err(Error::io(from, "link", &error)),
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
        let remove = |dir: &Path| uninterrupted(|| std::fs::remove_dir(dir));
        let removed = if dir.is_symlink() && dir.is_dir() {
            // Remove the target of the link too. That fails if it is a mount point, and is ignored.
            let _ = std::fs::canonicalize(dir).map(|target| remove(&target));
            uninterrupted(|| sys::fs::remove_link_to_dir(dir))
        } else {
            remove(dir)
        };
        removed.map_err(|error| Error::io(dir, "remove directory", &error))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.check_locks(&absolute(dir)?)?;
        // `with_spare` frees descriptors if the process has none left, and `patiently` retries while Windows refuses
        // the call.
        let open = || sys::fs::open_dir(dir).map_err(|error| Error::io(dir, op::OPEN_DIRECTORY, &error));
        let handle = self.pool.with_spare(|| patiently(open))?;
        let is_unsupported = |error: &io::Error| {
            error.raw_os_error().is_some_and(|code| sys::code::NO_DIRECTORY_SYNC.contains(&code))
        };
        let with_metadata = true;
        match sys::fs::sync_once(&handle, with_metadata) {
            // The file system cannot sync directories. That is tolerated inside or above the target directory of a
            // backup or a restore (`copies`), which may be on a file server.
            Err(error) if is_unsupported(&error) && self.pool.access.copies.is_near(dir) => Ok(()),
            synced => synced.map_err(|error| sync_error(dir, op::SYNC_DIRECTORY, &error)),
        }
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn LockGuard>> {
        let path = absolute(path)?;
        // The check fails in a forked process, and after another program has taken the store. Its closure only supplies
        // the name that the error shows.
        self.pool.writer.check(|| Path::new("the store").into())?;
        let lock = Arc::new(self.pool.with_spare(|| lock::lock(&path))?);
        // Find the owner and the mode of the directory's files, and give them to the lock file. Then register the lock,
        // so that it is checked before each sync and each change of a name.
        let (owner_and_mode, lacks_mode) = self.pool.with_spare(|| self.pool.access.learn(lock.dir()))?;
        lock.keep_as(owner_and_mode)?;
        self.pool.writer.keep(&lock);
        Ok(Box::new(Guard { lock, lacks_mode }))
    }

    fn follow_access(&self, dir: &Path) -> Result<()> {
        self.pool.access.follow(&absolute(dir)?)
    }

    fn foreign_owner(&self, dir: &Path) -> Result<Option<(u32, u32)>> {
        self.check_locks(&absolute(dir)?)?;
        self.pool.access.foreign_owner(&absolute(dir)?)
    }

    fn use_for_copy(&self, dir: &Path) {
        self.pool.access.copies.add(dir);
    }

    fn fork_detector(&self) -> Option<&Arc<super::ForkDetector>> {
        Some(&self.pool.writer.fork_detector)
    }

    fn may_be_locked(&self, path: &Path) -> bool {
        super::lock::may_be_locked(path)
    }

    fn has_restarted_since(&self, written_ms: i64) -> bool {
        // Compare with the wall-clock time of the last boot.
        let running_ms = i64::try_from(sys::since_boot().as_millis()).unwrap_or(i64::MAX);
        written_ms <= sys::now_ms().saturating_sub(running_ms)
    }

    fn has_windows_rules(&self) -> bool {
        sys::HAS_WINDOWS_RULES
    }

    fn free_bytes(&self, dir: &Path) -> Option<u64> {
        sys::fs::free_bytes(dir).ok()
    }

    fn settle_free_bytes(&self, dir: &Path) {
        // An error only means that the free space is reported a little later.
        let _ = sys::fs::settle_free_bytes(dir);
    }

    fn free_inodes(&self, dir: &Path) -> Option<u64> {
        sys::fs::free_inodes(dir)
    }

    fn open_files(&self) -> usize {
        self.pool.open_count()
    }

    fn max_open_files(&self) -> usize {
        self.pool.cap()
    }

    fn dir_stamp(&self, dir: &Path) -> Option<DirStamp> {
        DirStamp::of(dir)
    }

    fn watch(&self) -> Box<dyn Watch> {
        watch::of_the_system()
    }
}

/// Returns an error unless the path is a directory, or a link to one. Only a missing name gives `NotFound`.
fn check_dir(dir: &Path) -> Result<()> {
    // With a trailing slash, the system would follow a dangling link.
    let name = dir.components().as_path();
    let meta = std::fs::symlink_metadata(name).map_err(|error| Error::io(dir, op::STAT, &error))?;
    if meta.is_dir() || dir.is_dir() { Ok(()) } else { Err(Error::bad_file(dir, "it is not a directory")) }
}

impl RawDisk {
    fn check_locks(&self, path: &Path) -> Result<()> {
        self.pool.writer.check_locks(|| path.into())
    }
}

impl DiskFile {
    /// Calls `f` with the descriptor, which is reopened if necessary, and converts its error. `op` names the operation
    /// in that error.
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

    /// Converts the error of the operation `op` on this file.
    #[cold]
    fn error(&self, op: &'static str, error: &io::Error) -> Error {
        if self.slot.is_writable() && sys::fs::is_not_writable(error) {
            // The descriptor was closed and then reopened for reading only.
            let why = "a hard link to it was created while it was open, so it is not written any more; close \
                       the store and open it again, which copies the file";
            return Error::bad_file(&self.slot.path(), why);
        }
        Error::io(&self.slot.path(), op, error)
    }

    /// Returns the published end of the file's map, or 0 if it has none.
    fn published(&self) -> u64 {
        self.map.get().and_then(|map| map.lock().upgrade()).map_or(0, |map| map.published())
    }
}

/// Reads from a descriptor that bypasses the cache, and so takes only whole blocks at an aligned address.
fn read_direct(file: &StdFile, into: &mut [u8], position: u64) -> io::Result<usize> {
    const BLOCK_BYTES: usize = 4096;
    let skipped = (position % BLOCK_BYTES as u64) as usize;
    let len = (skipped + into.len()).next_multiple_of(BLOCK_BYTES);
    let mut buffer = vec![0; len + BLOCK_BYTES];
    let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let blocks = &mut buffer[start..start + len];
    let mut done = 0;
    // Only the last block of a file can be incomplete.
    while done < len && done.is_multiple_of(BLOCK_BYTES) {
        let at = position - skipped as u64 + done as u64;
        match uninterrupted(|| sys::fs::read_at(file, &mut blocks[done..], at))? {
            0 => break,
            read => done += read,
        }
    }
    let read = done.saturating_sub(skipped).min(into.len());
    into[..read].copy_from_slice(&blocks[skipped..skipped + read]);
    Ok(read)
}

impl File for DiskFile {
    fn len(&self) -> Result<u64> {
        self.with(op::STAT, |file| Ok(sys::fs::size_and_names(file)?.0))
    }

    fn id(&self) -> (u64, u64) {
        self.slot.id()
    }

    fn stay_open(&self) -> Result<()> {
        self.slot.pin();
        // The descriptor may have been closed just before it was pinned. Any call reopens it.
        self.len().map(drop)
    }

    fn is_unlinked(&self) -> Result<bool> {
        self.with(op::STAT, |file| Ok(sys::fs::size_and_names(file)?.1 == 0))
    }

    fn check_name(&self) -> Result<()> {
        self.pool.check_name(&self.slot)
    }

    fn read_at(&self, into: &mut [u8], position: u64) -> Result<usize> {
        self.with(op::READ, |file| {
            if self.is_direct.load(Ordering::Relaxed) {
                return read_direct(file, into, position);
            }
            let mut done = 0;
            while done < into.len() {
                match sys::fs::read_at(file, &mut into[done..], position + done as u64) {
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
        self.with_write(op::WRITE, |file| write_fully(file, bytes, position))
    }

    fn write_hint(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.pool.writer.check(|| self.slot.path())?;
        if sys::HAS_WINDOWS_RULES {
            let set = || self.with("set time", |file| file.set_modified(SystemTime::now()));
            self.hint_time.keep_current(sys::now_ms(), set)?;
        }
        // This does not count as an unsynced write, so the descriptor may be closed before a sync.
        self.with(op::WRITE, |file| write_fully(file, bytes, position))
    }

    fn map_hint(&self, len: usize) -> Option<HintMap> {
        if self.len().ok()? < len as u64 {
            return None;
        }
        // Half of the maps are left for segments. A map takes at least a page.
        let permit = MapPermit::take(&self.pool.maps, MAPS_MAX / 2, self.slot.id(), 4_096)?;
        self.with("map", |file| Ok(HintMap::new(file, len, permit))).ok()?
    }

    fn write_all_at(&self, parts: &[&[u8]], position: u64) -> Result<()> {
        debug_assert!(position >= self.published(), "a write below the published end of a map");
        self.with_write(op::WRITE, |file| {
            write_parts(parts, position, |iov, at| sys::fs::write_parts_at(file, iov, at))
        })
    }

    fn set_len(&self, len: u64) -> Result<()> {
        if len < self.published() {
            let why = io::Error::new(io::ErrorKind::InvalidInput, "below the published end of a map");
            return Err(self.error(op::SET_LENGTH, &why));
        }
        self.with_write(op::SET_LENGTH, |file| sys::fs::set_len(file, len))
    }

    fn sync_data(&self) -> Result<()> {
        let slot = &self.slot;
        self.pool.writer.check_locks(|| slot.path())?;
        let link_count = slot.with(&self.pool, |file| {
            // Read before the sync: writes that finish during it may not be covered.
            let writes_before_sync = slot.writes();
            // Windows syncs through a second, writable handle. If none can be opened, a writable file can use its own.
            let open_sync_handle = || {
                sys::fs::handle_for_sync(file, slot.id())
                    .map_err(|error| Error::io(&slot.path(), op::OPEN, &error))
            };
            let sync_handle = if slot.is_writable() {
                open_sync_handle().unwrap_or(None)
            } else {
                patiently(open_sync_handle)?
            };
            // The data and the length are enough, as with `fdatasync`.
            let with_metadata = false;
            sys::fs::sync_once(sync_handle.as_ref().unwrap_or(file), with_metadata)
                .map_err(|error| sync_error(&slot.path(), op::SYNC, &error))?;
            slot.record_sync(writes_before_sync);
            // If the number of links cannot be read, assume that the file still has its name.
            Ok(sys::fs::size_and_names(file).map_or(1, |(_, link_count)| link_count))
        })?;
        // A file without links loses its content when it is closed. That is an error unless this process has removed
        // it.
        if link_count == 0 { self.check_name() } else { Ok(()) }
    }

    fn drop_cache(&self) -> Result<()> {
        self.with("drop cache", sys::fs::drop_cache)
    }

    fn bypass_cache(&self) -> Result<()> {
        // The setting belongs to the descriptor, so the pool must not replace that.
        self.stay_open()?;
        let is_direct = self.with(op::READ, |file| {
            // Some file systems take the setting, and then refuse the reads.
            let is_refused = |error: io::Error| error.kind() == io::ErrorKind::InvalidInput;
            let is_set = sys::fs::set_direct(file, true);
            if is_set && read_direct(file, &mut [0], 0).is_err_and(is_refused) {
                return Ok(!sys::fs::set_direct(file, false));
            }
            Ok(is_set)
        })?;
        self.is_direct.store(is_direct, Ordering::Relaxed);
        Ok(())
    }

    fn isolate_bad_blocks(&self) -> Result<()> {
        if self.is_direct.load(Ordering::Relaxed) {
            return Ok(());
        }
        // The setting belongs to the descriptor, so the pool must not replace that.
        self.stay_open()?;
        self.with("stop reading ahead in", sys::fs::stop_reading_ahead)?;
        // The folio that has failed would be read again as a whole.
        self.drop_cache()
    }

    fn read_ahead(&self, range: Range<u64>) {
        if !self.is_direct.load(Ordering::Relaxed) {
            let _ = self.with("read ahead", |file| sys::fs::read_ahead(file, range));
        }
    }

    fn uncached(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.with("look into the cache", |file| transfer::uncached(file, range)).unwrap_or_default()
    }

    fn release(&self, range: Range<u64>) {
        let _ = self.with("drop cache", |file| transfer::release(file, range));
    }

    fn send(&self, range: Range<u64>, to: &dyn SendTarget) -> u64 {
        // The target can block for any time, so the descriptor of the pool must not be in use meanwhile.
        self.with("send", StdFile::try_clone).map_or(0, |file| transfer::send(&file, range, to))
    }

    fn modified_ms(&self) -> Result<i64> {
        self.with(op::STAT, |file| Ok(sys::fs::info_of(file)?.modified_ms()))
    }

    fn set_modified_ms(&self, ms: i64) -> Result<()> {
        self.pool.writer.check(|| self.slot.path())?;
        let distance = Duration::from_millis(ms.unsigned_abs());
        let time = if ms < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) };
        self.with("set time", |file| {
            let set_time = || file.set_modified(time.ok_or(io::ErrorKind::InvalidInput)?);
            // An existing file is never taken from its owner, because a kill could leave it so.
            if self.is_new { sys::access::as_owner(file, set_time) } else { set_time() }
        })
    }

    fn map(&self, min_file_len: u64, len: u64) -> Result<Option<Arc<Map>>> {
        if !self.pool.reads_through_maps.load(Ordering::Relaxed) {
            return Ok(None);
        }
        // The number and the total size of maps are limited. After `None`, the caller reads the file without a map.
        let Some(permit) = MapPermit::take(&self.pool.maps, MAPS_MAX, self.slot.id(), len) else {
            return Ok(None);
        };
        let file_len = self.len()?;
        if file_len < min_file_len {
            // Reading the missing part of the map would kill the process with SIGBUS.
            let why = format!(
                "it has {file_len} bytes instead of {min_file_len}, because another program truncated it; \
                 restore the file"
            );
            return Err(Error::bad_file(&self.slot.path(), why));
        }
        // On Windows a map cannot be longer than its file, and a shorter map would keep recovery from truncating the
        // rest.
        if sys::HAS_WINDOWS_RULES && len != file_len {
            return Ok(None);
        }
        let Some(map) = self.with("map", |file| Ok(Map::new(file, permit)))? else { return Ok(None) };
        let map = Arc::new(map);
        // Remember the map, so that `set_len` refuses to truncate bytes that readers may access through it.
        *self.map.get_or_init(Mutex::default).lock() = Arc::downgrade(&map);
        Ok(Some(map))
    }

    fn is_mapped(&self) -> bool {
        mmap::is_mapped(self.slot.id())
    }
}

/// Writes all of `bytes` at `position`, continuing after short writes and interruptions.
fn write_fully(file: &StdFile, mut bytes: &[u8], mut position: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        match sys::fs::write_at(file, bytes, position) {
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

/// Writes all `parts` at `position` with the vectored call `write`, continuing after short writes and interruptions.
fn write_parts(
    mut parts: &[&[u8]],
    mut position: u64,
    mut write: impl FnMut(&[IoSlice<'_>], u64) -> io::Result<usize>,
) -> io::Result<()> {
    let mut written_of_first = 0;
    loop {
        // Drop the parts that are empty or complete.
        while parts.first().is_some_and(|part| part.len() == written_of_first) {
            parts = &parts[1..];
            written_of_first = 0;
        }
        let Some(first) = parts.first() else { return Ok(()) };
        let mut iov = [IoSlice::new(&[]); PARTS_PER_CALL];
        let count = parts.len().min(PARTS_PER_CALL);
        iov[0] = IoSlice::new(&first[written_of_first..]);
        for (slice, part) in iov[1..count].iter_mut().zip(&parts[1..]) {
            *slice = IoSlice::new(part);
        }
        let mut bytes_to_advance = match write(&iov[..count], position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        position += bytes_to_advance as u64;
        // Advance `parts` and `written_of_first` by the bytes that were written.
        while let Some(part) = parts.first() {
            let unwritten_in_part = part.len() - written_of_first;
            if bytes_to_advance < unwritten_in_part {
                written_of_first += bytes_to_advance;
                break;
            }
            bytes_to_advance -= unwritten_in_part;
            written_of_first = 0;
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
