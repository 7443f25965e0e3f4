//! The indexes of the segment that was closed last. A commit leaves their two syncs to the maintenance.
//!
//! Invariants:
//! - At most one segment waits, and it is small. Its `.log` is durable and has its final length.
//! - Its time index is written, and its offset index gets the last entries when that is synced. Readers in other
//!   processes may have maps of these files, so they are never truncated.
//! - The recovery point in the offset file stays inside it, so a recovery and a broker write the files again.
//! - It is not deleted, compacted or linked before they are complete.

use super::group_commit::SyncLeader;
use crate::log::Log;
use crate::segment::Segment;
use crate::sync::{Arc, Mutex};

/// The largest segment that waits. A recovery reads all of it.
pub(in crate::log) const LATE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct LateIndex {
    /// The right to write the files. A commit needs it only after a new segment.
    writing: SyncLeader,
    segment: Mutex<Option<Arc<Segment>>>,
}

impl LateIndex {
    /// Completes the indexes of sealed segments that were just synced, except those of a last one that can wait.
    pub(super) fn add(&self, log: &Log, sealed: &[Arc<Segment>]) {
        for segment in sealed {
            self.close(log);
            let can_wait = log.settings.on_disk()
                && log.is_created_here
                && segment.written() <= LATE_BYTES_MAX
                && segment.write_time_index().is_ok();
            *self.segment.lock() = Some(Arc::clone(segment));
            if can_wait {
                log.env.ask_for_offset_files();
            } else {
                self.close(log);
            }
        }
    }

    /// Completes the indexes that wait. If that fails they are removed, and a missing index is built again.
    pub(super) fn close(&self, log: &Log) {
        let _one_at_a_time = self.writing.take_turn();
        let segment = self.segment.lock().take();
        // The files of a log that has failed may belong to the next one.
        if let Some(segment) = segment
            && log.failure().is_none()
        {
            segment.close_index();
            log.flush.unsynced.remove_unfinished(&segment);
        }
    }
}
