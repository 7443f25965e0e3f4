//! What the archivers of a store need of it, and what it needs of them.
//!
//! Invariants:
//! - An archiver does not keep its store open.
//! - Closing the store stops its archivers after the last append and the last compaction, and before the partitions are
//!   closed.

mod revision;

use std::path::Path;
use std::time::Duration;

use super::stats::ArchiveStats;
use super::{ChangingPartitions, Cut, Store, StoreInner};
use crate::base::error::{Result, each};
use crate::base::sync::{Arc, Mutex};
use crate::log::LogEnv;

/// An archiver, as its store sees it.
pub(crate) trait StoreArchiver: Send + Sync {
    /// `now` is the time of the store's monotonic clock.
    fn stats(&self, now: Duration) -> ArchiveStats;
    /// Closes the deleted segments that the archiver holds open because it has not sent them yet. Returns true if that
    /// has freed space.
    fn release_segments(&self, env: &LogEnv) -> bool;
    /// Asks for a last round.
    fn begin_stop(&self);
    /// Waits until the last round has ended or timed out, and returns its result.
    fn join(&self) -> Result<()>;
}

#[derive(Default)]
pub(super) struct Archivers(Mutex<Vec<Arc<dyn StoreArchiver>>>);

impl Archivers {
    fn all(&self) -> Vec<Arc<dyn StoreArchiver>> {
        self.0.lock().clone()
    }

    pub(super) fn stats(&self, now: Duration) -> Vec<ArchiveStats> {
        self.all().iter().map(|archiver| archiver.stats(now)).collect()
    }

    pub(super) fn release_segments(&self, env: &LogEnv) -> bool {
        self.all().iter().fold(false, |any, archiver| archiver.release_segments(env) | any)
    }

    pub(super) fn stop(&self) -> Result<()> {
        let all = self.all();
        for archiver in all.iter() {
            archiver.begin_stop();
        }
        each(all.iter().map(|archiver| archiver.join()))
    }
}

/// A store, as an archiver sees it, with its revision at the last [`ArchivedStore::may_have_changed`].
#[derive(Clone)]
pub(crate) struct ArchivedStore(Arc<StoreInner>, Option<Arc<revision::Revision>>);

impl ArchivedStore {
    pub(crate) fn of(store: &Store) -> ArchivedStore {
        ArchivedStore(Arc::clone(store.shared()), None)
    }

    pub(crate) fn env(&self) -> &LogEnv {
        &self.0.env
    }

    /// Returns true if a path leads into the directory of the store, also through links.
    pub(crate) fn contains(&self, path: &Path) -> bool {
        let storage = self.env().storage.as_ref();
        let root = &self.env().root;
        if !path.is_absolute() {
            return false;
        }
        let Ok(root) = storage.canonical(root) else { return false };
        // The path need not exist yet, so resolve the longest part of it that does.
        let existing = path.ancestors().find_map(|ancestor| storage.canonical(ancestor).ok());
        existing.is_some_and(|existing| existing.starts_with(root))
    }

    /// Returns false if the store is as it was at the last call on this value.
    pub(crate) fn may_have_changed(&mut self) -> bool {
        let now = self.0.revision(self.1.as_deref()).map(Arc::new);
        let before = std::mem::replace(&mut self.1, now);
        before.is_none() || before != self.1
    }

    pub(crate) fn is_open(&self) -> bool {
        self.0.check_open().is_ok()
    }

    pub(crate) fn cut(&self, busy: &mut ChangingPartitions) -> Result<Cut> {
        self.0.cut(busy)
    }

    /// Registers an archiver, so that closing the store stops it. Returns an error if the store is already closed.
    pub(crate) fn add(&self, archiver: Arc<dyn StoreArchiver>) -> Result<()> {
        let mut all = self.0.archivers.0.lock();
        self.0.check_open()?;
        all.push(archiver);
        Ok(())
    }

    /// Unregisters an archiver. The caller must hold another reference to it, so that it is not dropped under the lock.
    pub(crate) fn remove(&self, archiver: &dyn StoreArchiver) {
        self.0.archivers.0.lock().retain(|other| !std::ptr::addr_eq(Arc::as_ptr(other), archiver));
    }
}
