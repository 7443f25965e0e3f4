//! Which records of transactions a look-up returns.
//!
//! A read that a program continues stops before an open transaction, so that it misses nothing. A look-up (by offset,
//! key or header, or of the last records) has no position. It passes over open transactions, so that a program finds
//! what it has committed, whatever others are doing.

use std::ops::Range;

use super::records::{Records, SharedRecord};
use crate::base::config::IsolationLevel;
use crate::base::error::Result;
use crate::base::types::Offset;
use crate::log::Log;
use crate::log::producers::stable_offset::OpenTransactions;
use crate::log::retry::retried;

/// The records of transactions that a look-up returns. All others are always returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visible {
    All,
    /// Those of committed and of open transactions.
    NotAborted,
    /// Those of committed transactions, even beyond the last stable offset.
    Committed,
}

impl Visible {
    pub(crate) fn at(level: IsolationLevel) -> Visible {
        match level {
            IsolationLevel::ReadUncommitted => Visible::All,
            IsolationLevel::ReadCommitted => Visible::Committed,
        }
    }

    /// For a look-up that returns no aborted record at either level.
    pub(crate) fn without_aborted(level: IsolationLevel) -> Visible {
        match level {
            IsolationLevel::ReadUncommitted => Visible::NotAborted,
            IsolationLevel::ReadCommitted => Visible::Committed,
        }
    }

    /// Returns `true` if a record that was read from `log` belongs to the result.
    #[inline]
    pub(in crate::log) fn includes(self, log: &Log, record: &SharedRecord) -> Result<bool> {
        match record.transaction() {
            Some(producer_id) if self != Visible::All => {
                let offset = record.offset();
                self.includes_offsets(log, &log.open_transactions()?, producer_id, offset..offset + 1)
            }
            _ => Ok(true),
        }
    }

    /// Returns a filter for several reads of one look-up. It judges all of them by the transactions that are open now,
    /// so the result has a transaction whole or not at all.
    pub(crate) fn filter(self, log: &Log) -> Result<impl Fn(Records) -> Result<Records>> {
        let open = if self == Visible::All { None } else { Some(log.open_transactions()?) };
        Ok(move |records: Records| {
            let Some(open) = &open else { return Ok(records) };
            records.with_transactions(|producer_id, offsets| {
                self.includes_offsets(log, open, producer_id, offsets)
            })
        })
    }

    /// `open` is taken before the outcome is looked up. So if the transaction is not among them, its outcome is
    /// published already, and the look-up finds it.
    fn includes_offsets(
        self,
        log: &Log,
        open: &OpenTransactions,
        producer_id: i64,
        offsets: Range<Offset>,
    ) -> Result<bool> {
        if open.includes(producer_id, offsets.start) {
            if self == Visible::NotAborted {
                return Ok(true);
            }
            log.check_not_stalled(|_, id| id == producer_id)?;
            return Ok(false);
        }
        let ends = retried(log, || log.transaction_ends(offsets.clone()))?;
        // The outcome of a deleted record may be gone with its segment.
        if offsets.end <= log.log_start() {
            return Ok(false);
        }
        let is_aborted = ends.is_aborted(producer_id, offsets).map_err(|error| log.with_partition(error))?;
        Ok(!is_aborted)
    }
}
