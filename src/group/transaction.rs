//! Committing offsets as part of a transaction.
//!
//! Invariants:
//! - The offsets are written when the transaction is committed, not earlier. So other members wait for its
//!   syncs and not for the work before it.
//! - From then until the transaction has ended, reading offsets of the group waits. Otherwise a rebalance
//!   would hand out the old offset, and records would be handled twice.

use std::fmt;

use super::offsets::{Committer, append, encode, writing};
use super::{GroupCell, Groups, MemberHandle, OffsetAndMetadata};
use crate::error::{ErrorKind, Result};
use crate::log::{Identity, Log};
use crate::sync::{Arc, callback};
use crate::types::Offset;

/// The membership of a consumer in its group, for
/// [`Transaction::commit_offsets_of`](crate::Transaction::commit_offsets_of). It can be sent to other
/// threads, and is cheap to clone. [`Consumer::group_metadata`](crate::Consumer::group_metadata) returns it.
///
/// It is valid until the consumer leaves the group or is removed from it.
#[derive(Clone)]
pub struct GroupMetadata {
    pub(crate) groups: Arc<Groups>,
    pub(crate) cell: Arc<GroupCell>,
    /// `None` if the partitions were assigned by the program.
    pub(crate) handle: Option<MemberHandle>,
}

impl GroupMetadata {
    /// Returns the name of the group.
    pub fn group_id(&self) -> &str {
        &self.cell.id
    }

    /// Commits offsets outside of a transaction. They survive the end of the process, and are not synced yet.
    pub(crate) fn commit_async(&self, offsets: &[(&str, i32, OffsetAndMetadata)]) -> Result<()> {
        self.groups.commit(&self.cell, self.by(), offsets, false)
    }

    fn by(&self) -> Committer<'_> {
        self.handle.as_ref().map_or(Committer::Outside, Committer::Member)
    }
}

impl fmt::Debug for GroupMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupMetadata").field("group", &self.cell.id).field("handle", &self.handle).finish()
    }
}

/// Offsets that are to be committed with a transaction.
pub(crate) struct TxnOffsets {
    member: GroupMetadata,
    offsets: Vec<(Arc<str>, i32, OffsetAndMetadata)>,
}

/// The transaction of which offsets become a part.
pub(crate) struct InTransaction<'t> {
    pub(crate) identity: &'t Identity,
    /// Adds a log to the transaction.
    pub(crate) enlist: &'t dyn Fn(&Arc<Log>) -> Result<()>,
}

impl TxnOffsets {
    pub(crate) fn new(member: GroupMetadata, offsets: Vec<(Arc<str>, i32, OffsetAndMetadata)>) -> Self {
        TxnOffsets { member, offsets }
    }

    pub(crate) fn cell(&self) -> &GroupCell {
        &self.member.cell
    }

    /// Takes over later offsets of the same group. Returns them if they belong to another group.
    pub(crate) fn merge(&mut self, later: TxnOffsets) -> Option<TxnOffsets> {
        if !Arc::ptr_eq(&self.member.cell, &later.member.cell) {
            return Some(later);
        }
        let is_later = |(topic, partition, _): &(Arc<str>, i32, OffsetAndMetadata)| {
            later.offsets.iter().any(|(other, number, _)| (other, number) == (topic, partition))
        };
        self.offsets.retain(|offset| !is_later(offset));
        self.offsets.extend(later.offsets);
        self.member = later.member;
        None
    }

    /// Returns an error if the consumer belongs to another store than these groups.
    pub(crate) fn check_store(&self, groups: &Arc<Groups>) -> Result<()> {
        if Arc::ptr_eq(&self.member.groups, groups) {
            return Ok(());
        }
        let why = "the consumer belongs to another store than the transaction; commit its offsets with the consumer";
        Err(ErrorKind::InvalidConfig { name: "group.id", value: self.member.cell.id.to_string(), why }.into())
    }

    /// Returns an error if the consumer may not commit these offsets now.
    pub(crate) fn check(&self) -> Result<()> {
        let partitions: Vec<_> =
            self.offsets.iter().map(|(topic, partition, _)| (&**topic, *partition)).collect();
        self.member.groups.check_now(&self.member.cell, self.member.by(), &partitions)
    }

    /// Writes the offsets. They count when the transaction is committed. [`GroupCell::end_transaction`] must
    /// be called when it has ended.
    pub(crate) fn write(&self, txn: &InTransaction<'_>) -> Result<()> {
        let (groups, cell) = (&self.member.groups, self.cell());
        groups.check_writable()?;
        let offsets: Vec<(&str, i32, OffsetAndMetadata)> = self
            .offsets
            .iter()
            .map(|(topic, partition, offset)| (&**topic, *partition, offset.clone()))
            .collect();
        loop {
            let now_ms = groups.env.clock.now_ms();
            let checked = groups.check_offsets(cell, &offsets, now_ms);
            checked.refused?;
            let log = groups.log_to_write(cell)?;
            (txn.enlist)(&log)?;
            let next = log.producers.next_sequence(txn.identity.id, txn.identity.epoch)?;
            let mut batches = encode(&cell.id, &checked.changes, now_ms, Some((txn.identity, next)))?;
            let (time, mut wakeups) = (groups.time(), super::Wakeups::default());
            let written = writing(cell, &log, |written| {
                if !checked.places.iter().all(|place| groups.is_there(place)) {
                    // A partition was opened again, or its topic was deleted.
                    return Ok(false);
                }
                groups.check_committer(cell, self.member.by(), &checked.accepted, time, &mut wakeups)?;
                append(&log, &mut batches, written)?;
                written.undecided += 1;
                Ok(true)
            });
            wakeups.notify();
            if written? {
                return Ok(());
            }
        }
    }
}

impl Groups {
    fn check_now(&self, cell: &GroupCell, by: Committer<'_>, partitions: &[(&str, i32)]) -> Result<()> {
        self.check_writable()?;
        let mut wakeups = super::Wakeups::default();
        let checked = self.check_committer(cell, by, partitions, self.time(), &mut wakeups);
        wakeups.notify();
        checked
    }
}

impl GroupCell {
    /// Called when a transaction with offsets of the group has ended, with its markers, or when its outcome
    /// is not known.
    pub(crate) fn end_transaction(&self, outcome: Result<&[(Arc<Log>, Offset)]>) {
        {
            let mut written = self.commits.lock();
            match outcome {
                Ok(markers) => {
                    written.undecided = written.undecided.saturating_sub(1);
                    written.doubt = None;
                    // The offsets count from the marker on, so whoever reads them must see it.
                    let marker = markers
                        .iter()
                        .find(|(log, end)| written.end_in(log) > 0 && written.end_in(log) < *end);
                    if let Some((log, end)) = marker {
                        written.note(log, *end);
                    }
                }
                Err(error) => written.doubt = Some(error),
            }
        }
        self.decided.notify_all();
    }

    /// Waits until no transaction with offsets of the group is being committed.
    pub(super) fn wait_for_transactions(&self) -> Result<()> {
        let mut written = self.commits.lock();
        while written.undecided > 0 {
            if let Some(doubt) = &written.doubt {
                return Err(doubt.clone());
            }
            callback::check_outside("reading offsets that a transaction commits")?;
            self.decided.wait(&mut written);
        }
        Ok(())
    }
}
