//! The header of a batch that was read.

use std::fmt;

#[cfg(doc)]
use super::Records;
use super::{BatchSlice, RecordRef};
use crate::base::types::Offset;
use crate::format::record::{ControlType, RecordIter, TimestampType};

/// One batch of a [`Records`], as it is stored.
#[derive(Clone, Copy)]
pub struct BatchRef<'a>(pub(super) &'a BatchSlice);

impl<'a> BatchRef<'a> {
    /// Returns the first offset that the batch had when it was written.
    pub fn base_offset(&self) -> Offset {
        self.0.header.base_offset
    }

    /// Returns the last offset that the batch had when it was written.
    pub fn last_offset(&self) -> Offset {
        self.0.header.last_offset()
    }

    /// Returns where the batch lies in its segment.
    pub(crate) fn position(&self) -> u32 {
        self.0.position
    }

    /// Returns the checksum of the batch.
    pub(crate) fn crc(&self) -> u32 {
        self.0.header.crc
    }

    /// Returns the size of the whole batch in its segment.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.0.header.size()
    }

    /// Returns the size of all records of the batch after decompression.
    pub(crate) fn unpacked_bytes(&self) -> usize {
        self.0.section_len as usize
    }

    pub(crate) fn record_count(&self) -> usize {
        self.0.len as usize
    }

    /// Like [`BatchRef::records`], with the size of each record after decompression.
    pub(crate) fn records_with_sizes(&self) -> impl Iterator<Item = (RecordRef<'a>, usize)> + use<'a> {
        let mut batch = self.0.iter();
        std::iter::from_fn(move || {
            let bytes_before = batch.records.rest().len();
            let record = batch.next()?;
            Some((record, bytes_before - batch.records.rest().len()))
        })
    }

    /// Returns the producer's id, or -1 if there is none.
    pub fn producer_id(&self) -> i64 {
        self.0.header.producer_id
    }

    pub(crate) fn producer_epoch(&self) -> i16 {
        self.0.header.producer_epoch
    }

    /// Returns true if the batch belongs to a transaction.
    pub fn is_transactional(&self) -> bool {
        self.0.header.is_transactional()
    }

    /// Returns true if this is a control batch, such as a transaction marker, which readers never see.
    pub fn is_control(&self) -> bool {
        self.0.header.is_control()
    }

    /// Returns the type of a control batch, or `None` if the batch contains data.
    pub fn control_type(&self) -> Option<ControlType> {
        if !self.0.header.is_control() {
            return None;
        }
        let key = RecordIter::new(self.0.section_from(0)).next().and_then(|record| record.key);
        Some(ControlType::parse(key.unwrap_or_default()).unwrap_or(ControlType::Other(-1)))
    }

    /// Returns whether the timestamps are creation times or append times.
    pub fn timestamp_type(&self) -> TimestampType {
        self.0.header.timestamp_type()
    }

    /// Returns the records from the offset where the read started, including those of a control batch.
    pub fn records(&self) -> impl Iterator<Item = RecordRef<'a>> + use<'a> {
        self.0.iter()
    }
}

impl fmt::Debug for BatchRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchRef")
            .field("base_offset", &self.base_offset())
            .field("last_offset", &self.last_offset())
            .field("producer_id", &self.producer_id())
            .field("control_type", &self.control_type())
            .finish()
    }
}
