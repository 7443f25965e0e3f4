//! Where a consumer begins to read a partition.
//!
//! In this order, the start is the offset of a seek, the group's committed offset, the start of an earlier member, or
//! what `auto.offset.reset` says. If that is not set, a group begins at the end only in a topic that is new to it.
//!
//! Invariants:
//! - All new partitions get their start together, including paused ones. It does not depend on when their turn comes.
//! - A member tells its group where it begins. If a later run of the program would choose a later offset, it also
//!   writes the start to the log of offsets.

use super::Consumer;
use super::position::{Assigned, Start};
use crate::config::{AutoOffsetReset, IsolationLevel};
use crate::error::Result;
use crate::group::{GroupStart, NewOffset};
use crate::log::{Log, stable_ends};
use crate::sorted::SortedSet;
use crate::sync::Arc;
use crate::topic::TopicInner;
use crate::types::Offset;

impl Consumer {
    /// Gives new partitions their positions. Returns an error if committed offsets cannot be read.
    #[inline]
    pub(super) fn start(&mut self) -> Result<()> {
        if !self.has_unstarted {
            return Ok(());
        }
        let read = self.start_at_committed();
        self.choose_starts();
        self.has_unstarted = self.assigned.iter().any(|assigned| assigned.start != Start::Done);
        read
    }

    fn start_at_committed(&mut self) -> Result<()> {
        let Some(member) = &self.member else { return Ok(()) };
        let awaited = self.assigned.iter().filter(|assigned| assigned.start == Start::AtCommitted);
        let partitions: Vec<_> = awaited.map(|assigned| (&*assigned.topic, assigned.partition)).collect();
        let committed = match &member.handle {
            _ if partitions.is_empty() => return Ok(()),
            Some(handle) => member.groups.stored_for_owner(handle, &partitions)?,
            None => {
                let names = partitions.iter().map(|(topic, partition)| (topic.name.as_str(), *partition));
                member.groups.stored(&member.cell, &names.collect::<Vec<_>>())?
            }
        };
        let mut read_before = SortedSet::new();
        if self.config.auto_offset_reset.is_none() {
            let open = partitions.iter().zip(&committed).filter(|(_, stored)| matches!(stored, Ok(None)));
            let mut topics: Vec<&TopicInner> = open.map(|((topic, _), _)| *topic).collect();
            topics.dedup_by_key(|topic| topic.index);
            for topic in topics {
                if member.groups.has_read_before(&member.cell, member.handle.is_some(), topic)? {
                    read_before.insert(topic.index);
                }
            }
        }
        let wants_all = self.config.auto_offset_reset == Some(AutoOffsetReset::Earliest);
        let mut outcome = Ok(());
        let awaited = self.assigned.iter_mut().filter(|assigned| assigned.start == Start::AtCommitted);
        for (assigned, committed) in awaited.zip(committed) {
            match committed {
                Ok(Some(committed)) if !committed.is_start() => assigned.start_at(committed.offset),
                Ok(start) => {
                    if member.handle.is_some() {
                        let at = (assigned.topic.index, assigned.partition);
                        member.signal.positions.lock().insert(at, assigned.show());
                    }
                    assigned.start = Start::ToChoose;
                    assigned.was_added |= read_before.contains(&assigned.topic.index);
                    // A program that is changed to read from the beginning gets the older records, too.
                    let start = start.filter(|_| !wants_all).map(|start| start.offset);
                    if let Some(start) = assigned.began_at.or(start) {
                        assigned.seek(start);
                    }
                }
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Chooses the starts of partitions without a committed offset. Where that fails, the next read returns the error,
    /// and the next call tries again.
    fn choose_starts(&mut self) {
        let reset = self.config.auto_offset_reset.unwrap_or_default();
        let member = self.member.as_ref().and_then(|member| Some((member, member.handle.as_ref()?)));
        let is_open = |assigned: &Assigned| assigned.start == Start::ToChoose;
        let needs_end =
            |assigned: &Assigned| reset == AutoOffsetReset::Latest && assigned.known_position().is_none();
        let open = self.assigned.iter().filter(|assigned| is_open(assigned));
        let logs: Vec<_> = open.map(|assigned| needs_end(assigned).then(|| assigned.log().ok())?).collect();
        let ends = self.ends_at_one_moment(&logs);
        let mut to_write = Vec::new();
        for (assigned, end) in self.assigned.iter_mut().filter(|assigned| is_open(assigned)).zip(ends) {
            let (topic, partition) = (Arc::clone(&assigned.topic), assigned.partition);
            if assigned.known_position().is_none() {
                let known = member.map(|(member, handle)| member.groups.start_of(handle, &topic, partition));
                let known = match known.unwrap_or(GroupStart::Open) {
                    GroupStart::Open if assigned.was_added => GroupStart::New,
                    known => known,
                };
                let start = match (known, reset) {
                    (GroupStart::At(start), _) => Some(start),
                    (GroupStart::New, AutoOffsetReset::Latest) => {
                        assigned.log().ok().map(|log| log.log_start())
                    }
                    (GroupStart::Open, AutoOffsetReset::Latest) => end,
                    _ => assigned.log().and_then(|log| assigned.reset_offset(&log, reset, &self.config)).ok(),
                };
                let Some(start) = start else {
                    if reset == AutoOffsetReset::None && self.member.is_some() {
                        // Somebody may commit an offset for it.
                        assigned.start = Start::AtCommitted;
                    }
                    continue;
                };
                assigned.seek(start);
                if matches!(reset, AutoOffsetReset::Latest | AutoOffsetReset::ByDuration(_)) {
                    to_write.push(NewOffset::start(&topic, partition, start));
                }
            }
            if let (Some((member, handle)), Some(start)) = (member, assigned.began_at) {
                member.groups.note_start(handle, &topic, partition, start);
            }
            assigned.start = Start::Done;
        }
        if member.is_some() && !to_write.is_empty() {
            // Reading must be possible on a full disk. The group has the starts in memory, and the next commit of the
            // program writes the positions or returns the error.
            let _ = self.commit_all(&to_write, true);
        }
    }

    /// Returns where this consumer has to stop in each log. A transaction is below all these ends or below none.
    pub(super) fn ends_of(&self, logs: Vec<Arc<Log>>) -> Result<Vec<Offset>> {
        let known = self.ends_at_one_moment(&logs.iter().cloned().map(Some).collect::<Vec<_>>());
        let level = self.config.get_isolation_level();
        logs.iter().zip(known).map(|(log, end)| end.map_or_else(|| log.read_end(level), Ok)).collect()
    }

    /// Like [`Consumer::ends_of`], with `None` where the end is not known.
    fn ends_at_one_moment(&self, logs: &[Option<Arc<Log>>]) -> Vec<Option<Offset>> {
        match self.config.get_isolation_level() {
            IsolationLevel::ReadCommitted if logs.iter().flatten().count() > 1 => {
                stable_ends(&self.topics.env, logs)
            }
            level => logs.iter().map(|log| log.as_ref()?.read_end(level).ok()).collect(),
        }
    }
}
