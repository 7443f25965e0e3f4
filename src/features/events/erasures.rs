//! Counts the erasures of an event store, so that readers and writers notice when their cached data is outdated.

use super::Events;
use super::holds::Holds;
use super::snapshot_erasure::Surveys;
use super::snapshot_gate::SnapshotGate;
use crate::base::sync::{Arc, AtomicU64, Ordering};
use crate::wall::{Attachment, LogVersion, TruncationCount};
use crate::{Offset, Partition, Result};

/// Counts the erasures in one event store, for all its handles.
#[derive(Debug, Default)]
pub(super) struct Erasures {
    /// The number of erasures, including those that have found no events.
    pub(super) calls: AtomicU64,
    /// The number of erasures that have found events.
    pub(super) removals: AtomicU64,
    /// The end of the last append that has skipped the versions of erased events.
    pub(super) skipped_to: std::sync::atomic::AtomicI64,
    pub(super) surveys: Surveys,
    pub(super) gate: SnapshotGate,
    pub(super) holds: Holds,
    /// Managers share this lock while they write the timer of a stream, and an erasure of timers has it alone.
    pub(super) timer_writes: parking_lot::RwLock<()>,
}

impl Attachment for Erasures {}

/// Changes whenever committed events may have been removed. A state is valid only in the era in which it was loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Era {
    /// The version of the events' log. It is the only way in which a read-only store detects an erasure.
    pub(super) version: LogVersion,
    pub(super) erasures: u64,
    /// See `Keyring::deletions`.
    pub(super) deleted_keys: u64,
    /// The version of the snapshots' log, in a read-only store. Such a store can observe the erasure of the events
    /// before that of their snapshots.
    pub(super) snapshots: Option<LogVersion>,
}

/// Detects erasures for a reader, which must then drop the erased events that it has read ahead.
#[derive(Debug)]
pub(super) struct ErasureWatch {
    pub(super) partition: Partition,
    pub(super) erasures: Arc<Erasures>,
    pub(super) calls: u64,
    truncations: TruncationCount,
    /// `None` unless the store is read-only.
    version: Option<LogVersion>,
}

impl ErasureWatch {
    /// Creates a watch. Call this before the events are read.
    pub(super) fn new(events: &Events) -> Result<ErasureWatch> {
        let partition = events.inner.partition.clone();
        let erasures = Arc::clone(&events.inner.erasures);
        let truncations = partition.truncation_count();
        let mut watch = ErasureWatch { partition, erasures, calls: 0, truncations, version: None };
        watch.has_erased()?;
        Ok(watch)
    }

    /// Returns whether there may have been an erasure since the last call, or an error if the event store was deleted.
    #[inline]
    pub(super) fn has_erased(&mut self) -> Result<bool> {
        let topic = self.partition.topic();
        topic.check_not_deleted()?;
        let calls = self.erasures.calls.load(Ordering::SeqCst);
        // `calls` counts only the erasures of this store. A read-only store detects those of the writer by the log's
        // version, which changes whenever committed records may have been removed.
        let version = if topic.is_read_only() { Some(self.partition.version()?) } else { None };
        let has_erased = calls != self.calls || version != self.version;
        self.calls = calls;
        self.version = version;
        Ok(has_erased)
    }

    /// Returns the lowest position from which recoveries have dropped events since the last call.
    #[inline]
    pub(super) fn take_truncation(&mut self) -> Option<Offset> {
        let known = std::mem::replace(&mut self.truncations, self.partition.truncation_count());
        if known == self.truncations { None } else { self.partition.truncated_since(known) }
    }

    /// Makes the next call of [`ErasureWatch::has_erased`] return `true`.
    pub(super) fn rewind(&mut self) {
        self.calls = self.calls.wrapping_sub(1);
    }

    pub(super) fn still_has(&self, position: Offset) -> Result<bool> {
        Ok(self.partition.get(position)?.is_some())
    }
}

impl Events {
    /// Returns the number of erasures that have found events, and that of truncations. A decision is not stored if
    /// these have changed since its state was loaded.
    pub(super) fn removals(&self) -> (u64, TruncationCount) {
        (self.inner.erasures.removals.load(Ordering::SeqCst), self.inner.partition.truncation_count())
    }

    /// Returns whether events may have been erased since the event store was opened.
    pub(super) fn has_had_erasure(&self) -> bool {
        self.inner.erasures.removals.load(Ordering::SeqCst) > 0
    }

    pub(super) fn era(&self) -> Result<Era> {
        let erasures = self.inner.erasures.calls.load(Ordering::SeqCst);
        let version = self.inner.partition.version()?;
        Ok(Era { version, erasures, deleted_keys: 0, snapshots: None })
    }
}
