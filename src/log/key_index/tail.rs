//! The latest entries of an index, which are in no file yet.

use super::IndexSpec;
use crate::base::types::Offset;
use crate::format::key_runs::{Entry, Head, LastIndexed, Recent};

/// Entries that will become a run.
#[derive(Debug)]
pub(super) struct RecentEntries {
    pub(super) recent: Recent,
    /// A batch that contains the last of these records, or a later one.
    last_indexed: LastIndexed,
    /// How many entries a run has.
    entries_max: usize,
}

impl RecentEntries {
    pub(super) fn new(from: Offset, entries_max: usize) -> RecentEntries {
        RecentEntries { recent: Recent::new(from), last_indexed: LastIndexed::NONE, entries_max }
    }

    /// Moves entries from the front of `entries` into this buffer, which is later written as one run. A run stores
    /// offsets as 32-bit deltas, so entries that are too far from its first offset stay in `entries`. Returns `true` if
    /// the run must be written before more is added.
    ///
    /// `entries` has all new entries of the records below `to`. `last_indexed` identifies the last batch that was
    /// indexed, or is `LastIndexed::NONE`.
    pub(super) fn add(&mut self, entries: &mut Vec<Entry>, to: Offset, last_indexed: LastIndexed) -> bool {
        let first = self.recent.from();
        let fitting = entries.partition_point(|entry| entry.offset - first <= Offset::from(u32::MAX));
        for entry in entries.drain(..fitting) {
            self.recent.push(entry);
        }
        if last_indexed != LastIndexed::NONE {
            self.last_indexed = last_indexed;
        }
        // The run now covers the offsets up to the first entry that did not fit, or up to `to` if all did. That end may
        // be beyond the 32-bit range, because a compacted log can have huge gaps without entries.
        self.recent.cover(entries.first().map_or(to, |next| next.offset));
        !entries.is_empty() || self.recent.len() >= self.entries_max
    }

    pub(super) fn is_empty(&self) -> bool {
        self.recent.from() == self.recent.to()
    }

    pub(super) fn restart(&mut self) {
        self.restart_at(self.recent.to());
    }

    pub(super) fn restart_at(&mut self, from: Offset) {
        self.recent.restart(from);
        self.last_indexed = LastIndexed::NONE;
    }

    /// Returns the header for the run that these entries will become. Its `count` is 0 until the writer of the run
    /// fills it in.
    pub(super) fn head(&self, spec: &IndexSpec) -> Head {
        Head {
            from: self.recent.from(),
            to: self.recent.to(),
            count: 0,
            last: self.last_indexed,
            secret: spec.hasher.secret,
            settings: spec.checksum,
        }
    }
}
