//! The partitions that a consumer has lost, and which transactions that makes invalid.
//!
//! A partition can come back to a member, which then reads it from the committed offset again. So it is not enough that
//! the member owns the partition when a transaction is committed: it must have owned it since it read the records.
//!
//! Invariants:
//! - A loss is recorded before the partition is given back. A commit sees either the loss, or the member as its only
//!   owner.
//! - A loss belongs to the consumer, and outlives its membership.

use std::collections::HashMap;

use super::{GroupCell, Groups};
use crate::base::sync::{Mutex, Ordering};
use crate::base::types::{Offset, TopicPartition};

/// Orders losses, the beginnings of transactions, and the offsets that are added to them, within one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

/// Records that a consumer had returned and not committed when it lost their partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unfinished {
    /// The moment before the listener was called, which may end one transaction and begin the next.
    pub(super) at: Moment,
    /// The offset after the records.
    pub(super) end: Offset,
}

#[derive(Debug)]
struct Loss {
    at: Moment,
    /// The unfinished records of this loss, or else of an earlier one.
    unfinished: Option<Unfinished>,
}

/// The last loss of each partition of one consumer.
#[derive(Debug, Default)]
pub(crate) struct Losses(Mutex<HashMap<TopicPartition, Loss>>);

/// A partition that a consumer is losing.
pub(crate) struct LostPartition {
    pub(crate) at: TopicPartition,
    /// The offsets that `poll` has returned end here. `None` if it has returned none.
    pub(crate) returned_to: Option<Offset>,
    /// Where reading began, if the group had no committed offset.
    pub(crate) began_at: Option<Offset>,
}

impl Losses {
    /// Returns `true` if the partition was lost after this moment.
    pub(super) fn is_lost_since(&self, at: &TopicPartition, since: Moment) -> bool {
        self.0.lock().get(at).is_some_and(|loss| loss.at > since)
    }

    /// Returns the partitions that were lost with unfinished records after this moment.
    pub(super) fn unfinished_since(&self, since: Moment) -> Vec<(TopicPartition, Unfinished)> {
        let all = self.0.lock();
        let unfinished = all.iter().filter_map(|(at, loss)| Some((at, loss.unfinished?)));
        unfinished.filter(|(_, one)| one.at > since).map(|(at, one)| (at.clone(), one)).collect()
    }
}

impl Groups {
    /// Reads the logical clock without advancing it. Each later [`Groups::next_moment`] returns a greater value.
    pub(crate) fn moment(&self) -> Moment {
        Moment(self.moments.load(Ordering::SeqCst))
    }

    /// Returns a moment that is after all earlier ones.
    pub(crate) fn next_moment(&self) -> Moment {
        Moment(self.moments.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Records in `losses` that a consumer has stopped reading the partitions in `lost`, so that the commit of a
    /// transaction can check whether the consumer still owned what it had read. Also removes the entries of deleted
    /// topics.
    ///
    /// A `Moment` is a value of the store's logical clock. `before_listener` is the moment before the consumer's
    /// rebalance listener was called.
    pub(crate) fn note_losses(
        &self,
        cell: &GroupCell,
        losses: &Losses,
        lost: Vec<LostPartition>,
        before_listener: Moment,
    ) {
        let with_returned_records = lost.iter().filter(|one| one.returned_to.is_some());
        let with_returned_records: Vec<_> =
            with_returned_records.map(|one| (&*one.at.topic, one.at.partition)).collect();
        // If an offset cannot be read, the records count as not committed.
        let committed = if with_returned_records.is_empty() {
            None
        } else {
            self.committed(cell, &with_returned_records).ok()
        };
        let mut committed = committed.into_iter().flatten();
        let mut deleted: Vec<TopicPartition> = losses.0.lock().keys().cloned().collect();
        deleted.retain(|partition| !self.topics.contains(&partition.topic));
        let now = self.next_moment();
        let mut loss_by_partition = losses.0.lock();
        for partition in &deleted {
            loss_by_partition.remove(partition);
        }
        // `committed` has one element for each partition with `returned_to`, in the same order.
        for LostPartition { at, returned_to, began_at } in lost {
            // If this loss has no unfinished records, those of an earlier loss are kept.
            let mut unfinished = loss_by_partition.get(&at).and_then(|earlier| earlier.unfinished);
            if let Some(end) = returned_to {
                // The group has finished the records below its committed offset. Without a committed offset, it has
                // finished those below the offset where reading began.
                let finished_to = match committed.next() {
                    Some(Ok(Some(committed))) => Some(committed.offset),
                    Some(Ok(None)) => began_at,
                    Some(Err(_)) | None => None,
                };
                if finished_to.is_none_or(|finished_to| finished_to < end) {
                    unfinished = Some(Unfinished { at: before_listener, end });
                }
            }
            loss_by_partition.insert(at, Loss { at: now, unfinished });
        }
    }
}
