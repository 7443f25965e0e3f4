//! Finds out whether a partition would accept a record, without sending it.

use crate::base::error::{Error, Result};
use crate::base::limits::BATCH_HEADER_BYTES;
use crate::base::types::Compression;
use crate::format::record::BatchBuilder;
use crate::log::BatchSize;
use crate::topic::appender::seal;
use crate::topic::{Record, Topic};

/// Returns the error that sending the record to this partition would return now, with a producer that does not
/// compress.
pub(crate) fn check_storable(topic: &Topic, partition: i32, record: &Record<'_>) -> Result<()> {
    let topic = &topic.inner;
    topic.check_user_topic()?;
    topic.check_record(record)?;
    let log = topic.log(partition)?;
    let key = record.key;
    let value = record.value;
    let headers = record.all_headers();
    let bytes = BatchBuilder::size_bound(key, value, headers);
    log.space().check_fits_queue(
        log.space().stored_bound(BatchSize { bytes: bytes + BATCH_HEADER_BYTES, records: 1 }),
    )?;
    let mut builder = BatchBuilder::new(bytes);
    // 0 stands in for the timestamp.
    builder.push(0, key, value, headers).map_err(Error::from)?;
    // A record of at most half the largest batch is sure to fit. A larger one is sealed with the topic's own
    // compression, if it has any, to learn its stored size.
    if builder.bytes() <= topic.config().largest_batch() / 2 {
        return Ok(());
    }
    log.check_size(&seal(&mut builder, topic.codec(Compression::None, None), &mut Vec::new())?)
}
