//! Whether the files under a topic's name still belong to it, or another process has deleted the topic, and perhaps
//! created it again.
//!
//! The catalog has the id of a topic that this crate has created. A broker's topic has one only in the file
//! `partition.metadata` of each partition, so a read-only store notes these ids when it finds the topic.
//!
//! Invariants:
//! - The id of a partition is older than its hints. So the log start of a deleted topic never applies to a later one.
//! - A read-only store compares the id after it has opened a log, and before it uses it. From then on the log's
//!   follower does so.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::TopicInner;
use super::catalog::{CatalogEntry, TopicId, TopicState};
use crate::base::error::{Error, ErrorKind, Result, as_hint};
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering};
use crate::disk::{Storage, read_unless_lost};

pub(crate) const METADATA: &str = "partition.metadata";

/// The ids in the directories of a broker's topic, by partition. Brokers before Kafka 2.8 write none.
pub(crate) type BrokerIds = BTreeMap<u32, TopicId>;

/// The facts by which a read-only store tells a topic from a later one with its name.
#[derive(Debug, Default)]
pub(super) struct Identity {
    /// Shared, so that no file is read under the lock.
    broker_ids: Mutex<Arc<BrokerIds>>,
    /// Set when the open of a partition has found that the topic was deleted.
    is_found_deleted: AtomicBool,
    /// In a writable store, whose lock keeps brokers away: the id of a broker's topic, once it has been read.
    id_under_lock: OnceLock<Option<TopicId>>,
}

/// The state of the directory of a partition in a broker's topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BrokerDirectory {
    Own,
    OfLaterTopic,
    /// The directory is gone, or its id is.
    Missing,
}

/// Returns the id in the directory of a partition, or `None` if it has no valid one.
pub(crate) fn read_id(storage: &dyn Storage, dir: &Path) -> Result<Option<TopicId>> {
    let text = read_unless_lost(storage, &dir.join(METADATA))?;
    Ok(text.and_then(|text| TopicId::of_metadata(&text)))
}

impl TopicInner {
    /// Returns the topic id. For a broker's topic it is that of the first partition that has one.
    /// Until a partition of such a topic is open, a failed read gives `None`.
    pub(crate) fn id(&self) -> Option<TopicId> {
        self.try_id().ok()?
    }

    pub(crate) fn try_id(&self) -> Result<Option<TopicId>> {
        let noted = || self.broker_ids().values().next().copied();
        if let Some(id) = self.id.or_else(noted) {
            return Ok(Some(id));
        }
        if let Some(id) = self.identity.id_under_lock.get() {
            return Ok(*id);
        }
        let id = self.first_id_on_disk()?;
        if !self.env.is_read_only() {
            self.identity.id_under_lock.get_or_init(|| id);
        }
        Ok(id)
    }

    /// Each partition has a copy of the id, so a failed read is an error only if no other partition has one.
    fn first_id_on_disk(&self) -> Result<Option<TopicId>> {
        let mut failed_read = None;
        for partition in 0..self.partitions() {
            match self.id_on_disk(partition) {
                Ok(Some(id)) => return Ok(Some(id)),
                Ok(None) => {}
                Err(error) => failed_read = Some(error),
            }
        }
        failed_read.map_or(Ok(None), Err)
    }

    /// Returns `true` if this crate has created the topic, and not a broker.
    pub(crate) fn is_created_here(&self) -> bool {
        self.id.is_some()
    }

    pub(super) fn broker_ids(&self) -> Arc<BrokerIds> {
        Arc::clone(&self.identity.broker_ids.lock())
    }

    /// Notes the ids that a read-only store has read before the hints of these partitions.
    pub(crate) fn add_broker_ids(&self, ids: &BrokerIds) {
        let mut noted = self.identity.broker_ids.lock();
        Arc::make_mut(&mut noted).extend(ids.iter().map(|(partition, id)| (*partition, *id)));
    }

    /// Returns `true` if `on_disk`, which was read from the files of another process, is the same topic.
    pub(crate) fn is_same(&self, on_disk: &TopicInner) -> bool {
        self.id == on_disk.id
            && !self.has_gone_logs()
            && may_be_same(&self.broker_ids(), &on_disk.broker_ids())
    }

    /// Returns `true` if the topic has lost files, or a broker has created it again. A broker deletes all partitions
    /// of a topic, so the first one with an id decides.
    pub(crate) fn is_gone_or_replaced(&self) -> bool {
        let differs = |(partition, id): (&u32, &TopicId)| Some(self.id_on_disk(*partition).ok()?? != *id);
        self.has_gone_logs() || self.broker_ids().iter().find_map(differs) == Some(true)
    }

    /// Returns `true` if the open of a partition has found that the topic was deleted.
    pub(crate) fn is_found_deleted(&self) -> bool {
        self.identity.is_found_deleted.load(Ordering::Acquire)
    }

    /// Returns `true` if a partition was used after its files were deleted.
    fn has_gone_logs(&self) -> bool {
        self.is_found_deleted()
            || self
                .opened_logs()
                .iter()
                .any(|(_, log)| log.follower().is_some_and(|follower| follower.is_gone()))
    }

    /// Returns `true` if another process has deleted the topic. For a broker's topic this is not known.
    pub(crate) fn is_deleted_elsewhere(&self) -> bool {
        let exists = |entry: Option<CatalogEntry>| entry.is_some_and(|e| e.state != TopicState::Deleting);
        self.id.is_some() && self.reread_entry().is_ok_and(|entry| !exists(entry))
    }

    /// Returns an error if the directory belongs to another topic, or is gone with this one. On a file system that
    /// ignores case, the directory of `orders` is also found under the name `Orders`.
    pub(super) fn check_directory(&self, partition: i32) -> Result<()> {
        let Some(own) = self.id else { return self.check_directory_of_broker(partition.cast_unsigned()) };
        let on_disk = self.id_on_disk(partition.cast_unsigned());
        // The catalog of a writer is current, and has a second copy of the id.
        let on_disk = if self.env.is_read_only() { on_disk? } else { as_hint(on_disk)?.flatten() };
        match on_disk {
            Some(id) if id == own => Ok(()),
            _ if self.is_deleted_elsewhere() => Err(self.found_deleted()),
            Some(_) => {
                let topic = self.name.to_string();
                let why = "its directory belongs to another topic".to_owned();
                Err(ErrorKind::Damaged { topic, partition, why }.into())
            }
            None => Ok(()),
        }
    }

    /// Like [`TopicInner::check_directory`], for a backup, which drops a deleted topic. So a partition that a broker no
    /// longer has is no error: it may only have moved to another broker.
    pub(super) fn check_directory_of_copy(&self, partition: i32) -> Result<()> {
        let may_have_moved = !self.is_created_here() && self.id_on_disk(partition.cast_unsigned())?.is_none();
        if may_have_moved { Ok(()) } else { self.check_directory(partition) }
    }

    fn check_directory_of_broker(&self, partition: u32) -> Result<()> {
        // The lock of a writable store keeps brokers away.
        if !self.env.is_read_only() {
            return Ok(());
        }
        match self.directory_of_broker(partition)? {
            BrokerDirectory::Own => Ok(()),
            BrokerDirectory::OfLaterTopic => Err(self.found_deleted()),
            // A single partition may only have moved to another broker.
            BrokerDirectory::Missing => {
                let ids = self.broker_ids();
                // Beside partitions with ids, a directory without one can belong to a later topic.
                for other in (0..self.partitions()).filter(|other| ids.is_empty() || ids.contains_key(other))
                {
                    if self.directory_of_broker(other)? == BrokerDirectory::Own {
                        return Ok(());
                    }
                }
                Err(self.found_deleted())
            }
        }
    }

    fn directory_of_broker(&self, partition: u32) -> Result<BrokerDirectory> {
        let storage = self.env.storage.as_ref();
        let dir = self.dir_of(partition);
        let Some(noted) = self.broker_ids().get(&partition).copied() else {
            let is_missing = storage.list(&dir).is_err_and(|error| error.is_not_found());
            return Ok(if is_missing { BrokerDirectory::Missing } else { BrokerDirectory::Own });
        };
        Ok(match read_id(storage, &dir)? {
            Some(id) if id == noted => BrokerDirectory::Own,
            Some(_) => BrokerDirectory::OfLaterTopic,
            None => BrokerDirectory::Missing,
        })
    }

    /// Returns the error of a deleted topic. Its other partitions then return it without looking at any file.
    fn found_deleted(&self) -> Error {
        self.identity.is_found_deleted.store(self.env.is_read_only(), Ordering::Release);
        self.deleted()
    }

    fn id_on_disk(&self, partition: u32) -> Result<Option<TopicId>> {
        read_id(self.env.storage.as_ref(), &self.dir_of(partition))
    }

    fn dir_of(&self, partition: u32) -> PathBuf {
        self.env.root.join(format!("{}-{partition}", self.name))
    }
}

/// Returns `false` if the ids belong to different topics. Partitions move between brokers, so each side can have some
/// that the other lacks.
fn may_be_same(noted: &BrokerIds, found: &BrokerIds) -> bool {
    let mut shared = noted.iter().filter_map(|(partition, id)| Some((id, found.get(partition)?))).peekable();
    if shared.peek().is_some() {
        return shared.all(|(noted, found)| noted == found);
    }
    noted.values().next().zip(found.values().next()).is_none_or(|(noted, found)| noted == found)
}
