//! Decides whether the reader should force a sync to get records that are appended but not yet below the high
//! watermark. If it does not, they wait for `flush.ms`.
//!
//! Invariant: after a refusal, the reader is woken whenever the answer may have changed.

use std::time::Duration;

use super::Schedule;
use crate::TopicPartition;
use crate::features::pool::config::OrderBy;

/// For this time before a batch is due, every new record is fetched for it.
pub(super) const FILL_TIME: Duration = Duration::from_millis(100);

impl Schedule {
    /// Returns whether the pool should force a sync to make `count` appended records of a partition readable. That is
    /// useful if the handler could begin with them, or if they would complete a batch. `is_failing` says that the
    /// circuit breaker is not closed.
    pub(in crate::features::pool) fn wants_sync_for(
        &mut self,
        name: &TopicPartition,
        count: u64,
        is_failing: bool,
        now: Duration,
    ) -> bool {
        let Some(&assignment) = self.assigned.get(name) else { return true };
        let Some(progress) = self.partitions.get(&assignment) else { return true };
        let ready = &self.ranks[self.config.rank_of(&name.topic)].ready;
        let by_key = self.config.order == OrderBy::Key;
        // A partition without unfinished records always wants more. A partition that has some wants none while the
        // handler fails.
        let is_useful = match self.batch_due.filter(|due| now < *due) {
            _ if progress.open == 0 => true,
            _ if is_failing => false,
            // An incomplete batch waits, and these records could join it. They are fetched if the batch is nearly due,
            // or if they may fill it.
            Some(due) if ready.iter().any(|id| by_key || id.assignment == assignment) => {
                let is_nearly_due = due - now <= FILL_TIME;
                // Assume that each partition has `count` unsynced records.
                let expected_records = count.saturating_mul(self.partitions.len() as u64);
                is_nearly_due || expected_records >= self.batch_vacancies as u64
            }
            // No batch waits for these records. They could begin only if the pool orders by key, and are needed only if
            // no other record is ready.
            _ => by_key && ready.is_empty(),
        };
        self.has_declined_sync |= !is_useful;
        is_useful
    }

    /// Wakes the reader if a sync was declined, so that it asks again. Call it when a thread has found nothing to do,
    /// or has taken or finished the last buffered records of a rank or a partition.
    pub(in crate::features::pool) fn want_more(&mut self) {
        self.needs_reader |= std::mem::take(&mut self.has_declined_sync);
    }
}
