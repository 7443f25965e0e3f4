//! A raw partition: what a feature may do with a log besides the public methods of a topic.

use std::ops::Range;
use std::time::Duration;

use crate::base::config::IsolationLevel;
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::callback::Listener;
use crate::base::sync::{Arc, Weak};
use crate::base::types::{Compression, Offset};
use crate::disk::Storage;
use crate::format::cipher::Prepared;
use crate::format::record::BatchBuilder;
use crate::log::key_index::KeyRecords;
use crate::log::{
    Log, LogPosition, LogVersion, ReadOptions, RecordRef, Records, Removal, Replay, Replayable, SearchTerm,
    SharedRecord, Step, Visible, still_has,
};
use crate::topic::growth::History;
use crate::topic::{Partition, ReadOrigin, Record, Topic, TopicInner};

impl Topic {
    /// Returns a partition whose reads include the records of open and aborted transactions. A replay must not stop
    /// before these, and an erasure must find them.
    pub(crate) fn raw_partition(&self, number: i32) -> Result<Partition> {
        Ok(self.partition(number)?.isolation_level(IsolationLevel::ReadUncommitted))
    }

    /// Returns the history of the topic's growths.
    pub(crate) fn history(&self) -> Result<Arc<History>> {
        self.inner.history()
    }

    /// In a read-only store, picks up the partitions that the writer has added.
    pub(crate) fn follow_growth(&self) -> Result<()> {
        self.inner.follow_growth()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.inner.is_deleted()
    }

    pub(crate) fn check_not_deleted(&self) -> Result<()> {
        self.inner.check_not_deleted()
    }
}

impl Topic {
    /// Refuses the topics that only the store itself writes to.
    pub(crate) fn check_user_topic(&self) -> Result<()> {
        self.inner.check_user_topic()
    }

    /// Waits until all records that are written are committed, without blocking the thread.
    pub(crate) async fn all_committed(&self) -> Result<()> {
        for log in self.inner.logs_with_appends() {
            log.committed(log.log_end()).await?;
        }
        Ok(())
    }
}

impl Partition {
    /// Returns a record as it would be read if it were stored with this offset and this timestamp.
    pub(crate) fn preview(
        &self,
        record: &Record<'_>,
        offset: Offset,
        timestamp_ms: i64,
    ) -> Result<SharedRecord> {
        let mut builder = BatchBuilder::new(record.value.map_or(0, <[u8]>::len));
        builder.push(timestamp_ms, record.key, record.value, record.all_headers())?;
        let mut batch = builder.seal(Compression::None, None, &mut Vec::new())?;
        batch.place(offset, 0);
        Ok(SharedRecord::unstored(&*self.log()?, &batch))
    }

    /// Whether a compaction or an erasure has ever replaced segments.
    pub(crate) fn was_rewritten(&self) -> Result<bool> {
        Ok(self.log()?.compaction.exchanges() > 0)
    }

    /// Returns the offset from which no compaction or erasure has removed a record.
    pub(crate) fn rewritten_to(&self) -> Result<Offset> {
        Ok(self.log()?.compaction.rewritten_to())
    }

    /// Makes the records below a position durable, so that their offsets cannot be reused after a power loss.
    pub(crate) fn sync_below(&self, position: Offset) -> Result<()> {
        crate::log::sync_below(&self.log()?, position)
    }

    /// Call it before reading records that are kept for later.
    pub(crate) fn version(&self) -> Result<LogVersion> {
        Ok(LogVersion::of(&*self.log()?))
    }

    /// Returns the log as it is open now. Opens it if necessary.
    pub(crate) fn opened(&self) -> Result<OpenedPartition> {
        self.log().map(OpenedPartition)
    }

    /// Returns the error that has stopped the appends to this partition, if there is one.
    pub(crate) fn check_not_failed(&self) -> Result<()> {
        self.log()?.check_not_failed()
    }

    /// Removes the records at these ascending offsets for good. `call` is the name of the user's call.
    pub(crate) fn erase(&self, call: &'static str, offsets: &[Offset]) -> Result<()> {
        self.log()?.compactor().erase(call, offsets)
    }

    /// Waits until all written records are committed. A search finds only committed records, but the others are in the
    /// files too.
    pub(crate) fn commit_written(&self) -> Result<()> {
        if self.topic().is_read_only() {
            return Ok(());
        }
        self.wait_committed(self.try_log_end_offset()?, None).map(drop)
    }

    /// Begins a new segment, unless the active one is empty.
    pub(crate) fn roll(&self) -> Result<()> {
        self.log()?.roll_active()
    }

    /// Returns an error if the topic has keys, and the keyring knows none of them.
    #[cfg(feature = "encryption")]
    pub(crate) fn check_keyring(&self) -> Result<()> {
        self.log()?.check_keyring()
    }

    pub(crate) fn directory(&self) -> Result<PartitionDirectory> {
        let topic = &self.topic().inner;
        let log = Arc::downgrade(&self.log()?);
        let path = topic.env.root.join(format!("{}-{}", topic.name, self.number()));
        Ok(PartitionDirectory { storage: Arc::clone(&topic.env.storage), path, log })
    }
}

impl Partition {
    pub(crate) fn watch(&self) -> PartitionWatch {
        PartitionWatch { topic: Arc::clone(&self.topic().inner), partition: self.number() }
    }

    /// Notifies `listener` whenever the waiting readers are woken. Adding it again changes nothing.
    pub(crate) fn add_listener(&self, listener: &Arc<impl Listener + 'static>) -> Result<()> {
        self.topic().inner.waiters(self.number()).map(|waiters| waiters.add(listener))
    }

    /// See [`still_has`].
    pub(crate) fn still_has(&self, offset: Offset, is_same: &dyn Fn(&RecordRef<'_>) -> bool) -> Result<bool> {
        still_has(&*self.log()?, offset, is_same)
    }

    /// Like [`Partition::read`], but reads no batch and decrypts no record from the end of `offsets` on.
    pub(crate) fn read_within(&self, offsets: Range<Offset>, max_bytes: usize) -> Result<Records> {
        self.log()?.read(offsets.start, ReadOptions { up_to: offsets.end, ..self.read_options(max_bytes) })
    }

    /// Chooses the encryption keys for records with these record keys, for a caller that appends under a lock.
    pub(crate) fn prepare_keys<'k>(
        &self,
        record_keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<Prepared> {
        self.log()?.prepare_keys(record_keys)
    }

    /// Returns true if one of these keys was deleted.
    pub(crate) fn are_outdated(&self, keys: &Prepared) -> Result<bool> {
        self.log()?.are_outdated(keys)
    }

    /// Waits like [`Partition::wait_committed`], without blocking the thread.
    pub(crate) async fn committed(&self, end: Offset) -> Result<()> {
        let log = self.log()?;
        // A recovery has truncated the log if it ends earlier. The blocking call returns that error at once.
        if end <= log.log_end() { log.committed(end).await } else { self.wait_committed(end, None).map(drop) }
    }
}

/// A handle of a partition that does not keep the store open.
#[derive(Debug)]
pub(crate) struct PartitionWatch {
    topic: Arc<TopicInner>,
    partition: i32,
}

impl PartitionWatch {
    /// Returns `None` if the log is being opened, or was closed or deleted. This never waits.
    pub(crate) fn opened(&self) -> Option<OpenedPartition> {
        self.topic.opened_log(self.partition).map(OpenedPartition)
    }
}

impl ReadOrigin {
    /// Looks the log up once, for a reader that calls [`OpenedPartition::removal`] for each of many records.
    pub(crate) fn opened(&self, partition: i32) -> Result<(OpenedPartition, LogVersion)> {
        Ok((OpenedPartition(self.topic.log(partition)?), self.version))
    }
}

/// One log of a partition. Unlike a [`Partition`], it does not switch to the new log when the partition is
/// recovered, so the results of several calls are consistent.
pub(crate) struct OpenedPartition(Arc<Log>);

impl OpenedPartition {
    /// In a read-only store, looks now for the segments that the writer has replaced.
    pub(crate) fn refresh_names(&self) -> Result<()> {
        self.0.follower().map_or(Ok(()), |follower| follower.check_not_replaced())
    }

    pub(crate) fn version(&self) -> LogVersion {
        LogVersion::of(&self.0)
    }

    pub(crate) fn position(&self, offset: Offset) -> LogPosition {
        LogPosition::new(&self.0, offset)
    }

    /// Returns true if the log accepts appends: it has not failed, and was not closed or replaced.
    pub(crate) fn is_in_use(&self) -> bool {
        self.0.is_in_use()
    }

    pub(crate) fn high_watermark(&self) -> Offset {
        self.0.high_watermark()
    }

    pub(crate) fn log_end(&self) -> Offset {
        self.0.log_end()
    }

    pub(crate) fn last_sync_time(&self) -> Duration {
        self.0.last_sync_time()
    }

    /// See [`LogVersion::removal`].
    #[inline]
    pub(crate) fn removal(&self, version: LogVersion, offset: Offset) -> Result<Option<Removal>> {
        version.removal(&self.0, offset)
    }

    /// Searches the index for the records at these offsets, also those of open and aborted transactions.
    pub(crate) fn search(&self, term: SearchTerm, offsets: Range<Offset>) -> Result<KeyRecords> {
        self.0.key_index().find(term, offsets, Visible::All)
    }

    /// Counts the entries of the index at these offsets, until there are `enough`.
    pub(crate) fn count_matches(
        &self,
        term: &SearchTerm,
        offsets: Range<Offset>,
        enough: usize,
    ) -> Result<usize> {
        self.0.key_index().count(term, offsets, enough)
    }

    /// Returns the size of the closed segments.
    pub(crate) fn closed_bytes(&self) -> u64 {
        self.0.compactor().closed_bytes()
    }

    /// See [`Replay::read`].
    pub(crate) fn read_step(&self, replay: Replay, goal: Offset) -> Result<Option<Step>> {
        replay.read(&self.0, goal)
    }

    /// See [`Replay::catch_up`].
    pub(crate) fn catch_up(&self, state: &mut impl Replayable) -> Result<bool> {
        Replay::catch_up(&self.0, state)
    }
}

/// The directory of a partition, for a file that a feature keeps there.
#[derive(Clone, Debug)]
pub(crate) struct PartitionDirectory {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) path: std::path::PathBuf,
    log: Weak<Log>,
}

impl PartitionDirectory {
    /// Returns an error once the log is closed, because another process may own the directory by then.
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.log.upgrade().ok_or(ErrorKind::Closed)?.check_writable()
    }
}
