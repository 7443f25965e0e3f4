//! Measures what a store with a size limit needs besides its records: indexes, databases, the other files of its
//! partitions, and its reserve.
//!
//! Invariant: index entries count only while their records exist. They are removed much later, so a full store could
//! otherwise stay full for ever.

use crate::key_index::range_of;
use crate::log::LogEnv;
use crate::store::dirs::holds_log;
use crate::topic::{TopicInner, Topics};

/// File systems allocate blocks of this size.
const BLOCK_BYTES: u64 = 4096;

/// The allowance for the small files that every partition has. Only the excess counts.
const PARTITION_BYTES: u64 = 32 * 1024;

/// The store's allowance for the small files of the few dozen segments into which a size limit is divided.
const SEGMENTS_BYTES: u64 = 512 * 1024;

/// The file name of the database of a view or a table, and its size without rows, which does not count.
const DATABASE: (&str, u64) = ("logstead-state", 4 << 20);

/// If the store has a size limit, measures the files other than records in all partitions, and passes their size and
/// that of the reserve to the quota.
pub(super) fn measure(env: &LogEnv, topics: &Topics) {
    if env.quota.limit().is_none() {
        return;
    }
    // In bytes. `small` is for the small files of partitions, and `derived` for indexes by key and databases.
    let mut small = 0;
    let mut derived = 0;
    for topic in topics.sorted() {
        for partition in 0..topic.partitions().cast_signed() {
            let (own_small, own_derived) = overhead_bytes(&topic, partition);
            small += own_small;
            derived += own_derived;
        }
    }
    env.quota.set_other_files(small.saturating_sub(SEGMENTS_BYTES) + derived + env.reserve.wanted_bytes());
}

/// Returns the space that a partition needs for its small files, and for its index by keys and its database.
fn overhead_bytes(topic: &TopicInner, partition: i32) -> (u64, u64) {
    // An index is written long after its records, so prefer its expected size to the size of its files.
    let index = topic.opened_log(partition).map(|log| log.key_index().expected_bytes());
    let dir = topic.env.root.join(format!("{}-{partition}", topic.name));
    // A partition that cannot be listed counts as empty. Its readers and writers get the error.
    let entries = topic.env.storage.list(&dir).unwrap_or_default();
    let records: u64 = entries.iter().filter(|entry| holds_log(&entry.name)).map(|entry| entry.len).sum();
    let mut files = 0;
    let mut index_files = 0;
    let mut database = 0;
    for entry in &entries {
        let blocks = entry.len.next_multiple_of(BLOCK_BYTES);
        // Of a `.log`, only the unused rest of its last block counts here. `range_of` recognizes the files of the index
        // by key. Files that are being replaced do not count.
        match entry.name.as_str() {
            name if holds_log(name) => files += blocks - entry.len,
            name if range_of(name).is_some() => index_files += blocks,
            name if name == DATABASE.0 => database = blocks.saturating_sub(DATABASE.1),
            name if name.contains(".cleaned") || name.ends_with(".swap") || name.ends_with(".tmp") => {}
            _ => files += blocks,
        }
    }
    // After a compaction, and in a partition that is not open, the index may have entries of removed records. So it
    // then counts at most twice the size of the remaining records.
    let config = topic.config();
    let is_exact = config.append_only || index.is_some() && !config.cleanup.compact;
    let index = index.unwrap_or(index_files).min(if is_exact { u64::MAX } else { 2 * records });
    (files.saturating_sub(PARTITION_BYTES), index + database)
}
