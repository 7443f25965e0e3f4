//! Transactions of a pool: what a handler sends is committed together with the offset of its record.
//!
//! Invariants:
//! - Each record has a transaction of its own, which also commits the next offset of its partition. So the
//!   records of a partition must be handled one after another.
//! - The reader commits offsets only in partitions without a record that is open. Otherwise it could move an
//!   offset back that a transaction has just committed.
//! - After a commit whose outcome is not known the pool stops. A retry could do the work twice.

use crate::sync::Mutex;
use crate::workers::HandlerError;
use crate::{
    Error, ErrorKind, Group, GroupMetadata, Producer, ProducerConfig, RecordRef, Result, Transaction,
};

/// The producer and the membership with which a pool commits.
pub(super) struct ExactlyOnce {
    producer: Producer,
    member: Mutex<Option<GroupMetadata>>,
}

impl ExactlyOnce {
    pub(super) fn new(group: &Group) -> Result<Self> {
        Ok(ExactlyOnce {
            producer: group.store().producer_with(ProducerConfig::default().driven())?,
            member: Mutex::default(),
        })
    }

    /// Sets the current membership of the pool's consumer.
    pub(super) fn set_member(&self, member: GroupMetadata) {
        *self.member.lock() = Some(member);
    }

    /// Runs `work` in a transaction that marks the record as processed.
    pub(super) fn process<E: From<Error>>(
        &self,
        record: RecordRef<'_>,
        work: impl FnOnce(&Transaction) -> Result<(), E>,
    ) -> Result<(), E> {
        let txn = self.producer.begin()?;
        work(&txn)?;
        let member = self.member.lock().clone().ok_or(ErrorKind::NoGroup).map_err(Error::from)?;
        txn.commit_offsets_of(&member, [(record.topic(), record.partition(), record.offset() + 1)])?;
        Ok(txn.commit()?)
    }
}

/// The reason why an attempt in a transaction has failed.
pub(super) enum FailureKind {
    /// Another member has the partition. Its next owner handles the record.
    Lost,
    /// It is not known whether the record is processed.
    InDoubt,
    /// There was no space for the transaction. This is no fault of the record, so it is not given up.
    Full,
    /// The handler failed.
    Failed,
}

pub(super) fn classify(error: &HandlerError) -> FailureKind {
    let cause = error.cause::<Error>();
    match cause.map(Error::kind) {
        Some(ErrorKind::RemovedFromGroup { .. } | ErrorKind::NotOwner { .. }) => FailureKind::Lost,
        Some(ErrorKind::TransactionInDoubt { .. }) => FailureKind::InDoubt,
        _ if cause.is_some_and(Error::is_full) => FailureKind::Full,
        _ => FailureKind::Failed,
    }
}
