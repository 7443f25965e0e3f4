//! Syncs a log, advances its high watermark, and runs the completions that wait for it.

pub(crate) mod committed_file;
pub(super) mod completions;
pub(super) mod copied_end;
pub(super) mod gather;
pub(super) mod group_commit;
pub(super) mod late_index;
pub(super) mod multi_log;
pub(super) mod unsynced;

use super::journal::TopicTag;
use crate::base::metrics::SyncCounter;
use crate::base::sync::{AtomicBool, OnceLock, Ordering};
use committed_file::CommittedFile;
use completions::Completions;
use group_commit::SyncLeader;
use unsynced::Unsynced;

/// The state of the syncs of one log.
#[derive(Debug, Default)]
pub(super) struct LogFlush {
    leader: SyncLeader,
    /// The right to sync the files, which the group commit leader and a turnover of the journal take in turn. Of two
    /// concurrent syncs of a file, only one would get the error of a failed write-back.
    pub(super) file_sync: SyncLeader,
    late_index: late_index::LateIndex,
    completions: Completions,
    pub(super) unsynced: Unsynced,
    pub(super) committed_file: CommittedFile,
    pub(super) copied_end: copied_end::CopiedEnd,
    /// Read when the log first takes part in a frame of the journal.
    pub(super) topic_tag: OnceLock<Option<TopicTag>>,
    pub(super) times: SyncCounter,
    /// Set once the close has made the whole log durable. Only the leader reads and writes it.
    is_finished: AtomicBool,
}

impl LogFlush {
    /// Wakes all threads that wait for a sync.
    pub(super) fn wake_all(&self) {
        self.leader.wake_all();
    }

    /// Makes later syncs do nothing. The caller leads, and has synced all of a log that accepts no more appends.
    pub(super) fn finish(&self) {
        self.is_finished.store(true, Ordering::Release);
    }

    fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::Acquire)
    }
}
