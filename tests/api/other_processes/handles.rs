//! Each handle of a read-only store follows the topics that the writer creates, grows, deletes and creates again, or
//! returns an error. Each call gets a new reader, so that no other call has looked at the writer's files for it.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{
    Acks, AutoOffsetReset, Consumer, ConsumerConfig, ErrorKind, Group, Record, Result, Store, Topic,
    TopicConfig,
};

use crate::common::manual;

const KEY: &str = "key";

/// A writer whose topic `t` has one record in each partition, and a reader of it with handles that are in use.
struct Pair {
    writer: Store,
    clock: ManualClock,
    reader: Store,
    topic: Topic,
    group: Group,
    consumer: Consumer,
}

impl Pair {
    fn new() -> Result<Pair> {
        let clock = ManualClock::new(1_800_000_000_000);
        let options = manual(&clock).disk(&SimDisk::new(1));
        let writer = options.clone().open("/s")?;
        fill(&writer.create_topic("t", indexed())?)?;
        writer.group("g").catch_up(["t"], |_| Ok(()))?;
        let reader = options.open_read_only("/s")?;
        let topic = reader.topic("t")?;
        topic.partition(0)?;
        let group = reader.group("g");
        group.lag()?;
        let mut consumer = from_beginning(&reader)?;
        consumer.assign_all(["t"])?;
        assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
        Ok(Pair { writer, clock, reader, topic, group, consumer })
    }

    fn grow(&self, partitions: u32) -> Result<()> {
        self.writer.update_topic("t", TopicConfig::default().partitions(partitions))?;
        fill(&self.writer.topic("t")?)
    }

    /// A reader compares the files of an open partition once in a second.
    fn delete(&self) -> Result<()> {
        self.clock.advance(Duration::from_secs(2));
        self.writer.delete_topic("t")
    }
}

fn indexed() -> TopicConfig {
    TopicConfig::keep_all().index_headers(["tag"])
}

fn from_beginning(store: &Store) -> Result<Consumer> {
    store.consumer_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest))
}

/// Appends a record to each empty partition.
fn fill(topic: &Topic) -> Result<()> {
    let headers = [logstead::header("tag", "a")];
    for partition in topic.iter_partitions() {
        if partition.try_high_watermark()? == 0 {
            partition.append([Record::to(topic).key(KEY).value("v").headers(&headers)], None, Acks::All)?;
        }
    }
    Ok(())
}

/// A call that finds out how many partitions `t` has.
type Count = fn(&mut Pair) -> Result<usize>;

/// These read the partitions, and are tied to the topic that had the name when their handle was made.
const READS: [(&str, Count); 4] = [
    ("iter_partitions", |pair| pair.topic.iter_partitions().map(|one| Ok(one.last(9)?.len())).sum()),
    ("partition", |pair| Ok(pair.topic.partition(2)?.last(9)?.len() + 2)),
    ("of_header", |pair| Ok(pair.topic.of_header("tag", "a", ..)?.count())),
    ("is_caught_up", |pair| pair.consumer.is_caught_up().map(|_| pair.consumer.assignment().count())),
];

const PROPERTIES: [(&str, Count); 3] = [
    ("partitions", |pair| Ok(pair.topic.partitions() as usize)),
    ("config", |pair| Ok(pair.topic.config().get_partitions() as usize)),
    ("partition_for_key", |pair| {
        let keys = (0..20).map(|number| pair.topic.partition_for_key(&number.to_string()));
        Ok(BTreeSet::from_iter(keys).len())
    }),
];

/// These are about the topic that has the name now.
const LOOK_UPS: [(&str, Count); 5] = [
    ("topic", |pair| Ok(pair.reader.topic("t")?.iter_partitions().len())),
    ("stats", |pair| Ok(pair.reader.stats().topic("t").map_or(0, |topic| topic.partitions.len()))),
    ("lag_of", |pair| Ok(pair.group.lag_of(["t"])?.partitions.len())),
    ("end_offsets", |pair| Ok(pair.consumer.end_offsets([("t", 0), ("t", 1), ("t", 2)])?.len())),
    ("assign_all", |pair| {
        pair.consumer.assign_all(["t"])?;
        pair.consumer.poll(Duration::ZERO).map(|_| pair.consumer.assignment().count())
    }),
];

#[test]
fn each_handle_finds_added_partitions() -> Result<()> {
    let lag: (&str, Count) = ("lag", |pair| Ok(pair.group.lag()?.partitions.len()));
    let mut wrong = Vec::new();
    for (name, count) in READS.into_iter().chain(PROPERTIES).chain(LOOK_UPS).chain([lag]) {
        let mut pair = Pair::new()?;
        pair.grow(3)?;
        let counted = count(&mut pair);
        if !matches!(counted, Ok(3)) {
            wrong.push((name, counted));
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
    Ok(())
}

#[test]
fn each_read_reports_that_its_topic_was_deleted_also_if_another_one_has_the_name() -> Result<()> {
    for (name, read) in READS {
        for partitions_of_next in [None, Some(1), Some(3), Some(5)] {
            let mut pair = Pair::new()?;
            pair.grow(3)?;
            pair.reader.topic("t")?;
            pair.delete()?;
            if let Some(partitions) = partitions_of_next {
                fill(&pair.writer.create_topic("t", indexed().partitions(partitions))?)?;
            }
            let read = read(&mut pair);
            let is_deleted =
                read.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::TopicDeleted { .. }));
            assert!(is_deleted, "{name}, {partitions_of_next:?}: {read:?}");
        }
    }
    Ok(())
}

#[test]
fn each_look_up_finds_a_topic_that_was_created_again() -> Result<()> {
    let mut wrong = Vec::new();
    for (name, count) in LOOK_UPS {
        let mut pair = Pair::new()?;
        pair.delete()?;
        fill(&pair.writer.create_topic("t", indexed().partitions(3))?)?;
        let counted = count(&mut pair);
        if !matches!(counted, Ok(3)) {
            wrong.push((name, counted));
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
    Ok(())
}

/// The names sort before, between and after the known ones.
#[test]
fn a_consumer_tells_the_topics_that_were_created_later_from_the_earlier_ones() -> Result<()> {
    let topics_of = |consumer: &mut Consumer| -> Result<BTreeSet<String>> {
        let mut topics = BTreeSet::new();
        while !consumer.is_caught_up()? {
            topics.extend(consumer.poll(Duration::ZERO)?.iter().map(|record| record.topic().to_owned()));
        }
        Ok(topics)
    };
    let pair = Pair::new()?;
    let mut names = vec!["t"];
    for name in ["s", "a", "z"] {
        fill(&pair.writer.create_topic(name, indexed())?)?;
        names.push(name);
        let mut consumer = from_beginning(&pair.reader)?;
        consumer.assign_all(names.iter().copied())?;
        assert_eq!(topics_of(&mut consumer)?.len(), names.len());

        let mut moved = from_beginning(&pair.reader)?;
        moved.assign([("t", 0)])?;
        moved.assign([(name, 0)])?;
        assert_eq!(topics_of(&mut moved)?, BTreeSet::from([name.to_owned()]));
    }
    Ok(())
}

#[test]
fn the_statistics_follow_the_writer_in_a_partition_that_was_read() -> Result<()> {
    let Pair { writer, reader, topic, .. } = Pair::new()?;
    let end = topic.partition(0)?.try_high_watermark()?;
    writer.topic("t")?.partition(0)?.append([Record::to("t").key(KEY).value("new")], None, Acks::All)?;
    assert_eq!(reader.stats().topic("t").unwrap().partitions[0].high_watermark, end + 1);
    Ok(())
}
