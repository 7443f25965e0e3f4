//! The content of the mark of a clean stop, which tells what the next open can rely on.
//!
//! Up to version 0.1.6, a close could write the mark beside a transaction that had begun meanwhile. So a store with
//! transactions now gets a mark that ends with a line feed. A broker reads both alike. Earlier versions take the longer
//! one for that of a broker, and check all partitions.

use std::path::Path;

use crate::error::Result;
use crate::log::producers::names::is_for_transactions;
use crate::log::producers::snapshot;
use crate::log::state::CLEAN_MARK;
use crate::log::{OpenHints, VerifyReport};
use crate::segment::name;
use crate::storage::{Storage, read_small};

pub(super) const PLAIN: &[u8] = b"{\"version\":0,\"brokerEpoch\":-1}";
pub(super) const SETTLED: &[u8] = b"{\"version\":0,\"brokerEpoch\":-1}\n";

/// What `verify` says about a partition in which a transaction was left open.
pub(crate) const LEFT_OPEN: &str =
    "the store was closed with an open transaction; open the store for writing, which ends it";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopMark {
    /// The logs were closed in order. Transactions that `__transaction_state` lists as open may be so.
    Plain,
    /// The logs were closed in order, and every transaction has ended whose outcome is known.
    Settled,
    /// A broker has written the mark, or a power cut has taken its content.
    Foreign,
}

impl StopMark {
    /// Returns `None` if the store has no mark.
    pub(super) fn read(storage: &dyn Storage, root: &Path) -> Result<Option<StopMark>> {
        let content = read_small(storage, &root.join(CLEAN_MARK))?;
        Ok(content.map(|content| match content.as_slice() {
            PLAIN => StopMark::Plain,
            SETTLED => StopMark::Settled,
            _ => StopMark::Foreign,
        }))
    }
}

/// Reports the transactions that a close with [`StopMark::Plain`] has left open in the partition in `dir`. A log that
/// is closed with an open transaction syncs the snapshot at its end.
pub(super) fn report_open_transactions(
    storage: &dyn Storage,
    dir: &Path,
    hints: &OpenHints,
    report: &mut VerifyReport,
) -> Result<()> {
    let Some(end) = hints.recovery_point else { return Ok(()) };
    let bytes = match read_small(storage, &dir.join(name::snapshot(end))) {
        // A snapshot is a hint, so damage to it is not reported.
        Err(error) if error.is_corrupt() || error.is_unreadable() => None,
        bytes => bytes?,
    };
    let Some(Ok(state)) = bytes.map(|bytes| snapshot::decode(&bytes, end)) else { return Ok(()) };
    let mut open = state.open_transactions(hints.log_start.unwrap_or(0));
    if open.any(|(_, producer_id)| is_for_transactions(producer_id)) {
        report.damage(dir, 0, LEFT_OPEN);
    }
    Ok(())
}
