//! Loads the [done list](super::done_ahead) that earlier pools have left with a committed offset.
//!
//! Invariant: a list that cannot be read, or that belongs to another log, is ignored. Its records are handled again.

use super::done_ahead::{DoneAhead, LastDone, StoredDoneList};
use super::done_topic;
use crate::wall::is_returns;
use crate::{Error, Group, Result, TopicPartition};

/// Reads the done list in `metadata`, or in the separate topic to which `metadata` refers. `report` gets the errors.
pub(super) fn load(
    group: &Group,
    name: &TopicPartition,
    metadata: &str,
    report: &dyn Fn(Error),
) -> Option<DoneAhead> {
    // A list has the checksum of the batch of its last record, and is ignored if it belongs to another log.
    let is_same_log = |last: &LastDone| has_batch(group, name, last).map_err(report).unwrap_or(false);
    // The metadata has only the first ranges of a long list. The whole list replaces them if it is stored and can be
    // read.
    let first_ranges = DoneAhead::read(metadata, is_same_log)?;
    let all = StoredDoneList::of(metadata).and_then(|stored| {
        let list_text = done_topic::load(group, stored).map_err(report).ok()??;
        Some(DoneAhead::read(&list_text, is_same_log)?.stored_as(stored))
    });
    Some(all.unwrap_or(first_ranges))
}

pub(super) fn load_or_warn(group: &Group, name: &TopicPartition, metadata: &str) -> Option<DoneAhead> {
    load(group, name, metadata, &|error: Error| {
        group.store().failures().warn(format_args!(
            "group {:?} cannot read its list of done records in {name}, so they may be handled again: {}",
            group.id(),
            error.without_data()
        ));
    })
}

/// Returns a checksum of the id of a topic.
pub(super) fn topic_checksum(group: &Group, name: &TopicPartition) -> Option<u32> {
    Some(crc32c::crc32c(group.store().topic(&name.topic).ok()?.id()?.as_bytes()))
}

/// Checks that a list of done records belongs to this log. Returns `true` if the batch at `last.offset` has the
/// checksum `last.sum`, or if the log starts after it. A compaction rewrites batches, so after one it is enough that
/// the topic is the same.
fn has_batch(group: &Group, name: &TopicPartition, last: &LastDone) -> Result<bool> {
    let partition = group.store().topic(&name.topic)?.raw_partition(name.partition)?;
    // The records of a return topic are not stored as the pool gets them.
    let has_other_batches = partition.was_rewritten()? || is_returns(&name.topic);
    Ok(last.offset < partition.try_log_start_offset()?
        || partition.get(last.offset)?.is_some_and(|record| record.batch_crc() == last.sum)
        || has_other_batches && last.topic.is_some() && last.topic == topic_checksum(group, name))
}
