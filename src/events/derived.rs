//! Functions for views and snapshots, which follow from the events and are stored in topics of their own.

use super::Events;
use crate::{Acks, BatchReceipt, ErrorKind, Offset, Partition, Record, Result};

impl Events {
    /// Returns a checksum of the last record before a position, or `None` if that record was erased. It shows whether
    /// a power cut has taken the record, and another one is there now.
    pub(super) fn sum_before(&self, position: Offset) -> Result<Option<u32>> {
        let last = self.inner.partition.get(position - 1)?.filter(|last| !last.record().is_erased());
        Ok(last.map(|last| {
            let last = last.record();
            let sum = crc32c::crc32c(&last.timestamp_ms().to_le_bytes());
            let sum = crc32c::crc32c_append(sum, last.key().unwrap_or_default());
            crc32c::crc32c_append(sum, last.value().unwrap_or_default())
        }))
    }

    /// Appends one batch to the topic of a view or of snapshots. If it is too large, the limit of the topic is raised.
    pub(super) fn append_derived<'r>(
        &self,
        to: &Partition,
        records: impl Iterator<Item = Record<'r>> + Clone,
        expected_end: Option<Offset>,
        acks: Acks,
    ) -> Result<BatchReceipt> {
        let appended = to.append(records.clone(), expected_end, acks);
        let Err(ErrorKind::RecordTooLarge { bytes, .. }) = appended.as_ref().map_err(|error| error.kind())
        else {
            return appended;
        };
        self.inner.store.accept_batches_of(to.topic().name(), *bytes)?;
        to.append(records, expected_end, acks)
    }
}
