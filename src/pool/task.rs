//! The records that a pool has read, and the attempts that it has made for them.

use std::time::Duration;

use crate::{Offset, SharedRecord};

/// Identifies a queue by the assignment of a partition and the hash of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct QueueId {
    pub(super) assignment: u64,
    pub(super) key: u64,
    /// The place of the topic among the preferred ones.
    pub(super) rank: usize,
}

/// The batch of records that have not failed. They can be taken together with any others of that kind.
pub(super) const ANY_BATCH: u64 = 0;

/// A record that is not done.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) record: SharedRecord,
    pub(super) offset: Offset,
    pub(super) queue: QueueId,
    /// The size of the key and the value.
    pub(super) bytes: usize,
    /// When the pool has read it. Only set if batches wait.
    pub(super) read_at: Duration,
    /// Only records with the same number are taken together.
    pub(super) batch: u64,
    /// How often the handler was called for it.
    pub(super) attempts: u32,
    /// The failed attempts of its current batch.
    pub(super) failures: u32,
    /// How often the process has ended while the handler had it, since the handler has last returned for it.
    pub(super) crashes: u32,
    /// Its batch is a part of one that was given up.
    pub(super) is_split: bool,
    /// The memory that it takes as a record that waits and does not count as buffered, or 0.
    pub(super) aside_bytes: usize,
}

/// The records that a thread is handling. There is at least one, and those of a queue follow each other.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) items: Vec<Item>,
    /// The group must get a note about crashes before the handler is called.
    pub(super) needs_note: bool,
    /// Its one record may have caused a crash, so nothing else is handled at the same time.
    pub(super) is_suspect: bool,
}

impl Task {
    pub(super) fn first(&self) -> &Item {
        &self.items[0]
    }

    /// Returns the earlier failed attempts.
    pub(super) fn failures(&self) -> u32 {
        self.first().failures
    }
}
