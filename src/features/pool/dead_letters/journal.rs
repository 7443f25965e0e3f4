//! The journal: a topic that records which dead letters were sent back.
//!
//! Before records are sent to a partition, an entry names them, the end of that partition, and the producer's next
//! sequence number there. The next entry says how many of them were stored. If it is missing, that number follows from
//! the last sequence number of the named producer. So nothing is sent twice, not even as part of an aborted
//! transaction, which a worker pool with the default settings would read.
//!
//! ```text
//! {"end":40,"partition":1,"records":[[7,1700000000000],[9,1700000000350]],"sequence":0,"topic":"orders"}
//! {"stored":2}
//! ```
//! A record is identified by its offset and its timestamp. An entry without `sequence` was written while nothing else
//! wrote to the store, so the number follows from the offsets after `end`.

use std::str::FromStr;

use super::letter::Origin;
use super::sent::SentRecords;
use crate::base::types::TopicRole;
use crate::{Acks, Error, ErrorKind, Offset, Partition, Producer, Record, Result, Store, TopicConfig};

/// The name of the dead-letter topic is truncated to this length, so that the name of its journal is not too long.
const STEM_BYTES_MAX: usize = 230;

/// Records that are being sent to one partition, with its end offset and the producer's next sequence number before
/// that.
struct Pending {
    origins: Vec<Origin>,
    end: Offset,
    sequence: Option<i32>,
}

pub(super) struct Journal {
    name: String,
    sent: SentRecords,
    pending: Option<Pending>,
}

impl Journal {
    /// Reads the journal of the dead-letter topic `letters`: a second topic, which records which dead letters were sent
    /// back. The journal is empty if that topic does not exist. Otherwise `new_set` gets its size, and returns the
    /// set that takes the sent records.
    pub(super) fn read(
        store: &Store,
        letters: &str,
        new_set: impl FnOnce(u64) -> SentRecords,
    ) -> Result<Journal> {
        // The journal's topic is named after `letters`, which is truncated to `STEM_BYTES_MAX` so that the name is not
        // too long.
        let mut journal = Journal {
            name: TopicRole::SentBack.name(&format!("{letters:.STEM_BYTES_MAX$}")),
            sent: SentRecords::default(),
            pending: None,
        };
        let partition = match store.topic(&journal.name) {
            Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => return Ok(journal),
            topic => topic?.partition(0)?,
        };
        journal.sent = new_set(partition.try_size_bytes()?);
        for records in partition.scan(partition.try_log_start_offset()?) {
            for record in &records? {
                let entry = std::str::from_utf8(record.value().unwrap_or_default()).unwrap_or_default();
                if journal.apply(entry).is_none() {
                    let offset = record.offset();
                    let why = "it does not say which dead letters were sent".to_owned();
                    return Err(
                        ErrorKind::Undecodable { topic: journal.name, partition: 0, offset, why }.into()
                    );
                }
            }
        }
        Ok(journal)
    }

    /// Applies one JSON entry: either the intent to send records, or how many of them were stored. Returns `None` if
    /// the entry is malformed.
    fn apply(&mut self, entry: &str) -> Option<()> {
        // A result: the first `stored` records of the pending intent were sent.
        if let Some(stored) = number(entry, "stored") {
            for origin in self.pending.take()?.origins.iter().take(stored) {
                self.sent.insert(origin);
            }
            return Some(());
        }
        // The names of topics have no characters that JSON escapes.
        let topic = field(entry, "topic")?.strip_prefix('"')?.split_once('"')?.0;
        let partition = number(entry, "partition")?;
        let parse_origin = |pair: &str| {
            let (offset, time) = pair.split_once(',')?;
            Some(Origin {
                topic: topic.to_owned(),
                partition,
                offset: offset.parse().ok()?,
                timestamp_ms: time.parse().ok()?,
            })
        };
        // The records are a list of `[offset,timestamp]`.
        let pairs = field(entry, "records")?.strip_prefix("[[")?.split_once("]]")?.0;
        let origins = pairs.split("],[").map(parse_origin).collect::<Option<_>>()?;
        self.pending =
            Some(Pending { origins, end: number(entry, "end")?, sequence: number(entry, "sequence") });
        Some(())
    }

    /// The name of the topic, which is also that of the producer.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether a record was sent back, or `None` if an interrupted run may have sent it.
    pub(super) fn state(&self, origin: &Origin) -> Option<bool> {
        let is_pending = self.pending.as_ref().is_some_and(|pending| pending.origins.contains(origin));
        if is_pending { None } else { Some(self.sent.contains(origin)) }
    }

    fn append(&mut self, store: &Store, entry: &str) -> Result<()> {
        let topic = store.open_topic(&self.name, TopicConfig::keep_all())?;
        topic.partition(0)?.append([Record::to(&topic).value(entry)], None, Acks::All)?;
        self.apply(entry);
        Ok(())
    }

    /// Appends an entry which says that `producer` is about to send the records with these `origins` to `destination`.
    /// The entry also has the end offset of `destination` and the producer's next sequence number there. If the sending
    /// is interrupted, they show later how many of the records were stored.
    pub(super) fn begin(
        &mut self,
        store: &Store,
        producer: &Producer,
        destination: &Partition,
        origins: &[&Origin],
    ) -> Result<()> {
        let pairs = Vec::from_iter(
            origins.iter().map(|origin| format!("[{},{}]", origin.offset, origin.timestamp_ms)),
        );
        let topic = destination.topic().name();
        let partition = destination.number();
        let records = pairs.join(",");
        // The id and the epoch of the named producer.
        let (_, identity) = producer.origin();
        let identity = identity.ok_or_else(|| Error::from(ErrorKind::Closed))?;
        let end = destination.try_log_end_offset()?;
        let sequence = destination.next_sequence(identity.id, identity.epoch)?;
        let entry = format!(
            r#"{{"end":{end},"partition":{partition},"records":[{records}],"sequence":{sequence},"topic":"{topic}"}}"#
        );
        self.append(store, &entry)
    }

    /// If the last entry announces records to send, finds out how many of them were stored in their destination, and
    /// appends that number as the next entry.
    pub(super) fn resolve_pending(&mut self, store: &Store, producer: &Producer) -> Result<()> {
        let Some(pending) = &self.pending else { return Ok(()) };
        let stored = match pending.stored(store, producer) {
            // The destination no longer exists, so none of the records counts as stored.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::UnknownTopic { .. } | ErrorKind::UnknownPartition { .. }
                ) =>
            {
                0
            }
            stored => stored?,
        };
        self.append(store, &format!(r#"{{"stored":{stored}}}"#))
    }
}

impl Pending {
    /// Returns how many of the records that were about to be sent (`origins`) were stored in their destination. It does
    /// not matter whether they still exist there.
    fn stored(&self, store: &Store, producer: &Producer) -> Result<i64> {
        let Some(Origin { topic, partition, .. }) = self.origins.first() else { return Ok(0) };
        // If the producer has no record from the former end of the destination on, none was stored.
        let Some(last_offset) =
            producer.last_offset(topic, *partition)?.filter(|last_offset| *last_offset >= self.end)
        else {
            return Ok(0);
        };
        // Among the producers of the partition, this one is recognized by its last offset. Its sequence numbers since
        // `first_sequence` count the stored records.
        let producers = store.describe_producers(topic, *partition)?;
        if let Some(first_sequence) = self.sequence
            && let Some(state) = producers.iter().find(|state| state.last_offset == last_offset)
        {
            return Ok((i64::from(state.last_sequence) - i64::from(first_sequence) + 1).max(0));
        }
        // Without sequence numbers, the offsets are counted.
        Ok(last_offset - self.end + 1)
    }
}

/// Returns the rest of `entry` from the value of the field `name` on.
fn field<'e>(entry: &'e str, name: &str) -> Option<&'e str> {
    Some(entry.split_once(&format!("\"{name}\":"))?.1)
}

fn number<T: FromStr>(entry: &str, name: &str) -> Option<T> {
    field(entry, name)?.split([',', '}']).next()?.parse().ok()
}
