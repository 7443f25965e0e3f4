//! The saved progress of `write` in its input, for records that do not carry their row number.
//!
//! The position is saved in its own topic, together with the end of each partition, before the rows after it are sent.
//! After an interruption, the state of the named producer shows how many records it has stored after these ends. The
//! next run reads from the saved position, and skips that many rows. A transaction would be simpler, but consumers with
//! the default settings also read aborted records, and would get rows twice.

use logstead::inbox::Inbox;
use logstead::inspect::{TopicRole, with_role};
use logstead::{Acks, CleanupPolicy, Compression, Partition, Record, Store, Topic, TopicConfig};
use serde_json::{Value, json};

use super::outlet::Outlet;
use super::sender::Sender;
use crate::failure::{Done, Failure, lacks_key, warn};
use crate::settings::{ENCRYPTED, Settings};
use crate::topics::partitions;

/// The position topic is named after the topic of the rows. That name is truncated to this length, so that the suffix
/// fits.
const NAME_BYTES_MAX: usize = 200;

pub(super) struct Position {
    saved_in: Partition,
    producer: String,
    /// The options that decide to which partition a row goes.
    options: String,
    pub(super) sender: Sender,
    /// The position in the input at the last save, or null.
    pub(super) place: Value,
}

/// A saved position: the last record of the position topic.
struct Saved {
    /// For each partition its end, and how many of its next rows were stored already.
    partitions: Vec<(i64, u64)>,
    rows: u64,
    options: String,
    place: Value,
    /// The id of the topic at that time, and the one that `restore-topic` has given it since.
    topic_id: Value,
    restored_id: Value,
    /// For each partition the last offset of the producer. A stored position can lack this.
    last: Option<Vec<Option<i64>>>,
    /// For each partition the next sequence number of the producer, if the rows go through an inbox.
    sequences: Option<Vec<i32>>,
}

impl Position {
    /// Loads the saved position in the input whose id is `input`, and creates the topic that stores it if necessary.
    /// Opens the named producer, which fences earlier runs. An interrupted run may have stored rows after its last
    /// save, so this also counts, for each partition, how many of the next rows must be skipped.
    pub(super) fn open(
        inbox: &Inbox,
        topic: &Topic,
        input: u64,
        options: String,
        compression: Compression,
    ) -> Result<Position, Failure> {
        let name = position_topic_name(inbox.store(), topic, input)?;
        let saved_in = open_position_topic(inbox, topic, &name, compression)?;
        let mut saved = Saved::read(&saved_in)?.unwrap_or_else(|| Saved::new(topic));

        // A named producer keeps the partition count with which it began, so the count is part of the name.
        let name_for = |partitions: usize| format!("write-{input:016x}-{partitions}");
        let open = |name: &str| Outlet::open(inbox, topic, Some(name), compression);
        let mut producer_name = name_for(saved.partitions.len());
        let mut producer = open(&producer_name)?;
        // Read the position again: through an inbox, an earlier run could still save until its producer was fenced.
        saved = Saved::read(&saved_in)?.unwrap_or(saved);
        // If the topic was deleted and created again, begin with the first row.
        if !saved.applies_to(topic, &producer, &name)? {
            saved = Saved::new(topic);
            producer_name = name_for(saved.partitions.len());
            producer = open(&producer_name)?;
        }
        let mut done = saved.rows_to_skip(inbox.store(), topic, &producer)?;
        let is_interrupted = done.iter().any(|rows| *rows > 0);
        if is_interrupted && saved.options != options {
            let why = format!(
                "an earlier run was interrupted; continue it with the same options: {}",
                saved.options
            );
            return Err(Failure::Usage(why));
        }
        // The topic has grown. With nothing to skip, a new producer can use all its partitions.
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

    /// Flushes the rows that were sent, and saves `place`, the position after them, with the current end of each
    /// partition.
    pub(super) fn save(&mut self, place: Value) -> Done {
        let Sender { producer, topic, done, number, .. } = &self.sender;
        producer.flush()?;
        // The next run counts from these points how many rows were stored after this save.
        let resume_points = (0..).zip(done).map(|(partition, _)| producer.resume_point(topic, partition));
        let resume_points: Vec<_> = resume_points.collect::<logstead::Result<_>>()?;
        let partitions: Vec<(i64, u64)> =
            resume_points.iter().zip(done).map(|((end, _), done)| (*end, *done)).collect();
        let last = (0..).zip(done).map(|(partition, _)| producer.last_offset(topic, partition));
        let last: Vec<Option<i64>> = last.collect::<logstead::Result<_>>()?;
        let mut saved = json!({
            "topic_id": topic.id(), "partitions": partitions, "rows": number, "options": self.options, "place": place,
            "last": last,
        });
        if let Some(sequences) =
            resume_points.iter().map(|(_, sequence)| *sequence).collect::<Option<Vec<_>>>()
        {
            saved["sequences"] = sequences.into();
        }
        // `note` commits the record to the topic that stores the position.
        producer.note(&self.saved_in, record(&self.saved_in, &saved.to_string()))?;
        self.place = place;
        Ok(())
    }

    /// The name of the topic that has the position.
    pub(super) fn name(&self) -> &str {
        self.saved_in.topic().name()
    }

    /// Commits the rows, and removes the position, so that the same input can be stored again.
    pub(super) fn finish(self, inbox: &Inbox) -> Done {
        self.sender.producer.flush()?;
        inbox.delete_topic(self.name())?;
        inbox.forget_producer(&self.producer)?;
        Ok(())
    }
}

/// Returns the part of a topic's name with which the names of its position topics begin.
fn stem_of(topic: &str) -> String {
    format!("{topic:.NAME_BYTES_MAX$}")
}

/// Returns the name of the topic that stores how far the input with the id `input` was read for `topic`. Topics whose
/// long names begin alike have the same stem. If one of them has the usual name, this one gets another.
fn position_topic_name(store: &Store, topic: &Topic, input: u64) -> logstead::Result<String> {
    let name_for = |id: u64| TopicRole::Position.name_with(&stem_of(topic.name()), &format!("{id:016x}"));
    let usual = name_for(input);
    let own = name_for(input ^ u64::from(crc32c::crc32c(topic.name().as_bytes())));
    let needs_own = store.topic(&own).is_ok() || is_of_namesake(store, &usual, topic.name())?;
    Ok(if needs_own { own } else { usual })
}

/// Returns whether the position topic `name` exists and belongs to another topic with the same stem as `topic`.
fn is_of_namesake(store: &Store, name: &str, topic: &str) -> logstead::Result<bool> {
    if topic.len() < NAME_BYTES_MAX {
        return Ok(false);
    }
    let Ok(positions) = store.topic(name) else { return Ok(false) };
    let saved = match last_value(&positions.partition(0)?) {
        Err(error) if lacks_key(&error) => None,
        saved => saved?,
    };
    let is_owner =
        |other: &Topic| saved.as_ref().is_some_and(|saved| was_saved_for(saved, &json!(other.id())));
    Ok(store.topics().iter().any(|other| other.name() != topic && other.id().is_some() && is_owner(other)))
}

fn was_saved_for(saved: &Value, topic_id: &Value) -> bool {
    saved["topic_id"] == *topic_id || saved["restored_id"] == *topic_id
}

/// Returns the only partition of the topic `name`, which stores how far the input for `topic` was read. Creates the
/// topic `name` if necessary.
fn open_position_topic(
    inbox: &Inbox,
    topic: &Topic,
    name: &str,
    compression: Compression,
) -> Result<Partition, Failure> {
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    let config =
        if Settings::of(&topic.config()).is_on(ENCRYPTED) { config.encrypted() } else { config.plain() };
    let store = inbox.store();
    if store.topic(name).is_err() {
        // If `topic` accepts no rows through an inbox, fail before the other topic is created. The outlet is opened
        // only for this check, so it gets no producer name.
        Outlet::open(inbox, topic, None, compression)?;
        inbox.create_topic(name, with_role(config, TopicRole::Position))?;
    }
    Ok(store.topic(name)?.partition(0)?)
}

impl Saved {
    /// Returns the position before the first row.
    fn new(topic: &Topic) -> Saved {
        Saved {
            // No record lies beyond the end `i64::MAX`, so none counts as stored by an earlier run, and 0 rows are to
            // be skipped.
            partitions: partitions(topic).map(|_| (i64::MAX, 0)).collect(),
            rows: 0,
            options: String::new(),
            place: Value::Null,
            topic_id: json!(topic.id()),
            restored_id: Value::Null,
            last: None,
            sequences: None,
        }
    }

    fn read(saved_in: &Partition) -> Result<Option<Saved>, Failure> {
        let parse = |value| Saved::of(value).ok_or_else(|| unknown_format(saved_in.topic().name()));
        last_value(saved_in)?.map(parse).transpose()
    }

    /// Returns the rows to skip in each partition: those that were still to be skipped at this save, and those that
    /// `producer` has stored since.
    fn rows_to_skip(&self, store: &Store, topic: &Topic, producer: &Outlet) -> logstead::Result<Vec<u64>> {
        let mut rows = Vec::new();
        for (partition, (end, unskipped)) in (0..).zip(&self.partitions) {
            let sequence = self.sequences.as_ref().and_then(|all| all.get(partition as usize).copied());
            rows.push(unskipped + producer.stored_since(store, topic, partition, (*end, sequence))?);
        }
        Ok(rows)
    }

    /// Returns whether this saved position applies to `topic`. It does not if the topic was deleted and created again,
    /// and so has none of the rows. Returns an error if the topic was restored and it is unknown which rows it has.
    /// `name` is the name of the topic that stores the position.
    fn applies_to(&self, topic: &Topic, producer: &Outlet, name: &str) -> Result<bool, Failure> {
        if self.topic_id == json!(topic.id()) {
            return Ok(true);
        }
        // The topic has another id than at the save, so it was either created again or restored. Compare each partition
        // with what was saved about it.
        let mut has_producer_state = false;
        let mut reaches_saved_offsets = true;
        let mut has_same_ends = true;
        for (number, (end, _)) in (0..).zip(&self.partitions) {
            const NO_PARTITION: i64 = -1;
            let (last_of_producer, end_now) = if number < partitions(topic).end {
                (producer.last_offset(topic, number)?, topic.partition(number)?.try_log_end_offset()?)
            } else {
                (None, NO_PARTITION)
            };
            let saved_last = match self.last.as_ref().and_then(|last| last.get(number as usize)) {
                Some(saved_last) => *saved_last,
                // If the saved position has no last offsets, the producer's last record is expected just before the
                // saved end.
                None => Some(end - 1).filter(|last| *last >= 0),
            };
            has_producer_state |= last_of_producer.is_some();
            reaches_saved_offsets &= end_now >= 0 && last_of_producer >= saved_last;
            has_same_ends &= end_now == *end;
        }
        let is_restored = self.restored_id == json!(topic.id());
        match (has_producer_state, is_restored) {
            // The topic was created again: it does not know the producer, and was not restored.
            (false, false) => Ok(false),
            // The topic has all records that the producer had stored at the save.
            (true, _) if reaches_saved_offsets => Ok(true),
            // A topic that was restored into another store has no state of the producer, so only its ends can be
            // compared.
            (false, true) if has_same_ends => Ok(true),
            _ => Err(Failure::Data(format!(
                "{} was restored, and the position in {name} is of another time; restore the topic again with \
                 \"logstead restore-topic\", which brings its position along, or delete {name} to store all rows again",
                topic.name()
            ))),
        }
    }

    /// Parses the JSON of a saved position. Returns `None` if it has an unknown format.
    fn of(mut value: Value) -> Option<Saved> {
        Some(Saved {
            partitions: serde_json::from_value(value["partitions"].take()).ok()?,
            rows: value["rows"].as_u64()?,
            options: value["options"].as_str()?.to_owned(),
            place: value["place"].take(),
            topic_id: value["topic_id"].take(),
            restored_id: value["restored_id"].take(),
            last: serde_json::from_value(value["last"].take()).ok()?,
            sequences: serde_json::from_value(value["sequences"].take()).ok()?,
        })
    }
}

/// Returns the last record of the position topic as JSON, or null if it is not valid JSON.
fn last_value(saved_in: &Partition) -> logstead::Result<Option<Value>> {
    let parse = |bytes: Option<&[u8]>| serde_json::from_slice(bytes.unwrap_or_default()).unwrap_or_default();
    Ok(saved_in.last(1)?.iter().next().map(|record| parse(record.value())))
}

fn record<'r>(saved_in: &'r Partition, saved: &'r str) -> Record<'r> {
    Record::to(saved_in.topic()).key("position").value(saved)
}

/// Called after `topic` was restored from the store `from`. Also restores the topics in which `write` has saved its
/// positions for `topic`. The restored topic has a new id, so that id is added to each position as `restored_id`.
pub(crate) fn restore_positions(store: &Store, topic: &str, from: &Store) -> logstead::Result<()> {
    let old_id = json!(from.topic(topic)?.id());
    let new_id = store.topic(topic)?.id();
    let stem = stem_of(topic);
    let is_position = |name: &String| TopicRole::Position.stem(name) == Some(&stem);
    for name in from.topic_names().into_iter().filter(is_position) {
        if is_of_namesake(from, &name, topic)? {
            continue;
        }
        if is_of_namesake(store, &name, topic)? {
            warn(format_args!(
                "warning: {name} was not restored, because it has the position of another topic now"
            ));
            continue;
        }
        if store.topic(&name).is_ok() {
            store.delete_topic(&name)?;
        }
        store.restore_topic(&name, from)?;
        let saved_in = store.topic(&name)?.partition(0)?;
        match last_value(&saved_in) {
            Ok(Some(mut saved)) if was_saved_for(&saved, &old_id) => {
                saved["restored_id"] = json!(new_id);
                let expected_end = None;
                saved_in.append([record(&saved_in, &saved.to_string())], expected_end, Acks::All)?;
            }
            Err(error) if lacks_key(&error) => warn(format_args!(
                "warning: without --key-file, the position in {name} counts only in the store that has written it"
            )),
            Err(error) => return Err(error),
            Ok(_) => {}
        }
    }
    Ok(())
}

pub(super) fn unknown_format(topic: &str) -> Failure {
    Failure::Data(format!("the position in {topic} has an unknown format; delete this topic to begin again"))
}
