//! The entries that version 0.2 has written to a logbook.
//!
//! It has appended the records to their topics, and has written an intent before and a result afterwards:
//!
//! ```text
//! {"end":40,"partition":1,"passing":["audit"],"records":[[7,1700000000000,0]],"sequence":0,"topic":"orders"}
//! {"stored":1}
//! ```
//! Each record has its offset, its timestamp, and perhaps the index of the list of groups that pass its copy. A missing
//! result follows from the sequence numbers of the producer with the logbook's name, or else from the offsets.

use std::collections::HashSet;
use std::str::FromStr;

use super::letter::{DeadLetter, Origin};
use crate::wall::lists_group;
use crate::{Acks, Offset, ProducerConfig, Record, Result, Store};

/// The hash of an origin, and the index of the list of groups that pass its copy.
type OldCopy = (u64, usize);

struct Intent {
    topic: String,
    partition: i32,
    copies: Vec<OldCopy>,
    end: Offset,
    sequence: Option<i32>,
}

#[derive(Default)]
pub(super) struct Intents {
    old_copies: HashSet<OldCopy>,
    group_lists: Vec<String>,
    /// The last intent, if it has no result.
    intent: Option<Intent>,
}

impl Intents {
    /// Returns `None` if the entry is malformed.
    pub(super) fn apply(&mut self, entry: &str) -> Option<()> {
        if let Some(stored) = number(entry, "stored") {
            self.old_copies.extend(self.intent.take()?.copies.into_iter().take(stored));
        } else {
            // The names of topics have no characters that JSON escapes.
            let topic = field(entry, "topic")?.strip_prefix('"')?.split_once('"')?.0.to_owned();
            let partition = number(entry, "partition")?;
            let lists =
                field(entry, "passing").and_then(|rest| rest.strip_prefix(r#"[""#)?.split_once(r#""]"#));
            let lists = Vec::from_iter(lists.into_iter().flat_map(|(lists, _)| lists.split(r#"",""#)));
            let mut copies = Vec::new();
            for numbers in tuples(entry, "records")? {
                let numbers = numbers?;
                let [offset, timestamp_ms, ref index @ ..] = numbers[..] else { return None };
                let passing = index.first().map_or(Some(&""), |index| lists.get(*index as usize))?;
                let origin = Origin { topic: topic.clone(), partition, offset, timestamp_ms };
                copies.push((origin.hash_with(""), self.index_of(passing)));
            }
            let end = number(entry, "end")?;
            let sequence = number(entry, "sequence");
            self.intent = Some(Intent { topic, partition, copies, end, sequence });
        }
        Some(())
    }

    fn index_of(&mut self, list: &str) -> usize {
        self.group_lists.iter().position(|known| known == list).unwrap_or_else(|| {
            self.group_lists.push(list.to_owned());
            self.group_lists.len() - 1
        })
    }

    /// Returns whether a letter was sent back, or `None` if an interrupted call may have sent it.
    pub(super) fn state(&self, letter: &DeadLetter) -> Option<bool> {
        let group = letter.group().unwrap_or_default();
        let lists = self.group_lists.iter().enumerate().filter(|(_, passing)| !lists_group(passing, &group));
        let mut copies = lists.filter_map(|(index, _)| Some((letter.origin()?.hash_with(""), index)));
        if copies.clone().any(|copy| self.old_copies.contains(&copy)) {
            return Some(true);
        }
        let is_intended =
            self.intent.as_ref().is_some_and(|intent| copies.any(|copy| intent.copies.contains(&copy)));
        (!is_intended).then_some(false)
    }

    /// Appends the result of an intent that has none.
    pub(super) fn resolve(&mut self, store: &Store, logbook: &str) -> Result<()> {
        let Some(intent) = &self.intent else { return Ok(()) };
        let entry = format!(r#"{{"stored":{}}}"#, intent.stored(store, logbook)?);
        let topic = store.topic(logbook)?;
        topic.partition(0)?.append([Record::to(&topic).value(&entry)], None, Acks::All)?;
        self.apply(&entry);
        Ok(())
    }
}

impl Intent {
    /// Returns how many of the records the producer with this name has stored.
    fn stored(&self, store: &Store, producer: &str) -> Result<i64> {
        let Intent { topic, partition, end, .. } = self;
        if store.find_topic(topic)?.is_none_or(|topic| partition.unsigned_abs() >= topic.partitions()) {
            return Ok(0);
        }
        let producer = store.producer_with(ProducerConfig::default().producer_name(producer))?;
        let Some(last) = producer.last_offset(topic, *partition)?.filter(|last| last >= end) else {
            return Ok(0);
        };
        let producers = store.describe_producers(topic, *partition)?;
        Ok(match (self.sequence, producers.iter().find(|state| state.last_offset == last)) {
            (Some(first), Some(state)) => (i64::from(state.last_sequence) - i64::from(first) + 1).max(0),
            _ => last - end + 1,
        })
    }
}

/// Returns the rest of `entry` from the value of the field `name` on.
fn field<'e>(entry: &'e str, name: &str) -> Option<&'e str> {
    Some(entry.split_once(&format!("\"{name}\":"))?.1)
}

fn number<T: FromStr>(entry: &str, name: &str) -> Option<T> {
    field(entry, name)?.split([',', '}']).next()?.parse().ok()
}

/// Parses a field that is a list of lists of numbers.
pub(super) fn tuples(entry: &str, name: &str) -> Option<impl Iterator<Item = Option<Vec<i64>>>> {
    let tuples = field(entry, name)?.strip_prefix("[[")?.split_once("]]")?.0.split("],[");
    Some(tuples.map(|tuple| tuple.split(',').map(|number| number.parse().ok()).collect()))
}
