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

/// The end of a partition takes one sync, and the recovery points of all take two.
const SAVED_ONE_BY_ONE_MAX: usize = 2;

type Topics = [(Arc<TopicInner>, Vec<Result<LogSnapshot>>)];

/// The name of a topic, and the number of its partition.
type PartitionKey = (String, i32);

/// What a read-only store remembers of the syncs of its cuts.
#[derive(Default)]
pub(in crate::store) struct SyncsOfCuts {
    failed: Mutex<BTreeMap<PartitionKey, FailedSync>>,
    /// The committed ends that were synced, each with the id of its topic.
    synced: Mutex<BTreeMap<PartitionKey, (Option<TopicId>, Offset)>>,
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
    /// Saves the proof in a writable store.
    pub(super) fn save_proof(&self, topics: &Topics) {
        let files = &self.store.offset_files;
        let all = topics
            .iter()
            .flat_map(|(topic, snapshots)| snapshots.iter().flatten().map(move |it| (topic, it)));
        // The end of a partition can be lost together with its records, so the root must show that it has had some.
        let mut lacks_recovery_point = false;
        files.with_recovery_points(|points| {
            lacks_recovery_point = all.clone().any(|(topic, snapshot)| {
                snapshot.end > 0 && points.get(&(topic.name.to_string(), snapshot.partition())) <= Some(&0)
            });
        });
        let mut unproven = Vec::from_iter(all.filter(|(_, snapshot)| !snapshot.is_end_saved()));
        let drop_proven = |unproven: &mut Vec<(&Arc<TopicInner>, &LogSnapshot)>| {
            files.with_recovery_points(|points| {
                unproven.retain(|(topic, snapshot)| {
                    points.get(&(topic.name.to_string(), snapshot.partition())) < Some(&snapshot.end)
                });
            });
        };
        drop_proven(&mut unproven);
        if unproven.len() <= SAVED_ONE_BY_ONE_MAX && !lacks_recovery_point {
            unproven.retain(|(_, snapshot)| !snapshot.save_end().unwrap_or(false));
        }
        if unproven.is_empty() && !lacks_recovery_point {
            return;
        }
        // `write` reports its own failure.
        let _ = files.write();
        // A recovery point stays inside a segment that was closed after the cut.
        drop_proven(&mut unproven);
        for (_, snapshot) in unproven {
            if snapshot.save_end().is_err() {
                return;
            }
        }
    }

    /// Saves the proof from a read-only store, by syncing the committed ends that the writer has published. Replaces
    /// the snapshots that may have bytes of a failed sync by its error.
    pub(super) fn sync_committed_ends(&self, topics: &mut Topics) {
        let storage = self.env.storage.as_ref();
        let syncs = &self.store.syncs_of_cuts;
        let recovery_points = read_offsets(storage, &self.env.root.join(RECOVERY_POINTS)).unwrap_or_default();
        // The map is built anew, so that it forgets the topics that were deleted.
        let mut synced_before = std::mem::take(&mut *syncs.synced.lock());
        let mut synced = BTreeMap::new();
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
                let earlier = synced_before.remove(&key).filter(|(id, _)| *id == topic.id());
                if proven_end == recovery_point || earlier.is_some_and(|(_, end)| end == proven_end) {
                    synced.extend(earlier.map(|earlier| (key, earlier)));
                    continue;
                }
                let is_name_durable = earlier.is_some();
                match committed_file::sync_for_copy(storage, snapshot.dir(), is_name_durable) {
                    Ok(()) => drop(synced.insert(key, (topic.id(), proven_end))),
                    Err(error) => *taken = Err(error),
                }
            }
        }
        *syncs.synced.lock() = synced;
        // The partitions without a snapshot have their errors in this cut.
        for failure in syncs.failed.lock().values_mut() {
            failure.is_returned = true;
        }
    }
}
