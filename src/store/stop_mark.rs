//! The content of the mark of a clean stop, which tells what the next open can rely on.
//!
//! Up to version 0.1.6, a close could write the mark although a transaction had begun concurrently. So a store with
//! transactions now gets a mark that ends with a line feed, which vouches that all have ended. A broker reads both
//! alike.
//!
//! If the line feed is missing, `Store::open` completes or aborts the transactions that `__transaction_state` lists as
//! open.

use std::path::Path;

use crate::base::error::{Result, as_hint};
use crate::disk::{Storage, read_small, write_new};
use crate::format::segment::name;
use crate::log::producers::names::is_for_transactions;
use crate::log::producers::snapshot;
use crate::log::store_status::CLEAN_MARK;
use crate::log::{OpenHints, VerifyReport};

pub(super) const PLAIN: &[u8] = b"{\"version\":0,\"brokerEpoch\":-1}";
pub(super) const TRANSACTIONS_ENDED: &[u8] = b"{\"version\":0,\"brokerEpoch\":-1}\n";

/// What `verify` says about a partition in which a transaction was left open.
pub(crate) const LEFT_OPEN: &str =
    "the store was closed with an open transaction; open the store for writing, which ends it";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopMark {
    /// The logs were closed cleanly, but transactions that `__transaction_state` lists as open may still be open.
    Plain,
    /// The logs were closed cleanly, and every transaction whose outcome is known has ended.
    TransactionsEnded,
    /// A broker has written the mark, or a power loss or [`request_recovery`] has emptied it.
    Foreign,
}

impl StopMark {
    /// Returns `None` if the store has no mark.
    pub(super) fn read(storage: &dyn Storage, root: &Path) -> Result<Option<StopMark>> {
        let content = read_small(storage, &root.join(CLEAN_MARK))?;
        Ok(content.map(|content| match content.as_slice() {
            PLAIN => StopMark::Plain,
            TRANSACTIONS_ENDED => StopMark::TransactionsEnded,
            _ => StopMark::Foreign,
        }))
    }
}

/// Empties the mark of a store that was closed cleanly. It then still vouches for the ends of the logs, but the next
/// open searches all partitions for open transactions, and ends them.
pub(crate) fn request_recovery(storage: &dyn Storage, root: &Path) -> Result<()> {
    write_new(storage, &root.join(CLEAN_MARK), &[])
}

/// Reports it if the partition in `dir` was closed with an open transaction. That is possible if the mark of the clean
/// stop is `StopMark::Plain`, which does not vouch that all transactions have ended. The open transactions are read
/// from the producer snapshot at the log end, which a log syncs if it is closed with one.
pub(super) fn report_open_transactions(
    storage: &dyn Storage,
    dir: &Path,
    hints: &OpenHints,
    report: &mut VerifyReport,
) -> Result<()> {
    let Some(log_end) = hints.recovery_point else { return Ok(()) };
    let bytes = as_hint(read_small(storage, &dir.join(name::snapshot(log_end))))?.flatten();
    let Some(Ok(producer_state)) = bytes.map(|bytes| snapshot::decode(&bytes, log_end)) else {
        return Ok(());
    };
    let mut open_transactions = producer_state.open_transactions(hints.log_start.unwrap_or(0));
    // Only the transactions of this crate count, not those that a broker has left.
    if open_transactions.any(|(_, producer_id)| is_for_transactions(producer_id)) {
        // The finding is about the whole directory, so its byte position is 0.
        report.damage(dir, 0, LEFT_OPEN);
    }
    Ok(())
}
