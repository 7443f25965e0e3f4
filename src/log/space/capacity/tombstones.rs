//! Finds out whether a log has tombstones that no compaction has processed. Their topic may then exceed a size limit.
//!
//! Invariant: each record is read at most once in a run, and only in a store that has reached a limit.

use super::Space;
use crate::log::{Cursor, CursorItem, ReadOptions};
use crate::sync::{AtomicI64, Ordering};

/// The cached result of the search for the last tombstone of a log.
#[derive(Debug, Default)]
pub(super) struct Tombstones {
    /// The offset after the last known tombstone, or 0 if none is known.
    end: AtomicI64,
    /// The records below this offset were searched.
    searched_to: AtomicI64,
}

impl Space<'_> {
    /// Records that a tombstone is about to be appended. The search would find it only after its commit.
    pub(super) fn note_tombstone(&self) {
        self.log.demand.tombstones.end.fetch_max(self.log.log_end() + 1, Ordering::Relaxed);
    }

    /// Returns true if the log has a tombstone that no compaction has processed. No lock may be held.
    pub(crate) fn has_uncompacted_tombstones(&self) -> bool {
        let log = self.log;
        let known = &log.demand.tombstones;
        let first_dirty = log.compaction.cleaned_to().unwrap_or(0).max(log.log_start());
        let mut cursor = Cursor::at(known.searched_to.load(Ordering::Relaxed).max(first_dirty));
        while known.end.load(Ordering::Relaxed) <= first_dirty {
            // After an error the limit applies as it is. The readers and the compactions of the log report that error.
            let Ok(Some(item)) = cursor.advance(log, ReadOptions::for_replay()) else { return false };
            if let CursorItem::Records(records) = item
                && let Some(last) = records.iter().filter(|record| record.value().is_none()).last()
            {
                known.end.fetch_max(last.offset() + 1, Ordering::Relaxed);
            }
            known.searched_to.fetch_max(cursor.next, Ordering::Relaxed);
        }
        true
    }
}
