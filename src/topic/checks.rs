//! The checks that `Producer`, `Writer` and `Partition::append` share.

use super::appender::Codec;
use super::{Record, TopicInner, TopicRef};
use crate::base::config::{ProducerConfig, TopicConfig};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::Ordering;
use crate::base::types::{Compression, TopicRole};
use crate::log::Purpose;

/// The topic that stores the committed offsets of groups.
pub(crate) const OFFSETS_TOPIC: &str = TopicRole::Offsets.text();

/// The topic that stores the states of transactions.
pub(crate) const STATE_TOPIC: &str = TopicRole::Transactions.text();

impl TopicInner {
    /// Returns an error if a record that is appended to `partition` names another topic or partition.
    #[inline(always)]
    pub(crate) fn check_destination(&self, record: &Record<'_>, partition: i32) -> Result<()> {
        let is_for_this_topic = match record.to {
            // The handle can be that of an earlier topic with this name, or of one in another store.
            TopicRef::Handle(topic) => {
                std::ptr::eq(&*topic.inner, self) || topic.name() == self.name.as_str()
            }
            TopicRef::Name(name) => name.is_empty() || name == self.name.as_str(),
        };
        if is_for_this_topic && record.partition.is_none_or(|named| named == partition) {
            return Ok(());
        }
        let why = "it names another topic or partition than the one that it is appended to; send it with \
                   Producer::send, or make it with Record::without_topic";
        Err(ErrorKind::InvalidRecord { why }.into())
    }

    /// Rejects the topics that only the store writes to.
    pub(crate) fn check_user_topic(&self) -> Result<()> {
        let why = match self.name.as_str() {
            OFFSETS_TOPIC => {
                "only consumer groups write to it; commit with a consumer or with Group::commit_offsets"
            }
            STATE_TOPIC => "only transactions write to it; begin one with Producer::begin",
            _ => return Ok(()),
        };
        Err(ErrorKind::InvalidTopic { topic: self.name.to_string(), why }.into())
    }

    /// Returns the codec and level for a producer with these settings.
    pub(crate) fn codec(&self, producers: Compression, level: Option<i32>) -> Codec {
        let topics = u8::try_from(self.hot_config.compression.load(Ordering::Relaxed));
        TopicConfig::codec(topics.ok().and_then(Compression::from_id), producers, level)
    }

    /// Returns the size limit for a batch that begins now. Call this before [`TopicInner::codec_and_largest_batch`].
    pub(crate) fn batch_limit(&self) -> usize {
        self.hot_config.batch_limit.load(Ordering::Relaxed)
    }

    /// Returns the codec for the next batch, which the topic's settings may determine. Also returns a size up
    /// to which the topic accepts a batch for certain: compression can make a batch slightly larger, by less
    /// than the subtracted amount.
    pub(crate) fn codec_and_largest_batch(&self, config: &ProducerConfig) -> (Codec, usize) {
        let codec = self.codec(config.compression, config.level(config.compression));
        let limit = self.hot_config.largest_batch.load(Ordering::Relaxed);
        let (compression, _level) = codec;
        let largest = match compression {
            Compression::None => limit,
            _ => limit.saturating_sub(limit / 128 + 64),
        };
        (codec, largest)
    }

    /// Rejects a record whose timestamp is too far from the current time, or that has no key in a topic with
    /// compaction.
    #[inline(always)]
    pub(crate) fn check_record(&self, record: &Record<'_>) -> Result<()> {
        self.check_key(record.key)?;
        let now = || self.env.clock.now_ms();
        match record.timestamp_ms {
            Some(timestamp) if !self.takes_timestamp(timestamp, now) => Err(self.wrong_times(vec![0], now())),
            _ => Ok(()),
        }
    }

    #[inline]
    pub(super) fn check_key(&self, key: Option<&[u8]>) -> Result<()> {
        if key.is_none() && self.hot_config.is_compacted.load(Ordering::Relaxed) {
            let why = "its topic is compacted (cleanup.policy), so the record needs a key";
            return Err(ErrorKind::InvalidRecord { why }.into());
        }
        Ok(())
    }

    /// Returns the purpose of a record, which decides which size limits it may exceed. A tombstone in a compacted topic
    /// may exceed the limits by a margin, because it leads to free space.
    #[inline]
    pub(crate) fn purpose_of<'r>(&self, record: &Record<'r>) -> Purpose<'r> {
        let is_tombstone = record.value.is_none() && self.hot_config.is_compacted.load(Ordering::Relaxed);
        if !is_tombstone {
            return record.purpose;
        }
        match record.purpose {
            // The tombstone is written by the handler of a job from a queue. Its purpose `ResultOf` may use the margin
            // already. It keeps that purpose, which names the job, so that the write can wait for the commit of the
            // job's worker pool.
            Purpose::ResultOf(job) if self.env.space.has_queue_for(job.pool.group()) => record.purpose,
            Purpose::Records | Purpose::FiredTimer | Purpose::ResultOf(_) => Purpose::Tombstones,
            Purpose::Tombstones | Purpose::Commit | Purpose::Deletion => record.purpose,
        }
    }

    pub(super) fn takes_timestamp(&self, timestamp: i64, now: impl FnOnce() -> i64) -> bool {
        !self.hot_config.limits_timestamps.load(Ordering::Relaxed)
            || self.config().takes_timestamp(timestamp, now)
    }

    #[cold]
    pub(super) fn wrong_times(&self, records: Vec<u32>, now_ms: i64) -> Error {
        ErrorKind::InvalidTimestamp { topic: self.name.to_string(), records, now_ms }.into()
    }
}
