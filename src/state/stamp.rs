//! The position that a database stores, with what is needed to check it against the topic.
//!
//! The first line describes the last record before the position. A compaction can remove that record. Then the second
//! line counts, which is written only when that record is durable, so that no power cut gives its offset to another
//! one. It describes the records before it, and those that the compaction has left must match.

use crate::sync::callback;
use crate::{IsolationLevel, Offset, Partition, RecordRef, Result};

/// Changes with the form in which rows are stored.
const FORMAT: u32 = 1;

/// How many offsets before the position are searched for a record. Markers of transactions are no records.
const SEARCHED: Offset = 64;

/// How many offsets the second line describes.
const NEIGHBOURS: Offset = 4;

/// Describes the first part of a partition: `<position> <offset of the last record> <its checksum> <owner>`. Returns
/// `None` if no record is near the position.
pub(super) fn write(partition: &Partition, generation: u64, position: Offset) -> Result<Option<String>> {
    let first = (position - SEARCHED).max(partition.try_log_start_offset()?);
    for last in (first..position).rev() {
        let Some(line) = describe(partition, generation, position, last)? else { continue };
        // A view can be dropped in a function that must not wait.
        if callback::check_outside("View::drop").is_err() {
            return Ok(Some(line));
        }
        partition.sync_below(last + 1)?;
        return Ok(Some(format!("{line}\n{}", neighbours(partition, last)?.join(" "))));
    }
    Ok(None)
}

/// Returns the position of a stamp, if the partition still has the records before it.
pub(super) fn check(partition: &Partition, generation: u64, stamp: &str) -> Result<Option<Offset>> {
    let (stamp, before) = match stamp.split_once('\n') {
        Some((first, second)) => (first, Some(second)),
        None => (stamp, None),
    };
    let mut numbers = stamp.split(' ').map(|number| number.parse::<Offset>().ok());
    let Some(position) = numbers.next().flatten() else { return Ok(None) };
    let Some(last) = numbers.next().flatten() else { return Ok(None) };
    if position > partition.try_high_watermark()?
        || !(partition.try_log_start_offset()?..position).contains(&last)
    {
        return Ok(None);
    }
    let is_valid = match (describe(partition, generation, position, last)?, before) {
        (Some(found), _) => found == stamp,
        (None, Some(before)) => {
            stamp.ends_with(&owner(partition, generation))
                && last < partition.rewritten_to()?
                && neighbours(partition, last)?
                    .iter()
                    .all(|left| before.split(' ').any(|known| known == left))
        }
        (None, None) => false,
    };
    Ok(if is_valid { Some(position) } else { None })
}

/// Returns the offsets and checksums of the records just before `last`.
fn neighbours(partition: &Partition, last: Offset) -> Result<Vec<String>> {
    let partition = partition.clone().isolation_level(IsolationLevel::ReadUncommitted);
    let mut next = (last - NEIGHBOURS).max(partition.try_log_start_offset()?);
    let mut found = Vec::new();
    while next < last {
        let records = partition.read(next, 1)?;
        let before = records.iter().take_while(|record| record.offset() < last);
        found.extend(before.map(|record| format!("{}:{}", record.offset(), checksum(&record))));
        next = records.next_offset().unwrap_or(last);
    }
    Ok(found)
}

fn describe(
    partition: &Partition,
    generation: u64,
    position: Offset,
    last: Offset,
) -> Result<Option<String>> {
    let partition = partition.clone().isolation_level(IsolationLevel::ReadUncommitted);
    let records = partition.read(last, 1)?;
    let Some(record) = records.iter().next().filter(|record| record.offset() == last) else {
        return Ok(None);
    };
    // Each run of an application has another producer, even if it writes the same record at the same time.
    let producer = records.batches().next().map_or(-1, |batch| batch.producer_id());
    Ok(Some(format!("{position} {last} {} {producer}{}", checksum(&record), owner(&partition, generation))))
}

fn checksum(record: &RecordRef<'_>) -> u32 {
    let sum = crc32c::crc32c(&record.timestamp_ms().to_le_bytes());
    [record.key(), record.value()].into_iter().flatten().fold(sum, crc32c::crc32c_append)
}

/// Returns the end of the first line.
fn owner(partition: &Partition, generation: u64) -> String {
    let topic = partition.topic().id().unwrap_or_default();
    let number = partition.number();
    format!(" {FORMAT} {topic} {number} {generation}")
}
