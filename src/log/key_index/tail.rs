//! The latest entries of an index, which are in no file yet.

use super::IndexSpec;
use crate::key_index::{Entry, Head, Mark, Recent};
use crate::types::Offset;

/// Entries that will become a run.
#[derive(Debug)]
pub(super) struct RecentEntries {
    pub(super) recent: Recent,
    /// A batch that contains the last of these records, or a later one.
    mark: Mark,
    /// How many entries a run has.
    entries_max: usize,
}

impl RecentEntries {
    pub(super) fn new(from: Offset, entries_max: usize) -> RecentEntries {
        RecentEntries { recent: Recent::new(from), mark: Mark::NONE, entries_max }
    }

    /// Moves entries from `entries` into the future run, as far as their offsets fit into its 32-bit range. `entries`
    /// is complete for the records below `to`. Returns `true` if a run must be written before more is added.
    pub(super) fn add(&mut self, entries: &mut Vec<Entry>, to: Offset, mark: Mark) -> bool {
        let first = self.recent.from();
        let fitting = entries.partition_point(|entry| entry.offset - first <= Offset::from(u32::MAX));
        for entry in entries.drain(..fitting) {
            self.recent.push(entry);
        }
        if mark != Mark::NONE {
            self.mark = mark;
        }
        // A compacted log can have huge gaps between its offsets. A run may cover any gap after its entries.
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
        self.mark = Mark::NONE;
    }

    pub(super) fn head(&self, spec: &IndexSpec) -> Head {
        Head {
            from: self.recent.from(),
            to: self.recent.to(),
            count: 0,
            last: self.mark,
            secret: spec.hasher.secret,
            settings: spec.checksum,
        }
    }
}
