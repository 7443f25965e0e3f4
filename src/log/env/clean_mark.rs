//! Leaves the mark of a clean stop in place until the store is first changed. So a run that only reads writes nothing,
//! and needs no recovery if it crashes.
//!
//! Invariant: the removal of the mark is durable before any other file of the store is changed. A writable store
//! reaches its disk only through [`MarkedDisk`], so no change can miss this. The one exception is `logstead-clock`,
//! which no recovery reads.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::base::error::Result;
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering};
use crate::disk::{
    Entry, File, HintMap, LockGuard, Map, Open, SendTarget, Storage, Watch, forward, remove_if_exists,
};
use crate::log::store_status::CLEAN_MARK;

#[derive(Debug)]
pub(crate) struct CleanMark {
    disk: Arc<dyn Storage>,
    root: PathBuf,
    is_kept: AtomicBool,
    /// Locked until the removal of the mark is synced, because no other change may come first. True if that sync has
    /// failed.
    sync_failed: Mutex<bool>,
}

impl CleanMark {
    pub(super) fn new(disk: &Arc<dyn Storage>, root: &Path) -> Arc<CleanMark> {
        Arc::new(CleanMark {
            disk: Arc::clone(disk),
            root: root.to_owned(),
            is_kept: Default::default(),
            sync_failed: Default::default(),
        })
    }

    /// Returns the storage wrapper that removes the mark before the first change. The store must use it for all files.
    pub(super) fn disk(self: &Arc<Self>) -> Arc<dyn Storage> {
        Arc::new(MarkedDisk { disk: Arc::clone(&self.disk), mark: Arc::clone(self) })
    }

    /// Returns the storage for `logstead-clock`, the only file whose changes leave the mark in place.
    pub(super) fn unmarked_disk(&self) -> &dyn Storage {
        self.disk.as_ref()
    }

    /// Records that the mark was found when the store was locked.
    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Ordering::Release);
    }

    /// Returns true if the store was closed cleanly, and nothing has changed since.
    #[inline]
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn remove(&self) -> Result<()> {
        if self.is_kept() { self.remove_once() } else { Ok(()) }
    }

    /// Removes the mark and syncs the directory, unless another thread has done so meanwhile.
    #[cold]
    fn remove_once(&self) -> Result<()> {
        self.disk.check_process()?;
        // Exempt from the lock order: only the storage layer's locks are taken under this one.
        let mut sync_failed = self.sync_failed.lock_unordered();
        let path = self.root.join(CLEAN_MARK);
        if self.is_kept() {
            if *sync_failed {
                // A repeated sync can succeed without writing anything, so recreate the mark to make the directory
                // dirty again.
                self.disk.open(&path, Open::Truncate)?;
            }
            remove_if_exists(self.disk.as_ref(), &path)?;
            self.disk.sync_dir(&self.root).inspect_err(|error| *sync_failed |= !error.is_transient())?;
            self.is_kept.store(false, Ordering::Release);
        }
        Ok(())
    }

    fn covers(&self, path: &Path) -> bool {
        self.is_kept() && path.starts_with(&self.root)
    }
}

#[derive(Debug)]
struct MarkedDisk {
    disk: Arc<dyn Storage>,
    mark: Arc<CleanMark>,
}

impl MarkedDisk {
    /// Removes the mark if `path` is in the store, and returns the storage on which to make the change.
    fn before_change(&self, path: &Path) -> Result<&dyn Storage> {
        if self.mark.covers(path) {
            self.mark.remove()?;
        }
        Ok(self.disk.as_ref())
    }
}

impl Storage for MarkedDisk {
    fn open(&self, path: &Path, how: Open) -> Result<Arc<dyn File>> {
        match how {
            Open::Write if self.mark.covers(path) => {
                Ok(Arc::new(MarkedFile { file: self.disk.open(path, how)?, mark: Arc::clone(&self.mark) }))
            }
            Open::Read | Open::Write => self.disk.open(path, how),
            Open::Truncate | Open::New => self.before_change(path)?.open(path, how),
        }
    }

    fn create_dir(&self, dir: &Path) -> Result<()> {
        self.before_change(dir)?.create_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.before_change(from)?;
        self.before_change(to)?.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> Result<bool> {
        self.before_change(to)?.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        // Removing a missing file changes nothing, so the mark stays.
        if self.mark.covers(path)
            && let Err(error) = self.disk.open(path, Open::Read)
            && error.is_not_found()
        {
            return Err(error);
        }
        self.before_change(path)?.remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> Result<()> {
        self.before_change(dir)?.remove_dir(dir)
    }

    forward! { disk:
        fn list(dir: &Path) -> Result<Vec<Entry>>;
        fn canonical(path: &Path) -> Result<PathBuf>;
        fn empty_trash() -> u64;
        fn sync_dir(dir: &Path) -> Result<()>;
        fn lock(path: &Path) -> Result<Box<dyn LockGuard>>;
        fn follow_access(dir: &Path) -> Result<()>;
        fn may_be_locked(path: &Path) -> bool;
        fn has_restarted_since(written_ms: i64) -> bool;
        fn has_windows_rules() -> bool;
        fn foreign_owner(dir: &Path) -> Result<Option<(u32, u32)>>;
        fn use_for_copy(dir: &Path);
        fn fork_detector() -> Option<&Arc<crate::disk::ForkDetector>>;
        fn free_bytes(dir: &Path) -> Option<u64>;
        fn settle_free_bytes(dir: &Path);
        fn free_inodes(dir: &Path) -> Option<u64>;
        fn open_files() -> usize;
        fn max_open_files() -> usize;
        fn dir_stamp(dir: &Path) -> Option<crate::disk::DirStamp>;
        fn watch() -> Box<dyn Watch>;
    }
}

/// A file that was opened for writing while the store had the mark.
#[derive(Debug)]
struct MarkedFile {
    file: Arc<dyn File>,
    mark: Arc<CleanMark>,
}

impl MarkedFile {
    fn before_change(&self) -> Result<&dyn File> {
        self.mark.remove().map(|()| self.file.as_ref())
    }
}

impl File for MarkedFile {
    fn write_at(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.before_change()?.write_at(bytes, position)
    }

    fn write_all_at(&self, parts: &[&[u8]], position: u64) -> Result<()> {
        self.before_change()?.write_all_at(parts, position)
    }

    fn write_hint(&self, bytes: &[u8], position: u64) -> Result<()> {
        self.before_change()?.write_hint(bytes, position)
    }

    fn map_hint(&self, len: usize) -> Option<HintMap> {
        self.before_change().ok()?.map_hint(len)
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.before_change()?.set_len(len)
    }

    forward! { file:
        fn len() -> Result<u64>;
        fn id() -> (u64, u64);
        fn stay_open() -> Result<()>;
        fn check_name() -> Result<()>;
        fn is_unlinked() -> Result<bool>;
        fn read_at(into: &mut [u8], position: u64) -> Result<usize>;
        fn sync_data() -> Result<()>;
        fn drop_cache() -> Result<()>;
        fn bypass_cache() -> Result<()>;
        fn isolate_bad_blocks() -> Result<()>;
        fn read_ahead(range: Range<u64>);
        fn uncached(range: Range<u64>) -> Vec<Range<u64>>;
        fn release(range: Range<u64>);
        fn send(range: Range<u64>, to: &dyn SendTarget) -> u64;
        fn modified_ms() -> Result<i64>;
        fn set_modified_ms(ms: i64) -> Result<()>;
        fn map(there: u64, len: u64) -> Result<Option<Arc<Map>>>;
        fn is_mapped() -> bool;
    }
}
