//! The memory of a producer's batches, which `buffer.memory` limits.
//!
//! Invariants:
//! - A batch has claimed at least the size of its records, from before they are added until it is appended or fails.
//! - A batch gets no spare buffer of more than twice the size that it has claimed.

use std::time::{Duration, Instant};

use super::ProducerShared;
use crate::error::{ErrorKind, Result};
use crate::record::{BatchBuilder, Sealed};
use crate::sync::{Ordering, callback};

/// While at most `buffer.memory` divided by this is used, a new batch claims `batch.size`, so it can take any spare
/// buffer and never has to grow.
const PLENTY_PART: usize = 8;

/// After a batch of this size, the buffer is filled with zeros again before it is used.
const REFILLED_BYTES: usize = 4 * 1024;

impl ProducerShared {
    /// Returns how much memory a new batch claims, if the last one of its partition had `last_batch_bytes`. When memory
    /// is scarce, batches begin small and grow, so that many partitions can have an open one at the same time.
    pub(super) fn initial_claim(&self, batch_size: usize, last_batch_bytes: usize) -> usize {
        if self.buffered_bytes.load(Ordering::Relaxed) <= self.config.buffer_memory / PLENTY_PART {
            return batch_size;
        }
        batch_size.min(last_batch_bytes + last_batch_bytes / 4)
    }

    /// Claims `bytes` of `buffer.memory` for a batch. Returns `false` if not enough is left.
    pub(super) fn try_claim_memory(&self, bytes: usize) -> bool {
        let add = |used| if self.has_free_memory(used, bytes) { Some(used + bytes) } else { None };
        self.buffered_bytes.fetch_update(Ordering::SeqCst, Ordering::Relaxed, add).is_ok()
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
            *self.memory_events.lock() += 1;
            self.memory_changed.notify_all();
        }
    }

    /// Blocks until `bytes` of buffer memory are free, for at most `max.block.ms`. It does not claim them. Inside a
    /// callback, which must not block, it fails at once.
    #[cold]
    pub(super) fn wait_for_memory(&self, bytes: usize) -> Result<()> {
        if callback::check_outside("send").is_err() {
            return Err(ErrorKind::BufferFull { waited: Duration::ZERO }.into());
        }
        self.blocked_senders.fetch_add(1, Ordering::SeqCst);
        let freed = self.drain_until_memory_is_free(bytes);
        self.blocked_senders.fetch_sub(1, Ordering::SeqCst);
        freed
    }

    /// Appends lingering batches until `bytes` of buffer memory are free. If no batch lingers, it sleeps until another
    /// thread releases memory or opens a batch. Returns `BufferFull` after `max.block.ms`.
    fn drain_until_memory_is_free(&self, bytes: usize) -> Result<()> {
        let start = Instant::now();
        let deadline = start + Duration::from_millis(self.config.max_block_ms);
        loop {
            // Read before the check of the memory, so that any later change is noticed.
            let events_before = *self.memory_events.lock();
            if self.has_free_memory(self.buffered_bytes.load(Ordering::SeqCst), bytes) {
                return Ok(());
            }
            // `in_time` is false once the deadline has passed. The thread sleeps only if no event has come since
            // `events_before`.
            let in_time = match self.next_to_append() {
                Some(queue) => queue.drain_all(Some(deadline))?,
                None => {
                    let mut events = self.memory_events.lock();
                    *events != events_before || self.memory_changed.wait_until(&mut events, deadline)
                }
            };
            if !in_time {
                return Err(ErrorKind::BufferFull { waited: start.elapsed() }.into());
            }
        }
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
    use crate::config::{ProducerConfig, TopicConfig};
    use crate::storage::SimDisk;
    use crate::store::{Maintenance, Store};
    use crate::sync::Ordering;
    use crate::topic::Record;

    #[test]
    fn growing_batches_stay_within_the_memory_keep_their_order_and_give_all_of_it_back() {
        const MEMORY: usize = 20_000;
        const PARTITIONS: i32 = 20;
        let store =
            Store::options().maintenance(Maintenance::Manual).disk(&SimDisk::new(1)).open("/s").unwrap();
        let topic = store.create_topic("t", TopicConfig::default().partitions(PARTITIONS as u32)).unwrap();
        let config = ProducerConfig::default().batch_size(4_000).buffer_memory(MEMORY).linger_ms(60_000);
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
