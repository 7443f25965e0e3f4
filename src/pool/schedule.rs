//! Decides which records a thread takes next and tracks how far each partition is done. It uses no threads, no
//! clock and no log.
//!
//! Each queue has records that must be handled one after another: those of a partition, or those of
//! a key. A task has the first records of one or more queues.
//!
//! Invariants:
//! - A queue is ready, or waits for a retry, or has records in exactly one task. Its next records follow when these
//!   are done.
//! - `done` of a partition is the lowest offset that is not done, even if later records are done.
//! - A partition that was revoked hands out no more records. Its records that are still being handled no
//!   longer count once the partition is forgotten.
//! - While a suspect of a crash is being handled, no other record is.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use super::config::{OrderBy, PoolConfig};
use super::crashes::CrashNotes;
use super::partition::{PartitionSnapshot, PartitionState};
use super::task::{ANY_BATCH, Item, QueueId, Task};
use crate::{GroupMetadata, Offset, OffsetAndMetadata, SharedRecord, TopicPartition};

#[derive(Debug, Default)]
struct RecordQueue {
    items: VecDeque<Item>,
    /// The first record has failed and is not done.
    is_held_up: bool,
}

/// The partitions whose offsets the reader may commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Commit {
    All,
    /// Those in which every added record is done.
    Idle,
    /// Also those that are given back and of which no record is being handled, if they have a note about crashes.
    IdleOrLeft,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    config: PoolConfig,
    /// The most records and bytes of a task.
    limits: (usize, usize),
    /// The membership of the pool's consumer, with which other threads commit.
    pub(super) member: Option<GroupMetadata>,
    assigned: BTreeMap<TopicPartition, u64>,
    partitions: HashMap<u64, PartitionState>,
    /// The last number that an assignment, a batch or a wait has got.
    last_number: u64,
    queues: HashMap<QueueId, RecordQueue>,
    /// By the rank of their topics.
    ready: Vec<VecDeque<QueueId>>,
    /// Queues whose first record waits for its next attempt. The number keeps those of a batch together.
    waiting: BinaryHeap<Reverse<(Duration, u64, QueueId)>>,
    /// When the ready records have waited long enough for more.
    batch_due: Option<Duration>,
    /// The memory of the records that wait and do not count as buffered.
    aside_bytes: usize,
    /// How many tasks are being handled, and whether that is a suspect.
    tasks: usize,
    has_suspect: bool,
    /// The buffers of queues and tasks that have ended, kept for reuse.
    spare_queues: Vec<VecDeque<Item>>,
    spare_tasks: Vec<Vec<Item>>,
}

/// The largest number of empty buffers of queues that are kept.
const SPARE_MAX: usize = 64;

/// About how much memory a waiting record takes besides its bytes, with a queue of its own.
const WAITING_OVERHEAD: usize = 2 * size_of::<Item>();

impl Schedule {
    pub(super) fn new(config: &PoolConfig) -> Self {
        let ready = vec![VecDeque::new(); config.preferred_topics.len() + 1];
        Schedule { config: config.clone(), limits: config.batch_limits(), ready, ..Schedule::default() }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn assign(
        &mut self,
        name: &TopicPartition,
        committed: Option<Offset>,
        notes: Option<CrashNotes>,
    ) {
        self.forget(name);
        let assignment = self.next_number();
        self.assigned.insert(name.clone(), assignment);
        self.partitions.insert(assignment, PartitionState::new(name, committed, notes));
    }

    /// Adds records of one partition, in order. Returns `false`, and adds none, if the partition is not
    /// assigned.
    pub(super) fn add(
        &mut self,
        name: &TopicPartition,
        records: impl Iterator<Item = SharedRecord>,
        now: Duration,
    ) -> bool {
        let Some(&assignment) = self.assigned.get(name) else { return false };
        let Some(progress) = self.partitions.get_mut(&assignment) else { return false };
        let preferred = &self.config.preferred_topics;
        let rank = preferred.iter().position(|topic| **topic == *name.topic).unwrap_or(preferred.len());
        let mut last: Option<(QueueId, &mut RecordQueue)> = None;
        for shared in records {
            let record = shared.record();
            let offset = record.offset();
            let key = match self.config.order {
                OrderBy::Partition => 0,
                OrderBy::Key => record.key().map_or(offset as u64, hash),
            };
            let id = QueueId { assignment, key, rank };
            let queue = match last {
                Some((same, queue)) if same == id => queue,
                _ => self.queues.entry(id).or_insert_with(|| {
                    self.ready[rank].push_back(id);
                    let items = self.spare_queues.pop().unwrap_or_else(|| VecDeque::with_capacity(1));
                    RecordQueue { items, is_held_up: false }
                }),
            };
            let crashes = progress.notes.as_ref().map_or(0, |notes| notes.crashes_of(offset));
            self.last_number += u64::from(crashes > 0);
            let mut item = Item {
                offset,
                queue: id,
                bytes: record.key().map_or(0, <[u8]>::len) + record.value().map_or(0, <[u8]>::len),
                read_at: now,
                batch: if crashes > 0 { self.last_number } else { ANY_BATCH },
                attempts: crashes,
                failures: 0,
                crashes,
                is_split: false,
                aside_bytes: 0,
                record: shared,
            };
            progress.add(offset);
            if queue.is_held_up {
                set_aside(&mut item, progress, &mut self.aside_bytes, &self.config);
            }
            queue.items.push_back(item);
            last = Some((id, queue));
        }
        true
    }

    /// Sets the offset of the next record that will be read from a partition.
    pub(super) fn read_up_to(&mut self, name: &TopicPartition, position: Offset) {
        if let Some(progress) = self.progress(name) {
            progress.position = Some(position);
        }
    }

    /// Returns `true` if no offset of the partition is committed, and none can be committed by a thread with a record.
    pub(super) fn begins(&self, name: &TopicPartition) -> bool {
        let progress = self.assigned.get(name).and_then(|assignment| self.partitions.get(assignment));
        progress.is_some_and(|progress| {
            progress.committed.is_none()
                && progress.open == 0
                && !progress.notes.as_ref().is_some_and(CrashNotes::is_written)
        })
    }

    pub(super) fn committed(&mut self, name: &TopicPartition, offset: Offset) {
        if let Some(progress) = self.progress(name) {
            progress.committed = Some(offset);
        }
    }

    fn progress(&mut self, name: &TopicPartition) -> Option<&mut PartitionState> {
        self.partitions.get_mut(self.assigned.get(name)?)
    }

    // ───────── taking records

    /// Takes the next records that may be handled at `now`.
    pub(super) fn take(&mut self, now: Duration) -> Option<Task> {
        while let Some(Reverse((due, _, queue))) = self.waiting.peek().copied()
            && due <= now
        {
            self.waiting.pop();
            self.ready[queue.rank].push_back(queue);
        }
        self.batch_due = None;
        let first = self.ready_queues().next()?.front()?;
        let (batch, is_suspect) = (first.batch, first.crashes > 0);
        if self.has_suspect || is_suspect && self.tasks > 0 {
            return None;
        }
        let (count, due) = if self.limits.0 == 1 { (1, None) } else { self.measure(batch) };
        self.batch_due = due.filter(|due| now < *due);
        if self.batch_due.is_some() {
            return None;
        }
        let mut task =
            Task { items: self.spare_tasks.pop().unwrap_or_default(), needs_note: false, is_suspect };
        while task.items.len() < count
            && let Some(id) = self.ready.iter_mut().find_map(VecDeque::pop_front)
            && let Some((queue, progress)) =
                self.queues.get_mut(&id).zip(self.partitions.get_mut(&id.assignment))
        {
            let taken = queue.items.len().min(count - task.items.len());
            if let Some(notes) = &progress.notes {
                task.needs_note |= queue.items.range(..taken).any(|item| notes.is_needed_for(item.offset));
            }
            task.items.extend(queue.items.drain(..taken));
            progress.in_flight += taken;
        }
        (self.tasks, self.has_suspect) = (self.tasks + 1, is_suspect);
        Some(task)
    }

    fn ready_queues(&self) -> impl Iterator<Item = &VecDeque<Item>> {
        self.ready.iter().flatten().filter_map(|id| Some(&self.queues.get(id)?.items))
    }

    /// Returns how many of the first ready records form a batch. If more could join them, also returns until when they
    /// wait for that.
    fn measure(&self, batch: u64) -> (usize, Option<Duration>) {
        let (mut count, mut bytes, mut oldest) = (0, 0_usize, Duration::MAX);
        for item in self.ready_queues().flatten() {
            bytes = bytes.saturating_add(item.bytes);
            if item.batch != batch || count > 0 && bytes > self.limits.1 {
                return (count, None);
            }
            (count, oldest) = (count + 1, oldest.min(item.read_at));
            if count == self.limits.0 || bytes >= self.limits.1 {
                return (count, None);
            }
        }
        (count, (batch == ANY_BATCH).then(|| oldest.saturating_add(self.config.batch_wait)))
    }

    /// Lets a ready record that was never tried go before those of its rank that have failed.
    pub(super) fn prefer_untried(&mut self) {
        let is_untried = |id: &QueueId| {
            self.queues.get(id).and_then(|queue| queue.items.front()).is_some_and(|item| item.attempts == 0)
        };
        for ready in &mut self.ready {
            ready.rotate_left(ready.iter().position(is_untried).unwrap_or(0));
        }
    }

    /// Returns when records can be taken only because time has passed.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.waiting.peek().map(|Reverse((due, ..))| *due).into_iter().chain(self.batch_due).min()
    }

    // ───────── returning records

    /// Marks the records as done. Returns `true` if a paused partition holds few enough records to be resumed.
    pub(super) fn finish(&mut self, mut task: Task) -> bool {
        let mut resumes = false;
        for items in task.items.chunk_by(|a, b| a.queue == b.queue) {
            let id = items[0].queue;
            self.aside_bytes -= items.iter().map(|item| item.aside_bytes).sum::<usize>();
            self.next_of(id);
            let Some(progress) = self.partitions.get_mut(&id.assignment) else { continue };
            progress.in_flight -= items.len();
            for item in items {
                progress.aside -= usize::from(item.aside_bytes > 0);
                progress.finish(item.offset);
            }
            resumes |= self.can_resume(id);
        }
        task.items.clear();
        self.end(task);
        resumes
    }

    /// Puts the records back for another attempt at `due`. Returns the same as [`Schedule::finish`].
    pub(super) fn retry(&mut self, mut task: Task, due: Duration) -> bool {
        let (batch, mut resumes) = (self.next_number(), false);
        for item in &mut task.items {
            (item.batch, item.failures) = (batch, item.failures.saturating_add(1));
        }
        for id in self.put_back(task) {
            let number = self.next_number();
            self.waiting.push(Reverse((due, number, id)));
            // In a partition's only queue, reading on would find no record that could be handled.
            if self.config.order == OrderBy::Key {
                self.hold_up(id);
                resumes |= self.can_resume(id);
            }
        }
        resumes
    }

    /// Puts the records back as two batches, which are tried next.
    pub(super) fn split(&mut self, mut task: Task) {
        let half = task.items.len().div_ceil(2);
        for items in task.items.chunks_mut(half) {
            let batch = self.next_number();
            items.iter_mut().for_each(|item| (item.batch, item.failures, item.is_split) = (batch, 0, true));
        }
        self.try_next(task);
    }

    /// Puts the records back to be tried next. The one with this number has failed, and becomes a batch of its own.
    pub(super) fn isolate(&mut self, mut task: Task, number: usize) {
        task.items
            .iter_mut()
            .for_each(|item| (item.batch, item.failures, item.is_split) = (ANY_BATCH, 0, false));
        if let Some(item) = task.items.get_mut(number) {
            (item.batch, item.failures) = (self.next_number(), 1);
        }
        self.try_next(task);
    }

    fn try_next(&mut self, task: Task) {
        for id in self.put_back(task).into_iter().rev() {
            self.ready[id.rank].push_front(id);
        }
    }

    /// Puts records back that are not done, without scheduling another attempt. Returns their queues.
    pub(super) fn put_back(&mut self, mut task: Task) -> Vec<QueueId> {
        let mut queues = Vec::new();
        while let Some(item) = task.items.pop() {
            if let Some(progress) = self.partitions.get_mut(&item.queue.assignment) {
                progress.in_flight -= 1;
            }
            // A queue of a revoked partition has been removed.
            let Some(queue) = self.queues.get_mut(&item.queue) else {
                self.aside_bytes -= item.aside_bytes;
                continue;
            };
            if queues.last() != Some(&item.queue) {
                queues.push(item.queue);
            }
            queue.items.push_front(item);
        }
        self.end(task);
        queues.reverse();
        queues
    }

    fn end(&mut self, task: Task) {
        (self.tasks, self.has_suspect) = (self.tasks - 1, false);
        self.spare_tasks.push(task.items);
    }

    /// Lets the records of a queue that waits, and those that follow, not count as buffered.
    fn hold_up(&mut self, id: QueueId) {
        let Some((queue, progress)) = self.queues.get_mut(&id).zip(self.partitions.get_mut(&id.assignment))
        else {
            return;
        };
        queue.is_held_up = true;
        for item in queue.items.iter_mut().rev() {
            if item.aside_bytes > 0 || !set_aside(item, progress, &mut self.aside_bytes, &self.config) {
                break;
            }
        }
    }

    /// Continues the queue of records that are done, or removes the queue if it is empty.
    fn next_of(&mut self, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        queue.is_held_up = false;
        match queue.items.front().map(|next| next.batch) {
            Some(ANY_BATCH) => self.ready[id.rank].push_back(id),
            // The search for a bad record is finished first.
            Some(_) => self.ready[id.rank].push_front(id),
            None => {
                let ended = self.queues.remove(&id).filter(|_| self.spare_queues.len() < SPARE_MAX);
                self.spare_queues.extend(ended.map(|ended| ended.items));
            }
        }
    }

    // ───────── notes about crashes

    /// Notes that a thread hands records to the handler. Returns the offsets to commit before that.
    pub(super) fn note_begin(
        &mut self,
        thread: usize,
        task: &Task,
    ) -> Vec<(TopicPartition, OffsetAndMetadata)> {
        self.note(task, |notes, item| {
            notes.begin(thread, item.offset, item.crashes);
            true
        })
    }

    /// Notes that the handler has returned. Returns the offsets to commit for that.
    pub(super) fn note_end(
        &mut self,
        thread: usize,
        task: &Task,
    ) -> Vec<(TopicPartition, OffsetAndMetadata)> {
        self.note(task, |notes, _| notes.end(thread))
    }

    fn note(
        &mut self,
        task: &Task,
        change: impl Fn(&mut CrashNotes, &Item) -> bool,
    ) -> Vec<(TopicPartition, OffsetAndMetadata)> {
        let mut changed = Vec::new();
        for item in &task.items {
            let notes = self.partitions.get_mut(&item.queue.assignment).and_then(|p| p.notes.as_mut());
            if notes.is_some_and(|notes| change(notes, item)) && !changed.contains(&item.queue.assignment) {
                changed.push(item.queue.assignment);
            }
        }
        let changed = changed.iter().filter_map(|assignment| self.partitions.get(assignment));
        changed
            .filter_map(|progress| Some((progress.name.clone(), progress.with_note(progress.done()?))))
            .collect()
    }

    /// Returns the offset that marks a record, and all before it, as done.
    pub(super) fn offset_after(&self, item: &Item) -> OffsetAndMetadata {
        let next = item.offset + 1;
        self.partitions.get(&item.queue.assignment).map_or(next.into(), |progress| progress.with_note(next))
    }

    // ───────── revoked partitions

    /// Stops handing out records of a partition. Returns how many of its records are still being handled.
    pub(super) fn leave(&mut self, name: &TopicPartition) -> usize {
        let Some(&assignment) = self.assigned.get(name) else { return 0 };
        let Some(progress) = self.partitions.get_mut(&assignment) else { return 0 };
        if !std::mem::replace(&mut progress.leaving, true) && progress.open > 0 {
            let removed = self.queues.extract_if(|id, _| id.assignment == assignment);
            self.aside_bytes -=
                removed.flat_map(|(_, queue)| queue.items).map(|item| item.aside_bytes).sum::<usize>();
            self.ready.iter_mut().for_each(|ready| ready.retain(|id| id.assignment != assignment));
            self.waiting.retain(|Reverse((.., id))| id.assignment != assignment);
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

    /// Returns the offsets that are done and not yet committed, and those whose note must not stay.
    pub(super) fn to_commit(&self, which: Commit) -> Vec<(TopicPartition, OffsetAndMetadata)> {
        let done = |progress: &PartitionState| {
            let ends_note = progress.leaving && progress.notes.as_ref().is_some_and(CrashNotes::is_written);
            let is_allowed = match which {
                Commit::All => true,
                Commit::Idle => progress.open == 0,
                Commit::IdleOrLeft => progress.open == 0 || ends_note && progress.in_flight == 0,
            };
            let done = progress
                .done()
                .filter(|done| is_allowed && (ends_note || progress.committed != Some(*done)))?;
            Some((progress.name.clone(), progress.with_note(done)))
        };
        self.in_order().filter_map(done).collect()
    }

    /// Returns the partitions to pause, because they hold too many records, and those to resume. They are
    /// marked as paused or resumed from now on.
    pub(super) fn pauses_and_resumes(&mut self) -> (Vec<TopicPartition>, Vec<TopicPartition>) {
        let share = self.share();
        let (mut pause, mut resume) = (Vec::new(), Vec::new());
        for progress in self.partitions.values_mut() {
            let (full, low) = (progress.buffered() >= share, progress.buffered() <= share / 2);
            match progress.paused {
                false if full => pause.push(progress.name.clone()),
                true if low => resume.push(progress.name.clone()),
                _ => continue,
            }
            progress.paused = !progress.paused;
        }
        (pause, resume)
    }

    fn can_resume(&self, id: QueueId) -> bool {
        let progress = self.partitions.get(&id.assignment);
        progress.is_some_and(|progress| progress.paused && progress.buffered() <= self.share() / 2)
    }

    /// How many records each partition may hold. One that is paused has enough for a batch.
    fn share(&self) -> usize {
        let least = if self.limits.0 > 1 { self.limits.0.saturating_mul(2) } else { 1 };
        (self.config.buffered_records / self.partitions.len().max(1)).max(least)
    }

    pub(super) fn view(&self) -> Vec<PartitionSnapshot> {
        self.in_order().map(PartitionState::view).collect()
    }

    #[cfg(test)]
    pub(super) fn aside_bytes(&self) -> usize {
        self.aside_bytes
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
        self.in_order().filter(|p| p.open == 0).map(|p| p.name.clone()).collect()
    }

    pub(super) fn name_of(&self, task: &Task) -> Option<&TopicPartition> {
        self.partitions.get(&task.first().queue.assignment).map(|progress| &progress.name)
    }

    fn in_order(&self) -> impl Iterator<Item = &PartitionState> {
        self.assigned.values().filter_map(|assignment| self.partitions.get(assignment))
    }
}

/// Lets a record not count as buffered, if there is memory for it besides the `used` bytes.
fn set_aside(item: &mut Item, progress: &mut PartitionState, used: &mut usize, config: &PoolConfig) -> bool {
    let headers = item.record.record().headers().iter_bytes();
    let headers: usize = headers.map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len)).sum();
    let bytes = item.bytes + headers + WAITING_OVERHEAD;
    let fits = bytes <= config.waiting_bytes - *used;
    if fits {
        (item.record, item.aside_bytes) = (item.record.detached(), bytes);
        (*used, progress.aside) = (*used + bytes, progress.aside + 1);
    }
    fits
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}
