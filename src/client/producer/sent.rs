//! Writes a producer's buffered records before a sync or a backup of the store.

use std::time::Instant;

use super::queue::PartitionQueue;
use super::{Producer, ProducerShared};
use crate::base::error::{Error, Result, each};
use crate::base::sync::Arc;

impl ProducerShared {
    /// Appends what was sent to one topic or to all. Returns a failure that neither a delivery nor an earlier sync of
    /// this thread has returned, and leaves it for the flush too.
    pub(crate) fn append_sent(&self, topic: Option<&str>) -> Result<()> {
        let mut queues = self.program_queues();
        queues.retain(|queue| topic.is_none_or(|topic| queue.topic.name.as_str() == topic));
        let drained = each(queues.iter().map(|queue| queue.drain_all(None).map(drop)));
        let stored = each(queues.iter().map(|queue| queue.failure_for_sync()));
        drained.and(stored).map_err(Error::after_some_stored)
    }

    /// Appends and commits what was sent. The errors go to the deliveries and the next flush.
    pub(crate) fn commit_sent(&self, deadline: Option<Instant>) {
        let queues = self.program_queues();
        if !queues.is_empty() {
            Producer::commit(&self.env, &queues, deadline);
        }
    }

    /// Returns the queues that have something to flush. A transaction is written by its commit, and the library waits
    /// for the records that it sends itself.
    fn program_queues(&self) -> Vec<Arc<PartitionQueue>> {
        if self.is_transactional() || self.config.is_driven() {
            return Vec::new();
        }
        let mut queues = self.unflushed_queues();
        queues.retain(|queue| queue.needs_flush());
        queues
    }
}
