//! Connects the histories of failing records with the partitions of the schedule.

use std::time::Duration;

use super::Schedule;
use crate::features::handlers::commit_pause;
use crate::features::pool::history::{Blame, Verdict};
use crate::features::pool::task::Task;
use crate::groups::OffsetAndMetadata;
use crate::{Offset, TopicPartition};

impl Schedule {
    /// Takes over the histories that an earlier pool has left in the metadata of a partition's committed offset.
    pub(in crate::features::pool) fn read_histories(&mut self, name: &TopicPartition, metadata: &str) {
        if let Some(&assignment) = self.assigned.get(name) {
            self.histories.read(assignment, metadata);
        }
    }

    /// Adds a failed attempt to the histories of its records. `failed_index` is the index of the record that has
    /// failed, if that is known.
    pub(in crate::features::pool) fn judge(
        &mut self,
        task: &Task,
        failed_index: Option<usize>,
        blame: Blame,
        now: Duration,
    ) -> Verdict {
        let in_flight: usize = self.partitions.values().map(|progress| progress.in_flight).sum();
        let other_records = in_flight.saturating_sub(task.items.len());
        let verdict = self.histories.fail(task, failed_index, blame, other_records, now);
        // A partition may have been lost during the attempt.
        for assignment in assignments_of(task) {
            if !self.partitions.contains_key(&assignment) {
                self.histories.forget_before(assignment, Offset::MAX);
            }
        }
        verdict
    }

    /// Returns the assignments of a failed task whose histories are to be written now, and counts them as written. A
    /// partition gets such writes as often as commits: at first soon, so that short runs add up even if they are
    /// killed.
    pub(in crate::features::pool) fn take_due_histories(&mut self, task: &Task, now: Duration) -> Vec<u64> {
        let interval = Duration::from_millis(self.config.commit_interval_ms);
        let mut due = Vec::new();
        for assignment in assignments_of(task) {
            let Some(progress) = self.partitions.get_mut(&assignment) else { continue };
            let is_due = progress.history_writes.as_ref().is_none_or(|writes| {
                now.saturating_sub(*writes.end()) >= commit_pause(interval, *writes.start(), *writes.end())
            });
            if is_due && !due.contains(&assignment) && self.histories.has_any_from(assignment, 0) {
                let first = progress.history_writes.as_ref().map_or(now, |writes| *writes.start());
                progress.history_writes = Some(first..=now);
                due.push(assignment);
            }
        }
        due
    }

    /// Returns the lowest offset that is not done in each of these assignments, with its metadata.
    pub(in crate::features::pool) fn offsets_with_notes(
        &self,
        assignments: &[u64],
    ) -> Vec<(TopicPartition, OffsetAndMetadata)> {
        let partitions = assignments.iter().filter_map(|assignment| self.partitions.get(assignment));
        partitions
            .filter_map(|progress| {
                Some((progress.name.clone(), progress.with_note(progress.done()?, &self.histories)))
            })
            .collect()
    }
}

/// An assignment can come several times.
fn assignments_of(task: &Task) -> impl Iterator<Item = u64> {
    task.items
        .chunk_by(|a, b| a.queue.assignment == b.queue.assignment)
        .map(|items| items[0].queue.assignment)
}
