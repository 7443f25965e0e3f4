//! Measures what a store with a size limit needs besides its records: indexes, databases, the other files of its
//! partitions, and its reserve. Also tells the rules for space what they need to know about a whole topic.
//!
//! Invariant: index entries count only while their records exist. They are removed much later, so a full store could
//! otherwise stay full forever.

use crate::base::sync::Arc;
use crate::format::key_runs::range_of;
use crate::log::env::hooks::{Scan, TopicSize};
use crate::log::{Credit, Log, LogEnv};
use crate::store::dirs::holds_log;
use crate::store::maintenance::stored_bytes::partition_bytes;
use crate::topic::{TopicInner, Topics};

/// File systems allocate blocks of this size.
const BLOCK_BYTES: u64 = 4096;

/// The allowance for the small files that every partition has. Only the excess counts.
const PARTITION_BYTES: u64 = 32 * 1024;

/// The store's allowance for the small files of the few dozen segments into which a size limit is divided.
const SEGMENTS_BYTES: u64 = 512 * 1024;

/// The file name of the database of a view or a table.
const DATABASE_NAME: &str = "logstead-state";

/// The size of a database without rows, which does not count.
const EMPTY_DATABASE_BYTES: u64 = 4 << 20;

pub(super) fn topic_size(topic: &TopicInner) -> TopicSize {
    let partitions = topic.partitions();
    let bytes = (0..partitions.cast_signed()).map(|partition| partition_bytes(topic, partition)).sum();
    let open_logs = topic.opened_logs().into_iter().map(|(_, log)| log).collect();
    TopicSize { partitions, bytes, open_logs }
}

/// Returns by how many bytes a compacted topic may exceed a size limit.
pub(super) fn credit_of(topic: &TopicInner, topics: &Topics, scan: Scan) -> u64 {
    let (mut bytes, mut beyond_shares) =
        split_credit(topic, &|log| log.space().credit(scan).unwrap_or_default());
    if bytes == 0 {
        return 0;
    }
    // All topics share the limit. So what the others have taken of their credit would use up that of this topic.
    for other in topics.sorted() {
        if other.name != topic.name && other.config().cleanup.compact {
            let (taken, beyond_share) = split_credit(&other, &|log| log.space().taken_credit(scan));
            bytes += taken;
            beyond_shares += beyond_share;
        }
    }
    if beyond_shares == 0 { bytes } else { bytes + beyond_shares.min(spare_shares(topics)) }
}

/// Returns the credit of a topic within its share of the margin, and the replaced rows beyond that share.
fn split_credit(topic: &TopicInner, credit_of_log: &dyn Fn(&Arc<Log>) -> Credit) -> (u64, u64) {
    let mut row_bytes = 0;
    let mut other_bytes = 0;
    let mut share = 0;
    for log in all_logs(topic) {
        let credit = credit_of_log(&log);
        row_bytes += credit.row_bytes;
        other_bytes += credit.other_bytes;
        share += topic.env.space.quota.least_gain(log.size_bytes());
    }
    (row_bytes.min(share) + other_bytes, row_bytes.saturating_sub(share))
}

/// Returns the shares of the margin that tables may borrow. Other tables need theirs, and so do the jobs of queues.
fn spare_shares(topics: &Topics) -> u64 {
    let needs_none = |topic: &&Arc<TopicInner>| {
        let config = topic.config();
        !config.cleanup.compact && config.retention.queue_bytes.is_none()
    };
    let bytes = topics.sorted().iter().filter(needs_none).map(|topic| topic_size(topic).bytes).sum();
    topics.env.space.quota.least_gain(bytes)
}

/// Opens the partitions that are not open yet, as a compaction for space would.
fn all_logs(topic: &TopicInner) -> impl Iterator<Item = Arc<Log>> {
    topic.partition_numbers().filter_map(|partition| topic.log_to_clean(partition, |_| true))
}

/// If the store has a size limit, measures the files other than records in all partitions, and passes their size and
/// that of the reserve to the quota.
pub(super) fn measure(env: &LogEnv, topics: &Topics) {
    if env.space.quota.limit().is_none() {
        return;
    }
    let mut small_file_bytes = 0;
    // Indexes by key and databases are derived from the records.
    let mut derived_bytes = 0;
    for topic in topics.sorted() {
        for partition in topic.partition_numbers() {
            let (partition_small_bytes, partition_derived_bytes) = overhead_bytes(&topic, partition);
            small_file_bytes += partition_small_bytes;
            derived_bytes += partition_derived_bytes;
        }
    }
    let beyond_allowance = small_file_bytes.saturating_sub(SEGMENTS_BYTES);
    env.space.quota.set_other_files(beyond_allowance + derived_bytes + env.space.reserve.wanted_bytes());
}

/// Returns two sizes of a partition. The first is the space of its small files, as far as it exceeds the allowance
/// `PARTITION_BYTES` that every partition has. The second is the space of its index by key and its database together.
fn overhead_bytes(topic: &TopicInner, partition: i32) -> (u64, u64) {
    // An index is written long after its records, so prefer its expected size to the size of its files.
    let expected_index_bytes = topic.opened_log(partition).map(|log| log.key_index().expected_bytes());
    let dir = topic.env.root.join(format!("{}-{partition}", topic.name));
    // A partition that cannot be listed counts as empty. Its readers and writers get the error.
    let entries = topic.env.storage.list(&dir).unwrap_or_default();
    let record_bytes: u64 =
        entries.iter().filter(|entry| holds_log(&entry.name)).map(|entry| entry.len).sum();
    let mut small_file_bytes = 0;
    let mut index_file_bytes = 0;
    let mut database_bytes = 0;
    for entry in &entries {
        let allocated_bytes = entry.len.next_multiple_of(BLOCK_BYTES);
        // Of a `.log`, only the unused rest of its last block counts here. `range_of` recognizes the files of the index
        // by key. Files that are being replaced do not count.
        match entry.name.as_str() {
            name if holds_log(name) => small_file_bytes += allocated_bytes - entry.len,
            name if range_of(name).is_some() => index_file_bytes += allocated_bytes,
            name if name == DATABASE_NAME => {
                database_bytes = allocated_bytes.saturating_sub(EMPTY_DATABASE_BYTES)
            }
            name if name.contains(".cleaned") || name.ends_with(".swap") || name.ends_with(".tmp") => {}
            _ => small_file_bytes += allocated_bytes,
        }
    }
    // The size of the index is exact if the topic is append-only, or if the partition is open and not compacted. In all
    // other cases the index may have entries of removed records, so it counts at most twice the size of the remaining
    // records.
    let config = topic.config();
    let is_exact = config.append_only || (expected_index_bytes.is_some() && !config.cleanup.compact);
    let index_bytes_max = if is_exact { u64::MAX } else { 2 * record_bytes };
    let index_bytes = expected_index_bytes.unwrap_or(index_file_bytes).min(index_bytes_max);
    (small_file_bytes.saturating_sub(PARTITION_BYTES), index_bytes + database_bytes)
}
