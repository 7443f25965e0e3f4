//! The topic for the [done lists](super::done_ahead) that do not fit into the metadata of an offset. It is created when
//! the first one is stored, and keeps the last list of each partition and group.
//!
//! Invariant: a list is durable before a committed offset refers to it, and counts only through such a reference. So
//! code that resets or deletes an offset need not update this topic.

use super::done_ahead::StoredDoneList;
use crate::base::failures::Work;
use crate::base::types::TopicRole;
use crate::wall::Purpose;
use crate::{Acks, CleanupPolicy, ErrorKind, Group, Record, Result, TopicConfig, TopicPartition};

const TOPIC: &str = TopicRole::DoneRecords.text();

/// An upper bound for the bytes that a batch needs besides the key and the value of its record.
const OVERHEAD_BYTES: usize = 128;

fn key(group: &Group, name: &TopicPartition) -> String {
    format!("{}-{} {}", name.topic, name.partition, group.id())
}

/// The name of the work on done lists in the store's list of failures.
pub(super) const ACTIVITY: &str = "list of done records";

/// Stores the done list of a partition durably, and returns a reference to it for the metadata of the committed offset.
/// A failure is listed among those of the store, and the caller still commits the offset: without the list some records
/// are handled again, but without the commit even more.
pub(super) fn store(group: &Group, name: &TopicPartition, list: &str) -> Result<StoredDoneList> {
    let stored = append(group, name, list);
    group.store().failures().report(Work::Pool, format_args!("{}: {ACTIVITY}", group.id()), &stored);
    stored
}

fn append(group: &Group, name: &TopicPartition, list: &str) -> Result<StoredDoneList> {
    let config =
        TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).with_role(TopicRole::DoneRecords);
    // The list belongs to a commit, so it is stored even in a full store and on a full disk.
    let topic = group.store().open_topic_for_commits(TOPIC, &config)?;
    let key = key(group, name);
    group.store().accept_batches_of(TOPIC, key.len() + list.len() + OVERHEAD_BYTES)?;
    let record = Record::to(&topic).key(&key).value(list).for_purpose(Purpose::Commit);
    let receipt = topic.partition(0)?.append([record], None, Acks::All)?;
    Ok(StoredDoneList { offset: receipt.offsets.start, sum: crc32c::crc32c(list.as_bytes()) })
}

/// Reads the done list that `stored`, from the metadata of a committed offset, refers to.
///
/// Returns `None` if the list no longer exists or has another checksum. In that case a newer list replaced it before a
/// crash, or the committed offset was copied from another store.
pub(super) fn load(group: &Group, stored: StoredDoneList) -> Result<Option<String>> {
    let Some(topic) = group.store().find_topic(TOPIC)? else { return Ok(None) };
    let record = match topic.partition(0)?.get(stored.offset) {
        Err(error) if matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => None,
        record => record?,
    };
    let list = record.as_ref().and_then(|record| record.record().value());
    Ok(list
        .filter(|list| crc32c::crc32c(list) == stored.sum)
        .map(|list| String::from_utf8_lossy(list).into_owned()))
}

pub(super) fn delete(group: &Group, name: &TopicPartition) -> Result<()> {
    let topic = group.store().topic(TOPIC)?;
    let key = key(group, name);
    let tombstone = Record::to(&topic).key(&key);
    topic.partition(0)?.append([tombstone], None, Acks::Leader).map(drop)
}
