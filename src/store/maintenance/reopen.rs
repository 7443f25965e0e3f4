//! Opens partitions again that a transient error has stopped, and repeats failed writes of their committed ends. The
//! pauses between the attempts double, up to 30 seconds. After a failed sync, only `Store::recover`
//! reopens a topic of the program.

use crate::base::error::{Result, each};
use crate::base::failures::{FailureSite, Work};
use crate::client::txn::STATE_TOPIC;
use crate::store::StoreInner;

impl StoreInner {
    pub(super) fn reopen_partitions(&self) -> Result<()> {
        let due = self.env.reopening.take(self.env.clock.monotonic());
        each(due.iter().map(|(topic, partition)| self.reopen(topic, *partition)))
    }

    /// A write that fails again schedules another attempt. A log that is not open publishes its end when it is opened.
    pub(super) fn publish_ends(&self) {
        let due = self.env.unpublished_ends.take(self.env.clock.monotonic());
        for (topic, partition) in due.iter() {
            if let Ok(log) = self.topics.known(topic).and_then(|known| known.log(*partition)) {
                log.catch_up_committed_file();
            }
        }
    }

    /// Reopens `__transaction_state` now if it has failed, so that the next transaction need not wait for maintenance.
    pub(in crate::store) fn recover_decisions(&self) {
        if self.env.failures.has(Work::Partition, FailureSite::Partition { topic: STATE_TOPIC, partition: 0 })
        {
            // If this fails, the transaction gets the partition's error.
            let _ = self.reopen(STATE_TOPIC, 0);
        }
    }

    /// Reopens a partition that waits for it, or lets the coordinator resume in one that is usable again. A log that
    /// cannot be opened reports that itself, and schedules another attempt.
    fn reopen(&self, topic: &str, partition: i32) -> Result<()> {
        let Ok(known) = self.topics.known(topic) else { return Ok(()) };
        match known.log(partition)? {
            log if log.waits_for_reopening() => self.recover(topic, partition).map(drop),
            log if log.is_in_use() => self.coordinator.reopened(&log),
            _ => Ok(()),
        }
    }
}
