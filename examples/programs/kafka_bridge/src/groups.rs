//! Carries the positions of a group from the store to Kafka.
//!
//! A position of the bridge names an offset on each side before which both have the same records. From there both sides
//! are read backwards, and each record that the group has not read is matched with its counterpart in Kafka. The group
//! continues at the counterpart of the first one. Counting would not do: transaction markers, aborted records, compaction
//! and other producers shift the offsets.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::thread;
use std::time::Instant;

use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{Offset, TopicPartitionList};

use crate::error::{Error, Result, cannot};
use crate::kafka::{self, ANSWER, Cluster, Sees};
use crate::position::{Positions, key};
use crate::resume::Pair;
use crate::running::{Status, WAIT};
use crate::sides::{Backwards, KafkaTopic, Side};
use crate::{Bridge, Direction};

/// The metadata of the offsets that are committed here. A consumer's own commit replaces it.
const MARK: &str = "moved by logstead-bridge";

/// Where a group continues in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Moved {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The group's offset in the store, if it has committed one.
    pub in_store: Option<i64>,
    /// Its offset in Kafka. `None` if the bridge does not copy this topic, so that nothing was committed.
    pub in_kafka: Option<i64>,
}

struct Move<'c> {
    cluster: &'c Cluster<'c>,
    group: &'c str,
}

pub(crate) fn move_group(bridge: &Bridge, group: &str) -> Result<Vec<Moved>> {
    let status = Status::default();
    let cluster = Cluster::new(bridge, &status)?;
    let task = Move { cluster: &cluster, group };
    let committed = task.committed()?;
    let mut moved = Vec::new();
    for name in committed.keys().map(|(topic, _)| topic).collect::<BTreeSet<_>>() {
        let topic = bridge.store.topic(name)?;
        let pair = task
            .direction(name)?
            .map(|way| Pair::new(topic.clone(), KafkaTopic { cluster: &cluster, name }, way));
        for partition in 0..topic.partitions() as i32 {
            let in_store = committed.get(&(name.clone(), partition)).copied();
            let in_kafka = pair.as_ref().map(|pair| task.translate(pair, partition, in_store)).transpose()?;
            moved.push(Moved { topic: name.clone(), partition, in_store, in_kafka });
        }
    }
    if moved.iter().all(|moved| moved.in_kafka.is_none()) {
        let name = &bridge.name;
        return Err(task.refusal(format!("it has no offsets in a topic that the bridge {name} has copied")));
    }
    if task.committed()? != committed {
        return Err(task.refusal("it has committed offsets in the meantime. Stop its consumers"));
    }
    task.commit(&moved)?;
    Ok(moved)
}

impl Move<'_> {
    fn refusal(&self, why: impl Into<String>) -> Error {
        Error::Group { group: self.group.to_owned(), why: why.into() }
    }

    /// Returns the group's offsets in the store.
    fn committed(&self) -> Result<HashMap<(String, i32), i64>> {
        let group = self.cluster.bridge.store.group(self.group);
        if !group.describe()?.members.is_empty() {
            return Err(self.refusal("it has members in the store. Close its consumers"));
        }
        let offsets = group.committed()?.into_iter();
        Ok(offsets.map(|(at, committed)| ((at.topic.to_string(), at.partition), committed.offset)).collect())
    }

    fn positions(&self, direction: Direction, topic: &str, partition: i32) -> Result<Positions> {
        match direction {
            Direction::ToKafka => Positions::in_kafka(self.cluster),
            Direction::FromKafka => Positions::in_store(self.cluster.bridge, [key(topic, partition)]),
        }
    }

    /// Returns `None` if the bridge does not copy the topic.
    fn direction(&self, topic: &str) -> Result<Option<Direction>> {
        let bridge = self.cluster.bridge;
        let both = [(Direction::ToKafka, &bridge.to_kafka), (Direction::FromKafka, &bridge.from_kafka)];
        if let Some((direction, _)) =
            both.iter().find(|(_, topics)| topics.iter().any(|known| known == topic))
        {
            return Ok(Some(*direction));
        }
        for direction in [Direction::FromKafka, Direction::ToKafka] {
            if self.positions(direction, topic, 0)?.get(&key(topic, 0))?.is_some() {
                return Ok(Some(direction));
            }
        }
        Ok(None)
    }

    /// Returns an offset in the store and one in Kafka before which both have the same records. Waits until the bridge has
    /// copied what the group has read.
    fn common_end(&self, pair: &Pair<'_>, partition: i32, read: i64) -> Result<(i64, i64)> {
        let name = pair.topic.name();
        let bridge = self.cluster.bridge;
        let committed_end =
            || self.cluster.offsets(Sees::Committed, name, partition).map(|offsets| offsets.end);
        let mut before = None;
        let mut since = Instant::now();
        loop {
            let mut saved = pair.saved(&self.positions(pair.direction, name, partition)?, partition)?;
            if let Some(saved) = &mut saved
                && let Some(why) = pair.check(partition, saved)?
            {
                return Err(self
                    .refusal(format!("{name}-{partition}: {why}. Start the bridge, which says what to do")));
            }
            match (saved.as_ref().and_then(|saved| saved.complete()), pair.direction) {
                (Some(at), Direction::FromKafka) => return Ok((at.evidence.target_end, at.next)),
                // A commit reaches the topic with the positions and this partition at different moments.
                (Some(at), Direction::ToKafka)
                    if at.next >= read && committed_end()? >= at.evidence.target_end =>
                {
                    return Ok((at.next, at.evidence.target_end));
                }
                _ => {}
            }
            let waits =
                format!("the bridge {} has not copied {name}-{partition} up to offset {read}", bridge.name);
            if before.is_none() {
                (bridge.notify)(&format!("Waiting, because {waits}."));
            }
            if before.as_ref() != Some(&saved) {
                before = Some(saved);
                since = Instant::now();
            } else if since.elapsed() > ANSWER {
                return Err(self.refusal(format!("{waits}. Start it")));
            }
            thread::sleep(WAIT);
        }
    }

    /// Returns the offset in Kafka of the first record that the group has not read.
    fn translate(&self, pair: &Pair<'_>, partition: i32, committed: Option<i64>) -> Result<i64> {
        let at = key(pair.topic.name(), partition);
        let (store_end, kafka_end) = self.common_end(pair, partition, committed.unwrap_or(0))?;
        let kafka_start = pair.kafka.offsets(partition)?.start;
        let Some(committed) = committed else { return Ok(kafka_start) };
        let unread = committed..store_end;
        let advice = "If it can do without them, move its offset forward in the store";
        if !unread.is_empty() && committed < pair.topic.offsets(partition)?.start {
            return Err(
                self.refusal(format!("the store has deleted records of {at} that it has not read. {advice}"))
            );
        }
        match counterpart(pair, partition, unread, kafka_start..kafka_end)? {
            Ok(offset) => Ok(offset.max(kafka_start)),
            Err(offset) => Err(self.refusal(format!(
                "Kafka does not have the record at offset {offset} of {at}, which it has not read. {advice}"
            ))),
        }
    }

    fn commit(&self, moved: &[Moved]) -> Result<()> {
        let doing = format!("commit the offsets of {} in Kafka", self.group);
        let consumer = kafka::consumer(self.cluster.bridge, &[("group.id", self.group)])?;
        let mut offsets = TopicPartitionList::new();
        for Moved { topic, partition, in_kafka, .. } in moved {
            let Some(offset) = in_kafka else { continue };
            let mut at = offsets.add_partition(topic, *partition);
            at.set_metadata(MARK);
            at.set_offset(Offset::Offset(*offset)).map_err(cannot(&doing))?;
        }
        let found = self.cluster.ask(&doing, |limit| {
            let found = consumer.committed_offsets(offsets.clone(), limit)?;
            for at in found.elements() {
                at.error()?;
            }
            Ok(found)
        })?;
        let is_own = |at: &&TopicPartitionListElem<'_>| {
            matches!(at.offset(), Offset::Offset(_)) && at.metadata() != MARK
        };
        if let Some(at) = found.elements().iter().find(is_own) {
            return Err(self.refusal(format!(
                "it has already committed an offset for {} in Kafka. To move it nevertheless, delete its offsets there \
                 with kafka-consumer-groups.sh --delete-offsets",
                key(at.topic(), at.partition())
            )));
        }
        match self.cluster.ask(&doing, |_| consumer.commit(&offsets, CommitMode::Sync)) {
            Err(Error::Kafka { cause: KafkaError::ConsumerCommit(Code::UnknownMemberId), .. }) => {
                Err(self.refusal("it has members in Kafka. Start them only after the move"))
            }
            committed => committed,
        }
    }
}

/// Returns the offset in Kafka from which on it has the `unread` records of the store, or else the offset in the store of
/// one that it lacks.
fn counterpart(
    pair: &Pair<'_>,
    partition: i32,
    unread: Range<i64>,
    in_kafka: Range<i64>,
) -> Result<std::result::Result<i64, i64>> {
    let mut originals = Backwards::new(&pair.topic, partition, unread);
    if originals.peek()?.is_none() {
        return Ok(Ok(in_kafka.end));
    }
    let is_compacted = pair.kafka.removes_records()? == Some(true);
    let mut copies = Backwards::new(&pair.kafka, partition, in_kafka.clone());
    let mut first = in_kafka.end;
    let mut later_keys = HashSet::new();
    while let Some(original) = originals.take()? {
        // Compaction may have removed a record whose key comes again, and then nothing is lost with it.
        let is_replaced = is_compacted && !later_keys.insert(original.key);
        if is_replaced && !copies.peek()?.is_some_and(|copy| copy.has_content_of(&original)) {
            continue;
        }
        first = loop {
            match copies.take()? {
                Some(copy) if copy.has_content_of(&original) => break copy.offset,
                Some(_) => {}
                // Compaction has removed it. Reading a compacted topic again gives the same state.
                None if is_compacted => return Ok(Ok(in_kafka.start)),
                None => return Ok(Err(original.offset)),
            }
        };
    }
    Ok(Ok(first))
}
