//! Where the copying of a partition continues, and how that is stored.
//!
//! The target has a compacted topic with the positions; committed offsets of a consumer group would expire. A record has
//! `TOPIC-PARTITION` as its key, and the offset of the next record to copy as its value. It is written in the
//! transaction that copies the records before that offset. Its header [`HEADER`] has the [`Evidence`]. Earlier versions
//! of the bridge write no header, and ignore it.

use std::collections::HashMap;

use logstead::{ErrorKind, IsolationLevel};
use rdkafka::message::Message;

use crate::Bridge;
use crate::error::{Error, Result};
use crate::kafka::{self, Cluster, Sees};
use crate::sides::Fingerprint;

pub(crate) const HEADER: &str = "logstead-bridge";

/// The partition of the topic with the positions to which they are written.
pub(crate) const PARTITION: i32 = 0;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Position {
    /// The offset in the source of the next record to copy.
    pub(crate) next: i64,
    pub(crate) evidence: Evidence,
}

/// What shows whether the source and the target are still those for which a position was saved.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Evidence {
    /// The id of the topic in the store, or `-` if it has none. The client does not tell the id of a topic in Kafka.
    pub(crate) topic_id: String,
    /// The offset in the target after the last copy.
    pub(crate) target_end: i64,
    /// The last record that was copied, as it is in the source. Its copy is right before `target_end`.
    pub(crate) last: Option<Fingerprint>,
}

/// A position as it was found.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Saved {
    pub(crate) next: i64,
    pub(crate) evidence: Option<Evidence>,
}

pub(crate) fn key(topic: &str, partition: i32) -> String {
    format!("{topic}-{partition}")
}

/// The key under which a position is kept when a topic with another id takes its place.
pub(crate) fn former_key(topic: &str, partition: i32, topic_id: &str) -> String {
    format!("{topic}-{partition}@{topic_id}")
}

impl Position {
    /// Returns the value and the header of its record. The fields of the header are separated by spaces.
    pub(crate) fn encode(&self) -> (String, String) {
        let Evidence { topic_id, target_end, last } = &self.evidence;
        let mut header = format!("{topic_id} {target_end}");
        if let Some(Fingerprint { offset, timestamp, key, value }) = last {
            header += &format!(" {offset} {timestamp} {key}");
            header.extend(value.map(|value| format!(" {value}")));
        }
        (self.next.to_string(), header)
    }
}

impl Saved {
    fn decode(value: &[u8], header: Option<&[u8]>) -> Option<Saved> {
        let offset = |text: &str| text.parse().ok().filter(|offset| (0..i64::MAX).contains(offset));
        let next = offset(str::from_utf8(value).ok()?)?;
        let Some(header) = header else { return Some(Saved { next, evidence: None }) };
        let mut fields = str::from_utf8(header).ok()?.split(' ');
        let topic_id = fields.next()?.to_owned();
        let target_end = offset(fields.next()?)?;
        let last = match fields.next() {
            None => None,
            Some(at) => Some(Fingerprint {
                offset: offset(at)?,
                timestamp: fields.next()?.parse().ok()?,
                key: fields.next()?.parse().ok()?,
                value: fields.next().map(str::parse).transpose().ok()?,
            }),
        };
        Some(Saved { next, evidence: Some(Evidence { topic_id, target_end, last }) })
    }

    pub(crate) fn complete(&self) -> Option<Position> {
        Some(Position { next: self.next, evidence: self.evidence.clone()? })
    }
}

/// The last record of a key in one partition of the topic with the positions.
struct Entry {
    value: Vec<u8>,
    header: Option<Vec<u8>>,
}

/// The committed positions of one direction.
pub(crate) struct Positions {
    topic: String,
    entries: HashMap<String, HashMap<i32, Entry>>,
}

impl Positions {
    pub(crate) fn in_kafka(cluster: &Cluster<'_>) -> Result<Positions> {
        let mut found = Positions { topic: cluster.bridge.positions_topic(), entries: HashMap::new() };
        let topic = found.topic.clone();
        let range = |partition| Ok((partition, cluster.offsets(Sees::Committed, &topic, partition)?));
        let ranges = (0..cluster.count_partitions(&topic)?).map(range).collect::<Result<_>>()?;
        cluster.read(Sees::Committed, &topic, ranges, |message| {
            let mut headers = kafka::headers(message).into_iter().flatten();
            let header = headers.find(|header| header.key == HEADER).and_then(|header| header.value);
            let key = String::from_utf8_lossy(message.key().unwrap_or_default());
            found.add(&key, message.partition(), message.payload(), header);
            true
        })?;
        Ok(found)
    }

    /// Returns those with these keys.
    pub(crate) fn in_store(bridge: &Bridge, keys: impl IntoIterator<Item = String>) -> Result<Positions> {
        let mut found = Positions { topic: bridge.positions_topic(), entries: HashMap::new() };
        let topic = match bridge.store.topic(&found.topic) {
            Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => return Ok(found),
            topic => topic?,
        };
        for key in keys {
            for number in 0..topic.partitions() as i32 {
                let partition = topic.partition(number)?.isolation_level(IsolationLevel::ReadCommitted);
                let Some(last) = partition.last_of(&key)? else { continue };
                let record = last.record();
                let header = record.headers().iter().find(|header| header.key == HEADER);
                found.add(&key, number, record.value(), header.and_then(|header| header.value));
            }
        }
        Ok(found)
    }

    fn add(&mut self, key: &str, partition: i32, value: Option<&[u8]>, header: Option<&[u8]>) {
        let entries = self.entries.entry(key.to_owned()).or_default();
        match value {
            Some(value) => {
                entries.insert(partition, Entry { value: value.to_vec(), header: header.map(<[u8]>::to_vec) })
            }
            None => entries.remove(&partition),
        };
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<Saved>> {
        let decode = |entry: &Entry| {
            let refusal = || Error::NotAPosition { topic: self.topic.clone(), key: key.to_owned() };
            Saved::decode(&entry.value, entry.header.as_deref()).ok_or_else(refusal)
        };
        let entries = self.entries.get(key).into_iter().flat_map(HashMap::values);
        let found = entries.map(decode).collect::<Result<Vec<_>>>()?;
        // Earlier versions chose the partition by the key, and that changes when partitions are added.
        Ok(found.into_iter().max_by_key(|saved| (saved.evidence.is_some(), saved.next)))
    }
}
