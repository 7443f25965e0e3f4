//! Keeps track of transactions while a pass reads their batches (Kafka's `CleanedTransactionMetadata`).
//! Data of aborted transactions is removed at once, and a marker when nothing of its transaction is left.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use crate::base::types::Offset;
use crate::format::record::{BatchHeader, ControlType};
use crate::format::segment::AbortedTxn;

/// The transactions at the current offset. Batches are read from low offsets to high ones.
#[derive(Debug, Default)]
pub(super) struct TransactionTracker {
    /// Aborted transactions that begin after the current offset, by their first offset.
    ahead: BTreeMap<(Offset, i64), AbortedTxn>,
    /// Aborted transactions that span the current offset, by producer id, and whether one of their batches was seen.
    aborted: HashMap<i64, (AbortedTxn, bool)>,
    /// Producers with batches of a transaction that was not aborted and whose marker was not read yet.
    committed: HashSet<i64>,
    /// Aborted transactions whose markers remain.
    kept: Vec<AbortedTxn>,
    /// `Some` if the pass begins in the middle of the log: the producers of which a marker was read. The first marker
    /// of a producer may belong to a batch before the start of the pass, so it is kept.
    ended: Option<HashSet<i64>>,
}

impl TransactionTracker {
    pub(super) fn new(aborted: &[AbortedTxn]) -> TransactionTracker {
        let ahead = aborted.iter().map(|txn| ((txn.first_offset, txn.producer_id), *txn)).collect();
        TransactionTracker { ahead, ..TransactionTracker::default() }
    }

    /// For a pass that reads only these offsets in the middle of the log.
    pub(super) fn continuing(aborted: &[AbortedTxn], offsets: Range<Offset>) -> TransactionTracker {
        let overlaps = |txn: &&AbortedTxn| txn.first_offset < offsets.end && txn.last_offset >= offsets.start;
        let overlapping: Vec<AbortedTxn> = aborted.iter().filter(overlaps).copied().collect();
        TransactionTracker { ended: Some(HashSet::new()), ..TransactionTracker::new(&overlapping) }
    }

    /// Returns true if a batch is no longer needed: it is data of an aborted transaction, or the marker of a
    /// transaction without remaining data. `marker` is the type of a control batch. Must be called for each batch, in
    /// order.
    pub(super) fn is_obsolete(&mut self, header: &BatchHeader, marker: Option<ControlType>) -> bool {
        self.advance_to(header);
        if !header.is_control() {
            return self.is_aborted_data(header);
        }
        // If the pass began in the middle of the log, the data of a producer's first marker in the pass may lie before
        // the start of the pass. So that marker stays.
        let may_have_unseen_data = match &mut self.ended {
            Some(producers_with_marker) if marker.is_some() => {
                producers_with_marker.insert(header.producer_id)
            }
            _ => false,
        };
        match marker {
            // The control batch is empty, because an earlier compaction has removed its marker.
            None => {
                self.committed.remove(&header.producer_id);
                true
            }
            Some(ControlType::Abort) => {
                debug_assert!(
                    !self.committed.contains(&header.producer_id),
                    "the pass was not given the abort at offset {}, and has taken its records for committed",
                    header.base_offset
                );
                match self.aborted.remove(&header.producer_id) {
                    Some((txn, has_data)) if has_data || may_have_unseen_data => {
                        // The marker stays, so its transaction must stay in the transaction index, which is written
                        // from `kept`.
                        self.kept.push(txn);
                        false
                    }
                    _ => true,
                }
            }
            Some(ControlType::Commit) => {
                let has_data = self.committed.remove(&header.producer_id);
                !has_data && !may_have_unseen_data
            }
            Some(ControlType::Other(_)) => false,
        }
    }

    /// Returns true for data of an aborted transaction. Records that the batch's transaction has data in the log.
    fn is_aborted_data(&mut self, header: &BatchHeader) -> bool {
        if !header.is_transactional() {
            return false;
        }
        match self.aborted.get_mut(&header.producer_id) {
            Some((_, has_data)) => {
                *has_data = true;
                true
            }
            None => {
                self.committed.insert(header.producer_id);
                false
            }
        }
    }

    /// Updates `aborted`, which has the aborted transactions that span the current batch, by producer id. It removes
    /// that of the batch's producer if it has ended, and moves in those from `ahead` that have begun. The end of a
    /// transaction is recognized by its offset here, and not only by reading its marker, because a pass can begin after
    /// the marker.
    fn advance_to(&mut self, header: &BatchHeader) {
        let has_ended = |txn: &AbortedTxn| txn.last_offset < header.base_offset;
        if self.aborted.get(&header.producer_id).is_some_and(|(txn, _)| has_ended(txn)) {
            self.aborted.remove(&header.producer_id);
        }
        while self.ahead.first_key_value().is_some_and(|((first, _), _)| *first <= header.last_offset())
            && let Some((_, txn)) = self.ahead.pop_first()
        {
            if !has_ended(&txn) {
                let has_data = false;
                self.aborted.entry(txn.producer_id).or_insert((txn, has_data));
            }
        }
    }

    /// Returns the entries of the transaction index for the batches since the last call.
    pub(super) fn take_kept(&mut self) -> Vec<AbortedTxn> {
        std::mem::take(&mut self.kept)
    }
}
