//! Syncs a log, moves its high watermark, and calls what waits for that.

pub(crate) mod committed_file;
pub(super) mod completions;
mod gather;
mod group_commit;
pub(super) mod multi_log;
pub(super) mod unsynced;

use crate::metrics::SyncCounter;
use committed_file::CommittedFile;
use completions::Completions;
use group_commit::SyncLeader;
use unsynced::Unsynced;

/// The state of the syncs of one log.
#[derive(Debug, Default)]
pub(super) struct LogFlush {
    leader: SyncLeader,
    completions: Completions,
    pub(super) unsynced: Unsynced,
    pub(super) committed_file: CommittedFile,
    pub(super) times: SyncCounter,
}

impl LogFlush {
    /// Wakes all threads that wait for a sync.
    pub(super) fn wake_all(&self) {
        self.leader.wake_all();
    }
}
