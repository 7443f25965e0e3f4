//! Lets code outside of a pool take turns with one: it passes over the records that a pool has done, and leaves its own
//! progress in the same form.

use std::mem;
use std::time::Duration;

use super::done_ahead::DoneAhead;
use super::early_writes::Pace;
use super::schedule::own_key;
use super::{done_earlier, done_topic};
use crate::groups::{GroupMetadata, OffsetAndMetadata};
use crate::{Consumer, Group, Offset, RecordRef, Result, TopicPartition};

/// This many records are each written when they are done. A write costs more than a handler that does nothing, so later
/// writes have a pause between them.
const UNPACED_WRITES: usize = 1_000;
const WRITE_PAUSE: Duration = Duration::from_millis(1);

/// The committed offset of a group in one partition, and the later records that are done. The caller goes through the
/// records in their order.
pub(crate) struct StoredPosition {
    group: Group,
    member: GroupMetadata,
    name: TopicPartition,
    committed: Offset,
    ahead: DoneAhead,
    /// The records that the caller has passed without finishing them.
    open: Vec<Offset>,
    /// Whether a record was finished since the last commit.
    has_finished: bool,
    unpaced_writes_left: usize,
    pace: Pace,
    /// The first error of a write since the last commit.
    written: Result<()>,
}

impl StoredPosition {
    /// Without a committed offset, the position is before the first record.
    pub(crate) fn load(group: &Group, consumer: &Consumer, name: TopicPartition) -> Result<StoredPosition> {
        let committed = consumer.committed([(&*name.topic, name.partition)])?.pop().flatten();
        let ahead = committed
            .as_ref()
            .and_then(|committed| done_earlier::load_or_warn(group, &name, &committed.metadata));
        Ok(StoredPosition {
            group: group.clone(),
            member: consumer.group_metadata()?,
            committed: committed.map_or(0, |committed| committed.offset),
            ahead: ahead.unwrap_or_default().of_topic(done_earlier::topic_checksum(group, &name)),
            name,
            open: Vec::new(),
            has_finished: false,
            unpaced_writes_left: UNPACED_WRITES,
            pace: Pace::default(),
            written: Ok(()),
        })
    }

    pub(crate) fn was_done_earlier(&self, record: RecordRef<'_>) -> bool {
        self.ahead.contains(record.offset(), || own_key(record) as u32)
    }

    /// Keeps the position before this record.
    pub(crate) fn leave_open(&mut self, record: RecordRef<'_>) {
        debug_assert!(self.open.last().is_none_or(|last| *last < record.offset()));
        self.open.push(record.offset());
    }

    /// Notes that a record is done, and writes that without a sync if the pace and the disk allow it.
    pub(crate) fn finish(&mut self, record: RecordRef<'_>) {
        self.ahead.finish(record.offset(), record.share().batch_crc());
        self.has_finished = true;
        if self.unpaced_writes_left == 0 && self.pace.time_left().is_some() {
            return;
        }
        self.unpaced_writes_left = self.unpaced_writes_left.saturating_sub(1);
        let mut bytes = 0;
        if self.group.has_space_for_early_writes() {
            let (offset, stored_bytes) = self.offset_at(record.offset() + 1);
            // A stored list costs a sync.
            if stored_bytes > 0 {
                self.unpaced_writes_left = 0;
            }
            bytes = stored_bytes + offset.metadata.len();
            let written = self.member.commit_async(&[(&*self.name.topic, self.name.partition, offset)]);
            if self.written.is_ok() {
                self.written = written;
            }
        }
        self.pace.pause(WRITE_PAUSE, bytes);
    }

    /// Commits that all records before `next` are done, except the open ones. Without a change it writes nothing, so a
    /// caller that keeps failing at one record does not write each time. After the commit, it returns the error of a
    /// write in [`StoredPosition::finish`], if one has failed.
    pub(crate) fn commit(&mut self, consumer: &mut Consumer, next: Offset) -> Result<()> {
        let first_undone = self.first_undone(next);
        if self.has_finished || first_undone != self.committed {
            let (offset, _) = self.offset_at(next);
            consumer.commit_offsets([(&*self.name.topic, self.name.partition, offset)])?;
            self.committed = first_undone;
            self.has_finished = false;
        }
        mem::replace(&mut self.written, Ok(()))
    }

    fn first_undone(&self, next: Offset) -> Offset {
        self.open.first().copied().unwrap_or(next)
    }

    /// Returns the offset to commit when the caller has come to `next`. A done list that is too long for its metadata
    /// is stored in a topic first, and the size of that list is returned too.
    fn offset_at(&mut self, next: Offset) -> (OffsetAndMetadata, usize) {
        let read = self.first_undone(next)..next;
        let mut metadata = String::new();
        let mut stored_bytes = 0;
        if !self.ahead.write(&mut metadata, read.clone(), &mut self.open.iter().copied()) {
            let list = self.ahead.whole(read.clone(), &mut self.open.iter().copied());
            stored_bytes = list.len();
            self.ahead.stored = done_topic::store(&self.group, &self.name, &list).ok().or(self.ahead.stored);
            metadata.clear();
            self.ahead.write(&mut metadata, read.clone(), &mut self.open.iter().copied());
        }
        (OffsetAndMetadata::from(read.start).metadata(metadata), stored_bytes)
    }
}
