//! Decides which record a thread takes next and tracks how far each partition is done. It uses no threads, no
//! clock and no log.
//!
//! Each queue has records that must be handled one after another: those of a partition, or those of
//! a key.
//!
//! Invariants:
//! - At most one record of a queue is being handled. The next one follows when it is done, and waits while
//!   it is retried.
//! - `done` of a partition is the lowest offset that is not done, even if later records are done.
//! - A partition that was revoked hands out no more records. Its records that are still being handled no
//!   longer count once the partition is forgotten.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use super::config::OrderBy;
use crate::{Offset, SharedRecord, TopicPartition};

/// Identifies a queue by the assignment of a partition and the hash of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct QueueId {
    assignment: u64,
    key: u64,
}

#[derive(Debug, Default)]
struct RecordQueue {
    records: VecDeque<SharedRecord>,
    /// Failed attempts of the first record.
    failures: u32,
}

/// A record that a thread is handling.
#[derive(Debug)]
pub(super) struct Task {
    queue: QueueId,
    pub(super) record: SharedRecord,
    /// Earlier failed attempts.
    pub(super) failures: u32,
}

/// Which records of a partition are done.
#[derive(Debug)]
struct PartitionState {
    name: TopicPartition,
    /// The records that were added, beginning with the first one that is not done. The flag says whether a record is
    /// done.
    added: VecDeque<(Offset, bool)>,
    /// The offset where reading continues after the added records, or where it begins.
    position: Option<Offset>,
    committed: Option<Offset>,
    /// Records that were added and are not done.
    open: usize,
    in_flight: usize,
    paused: bool,
    leaving: bool,
}

impl PartitionState {
    fn done(&self) -> Option<Offset> {
        self.added.front().map(|(offset, _)| *offset).or(self.position)
    }

    fn finish(&mut self, offset: Offset) {
        let Ok(at) = self.added.binary_search_by_key(&offset, |(offset, _)| *offset) else { return };
        if let Some((_, done)) = self.added.get_mut(at)
            && !std::mem::replace(done, true)
        {
            self.open -= 1;
        }
        while self.added.front().is_some_and(|(_, done)| *done) {
            self.added.pop_front();
        }
    }
}

/// A snapshot of [`PartitionState`] for callers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PartitionSnapshot {
    pub(super) name: TopicPartition,
    pub(super) done: Option<Offset>,
    pub(super) committed: Option<Offset>,
    pub(super) open: usize,
    pub(super) in_flight: usize,
    pub(super) paused: bool,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    order: OrderBy,
    /// How many records the pool reads ahead.
    buffered: usize,
    assigned: BTreeMap<TopicPartition, u64>,
    partitions: HashMap<u64, PartitionState>,
    next_assignment: u64,
    queues: HashMap<QueueId, RecordQueue>,
    ready: VecDeque<QueueId>,
    /// Queues whose first record waits for its next attempt.
    waiting: BinaryHeap<Reverse<(Duration, QueueId)>>,
    /// The buffers of queues that were removed, kept for reuse.
    spare: Vec<VecDeque<SharedRecord>>,
}

/// The largest number of empty buffers that are kept.
const SPARE_MAX: usize = 64;

impl Schedule {
    pub(super) fn new(order: OrderBy, buffered: usize) -> Self {
        Schedule { order, buffered, ..Schedule::default() }
    }

    pub(super) fn assign(&mut self, name: &TopicPartition, committed: Option<Offset>) {
        self.forget(name);
        self.next_assignment += 1;
        self.assigned.insert(name.clone(), self.next_assignment);
        let progress = PartitionState {
            name: name.clone(),
            added: VecDeque::new(),
            position: committed,
            committed,
            open: 0,
            in_flight: 0,
            paused: false,
            leaving: false,
        };
        self.partitions.insert(self.next_assignment, progress);
    }

    /// Adds records of one partition, in order. Returns `false`, and adds none, if the partition is not
    /// assigned.
    pub(super) fn add(&mut self, name: &TopicPartition, records: impl Iterator<Item = SharedRecord>) -> bool {
        let Some(&assignment) = self.assigned.get(name) else { return false };
        let Some(progress) = self.partitions.get_mut(&assignment) else { return false };
        for owned in records {
            let record = owned.record();
            let offset = record.offset();
            let key = match self.order {
                OrderBy::Partition => 0,
                OrderBy::Key => record.key().map_or(offset as u64, hash),
            };
            let id = QueueId { assignment, key };
            let queue = self.queues.entry(id).or_insert_with(|| {
                self.ready.push_back(id);
                RecordQueue { records: self.spare.pop().unwrap_or_default(), failures: 0 }
            });
            queue.records.push_back(owned);
            progress.added.push_back((offset, false));
            progress.position = Some(offset + 1);
            progress.open += 1;
        }
        true
    }

    /// Sets the offset of the next record that will be read from a partition.
    pub(super) fn read_up_to(&mut self, name: &TopicPartition, position: Offset) {
        if let Some(progress) = self.progress(name) {
            progress.position = Some(position);
        }
    }

    /// Returns `true` if no offset of the partition is committed and no added record is waiting.
    pub(super) fn begins(&self, name: &TopicPartition) -> bool {
        let progress = self.assigned.get(name).and_then(|assignment| self.partitions.get(assignment));
        progress.is_some_and(|progress| progress.committed.is_none() && progress.added.is_empty())
    }

    pub(super) fn committed(&mut self, name: &TopicPartition, offset: Offset) {
        if let Some(progress) = self.progress(name) {
            progress.committed = Some(offset);
        }
    }

    fn progress(&mut self, name: &TopicPartition) -> Option<&mut PartitionState> {
        self.partitions.get_mut(self.assigned.get(name)?)
    }

    // ───────── taking and returning records

    /// Takes the next record that may be handled at `now`.
    pub(super) fn take(&mut self, now: Duration) -> Option<Task> {
        while let Some(Reverse((due, queue))) = self.waiting.peek().copied()
            && due <= now
        {
            self.waiting.pop();
            if self.queues.contains_key(&queue) {
                self.ready.push_back(queue);
            }
        }
        loop {
            let id = self.ready.pop_front()?;
            // A queue of a revoked partition has been removed.
            let Some(queue) = self.queues.get_mut(&id) else { continue };
            let Some(record) = queue.records.pop_front() else { continue };
            if let Some(progress) = self.partitions.get_mut(&id.assignment) {
                progress.in_flight += 1;
            }
            return Some(Task { queue: id, record, failures: queue.failures });
        }
    }

    /// Returns when the next delayed retry is due.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.waiting.peek().map(|Reverse((due, _))| *due)
    }

    /// Marks a record as done. Returns `true` if its paused partition holds few enough records to be resumed.
    pub(super) fn finish(&mut self, task: &Task) -> bool {
        let share = self.share();
        self.next_of(task.queue);
        let Some(progress) = self.partitions.get_mut(&task.queue.assignment) else { return false };
        progress.in_flight -= 1;
        progress.finish(task.record.record().offset());
        progress.paused && progress.open <= share / 2
    }

    /// Puts a record back for another attempt at `due`.
    pub(super) fn retry(&mut self, task: Task, due: Duration) {
        let queue = task.queue;
        self.put_back(task);
        if self.queues.contains_key(&queue) {
            self.waiting.push(Reverse((due, queue)));
        }
    }

    /// Puts a record back that is not done, without scheduling another attempt.
    pub(super) fn put_back(&mut self, task: Task) {
        if let Some(progress) = self.partitions.get_mut(&task.queue.assignment) {
            progress.in_flight -= 1;
        }
        if let Some(queue) = self.queues.get_mut(&task.queue) {
            queue.failures = task.failures.saturating_add(1);
            queue.records.push_front(task.record);
        }
    }

    /// Continues the queue of a record that is done, or removes the queue if it is empty.
    fn next_of(&mut self, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        queue.failures = 0;
        if !queue.records.is_empty() {
            return self.ready.push_back(id);
        }
        if let Some(ended) = self.queues.remove(&id)
            && self.spare.len() < SPARE_MAX
        {
            self.spare.push(ended.records);
        }
    }

    // ───────── revoked partitions

    /// Stops handing out records of a partition. Returns how many of its records are still being handled.
    pub(super) fn leave(&mut self, name: &TopicPartition) -> usize {
        let Some(&assignment) = self.assigned.get(name) else { return 0 };
        let Some(progress) = self.partitions.get_mut(&assignment) else { return 0 };
        if !std::mem::replace(&mut progress.leaving, true) {
            self.queues.retain(|id, _| id.assignment != assignment);
        }
        progress.in_flight
    }

    pub(super) fn forget(&mut self, name: &TopicPartition) {
        self.leave(name);
        if let Some(assignment) = self.assigned.remove(name) {
            self.partitions.remove(&assignment);
        }
    }

    // ───────── progress

    /// Returns the offsets that are done and not yet committed. `only_idle`: only in partitions in which
    /// every added record is done.
    pub(super) fn to_commit(&self, only_idle: bool) -> Vec<(TopicPartition, Offset)> {
        let done = |progress: &PartitionState| {
            if only_idle && progress.open > 0 {
                return None;
            }
            let done = progress.done().filter(|done| progress.committed != Some(*done))?;
            Some((progress.name.clone(), done))
        };
        self.in_order().filter_map(done).collect()
    }

    /// Returns the partitions to pause, because they hold too many records, and those to resume. They are
    /// marked as paused or resumed from now on.
    pub(super) fn pauses_and_resumes(&mut self) -> (Vec<TopicPartition>, Vec<TopicPartition>) {
        let share = self.share();
        let (mut pause, mut resume) = (Vec::new(), Vec::new());
        for progress in self.partitions.values_mut() {
            let (full, low) = (progress.open >= share, progress.open <= share / 2);
            match progress.paused {
                false if full => pause.push(progress.name.clone()),
                true if low => resume.push(progress.name.clone()),
                _ => continue,
            }
            progress.paused = !progress.paused;
        }
        (pause, resume)
    }

    /// How many records each partition may hold.
    fn share(&self) -> usize {
        (self.buffered / self.partitions.len().max(1)).max(1)
    }

    pub(super) fn view(&self) -> Vec<PartitionSnapshot> {
        let view = |progress: &PartitionState| PartitionSnapshot {
            name: progress.name.clone(),
            done: progress.done(),
            committed: progress.committed,
            open: progress.open,
            in_flight: progress.in_flight,
            paused: progress.paused,
        };
        self.in_order().map(view).collect()
    }

    /// Returns `true` if there are records to handle or offsets to commit.
    pub(super) fn is_busy(&self) -> bool {
        self.in_order().any(|p| p.open > 0 || p.done().is_some() && p.done() != p.committed)
    }

    /// The partitions for which it is not known yet where reading begins.
    pub(super) fn unread(&self) -> Vec<TopicPartition> {
        self.in_order().filter(|p| p.position.is_none()).map(|p| p.name.clone()).collect()
    }

    pub(super) fn names(&self) -> Vec<TopicPartition> {
        self.assigned.keys().cloned().collect()
    }

    /// The partitions in which every added record is done.
    pub(super) fn idle(&self) -> Vec<TopicPartition> {
        self.in_order().filter(|p| p.added.is_empty()).map(|p| p.name.clone()).collect()
    }

    pub(super) fn name_of(&self, task: &Task) -> Option<&TopicPartition> {
        self.partitions.get(&task.queue.assignment).map(|progress| &progress.name)
    }

    fn in_order(&self) -> impl Iterator<Item = &PartitionState> {
        self.assigned.values().filter_map(|assignment| self.partitions.get(assignment))
    }
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}
