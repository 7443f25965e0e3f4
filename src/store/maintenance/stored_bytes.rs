//! Measures the files of partitions.

use crate::base::error::{ErrorKind, Result, if_found};
use crate::store::Store;
use crate::store::dirs::holds_log;
use crate::topic::{TopicInner, Topics};

impl Store {
    /// Returns how many bytes the store uses. With
    /// [`StoreOptions::max_store_bytes`](crate::StoreOptions::max_store_bytes) this is what counts towards that limit,
    /// read from a counter. Otherwise it is the size of all records, for which each partition that is not open is
    /// listed.
    ///
    /// # Errors
    /// Returns [`ErrorKind::Closed`], or the error of listing a directory.
    pub fn used_bytes(&self) -> Result<u64> {
        let shared = self.shared();
        shared.check_open()?;
        if shared.env.space.quota.limit().is_some() {
            return Ok(shared.env.space.quota.used());
        }
        shared.topics.partitions().iter().map(|(topic, partition)| current_bytes(topic, *partition)).sum()
    }
}

/// Returns the size of the records of a partition, whether it is open or not.
pub(in crate::store) fn partition_bytes(topic: &TopicInner, partition: i32) -> u64 {
    match topic.opened_log(partition) {
        Some(log) => log.size_bytes(),
        None => bytes_in_directory(topic, partition).unwrap_or(0),
    }
}

/// Returns the size of all records, including those whose files are about to be removed.
pub(in crate::store) fn stored_bytes(topics: &Topics) -> u64 {
    topics.partitions().iter().flat_map(|(topic, partition)| bytes_in_directory(topic, *partition)).sum()
}

/// Returns the size of a partition's records. In a read-only store, an open log first reads what the writer has added.
fn current_bytes(topic: &TopicInner, partition: i32) -> Result<u64> {
    let Some(log) = topic.opened_log(partition) else { return bytes_in_directory(topic, partition) };
    match log.refresh() {
        Err(error) if matches!(error.kind(), ErrorKind::TopicDeleted { .. }) => Ok(0),
        refreshed => refreshed.map(|()| log.size_bytes()),
    }
}

fn bytes_in_directory(topic: &TopicInner, partition: i32) -> Result<u64> {
    let dir = topic.env.root.join(format!("{}-{partition}", topic.name));
    // The directory of a broker need not have all partitions.
    let Some(entries) = if_found(topic.env.storage.list(&dir))? else { return Ok(0) };
    Ok(entries.iter().filter(|entry| holds_log(&entry.name)).map(|entry| entry.len).sum())
}
