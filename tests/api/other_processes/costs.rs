//! Counts the calls and bytes of a second process in stores of two sizes, and checks that it skips no change.

use std::time::Duration;

use logstead::archive::Repair;
use logstead::testing::SimDisk;
use logstead::{
    Acks, ConsumerConfig, ErrorKind, IsolationLevel, Record, Result, Store, StoreOptions, TopicConfig,
};

use crate::common::manual_on;

const DIR: &str = "/s";

/// With the larger number, the writer appends its changes to the catalog. With the smaller one it replaces the file.
const TOPICS: [usize; 2] = [30, 300];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cost {
    calls: u64,
    listings: u64,
    bytes: u64,
}

struct World {
    disk: SimDisk,
    options: StoreOptions,
    writer: Store,
}

impl World {
    fn new() -> Result<World> {
        let disk = SimDisk::new(1);
        let options = manual_on(&disk);
        Ok(World { writer: options.clone().open(DIR)?, disk, options })
    }

    /// Each topic has a record, and the group `g` has an offset in each.
    fn with_topics(count: usize) -> Result<World> {
        let world = World::new()?;
        let names = Vec::from_iter((0..count).map(|number| format!("t{number}")));
        for name in &names {
            let partition = world.writer.create_topic(name, TopicConfig::keep_all())?.partition(0)?;
            partition.append([Record::to(name.as_str()).value("v")], None, Acks::All)?;
        }
        world.writer.group("g").commit_offsets(names.iter().map(|name| (name.as_str(), 0, 0)))?;
        Ok(world)
    }

    fn with_segments(count: usize) -> Result<World> {
        let world = World::new()?;
        let topic = world.writer.create_topic("t", TopicConfig::keep_all().segment_bytes(1_000))?;
        for _ in 0..count {
            topic.partition(0)?.append([Record::to("t").value(&[7; 700])], None, Acks::All)?;
        }
        Ok(world)
    }

    fn reader(&self) -> Result<Store> {
        self.options.clone().open_read_only(DIR)
    }

    fn cost_of<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<Cost> {
        let before = self.disk.counts();
        call()?;
        let after = self.disk.counts();
        Ok(Cost {
            calls: after.opens + after.reads - before.opens - before.reads,
            listings: after.lists - before.lists,
            bytes: after.bytes_read - before.bytes_read,
        })
    }
}

fn assert_linear(what: &str, few: Cost, many: Cost) {
    let is_linear = |of: fn(Cost) -> u64| of(many) <= 15 * of(few);
    assert!(
        is_linear(|cost| cost.calls) && is_linear(|cost| cost.listings) && is_linear(|cost| cost.bytes),
        "{what}: {few:?}, and with ten times the size {many:?}"
    );
}

#[test]
fn verify_and_repair_list_a_directory_equally_often_for_any_number_of_segments() -> Result<()> {
    let costs = |segments| -> Result<[Cost; 3]> {
        let world = World::with_segments(segments)?;
        let verify = || world.options.clone().verify(DIR);
        let beside_writer = world.cost_of(verify)?;
        world.writer.checkpoint("/copy")?;
        world.writer.clone().close()?;
        let repair = Repair::from_checkpoint("/copy").options(world.options.clone());
        Ok([beside_writer, world.cost_of(verify)?, world.cost_of(|| repair.plan(DIR))?])
    };
    for (few, many) in costs(10)?.into_iter().zip(costs(100)?) {
        assert_eq!(few.listings, many.listings);
        assert_linear("verify or repair", few, many);
    }
    Ok(())
}

#[test]
fn a_look_up_costs_the_same_for_any_number_of_topics_and_a_call_for_all_is_linear() -> Result<()> {
    let costs = |topics| -> Result<([Cost; 2], [Cost; 4])> {
        let world = World::with_topics(topics)?;
        let reader = world.reader()?;
        let look_ups = [world.cost_of(|| reader.topic("t7"))?, world.cost_of(|| Ok(reader.topic("none")))?];
        let names = reader.topic_names();
        let drain = || {
            let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
            let mut consumer = world.reader()?.consumer_with(config)?;
            consumer.assign_all(names.iter().map(String::as_str).filter(|name| name.starts_with('t')))?;
            consumer.seek_to_beginning()?;
            assert_eq!(consumer.poll(Duration::ZERO)?.len(), topics);
            consumer.is_caught_up().map(|is_caught_up| assert!(is_caught_up))
        };
        let for_all = [
            world.cost_of(|| world.reader()?.group("g").lag())?,
            world.cost_of(|| names.iter().try_for_each(|name| reader.explain_retention(name).map(drop)))?,
            world.cost_of(drain)?,
            world.cost_of(|| world.options.clone().verify(DIR))?,
        ];
        Ok((look_ups, for_all))
    };
    let (few, many) = (costs(TOPICS[0])?, costs(TOPICS[1])?);
    assert_eq!(few.0, many.0);
    for (what, (few, many)) in
        ["lag", "retention", "drain", "verify"].iter().zip(few.1.into_iter().zip(many.1))
    {
        assert_linear(what, few, many);
    }
    Ok(())
}

/// The clock of the disk stands still, and some of these changes keep the length of the catalog.
#[test]
fn a_look_up_sees_each_change_of_the_topics_at_once() -> Result<()> {
    for topics in TOPICS.into_iter().take(crate::common::plain_or(1, TOPICS.len())) {
        let world = World::with_topics(topics)?;
        let (writer, reader) = (&world.writer, world.reader()?);
        for partitions in [2, 3] {
            writer.update_topic("t1", TopicConfig::default().partitions(partitions))?;
            assert_eq!(reader.topic("t1")?.partitions(), partitions);
        }
        for _ in 0..2 {
            writer.delete_topic("t2")?;
            let id = writer.create_topic("t2", TopicConfig::keep_all())?.id();
            assert_eq!(reader.topic("t2")?.id(), id);
        }
        writer.delete_topic("t2")?;
        assert!(matches!(reader.topic("t2").unwrap_err().kind(), ErrorKind::UnknownTopic { .. }));
        writer.create_topic("t2", TopicConfig::keep_all().append_only())?;
        assert_eq!(reader.topic("t2")?.config(), writer.topic("t2")?.config());
    }
    Ok(())
}

#[test]
fn a_look_up_sees_the_topics_and_partitions_that_a_broker_adds() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let add = |partition: &str| {
        std::fs::create_dir(dir.path().join(partition)).unwrap();
        std::fs::write(dir.path().join(partition).join("00000000000000000000.log"), "").unwrap();
    };
    add("a-0");
    let reader = Store::open_read_only(dir.path())?;
    assert!(reader.topic("b").is_err());
    add("b-0");
    assert_eq!(reader.topic("b")?.partitions(), 1);
    assert_eq!(reader.topic("a")?.partitions(), 1);
    add("a-1");
    assert_eq!(reader.topic("a")?.partitions(), 2);
    std::fs::remove_dir_all(dir.path().join("b-0")).unwrap();
    assert!(reader.topic("b").is_err());
    Ok(())
}
