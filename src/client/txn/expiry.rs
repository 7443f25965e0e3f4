//! Removes transactional ids that are no longer used, as Kafka does after `transactional.id.expiration.ms`.
//!
//! Invariants:
//! - Only ids of this crate expire, and only if their last transaction is complete.
//! - An id is not given out while its tombstone is written. So a tombstone never follows the record of a running
//!   transaction.

use super::Coordinator;
use super::states::LatestStates;
use crate::base::error::Result;
use crate::log::producers::names::is_for_transactions;

/// Kafka's default of `transactional.id.expiration.ms`.
const EXPIRATION_MS: i64 = 7 * 86_400_000;

impl Coordinator {
    /// Writes tombstones for the ids that were not used for a week.
    pub(crate) fn expire_ids(&self) -> Result<()> {
        if self.env.is_read_only() || !self.states.topics.contains(super::STATE_TOPIC) {
            return Ok(());
        }
        self.reclaim_ids();
        self.expire_among(&self.states.read()?)
    }

    /// Writes tombstones for the ids of this crate in `latest` whose last transaction was completed more than a week
    /// ago, unless they are in use.
    pub(super) fn expire_among(&self, latest: &LatestStates) -> Result<()> {
        if latest.is_damaged {
            // The last record of an id may be lost, so its transaction may still be open.
            return Ok(());
        }
        let log = self.states.log()?;
        let now = self.env.checked_now();
        let unused = latest.by_id.iter().filter(|(_, (partition, state))| {
            // The id must be one that this crate has created, in the partition that this store writes.
            let is_own = *partition == log.partition() && is_for_transactions(state.producer_id);
            if !is_own || state.status.is_open() {
                return false;
            }
            // A record with an implausible time has no age, and does not expire.
            now.age_ms(state.updated_ms).is_some_and(|age_ms| age_ms >= EXPIRATION_MS)
        });
        // This leaves out the ids that are in use, and keeps the others from being taken until `end_expiry`.
        let expiring = self.ids.lock().begin_expiry(unused.map(|(id, _)| id.as_str()));
        let written = self.states.remove(&log, &expiring);
        self.ids.lock().end_expiry(&expiring);
        written
    }
}
