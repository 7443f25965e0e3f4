//! Lets a topic that has grown record, before an append, that a sender has chosen the partition of a key.
//!
//! The check is in the log so that it covers every way to append: a record with a key counts as the sender's choice
//! unless the default partitioner has marked it as hashed (`BatchBuilder::mark_last_as_hashed`).

use crate::base::error::Result;
use crate::base::sync::{Arc, OnceLock};
use crate::base::types::Offset;
use crate::format::record::Sealed;
use crate::log::LogCore;

/// A callback by which a topic is notified before appends: see `topic::growth::promise`.
pub(crate) trait PlacementWatch: Send + Sync {
    /// Whether [`PlacementWatch::before_append`] has to be called. It takes no lock.
    fn is_armed(&self) -> bool;

    /// Makes durable what an append at `log_end` changes for the topic. With `has_chosen_keys`, it disarms the watch.
    fn before_append(&self, partition: i32, log_end: Offset, has_chosen_keys: bool) -> Result<()>;

    /// Returns where a partition ended at each recorded growth. It takes no lock.
    fn growth_ends(&self, partition: i32) -> Result<Vec<Offset>>;
}

/// Holds the [`PlacementWatch`] of a log. Only user topics have one, because only they can get more partitions.
#[derive(Default)]
pub(crate) struct PlacementGate(OnceLock<Arc<dyn PlacementWatch>>);

impl PlacementGate {
    /// Must be called before other threads can append to the log.
    pub(crate) fn set_watch(&self, watch: Arc<dyn PlacementWatch>) {
        self.0.get_or_init(|| watch);
    }

    /// See [`PlacementWatch::growth_ends`].
    pub(in crate::log) fn growth_ends(&self, partition: i32) -> Result<Vec<Offset>> {
        self.0.get().map_or(Ok(Vec::new()), |watch| watch.growth_ends(partition))
    }

    #[inline]
    fn armed_watch(&self) -> Option<&Arc<dyn PlacementWatch>> {
        self.0.get().filter(|watch| watch.is_armed())
    }

    /// Notifies the watch, if it is armed, before these batches are appended. That can sync a file, so the tail must
    /// not be locked.
    #[inline]
    pub(in crate::log) fn record(&self, log: &LogCore, batches: &[Sealed]) -> Result<()> {
        let Some(watch) = self.armed_watch() else { return Ok(()) };
        log.check_writable()?;
        watch.before_append(log.partition, log.log_end(), has_chosen_keys(batches))
    }

    /// Notifies the watch of an append, without saying that a sender has chosen the partition of a key.
    #[inline]
    pub(in crate::log) fn record_unchosen(&self, log: &LogCore) -> Result<()> {
        self.record(log, &[])
    }

    /// Returns true if [`PlacementGate::record`] must be called for these batches before they are appended. False is
    /// certain only with the tail locked: adding partitions arms the watch, and then reads the log end under that lock.
    #[inline]
    pub(in crate::log) fn is_unrecorded(&self, batches: &[Sealed]) -> bool {
        self.armed_watch().is_some() && has_chosen_keys(batches)
    }
}

fn has_chosen_keys(batches: &[Sealed]) -> bool {
    batches.iter().any(|batch| batch.has_chosen_keys)
}
