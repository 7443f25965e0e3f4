//! The *saved position* of a database: how far it has read the topic, with the data to check that the topic still has
//! the same records up to there.
//!
//! The first line identifies the last record before the position. A compaction can remove that record. In that case the
//! second line is used, which has the checksums of the records just before it: those that the compaction has left must
//! match. It is written only when the last record is durable, so that no power loss gives its offset to another one.

use crate::base::sync::callback;
use crate::wall::record_sum;
use crate::{IsolationLevel, Offset, Partition, Result};

/// The version of the format in which rows are stored.
const FORMAT: u32 = 1;

/// How many offsets before the position are searched for a record. Markers of transactions are no records.
const SEARCHED: Offset = 64;

/// How many offsets the second line describes.
const NEIGHBOURS: Offset = 4;

/// Returns the text that a database saves when it has read up to `position`, and syncs the records that it describes.
/// Returns `None` if no record is near enough to identify the position.
pub(super) fn prepare(partition: &Partition, position: Offset) -> Result<Option<String>> {
    let Some((last, first_line)) = describe_last_record(partition, position)? else {
        return Ok(None);
    };
    // The second line needs a sync, but a view can be dropped in a callback that must not wait for one.
    let may_sync = callback::check_outside("View::drop").is_ok();
    if !may_sync {
        return Ok(Some(first_line));
    }
    partition.sync_below(last + 1)?;
    let second_line = neighbours(partition, last)?.join(" ");
    Ok(Some(format!("{first_line}\n{second_line}")))
}

/// Finds the last record among the `SEARCHED` offsets before `position`. Returns its offset and the first line.
fn describe_last_record(partition: &Partition, position: Offset) -> Result<Option<(Offset, String)>> {
    let search_start = (position - SEARCHED).max(partition.try_log_start_offset()?);
    for offset in (search_start..position).rev() {
        if let Some(line) = describe(partition, position, offset)? {
            return Ok(Some((offset, line)));
        }
    }
    Ok(None)
}

/// Returns the position in a text of [`prepare`]. Returns `None` if the text is malformed, or if the partition
/// no longer has the same records.
pub(super) fn check(partition: &Partition, saved: &str) -> Result<Option<Offset>> {
    // The first line begins with the position and the offset `last` of the last record before it, and identifies that
    // record. The optional second line has the offsets and checksums of the few records before `last`.
    let (first_line, second_line) = match saved.split_once('\n') {
        Some((first, second)) => (first, Some(second)),
        None => (saved, None),
    };
    let mut numbers = first_line.split(' ').map(|number| number.parse::<Offset>().ok());
    let Some(position) = numbers.next().flatten() else { return Ok(None) };
    let Some(last) = numbers.next().flatten() else { return Ok(None) };
    if position > partition.try_high_watermark()?
        || !(partition.try_log_start_offset()?..position).contains(&last)
    {
        return Ok(None);
    }
    let is_valid = match (describe(partition, position, last)?, second_line) {
        (Some(current_line), _) => current_line == first_line,
        // The record at `last` is gone. The saved position still holds under three conditions: it is for the same
        // topic and partition (`owner`), a compaction has passed `last`, and the second line lists each
        // record that is left just before `last`.
        (None, Some(second_line)) => {
            let is_listed = |record: &String| second_line.split(' ').any(|listed| listed == record);
            first_line.ends_with(&owner(partition))
                && last < partition.rewritten_to()?
                && neighbours(partition, last)?.iter().all(is_listed)
        }
        (None, None) => false,
    };
    Ok(is_valid.then_some(position))
}

/// Returns the offsets and checksums of the records just before `last`.
fn neighbours(partition: &Partition, last: Offset) -> Result<Vec<String>> {
    let partition = partition.clone().isolation_level(IsolationLevel::ReadUncommitted);
    let mut next = (last - NEIGHBOURS).max(partition.try_log_start_offset()?);
    let mut descriptions = Vec::new();
    while next < last {
        // A limit of 1 byte reads as little as possible.
        let records = partition.read(next, 1)?;
        let before = records.iter().take_while(|record| record.offset() < last);
        descriptions.extend(before.map(|record| format!("{}:{}", record.offset(), record_sum(&record))));
        next = records.next_offset().unwrap_or(last);
    }
    Ok(descriptions)
}

/// Returns the line by which a database that has read up to `position` recognizes its last record, at the offset
/// `last`: `<position> <last> <checksum of that record> <its producer id> <owner>`. The owner is the format, the topic
/// id and the partition. Returns `None` if there is no record at `last`.
fn describe(partition: &Partition, position: Offset, last: Offset) -> Result<Option<String>> {
    let partition = partition.clone().isolation_level(IsolationLevel::ReadUncommitted);
    // A limit of 1 byte reads as little as possible.
    let records = partition.read(last, 1)?;
    let Some(record) = records.iter().next().filter(|record| record.offset() == last) else {
        return Ok(None);
    };
    // Each run of an application has another producer, even if it writes the same record at the same time.
    let producer = records.batches().next().map_or(-1, |batch| batch.producer_id());
    Ok(Some(format!("{position} {last} {} {producer}{}", record_sum(&record), owner(&partition))))
}

/// Returns the end of the first line: the format, the topic's id and the partition. In files of 0.1 the last
/// number counts erasures.
fn owner(partition: &Partition) -> String {
    let topic = partition.topic().id().unwrap_or_default();
    let number = partition.number();
    format!(" {FORMAT} {topic} {number} 0")
}
