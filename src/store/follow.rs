//! The topics of a read-only store, kept up to date with another process that creates, changes and deletes
//! topics.
//!
//! Invariants:
//! - The catalog is read before and after the directories are listed, until both results are equal. Otherwise
//!   a topic that is created or deleted at that moment could be mistaken for another one.
//! - If a topic is deleted and created again, it is a new topic. Handles of the old one return an error.
//! - While a checkpoint is being updated and cannot be read as a store, the known topics are kept.

use super::dirs::{list_root, partition_dirs};
use super::{RecoveryReport, StoreInner, open};
use crate::error::{Result, each};
use crate::log::checkpoint::is_unfinished;
use crate::sync::{Arc, Ordering};
use crate::topic::catalog::{Catalog, TopicState};
use crate::types::TopicName;

impl StoreInner {
    /// In a read-only store, picks up the topics that the writer has created, changed or deleted. With the `name` of a
    /// known topic, only the catalog is compared. With `None`, the directories are compared too.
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
        let current = open::read_catalog(&self.env, &mut RecoveryReport::default())?;
        // An unchanged catalog is not enough to return early. Without a `name`, the directories must be unchanged too.
        // With a `name`, that topic must be known already, and have the state `Ready` in the catalog.
        if current.topics == catalog.topics {
            let is_unchanged = match name {
                Some(name) => self.is_up_to_date(&current, name),
                None => self.has_same_dirs(&current),
            };
            if is_unchanged {
                return Ok(());
            }
        }
        let on_disk = match open::reread(&self.env) {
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
        // Skip the *quiet* logs, whose files the watcher reports as unchanged.
        let quiet = self.env.watcher().and_then(|watcher| watcher.known_quiet()).unwrap_or_default();
        let logs = logs.filter(|(_, log)| !quiet.contains(log));
        let released = each(logs.map(|(_, log)| match log.follower() {
            Some(follower) => follower.release_deleted(),
            None => Ok(()),
        }));
        if released.is_err() {
            // The error may mean that a topic was deleted. Any other error reaches the next reader by itself.
            let _ = self.follow_topics(None);
        }
    }

    /// Returns true if the partition directories are unchanged. Listing the topics of a store with many partitions then
    /// need not read the store again.
    fn has_same_dirs(&self, catalog: &Catalog) -> bool {
        let storage = self.env.storage.as_ref();
        let root = &self.env.root;
        let entries = list_root(storage, root);
        let dirs = entries.and_then(|entries| partition_dirs(storage, root, &entries, catalog));
        dirs.is_ok_and(|dirs| Some(dirs) == *self.dirs.lock())
            && !self.topics.sorted().iter().any(|topic| topic.has_gone_logs())
    }

    fn is_up_to_date(&self, catalog: &Catalog, name: &str) -> bool {
        let entry = TopicName::new(name).ok().and_then(|name| catalog.topics.get(&name));
        entry.is_some_and(|entry| entry.state == TopicState::Ready) && self.topics.contains(name)
    }
}
