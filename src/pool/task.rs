//! The records that a pool has read, and the attempts that it has made for them.

use std::time::Duration;

use crate::topic::internal::{ReadOrigin, Removal};
use crate::{Offset, SharedRecord};

/// Identifies a queue by the assignment of a partition and the hash of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct QueueId {
    pub(super) assignment: u64,
    pub(super) key: u64,
    /// The place of the topic among the preferred ones.
    pub(super) rank: usize,
}

/// The part of ordinary records. They can be taken together with any others of that kind.
pub(super) const NO_PART: u64 = 0;

/// A record that is not done.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) record: SharedRecord,
    /// Tells whether the log still has the record.
    pub(super) origin: Option<ReadOrigin>,
    /// Set if it has not. Then the record counts as done, and no handler gets it.
    pub(super) removal: Option<Removal>,
    pub(super) offset: Offset,
    pub(super) queue: QueueId,
    /// The size of the key and the value.
    pub(super) bytes: usize,
    /// The same with the headers.
    pub(super) memory: usize,
    /// When the pool has read it, if batches wait. For a record of a part, when it may be tried.
    pub(super) time: Duration,
    /// Numbers a half of a batch that was split, or a record that must be handled alone. Only records with the same
    /// number are taken together.
    pub(super) part: u64,
    /// How often the handler was called for it.
    pub(super) attempts: u32,
    /// The failed attempts of its current batch.
    pub(super) failures: u32,
    /// How many of these failures named no pause of their own. Each of them doubles the backoff.
    pub(super) backoffs: u8,
    /// The pool's count of handled records at the first of these failures, cut to 16 bits. If the count has changed
    /// since, other records have succeeded meanwhile.
    pub(super) handled_before: u16,
    /// How often the process has ended while the handler had it, since the handler has last returned for it.
    pub(super) crashes: u32,
    /// Its batch is a part of one that was given up.
    pub(super) is_split: bool,
    /// It waits, and counts for `waiting_bytes` instead of the buffer.
    pub(super) is_aside: bool,
}

impl Item {
    /// Returns about how much memory it takes as a record that waits, with a queue of its own.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.memory + 2 * size_of::<Item>()
    }

    /// Returns how much it counts for `waiting_bytes`.
    pub(super) fn aside_bytes(&self) -> usize {
        if self.is_aside { self.waiting_bytes() } else { 0 }
    }
}

/// The records that a thread is handling. There is at least one, and those of a queue follow each other.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) items: Vec<Item>,
    /// The group must get a note about crashes before the handler is called.
    pub(super) needs_note: bool,
    /// Its one record may have caused a crash, so nothing else is handled at the same time.
    pub(super) is_suspect: bool,
    /// Its outcome decides whether the circuit breaker closes.
    pub(super) is_trial: bool,
    /// How many of the records the handler has got in an attempt that has failed.
    pub(super) handed: usize,
    /// The number of the attempt, for the rate limit.
    pub(super) number: u64,
}

impl Task {
    pub(super) fn first(&self) -> &Item {
        &self.items[0]
    }

    /// Returns the earlier failed attempts.
    pub(super) fn failures(&self) -> u32 {
        self.first().failures
    }

    /// Counts a failed call for each record that the handler has got. `record` is the number of the last one, if the
    /// handler gets one at a time.
    pub(super) fn count_call(&mut self, record: Option<usize>) {
        self.handed = record.map_or(self.items.len(), |number| number + 1);
        for item in self.items.iter_mut().take(self.handed) {
            item.attempts = item.attempts.saturating_add(1);
            item.crashes = 0;
        }
    }
}
