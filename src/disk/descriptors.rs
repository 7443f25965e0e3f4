//! The open descriptors of a disk. Their number is limited: the least recently used ones are closed first,
//! except those that are still needed.
//!
//! Disks that have no limit of their own share one within the process. When the process runs out of
//! descriptors, all its disks close some.
//!
//! A thread that holds a slot never locks the pool, so a slow call on one file delays only threads that open, rename or
//! remove that file. The pool's lock also protects paths: it is held during renames and removals, so that no descriptor
//! is reopened by a path that is changing.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "only storage uses the file system")]

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::ops::{Bound, Deref};
use std::path::{Path, PathBuf};

use super::retry::patiently;
use super::writer::Writer;
use crate::base::error::{Error, ErrorKind, Result, op};
use crate::base::sync::{Arc, AtomicBool, AtomicU64, AtomicUsize, Mutex, Ordering, Rank, RwLock, Weak};
use crate::base::sys::access::AccessRules;
use crate::base::sys::{self, OpenMode, uninterrupted};

/// The state of an open file handle, which outlives its descriptor when the pool evicts that.
#[derive(Debug)]
pub(super) struct Slot {
    /// Read-locked while the descriptor is in use, so that it cannot be closed.
    file: RwLock<Option<File>>,
    path: Mutex<Arc<Path>>,
    id: (u64, u64),
    writable: bool,
    /// The number of finished writes. `synced` is how many of them the last successful sync covers; if the
    /// two differ, the file has unsynced data.
    written: AtomicU64,
    synced: AtomicU64,
    /// Set if the descriptor must not be evicted, because the file is or may be unlinked and could not be reopened.
    pinned: AtomicBool,
    /// The value of [`Pool::tick`] at the last use.
    used: AtomicU64,
}

impl Slot {
    pub(super) fn path(&self) -> Arc<Path> {
        Arc::clone(&self.path.lock())
    }

    /// The device and the inode.
    pub(super) fn id(&self) -> (u64, u64) {
        self.id
    }

    pub(super) fn is_writable(&self) -> bool {
        self.writable
    }

    /// Keeps the descriptor from being closed from now on.
    pub(super) fn pin(&self) {
        self.pinned.store(true, Ordering::Release);
    }

    /// Counts a finished write, successful or not. Must be called before the descriptor is released.
    pub(super) fn record_write(&self) {
        self.written.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the number of writes that a sync which starts now will cover.
    pub(super) fn writes(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    pub(super) fn record_sync(&self, covered: u64) {
        self.synced.fetch_max(covered, Ordering::AcqRel);
    }

    /// Checks that a reopened file is still the one of this slot. Returns its number of hard links.
    fn check(&self, path: &Path, file: &File) -> Result<u64> {
        match check_file(path, file, false)? {
            (id, links) if id == self.id => Ok(links),
            _ => Err(Error::bad_file(path, "it was replaced by another file while it was in use")),
        }
    }

    fn is_dirty(&self) -> bool {
        self.synced.load(Ordering::Acquire) != self.written.load(Ordering::Acquire)
    }

    /// Calls `f` with the descriptor, which is reopened first if it was closed.
    #[inline]
    pub(super) fn with<R>(self: &Arc<Self>, pool: &Pool, f: impl FnOnce(&File) -> Result<R>) -> Result<R> {
        {
            let guard = self.file.read();
            if let Some(file) = &*guard {
                // Mark the slot as recently used. Storing only a new value keeps threads from competing for its cache
                // line.
                let tick = pool.tick.load(Ordering::Relaxed);
                if self.used.load(Ordering::Relaxed) != tick {
                    self.used.store(tick, Ordering::Relaxed);
                }
                return f(file);
            }
        }
        // The descriptor was evicted. The read lock above is released first, because reopening locks the pool.
        let guard = pool.reopen(self)?;
        match &*guard {
            Some(file) => f(file),
            None => Err(ErrorKind::Closed.into()),
        }
    }
}

#[derive(Debug)]
pub(super) struct Pool {
    /// The limit on open descriptors. If `shares` is set, it is divided among all pools that share.
    cap: usize,
    shares: bool,
    /// The number of opens. It is the clock of the LRU order (`Slot::used`). It advances only on an open, so most uses
    /// write no shared memory.
    tick: AtomicU64,
    descriptors: Mutex<Descriptors>,
    pub(super) writer: Writer,
    pub(super) access: AccessRules,
    pub(super) maps: Arc<AtomicUsize>,
    pub(super) reads_through_maps: AtomicBool,
}

/// The slots of each path, and those whose descriptors are open.
#[derive(Debug, Default)]
struct Descriptors {
    by_path: BTreeMap<Arc<Path>, Vec<Arc<Slot>>>,
    /// The key is the address of the slot.
    open: HashMap<usize, Arc<Slot>>,
}

fn address(slot: &Arc<Slot>) -> usize {
    Arc::as_ptr(slot).addr()
}

/// All pools of the process. `SHARING` is the number of those that share a limit.
static POOLS: Mutex<Vec<Weak<Pool>>> = Mutex::new(Vec::new());
static SHARING: AtomicUsize = AtomicUsize::new(0);

/// However many pools share a limit, each may keep this many files open.
const SHARE_MIN: usize = 4;

impl Drop for Pool {
    fn drop(&mut self) {
        SHARING.fetch_sub(usize::from(self.shares), Ordering::Relaxed);
    }
}

impl Pool {
    /// Creates a pool with a limit of `cap` descriptors, and registers it in [`POOLS`]. If `shares` is set, that limit
    /// is divided among all such pools.
    pub(super) fn new(cap: usize, shares: bool) -> Arc<Pool> {
        SHARING.fetch_add(usize::from(shares), Ordering::Relaxed);
        let tick = AtomicU64::new(1);
        let descriptors = Mutex::ranked(Rank::Descriptors, Descriptors::default());
        let writer = Writer::new();
        let access = AccessRules::default();
        let maps = Arc::default();
        let reads_through_maps = AtomicBool::new(true);
        let pool = Arc::new(Pool {
            cap: cap.max(1),
            shares,
            tick,
            descriptors,
            writer,
            access,
            maps,
            reads_through_maps,
        });
        let mut pools = POOLS.lock();
        pools.retain(|pool| pool.strong_count() > 0);
        pools.push(Arc::downgrade(&pool));
        pool
    }

    pub(super) fn cap(&self) -> usize {
        if self.shares {
            (self.cap / SHARING.load(Ordering::Relaxed).max(1)).max(SHARE_MIN)
        } else {
            self.cap
        }
    }

    /// Closes up to half of the descriptors of all pools, because the process has none left. The caller holds
    /// `descriptors` of this pool, so pools that are locked are skipped instead of waited for.
    fn evict_from_all_pools(&self, descriptors: &mut Descriptors) {
        descriptors.close_half();
        let pools: Vec<Arc<Pool>> = POOLS.lock().iter().filter_map(Weak::upgrade).collect();
        for other in pools.iter().filter(|other| !std::ptr::eq(Arc::as_ptr(other), self)) {
            if let Some(mut descriptors) = other.descriptors.try_lock() {
                descriptors.close_half();
            }
        }
    }

    /// Opens a file for a new handle, and registers the handle's `Slot`: the state that remains when the pool closes
    /// the descriptor to stay within its limit. A file that may be new gets the store's owner and mode.
    pub(super) fn open(&self, path: PathBuf, mode: OpenMode) -> Result<Arc<Slot>> {
        let writable = mode != OpenMode::Read;
        let mut descriptors = self.descriptors.lock();
        let (file, id) = loop {
            let file = self.open_file(&mut descriptors, &path, mode)?;
            match check_file(&path, &file, writable) {
                // Another process replaced or removed the file after it was opened, so the name is looked up
                // again.
                Err(_) if sys::fs::info_of(&file).is_ok_and(|info| info.links == 0) => {}
                checked => {
                    let (id, _link_count) = checked?;
                    break (file, id);
                }
            }
        };
        if matches!(mode, OpenMode::Create | OpenMode::CreateNew) {
            self.access.give(&path, &file)?;
        }
        let path: Arc<Path> = path.into();
        let slot = Arc::new(Slot {
            file: RwLock::ranked(Rank::Descriptor, Some(file)),
            path: Mutex::new(Arc::clone(&path)),
            id,
            writable,
            written: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            pinned: AtomicBool::new(false),
            used: AtomicU64::new(self.next_tick()),
        });
        // Most paths have only one slot.
        descriptors.by_path.entry(path).or_insert_with(|| Vec::with_capacity(1)).push(Arc::clone(&slot));
        descriptors.open.insert(address(&slot), Arc::clone(&slot));
        Ok(slot)
    }

    /// Removes the slot of a dropped handle. Its descriptor is closed when the caller drops the slot.
    pub(super) fn forget(&self, slot: &Arc<Slot>) {
        let mut descriptors = self.descriptors.lock();
        descriptors.open.remove(&address(slot));
        descriptors.remove_path_entry(slot);
    }

    fn next_tick(&self) -> u64 {
        self.tick.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Reopens the evicted descriptor of a slot, unless another thread has done so, and returns it read-locked.
    #[cold]
    fn reopen<'a>(&self, slot: &'a Arc<Slot>) -> Result<impl Deref<Target = Option<File>> + use<'a>> {
        let mut descriptors = self.descriptors.lock();
        if slot.file.read().is_none() {
            self.reopen_descriptor(&mut descriptors, slot)?;
        }
        // `descriptors` is still locked, so the descriptor cannot be closed in between.
        Ok(slot.file.read())
    }

    /// Opens the descriptor of a file handle (`slot`) again, after the pool has closed it to stay within its limit.
    /// Returns an error if the path leads to another file by now.
    fn reopen_descriptor(&self, descriptors: &mut Descriptors, slot: &Arc<Slot>) -> Result<()> {
        let path = slot.path();
        let mode = if slot.writable { OpenMode::Write } else { OpenMode::Read };
        let mut file = patiently(|| self.open_file(descriptors, &path, mode))?;
        let links = slot.check(&path, &file)?;
        if slot.writable && links > 1 {
            // The file got a second hard link after it was opened, so it is shared with another directory. From now on
            // it is only read and synced.
            file = self.open_file(descriptors, &path, OpenMode::Read)?;
            slot.check(&path, &file)?;
        }
        slot.used.store(self.next_tick(), Ordering::Relaxed);
        *slot.file.write() = Some(file);
        descriptors.open.insert(address(slot), Arc::clone(slot));
        Ok(())
    }

    /// Opens a descriptor. Evicts others first if the pool is at its limit, and again if the process has run out of
    /// descriptors.
    fn open_file(&self, descriptors: &mut Descriptors, path: &Path, mode: OpenMode) -> Result<File> {
        let cap = self.cap();
        if descriptors.open.len() >= cap {
            // Evict several at a time, because finding the least recently used ones is slow.
            let excess = descriptors.open.len() + 1 - cap;
            descriptors.close(excess + cap / 16);
        }
        match open_raw(path, mode) {
            Err(error) if matches!(error.kind(), ErrorKind::TooManyOpenFiles { .. }) => {
                self.evict_from_all_pools(descriptors);
                open_raw(path, mode)
            }
            opened => opened,
        }
    }

    /// Calls `call`, which needs a descriptor for a short time. If the process has none left, evicts some and tries
    /// once more.
    pub(super) fn with_spare<R>(&self, call: impl Fn() -> Result<R>) -> Result<R> {
        match call() {
            Err(error) if matches!(error.kind(), ErrorKind::TooManyOpenFiles { .. }) => {
                self.evict_from_all_pools(&mut self.descriptors.lock());
                call()
            }
            result => result,
        }
    }

    /// Renames a file or directory. Also updates the paths that the open handles (slots) at or below `from` use to
    /// reopen their descriptors.
    pub(super) fn rename(&self, from: PathBuf, to: PathBuf) -> Result<()> {
        let mut descriptors = self.descriptors.lock();
        if from == to {
            return rename_raw(&from, &to);
        }
        // The rename unlinks any file at `to`, whose handles could then not reopen it. So `pin` opens their
        // descriptors, and keeps the pool from closing them.
        let replaced = self.pin(&mut descriptors, &to)?;
        if let Err(error) = rename_raw(&from, &to) {
            unpin(&replaced);
            return Err(error);
        }
        // The handles of the replaced file have no path any more.
        descriptors.by_path.remove(to.as_path());
        descriptors.move_paths(&from, &to);
        Ok(())
    }

    /// Removes a file. Its open handles stay usable.
    pub(super) fn remove_file(&self, path: &Path) -> Result<()> {
        let mut descriptors = self.descriptors.lock();
        // A removed file cannot be reopened by its path. So `pin` opens the descriptors of its handles, and keeps the
        // pool from closing them.
        let pinned_slots = self.pin(&mut descriptors, path)?;
        if let Err(error) = uninterrupted(|| std::fs::remove_file(path)) {
            unpin(&pinned_slots);
            return Err(Error::io(path, "remove", &error));
        }
        descriptors.by_path.remove(path);
        Ok(())
    }

    /// Keeps the open handles of `path` usable, because that name is about to be unlinked. Reopens their descriptors
    /// where the pool has closed them, and pins them, so that the pool never closes them again. Returns the state of
    /// each handle (its `Slot`), so that the caller can unpin them if the unlink fails.
    fn pin(&self, descriptors: &mut Descriptors, path: &Path) -> Result<Vec<Arc<Slot>>> {
        let slots = descriptors.by_path.get(path).cloned().unwrap_or_default();
        for (i, slot) in slots.iter().enumerate() {
            slot.pinned.store(true, Ordering::Release);
            if slot.file.read().is_some() {
                continue;
            }
            match self.reopen_descriptor(descriptors, slot) {
                // The handle was already unusable, which is no reason to refuse the removal or rename.
                Err(error) if error.is_not_found() || error.is_corrupt() => {}
                Err(error) => {
                    unpin(&slots[..=i]);
                    return Err(error);
                }
                Ok(()) => {}
            }
        }
        Ok(slots)
    }

    /// Returns an error if another program has removed or replaced the name of the file that the handle `slot` has
    /// open.
    pub(super) fn check_name(&self, slot: &Slot) -> Result<()> {
        // Holding this lock excludes renames and removals by this process.
        let _descriptors = self.descriptors.lock();
        // A handle is pinned if this process has unlinked its file on purpose, or expects that the file may be
        // unlinked. A missing name is no error then.
        if slot.pinned.load(Ordering::Acquire) {
            return Ok(());
        }
        let path = slot.path();
        let is_lost = match sys::fs::info_of_name(&path) {
            Ok(found) => found.id != slot.id,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if is_lost { Err(super::name_lost(&path)) } else { Ok(()) }
    }

    pub(super) fn open_count(&self) -> usize {
        self.descriptors.lock().open.len()
    }

    #[cfg(test)]
    pub(super) fn name_count(&self) -> usize {
        self.descriptors.lock().by_path.len()
    }
}

fn unpin(slots: &[Arc<Slot>]) {
    for slot in slots {
        slot.pinned.store(false, Ordering::Release);
    }
}

impl Descriptors {
    /// Closes up to `n` descriptors, the least recently used first. Skips those that are in use, have unsynced data, or
    /// are pinned because their file may be unlinked and could not be reopened.
    fn close(&mut self, n: usize) {
        let idle = self.open.values().filter(|slot| !slot.is_dirty() && !slot.pinned.load(Ordering::Acquire));
        let mut idle: Vec<(u64, Arc<Slot>)> =
            idle.map(|slot| (slot.used.load(Ordering::Relaxed), Arc::clone(slot))).collect();
        idle.sort_unstable_by_key(|(used, _)| *used);
        let mut closed = 0;
        for (_, slot) in idle {
            if closed == n {
                break;
            }
            let Some(mut file) = slot.file.try_write() else { continue };
            // A write may have finished since the first check above. The lock now excludes further writes, so check
            // again.
            if slot.is_dirty() {
                continue;
            }
            *file = None;
            closed += 1;
            self.open.remove(&address(&slot));
        }
    }

    fn close_half(&mut self) {
        self.close(self.open.len().div_ceil(2));
    }

    /// Updates the paths of all slots at or below `from`, which has been renamed to `to`.
    fn move_paths(&mut self, from: &Path, to: &Path) {
        // In the sorted map, the paths below `from` directly follow it.
        let sorted_from = self.by_path.range::<Path, _>((Bound::Included(from), Bound::Unbounded));
        let below = sorted_from.take_while(|(path, _)| path.starts_with(from));
        let old_paths: Vec<Arc<Path>> = below.map(|(path, _)| Arc::clone(path)).collect();
        for old in old_paths {
            let Some(slots) = self.by_path.remove(&old) else { continue };
            let new: Arc<Path> = match old.strip_prefix(from) {
                // An empty `suffix` stands for `from` itself. Joining it would add a trailing slash.
                Ok(suffix) if !suffix.as_os_str().is_empty() => to.join(suffix).into(),
                _ => to.into(),
            };
            for slot in &slots {
                *slot.path.lock() = Arc::clone(&new);
            }
            self.by_path.entry(new).or_default().extend(slots);
        }
    }

    /// Removes a slot from `by_path`.
    fn remove_path_entry(&mut self, slot: &Arc<Slot>) {
        let path = slot.path.lock();
        if let Some(slots) = self.by_path.get_mut(&*path) {
            slots.retain(|other| !Arc::ptr_eq(other, slot));
            if slots.is_empty() {
                self.by_path.remove(&*path);
            }
        }
    }
}

fn open_raw(path: &Path, mode: OpenMode) -> Result<File> {
    sys::fs::open(path, mode).map_err(|error| match sys::fs::wrong_kind(&error) {
        Some(why) => Error::bad_file(path, why),
        None => Error::io(path, op::OPEN, &error),
    })
}

fn rename_raw(from: &Path, to: &Path) -> Result<()> {
    uninterrupted(|| std::fs::rename(from, to)).map_err(|error| Error::io(from, "rename", &error))
}

/// Returns the device and inode of a file, and its number of hard links. Returns an error if it is not a regular file,
/// if it was unlinked, or if it is `writable` and has several links: writing would change the file of another
/// directory.
fn check_file(path: &Path, file: &File, writable: bool) -> Result<((u64, u64), u64)> {
    let info = sys::fs::info_of(file).map_err(|error| Error::io(path, op::STAT, &error))?;
    if !info.is_file {
        return Err(Error::bad_file(path, "it is not a regular file"));
    }
    let is_unlinked = info.links == 0;
    let would_write_shared_file = writable && info.links > 1;
    if is_unlinked || would_write_shared_file {
        return Err(Error::bad_file(
            path,
            format!("it has {} hard links, but must have exactly one", info.links),
        ));
    }
    Ok((info.id, info.links))
}
