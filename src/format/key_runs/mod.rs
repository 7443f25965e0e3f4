//! The data structures of the index by key and by chosen headers. They are independent of the log that they index.
//!
//! A record has one entry for its key and one for each indexed header: a [`Hasher`]'s hash of the value, the record's
//! offset, and the position of its batch in the segment. As in an LSM tree, new entries are kept in memory ([`Recent`])
//! and later flushed to a sorted file ([`Run`]), and adjacent runs are merged into larger ones.
//!
//! Invariants:
//! - Entries are hints. The record at an offset may be gone, or it may have another key with the same hash.
//!   So the caller compares the record that it reads.
//! - A run is immutable. It records its last batch, so that one can check whether the log still has the indexed
//!   records.
//! - The bytes of a run are verified before they are used. Corruption is an error, never a panic.

mod hash;
mod recent;
mod run;
#[cfg(test)]
mod tests;
mod write;

use crate::base::types::Offset;

pub(crate) use hash::Hasher;
pub(crate) use recent::Recent;
pub(crate) use run::{Head, LastIndexed, Run, range_of};

/// The location of one indexed key or header value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    /// The hash of the value, which has 48 bits.
    pub(crate) hash: u64,
    pub(crate) offset: Offset,
    /// The position of the record's batch in its segment at the time of indexing.
    pub(crate) position: u32,
}
