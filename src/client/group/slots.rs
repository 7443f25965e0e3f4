//! The topics of a group, with the current and the next owner of each partition.
//!
//! Invariants:
//! - A topic keeps its index as long as the group has members. If it is deleted and created again, it gets a
//!   new index. No index is used twice.
//! - Partitions are added and never removed, and a deleted topic is forgotten only when none of its partitions has an
//!   owner or a next owner. So each [`PartitionRef`] of a member stays valid.

use std::collections::HashMap;

use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::topic::TopicIndex;

/// Identifies a member from join to leave. Numbers are never reused.
pub(crate) type MemberNo = u64;

/// A partition, identified by its topic's index in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PartitionRef {
    pub(super) topic: usize,
    pub(super) partition: i32,
}

/// Looks up a topic name. Returns the index of the topic that has this name now, and its number of
/// partitions.
pub(crate) type TopicLookup<'l> = &'l dyn Fn(&str) -> Option<(TopicIndex, u32)>;

/// A topic that a member subscribes or subscribed to.
pub(super) struct TopicSlot {
    pub(super) name: Arc<str>,
    pub(super) topic_index: TopicIndex,
    /// 0 if the topic was deleted.
    pub(super) partitions: u32,
    /// The partitions from this number on were created after a member had subscribed.
    pub(super) first_new: u32,
    /// Whether the group had offsets in the topic before its present members began to read. `None` until the first of
    /// them needs it.
    pub(super) was_read: Option<bool>,
    /// Where the first owner of each partition began, if the group had no committed offset.
    pub(super) starts: HashMap<i32, Offset>,
    owners: Vec<Option<MemberNo>>,
    next_owners: Vec<Option<MemberNo>>,
}

impl TopicSlot {
    fn grow(&mut self, partitions: u32) {
        self.partitions = partitions;
        self.owners.resize(self.owners.len().max(partitions as usize), None);
        self.next_owners.resize(self.next_owners.len().max(partitions as usize), None);
    }

    fn has_owners(&self) -> bool {
        self.owners.iter().chain(&self.next_owners).any(Option::is_some)
    }
}

#[derive(Default)]
pub(super) struct Slots {
    topics: HashMap<usize, TopicSlot>,
    next_index: usize,
    by_name: HashMap<Arc<str>, usize>,
    /// Whether the group had offsets in any topic before its present members. `None` until one of them needs it.
    pub(super) had_offsets: Option<bool>,
}

impl Slots {
    /// Brings the slots of these topics, which are sorted, up to date. A slot is the group's entry for one topic, with
    /// the owner of each partition. A topic that has grown keeps its slot, a deleted one loses its partitions, and one
    /// that is new or was created again gets a new slot. Returns `true` if anything changed.
    pub(super) fn update(&mut self, names: &[Arc<str>], lookup_topic: TopicLookup<'_>) -> bool {
        let mut changed = false;
        for name in names {
            let current_topic = lookup_topic(name);
            let slot_index = self.by_name.get(name).copied();
            if let Some(slot) = slot_index.and_then(|index| self.topics.get_mut(&index)) {
                if let Some((topic_index, partitions)) = current_topic
                    && slot.topic_index == topic_index
                {
                    changed |= slot.partitions != partitions;
                    slot.grow(partitions);
                    continue;
                }
                // The slot's topic was deleted. The slot stays, because members may still refer to its index.
                slot.partitions = 0;
            }
            changed |= slot_index.is_some() || current_topic.is_some();
            self.by_name.remove(name);
            if let Some((topic_index, partitions)) = current_topic {
                // The lists of owners begin empty, and `grow` gives them an entry for each partition.
                let mut slot = TopicSlot {
                    name: Arc::clone(name),
                    topic_index,
                    partitions,
                    first_new: partitions,
                    was_read: None,
                    starts: HashMap::new(),
                    owners: Vec::new(),
                    next_owners: Vec::new(),
                };
                slot.grow(partitions);
                self.by_name.insert(Arc::clone(name), self.next_index);
                self.topics.insert(self.next_index, slot);
                self.next_index += 1;
            }
        }
        self.forget_deleted(names, lookup_topic);
        changed
    }

    /// Removes the slots of deleted topics to which no member refers any more. The slots of the topics in `updated`
    /// are not compared with the store again, because a deletion that shows only now has not started an epoch.
    fn forget_deleted(&mut self, updated: &[Arc<str>], lookup_topic: TopicLookup<'_>) {
        let Slots { topics, by_name, .. } = self;
        topics.retain(|index, slot| {
            if by_name.get(&slot.name) != Some(index) {
                return slot.has_owners();
            }
            let exists =
                || lookup_topic(&slot.name).is_some_and(|(topic_index, _)| topic_index == slot.topic_index);
            let stays = updated.binary_search(&slot.name).is_ok() || slot.has_owners() || exists();
            if !stays {
                by_name.remove(&slot.name);
            }
            stays
        });
    }

    /// Removes all topics. The group has no members, so no [`PartitionRef`] is in use.
    pub(super) fn clear(&mut self) {
        *self = Slots::default();
    }

    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).copied()
    }

    /// The index that the next new topic gets.
    pub(super) fn next_index(&self) -> usize {
        self.next_index
    }

    pub(super) fn get(&self, topic: usize) -> Option<&TopicSlot> {
        self.topics.get(&topic)
    }

    /// Returns a topic, unless another one has its name in the group.
    pub(super) fn find_mut(&mut self, name: &str, topic_index: TopicIndex) -> Option<&mut TopicSlot> {
        self.topics.get_mut(self.by_name.get(name)?).filter(|slot| slot.topic_index == topic_index)
    }

    /// Returns the topic's name, its index, and the partition.
    pub(super) fn name_of(&self, partition_ref: PartitionRef) -> Option<(Arc<str>, TopicIndex, i32)> {
        let slot = self.topics.get(&partition_ref.topic)?;
        Some((Arc::clone(&slot.name), slot.topic_index, partition_ref.partition))
    }

    fn slot_of(&mut self, partition_ref: PartitionRef) -> &mut TopicSlot {
        self.topics.get_mut(&partition_ref.topic).expect("a slot stays while a member refers to it")
    }

    /// The member that may read the partition. `partition_ref` must come from these slots.
    pub(super) fn owner(&mut self, partition_ref: PartitionRef) -> &mut Option<MemberNo> {
        &mut self.slot_of(partition_ref).owners[partition_ref.partition as usize]
    }

    /// The topics from this index on.
    pub(super) fn topics_from(&mut self, first: usize) -> impl Iterator<Item = &mut TopicSlot> {
        self.topics.iter_mut().filter(move |(index, _)| **index >= first).map(|(_, slot)| slot)
    }

    /// The member whose target contains the partition.
    pub(super) fn next_owner(&mut self, partition_ref: PartitionRef) -> &mut Option<MemberNo> {
        &mut self.slot_of(partition_ref).next_owners[partition_ref.partition as usize]
    }

    pub(super) fn clear_next_owners(&mut self) {
        for slot in self.topics.values_mut() {
            for next_owner in &mut slot.next_owners {
                *next_owner = None;
            }
        }
    }
}
