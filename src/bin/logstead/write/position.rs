//! How far `write` has come in its input, for records that do not say from which row they are.
//!
//! The position is saved in a topic of its own before the rows behind it are sent, together with the end of each
//! partition. After an interruption the named producer tells how many records it has stored behind these ends. The
//! next run reads from the saved position, and leaves out that many rows. A transaction would be simpler, but consumers
//! with the default settings also read aborted records, and would get rows twice.

use logstead::{Acks, Cleanup, Compression, Partition, Record, Store, Topic, TopicConfig};
use serde_json::{Value, json};

use super::sender::{Sender, stored_since};
use crate::failure::{Done, Failure};
use crate::settings::{ENCRYPTED, Settings, producer_config};
use crate::topics::partitions;

/// The topic with a position is named after that of the rows, with this text and a number behind it.
pub(crate) const POSITION: &str = ".position.";
/// A longer name is cut, so that the rest fits.
const NAME_BYTES_MAX: usize = 200;

pub(super) struct Position {
    saved_in: Partition,
    producer: String,
    /// The options that decide to which partition a row goes.
    options: String,
    pub(super) sender: Sender,
    /// The place in the input at the last save, or null.
    pub(super) place: Value,
}

/// The last record of the topic.
struct Saved {
    /// For each partition its end, and how many of its next rows were stored already.
    partitions: Vec<(i64, u64)>,
    rows: u64,
    options: String,
    place: Value,
}

impl Position {
    /// `input` identifies the input.
    pub(super) fn open(
        store: &Store,
        topic: &Topic,
        input: u64,
        options: String,
        compression: Compression,
    ) -> Result<Position, Failure> {
        let name = format!("{:.NAME_BYTES_MAX$}{POSITION}{input:016x}", topic.name());
        let config = TopicConfig::default().cleanup_policy(Cleanup::COMPACT);
        let config = if Settings::of(&topic.config()).is_on(ENCRYPTED) { config.encrypted() } else { config };
        let saved_in = store.topic(&name).or_else(|_| store.create_topic(&name, config))?.partition(0)?;
        let saved = Saved::read(&saved_in, topic)?;

        // A name keeps the number of partitions with which it began, so another number needs another name.
        let name_for = |partitions: usize| format!("write-{input:016x}-{partitions}");
        let open = |name: &str| store.producer_with(producer_config(compression).producer_name(name));
        let mut producer_name = name_for(saved.partitions.len());
        let mut producer = open(&producer_name)?;
        let done = (0..).zip(&saved.partitions).map(|(partition, (end, done))| {
            Ok(done + stored_since(&producer, topic.name(), partition, *end)?)
        });
        let mut done: Vec<u64> = done.collect::<logstead::Result<_>>()?;
        let is_interrupted = done.iter().any(|rows| *rows > 0);
        if is_interrupted && saved.options != options {
            let why = format!(
                "an earlier run was interrupted; continue it with the same options: {}",
                saved.options
            );
            return Err(Failure::Usage(why));
        }
        if !is_interrupted && done.len() != topic.partitions() as usize {
            done = vec![0; topic.partitions() as usize];
            producer_name = name_for(done.len());
            producer = open(&producer_name)?;
        }
        let sender = Sender::new(producer, topic, done, saved.rows);
        let mut position =
            Position { saved_in, producer: producer_name, options, sender, place: Value::Null };
        position.save(saved.place)?;
        Ok(position)
    }

    /// Commits the rows that were sent, and saves the place behind them.
    pub(super) fn save(&mut self, place: Value) -> Done {
        let Sender { producer, topic, done, number, .. } = &self.sender;
        producer.flush()?;
        let partitions =
            (0..).zip(done).map(|(p, done)| Ok((topic.partition(p)?.try_log_end_offset()?, *done)));
        let partitions: Vec<(i64, u64)> = partitions.collect::<logstead::Result<_>>()?;
        let saved = json!({
            "topic_id": topic.id(), "partitions": partitions, "rows": number, "options": self.options, "place": place,
        });
        let value = saved.to_string();
        self.saved_in.append([Record::to(topic).key("position").value(&value)], None, Acks::All)?;
        self.place = place;
        Ok(())
    }

    /// The name of the topic that has the position.
    pub(super) fn name(&self) -> &str {
        self.saved_in.topic().name()
    }

    /// Commits the rows, and removes the position, so that the same input can be stored again.
    pub(super) fn finish(self, store: &Store) -> Done {
        self.sender.producer.flush()?;
        store.delete_topic(self.name())?;
        store.forget_producer(&self.producer)?;
        Ok(())
    }
}

impl Saved {
    fn read(saved_in: &Partition, topic: &Topic) -> Result<Saved, Failure> {
        let last = saved_in.last(1)?;
        let value = last
            .iter()
            .next()
            .map(|record| serde_json::from_slice::<Value>(record.value().unwrap_or_default()));
        let saved = match value {
            // A topic that was deleted and created again has none of the rows.
            Some(Ok(value)) if value["topic_id"] == json!(topic.id()) => Saved::of(value),
            Some(Err(_)) => None,
            Some(Ok(_)) | None => {
                let partitions = partitions(topic).map(|_| (i64::MAX, 0)).collect();
                Some(Saved { partitions, rows: 0, options: String::new(), place: Value::Null })
            }
        };
        saved.ok_or_else(|| unknown_format(saved_in.topic().name()))
    }

    fn of(mut value: Value) -> Option<Saved> {
        Some(Saved {
            partitions: serde_json::from_value(value["partitions"].take()).ok()?,
            rows: value["rows"].as_u64()?,
            options: value["options"].as_str()?.to_owned(),
            place: value["place"].take(),
        })
    }
}

pub(super) fn unknown_format(topic: &str) -> Failure {
    Failure::Data(format!("the position in {topic} has an unknown format; delete this topic to begin again"))
}
