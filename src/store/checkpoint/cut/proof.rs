//! Makes it durable that the records of a cut are synced.
//!
//! Without that proof, a recovery takes damage in these records for a torn write, and a lost segment for an empty log.
//! The next append then gets an offset that the copy has already, and no repair can merge the two.
//!
//! Invariants:
//! - A writable store that cannot save the proof reports that, and still gets its backup. The next cut tries again.
//! - A read-only store copies no bytes whose sync has failed, until the writer has proven them.

use std::collections::BTreeMap;

use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, Mutex};
use crate::base::types::Offset;
use crate::log::LogSnapshot;
use crate::log::flush::committed_file::{self, Committed};
use crate::log::offset_files::{RECOVERY_POINTS, read_offsets};
use crate::store::checkpoint::Checkpointer;
use crate::topic::TopicInner;
use crate::topic::catalog::TopicId;

type Topics = [(Arc<TopicInner>, Vec<Result<LogSnapshot>>)];

/// The name of a topic, and the number of its partition.
type PartitionKey = (String, i32);

/// What a read-only store remembers of the syncs of its cuts.
#[derive(Default)]
pub(in crate::store) struct SyncsOfCuts {
    failed: Mutex<BTreeMap<PartitionKey, FailedSync>>,
    /// The ends whose proof the previous cut has found or made durable, each with the id of its topic.
    proven: Mutex<BTreeMap<PartitionKey, (Option<TopicId>, Offset)>>,
}

/// A second sync succeeds although the device lacks the bytes, so only the writer can prove them.
struct FailedSync {
    error: Error,
    /// The bytes are below this offset.
    end: Offset,
    /// Whether a cut has had the error.
    is_returned: bool,
}

impl SyncsOfCuts {
    /// Remembers the error of a partition, if it is that of a sync.
    pub(super) fn note_failure(&self, key: PartitionKey, error: &Error) {
        if error.is_caused_by_sync() {
            self.failed
                .lock()
                .insert(key, FailedSync { error: error.clone(), end: Offset::MAX, is_returned: false });
        }
    }

    /// Returns the error of an earlier sync: once in any case, and then until the writer has proven all that the
    /// partition had at that time. `end` is its end now.
    fn check_failure(&self, key: &PartitionKey, end: Offset, proven_end: Offset) -> Result<()> {
        let mut failed = self.failed.lock();
        let Some(failure) = failed.get_mut(key) else { return Ok(()) };
        failure.end = failure.end.min(end);
        if !failure.is_returned || proven_end < failure.end {
            return Err(failure.error.clone());
        }
        failed.remove(key);
        Ok(())
    }
}

impl Checkpointer<'_> {
    /// Saves the proof in a writable store: the recovery points.
    pub(super) fn save_recovery_points(&self, topics: &Topics) {
        let files = &self.store.offset_files;
        let unproven = || {
            let ends = topics.iter().flat_map(|(topic, snapshots)| {
                snapshots.iter().flatten().map(move |snapshot| (topic, snapshot.partition(), snapshot.end))
            });
            let recovery_points = files.recovery_points();
            let is_unproven = |(topic, partition, end): &(&Arc<TopicInner>, i32, Offset)| {
                *end > recovery_points.get(&(topic.name.to_string(), *partition)).copied().unwrap_or(0)
            };
            Vec::from_iter(ends.filter(is_unproven))
        };
        // `write` reports its own failure.
        if unproven().is_empty() || files.write().is_err() {
            return;
        }
        // A recovery point stays inside a segment that was closed after the cut, until that is synced again.
        let logs = unproven().into_iter().filter_map(|(topic, partition, _)| topic.opened_log(partition));
        let synced_logs = logs.filter(|log| log.sync_all().is_ok()).count();
        if synced_logs > 0 {
            let _ = files.write();
        }
    }

    /// Saves the proof from a read-only store, by syncing the committed ends that the writer has published. Replaces
    /// the snapshots that may have bytes of a failed sync by its error.
    pub(super) fn sync_committed_ends(&self, topics: &mut Topics) {
        let storage = self.env.storage.as_ref();
        let syncs = &self.store.syncs_of_cuts;
        let recovery_points = read_offsets(storage, &self.env.root.join(RECOVERY_POINTS)).unwrap_or_default();
        let proven_before = std::mem::take(&mut *syncs.proven.lock());
        let mut proven = BTreeMap::new();
        for (topic, snapshots) in topics {
            for taken in snapshots {
                let Ok(snapshot) = taken else { continue };
                let key = (topic.name.to_string(), snapshot.partition());
                let recovery_point = recovery_points.get(&key).copied().unwrap_or(0);
                // This reads the file as it was at the cut.
                let committed = Committed::read(snapshot.storage(), snapshot.dir()).unwrap_or(None);
                let proven_end = committed.map_or(0, |committed| committed.end_offset).max(recovery_point);
                if let Err(error) = syncs.check_failure(&key, snapshot.end, proven_end) {
                    *taken = Err(error);
                    continue;
                }
                let proof = (topic.id(), proven_end);
                let is_durable = proven_end == recovery_point || proven_before.get(&key) == Some(&proof);
                let synced =
                    if is_durable { Ok(()) } else { committed_file::sync_for_copy(storage, snapshot.dir()) };
                match synced {
                    Ok(()) => drop(proven.insert(key, proof)),
                    Err(error) => *taken = Err(error),
                }
            }
        }
        *syncs.proven.lock() = proven;
        // The partitions without a snapshot have their errors in this cut.
        for failure in syncs.failed.lock().values_mut() {
            failure.is_returned = true;
        }
    }
}
