//! Where a group begins to read a partition.
//!
//! Invariants:
//! - The first reader of a partition chooses its start. Later members begin there, too, as long as the group has any.
//! - A start is written like a commit, with the metadata [`START`], and only where
//!   the group has no offset. Only consumers that begin to read, the lag and retention see it.
//! - The start of an idle group is idle too, because the tombstones of its partition have not waited.
//! - A partition is new to the group if it was created after a member had subscribed to its topic. All its records
//!   were written for the group.

use std::collections::BTreeSet;

use super::codec::{AWAITED, START};
use super::offsets::{Change, Written};
use super::replay::{GroupOffsets, StoredOffsets};
use super::slowest::idle_since;
use super::{GroupCell, Groups, MemberHandle, OffsetAndMetadata};
use crate::base::error::Result;
use crate::base::sync::{Arc, Ordering};
use crate::base::types::{Offset, TopicPartition};
use crate::topic::TopicInner;

impl OffsetAndMetadata {
    /// Returns `true` if the group began at this offset, and has committed none.
    pub(super) fn is_start(&self) -> bool {
        [START, AWAITED].contains(&&*self.metadata)
    }
}

/// What a group knows about the start of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupStart {
    Committed(Offset),
    /// An earlier consumer began at this offset, and has stored it.
    Stored(Offset),
    /// An earlier member began at this offset.
    Noted(Offset),
    /// No consumer has begun, and the partition is new to the group.
    New,
    /// No consumer has begun, but the group has read the topic before, or its pattern has matched a further topic.
    Added,
    /// No consumer has begun, and the group has no history in the topic.
    Open,
}

/// How a consumer gets its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Partitions,
    WholeTopics,
    Names,
    Pattern,
}

impl Route {
    /// Returns `true` if the consumer subscribes, and so is a member of the group.
    fn is_member(self) -> bool {
        matches!(self, Route::Names | Route::Pattern)
    }
}

impl Groups {
    /// Returns what the group knows about where to begin in each of these partitions. That is a committed offset, or
    /// the offset at which an earlier consumer began (its start). Without either, the result says whether the partition
    /// is new, and whether the group has a history in the topic, which means that it has offsets there.
    /// `route` says how the consumer gets its partitions.
    pub(crate) fn starts_of(
        &self,
        cell: &GroupCell,
        route: Route,
        partitions: &[(&TopicInner, i32)],
    ) -> Result<Vec<Result<GroupStart>>> {
        let names: Vec<_> = partitions.iter().map(|(topic, number)| (topic.name.as_str(), *number)).collect();
        // Get the group's partition of `__consumer_offsets` before the offsets are read from it. `remember_read` below
        // caches them for this log, so they are never used if the log is reopened meanwhile.
        let log = self.log_of(&cell.id)?;
        let stored = self.stored(cell, &names)?;
        // Find the topics in which the group has an offset: first among these partitions, and below among all others.
        let mut topics_with_history = BTreeSet::new();
        for ((topic, partition), stored) in partitions.iter().zip(&stored) {
            let (Some(log), Ok(Some(stored))) = (&log, stored) else { continue };
            topics_with_history.insert(topic.index);
            // For a member, remember the stored offset, so that a commit of the same position writes nothing. But an
            // idle one must be renewed.
            if route.is_member() && !self.may_be_idle_in(cell, topic, *partition) {
                let at = TopicPartition { topic: topic.name.shared(), partition: *partition };
                cell.commits.lock().remember_read(log, &at, topic.index, stored);
            }
        }
        let mut awaited_topics = BTreeSet::new();
        // Search the group's offsets in all partitions of these topics.
        let has_offsets = self.with_replay(cell, |replay| {
            let group = replay.groups.get(&cell.id)?;
            for (topic, _) in
                partitions.chunk_by(|(a, _), (b, _)| a.index == b.index).filter_map(<[_]>::first)
            {
                // Any offset counts as history, with one exception: for a consumer that was assigned single partitions,
                // a stored start without a commit does not. Programs that share a topic in this way begin its
                // partitions independently.
                let counts_as_history = |partition| {
                    let value = group.offset(topic.name.as_str(), partition);
                    route != Route::Partitions || value.is_none_or(|value| value.metadata != START)
                };
                if group.partitions(topic.name.as_str()).any(counts_as_history) {
                    topics_with_history.insert(topic.index);
                }
                awaited_topics.extend(group.awaits(topic.name.as_str()).then_some(topic.index));
            }
            Some(group.offsets().next().is_some())
        })?;
        // The slots keep the first member's answers about the history for all members, because the starts that these
        // members write themselves must not count as history.
        let slots = &mut cell.state.lock().slots;
        let had_offsets =
            route.is_member() && *slots.had_offsets.get_or_insert(has_offsets == Some(Some(true)));
        // A pattern also stands for the topics that were created since the group last ran. If records of those are
        // deleted already, the group has missed them.
        let resumes_pattern = had_offsets && route == Route::Pattern;
        let mut starts = Vec::with_capacity(partitions.len());
        for ((topic, partition), stored) in partitions.iter().zip(stored) {
            let mut slot =
                if route.is_member() { slots.find_mut(topic.name.as_str(), topic.index) } else { None };
            let mut was_read = resumes_pattern || topics_with_history.contains(&topic.index);
            if let Some(slot) = &mut slot {
                was_read = *slot.was_read.get_or_insert(was_read);
                if awaited_topics.contains(&topic.index) {
                    slot.first_new = 0;
                }
            }
            // A noted start is the offset at which an earlier member began. It is known only in memory.
            let noted_start = slot.as_ref().and_then(|slot| slot.starts.get(partition).copied());
            let is_new_partition = slot.is_some_and(|slot| *partition as u32 >= slot.first_new);
            starts.push(stored.map(|stored| match (stored, noted_start) {
                (Some(stored), _) if stored.is_start() => GroupStart::Stored(stored.offset),
                (Some(stored), _) => GroupStart::Committed(stored.offset),
                (None, Some(noted_start)) => GroupStart::Noted(noted_start),
                _ if is_new_partition => GroupStart::New,
                _ if was_read => GroupStart::Added,
                _ => GroupStart::Open,
            }));
        }
        Ok(starts)
    }

    /// Notes where a member begins to read a partition, unless an earlier owner has begun.
    pub(crate) fn note_start(&self, handle: &MemberHandle, topic: &TopicInner, partition: i32, at: Offset) {
        if let Some(slot) = handle.cell.state.lock().slots.find_mut(topic.name.as_str(), topic.index) {
            slot.starts.entry(partition).or_insert(at);
        }
    }

    /// Durably stores `starts`, the offsets at which the group begins to read partitions, in `__consumer_offsets`.
    /// The `awaited` topics do not exist yet, and get the start 0 in their first partition. A partition that has an
    /// offset is skipped. A consumer that is no member may store starts only while the group is empty.
    pub(crate) fn store_starts(
        &self,
        cell: &GroupCell,
        route: Route,
        starts: &[(Arc<TopicInner>, i32, Offset)],
        awaited: &[Arc<str>],
    ) -> Result<()> {
        for log in starts.iter().filter_map(|(topic, partition, _)| topic.opened_log(*partition)) {
            self.moving_back().before_start(&log)?;
        }
        let now = self.env.checked_now();
        let decide = |group: &GroupOffsets, written: &Written, _: &StoredOffsets| {
            if !route.is_member() {
                cell.check_empty(&cell.state.lock())?;
            }
            // Skip the topics that were deleted or created again meanwhile.
            let starts = starts.iter().filter(|(topic, ..)| {
                self.lookup_topic(topic.name.as_str())
                    .is_some_and(|(current_index, _)| current_index == topic.index)
            });
            let starts = starts.map(|(topic, partition, offset)| {
                let commit_ms = idle_since(group, topic, &now).unwrap_or(now.now_ms);
                (topic.name.shared(), *partition, *offset, START, commit_ms)
            });
            let all =
                starts.chain(awaited.iter().map(|topic| (Arc::clone(topic), 0, 0, AWAITED, now.now_ms)));
            let changes = all.filter_map(|(topic, partition, offset, metadata, commit_ms)| {
                // The offsets that were read back from the log lack those of a transaction that is being committed. So
                // while there is such a transaction, skip each partition for which an offset was written.
                let is_pending = written.undecided > 0 && written.partitions(&topic).any(|p| p == partition);
                let has_offset =
                    group.topics.get(&topic).is_some_and(|of_topic| of_topic.contains_key(&partition));
                if is_pending || has_offset {
                    return None;
                }
                let value = cell.value(&OffsetAndMetadata::from(offset).metadata(metadata), commit_ms);
                Some(Change::Offset { topic, partition, value: Some(value) })
            });
            Ok(changes.collect())
        };
        self.env.retry_on_full_disk(|| self.rewrite_as_written(cell, decide).map(drop))
    }

    /// Returns `true` if the group has meant partitions for this member that other members still have. Returns `None`
    /// while that is not decided, or the member has yet to act on it.
    pub(crate) fn waits_for_others(&self, handle: &MemberHandle) -> Option<bool> {
        let state = handle.cell.state.lock();
        let member = state.members.get(&handle.no)?;
        let has_news = member.joining.signal.news.load(Ordering::SeqCst);
        let is_decided = state.target_epoch == state.epoch && !has_news;
        is_decided.then_some(member.owned.len() < member.target.len())
    }

    /// Returns `true` if the member has exactly the partitions that the group and its topics give it now.
    pub(crate) fn is_reconciled(&self, handle: &MemberHandle) -> bool {
        let version = self.topics.version();
        self.with_state(&handle.cell, |state, _, _| {
            state.refresh(version, &|name| self.lookup_topic(name));
            let member = state.members.get(&handle.no);
            state.target_epoch == state.epoch && member.is_some_and(|member| member.is_reconciled())
        })
    }
}
