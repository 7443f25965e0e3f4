//! The calls of a partition for programs that use it as a write-ahead log.

use super::Partition;
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::callback;
use crate::base::types::Offset;
use crate::log::{Skip, bytes_from};

impl Partition {
    /// Tells the store that the program no longer needs the records before `offset`, so that retention may delete them.
    /// This returns at once, and writes nothing. After a restart or [`Store::recover`](crate::Store::recover), call it
    /// again.
    ///
    /// Retention deletes whole segments, so released records stay readable for a while. A
    /// [hold](crate::TopicConfig::hold_for) keeps them too, and so does a topic that becomes append-only. To delete
    /// records at once and durably, call
    /// [`Store::delete_records`](crate::Store::delete_records). An offset below an earlier one changes nothing.
    ///
    /// A closed segment is deleted about a second after all its records are released, and the active one within five
    /// minutes. Near a size limit, the next append deletes it.
    ///
    /// ```
    /// # use logstead::{Acks, Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// let shard = store.create_topic("wal", TopicConfig::default())?.partition(0)?;
    /// let applied = shard.append([Record::without_topic().value("put a 1")], None, Acks::All)?;
    /// shard.release_before(applied.offsets.end)?;
    /// assert_eq!(shard.live_bytes()?, 0);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::OffsetOutOfRange`] if `offset` is negative or after the end of the log. In a topic whose
    /// records cannot be deleted, it returns the errors of [`Store::delete_records`](crate::Store::delete_records).
    pub fn release_before(&self, offset: Offset) -> Result<()> {
        self.topic().inner.check_user_topic()?;
        self.with_log(|log| log.retention().release_before(offset))
    }

    /// Returns the size of the batches with records that are neither deleted nor [released](Self::release_before). It
    /// includes those that are not committed yet. [`Partition::try_size_bytes`] has the size of the files.
    ///
    /// ```
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # let orders = store.create_topic("orders", TopicConfig::default())?;
    /// # let records = ["2 apples", "1 pear"].map(|order| Record::to("orders").key("ada").value(order));
    /// # store.producer()?.send_all(records)?;
    /// let shard = orders.partition(0)?;
    /// shard.release_before(shard.try_high_watermark()?)?;
    /// assert_eq!(shard.live_bytes()?, 0);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Partition::try_log_start_offset`].
    pub fn live_bytes(&self) -> Result<u64> {
        let log = self.log()?;
        let released = log.retention().released_to();
        if released.max(log.log_start()) >= log.log_end() {
            return Ok(0);
        }
        Ok(bytes_from(&log, released))
    }

    /// Moves a partition without records forward, so that its next record gets this offset. The move is durable when
    /// this returns. After a crash the partition is at its old offset or at the new one. A move to the present end of
    /// the log changes nothing, and succeeds even if the partition has records.
    ///
    /// The partition is then as if the skipped offsets had been written and deleted, except that no reader has missed a
    /// record. The move closes and reopens the partition, so an append at the same time can fail with
    /// [`ErrorKind::Closed`]. Other calls that the move interrupts are repeated once, except in a delivery hook. The
    /// next `skip_to` waits until such repeated calls have ended, which can take as long as a checkpoint.
    ///
    /// ```
    /// # use logstead::{Acks, Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// // A replica has loaded a snapshot with the entries before 5,000.
    /// let shard = store.create_topic("wal", TopicConfig::default())?.partition(0)?;
    /// shard.skip_to(5_000)?;
    /// let receipt = shard.append([Record::without_topic().value("put a 1")], None, Acks::All)?;
    /// assert_eq!(receipt.offsets, 5_000..5_001);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::OffsetOutOfRange`] if `offset` is before the end of the log, or above 2<sup>62</sup>
    /// - [`ErrorKind::InvalidTopic`] if the partition has records or an open transaction. Released records count
    ///   until they are deleted, so call [`Store::sync`](crate::Store::sync) and
    ///   [`Store::delete_records`](crate::Store::delete_records) first
    /// - The errors of [`Store::delete_records`](crate::Store::delete_records) and of the disk. After an error of the
    ///   disk, [`Partition::try_log_end_offset`] tells whether the partition has moved
    pub fn skip_to(&self, offset: Offset) -> Result<()> {
        callback::check_outside("Partition::skip_to")?;
        let topic = &self.topic().inner;
        topic.check_user_topic()?;
        if !self.with_log(|log| Skip { log, to: offset }.is_needed())? {
            return Ok(());
        }
        let store = topic.store.get().ok_or(ErrorKind::Closed)?;
        store.skip_to(topic.name.as_str(), self.number(), offset)
    }
}
