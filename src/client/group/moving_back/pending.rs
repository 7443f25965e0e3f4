//! The comparisons, writes and reports that are not done yet. Nothing here accesses a file or takes another lock.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use super::moves::{MovedOffset, UndecidedOffset};
use crate::base::sync::Arc;
use crate::client::group::replay::StoredOffsets;
use crate::log::{OpenedLog, PartitionReport};

/// How long the maintenance waits before it repeats a comparison or a write that has failed.
const RETRY: Duration = Duration::from_secs(1);

/// While offsets cannot be read, the pause doubles up to this, because each attempt may read a bad block.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The state of [`MovingBack`](super::MovingBack). An end passes through the fields in their order.
#[derive(Debug)]
pub(in crate::client::group) struct PendingMoves {
    pub(super) uncompared: UncomparedLogs,
    /// Offsets that were beyond the end of their partition, by group. Each stays here until its new value is durable.
    pub(super) unwritten: BTreeMap<Arc<str>, Vec<Arc<MovedOffset>>>,
    /// Offsets that were moved back, for the report of `Store::open` or `Store::recover`.
    pub(super) unreported: Vec<PartitionReport>,
    pub(super) retry_pause: Duration,
}

impl PendingMoves {
    pub(in crate::client::group) fn new() -> Self {
        PendingMoves {
            uncompared: UncomparedLogs::default(),
            unwritten: BTreeMap::new(),
            unreported: Vec::new(),
            retry_pause: RETRY,
        }
    }

    pub(super) fn may_have_offsets_beyond_ends(&self) -> bool {
        !self.unwritten.is_empty() || !self.uncompared.is_empty()
    }

    /// Returns the moves in a partition that are not durable, including those that depend on a transaction.
    pub(super) fn moves_in<'m>(
        &'m self,
        topic: &'m str,
        partition: i32,
    ) -> impl Iterator<Item = &'m MovedOffset> {
        let undecided = self.uncompared.undecided.iter().map(|offset| &offset.if_committed);
        let moves = self.unwritten.values().flatten().map(Arc::as_ref).chain(undecided);
        moves.filter(move |moved| moved.partition == partition && *moved.topic == *topic)
    }

    pub(super) fn unwritten_of(&self, group: &str) -> Vec<Arc<MovedOffset>> {
        self.unwritten.get(group).cloned().unwrap_or_default()
    }

    pub(super) fn add_unwritten(&mut self, moved: Arc<MovedOffset>) {
        self.unwritten.entry(Arc::clone(&moved.group)).or_default().push(moved);
    }

    /// Removes the moves of a group that are durable now.
    pub(super) fn remove_written(&mut self, group: &str, written: &[Arc<MovedOffset>]) {
        let Some(moves) = self.unwritten.get_mut(group) else { return };
        let written: HashSet<_> = written.iter().map(Arc::as_ptr).collect();
        moves.retain(|moved| !written.contains(&Arc::as_ptr(moved)));
        if moves.is_empty() {
            self.unwritten.remove(group);
        }
    }

    /// Doubles the pause after an attempt that could not read the offsets, and resets it after any other.
    pub(super) fn adapt_retry_pause(&mut self) {
        let doubled = (2 * self.retry_pause).min(RETRY_MAX);
        self.retry_pause = if self.uncompared.has_logs() { doubled } else { RETRY };
    }

    pub(super) fn forget(&mut self, topic: &str) {
        self.uncompared.forget(topic);
        self.unreported.retain(|report| report.topic != topic);
    }
}

/// The logs that a comparison covers: those with numbers below these.
#[derive(Clone, Copy, Debug)]
pub(super) struct DueLogs {
    pub(super) first_opened: usize,
    /// A reopened log is due only after a wait for the commits that were checked against the old one.
    pub(super) reopened: usize,
}

impl DueLogs {
    pub(super) fn below(number: usize) -> Self {
        DueLogs { first_opened: number, reopened: number }
    }

    fn covers(self, number: usize, log: &OpenedLog) -> bool {
        let limit = if log.again { self.reopened } else { self.first_opened };
        number < limit
    }
}

/// The opened logs whose ends were not compared with all committed offsets yet.
#[derive(Debug, Default)]
pub(super) struct UncomparedLogs {
    /// How many logs were ever added.
    added: usize,
    /// For each partition of the offsets topic, the logs with their numbers in the order of opening.
    pub(super) logs: BTreeMap<i32, Vec<(usize, OpenedLog)>>,
    pub(super) undecided: Vec<UndecidedOffset>,
}

impl UncomparedLogs {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_logs() && self.undecided.is_empty()
    }

    fn has_logs(&self) -> bool {
        self.logs.values().any(|logs| !logs.is_empty())
    }

    /// Returns the logs that no thread has added, with their numbers. `up_to` is one past the number of the last one.
    pub(super) fn not_added<'o>(
        &self,
        opened: &'o [OpenedLog],
        up_to: usize,
    ) -> impl Iterator<Item = (usize, &'o OpenedLog)> + use<'o> {
        let added = self.added;
        (up_to - opened.len()..).zip(opened).filter(move |(no, _)| *no >= added)
    }

    /// Adds the logs that are [not added](Self::not_added), for each of the `partitions` of the offsets topic.
    pub(super) fn add(&mut self, opened: &[OpenedLog], up_to: usize, partitions: i32) {
        for partition in 0..partitions {
            let new = self.not_added(opened, up_to).map(|(no, log)| (no, log.clone()));
            self.logs.entry(partition).or_default().extend(new);
        }
        self.added = self.added.max(up_to);
    }

    /// Removes and returns the logs that are due, for one partition of the offsets topic.
    pub(super) fn take(&mut self, partition: i32, due: DueLogs) -> Vec<OpenedLog> {
        let logs = self.logs.entry(partition).or_default();
        logs.extract_if(.., |(no, log)| due.covers(*no, log)).map(|(_, log)| log).collect()
    }

    /// Removes the offsets whose transactions `replay` has seen end, and returns the moves of those that are now the
    /// committed offset of their group.
    pub(super) fn take_decided(&mut self, replay: &StoredOffsets, partition: i32) -> Vec<MovedOffset> {
        let is_decided = |offset: &mut UndecidedOffset| {
            offset.if_committed.end.offsets_partition == partition && replay.is_decided(offset.at)
        };
        let is_current = |UndecidedOffset { at, if_committed: moved, .. }: &UndecidedOffset| {
            replay.record_of(&moved.group, &moved.topic, moved.partition) == Some(*at)
        };
        let decided = self.undecided.extract_if(.., is_decided);
        decided.filter(is_current).map(|offset| offset.if_committed).collect()
    }

    /// Forgets the logs of a deleted topic.
    fn forget(&mut self, topic: &str) {
        for logs in self.logs.values_mut() {
            logs.retain(|(_, log)| *log.topic != *topic);
        }
        self.undecided.retain(|offset| *offset.if_committed.topic != *topic);
    }
}
