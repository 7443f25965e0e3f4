//! The destination of the records of `write`: a producer if the command has the store open, and otherwise the inbox of
//! the program that has.

use std::sync::{Mutex, MutexGuard, PoisonError};

use logstead::inbox::Inbox;
use logstead::inbox::command::Feed;
use logstead::{Acks, Compression, Partition, Producer, Record, Result, Store, Topic};

use crate::settings::producer_config;

pub(super) enum Outlet {
    Own(Producer),
    Beside(Box<Mutex<Feed>>),
}

pub(super) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Outlet {
    /// Opens a producer, or a feed to the inbox if another program has the store open. `name` makes it a named
    /// producer.
    pub(super) fn open(
        inbox: &Inbox,
        topic: &Topic,
        name: Option<&str>,
        compression: Compression,
    ) -> Result<Outlet> {
        if inbox.is_beside() {
            return Ok(Outlet::Beside(Box::new(Mutex::new(inbox.feed(topic, name, compression)?))));
        }
        let mut config = producer_config(compression);
        if let Some(name) = name {
            config = config.producer_name(name);
        }
        inbox.store().producer_with(config).map(Outlet::Own)
    }

    pub(super) fn send(&self, record: Record<'_>) -> Result<()> {
        match self {
            Outlet::Own(producer) => producer.send(record).map(drop),
            Outlet::Beside(feed) => lock(feed).send(record),
        }
    }

    pub(super) fn flush(&self) -> Result<()> {
        match self {
            Outlet::Own(producer) => producer.flush(),
            Outlet::Beside(feed) => lock(feed).flush(),
        }
    }

    /// Commits a record to the partition `to` of another topic. Call it after a flush. Through an inbox it is refused
    /// if a later run has fenced this one.
    pub(super) fn note(&self, to: &Partition, record: Record<'_>) -> Result<()> {
        match self {
            Outlet::Own(_) => to.append([record], None, Acks::All).map(drop),
            Outlet::Beside(_) => self.send(record.partition(to.number())).and_then(|()| self.flush()),
        }
    }

    pub(super) fn partition_for_key(&self, topic: &Topic, key: &[u8]) -> Result<i32> {
        match self {
            Outlet::Own(producer) => producer.partition_for_key(topic.name(), key),
            Outlet::Beside(feed) => Ok(lock(feed).partition_for_key(key)),
        }
    }

    pub(super) fn last_offset(&self, topic: &Topic, partition: i32) -> Result<Option<i64>> {
        match self {
            Outlet::Own(producer) => producer.last_offset(topic.name(), partition),
            Outlet::Beside(feed) => Ok(lock(feed).last(partition).map(|(offset, _)| offset)),
        }
    }

    /// Returns an offset that separates the flushed records from the next ones. Through an inbox it also returns the
    /// next sequence number, because the program's own records can be interleaved with those of the command.
    pub(super) fn resume_point(&self, topic: &Topic, partition: i32) -> Result<(i64, Option<i32>)> {
        let Outlet::Beside(feed) = self else {
            return Ok((topic.partition(partition)?.try_log_end_offset()?, None));
        };
        let feed = lock(feed);
        Ok((feed.last(partition).map_or(0, |(offset, _)| offset + 1), Some(feed.next_sequence(partition))))
    }

    /// Returns how many records an earlier run of the command has stored in a partition since a point that it had
    /// saved, even if they were deleted since. The point comes from [`Outlet::resume_point`]: `end` is the offset from
    /// which the counted records lie, and `sequence` is the producer's sequence number for the first of them.
    pub(super) fn stored_since(
        &self,
        store: &Store,
        topic: &Topic,
        partition: i32,
        (end, sequence): (i64, Option<i32>),
    ) -> Result<u64> {
        let Some(last_offset) = self.last_offset(topic, partition)?.filter(|last_offset| *last_offset >= end)
        else {
            return Ok(0);
        };
        // Without a sequence number the command had the store to itself, so all offsets from `end` on are its own.
        let Some(first_sequence) = sequence else { return Ok(last_offset.abs_diff(end) + 1) };
        // With a sequence number, the earlier run wrote through the inbox of another program, whose records can lie in
        // between. So count by sequence numbers. The last one comes from the store if this run has opened it (`Own`),
        // and else from the inbox (`Beside`).
        let last_sequence = match self {
            Outlet::Own(_) => {
                let producers = store.describe_producers(topic.name(), partition)?;
                producers
                    .iter()
                    .find(|state| state.last_offset == last_offset)
                    .map(|state| state.last_sequence)
            }
            Outlet::Beside(feed) => lock(feed).last(partition).map(|(_, sequence)| sequence),
        };
        let Some(last_sequence) = last_sequence else { return Ok(0) };
        // Sequence numbers wrap around after `i32::MAX`.
        let distance = last_sequence.wrapping_sub(first_sequence) & i32::MAX;
        Ok(u64::from(distance.unsigned_abs()) + 1)
    }
}
