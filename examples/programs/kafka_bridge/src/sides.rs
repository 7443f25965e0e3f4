//! One interface to a topic in the store and to a topic in Kafka, for the code that compares the two.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::ops::Range;

use logstead::{IsolationLevel, RecordRef, Topic};
use rdkafka::message::{BorrowedMessage, Message};
use siphasher::sip::SipHasher13;

use crate::error::Result;
use crate::kafka::{Cluster, Sees};

/// The number of offsets that [`Backwards`] reads at once. It begins with fewer.
const WINDOW: i64 = 256_000;

/// What is needed to recognize a record.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Fingerprint {
    pub(crate) offset: i64,
    pub(crate) timestamp: i64,
    pub(crate) key: u64,
    /// `None` if it is erased or secret. Then it matches every value.
    pub(crate) value: Option<u64>,
}

impl Fingerprint {
    pub(crate) fn in_store(record: &RecordRef<'_>) -> Fingerprint {
        let value = if record.is_erased() { None } else { Some(hash(record.value())) };
        Fingerprint {
            offset: record.offset(),
            timestamp: record.timestamp_ms(),
            key: hash(record.key()),
            value,
        }
    }

    pub(crate) fn in_kafka(message: &BorrowedMessage<'_>) -> Fingerprint {
        let timestamp = message.timestamp().to_millis().unwrap_or(-1);
        let key = hash(message.key());
        let value = Some(hash(message.payload()));
        Fingerprint { offset: message.offset(), timestamp, key, value }
    }

    /// Whether one can be the copy of the other. The timestamp does not count, because a target can set its own.
    pub(crate) fn has_content_of(&self, other: &Fingerprint) -> bool {
        self.key == other.key && self.value.zip(other.value).is_none_or(|(one, other)| one == other)
    }

    /// Whether both can be the same record of one topic.
    pub(crate) fn is(&self, other: &Fingerprint) -> bool {
        self.has_content_of(other) && self.timestamp == other.timestamp
    }
}

/// Positions contain this hash, so it must never change.
fn hash(bytes: Option<&[u8]>) -> u64 {
    bytes.map_or(0, |bytes| {
        let mut hasher = SipHasher13::new();
        hasher.write(bytes);
        hasher.finish()
    })
}

pub(crate) trait Side {
    /// Returns the offsets of a partition, including those of open transactions.
    fn offsets(&self, partition: i32) -> Result<Range<i64>>;

    /// Returns the offsets before the first open transaction.
    fn committed(&self, partition: i32) -> Result<Range<i64>>;

    /// Returns the records at these offsets, by partition. Offsets without a record are left out.
    fn records_at(&self, offsets: &BTreeMap<i32, i64>) -> Result<BTreeMap<i32, Fingerprint>>;

    /// Returns the committed records at these offsets.
    fn read(&self, partition: i32, offsets: Range<i64>) -> Result<Vec<Fingerprint>>;

    /// Whether records can disappear between others. `None` if that is not known.
    fn removes_records(&self) -> Result<Option<bool>>;
}

pub(crate) fn has_setting(topic: &Topic, name: &str, part: &str) -> bool {
    topic.config().properties().iter().any(|(known, value)| *known == name && value.contains(part))
}

impl Side for Topic {
    fn offsets(&self, partition: i32) -> Result<Range<i64>> {
        let partition = self.partition(partition)?;
        Ok(partition.try_log_start_offset()?..partition.try_high_watermark()?)
    }

    fn committed(&self, partition: i32) -> Result<Range<i64>> {
        let partition = self.partition(partition)?;
        Ok(partition.try_log_start_offset()?..partition.last_stable_offset()?)
    }

    fn records_at(&self, offsets: &BTreeMap<i32, i64>) -> Result<BTreeMap<i32, Fingerprint>> {
        let mut found = BTreeMap::new();
        for (partition, offset) in offsets {
            let record = self.partition(*partition)?.get(*offset)?;
            found.extend(record.map(|record| (*partition, Fingerprint::in_store(&record.record()))));
        }
        Ok(found)
    }

    fn read(&self, partition: i32, offsets: Range<i64>) -> Result<Vec<Fingerprint>> {
        let mut found = Vec::new();
        for records in
            self.partition(partition)?.isolation_level(IsolationLevel::ReadCommitted).scan(offsets.start)
        {
            for record in &records? {
                if record.offset() >= offsets.end {
                    return Ok(found);
                }
                found.push(Fingerprint::in_store(&record));
            }
        }
        Ok(found)
    }

    fn removes_records(&self) -> Result<Option<bool>> {
        // Event stores are append-only, and can erase streams.
        Ok(Some(
            has_setting(self, "cleanup.policy", "compact")
                || has_setting(self, "logstead.append.only", "true"),
        ))
    }
}

pub(crate) struct KafkaTopic<'c> {
    pub(crate) cluster: &'c Cluster<'c>,
    pub(crate) name: &'c str,
}

impl Side for KafkaTopic<'_> {
    fn offsets(&self, partition: i32) -> Result<Range<i64>> {
        self.cluster.offsets(Sees::All, self.name, partition)
    }

    fn committed(&self, partition: i32) -> Result<Range<i64>> {
        self.cluster.offsets(Sees::Committed, self.name, partition)
    }

    fn records_at(&self, offsets: &BTreeMap<i32, i64>) -> Result<BTreeMap<i32, Fingerprint>> {
        let ranges = offsets.iter().map(|(partition, offset)| (*partition, *offset..offset + 1)).collect();
        let mut found = BTreeMap::new();
        let read = self.cluster.read(Sees::All, self.name, ranges, |message| {
            found.insert(message.partition(), Fingerprint::in_kafka(message));
            false
        });
        match read {
            // While the client waits for one partition it reads ahead in the others, so the batch may be a later one.
            Err(error) if error.is_corrupt_batch() && offsets.len() > 1 => {
                for (partition, offset) in offsets {
                    let alone = BTreeMap::from([(*partition, *offset)]);
                    found.extend(self.records_at(&alone)?);
                }
            }
            read => read?,
        }
        Ok(found)
    }

    fn read(&self, partition: i32, offsets: Range<i64>) -> Result<Vec<Fingerprint>> {
        let mut found = Vec::new();
        self.cluster.read(Sees::Committed, self.name, [(partition, offsets)].into(), |message| {
            found.push(Fingerprint::in_kafka(message));
            true
        })?;
        Ok(found)
    }

    fn removes_records(&self) -> Result<Option<bool>> {
        self.cluster.is_compacted(self.name)
    }
}

/// Reads the committed records at some offsets of a partition, from the last to the first.
pub(crate) struct Backwards<'s> {
    side: &'s dyn Side,
    partition: i32,
    unread: Range<i64>,
    step: i64,
    window: Vec<Fingerprint>,
}

impl<'s> Backwards<'s> {
    pub(crate) fn new(side: &'s dyn Side, partition: i32, offsets: Range<i64>) -> Backwards<'s> {
        Backwards { side, partition, unread: offsets, step: WINDOW >> 8, window: Vec::new() }
    }

    pub(crate) fn peek(&mut self) -> Result<Option<Fingerprint>> {
        while self.window.is_empty() && !self.unread.is_empty() {
            let from = self.unread.start.max(self.unread.end - self.step);
            self.window = self.side.read(self.partition, from..self.unread.end)?;
            self.unread.end = from;
            self.step = WINDOW.min(4 * self.step);
        }
        Ok(self.window.last().copied())
    }

    pub(crate) fn take(&mut self) -> Result<Option<Fingerprint>> {
        self.peek()?;
        Ok(self.window.pop())
    }
}
