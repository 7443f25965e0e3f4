//! Deletes the records before an offset, because the program asks for it.

use std::time::Duration;

use super::compaction::never_stop;
#[cfg(doc)]
use crate::base::error::ErrorKind;
use crate::base::error::Result;
use crate::base::metrics::span;
use crate::base::types::Offset;
use crate::store::Store;

impl Store {
    /// Deletes the records before an offset, and returns the new start of the log. The deletion is durable
    /// when this returns. With -1, this deletes all committed records. If the log already starts at or after
    /// the offset, nothing changes.
    ///
    /// Disk space is released when whole segments are deleted. Records before the offset that are in the same
    /// segment can no longer be read, but need space until the segment is deleted. Unless `segment.bytes` is set,
    /// an active segment of at least 1 MiB is closed for that. Records that were read
    /// before stay valid. Reading from before the offset returns [`ErrorKind::OffsetOutOfRange`]. The topic's
    /// settings that keep records for groups have no effect here.
    ///
    /// Other partitions keep their records. Only in a compacted topic that has got more partitions can this first
    /// remove the values that the deleted records have replaced: see [`Store::update_topic`].
    ///
    /// Consumers and worker pools get none of these records afterwards, even if they had read them ahead. They report
    /// the offsets in `Consumer::take_gaps` and `PoolProgress::missed`.
    ///
    /// ```
    /// use logstead::{Acks, ErrorKind, Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// let topic = store.create_topic("t", TopicConfig::default())?;
    /// let partition = topic.partition(0)?;
    /// for value in ["a", "b", "c"] {
    ///     partition.append([Record::to(&topic).value(value)], None, Acks::All)?;
    /// }
    /// assert_eq!(store.delete_records("t", 0, 2)?, 2);
    /// assert_eq!((partition.try_log_start_offset()?, partition.try_high_watermark()?), (2, 3));
    /// assert!(matches!(partition.read(1, 100).unwrap_err().kind(), ErrorKind::OffsetOutOfRange { .. }));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::OffsetOutOfRange`] if the offset is above the high watermark
    /// - [`ErrorKind::NotDeletable`] if the topic's `cleanup.policy` does not contain `delete`
    /// - [`ErrorKind::InvalidTopic`] if the topic is append-only, or has the keys of a keyring
    /// - [`ErrorKind::UnknownTopic`], [`ErrorKind::UnknownPartition`], [`ErrorKind::Poisoned`] or
    ///   [`ErrorKind::ReadOnly`]
    /// - [`ErrorKind::WouldWaitForItself`] if a delivery hook calls this
    ///
    /// After any other error the records may or may not be deleted. Call this again to make sure.
    #[doc(alias = "truncate", alias = "trim", alias = "clear")]
    pub fn delete_records(&self, topic: &str, partition: i32, before: Offset) -> Result<Offset> {
        self.shared().env.retried_after_skip(|| self.delete_records_once(topic, partition, before))
    }

    /// Like [`Store::delete_records`], for the topic of a view or a changelog, which is only compacted. If it is
    /// encrypted, the old files are removed at once, because they can have plain keys or forgotten subjects.
    pub(crate) fn delete_rows_before(&self, topic: &str, partition: i32, before: Offset) -> Result<()> {
        let _frozen_clock = self.shared().env.freeze_clock();
        let _delays_close = self.shared().begin_change()?;
        let log = self.shared().topics.get(topic)?.log(partition)?;
        if log.log_start() < before {
            self.shared().scheduler.cleaner.delete_before(&log, before)?;
        }
        #[cfg(feature = "encryption")]
        if log.is_encrypted() {
            log.compactor().erase("Store::delete_records", &[])?;
        }
        Ok(())
    }

    /// One attempt of [`Store::delete_records`]. In a grown, compacted topic it first removes the older records of the
    /// deleted keys from the other partitions.
    fn delete_records_once(&self, topic: &str, partition: i32, before: Offset) -> Result<Offset> {
        // The user's clock may close the store, and a close waits for this call once `begin_change` has registered it.
        // So the time is read now, and stays fixed.
        let _frozen = self.shared().env.freeze_clock();
        // Make a close wait for this call. Closing the log does not cover it, because it also writes the reserve and
        // the store's offset files.
        let _running = self.shared().begin_change()?;
        let inner = self.shared().topics.get(topic)?;
        let log = inner.log(partition)?;
        // `check_before` also resolves an offset of -1.
        if let Some(before) = log.retention().check_before(before)? {
            span!("delete_records", topic, partition, before);
            let has_older_records_elsewhere = inner.deletable_to(&log, before)? < before;
            if has_older_records_elsewhere {
                match self.shared().scheduler.cleaner.remove_replaced(&log, &never_stop) {
                    // Deleting must work on a full disk.
                    Err(full) if full.is_full() => {}
                    removed => removed?,
                }
            }
            // Close the active segment if that is needed to free the space of the deleted records.
            log.retention().close_before_deleting(before)?;
            self.shared().scheduler.cleaner.delete_before(&log, before)?;
            // Check the partition again: a segment that is now deleted may have held back expired ones after it.
            self.shared().env.cleaner.request_check(log.key(), Duration::ZERO);
        }
        Ok(log.log_start())
    }
}
