//! The header of a batch: its fields, and the values derived from them.

use super::checksum::crc32c;
use super::layout as at;
use super::{Compression, Invalid, TimestampType};
use crate::base::limits::BATCH_HEADER_BYTES;

/// The parsed header of a batch: the 61 bytes before its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) base_offset: i64,
    pub(crate) batch_length: i32,
    pub(crate) leader_epoch: i32,
    pub(crate) magic: i8,
    pub(crate) crc: u32,
    pub(crate) attributes: i16,
    pub(crate) last_offset_delta: i32,
    /// The stored value: the timestamp of the first record, or the delete horizon.
    pub(crate) base_timestamp: i64,
    pub(crate) max_timestamp: i64,
    pub(crate) producer_id: i64,
    pub(crate) producer_epoch: i16,
    pub(crate) base_sequence: i32,
    pub(crate) count: i32,
}

impl BatchHeader {
    /// Returns true if this is a message of format 0 or 1. Few fields of its header can be checked, so verify
    /// the checksum before you rely on it. [`unpack`](super::unpack) returns its records and its true base
    /// offset.
    #[inline]
    pub(crate) fn is_legacy(&self) -> bool {
        (0..at::MAGIC_V2).contains(&self.magic)
    }

    #[inline]
    pub(crate) fn size(&self) -> usize {
        at::UNCOUNTED + self.batch_length as usize
    }

    /// Returns the offset of the last record that the batch was written with; compaction may have removed
    /// that record.
    #[inline]
    pub(crate) fn last_offset(&self) -> i64 {
        self.base_offset + i64::from(self.last_offset_delta)
    }

    /// Returns the offset after [`last_offset`](Self::last_offset).
    #[inline]
    pub(crate) fn next_offset(&self) -> i64 {
        self.last_offset() + 1
    }

    /// Returns whether the batch has a record for each of its offsets.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        i64::from(self.count) == i64::from(self.last_offset_delta) + 1
    }

    /// Returns the codec of the records section.
    #[inline]
    pub(crate) fn compression(&self) -> Compression {
        Compression::from_id((self.attributes & at::CODEC_MASK) as u8).unwrap_or_default()
    }

    /// Returns whether the timestamps are creation times or append times.
    #[inline]
    pub(crate) fn timestamp_type(&self) -> TimestampType {
        if self.attributes & at::LOG_APPEND_TIME != 0 {
            TimestampType::LogAppendTime
        } else {
            TimestampType::CreateTime
        }
    }

    /// Returns the timestamp of a record, given its stored delta.
    #[inline]
    pub(crate) fn timestamp(&self, timestamp_delta: i64) -> i64 {
        match self.timestamp_type() {
            TimestampType::CreateTime => self.base_timestamp.wrapping_add(timestamp_delta),
            TimestampType::LogAppendTime => self.max_timestamp,
        }
    }

    /// Returns true if the batch holds control records, such as transaction markers, instead of data.
    #[inline]
    pub(crate) fn is_control(&self) -> bool {
        self.attributes & at::CONTROL != 0
    }

    #[inline]
    pub(crate) fn is_transactional(&self) -> bool {
        self.attributes & at::TRANSACTIONAL != 0
    }

    /// Returns the time after which compaction may remove the batch's tombstones and markers, if it was set.
    #[inline]
    pub(crate) fn delete_horizon(&self) -> Option<i64> {
        (self.attributes & at::DELETE_HORIZON != 0).then_some(self.base_timestamp)
    }

    /// Returns the field that can have the delete horizon, whether or not the header is valid.
    pub(crate) fn unchecked_base_timestamp(header: &[u8; BATCH_HEADER_BYTES]) -> i64 {
        i64::from_be_bytes(at::get(header, at::BASE_TIMESTAMP))
    }

    /// Returns the sequence number of the last record that the batch was written with, or -1 if it has none.
    #[inline]
    pub(crate) fn last_sequence(&self) -> i32 {
        match self.base_sequence {
            -1 => -1,
            base => increment_sequence(base, self.last_offset_delta),
        }
    }

    /// Writes the 61 bytes of the header, with the checksum in `self`, to the start of `into`.
    ///
    /// # Panics
    ///
    /// Panics if `into` is shorter than the header.
    #[inline]
    pub(crate) fn write(&self, into: &mut [u8]) {
        let into = &mut into[..BATCH_HEADER_BYTES];
        at::put(into, at::BASE_OFFSET, self.base_offset.to_be_bytes());
        at::put(into, at::LENGTH, self.batch_length.to_be_bytes());
        at::put(into, at::LEADER_EPOCH, self.leader_epoch.to_be_bytes());
        at::put(into, at::MAGIC, self.magic.to_be_bytes());
        at::put(into, at::CRC, self.crc.to_be_bytes());
        at::put(into, at::ATTRIBUTES, self.attributes.to_be_bytes());
        at::put(into, at::LAST_OFFSET_DELTA, self.last_offset_delta.to_be_bytes());
        at::put(into, at::BASE_TIMESTAMP, self.base_timestamp.to_be_bytes());
        at::put(into, at::MAX_TIMESTAMP, self.max_timestamp.to_be_bytes());
        at::put(into, at::PRODUCER_ID, self.producer_id.to_be_bytes());
        at::put(into, at::PRODUCER_EPOCH, self.producer_epoch.to_be_bytes());
        at::put(into, at::BASE_SEQUENCE, self.base_sequence.to_be_bytes());
        at::put(into, at::COUNT, self.count.to_be_bytes());
    }

    /// Writes the header to the start of `batch`, computes the checksum of the batch, and stores it in `self` and in
    /// `batch`.
    pub(super) fn finish(&mut self, batch: &mut [u8]) {
        self.write(batch);
        self.crc = crc32c(&batch[at::CHECKSUMMED..]);
        at::put(batch, at::CRC, self.crc.to_be_bytes());
    }

    /// Compares the checksum in the header with the computed one.
    #[inline]
    pub(super) fn check_crc(&self, computed: u32) -> Result<(), Invalid> {
        if computed == self.crc { Ok(()) } else { Err(Invalid::Crc { stored: self.crc, computed }) }
    }
}

/// Returns `sequence + by`. Sequence numbers continue at 0 after `i32::MAX`.
#[inline]
pub(crate) fn increment_sequence(sequence: i32, by: i32) -> i32 {
    (sequence.wrapping_add(by)) & i32::MAX
}

/// Returns `sequence - by`. Sequence numbers continue at `i32::MAX` below 0.
#[inline]
pub(crate) fn decrement_sequence(sequence: i32, by: i32) -> i32 {
    (sequence.wrapping_sub(by)) & i32::MAX
}

/// Returns the part of `batch` that belongs to the batch with this `header`.
#[inline]
pub(super) fn whole<'a>(batch: &'a [u8], header: &BatchHeader) -> Result<&'a [u8], Invalid> {
    let need = header.size();
    if need < BATCH_HEADER_BYTES && !header.is_legacy() {
        return Err(Invalid::Length(header.batch_length));
    }
    batch.get(..need).ok_or(Invalid::Short { have: batch.len(), need })
}
