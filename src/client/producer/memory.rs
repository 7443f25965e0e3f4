//! The memory of a producer's batches, which `buffer.memory` limits.
//!
//! Invariants:
//! - A batch has claimed at least the size of its records, from before they are added until it is appended or fails.
//! - A batch gets no spare buffer of more than twice the size that it has claimed.
//! - Senders that wait for memory are served in order: a sender leaves free what all earlier ones wait for. Only a
//!   sender that must not wait takes whatever is free: a callback, an async task, or one with a `max.block.ms` of 0.

use std::time::{Duration, Instant};

use super::ProducerShared;
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::{Ordering, callback};
use crate::format::record::{BatchBuilder, Sealed};
use crate::log::CapacityWait;

/// While at most `buffer.memory` divided by this is used, a new batch claims `batch.size`, so it can take any spare
/// buffer and never has to grow.
const PLENTY_PART: usize = 8;

/// After a batch of this size, the buffer is filled with zeros again before it is used.
const REFILLED_BYTES: usize = 4 * 1024;

/// The senders of a producer that wait for buffer memory.
#[derive(Debug, Default)]
pub(super) struct BlockedSenders {
    /// The number of each sender and the bytes that it needs, in the order of their arrival.
    requests: Vec<(u64, usize)>,
    next_number: u64,
    /// Increases when memory is released, when a sender leaves, and when there is a new batch that could be appended to
    /// free its memory.
    events: u64,
}

/// The place of a sender among those that wait for buffer memory. Dropping it lets the later ones move up.
pub(super) struct MemoryWait<'p> {
    producer: &'p ProducerShared,
    number: u64,
    pub(super) bytes: usize,
    began: Instant,
}

/// Which of the waiting senders go before one that claims memory.
#[derive(Clone, Copy)]
pub(super) enum Precedence {
    /// None of them, because this sender must not wait.
    First,
    /// Those that have begun to wait before the one with this number.
    Waiting(u64),
    Last,
}

impl MemoryWait<'_> {
    pub(super) fn precedence(&self) -> Precedence {
        if self.producer.config.max_block_ms == 0 {
            Precedence::First
        } else {
            Precedence::Waiting(self.number)
        }
    }

    /// Appends lingering batches until the memory is free, but does not claim it. If no batch lingers, it sleeps until
    /// another thread releases memory or opens a batch. Returns `BufferFull` after `max.block.ms`.
    pub(super) fn wait(&self) -> Result<()> {
        let producer = self.producer;
        let deadline = self.began + Duration::from_millis(producer.config.max_block_ms);
        // The batches that linger now are appended even after the deadline, so that a sender that does not wait gets
        // the memory which it can free itself.
        let mut drains_left = producer.lingering.lock().len() + 1;
        loop {
            // Read before the check of the memory, so that any later change is noticed.
            let events_before = producer.blocked.lock().events;
            let used = producer.buffered_bytes.load(Ordering::SeqCst);
            if producer.has_free_memory(used + producer.bytes_before(self.precedence()), self.bytes) {
                return Ok(());
            }
            let in_time = if drains_left == 0 && Instant::now() >= deadline {
                false
            } else if let Some(queue) = producer.next_to_append() {
                drains_left = drains_left.saturating_sub(1);
                queue.drain_all(Some(deadline))?
            } else {
                let mut blocked = producer.blocked.lock();
                blocked.events != events_before || producer.memory_changed.wait_until(&mut blocked, deadline)
            };
            if !in_time {
                return Err(ErrorKind::BufferFull { waited: self.began.elapsed() }.into());
            }
        }
    }
}

impl Drop for MemoryWait<'_> {
    fn drop(&mut self) {
        self.producer.blocked.lock().requests.retain(|(number, _)| *number != self.number);
        self.producer.blocked_senders.fetch_sub(1, Ordering::SeqCst);
        self.producer.notify_blocked_senders();
    }
}

impl ProducerShared {
    /// Returns how much memory a new batch claims, if the last one of its partition had `last_batch_bytes`. When memory
    /// is scarce, batches begin small and grow, so that many partitions can have an open one at the same time.
    pub(super) fn initial_claim(&self, batch_size: usize, last_batch_bytes: usize) -> usize {
        if self.buffered_bytes.load(Ordering::Relaxed) <= self.config.buffer_memory / PLENTY_PART {
            return batch_size;
        }
        batch_size.min(last_batch_bytes + last_batch_bytes / 4)
    }

    /// Returns the precedence of a sender that has not waited yet. A callback, an async task and a sender with a
    /// `max.block.ms` of 0 are not held up while memory is free.
    pub(super) fn precedence_of_new(&self, wait: Option<&CapacityWait>) -> Precedence {
        let is_task = wait.is_some_and(CapacityWait::is_of_task);
        let must_not_wait = is_task || self.config.max_block_ms == 0 || callback::is_inside();
        if must_not_wait { Precedence::First } else { Precedence::Last }
    }

    /// Claims `bytes` of `buffer.memory` for a batch. Returns `false` if not enough is left after the senders that go
    /// first.
    pub(super) fn try_claim_memory(&self, bytes: usize, precedence: Precedence) -> bool {
        let promised = self.bytes_before(precedence);
        let add = |used| if self.has_free_memory(used + promised, bytes) { Some(used + bytes) } else { None };
        self.buffered_bytes.fetch_update(Ordering::SeqCst, Ordering::Relaxed, add).is_ok()
    }

    /// Returns how many bytes the senders that go first are waiting for.
    fn bytes_before(&self, precedence: Precedence) -> usize {
        let own = match precedence {
            Precedence::First => return 0,
            Precedence::Last if self.blocked_senders.load(Ordering::SeqCst) == 0 => return 0,
            Precedence::Last => u64::MAX,
            Precedence::Waiting(number) => number,
        };
        let blocked = self.blocked.lock();
        blocked.requests.iter().take_while(|(number, _)| *number < own).map(|(_, bytes)| bytes).sum()
    }

    fn has_free_memory(&self, used: usize, bytes: usize) -> bool {
        // A single batch always fits, however large it is.
        used == 0 || used + bytes <= self.config.buffer_memory
    }

    pub(super) fn release(&self, bytes: usize) {
        self.buffered_bytes.fetch_sub(bytes, Ordering::SeqCst);
        self.notify_blocked_senders();
    }

    /// Wakes the senders that wait for memory. It must be called after every change that may help them.
    pub(super) fn notify_blocked_senders(&self) {
        if self.blocked_senders.load(Ordering::SeqCst) > 0 {
            self.blocked.lock().events += 1;
            self.memory_changed.notify_all();
        }
    }

    /// Adds a sender that needs `bytes` to those that wait. Inside a callback, which must not block, it fails at once.
    #[cold]
    pub(super) fn begin_memory_wait(&self, bytes: usize) -> Result<MemoryWait<'_>> {
        if callback::is_inside() {
            return Err(ErrorKind::BufferFull { waited: Duration::ZERO }.into());
        }
        self.blocked_senders.fetch_add(1, Ordering::SeqCst);
        let mut blocked = self.blocked.lock();
        let number = blocked.next_number;
        blocked.next_number += 1;
        blocked.requests.push((number, bytes));
        Ok(MemoryWait { producer: self, number, bytes, began: Instant::now() })
    }

    /// Returns a builder for the next batch, which reuses the buffer of an earlier one if possible.
    pub(super) fn builder(&self, capacity: usize, claimed_bytes: usize) -> BatchBuilder {
        let (_, spare_buffers) = &self.spare;
        // A spare buffer that is more than twice the size of the claim is dropped.
        match spare_buffers.try_recv() {
            Ok(buffer) if buffer.capacity() / 2 <= claimed_bytes => BatchBuilder::from_buffer(buffer),
            _ => BatchBuilder::new(capacity),
        }
    }

    /// Keeps the buffer of an appended batch for reuse, unless it is too large or enough buffers are kept.
    pub(super) fn recycle(&self, batch: Sealed) {
        let batch_bytes = batch.bytes().len();
        let mut buffer = batch.into_buffer();
        // The buffer's cache lines now belong to the CPU that appended the batch, so the next sender would miss on each
        // line in turn. After a large batch the buffer is therefore cleared: the next builder fills an empty buffer
        // with zeros before it writes, which fetches all lines at once.
        if batch_bytes >= REFILLED_BYTES {
            buffer.clear();
        }
        // Without this limit, an occasional large batch would in time make every spare buffer large.
        let capacity_max = batch_bytes.saturating_mul(16).max(REFILLED_BYTES);
        if buffer.capacity() <= capacity_max.min(2 * self.config.batch_size) {
            // The channel of spare buffers is bounded. If it is full, the buffer is dropped.
            let (spare_buffers, _) = &self.spare;
            let _ = spare_buffers.try_send(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::base::config::{ProducerConfig, TopicConfig};
    use crate::base::sync::Ordering;
    use crate::disk::SimDisk;
    use crate::store::{Maintenance, Store};
    use crate::topic::Record;

    #[test]
    fn growing_batches_stay_within_the_memory_keep_their_order_and_give_all_of_it_back() {
        const MEMORY: usize = 20_000;
        const PARTITIONS: i32 = 20;
        let store =
            Store::options().maintenance(Maintenance::Manual).disk(&SimDisk::new(1)).open("/s").unwrap();
        let topic = store.create_topic("t", TopicConfig::default().partitions(PARTITIONS as u32)).unwrap();
        let config =
            ProducerConfig::default().batch_size(4_000).buffer_memory(MEMORY).linger(Duration::from_secs(60));
        let producer = store.producer_with(config).unwrap();
        let shared = &producer.0.shared;
        let mut deliveries = Vec::new();
        for number in 0..2_000 {
            let value = vec![7; number as usize * 37 % 300];
            let record = Record::to(&topic).partition(number % PARTITIONS).value(&value);
            deliveries.push(producer.send(record).unwrap());
            let unwritten: usize = shared.all_queues().iter().map(|queue| queue.unwritten_bytes()).sum();
            let reserved = shared.buffered_bytes.load(Ordering::SeqCst);
            assert!(unwritten <= reserved && reserved <= MEMORY, "{unwritten}, {reserved}");
        }
        producer.flush().unwrap();
        assert_eq!(shared.buffered_bytes.load(Ordering::SeqCst), 0);
        for (number, delivery) in (0..).zip(deliveries) {
            assert_eq!(delivery.wait().unwrap().offset, number / i64::from(PARTITIONS));
        }
    }
}
