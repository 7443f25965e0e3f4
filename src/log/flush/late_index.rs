//! Defers the two index syncs of the most recently sealed segment from the commit to maintenance.
//!
//! Invariants:
//! - At most one segment is deferred, and it is small. Its `.log` is durable and has its final length.
//! - Its time index is written, and its offset index gets the last entries when that is synced. Readers in other
//!   processes may have maps of these files, so they are never truncated.
//! - The saved recovery point stays inside it, so a recovery or a broker would rebuild its indexes.
//! - It is not deleted, compacted or linked before its indexes are complete.

use super::group_commit::SyncLeader;
use crate::base::sync::{Arc, Mutex};
use crate::format::segment::Segment;
use crate::log::Log;

/// The largest segment whose indexes are deferred. A recovery reads all of it.
pub(in crate::log) const LATE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct LateIndex {
    /// The right to write the files. A commit needs it only after a new segment.
    writing: SyncLeader,
    segment: Mutex<Option<Arc<Segment>>>,
}

impl LateIndex {
    /// Completes and syncs the index files of sealed segments whose `.log` was just synced. For the last segment this
    /// is left to maintenance if it is small and belongs to a `Disk` topic that this crate has created.
    pub(super) fn add(&self, log: &Log, sealed: &[Arc<Segment>]) {
        for segment in sealed {
            // Only one segment can be deferred, so sync the indexes of the previous one first.
            self.close(log);
            // The time index must be written now even if its sync is deferred.
            let can_defer_sync = log.settings.on_disk()
                && log.is_created_here
                && segment.written() <= LATE_BYTES_MAX
                && segment.write_time_index().is_ok();
            *self.segment.lock() = Some(Arc::clone(segment));
            if can_defer_sync {
                // Schedules the maintenance that writes the store's offset files, which also calls `close` for each
                // open log.
                log.env.ask_for_offset_files();
            } else {
                // Not deferred: sync the indexes of the segment that was just put in.
                self.close(log);
            }
        }
    }

    /// Completes and syncs the indexes of the sealed segment for which that was deferred, if there is one. If that
    /// fails, the index files are removed, and are rebuilt when they are needed.
    pub(super) fn close(&self, log: &Log) {
        let _one_at_a_time = self.writing.take_turn();
        let segment = self.segment.lock().take();
        // A log that has failed is left alone, because its files may already belong to the log that replaces it.
        if let Some(segment) = segment
            && log.failure().is_none()
        {
            segment.close_index();
            // Take the segment off the list of those whose length or indexes still need a sync.
            log.flush.unsynced.remove_unfinished(&segment);
        }
    }
}
