//! Which records of a partition are done.

use std::collections::VecDeque;

use super::buffer::Amount;
use super::crashes::CrashNotes;
use super::done_ahead::DoneAhead;
use super::task::Item;
use crate::{Offset, OffsetAndMetadata, TopicPartition};

#[derive(Debug)]
pub(super) struct PartitionState {
    pub(super) name: TopicPartition,
    /// The records that were added, beginning with the first one that is not done. The flag says whether a record is
    /// done, and the number is the hash of its key. Later records that are done may be missing.
    added: VecDeque<(Offset, bool, u32)>,
    /// The offset where reading continues after the added records, or where it begins.
    pub(super) position: Option<Offset>,
    pub(super) committed: Option<Offset>,
    /// Records that were added and are not done.
    pub(super) open: usize,
    /// Those of them that count for the partition's share of the buffer: they are neither being handled nor set aside.
    pub(super) buffered: Amount,
    pub(super) in_flight: usize,
    pub(super) paused: bool,
    pub(super) leaving: bool,
    /// `None` if the pool does not count crashes.
    pub(super) notes: Option<CrashNotes>,
    pub(super) ahead: DoneAhead,
}

/// A snapshot of [`PartitionState`] for callers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PartitionSnapshot {
    pub(super) name: TopicPartition,
    /// A checksum of the id of the topic that was assigned.
    pub(super) topic: Option<u32>,
    pub(super) done: Option<Offset>,
    pub(super) committed: Option<Offset>,
    pub(super) open: usize,
    pub(super) in_flight: usize,
    pub(super) paused: bool,
}

impl PartitionState {
    pub(super) fn new(name: &TopicPartition, committed: Option<Offset>, notes: Option<CrashNotes>) -> Self {
        PartitionState {
            name: name.clone(),
            added: VecDeque::new(),
            position: committed,
            committed,
            open: 0,
            buffered: Amount::default(),
            in_flight: 0,
            paused: false,
            leaving: false,
            notes,
            ahead: DoneAhead::default(),
        }
    }

    /// Returns the lowest offset that is not done.
    pub(super) fn done(&self) -> Option<Offset> {
        self.added.front().map(|(offset, ..)| *offset).or(self.position)
    }

    pub(super) fn add(&mut self, item: &Item) {
        // Otherwise the memory would grow for as long as one record waits.
        if self.added.len() > 1_024 + 2 * self.open {
            self.added.retain(|(_, done, _)| !done);
        }
        self.added.push_back((item.offset, false, item.queue.key as u32));
        self.position = Some(item.offset + 1);
        self.buffered.add(item);
        self.open += 1;
    }

    pub(super) fn finish(&mut self, item: &Item) {
        let offset = item.offset;
        self.ahead.finish(offset, item.record.batch_crc());
        let at = match self.added.front() {
            Some((first, ..)) if *first == offset => Ok(0),
            _ => self.added.binary_search_by_key(&offset, |(offset, ..)| *offset),
        };
        if let Some((_, done, _)) = at.ok().and_then(|at| self.added.get_mut(at))
            && !std::mem::replace(done, true)
        {
            self.open -= 1;
        }
        while self.added.front().is_some_and(|(_, done, _)| *done) {
            self.added.pop_front();
        }
    }

    /// Returns an offset to commit, with the notes about crashes and about later records that are done.
    pub(super) fn with_note(&self, offset: Offset) -> OffsetAndMetadata {
        let note = self.notes.as_ref().map(|notes| notes.text(offset, self.leaving));
        let mut note = note.unwrap_or_default();
        let open = self.added.iter().filter(|(_, done, _)| !done).map(|(offset, _, key)| (*offset, *key));
        self.ahead.write(&mut note, offset..self.position.map_or(offset, |at| at.max(offset)), open);
        OffsetAndMetadata::from(offset).metadata(note)
    }

    pub(super) fn view(&self) -> PartitionSnapshot {
        let PartitionState { committed, open, in_flight, paused, .. } = *self;
        let (name, topic) = (self.name.clone(), self.ahead.topic);
        PartitionSnapshot { name, topic, done: self.done(), committed, open, in_flight, paused }
    }
}
