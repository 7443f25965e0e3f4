//! The queues of a process manager, and how they share its threads.
//!
//! A concurrent manager has one queue for each process, with its deadlines in front of its events. Any other manager
//! has the queue [`ALL_EVENTS`], and one queue for the deadlines of each stream.

use super::{RecordQueue, Schedule, set_aside};
use crate::Offset;
use crate::features::pool::partition::PartitionState;
use crate::features::pool::task::{ALL_EVENTS, Item, QueueId};

impl Schedule {
    /// Adds an event behind all records of its queue, or a deadline behind the other deadlines.
    pub(super) fn join_shared_queue(&mut self, mut item: Item) {
        let id = QueueId::shared(item.queue.key);
        let is_new = !self.queues.contains_key(&id);
        if self.queues.get(&id).is_some_and(|queue| queue.is_held_up) {
            self.try_set_aside(&mut item);
        }
        if !is_new && !item.is_aside && !self.config.is_one_process {
            self.crowded.insert(id.key);
        }
        let place_of_deadline = if self.is_event(&item) { None } else { Some(self.deadlines_in(id)) };
        let queue = self.queues.entry(id).or_insert_with(|| RecordQueue::reusing(&mut self.spare_queues));
        if let Some(place) = place_of_deadline {
            queue.items.insert(place, item);
        } else {
            queue.first_event.get_or_insert(item.offset);
            queue.items.push_back(item);
        }
        if is_new {
            self.make_ready(id);
        }
    }

    /// Returns the number of deadlines at the front of a queue.
    pub(super) fn deadlines_in(&self, id: QueueId) -> usize {
        self.queues.get(&id).map_or(0, |queue| queue.items.partition_point(|item| !self.is_event(item)))
    }

    /// Adds a queue behind the ready ones. In a manager that is not concurrent, they are sorted instead: the deadlines
    /// in the order in which they came, and then the events.
    pub(super) fn make_ready(&mut self, id: QueueId) {
        if !self.config.is_one_process {
            return self.ranks[id.rank].ready.push_back(id);
        }
        let order = |id: &QueueId| match self.queues.get(id).and_then(|queue| queue.items.front()) {
            Some(deadline) if id.key != ALL_EVENTS => deadline.offset,
            _ => Offset::MAX,
        };
        let place = self.ranks[id.rank].ready.partition_point(|other| order(other) < order(&id));
        self.ranks[id.rank].ready.insert(place, id);
    }

    /// After a failed deadline of a manager that is not concurrent, lets the events that wait go first. Otherwise a
    /// failing deadline would take the one thread between any two events.
    pub(super) fn give_events_turns(&mut self, failed: &Item) {
        if self.config.is_one_process && !self.is_event(failed) {
            let events = self.queues.get(&QueueId::shared(ALL_EVENTS));
            self.turns_of_events = events.map_or(0, |queue| queue.items.len());
        }
    }

    /// Moves the events to the front of the ready queues, and returns `true`, if they have a turn left.
    pub(super) fn take_turn_of_events(&mut self) -> bool {
        let ready = &mut self.ranks[0].ready;
        if self.turns_of_events == 0 || ready.back() != Some(&QueueId::shared(ALL_EVENTS)) {
            self.turns_of_events = 0;
            return false;
        }
        self.turns_of_events -= 1;
        ready.rotate_right(1);
        true
    }

    /// If a thread of a concurrent manager is idle because the buffer is full, sets the records aside that wait behind
    /// running ones. The reader then gets to the records of other processes.
    pub(in crate::features::pool) fn make_room(&mut self) {
        if self.crowded.is_empty() || self.tasks >= self.config.slots || self.has_ready() {
            return;
        }
        let is_not_read = |progress: &PartitionState| {
            self.share.is_full(progress.buffered) || progress.paused && !self.share.is_low(progress.buffered)
        };
        if !self.partitions.values().any(is_not_read) {
            return;
        }
        while let Some(&key) = self.crowded.first()
            && self.set_queue_aside(QueueId::shared(key))
        {
            self.crowded.pop_first();
        }
    }

    /// Sets the records at the back of a queue aside. Returns `false` if not all of them fit.
    fn set_queue_aside(&mut self, id: QueueId) -> bool {
        let Some(queue) = self.queues.get_mut(&id) else { return true };
        let count = queue.items.iter().rev().take_while(|item| !item.is_aside).count();
        let start = queue.items.len() - count;
        for item in queue.items.range_mut(start..) {
            let Some(progress) = self.partitions.get_mut(&item.queue.assignment) else { continue };
            if !set_aside(item, progress, &mut self.aside_bytes, &self.config) {
                return false;
            }
            self.needs_reader |= progress.paused && self.share.is_low(progress.buffered);
        }
        true
    }

    /// Sets a record aside if it fits, and is not aside already.
    pub(super) fn try_set_aside(&mut self, item: &mut Item) {
        if !item.is_aside
            && let Some(progress) = self.partitions.get_mut(&item.queue.assignment)
        {
            set_aside(item, progress, &mut self.aside_bytes, &self.config);
        }
    }
}
