//! The topic for the [words about done records](super::done_ahead) that do not fit into the metadata of an offset. It
//! is created when the first one is stored, and keeps the last word of each partition and group.
//!
//! Invariant: a word is durable before a committed offset refers to it, and counts only through such a reference. So
//! whatever resets or deletes an offset needs to know nothing of this topic.

use super::done_ahead::StoredWord;
use crate::topic::internal::Purpose;
use crate::types::TopicRole;
use crate::{Acks, CleanupPolicy, ErrorKind, Group, Record, Result, TopicConfig, TopicPartition};

const TOPIC: &str = TopicRole::DoneRecords.text();

/// More than a batch takes besides the key and the value of its record.
const OVERHEAD_BYTES: usize = 128;

fn key(group: &Group, name: &TopicPartition) -> String {
    format!("{}-{} {}", name.topic, name.partition, group.id())
}

pub(super) fn store(group: &Group, name: &TopicPartition, word: &str) -> Result<StoredWord> {
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    // The word belongs to a commit, so it is stored also in a full store and on a full disk.
    let topic = group.store().open_topic_for_commits(TOPIC, &config)?;
    let key = key(group, name);
    group.store().accept_batches_of(TOPIC, key.len() + word.len() + OVERHEAD_BYTES)?;
    let record = Record::to(&topic).key(&key).value(word).for_purpose(Purpose::Commit);
    let receipt = topic.partition(0)?.append([record], None, Acks::All)?;
    Ok(StoredWord { offset: receipt.offsets.start, sum: crc32c::crc32c(word.as_bytes()) })
}

/// Returns `None` if the word was replaced before a crash, or if the offset was copied from another store.
pub(super) fn load(group: &Group, stored: StoredWord) -> Result<Option<String>> {
    let found = match group.store().topic(TOPIC).and_then(|topic| topic.partition(0)?.get(stored.offset)) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::UnknownTopic { .. } | ErrorKind::OffsetOutOfRange { .. }
            ) =>
        {
            None
        }
        found => found?,
    };
    let word = found.as_ref().and_then(|found| found.record().value());
    Ok(word
        .filter(|word| crc32c::crc32c(word) == stored.sum)
        .map(|word| String::from_utf8_lossy(word).into_owned()))
}

pub(super) fn delete(group: &Group, name: &TopicPartition) -> Result<()> {
    let topic = group.store().topic(TOPIC)?;
    let key = key(group, name);
    let tombstone = Record::to(&topic).key(&key);
    topic.partition(0)?.append([tombstone], None, Acks::Leader).map(drop)
}
