//! The records whose last attempt has failed, and their histories.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::Schedule;
use crate::features::handlers::{commit_pause, truncate};
use crate::features::pool::history::{Blame, RecordId, Verdict, id_of, ids_from};
use crate::features::pool::outcome::{Failure, NextAction};
use crate::features::pool::task::{Item, Task};
use crate::groups::OffsetAndMetadata;
use crate::{Offset, TopicPartition};

/// Only so many failing records have their causes, which limits the memory in an outage.
const CAUSES_MAX: usize = 1_000;

/// The last attempt for a record that is not done.
#[derive(Debug)]
pub(in crate::features::pool) struct FailedAttempt {
    /// The offset in the record's own topic, also if it was sent back.
    pub(in crate::features::pool) offset: Offset,
    /// If a batch has failed, so that the bad record is unknown: the offsets of its records from this queue.
    pub(in crate::features::pool) batch: Option<RangeInclusive<Offset>>,
    pub(in crate::features::pool) attempts: u32,
    /// The time of the first failure.
    pub(in crate::features::pool) since: Duration,
    /// Whether the filter has failed to give the record a key, so that the handler was not called.
    pub(in crate::features::pool) lacks_key: bool,
    /// The text of the error, and the same without data.
    cause: Option<Box<[String; 2]>>,
}

impl FailedAttempt {
    pub(in crate::features::pool) fn cause(&self, may_have_data: bool) -> &str {
        self.cause
            .as_ref()
            .map_or("too many records fail to keep each cause", |cause| &cause[usize::from(!may_have_data)])
    }
}

impl Schedule {
    /// Notes the records of a failed attempt that are tried again. Of a batch that is the first one of each queue.
    pub(in crate::features::pool) fn note_failure(&mut self, task: &Task, failure: &Failure, now: Duration) {
        let failed = match failure.next {
            NextAction::Isolate(index, _) => task.items.get(index..=index).unwrap_or_default(),
            NextAction::Retry(_) | NextAction::Split(_) => &task.items,
            NextAction::Skip | NextAction::DeadLettered | NextAction::Stop(_) => return,
        };
        let is_batch = failed.len() > 1;
        let queues = failed.chunk_by(|a, b| a.queue == b.queue);
        for items in queues.filter(|items| self.partitions.contains_key(&items[0].queue.assignment)) {
            let item = &items[0];
            let offsets = items.iter().map(|item| item.record.offset());
            let ends = offsets.clone().min().zip(offsets.max()).filter(|_| is_batch);
            let earlier = self.failing.remove(&id_of(item));
            let has_cause =
                self.failing.len() < CAUSES_MAX || earlier.as_ref().is_some_and(|it| it.cause.is_some());
            let failed = FailedAttempt {
                offset: item.record.offset(),
                batch: ends.map(|(first, last)| first..=last),
                attempts: item.attempts,
                since: earlier.map_or(now, |earlier| earlier.since),
                lacks_key: self.config.lacks_key(item),
                cause: has_cause
                    .then(|| Box::new([truncate(&failure.text), truncate(&failure.without_data)])),
            };
            self.failing.insert(id_of(item), failed);
            self.has_new_failing = true;
        }
    }

    pub(super) fn end_failures(&mut self, items: &[Item]) {
        if !self.failing.is_empty() {
            for item in items {
                self.has_new_failing |= self.failing.remove(&id_of(item)).is_some();
            }
        }
    }

    pub(in crate::features::pool) fn failing_count(&self) -> usize {
        self.failing.len()
    }

    /// Returns the failing records of a partition, the oldest first.
    pub(in crate::features::pool) fn failing_in(
        &self,
        name: &TopicPartition,
    ) -> impl Iterator<Item = (&RecordId, &FailedAttempt)> + use<'_> {
        let assignment = self.assigned.get(name).into_iter();
        assignment.flat_map(|assignment| self.failing.range(ids_from(*assignment, Offset::MIN)))
    }

    /// Returns the lowest offset that is not done in a partition, with its metadata.
    pub(in crate::features::pool) fn offset_with_note(
        &self,
        name: &TopicPartition,
    ) -> Option<OffsetAndMetadata> {
        self.offsets_with_notes(&[*self.assigned.get(name)?]).pop().map(|(_, offset)| offset)
    }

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
