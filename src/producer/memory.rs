//! The memory of a producer's batches, which `buffer.memory` limits.
//!
//! Invariants:
//! - A batch has reserved at least the size of its records, from before they are added until it is appended or fails.
//! - A batch gets no spare buffer of more than twice the size that it has reserved.

use std::time::{Duration, Instant};

use super::ProducerShared;
use crate::error::{ErrorKind, Result};
use crate::record::{BatchBuilder, Sealed};
use crate::sync::{Ordering, callback};

/// While at most this part of `buffer.memory` is used, a new batch reserves `batch.size`, so it can take any spare
/// buffer and never has to grow.
const PLENTY_PART: usize = 8;

/// After a batch of this size, the buffer is filled with zeros again before it is used.
const REFILLED_BYTES: usize = 4 * 1024;

impl ProducerShared {
    /// Returns what a new batch reserves, if the last one of its partition had `last_batch_bytes`. Batches for many
    /// partitions begin small and grow, so that all of them can be open at the same time.
    pub(super) fn first_reservation(&self, batch_size: usize, last_batch_bytes: usize) -> usize {
        if self.buffered_bytes.load(Ordering::Relaxed) <= self.config.buffer_memory / PLENTY_PART {
            return batch_size;
        }
        batch_size.min(last_batch_bytes + last_batch_bytes / 4)
    }

    /// Reserves memory for a batch. Returns `false` if not enough is left.
    pub(super) fn reserve(&self, bytes: usize) -> bool {
        let add = |used| if self.has_room(used, bytes) { Some(used + bytes) } else { None };
        self.buffered_bytes.fetch_update(Ordering::SeqCst, Ordering::Relaxed, add).is_ok()
    }

    fn has_room(&self, used: usize, bytes: usize) -> bool {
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
            *self.room.lock() += 1;
            self.moved.notify_all();
        }
    }

    /// Waits for memory. As long as batches wait, this appends them.
    #[cold]
    pub(super) fn make_room(&self, bytes: usize) -> Result<()> {
        if callback::check_outside("send").is_err() {
            return Err(ErrorKind::BufferFull { waited: Duration::ZERO }.into());
        }
        self.blocked_senders.fetch_add(1, Ordering::SeqCst);
        let found = self.wait_for_room(bytes);
        self.blocked_senders.fetch_sub(1, Ordering::SeqCst);
        found
    }

    fn wait_for_room(&self, bytes: usize) -> Result<()> {
        let start = Instant::now();
        let deadline = start + Duration::from_millis(self.config.max_block_ms);
        loop {
            // Read before the check of the memory, so that any later change is noticed.
            let seen = *self.room.lock();
            if self.has_room(self.buffered_bytes.load(Ordering::SeqCst), bytes) {
                return Ok(());
            }
            let in_time = match self.next_to_append() {
                Some(queue) => queue.drain_in_bounds(Some(deadline))?,
                None => {
                    let mut room = self.room.lock();
                    *room != seen || self.moved.wait_until(&mut room, deadline)
                }
            };
            if !in_time {
                return Err(ErrorKind::BufferFull { waited: start.elapsed() }.into());
            }
        }
    }

    /// Returns a builder for the next batch, which reuses the buffer of an earlier one if possible.
    pub(super) fn builder(&self, capacity: usize, reserved_bytes: usize) -> BatchBuilder {
        match self.spare.1.try_recv() {
            Ok(buffer) if buffer.capacity() / 2 <= reserved_bytes => BatchBuilder::from_buffer(buffer),
            _ => BatchBuilder::new(capacity),
        }
    }

    /// Keeps the buffer of an appended batch for reuse, unless it is too large or enough buffers are kept.
    pub(super) fn recycle(&self, batch: Sealed) {
        let used = batch.bytes().len();
        let mut buffer = batch.into_buffer();
        // The bytes are now in the cache of the processor that has appended them. A sender would wait for each cache
        // line in turn. It fills an empty buffer with zeros first, which fetches all lines at once.
        if used >= REFILLED_BYTES {
            buffer.clear();
        }
        // Without this limit, an occasional large batch would in time make every spare buffer large.
        let capacity_max = used.saturating_mul(16).max(REFILLED_BYTES);
        if buffer.capacity() <= capacity_max.min(2 * self.config.batch_size) {
            let _ = self.spare.0.try_send(buffer);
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
