//! Committing offsets as part of a transaction.
//!
//! Invariants:
//! - The offsets are written when the transaction is committed, not earlier. So other members wait for its
//!   syncs and not for the work before it.
//! - From the request to commit until the transaction has ended, reading offsets of the group waits. Otherwise a
//!   rebalance, or a task that has dropped its commit, would get the old offset and handle records twice.
//! - A commit is written after those of the group that were queued before it, so none of these moves an offset back.
//! - No call waits for a commit that was requested after it, so a busy group cannot block a reader forever.

use std::collections::HashSet;

use super::commit::{GroupMetadata, InTransaction, NewOffset};
use super::offsets::PendingCommit;
use super::{GroupCell, Groups, Moment};
use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, callback};
use crate::base::types::Offset;
use crate::log::Log;

/// Offsets that are to be committed with a transaction.
pub(crate) struct TxnOffsets {
    member: GroupMetadata,
    offsets: Vec<NewOffset>,
    /// The offsets stand for everything that the consumer has returned, not only for the partitions that they name.
    are_positions: bool,
}

impl TxnOffsets {
    /// Offsets that the program names.
    pub(crate) fn named(member: GroupMetadata, mut offsets: Vec<NewOffset>) -> Self {
        let now = member.groups.moment();
        for new in &mut offsets {
            new.added = Some(now);
        }
        TxnOffsets { member, offsets, are_positions: false }
    }

    /// All positions of a consumer.
    pub(crate) fn positions(member: GroupMetadata, offsets: Vec<NewOffset>) -> Self {
        TxnOffsets { are_positions: true, ..TxnOffsets::named(member, offsets) }
    }

    /// Merges `later` into these offsets and returns `None`. If `later` belongs to another group or another membership,
    /// it is returned instead, because each membership has to be checked with its own offsets.
    pub(crate) fn merge(&mut self, later: TxnOffsets) -> Option<TxnOffsets> {
        if !Arc::ptr_eq(&self.member.cell, &later.member.cell) {
            return Some(later);
        }
        // Within one group, a later offset replaces the earlier one of its partition, even if the memberships differ.
        let replaced: HashSet<_> = later.offsets.iter().map(|new| &new.at).collect();
        self.offsets.retain(|old| !replaced.contains(&old.at));
        if !self.member.by.is_same(&later.member.by) {
            return Some(later);
        }
        self.offsets.extend(later.offsets);
        None
    }

    /// Returns an error if the consumer belongs to another store than these groups.
    pub(crate) fn check_store(&self, groups: &Arc<Groups>) -> Result<()> {
        if Arc::ptr_eq(&self.member.groups, groups) {
            return Ok(());
        }
        let why = "the consumer belongs to another store than the transaction; commit its offsets with the consumer";
        Err(Error::invalid_config("group.id", &self.member.cell.id, why))
    }

    /// Returns an error if the consumer may not commit these offsets in a transaction that began at `began`. It must
    /// own the partitions now. And it must not have lost one with uncommitted records that the transaction may have
    /// processed, because another member processes them too.
    pub(crate) fn check(&self, began: Moment) -> Result<()> {
        let GroupMetadata { groups, cell, by, taken, losses, .. } = &self.member;
        groups.check_now(cell, by, &self.offsets)?;
        // Check each partition that the consumer has lost with uncommitted records, since the transaction began or
        // since the program took the `GroupMetadata`, whichever was first.
        for (at, unfinished) in losses.unfinished_since(began.min(*taken)) {
            let offset = self.offsets.iter().rfind(|new| new.at == at).map(|new| new.offset.offset);
            let is_repeated = match offset {
                // The partition was lost during the transaction, which may have results of records that the next owner
                // reads again. Refuse if the offsets name this partition, or if they stand for everything that the
                // consumer has returned.
                _ if unfinished.at > began => self.are_positions || offset.is_some(),
                // The partition was lost before the transaction began, and the offset does not go beyond the
                // uncommitted records. A program may keep one `GroupMetadata` for all transactions, so refuse only if
                // the group has committed at least this offset in the meantime.
                Some(offset) if offset <= unfinished.end => {
                    let committed =
                        groups.committed(cell, &[(&at.topic, at.partition)])?.pop().transpose()?;
                    committed.flatten().is_some_and(|committed| offset <= committed.offset)
                }
                _ => false,
            };
            if is_repeated {
                return Err(cell.not_owner(&at.topic, at.partition));
            }
        }
        Ok(())
    }

    /// Registers the commit with the group, so that readers of its offsets wait for the outcome. With `is_queued`,
    /// another thread is going to write it.
    pub(crate) fn request(self, is_queued: bool) -> PendingOffsets {
        let number = {
            let written = &mut *self.member.cell.commits.lock();
            let number = written.next_pending;
            written.pending.push(PendingCommit { number, is_queued });
            written.next_pending += 1;
            number
        };
        PendingOffsets { offsets: self, number, is_queued, is_written: false }
    }
}

/// The offsets of a requested commit, for which the readers of their group wait. Dropping them before they are written
/// ends that wait.
pub(crate) struct PendingOffsets {
    offsets: TxnOffsets,
    number: u64,
    is_queued: bool,
    is_written: bool,
}

impl PendingOffsets {
    /// Waits until the group's earlier queued commits are written. A commit that is queued itself need not wait,
    /// because the queue keeps the order.
    pub(crate) fn wait_for_turn(&self) {
        if !self.is_queued {
            self.offsets.member.cell.wait_for_queued();
        }
    }

    /// Writes the offsets. They count when the transaction is committed. Returns whether anything was written. If so,
    /// `PendingOffsets::end` must be called after the transaction has ended.
    pub(crate) fn write(&mut self, txn: &InTransaction<'_>) -> Result<bool> {
        let GroupMetadata { groups, cell, by, .. } = &self.offsets.member;
        self.is_written = groups.append_commit(cell, by, &self.offsets.offsets, Some(txn))?.end.is_some();
        // A queued commit is one that was handed to another thread for writing, and later commits of the group wait for
        // it in `wait_for_queued`. It is written now, so wake them.
        if self.is_queued {
            for commit in &mut cell.commits.lock().pending {
                if commit.number == self.number {
                    commit.is_queued = false;
                }
            }
            cell.decided.notify_all();
        }
        Ok(self.is_written)
    }

    /// Records the outcome of the transaction, and wakes the readers of the group's offsets. `outcome` has the log and
    /// the end of each marker, or the error if the transaction is in doubt.
    pub(crate) fn end(&self, producer_id: i64, outcome: Result<&[(Arc<Log>, Offset)]>) {
        let cell = &self.offsets.member.cell;
        {
            let mut written = cell.commits.lock();
            written.in_doubt_transactions.retain(|(in_doubt_id, _)| *in_doubt_id != producer_id);
            match outcome {
                Ok(markers) => {
                    written.undecided = written.undecided.saturating_sub(1);
                    written.pending.retain(|commit| commit.number != self.number);
                    // The offsets count only from the transaction's marker in the offsets topic on, so later reads must
                    // wait until that marker is committed. It follows the group's last append in the same log.
                    let marker = markers
                        .iter()
                        .find(|(log, end)| written.end_in(log) > 0 && written.end_in(log) < *end);
                    if let Some((log, end)) = marker {
                        written.note(log, *end);
                    }
                }
                Err(error) => written.in_doubt_transactions.push((producer_id, error)),
            }
        }
        cell.decided.notify_all();
        cell.progress.wake_held();
    }
}

impl Drop for PendingOffsets {
    fn drop(&mut self) {
        let GroupMetadata { groups, cell, .. } = &self.offsets.member;
        if !self.is_written && groups.env.check_process().is_ok() {
            cell.commits.lock().pending.retain(|commit| commit.number != self.number);
            cell.decided.notify_all();
        }
    }
}

impl GroupCell {
    /// Waits until the commits that are queued now have written their offsets. A delivery hook does not wait, because
    /// its thread may be needed for that.
    pub(super) fn wait_for_queued(&self) {
        let mut written = self.commits.lock();
        let first_later_number = written.next_pending;
        while written.pending.iter().any(|commit| commit.is_queued && commit.number < first_later_number)
            && !callback::is_inside()
        {
            self.decided.wait(&mut written);
        }
    }

    /// Waits for the end of each transaction that has offsets of the group and whose commit was requested before this
    /// call. Returns an error if a transaction is in doubt, which means that an error has kept it from ending.
    pub(super) fn wait_for_transactions(&self) -> Result<()> {
        let mut written = self.commits.lock();
        let first_later_number = written.next_pending;
        while written.pending.first().is_some_and(|commit| commit.number < first_later_number) {
            if let Some((_, doubt)) = written.in_doubt_transactions.first() {
                return Err(doubt.clone());
            }
            callback::check_outside("reading offsets that a transaction commits")?;
            self.decided.wait(&mut written);
        }
        Ok(())
    }
}
