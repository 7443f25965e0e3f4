//! Keeps the order of a key that has moved to another partition, because its topic has grown.
//!
//! Invariants:
//! - A record gets into its queue only when the records of its key from before the growth are done. Until then it is
//!   withheld, with those that follow it, and counts as buffered.
//! - Records that were sent back to the old partition count as records from before the growth. They are never withheld.
//! - A record waits only for records from before a growth that it follows. So no two wait for each other.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use super::{RecordQueue, Schedule};
use crate::features::pool::task::{Item, QueueId};
use crate::wall::{History, has_source};
use crate::{Offset, TopicPartition};

#[derive(Debug, Default)]
pub(super) struct MovedKeys {
    /// The growth histories of the topics whose records still have to be checked for moved keys.
    pub(super) histories: BTreeMap<Arc<str>, Arc<History>>,
    /// The records that wait for earlier records of their keys in other partitions, by the queue that they belong to.
    pub(super) withheld: HashMap<QueueId, VecDeque<Item>>,
    /// For partitions of other members: the offset below which the group has done all records.
    pub(super) done_elsewhere: BTreeMap<TopicPartition, Offset>,
    /// The partitions of other members for which records were sent back and are not committed.
    returns_elsewhere: BTreeSet<TopicPartition>,
}

impl MovedKeys {
    /// Returns whether a new record must be withheld until [`Schedule::release_moved`] has checked it: its key may have
    /// records in an old partition, or earlier records of its queue are withheld.
    pub(super) fn withholds(&self, history: &History, item: &Item) -> bool {
        self.withheld.contains_key(&item.queue) || history.earlier_ends(item.record.record()).next().is_some()
    }
}

impl Schedule {
    /// Sets the growth history against which the next records of `topic` are checked. Call it before they are added. A
    /// record whose key has moved is withheld until the records of that key in the old partition are done.
    ///
    /// The history is needed if the topic has grown, and if records are withheld or some records from before the last
    /// growth are not done. If it is not needed, it is dropped, and records are not checked.
    pub(in crate::features::pool) fn set_history(&mut self, topic: &str, history: Arc<History>) {
        let last_growth = history.periods.iter().rev().find_map(|period| period.ends.as_ref());
        let needs_history =
            last_growth.is_some_and(|ends| self.has_withheld() || !self.is_done_up_to(topic, ends));
        if needs_history {
            self.moved.histories.insert(topic.into(), history);
        } else {
            self.moved.histories.remove(topic);
        }
    }

    /// Returns whether each partition of `topic` is done up to its offset in `ends`, with what was sent back.
    fn is_done_up_to(&self, topic: &str, ends: &[Offset]) -> bool {
        (0..).zip(ends).all(|(number, end)| !self.has_undone(&TopicPartition::new(topic, number), *end))
    }

    /// Returns whether a partition may have unfinished records below `end`, or such that were sent back.
    fn has_undone(&self, name: &TopicPartition, end: Offset) -> bool {
        let mut unfinished = self.partitions.values().filter(|of| of.open > 0).map(|of| &of.name);
        self.done_in(name) < end
            || unfinished.any(|of| of.partition == name.partition && has_source(&of.topic, &name.topic))
            || (!self.assigned.contains_key(name) && self.moved.returns_elsewhere.contains(name))
    }

    /// Returns whether another member may have a partition of `topic` from before its last growth.
    pub(in crate::features::pool) fn lacks_old_partition(&self, topic: &str, history: &History) -> bool {
        let last_growth = history.periods.iter().rev().find_map(|period| period.ends.as_ref());
        let mut numbers = 0..last_growth.map_or(0, |ends| ends.len() as i32);
        numbers.any(|number| !self.assigned.contains_key(&TopicPartition::new(topic, number)))
    }

    /// Sets the partitions of `topic` whose owners have not committed all records that were sent back.
    pub(in crate::features::pool) fn set_returns_elsewhere(&mut self, topic: &str, numbers: &[i32]) {
        self.moved.returns_elsewhere.retain(|name| *name.topic != *topic);
        self.moved.returns_elsewhere.extend(numbers.iter().map(|number| TopicPartition::new(topic, *number)));
    }

    pub(in crate::features::pool) fn set_done_elsewhere(&mut self, name: TopicPartition, done: Offset) {
        self.moved.done_elsewhere.insert(name, done);
    }

    pub(in crate::features::pool) fn has_withheld(&self) -> bool {
        !self.moved.withheld.is_empty()
    }

    /// Moves the withheld records that need not wait any more into their queues. A record is withheld while its key has
    /// unfinished records in the partition that the key had before the topic grew.
    ///
    /// Returns whether any record was released, and the topics in which records still wait for partitions of other
    /// members of the group.
    pub(in crate::features::pool) fn release_moved(&mut self) -> (bool, BTreeSet<Arc<str>>) {
        let mut released = Vec::new();
        let mut topics = BTreeSet::default();
        // In each withheld queue, find the first record that still has to wait. The `count` records before it are
        // released.
        for (id, items) in &self.moved.withheld {
            let first_waiting =
                items.iter().enumerate().find_map(|(at, item)| Some((at, self.awaited_by(item)?)));
            let count = first_waiting.as_ref().map_or(items.len(), |(at, _)| *at);
            if count > 0 {
                released.push((items[0].offset, *id, count));
            }
            if let Some((_, old_partition)) = first_waiting
                && !self.assigned.contains_key(&old_partition)
            {
                topics.insert(old_partition.topic);
            }
        }
        // The map has no order, so the queues are released by the offsets of their first records.
        released.sort();
        for &(_, id, count) in &released {
            self.release_withheld(id, count);
        }
        (!released.is_empty(), topics)
    }

    /// Moves the first `count` withheld records of a key, which have waited for older records in another partition, to
    /// the queue of that key. A queue that does not exist is created and listed as ready to begin.
    fn release_withheld(&mut self, id: QueueId, count: usize) {
        let Some(mut items) = self.moved.withheld.remove(&id) else { return };
        let queue = self.queues.entry(id).or_insert_with(|| {
            self.ranks[id.rank].ready.push_back(id);
            RecordQueue::default()
        });
        for mut item in items.drain(..count) {
            // If earlier records of the queue wait for a retry, this record waits too. It then counts against the limit
            // `waiting_bytes` instead of the buffer of its partition, provided that it fits into that limit.
            if queue.is_held_up
                && let Some(progress) = self.partitions.get_mut(&id.assignment)
            {
                super::set_aside(&mut item, progress, &mut self.aside_bytes, &self.config);
            }
            queue.items.push_back(item);
        }
        if !items.is_empty() {
            self.moved.withheld.insert(id, items);
        }
    }

    /// Returns a partition for which `item` has to wait: its key belonged there before the topic grew, and an earlier
    /// record of the key may still be unfinished there.
    fn awaited_by(&self, item: &Item) -> Option<TopicPartition> {
        let topic = &self.partitions.get(&item.queue.assignment)?.name.topic;
        // `earlier_ends` yields each former partition of the key, with the offset `end` at which that partition ended
        // at the growth.
        self.moved.histories.get(topic)?.earlier_ends(item.record.record()).find_map(|(partition, end)| {
            let old_partition = TopicPartition { topic: Arc::clone(topic), partition };
            // `is_key_done` checks the queue that the same key has in the old partition, which is possible only if this
            // pool has that partition. The record waits if the old partition has unfinished records below `end`, unless
            // that check shows that none of them has this key.
            let is_key_done =
                |&assignment: &u64| self.is_queue_done_up_to(QueueId { assignment, ..item.queue }, end);
            let is_awaited = !self.assigned.get(&old_partition).is_some_and(is_key_done)
                && self.has_undone(&old_partition, end);
            is_awaited.then_some(old_partition)
        })
    }

    /// Returns whether the queue of a key is known to have no unfinished record below `end`: its partition is read up
    /// to there, and no such record is queued or withheld.
    fn is_queue_done_up_to(&self, id: QueueId, end: Offset) -> bool {
        self.partitions.get(&id.assignment).is_some_and(|progress| progress.position >= Some(end))
            && !self.queues.contains_key(&id)
            && self.moved.withheld.get(&id).and_then(VecDeque::front).is_none_or(|next| next.offset >= end)
    }

    /// Returns an offset below which all records of a partition are known to be done.
    fn done_in(&self, name: &TopicPartition) -> Offset {
        let own = self.assigned.get(name).and_then(|assignment| self.partitions.get(assignment));
        own.map_or_else(|| self.moved.done_elsewhere.get(name).copied(), |progress| progress.done())
            .unwrap_or(0)
    }
}
