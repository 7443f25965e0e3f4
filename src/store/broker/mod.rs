//! Moving a topic between a store and the log directory of a Kafka broker that is stopped. This module
//! contains what both directions have in common.
//!
//! Invariants:
//! - The directory is locked in the same way as a broker locks it, before anything is read and until the end.
//! - Every batch is checked before it is copied. Anything that a broker's recovery would cut off is an error.
//! - The source of the copy is not changed.

mod export;
mod import;

use std::fmt;
use std::path::{Path, PathBuf};

use super::dirs::{list_root, partition_dirs};
use super::meta;
use super::open::LOCK;
use crate::error::{Error, ErrorKind, Result};
use crate::log::{LogEnv, RecoveryEvent};
use crate::record::move_to_another_cluster;
use crate::segment::{Scan, Step};
use crate::storage::{Entry, File, LockGuard, Open, Storage, read_small};
use crate::topic::catalog::Catalog;
use crate::types::{Offset, TopicName};

/// How many bytes are written at once.
const PIECE_BYTES: usize = 256 * 1024;

/// What [`Store::hand_to_broker`](crate::Store::hand_to_broker) or
/// [`Store::take_from_broker`](crate::Store::take_from_broker) has copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransferReport {
    /// The number of partitions, including empty ones.
    pub partitions: u32,
    /// The number of segments.
    pub segments: u64,
    /// The number of batches. Each of them was checked.
    pub batches: u64,
    /// The size of the batches in bytes.
    pub bytes: u64,
    /// The first open transaction in a topic that was taken from a broker, if there is one.
    pub open_transaction: Option<OpenTransaction>,
}

/// A transaction that was open when its broker stopped. Consumers with
/// [`IsolationLevel::ReadCommitted`](crate::IsolationLevel::ReadCommitted) stop before it, until
/// [`Store::abort_transaction`](crate::Store::abort_transaction) aborts it.
/// [`Store::transactions`](crate::Store::transactions) lists all open transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenTransaction {
    /// The partition.
    pub partition: i32,
    /// The id of the producer.
    pub producer_id: i64,
    /// The offset of the transaction's first record.
    pub first_offset: i64,
}

impl fmt::Display for TransferReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TransferReport { partitions, segments, batches, bytes, open_transaction } = self;
        write!(f, "{partitions} partitions, {segments} segments, {batches} batches, {bytes} bytes")?;
        open_transaction.iter().try_for_each(|open| {
            let OpenTransaction { partition, producer_id, first_offset } = *open;
            let event = RecoveryEvent::OpenTransaction { producer_id, first_offset };
            write!(f, "; in partition {partition} {event}")
        })
    }
}

/// The locked log directory of a broker that is not running, and the topic to move.
pub(super) struct Broker<'s> {
    pub(super) storage: &'s dyn Storage,
    pub(super) root: PathBuf,
    pub(super) topic: TopicName,
    _lock: Box<dyn LockGuard>,
}

impl Drop for Broker<'_> {
    fn drop(&mut self) {
        // A broker also removes this file when it stops. It is removed before the lock is released. A process
        // that waits for the lock then notices that the file has no name any more.
        let _ = self.storage.remove_file(&self.root.join(LOCK));
    }
}

impl<'s> Broker<'s> {
    /// Checks that the directory belongs to a broker, and locks it.
    pub(super) fn lock(env: &'s LogEnv, dir: &Path, topic: &TopicName) -> Result<Broker<'s>> {
        let storage = env.storage.as_ref();
        let refuse = |why: &str| Err(refused(topic, dir, why));
        if topic.as_str().starts_with("__") {
            return refuse("it is an internal topic");
        }
        let root = match storage.canonical(&super::absolute(dir)?) {
            Err(error) if error.is_not_found() => return refuse("the directory does not exist"),
            root => root?,
        };
        let store = storage.canonical(&env.root)?;
        if root.starts_with(&store) {
            return refuse("the directory is the store itself, or inside it");
        }
        if store.starts_with(&root) {
            return refuse(
                "the store is inside the broker's directory, where a broker accepts only its own files; move \
                 the store to another place",
            );
        }
        list_root(storage, &root)?;
        let is_formatted = read_small(storage, &root.join(meta::FILE_NAME))?.is_some_and(|text| {
            String::from_utf8_lossy(&text).lines().any(|line| line.starts_with("cluster.id="))
        });
        if !is_formatted {
            return refuse(
                "the directory is not a broker's log.dir, because it has no meta.properties with a cluster.id; \
                 format it with kafka-storage.sh",
            );
        }
        let lock = storage.lock(&root.join(LOCK))?;
        Ok(Broker { storage, root, topic: topic.clone(), _lock: lock })
    }

    /// Returns the number of the topic's partitions. They must be numbered from 0 without gaps.
    pub(super) fn partitions(&self) -> Result<u32> {
        let entries = list_root(self.storage, &self.root)?;
        let mut found = partition_dirs(self.storage, &self.root, &entries, &Catalog::empty(&self.root));
        let found = found.remove(&self.topic).unwrap_or_default();
        match (0..).zip(&found).find(|(expected, found)| expected != *found) {
            Some((missing, _)) => self.refuse(format!(
                "partition {missing} is missing; all partitions must be in this one directory, not on other \
                 brokers or disks"
            )),
            None => Ok(found.len() as u32),
        }
    }

    pub(super) fn dir(&self, partition: u32) -> PathBuf {
        self.root.join(format!("{}-{partition}", self.topic))
    }

    pub(super) fn files(&self, partition: u32) -> Result<Vec<Entry>> {
        self.storage.list(&self.dir(partition))
    }

    #[cold]
    pub(super) fn refuse<T>(&self, why: impl Into<String>) -> Result<T> {
        Err(refused(&self.topic, &self.root, why))
    }
}

#[cold]
fn refused(topic: &TopicName, path: &Path, why: impl Into<String>) -> Error {
    ErrorKind::TransferRefused { topic: topic.to_string(), path: path.to_owned(), why: why.into() }.into()
}

/// The `.log` file of a segment that is to be copied.
pub(super) struct SegmentSource<'p> {
    pub(super) file: &'p dyn File,
    pub(super) path: PathBuf,
    pub(super) base: Offset,
    pub(super) len: u64,
    /// Whether its offsets have no gaps.
    pub(super) contiguous: bool,
}

/// Copies the segments of a partition in order.
pub(super) struct SegmentCopier<'s> {
    pub(super) broker: &'s Broker<'s>,
    /// Whether the last copied segment has no gaps. In that case there is no gap after it either.
    pub(super) contiguous: bool,
    /// The next expected offset, or `None` before the first segment.
    pub(super) expected: Option<Offset>,
    pub(super) done: &'s mut TransferReport,
}

impl SegmentCopier<'_> {
    /// Copies all batches of a segment into a new file and syncs it. The directory is not synced.
    pub(super) fn segment(&mut self, from: &SegmentSource<'_>, to: &Path) -> Result<()> {
        if self.contiguous && self.expected.is_some_and(|expected| expected != from.base) {
            return self.damaged(from, 0, "the records before it are missing");
        }
        let mut floor = self.expected.unwrap_or(from.base).max(from.base);
        let file = self.broker.storage.open(to, Open::Truncate)?;
        let mut scan = Scan::new(from.file, 0, from.len).of_broker(from.base);
        let (mut out, mut written) = (Vec::new(), 0);
        loop {
            let (position, header) = match scan.next(true)? {
                Step::Batch { position, header } => (position, header),
                Step::End => break,
                Step::Bad { position, why } => return self.damaged(from, position, why),
            };
            let first = if header.is_legacy() { header.last_offset() } else { header.base_offset };
            if first < floor || (from.contiguous && first != floor) {
                return self.damaged(from, position, "its offset does not follow the previous batch");
            }
            floor = header.next_offset();
            let at = out.len();
            out.extend_from_slice(scan.batch(position, &header)?);
            move_to_another_cluster(out.get_mut(at..).unwrap_or_default(), &header);
            self.done.batches += 1;
            if out.len() >= PIECE_BYTES {
                file.write_at(&out, written)?;
                written += out.len() as u64;
                out.clear();
            }
        }
        file.write_at(&out, written)?;
        file.sync_data()?;
        self.done.segments += 1;
        self.done.bytes += from.len;
        (self.expected, self.contiguous) = (Some(floor), from.contiguous);
        Ok(())
    }

    #[cold]
    fn damaged<T>(&self, from: &SegmentSource<'_>, position: u64, why: impl fmt::Display) -> Result<T> {
        let file = from.path.display();
        self.broker.refuse(format!(
            "{file} is damaged at byte {position}: {why}; a broker would truncate the log there, so restore the \
             file from a backup first"
        ))
    }
}
