//! Removes the entries of erased records, whose hashes would reveal whether a key was in the log.
//!
//! Invariant: while a file of the index can have such an entry, [`ERASURE_MARK`] exists, durably. An index that is
//! loaded while it exists is rebuilt. The callers of these methods exclude other erasures and compactions.

use super::KeyIndex;
use super::files::{ERASURE_MARK, may_write_index, remove_unused};
use crate::base::error::Result;
use crate::base::sync::{Arc, Ordering};
use crate::base::types::Offset;
use crate::disk::{Open, remove_if_exists};

impl KeyIndex<'_> {
    /// Durably creates the file `ERASURE_MARK`, which says that the files of the index can have entries of erased
    /// records. An index that is loaded while this file exists is rebuilt. Called before an erasure replaces a segment.
    pub(in crate::log) fn begin_erasure(&self) -> Result<()> {
        if !self.load()? {
            return Ok(());
        }
        let index = self.index();
        let storage = self.log.env.storage.as_ref();
        let _work = index.work.lock();
        if !index.is_erasing.load(Ordering::Relaxed) {
            storage.open(&self.log.dir.join(ERASURE_MARK), Open::Truncate)?;
            storage.sync_dir(&self.log.dir)?;
            index.is_erasing.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Removes the entries of erased records from the index: rebuilds the runs whose segments were replaced. Then
    /// removes `ERASURE_MARK`, the file that says that such entries can exist. It also completes an earlier erasure
    /// that has failed.
    pub(in crate::log) fn end_erasure(&self) -> Result<()> {
        if !self.load()? || !self.index().is_erasing.load(Ordering::Relaxed) {
            return Ok(());
        }
        let log = self.log;
        let index = self.index();
        let _merging = index.merging.lock();
        let _work = index.work.lock();
        index.remove_deleted(log);
        let runs = || Arc::clone(&index.state.read().runs);
        // Each call rebuilds one replaced range, and returns false when none is left.
        while index.rebuild_compacted(log, &runs())? {}
        log.check_writable()?;
        remove_unused(log, &runs())?;
        index.is_erasing.store(false, Ordering::Relaxed);
        remove_if_exists(log.env.storage.as_ref(), &log.dir.join(ERASURE_MARK)).map(drop)
    }

    /// Loads the index. Returns `false` if the log has no index that this store writes.
    fn load(&self) -> Result<bool> {
        let by = &self.log.config().index;
        if by.is_on() && may_write_index(self.log) {
            // An end of 0 loads the index without catching up with the log.
            self.index().update(self.log, by, 0)?;
        }
        Ok(self.exists() && may_write_index(self.log))
    }

    /// Removes entries that are in no file yet, after the segment with their records was replaced.
    pub(in crate::log) fn erase_recent(&self, is_erased: &dyn Fn(Offset) -> bool) {
        let Some(index) = self.log.key_index.loaded.get() else { return };
        let mut cursor = index.work.lock();
        *cursor = None;
        index.state.write().tail.recent.remove(is_erased);
        index.count();
    }
}
