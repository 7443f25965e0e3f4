//! Finds the topics of an application.

use std::ops::Range;

use crate::base::types::TopicRole;
use crate::{Offset, Result, Topic};

/// How many records of each partition are read to learn which keys it has.
const RECENT_RECORDS: Offset = 100_000;

pub(super) fn changelog_name(app: &str, state: &str) -> String {
    TopicRole::Changelog.name(&format!("{app}-{state}"))
}

/// The numbers of this many partitions.
pub(super) fn numbers(partitions: u32) -> std::ops::Range<i32> {
    0..i32::try_from(partitions).unwrap_or(i32::MAX)
}

/// Whether anything was ever written to a topic.
pub(super) fn is_used(topic: &Topic) -> Result<bool> {
    for number in numbers(topic.partitions()) {
        if topic.partition(number)?.try_log_end_offset()? > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Calls `visit` with the key and the timestamp of each of the last [`RECENT_RECORDS`] records in a range of offsets. A
/// read error ends the scan silently.
pub(super) fn read_last_keys(
    topic: &Topic,
    number: i32,
    offsets: Range<Offset>,
    visit: &mut dyn FnMut(&[u8], i64),
) -> Result<()> {
    let partition = topic.raw_partition(number)?;
    let end = offsets.end.min(partition.try_high_watermark()?);
    let start = offsets.start.max(partition.try_log_start_offset()?).max(end - RECENT_RECORDS);
    for records in partition.scan(start).map_while(Result::ok) {
        for record in records.iter().filter(|record| record.offset() < end) {
            if let Some(key) = record.key() {
                visit(key, record.timestamp_ms());
            }
        }
        if records.next_offset().is_none_or(|next| next >= end) {
            break;
        }
    }
    Ok(())
}
