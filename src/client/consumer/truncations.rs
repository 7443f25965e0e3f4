//! Tells the owner of a consumer about the recoveries that have dropped records of its partitions.
//!
//! A consumer moves its own positions back. Pools, stream applications and subscriptions also keep offsets themselves.

use super::Consumer;
use super::position::Assigned;
use crate::base::types::{Offset, TopicPartition};
use crate::log::{Records, TruncationCount};

/// The truncations that the owner of a consumer has not acknowledged.
pub(crate) struct NewTruncations {
    /// The partitions that were truncated while they were assigned, each with the first offset that was dropped.
    pub(crate) ends: Vec<(TopicPartition, Offset)>,
    count: TruncationCount,
}

impl Consumer {
    /// From now on, no offset that the owner names is committed beyond a truncation that it has not acknowledged.
    pub(crate) fn watch_truncations(&mut self) {
        self.known_truncations = Some(self.topics.env.truncations.count());
    }

    /// Returns `None` if the store has had no further truncation. The owner must call this after each poll, before it
    /// uses the records.
    pub(crate) fn new_truncations(&self) -> Option<NewTruncations> {
        let truncations = &self.topics.env.truncations;
        let count = truncations.count();
        let known = self.known_truncations.filter(|known| *known != count)?;
        let with_end = |assigned: &Assigned| {
            let known = known.max(assigned.truncations);
            let end = truncations.since(known, assigned.topic.name.as_str(), assigned.partition)?;
            Some((assigned.name(), end))
        };
        Some(NewTruncations { ends: self.assigned.iter().filter_map(with_end).collect(), count })
    }

    /// Returns the count up to which the owner has acknowledged the truncations.
    pub(crate) fn known_truncations(&self) -> TruncationCount {
        self.known_truncations.unwrap_or_default()
    }

    /// Undoes the last poll, which has returned `records`.
    pub(crate) fn put_back(&mut self, records: &Records) {
        for (topic, partition, mut records) in records.by_partition() {
            if let Some(first) = records.next()
                && let Ok(assigned) = self.find(topic, partition)
                && assigned.known_position() > Some(first.offset())
            {
                assigned.rewind(first.offset());
            }
        }
    }

    /// Notes that the owner keeps no offset beyond these truncations.
    pub(crate) fn acknowledge(&mut self, truncations: &NewTruncations) {
        self.known_truncations = Some(truncations.count);
    }
}
