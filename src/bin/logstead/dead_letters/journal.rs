//! The topic that says which dead letters were sent back.
//!
//! Before some records are sent to a partition, an entry names them and the end of that partition. The next entry says
//! how many of them were stored. If it is missing, the named producer tells that number. So nothing is sent twice, also
//! not as part of an aborted transaction, which a worker pool with the default settings would read.

use std::collections::HashSet;

use logstead::{Acks, ErrorKind, Partition, Producer, Record, Store, TopicConfig};
use serde_json::{Value, json};

use super::Origin;
use crate::failure::{Done, Failure};
use crate::write::stored_since;

/// The end of the name of the topic, behind that of the dead-letter topic.
pub(crate) const JOURNAL: &str = ".sent-back";

/// Records that are being sent to one partition, and the end of that partition before them.
struct Pending {
    origins: Vec<Origin>,
    end: i64,
}

pub(super) struct Journal {
    name: String,
    sent: HashSet<Origin>,
    pending: Option<Pending>,
}

impl Journal {
    pub(super) fn read(store: &Store, letters: &str) -> Result<Journal, Failure> {
        let mut journal =
            Journal { name: format!("{letters:.230}{JOURNAL}"), sent: HashSet::new(), pending: None };
        let partition = match store.topic(&journal.name) {
            Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => return Ok(journal),
            topic => topic?.partition(0)?,
        };
        for records in partition.scan(partition.try_log_start_offset()?) {
            for record in &records? {
                let entry = serde_json::from_slice(record.value().unwrap_or_default()).unwrap_or_default();
                if journal.apply(&entry).is_none() {
                    let (offset, name) = (record.offset(), &journal.name);
                    return Err(Failure::Data(format!("record {offset} of {name} has an unknown format")));
                }
            }
        }
        Ok(journal)
    }

    fn apply(&mut self, entry: &Value) -> Option<()> {
        if let Some(stored) = entry["stored"].as_u64() {
            self.sent.extend(self.pending.take()?.origins.into_iter().take(stored.try_into().ok()?));
            return Some(());
        }
        let (topic, partition) = (entry["topic"].as_str()?, entry["partition"].as_i64()?.try_into().ok()?);
        let records: Vec<(i64, i64)> = serde_json::from_value(entry["records"].clone()).ok()?;
        let origin = |(offset, time_ms)| Origin { topic: topic.to_owned(), partition, offset, time_ms };
        self.pending =
            Some(Pending { origins: records.into_iter().map(origin).collect(), end: entry["end"].as_i64()? });
        Some(())
    }

    /// The name of the topic, which is also that of the producer.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether a record was sent back, or `None` if an interrupted run may have sent it.
    pub(super) fn state(&self, origin: &Origin) -> Option<bool> {
        let is_pending = self.pending.as_ref().is_some_and(|pending| pending.origins.contains(origin));
        (!is_pending).then(|| self.sent.contains(origin))
    }

    fn append(&mut self, store: &Store, entry: &Value) -> Done {
        let topic = store.open_topic(&self.name, TopicConfig::keep_all())?;
        topic.partition(0)?.append([Record::to(&topic).value(&entry.to_string())], None, Acks::All)?;
        self.apply(entry);
        Ok(())
    }

    /// Notes that these records are sent to a partition next.
    pub(super) fn begin(&mut self, store: &Store, to: &Partition, origins: &[&Origin]) -> Done {
        let records: Vec<_> = origins.iter().map(|origin| (origin.offset, origin.time_ms)).collect();
        let (topic, end) = (to.topic().name(), to.try_log_end_offset()?);
        self.append(
            store,
            &json!({ "topic": topic, "partition": to.number(), "end": end, "records": records }),
        )
    }

    /// Notes how many of the records that were sent last are stored.
    pub(super) fn settle(&mut self, store: &Store, producer: &Producer) -> Done {
        let Some(Pending { origins, end }) = &self.pending else { return Ok(()) };
        let stored = match origins.first().map(|to| stored_since(producer, &to.topic, to.partition, *end)) {
            Some(Err(error))
                if matches!(
                    error.kind(),
                    ErrorKind::UnknownTopic { .. } | ErrorKind::UnknownPartition { .. }
                ) =>
            {
                0
            }
            stored => stored.transpose()?.unwrap_or(0),
        };
        self.append(store, &json!({ "stored": stored }))
    }
}
