//! Moves committed offsets back that are beyond the end of their partition, because the group would skip the records
//! that are written there next.
//!
//! This happens when a partition loses records that a group has read: in a crash, if its topic uses
//! `PageCache`, or when its files were restored from a copy that is older than the committed offsets.
//!
//! Invariants:
//! - Each partition is compared with the committed offsets when its log is opened, however the store was
//!   closed. The comparison uses the end that was found then, and happens before any other code can append
//!   (`log::opened`).
//! - Each end is compared once, although several threads may start to do it. A second comparison could move back
//!   an offset that was committed for newer records.
//! - An offset beyond that end is set to that end, durably. As long as this cannot be written, for example on
//!   a full disk, reading the group's offsets fails.
//! - If the metadata lists finished records beyond that end, the list is removed in the same way.
//! - An offset of a transaction that is undecided at that time is moved back if the transaction commits.
//! - A move never replaces a commit that was written after the comparison, even one of the same offset. If that commit
//!   is in a transaction, the move waits for the outcome, unless that is in doubt.
//! - If committed offsets cannot be read at that time, they are compared later with the same ends. That happens
//!   before a group reads or commits an offset, and before retention relies on one.
//! - An end is *unsettled* until all of that is done. An append beyond it first persists it (`log::unsettled`), and the
//!   next open continues the work.

mod moves;
mod pending;
mod steps;
#[cfg(test)]
mod tests;

use std::time::Duration;

use super::offsets::partition_count;
use super::replay::GroupOffsets;
use super::{GroupCell, Groups, OFFSETS_TOPIC};
use crate::base::error::Result;
use crate::base::sync::{MutexGuard, callback};
use crate::base::types::Offset;
use crate::log::{Log, OpenedLog, PartitionReport, UnsettledEnd};

pub(super) use pending::PendingMoves;

/// The entries of moving back, one for each occasion. An entry takes all steps that its occasion needs, in their order.
#[derive(Clone, Copy)]
pub(crate) struct MovingBack<'g> {
    groups: &'g Groups,
}

/// The moves of one group that are not durable. Only an entry that has made the necessary comparisons returns this.
pub(super) struct MovesOfGroup<'g> {
    moving_back: MovingBack<'g>,
    group: &'g str,
}

impl Groups {
    pub(crate) fn moving_back(&self) -> MovingBack<'_> {
        MovingBack { groups: self }
    }
}

impl<'g> MovingBack<'g> {
    fn pending(&self) -> MutexGuard<'g, PendingMoves> {
        self.groups.pending_moves.lock()
    }

    // ───────── for the store and its logs

    /// Checks the logs that the open of the store has recovered, and reports which offsets were moved back.
    pub(crate) fn after_store_opened(&self) -> Vec<PartitionReport> {
        self.after_logs_opened();
        std::mem::take(&mut self.pending().unreported)
    }

    /// Compares committed offsets with the ends of the logs that were opened since the last call, and moves those back
    /// that are beyond an end.
    pub(crate) fn after_logs_opened(&self) {
        if self.groups.env.is_read_only() {
            return;
        }
        if callback::is_inside() {
            return self.compare_in_hook();
        }
        let (opened, opened_count) = self.groups.env.opened.unchecked();
        if opened.is_empty() && self.pending().uncompared.is_empty() {
            return;
        }
        // A store that is closing no longer finds its topics. The ends stay unsettled then.
        let Ok(offsets_topic) = self.groups.offsets_topic() else { return };
        self.compare(offsets_topic.as_deref(), &opened, opened_count);
        // If the moved offsets cannot be written, for example on a full disk, the maintenance retries and reports it.
        // Until then, reading the offsets of an affected group fails.
        let _ = self.write_moved(None);
        self.groups.env.opened.mark_checked(opened_count);
        // The maintenance repeats and reports this too.
        let _ = self.remove_settled_ends();
    }

    /// Reports which offsets of a partition were moved back since the last report, also by other threads.
    pub(crate) fn after_recovery(&self, topic: &str, partition: i32) -> Vec<PartitionReport> {
        self.after_logs_opened();
        let matches_partition =
            |report: &mut PartitionReport| (&*report.topic, report.partition) == (topic, partition);
        self.pending().unreported.extract_if(.., matches_partition).collect()
    }

    /// Repeats the comparisons and the writes of moved offsets that have failed. A close and a checkpoint need that,
    /// because copies of the store, read-only stores and brokers do not know the unsettled ends.
    pub(crate) fn settle(&self) -> Result<()> {
        self.after_logs_opened();
        self.write_moved(None)?;
        self.remove_settled_ends()
    }

    /// Returns the ends of a partition that were not compared yet, or whose moves are not durable.
    pub(crate) fn unsettled_ends(&self, topic: &str, partition: i32) -> Result<Vec<UnsettledEnd>> {
        // This comes first, because a log is added to `uncompared` before it counts as checked.
        let (unchecked, opened_count) = self.groups.env.opened.unchecked();
        let offsets_partitions = partition_count(self.groups.offsets_topic()?.as_deref());
        let pending = self.pending();
        let uncompared = &pending.uncompared;
        let is_of_partition = |log: &OpenedLog| log.partition == partition && *log.topic == *topic;
        let mut ends = Vec::new();
        let not_added = uncompared.not_added(&unchecked, opened_count);
        for (_, log) in not_added.filter(|(_, log)| is_of_partition(log)) {
            for offsets_partition in 0..offsets_partitions {
                ends.extend(log.ends_for(offsets_partition));
            }
        }
        for (offsets_partition, logs) in &uncompared.logs {
            let logs = logs.iter().filter(|(_, log)| is_of_partition(log));
            ends.extend(logs.flat_map(|(_, log)| log.ends_for(*offsets_partition)));
        }
        ends.extend(pending.moves_in(topic, partition).map(|moved| moved.end));
        Ok(ends)
    }

    // ───────── for the maintenance of groups

    /// Returns the pause between two calls of [`Self::retry`], or `None` if all ends are settled.
    pub(super) fn retry_pause(&self) -> Option<Duration> {
        let pending = self.pending();
        let has_unsettled_ends = pending.may_have_offsets_beyond_ends() || self.groups.env.opened.has_files();
        has_unsettled_ends.then_some(pending.retry_pause)
    }

    /// Like [`Self::settle`], and sets the pause until the next attempt.
    pub(super) fn retry(&self) -> Result<()> {
        let settled = self.settle();
        self.pending().adapt_retry_pause();
        settled
    }

    /// Drops the comparisons and the reports that are pending for a topic that is deleted.
    pub(super) fn forget_topic(&self, topic: &str) {
        self.groups.env.opened.forget(topic);
        self.pending().forget(topic);
    }

    // ───────── for those that write offsets

    /// Must precede a commit of the group in the partitions of these `logs`. A later comparison, or one in the next
    /// open, would otherwise move that commit back.
    pub(super) fn before_commit<'l>(&self, group: &str, logs: impl Iterator<Item = &'l Log>) -> Result<()> {
        self.compare_before_commit(group)?;
        for log in logs {
            self.update_unsettled_ends(log)?;
        }
        Ok(())
    }

    /// Must precede the offset at which a group begins to read the partition of `log`.
    pub(super) fn before_start(&self, log: &Log) -> Result<()> {
        self.update_unsettled_ends(log)
    }

    /// Must precede a change of the group's records that is computed from its stored offsets.
    pub(super) fn before_rewrite(&self, group: &str) -> Result<()> {
        self.write_moved(Some(group))
    }

    /// Must precede a copy of a group's `offsets`. An inherited end would take the copy for a commit of new records.
    pub(super) fn before_copy(self, group: &'g str, offsets: &GroupOffsets) -> MovesOfGroup<'g> {
        let partitions = offsets.offsets().map(|(topic, partition, _)| (&**topic, partition));
        self.open_partitions(&Vec::from_iter(partitions));
        MovesOfGroup { moving_back: self, group }
    }

    // ───────── for those that read offsets

    /// Opens partitions, which compares their ends with the committed offsets. An error is ignored here, because the
    /// partition's reader gets it too.
    pub(super) fn open_partitions(&self, partitions: &[(&str, i32)]) {
        if self.groups.env.is_read_only() {
            return;
        }
        for (topic, partition) in partitions.iter().filter(|(topic, _)| *topic != OFFSETS_TOPIC) {
            let _ = self.groups.topics.known(topic).and_then(|topic| topic.log(*partition));
        }
    }

    /// Makes all moves of the group durable, so that its stored offsets can be returned as they are.
    pub(super) fn before_read(&self, cell: &GroupCell) -> Result<()> {
        self.write_moved(Some(&cell.id))?;
        while !self.pending().unwritten_of(&cell.id).is_empty() {
            // A move waits for a transaction that has begun to commit meanwhile.
            cell.wait_for_transactions()?;
            self.write_moved(Some(&cell.id))?;
        }
        Ok(())
    }

    /// Returns the moves of a group, for a reader that must neither write nor wait.
    pub(super) fn moves_of(self, group: &'g str) -> Result<MovesOfGroup<'g>> {
        self.repeat_failed_comparisons(group)?;
        Ok(MovesOfGroup { moving_back: self, group })
    }

    /// Limits an offset to the end of its partition in a read-only store, which cannot write the change.
    pub(super) fn at_most_end(&self, topic: &str, partition: i32, offset: Offset) -> Offset {
        if !self.groups.env.is_read_only() {
            return offset;
        }
        let end =
            self.groups.topics.known(topic).and_then(|topic| topic.log(partition)).map(|log| log.log_end());
        end.map_or(offset, |end| offset.min(end))
    }
}

impl MovesOfGroup<'_> {
    /// Returns `false` if [`Self::moved_to`] would return `None` for each partition.
    pub(super) fn may_exist(&self) -> bool {
        self.moving_back.pending().may_have_offsets_beyond_ends()
    }

    /// Returns the new value of an offset that was moved back, if it is not written yet. A move that depends on a
    /// transaction counts too, because that can commit at any moment.
    pub(super) fn moved_to(&self, topic: &str, partition: i32) -> Option<Offset> {
        let pending = self.moving_back.pending();
        let moves = pending.moves_in(topic, partition);
        moves.filter(|moved| *moved.group == *self.group).map(|moved| moved.to).min()
    }
}
