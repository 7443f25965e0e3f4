//! Metrics of the partitions of a topic, whether they are open or not.

use super::{PartitionSlot, PartitionState, TopicInner};
use crate::base::error::Error;
use crate::base::sync::Arc;
use crate::log::{LogStats, OpenHints, UnopenedStats};

/// The state of a partition, with its metrics if it is open.
pub(crate) enum PartitionStatus {
    /// With its offsets and sizes, if its files can be read.
    NotOpened(Option<UnopenedStats>),
    Damaged(Error),
    Open(LogStats),
}

impl TopicInner {
    /// Returns all partitions in this directory, by number. Does not open partitions, and does not wait for
    /// one that is being opened.
    pub(crate) fn figures(&self) -> Vec<(i32, PartitionStatus)> {
        (0..)
            .zip(self.slots())
            .filter_map(|(number, slot)| Some((number, self.status_of(number, slot)?)))
            .collect()
    }

    /// Returns the status of a partition, or `None` if it is absent or deleted.
    fn status_of(&self, number: i32, slot: &PartitionSlot) -> Option<PartitionStatus> {
        // If the partition is locked, for example while it is being opened, do not wait, and report it without offsets
        // and sizes.
        let Some(state) = slot.state.try_read() else { return Some(PartitionStatus::NotOpened(None)) };
        let hints = match &*state {
            PartitionState::Open(log) | PartitionState::Closed(Some(log)) => {
                let log = Arc::clone(log);
                drop(state);
                // In a read-only store, a log learns of its writer's changes only when it is used.
                let refreshed = if log.is_closed() { Ok(()) } else { log.refresh() };
                let stats = LogStats::of(&log);
                return Some(PartitionStatus::Open(LogStats {
                    failure: stats.failure.or(refreshed.err()),
                    ..stats
                }));
            }
            PartitionState::Damaged(error, _) => return Some(PartitionStatus::Damaged(error.clone())),
            PartitionState::Closed(None) => return Some(PartitionStatus::NotOpened(None)),
            PartitionState::Absent | PartitionState::Deleted => return None,
            PartitionState::NotOpened(hints) => OpenHints::clone(hints),
        };
        // Release the lock, so that listing the directory does not delay a thread that opens the partition.
        drop(state);
        Some(PartitionStatus::NotOpened(self.unopened(number, slot, &hints)))
    }

    /// Returns offsets and sizes of a partition that is not open. After a clean stop they are determined once, because
    /// the files do not change before the partition is opened. In a read-only store another process can change them.
    fn unopened(&self, number: i32, slot: &PartitionSlot, hints: &OpenHints) -> Option<UnopenedStats> {
        if hints.clean
            && let Some(cached) = slot.unopened.get()
        {
            return Some(**cached);
        }
        let dir = self.env.root.join(format!("{}-{number}", self.name));
        let stats = UnopenedStats::read(&self.env, &dir, hints).ok()?;
        if hints.clean {
            // If another thread has set it in the meantime, the value is the same.
            let _ = slot.unopened.set(Box::new(stats));
        }
        Some(stats)
    }
}
