//! Where a group begins to read a partition in which it has committed no offset.
//!
//! Invariants:
//! - The first owner of a partition chooses its start. Later owners begin there, too, as long as the group has members.
//! - A start that has to outlive the members is written like a commit, with the metadata [`START`]. The program has not
//!   committed it, so only consumers that begin to read, the lag and retention see it.
//! - A partition is new to the group if it was created after a member had subscribed to its topic. All its records
//!   were written while the group was reading.

use super::coordinator::Coordinator;
use super::offsets::Written;
use super::replay::GroupOffsets;
use super::slots::PartitionRef;
use super::{GroupCell, Groups, MemberHandle, OffsetAndMetadata};
use crate::error::Result;
use crate::topic::TopicInner;
use crate::types::{Offset, TopicPartition};

/// The metadata of an offset at which a group began.
const START: &str = "logstead:start";

impl OffsetAndMetadata {
    pub(super) fn start(offset: Offset) -> Self {
        OffsetAndMetadata::from(offset).metadata(START)
    }

    /// Returns `true` if the group began at this offset, and has committed none.
    pub(crate) fn is_start(&self) -> bool {
        self.metadata == START
    }
}

/// What a group knows about the start of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupStart {
    /// An earlier owner began at this offset.
    At(Offset),
    /// Nobody has begun, and the partition is new to the group.
    New,
    /// Nobody has begun.
    Open,
}

impl Coordinator {
    /// Returns a partition if this member owns it.
    fn owned_by(&self, handle: &MemberHandle, topic: &TopicInner, partition: i32) -> Option<PartitionRef> {
        let place = PartitionRef { topic: self.slots.find(topic.name.as_str())?, partition };
        let is_same = self.slots.get(place.topic)?.instance == topic.index;
        (is_same && self.members.get(&handle.no)?.owned.contains(&place)).then_some(place)
    }
}

impl Groups {
    /// Returns the stored offsets at which a member begins to read its new partitions.
    pub(crate) fn stored_for_owner(
        &self,
        handle: &MemberHandle,
        partitions: &[(&TopicInner, i32)],
    ) -> Result<Vec<Result<Option<OffsetAndMetadata>>>> {
        let cell = &handle.cell;
        let names: Vec<_> = partitions.iter().map(|(topic, number)| (topic.name.as_str(), *number)).collect();
        // If the log is opened again meanwhile, what is noted for this one is never used.
        let log = self.log_of(&cell.id)?;
        let committed = self.stored(cell, &names)?;
        if let Some(log) = log {
            let written: &mut Written = &mut cell.commits.lock();
            for ((topic, partition), committed) in partitions.iter().zip(&committed) {
                if let Ok(Some(committed)) = committed {
                    let at = TopicPartition { topic: topic.name.shared(), partition: *partition };
                    written.remember_read(&log, &at, topic.index, committed);
                }
            }
        }
        Ok(committed)
    }

    /// Returns `true` if the group has stored offsets in a topic. All members get the answer of the first one that
    /// asks, because the starts that they write themselves do not count.
    pub(crate) fn has_read_before(
        &self,
        cell: &GroupCell,
        is_member: bool,
        topic: &TopicInner,
    ) -> Result<bool> {
        let name = topic.name.as_str();
        let has_offsets = |group: &GroupOffsets| group.partitions(name).next().is_some();
        let stored = self.with_replay(cell, |replay| replay.groups.get(&cell.id).is_some_and(has_offsets))?;
        let stored = stored == Some(true);
        let mut state = cell.state.lock();
        let slot = state.slots.find_mut(name, topic.index).filter(|_| is_member);
        Ok(slot.map_or(stored, |slot| *slot.was_read.get_or_insert(stored)))
    }

    /// Returns what the group knows about the start of a member's partition.
    pub(crate) fn start_of(&self, handle: &MemberHandle, topic: &TopicInner, partition: i32) -> GroupStart {
        let mut state = handle.cell.state.lock();
        let Some(place) = state.owned_by(handle, topic, partition) else { return GroupStart::Open };
        let is_new = state.slots.is_new(place);
        match *state.slots.start(place) {
            Some(offset) => GroupStart::At(offset),
            None if is_new => GroupStart::New,
            None => GroupStart::Open,
        }
    }

    /// Notes where a member begins to read a partition, unless an earlier owner has begun.
    pub(crate) fn note_start(&self, handle: &MemberHandle, topic: &TopicInner, partition: i32, at: Offset) {
        let mut state = handle.cell.state.lock();
        if let Some(place) = state.owned_by(handle, topic, partition) {
            state.slots.start(place).get_or_insert(at);
        }
    }

    /// Returns `true` if the member has exactly the partitions that the group and its topics give it now.
    pub(crate) fn is_settled(&self, handle: &MemberHandle) -> bool {
        let version = self.topics.version();
        self.with_state(&handle.cell, |state, _, _| {
            state.refresh(version, &|name| self.look(name));
            let member = state.members.get(&handle.no);
            state.target_epoch == state.epoch && member.is_some_and(|member| member.is_settled())
        })
    }
}
