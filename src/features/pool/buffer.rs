//! How much a pool reads ahead in each partition.

use std::collections::VecDeque;

use super::config::PoolConfig;
use super::task::Item;
use crate::wall::{PollLimit, TurnLimit};

/// A number of records and their memory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Amount {
    records: usize,
    bytes: usize,
}

impl Amount {
    /// Counts a record, unless it is set aside.
    pub(super) fn add(&mut self, item: &Item) {
        if !item.is_aside {
            self.records += 1;
            self.bytes += item.memory;
        }
    }

    /// Undoes [`Amount::add`].
    pub(super) fn remove(&mut self, item: &Item) {
        if !item.is_aside {
            self.records -= 1;
            self.bytes -= item.memory;
        }
    }

    /// Returns the memory of the records together with the pool's own data about them.
    pub(super) fn total_bytes(self) -> usize {
        self.bytes + self.records * Item::OVERHEAD_BYTES
    }

    fn reaches(self, limit: Amount) -> bool {
        self.records >= limit.records || self.bytes >= limit.bytes
    }

    fn is_over_half_of(self, limit: Amount) -> bool {
        self.records > limit.records / 2 || self.bytes > limit.bytes / 2
    }
}

/// The read-ahead limit of one partition: its part of the buffer, or two batches if that is more.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Share {
    of_buffer: Amount,
    least: Amount,
}

impl Share {
    /// Returns the read-ahead limit of one of `partitions` partitions: an equal part of the pool's buffer
    /// (`of_buffer`), but at least two batches for the handler (`least`).
    pub(super) fn new(config: &PoolConfig, partitions: usize) -> Share {
        let part = |all: usize| (all / partitions.max(1)).max(1);
        let batch = config.batch_limits();
        // If the handler takes one record at a time, the minimum is a single record of any size.
        let least = if batch.records == 1 {
            Amount { records: 1, bytes: 1 }
        } else {
            Amount { records: batch.records.saturating_mul(2), bytes: batch.bytes.saturating_mul(2) }
        };
        let of_buffer = Amount { records: part(config.buffered_records), bytes: part(config.buffered_bytes) };
        Share { of_buffer, least }
    }

    /// Returns how much one poll may add to its partitions, while all of them together have `buffered_bytes`.
    ///
    /// While less than half of the buffer is in use, one partition can borrow the rest of that half. So a busy
    /// partition among many idle ones is not read in tiny steps.
    pub(super) fn poll_limit(&self, config: &PoolConfig, buffered_bytes: usize) -> PollLimit {
        let spare_bytes = (config.buffered_bytes / 2).saturating_sub(buffered_bytes);
        PollLimit {
            first_turn: self.turn_limit(self.of_buffer.bytes.max(spare_bytes)),
            later_turns: self.turn_limit(self.of_buffer.bytes),
        }
    }

    /// Half of `bytes` is for the records as they were read. The pool's own data about them takes about the other half,
    /// and all of `bytes` if each has a queue of its own. A turn can always fill a batch for the handler.
    fn turn_limit(&self, bytes: usize) -> TurnLimit {
        TurnLimit {
            bytes: (bytes / 2).max(self.least.bytes / 2).max(1),
            small_records: (bytes / Item::OVERHEAD_BYTES).max(self.least.records / 2).max(1),
            small_record_bytes: Item::OVERHEAD_BYTES,
        }
    }

    /// Frees the capacity that a list with an entry for each record has gained while its partition has borrowed. In a
    /// long backlog each partition borrows once, and all would keep that capacity.
    pub(super) fn release_borrowed<T>(&self, list: &mut VecDeque<T>) {
        let own_records = self.turn_limit(self.of_buffer.bytes).small_records;
        // Halving a list that is a quarter full takes constant time for each record on average.
        if list.capacity() > own_records && list.len() < list.capacity() / 4 {
            list.shrink_to(2 * list.len());
        }
    }

    /// Returns `true` if a partition with this amount `buffered` has to be paused.
    pub(super) fn is_full(&self, buffered: Amount) -> bool {
        buffered.reaches(self.of_buffer) && buffered.reaches(self.least)
    }

    /// Returns `true` if a partition with this amount `buffered` is low enough to be resumed. One that is not has
    /// enough records for a batch.
    pub(super) fn is_low(&self, buffered: Amount) -> bool {
        !(buffered.is_over_half_of(self.of_buffer) && buffered.is_over_half_of(self.least))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the capacity of a list that has had a whole poll, when one record of it is left.
    fn capacity_left(partitions: usize) -> usize {
        let share = Share::new(&PoolConfig::default(), partitions);
        let mut list = VecDeque::from_iter(0..500);
        while list.len() > 1 {
            list.pop_front();
            share.release_borrowed(&mut list);
        }
        assert_eq!(list, [499]);
        list.capacity()
    }

    #[test]
    fn a_list_keeps_only_the_capacity_of_its_own_share() {
        assert!(capacity_left(1) >= 500);
        assert!(capacity_left(1_000) * Item::OVERHEAD_BYTES <= PoolConfig::default().buffered_bytes / 1_000);
    }
}
