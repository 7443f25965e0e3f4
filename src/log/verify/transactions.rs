//! Compares the indexes of aborted transactions with the log.

use std::path::Path;

use crate::base::error::Result;
use crate::base::types::Offset;
use crate::disk::{Storage, read_small};
use crate::format::record::{BatchHeader, EndMarker};
use crate::format::segment::name;
use crate::format::segment::{AbortedTxn, Disagreement, txn_index};
use crate::log::producers::state::ProducerState;

/// The transactions in the batches that were read so far.
#[derive(Debug, Default)]
pub(in crate::log) struct Transactions {
    state: ProducerState,
    ended: Ended,
}

/// The aborted transactions of a segment.
#[derive(Debug, Default)]
pub(in crate::log) struct Ended {
    /// The producer and the offset of each abort marker.
    markers: Vec<(i64, Offset)>,
    /// The transactions that the markers have ended, if one of their records was read.
    aborted: Vec<AbortedTxn>,
}

impl Transactions {
    /// Adds a batch whose bytes are valid.
    pub(in crate::log) fn note(&mut self, header: &BatchHeader, batch: &[u8]) {
        let is_marker = header.is_control() && !header.is_legacy();
        let marker = if is_marker { EndMarker::of(header, batch) } else { None };
        if marker.is_some_and(|marker| marker.is_abort) {
            self.ended.markers.push((header.producer_id, header.base_offset));
        }
        self.ended.aborted.extend(self.state.apply_published(header, marker.as_ref()));
    }

    /// Returns the transactions aborted since the previous call.
    pub(in crate::log) fn take_ended(&mut self) -> Ended {
        std::mem::take(&mut self.ended)
    }
}

impl Ended {
    /// Reports the differences between these transactions and the segment's index.
    pub(in crate::log) fn compare(
        &self,
        storage: &dyn Storage,
        dir: &Path,
        base: Offset,
        disagreements: &mut Vec<Disagreement>,
    ) -> Result<()> {
        let path = dir.join(name::txn_index(base));
        let mut report = |at: usize, why: String| disagreements.push((path.clone(), at as u64, why));
        let bytes = match read_small(storage, &path) {
            Err(error) if error.is_corrupt() => {
                report(0, error.to_string());
                return Ok(());
            }
            bytes => bytes?.unwrap_or_default(),
        };
        let valid_prefix = txn_index::sane_prefix(&bytes, base);
        if valid_prefix.len() / txn_index::ENTRY_BYTES != bytes.len() / txn_index::ENTRY_BYTES {
            report(valid_prefix.len(), "its entries are invalid or not in ascending order".to_owned());
        }
        // Compare in both directions. Each entry of the index needs an abort marker in the segment (`markers`). Each
        // aborted transaction of which a record was read (`aborted`) needs an entry.
        let entries: Vec<(i64, Offset)> =
            txn_index::entries(valid_prefix).map(|entry| (entry.producer_id, entry.last_offset)).collect();
        for (entry_index, (id, offset)) in entries.iter().enumerate() {
            if !self.markers.contains(&(*id, *offset)) {
                report(
                    entry_index * txn_index::ENTRY_BYTES,
                    format!("no transaction of producer {id} was aborted at offset {offset}"),
                );
            }
        }
        for txn in &self.aborted {
            let id = txn.producer_id;
            let offset = txn.last_offset;
            if !entries.contains(&(id, offset)) {
                let why = "is missing, so its records would count as committed";
                report(
                    valid_prefix.len(),
                    format!("the transaction of producer {id} aborted at offset {offset} {why}"),
                );
            }
        }
        Ok(())
    }
}
