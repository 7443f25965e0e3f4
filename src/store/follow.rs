//! The topics of a read-only store, kept up to date with another process that creates, changes and deletes
//! topics.
//!
//! Invariants:
//! - The catalog is read before and after the directories are listed, until both results are equal. Otherwise
//!   a topic that is created or deleted at that moment could be mistaken for another one.
//! - If a topic is deleted and created again, it is a new topic. Handles of the old one return an error.
//! - While a checkpoint is being updated and cannot be read as a store, the known topics are kept.

use super::dirs::KnownDirs;
use super::{RecoveryReport, StoreInner, open};
use crate::base::error::{Result, each};
use crate::base::sync::{Arc, Ordering};
use crate::base::types::TopicName;
use crate::log::checkpoint::is_unfinished;
use crate::topic::catalog::{Catalog, TopicState};

impl StoreInner {
    /// In a read-only store, picks up the topics that the writer has created, changed or deleted. With a `name`,
    /// only that topic is sure to be current afterwards, and the cost does not depend on the others unless the catalog
    /// has changed.
    pub(super) fn follow_topics(&self, name: Option<&str>) -> Result<()> {
        if !self.env.is_read_only() || self.closed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.follow_topics_while_closing(name)
    }

    /// Reads the topics of a read-only store again if the writer has changed them. Unlike `follow_topics`, this also
    /// works once the store is marked as closed, which an archiver's last round needs. The topics are still open then,
    /// because the close waits for that round before it closes them.
    pub(super) fn follow_topics_while_closing(&self, name: Option<&str>) -> Result<()> {
        let mut catalog = self.catalog.lock();
        if self.has_same_topics(&mut catalog)? && self.has_same_dirs(&catalog, name) {
            return Ok(());
        }
        let on_disk = match open::reread(&self.topics) {
            // A checkpoint that is being refreshed cannot be read as a store. Keep the known topics.
            Err(_) if is_unfinished(&self.env) => return Ok(()),
            reread => reread?,
        };
        *catalog = on_disk.catalog;
        *self.dirs.lock() = on_disk.dirs;
        // Update the topics that are still the same. A known topic that another one of its name has replaced counts as
        // deleted, and so does one that is no longer found.
        let mut deleted = Vec::new();
        for topic in on_disk.topics.sorted() {
            match self.topics.known(topic.name.as_str()) {
                Ok(known) if known.is_same(&topic) => known.follow(&topic),
                replaced_or_unknown => {
                    self.topics.insert(&topic);
                    deleted.extend(replaced_or_unknown);
                }
            }
        }
        for known in self.topics.sorted().iter().filter(|known| !on_disk.topics.contains(known.name.as_str()))
        {
            self.topics.remove(known.name.as_str());
            deleted.push(Arc::clone(known));
        }
        // `delete` wakes the user's async tasks, so no lock may be held.
        drop(catalog);
        for topic in deleted.iter() {
            topic.delete();
        }
        Ok(())
    }

    /// Closes the files that the writer has deleted, so that their disk space is freed even if this store is not read.
    pub(super) fn release_deleted_files(&self) {
        let logs = self.topics.sorted().into_iter().flat_map(|topic| topic.opened_logs());
        let logs = logs.filter(|(_, log)| !log.is_quiet());
        let released = each(logs.map(|(_, log)| match log.follower() {
            Some(follower) => follower.release_deleted(),
            None => Ok(()),
        }));
        if released.is_err() {
            // The error may mean that a topic was deleted. Any other error reaches the next reader by itself.
            let _ = self.follow_topics(None);
        }
    }

    /// Returns true if the files of the catalog still have the topics of `known`. They are parsed only after a change.
    fn has_same_topics(&self, known: &mut Catalog) -> Result<bool> {
        if known.is_as_read(self.env.storage.as_ref()) {
            return Ok(true);
        }
        let current = open::read_catalog(&self.env, &mut RecoveryReport::default())?;
        let is_same = current.topics == known.topics;
        if is_same {
            *known = current;
        }
        Ok(is_same)
    }

    /// Returns true if the directories of the topic `name`, or of all topics, are unchanged. A broker creates and
    /// deletes topics without changing the catalog.
    fn has_same_dirs(&self, catalog: &Catalog, name: Option<&str>) -> bool {
        // No file is accessed under the lock of `dirs`. The lock of the catalog keeps other threads away meanwhile.
        let mut dirs = std::mem::take(&mut *self.dirs.lock());
        let is_same = name.is_some_and(|name| self.has_same_dirs_of(&mut dirs, catalog, name))
            || dirs.are_current(self.env.storage.as_ref(), &self.env.root, catalog)
                && !self.topics.sorted().iter().any(|topic| topic.is_gone_or_replaced());
        *self.dirs.lock() = dirs;
        is_same
    }

    /// Like `has_same_dirs`, without looking at other topics. It can return false although nothing has changed.
    fn has_same_dirs_of(&self, dirs: &mut KnownDirs, catalog: &Catalog, name: &str) -> bool {
        // No topic can have an invalid name.
        let Ok(name) = TopicName::new(name) else { return true };
        let is_ready = catalog.topics.get(&name).is_some_and(|entry| entry.state == TopicState::Ready);
        let is_comparable = match self.topics.known(name.as_str()) {
            Ok(topic) if is_ready => return !topic.is_found_deleted(),
            Ok(topic) => !topic.is_gone_or_replaced() && dirs.has(&name),
            Err(_) => !is_ready,
        };
        is_comparable && dirs.are_current_for(self.env.storage.as_ref(), &self.env.root, &name)
    }
}
