//! The steps of moving back: compare the ends with the offsets, write the moved offsets, and persist the ends that are
//! unsettled. Only the entries of [`MovingBack`] call them, and put them in order.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::MovingBack;
use super::moves::{MovedOffset, committed_beyond, undecided_beyond};
use super::pending::DueLogs;
use crate::base::error::{ErrorKind, Result, each};
use crate::base::sync::{Arc, Mutex, callback};
use crate::client::group::offsets::{Change, Written, partition_count};
use crate::client::group::replay::{GroupOffsets, StoredOffsets};
use crate::log::{Log, OpenedLog, Purpose, UnsettledEnd};
use crate::topic::TopicInner;

impl MovingBack<'_> {
    /// Makes the comparisons that need neither a wait nor a write, because a delivery hook must not block. Its append
    /// then persists an end only if an offset may be beyond it. The next call outside of a hook does the rest.
    pub(super) fn compare_in_hook(&self) {
        let Ok(Some(topic)) = self.groups.offsets_topic() else { return };
        let due = self.due_in_hook(Some(&topic));
        if self.pending().uncompared.is_empty() {
            return;
        }
        for (partition, log) in topic.opened_logs() {
            // After an error the end stays unsettled.
            if let Ok(replay) = self.groups.replay(&log) {
                self.queue_moves(&replay, partition, due);
            }
        }
    }

    /// Adds the unchecked logs to the uncompared ones, and returns those that a delivery hook may compare. It must not
    /// wait, so the reopened logs are left to the threads that recover them.
    fn due_in_hook(&self, offsets_topic: Option<&TopicInner>) -> DueLogs {
        let (unchecked, opened_count) = self.groups.env.opened.unchecked();
        self.pending().uncompared.add(&unchecked, opened_count, partition_count(offsets_topic));
        DueLogs { first_opened: opened_count, reopened: opened_count - unchecked.len() }
    }

    /// Finds the committed offsets that are beyond the end which their log had when it was opened, and queues them for
    /// being moved back and reported. It covers the first `opened_count` logs that this store has opened. `opened` has
    /// the most recent ones of these, which were not checked yet.
    pub(super) fn compare(&self, topic: Option<&TopicInner>, opened: &[OpenedLog], opened_count: usize) {
        let partitions = partition_count(topic);
        // Each partition of `__consumer_offsets` has its own list of the logs that it still has to be compared with.
        self.pending().uncompared.add(opened, opened_count, partitions);
        let Some(topic) = topic else { return };
        let is_any_reopened = opened.iter().any(|log| log.again);
        if is_any_reopened {
            // A log was reopened, and a commit that was checked against the old one may still be running. Wait for it
            // by taking each group's lock once.
            for cell in &self.groups.known_cells() {
                drop(cell.commits.lock());
            }
        }
        for partition in 0..partitions {
            let replay = topic.log_without_offset_check(partition).and_then(|log| {
                // A commit that was checked against the old log may not be synced yet, and the replay reads only
                // committed records. So wait for it.
                if is_any_reopened && log.high_watermark() < log.log_end() {
                    log.wait_committed(log.log_end(), None)?;
                }
                self.groups.replay(&log)
            });
            match replay {
                Ok(replay) => self.queue_moves(&replay, partition, DueLogs::below(opened_count)),
                // A broker's directory may contain only some of the partitions.
                Err(error) if matches!(error.kind(), ErrorKind::UnknownPartition { .. }) => {
                    self.pending().uncompared.take(partition, DueLogs::below(opened_count));
                }
                // The next call retries, and a reader of these offsets gets the error.
                Err(_) => {}
            }
        }
    }

    /// Compares the offsets in one partition of the offsets topic with the logs that are due and still uncompared.
    fn queue_moves(&self, replay: &Mutex<StoredOffsets>, partition: i32, due: DueLogs) {
        // Both locks stay held, so that another thread finds a log either still in `uncompared`, or its offsets already
        // in `unwritten`.
        let replay = replay.lock();
        let mut pending = self.pending();
        let mut moves = pending.uncompared.take_decided(&replay, partition);
        for log in pending.uncompared.take(partition, due) {
            for end in log.ends_for(partition) {
                // The offsets log may be shorter than at an earlier comparison, if it was restored.
                let compared_to = end.compared_to.map_or(replay.next(), |earlier| earlier.min(replay.next()));
                let end = UnsettledEnd { compared_to: Some(compared_to), ..end };
                moves.extend(committed_beyond(end, &log, &replay));
                pending.uncompared.undecided.extend(undecided_beyond(end, &log, &replay));
            }
        }
        // Of several ends below one offset, the lowest takes effect and is reported.
        moves.sort_by_key(|moved| moved.to);
        let mut reported = BTreeSet::new();
        for moved in moves {
            let MovedOffset { group, topic, partition, .. } = &moved;
            let is_lowest = reported.insert((Arc::clone(group), Arc::clone(topic), *partition));
            if is_lowest {
                self.groups
                    .env
                    .failures
                    .warn(format_args!("recovery of {topic}-{partition}: {}", moved.event()));
                pending.unreported.push(moved.report());
            }
            pending.add_unwritten(Arc::new(moved));
        }
    }

    /// Repeats the comparisons that could not read the offsets of this group, or that have found them undecided.
    /// Otherwise the group could continue beyond an end, or a later comparison would move its next commit back to an
    /// outdated end.
    pub(super) fn repeat_failed_comparisons(&self, group: &str) -> Result<()> {
        if self.pending().uncompared.is_empty() {
            return Ok(());
        }
        // The unchecked logs are left to the threads that have opened them.
        let (unchecked, opened_count) = self.groups.env.opened.unchecked();
        self.compare_for(group, DueLogs::below(opened_count - unchecked.len()))
    }

    /// Like [`Self::repeat_failed_comparisons`]. In a delivery hook it also covers the logs that the hook has opened,
    /// whose check would otherwise come after the commit and move it back.
    pub(super) fn compare_before_commit(&self, group: &str) -> Result<()> {
        if !callback::is_inside() || !self.groups.env.opened.has_unchecked() {
            return self.repeat_failed_comparisons(group);
        }
        self.compare_for(group, self.due_in_hook(self.groups.offsets_topic()?.as_deref()))
    }

    /// Compares logs with the partition of the offsets topic that has this group.
    fn compare_for(&self, group: &str, due: DueLogs) -> Result<()> {
        let Some(log) = self.groups.log_of(group)? else { return Ok(()) };
        self.queue_moves(&*self.groups.replay(&log)?, log.partition(), due);
        Ok(())
    }

    /// Writes the new values of offsets that were moved back, for one group or for all. The moves of a group stay
    /// unwritten while one of them [has an undecided successor](MovedOffset::has_undecided_successor).
    pub(super) fn write_moved(&self, only: Option<&str>) -> Result<()> {
        if let Some(group) = only {
            self.repeat_failed_comparisons(group)?;
            let has_moves = self.pending().unwritten.contains_key(group);
            return if has_moves { self.write_moved_of(group) } else { Ok(()) };
        }
        let groups = Vec::from_iter(self.pending().unwritten.keys().cloned());
        each(groups.iter().map(|group| self.write_moved_of(group)))
    }

    /// Durably writes the new values of one group's offsets that were found beyond the end of their partition. If two
    /// threads do this at once, the second finds nothing left to change.
    fn write_moved_of(&self, group: &str) -> Result<()> {
        let settled = Cell::new(Vec::new());
        let decide = |_: &GroupOffsets, written: &Written, replay: &StoredOffsets| {
            let mut moves = self.pending().unwritten_of(group);
            // A transaction in doubt may outlast the process. Repeating its records is better than skipping others.
            let is_outcome_near = written.undecided > 0 && written.in_doubt_transactions.is_empty();
            if is_outcome_near && moves.iter().any(|moved| moved.has_undecided_successor(replay)) {
                moves.clear();
            }
            // After several recoveries the lowest end counts, and the last record of a partition takes precedence.
            moves.sort_by_key(|moved| Reverse(moved.to));
            let to_change = |moved: &Arc<MovedOffset>| {
                let value = Some(moved.stored(replay)?.clone().moved_back_to(moved.to));
                Some(Change::Offset { topic: Arc::clone(&moved.topic), partition: moved.partition, value })
            };
            let changes = moves.iter().filter_map(to_change).collect();
            settled.set(moves);
            Ok(changes)
        };
        // The ordinary `rewrite` cannot be used, because it writes the moved offsets first.
        self.groups.rewrite_as_written(&*self.groups.cell(group)?, decide)?;
        self.pending().remove_written(group, &settled.into_inner());
        Ok(())
    }

    /// Brings the persisted ends of a log up to date, if it has any. This must precede each new offset of its
    /// partition, which the next open could otherwise move back.
    pub(super) fn update_unsettled_ends(&self, log: &Log) -> Result<()> {
        if !log.unsettled.may_exist() {
            return Ok(());
        }
        let update = || log.unsettled.update(log, || self.unsettled_ends(log.topic(), log.partition()));
        self.groups.env.space.with_reserve(Purpose::Commit, update)
    }

    /// Removes the persisted ends of all logs, if nothing is left to compare or to move.
    pub(super) fn remove_settled_ends(&self) -> Result<()> {
        if self.pending().may_have_offsets_beyond_ends() {
            return Ok(());
        }
        let has_files = self.groups.env.opened.take_files();
        if !has_files {
            return Ok(());
        }
        let logs = self.groups.topics.sorted().into_iter().flat_map(|topic| topic.opened_logs());
        each(logs.map(|(_, log)| self.update_unsettled_ends(&log)))
    }
}
