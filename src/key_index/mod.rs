//! An index of records by their keys and by chosen headers, apart from the log that it belongs to.
//!
//! A record has one entry for its key and one for each indexed header: a [`Hasher`]'s hash of the value, the
//! record's offset, and where its batch lies in its segment. New entries are kept in memory ([`Recent`]).
//! Later they become a file ([`Run`]), and neighbouring files are merged into larger ones.
//!
//! Invariants:
//! - Entries are hints. The record at an offset may be gone, or it may have another key with the same hash.
//!   So the caller compares the record that it reads.
//! - A run never changes. It says which batch it ends with, so it can be checked whether the log still has
//!   the records that were indexed.
//! - Bytes of a run are checked before they are used, and a wrong one is an error of the run, never a panic.

mod hash;
mod recent;
mod run;
#[cfg(test)]
mod tests;
mod write;

use crate::types::Offset;

pub(crate) use hash::Hasher;
pub(crate) use recent::Recent;
pub(crate) use run::{Head, Mark, Run, range_of};

/// Where one indexed value of a record can be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    /// The hash of the value, which has 48 bits.
    pub(crate) hash: u64,
    pub(crate) offset: Offset,
    /// Where the batch of the record lay in its segment when it was indexed.
    pub(crate) position: u32,
}
