//! The position that a database stores, with what is needed to check it against the topic.

use crate::{IsolationLevel, Offset, Partition, Result};

/// Changes with the form in which rows are stored.
const FORMAT: u32 = 1;

/// How many offsets before the position are searched for a record. Markers of transactions are no records.
const SEARCHED: Offset = 64;

/// Describes the first part of a partition: `<position> <offset of the last record> <its checksum> <owner>`. Returns
/// `None` if no record is near the position.
pub(super) fn write(partition: &Partition, generation: u64, position: Offset) -> Result<Option<String>> {
    let first = (position - SEARCHED).max(partition.try_log_start_offset()?);
    (first..position)
        .rev()
        .find_map(|last| describe(partition, generation, position, last).transpose())
        .transpose()
}

/// Returns the position of a stamp, if the partition still has the records before it.
pub(super) fn check(partition: &Partition, generation: u64, stamp: &str) -> Result<Option<Offset>> {
    let mut numbers = stamp.split(' ').map(|number| number.parse::<Offset>().ok());
    let (Some(Some(position)), Some(Some(last))) = (numbers.next(), numbers.next()) else { return Ok(None) };
    if position > partition.try_high_watermark()?
        || !(partition.try_log_start_offset()?..position).contains(&last)
    {
        return Ok(None);
    }
    Ok(describe(partition, generation, position, last)?.filter(|found| found == stamp).map(|_| position))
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
    let sum = crc32c::crc32c(&record.timestamp_ms().to_le_bytes());
    let sum = [record.key(), record.value()].into_iter().flatten().fold(sum, crc32c::crc32c_append);
    let (topic, number) = (partition.topic().id().unwrap_or_default(), partition.number());
    Ok(Some(format!("{position} {last} {sum} {producer} {FORMAT} {topic} {number} {generation}")))
}
