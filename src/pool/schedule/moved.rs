//! Keeps the order of a key that has moved to another partition, because its topic has grown.
//!
//! Invariants:
//! - A record gets into its queue only when the records of its key from before the growth are done. Until then it is
//!   withheld, with those that follow it, and counts as buffered.
//! - A record waits only for records from before a growth that it follows. So no two wait for each other.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::{RecordQueue, Schedule};
use crate::pool::task::{Item, QueueId};
use crate::sorted::{SortedMap, SortedSet};
use crate::topic::growth::History;
use crate::{Offset, TopicPartition};

#[derive(Debug, Default)]
pub(super) struct MovedKeys {
    /// Of the topics that have grown.
    pub(super) histories: SortedMap<Arc<str>, Arc<History>>,
    pub(super) withheld: HashMap<QueueId, VecDeque<Item>>,
    /// How far the group is done in the partitions of other members.
    pub(super) done_elsewhere: SortedMap<TopicPartition, Offset>,
}

impl MovedKeys {
    /// Returns whether a new record must be withheld until [`Schedule::release_moved`] has looked at it.
    pub(super) fn withholds(&self, history: &History, item: &Item) -> bool {
        self.withheld.contains_key(&item.queue) || history.earlier_ends(item.record.record()).next().is_some()
    }
}

impl Schedule {
    /// To be called before records of the topic are added.
    pub(in crate::pool) fn set_history(&mut self, topic: &str, history: Arc<History>) {
        // From then on no record has to be looked at.
        let is_passed = |ends: &Vec<Offset>| {
            (0..).zip(ends).all(|(number, end)| self.done_in(&TopicPartition::new(topic, number)) >= *end)
        };
        let last_ends = history.periods.iter().rev().find_map(|period| period.ends.as_ref());
        if last_ends.is_none_or(|ends| self.moved.withheld.is_empty() && is_passed(ends)) {
            self.moved.histories.remove(topic);
        } else {
            self.moved.histories.insert(topic.into(), history);
        }
    }

    pub(in crate::pool) fn set_done_elsewhere(&mut self, name: TopicPartition, done: Offset) {
        self.moved.done_elsewhere.insert(name, done);
    }

    pub(in crate::pool) fn has_withheld(&self) -> bool {
        !self.moved.withheld.is_empty()
    }

    /// Puts the withheld records that need not wait any more into their queues. Returns whether there were any, and the
    /// topics in which records wait for other members.
    pub(in crate::pool) fn release_moved(&mut self) -> (bool, SortedSet<Arc<str>>) {
        let mut released = Vec::new();
        let mut topics = SortedSet::default();
        for (id, items) in &self.moved.withheld {
            let awaited = items.iter().enumerate().find_map(|(at, item)| Some((at, self.awaited_by(item)?)));
            let count = awaited.as_ref().map_or(items.len(), |(at, _)| *at);
            if count > 0 {
                released.push((items[0].offset, *id, count));
            }
            if let Some((_, old)) = awaited
                && !self.assigned.contains_key(&old)
            {
                topics.insert(old.topic);
            }
        }
        crate::sorted::sort(&mut released);
        for &(_, id, count) in &released {
            let Some(mut items) = self.moved.withheld.remove(&id) else { continue };
            let queue = self.queues.entry(id).or_insert_with(|| {
                self.ranks[id.rank].ready.push_back(id);
                RecordQueue::default()
            });
            for mut item in items.drain(..count) {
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
        (!released.is_empty(), topics)
    }

    /// Returns a partition that may have an earlier record of the same key which is not done.
    fn awaited_by(&self, item: &Item) -> Option<TopicPartition> {
        let topic = &self.partitions.get(&item.queue.assignment)?.name.topic;
        self.moved.histories.get(topic)?.earlier_ends(item.record.record()).find_map(|(partition, end)| {
            let old = TopicPartition { topic: Arc::clone(topic), partition };
            let is_key_done = |&assignment: &u64| {
                let id = QueueId { assignment, ..item.queue };
                self.partitions.get(&assignment).is_some_and(|progress| progress.position >= Some(end))
                    && !self.queues.contains_key(&id)
                    && self
                        .moved
                        .withheld
                        .get(&id)
                        .and_then(VecDeque::front)
                        .is_none_or(|next| next.offset >= end)
            };
            let is_awaited = self.done_in(&old) < end && !self.assigned.get(&old).is_some_and(is_key_done);
            if is_awaited { Some(old) } else { None }
        })
    }

    /// Returns an offset below which all records of a partition are known to be done.
    fn done_in(&self, name: &TopicPartition) -> Offset {
        let own = self.assigned.get(name).and_then(|assignment| self.partitions.get(assignment));
        own.map_or_else(|| self.moved.done_elsewhere.get(name).copied(), |progress| progress.done())
            .unwrap_or(0)
    }
}
