//! The setting that makes a topic a bounded queue.

use super::{TopicConfig, table, within_range};
use crate::base::config::check;
use crate::base::error::Result;

impl TopicConfig {
    pub(crate) const QUEUE_MAX_BYTES: &str = table::QUEUE_MAX_BYTES;

    /// Returns settings with which a topic is a queue: it keeps records until `group` has committed them, in at most
    /// `max_bytes` for each partition. Unlike [`TopicConfig::buffer_for`], it never drops unread records. The group
    /// begins at the first record, unless `auto.offset.reset` is set.
    ///
    /// A record is accepted only if there is free space for it, before compression. If there is not, its sender waits,
    /// and then gets an error for which [`Error::is_full`](crate::Error::is_full) is true:
    ///
    /// | sender | waits for up to |
    /// |---|---|
    /// | `send` and `send_async` of a producer or a transaction, `Writer::send` | `max.block.ms` |
    /// | transactions of pools, stream applications, dead letters and their sending back | 60 seconds |
    /// | the inbox, while a program has the store open | its timeout |
    /// | `Partition::append`, and a delivery hook | no time |
    /// | a timer | no time; it stays, and is tried again |
    ///
    /// A record that can never fit is refused at once. So is one of a transaction that would wait for itself, because
    /// readers stop at its first record.
    ///
    /// Space becomes free in whole segments, up to the first record that is not done. A segment has up to a twentieth
    /// of the limit, or one larger batch. Below 320 KiB it has up to 16 KiB, and at most a quarter of the limit. While
    /// the queue is more than half full, pools, stream applications and `enable.auto.commit` commit within 10 ms.
    ///
    /// The handlers of the group's pools may together exceed the limit by 1.25 segments, or by one larger batch, so
    /// that jobs can send further jobs to a full queue. If these need more space, the handlers wait like other senders.
    /// The oldest unfinished job of a partition may fill the queue to three times the limit, because the queue cannot
    /// delete any record until that job is done.
    ///
    /// Apart from that, the files stay within the limit plus 10 %, without an index by keys, if handlers send no batch
    /// of more than a sixteenth of the limit. A queue of less than 10 MB can exceed that by 600 KiB of small files.
    ///
    /// A record without a key goes to a partition that is not full. If a queue refuses a record, and its slowest group
    /// then makes no progress for ten seconds, [`Stats::failures`](crate::stats::Stats::failures) lists the queue.
    ///
    /// This sets `logstead.queue.max.bytes` (at least 1,024), `retention.ms` to -1, `retention.bytes` to 0, and
    /// [`TopicConfig::hold_for`], with which you can add further groups. A queue has no limit of age:
    /// [`TopicConfig::retention`] deletes no unread record, and [`TopicConfig::hold_max`] is refused.
    ///
    /// ```
    /// use logstead::{ProducerConfig, Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// store.open_topic("jobs", TopicConfig::queue_for("workers", 100_000))?;
    /// let producer = store.producer_with(ProducerConfig::default().max_block(std::time::Duration::ZERO))?;
    /// let job = Record::to("jobs").value(&[0; 60_000]);
    /// producer.send(job)?.wait()?;
    /// assert!(producer.send(job).unwrap_err().is_full());
    ///
    /// store.group("workers").commit_offsets([("jobs", 0, 1)])?;
    /// producer.send(job)?.wait()?;
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[doc(alias = "logstead.queue.max.bytes", alias = "backpressure")]
    pub fn queue_for(group: &str, max_bytes: u64) -> Self {
        let mut config = TopicConfig::keep_all().retention_bytes(0).hold_for([group]);
        config.retention.queue_bytes = Some(within_range(max_bytes));
        // An update must remove the limits that the hold had before.
        config.named.specified.extend([table::HOLD_MAX_BYTES, table::HOLD_MAX_MS]);
        config.name(Self::QUEUE_MAX_BYTES)
    }

    /// Returns the limit of [`TopicConfig::queue_for`], or `None` if the topic is no queue.
    pub fn get_queue_max_bytes(&self) -> Option<u64> {
        self.retention.queue_bytes
    }

    /// Returns true for a queue and for a buffer. Their `retention.bytes=0` deletes each record once it is read.
    pub(crate) fn deletes_read_records(&self) -> bool {
        self.cleanup.delete && self.retention.bytes == Some(0) && !self.retention.hold.groups.is_empty()
    }

    /// Removes `retention.ms` and `retention.bytes`. A queue or a buffer keeps them, and loses only `hold.max_ms`.
    pub(crate) fn stop_expiry(&mut self) {
        let has_size = self.retention.queue_bytes.is_some() || self.retention.hold.max_bytes.is_some();
        if self.deletes_read_records() && has_size {
            self.retention.hold.max_ms = None;
        } else {
            self.retention.ms = None;
            self.retention.bytes = None;
        }
    }

    /// Refuses settings with which a queue would drop unread records, or keep those that were read.
    pub(super) fn validate_queue(&self) -> Result<()> {
        let retention = &self.retention;
        let hold = &self.retention.hold;
        let Some(bytes) = retention.queue_bytes else { return Ok(()) };
        let require = |is_met, why| check(is_met, Self::QUEUE_MAX_BYTES, bytes, why);
        require(bytes >= 1_024, "it must be at least 1024, or -1 for a topic that is no queue")?;
        require(!hold.groups.is_empty(), "a queue needs its readers in logstead.hold.groups")?;
        require(
            hold.max_bytes.is_none() && hold.max_ms.is_none(),
            "a queue drops no unread records, so logstead.hold.max.bytes and logstead.hold.max.ms must be -1",
        )?;
        let deletes_read_records_at_once =
            self.deletes_read_records() && !self.cleanup.compact && retention.file_delete_delay_ms == 0;
        require(
            deletes_read_records_at_once,
            "a queue needs cleanup.policy=delete, retention.bytes=0 and file.delete.delay.ms=0; set these, or set \
             this to -1 for a topic that is no queue",
        )
    }
}
