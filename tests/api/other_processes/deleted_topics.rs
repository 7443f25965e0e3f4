//! A read-only store whose topic another process deletes, and perhaps creates again. Each way to read reports the
//! deletion without waiting, and a look-up finds the whole new topic.

use std::fs;
use std::path::Path;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, Consumer, Durability, ErrorKind, Record, Result, Store, Topic, TopicConfig};

use crate::common::{every_nth, manual};

const PARTITIONS: i32 = 2;
const OLD_RECORDS: i64 = 4;
const OLD_START: i64 = 2;

/// The handles that a reader has made before the deletion.
struct Handles {
    topic: Topic,
    consumer: Consumer,
}

impl Handles {
    fn of(reader: &Store) -> Result<Handles> {
        // A consumer that starts at the end would open the partitions now.
        let mut consumer = reader.group("g").consumer()?;
        consumer.assign_all(["t"])?;
        Ok(Handles { topic: reader.topic("t")?, consumer })
    }

    /// Unlike `Topic::partition`, this does not open the partition.
    fn last_partition(&self) -> logstead::Partition {
        self.topic.iter_partitions().last().unwrap()
    }
}

type Read = fn(&mut Handles) -> Result<()>;

const READS: [(&str, Read); 7] = [
    ("poll", |handles| handles.consumer.poll(Duration::ZERO).map(drop)),
    ("async poll", |handles| match handles.consumer.poll_ready(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(polled) => polled.map(drop),
        Poll::Pending => Ok(()),
    }),
    ("is_caught_up", |handles| handles.consumer.is_caught_up().map(drop)),
    ("read", |handles| handles.last_partition().read(OLD_START, 1).map(drop)),
    ("scan", |handles| handles.last_partition().scan(OLD_START).next().transpose().map(drop)),
    ("range", |handles| handles.last_partition().range(..)?.next().transpose().map(drop)),
    ("start", |handles| handles.last_partition().try_log_start_offset().map(drop)),
];

fn assert_deleted(result: Result<()>, case: &str) {
    let is_deleted =
        result.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::TopicDeleted { .. }));
    assert!(is_deleted, "{case}: {result:?}");
}

/// Each further attempt to open a partition would come after a pause, so the file operations are counted.
#[test]
fn a_topic_that_was_deleted_before_its_first_read_is_reported_without_waiting() -> Result<()> {
    for (name, read) in READS {
        let operations = |partitions| -> Result<u64> {
            let disk = SimDisk::new(1);
            let options = manual(&ManualClock::new(0)).disk(&disk);
            let writer = options.clone().open("/s")?;
            writer.create_topic("t", TopicConfig::keep_all().partitions(partitions))?;
            let mut handles = Handles::of(&options.open_read_only("/s")?)?;
            writer.delete_topic("t")?;
            let count = || disk.counts().opens + disk.counts().lists;
            let before = count();
            assert_deleted(read(&mut handles), name);
            Ok(count() - before)
        };
        let few = operations(2)?;
        assert!((1..50).contains(&few), "{name}: {few}");
        assert_eq!(operations(20)?, few, "{name}");
    }
    Ok(())
}

fn create(store: &Store, records: i64) -> Result<()> {
    let config = TopicConfig::keep_all().partitions(PARTITIONS as u32).durability(Durability::PageCache);
    for partition in store.create_topic("t", config)?.iter_partitions() {
        for _ in 0..records {
            partition.append([Record::without_topic().value(&records.to_string())], None, Acks::All)?;
        }
    }
    Ok(())
}

/// Leaves the files in `dir` that a broker has of a new topic `t`, whose records before `start` are deleted.
fn create_as_broker(dir: &Path, records: i64, start: i64) -> Result<()> {
    let disk = SimDisk::in_memory();
    let store = manual(&ManualClock::new(0)).disk(&disk).open("/s")?;
    create(&store, records)?;
    store.close()?;
    let mut starts = format!("0\n{PARTITIONS}\n");
    for partition in 0..PARTITIONS {
        let name = format!("t-{partition}");
        fs::create_dir(dir.join(&name)).unwrap();
        for file in ["00000000000000000000.log", "partition.metadata"] {
            fs::write(dir.join(&name).join(file), disk.read_file(format!("/s/{name}/{file}"))?).unwrap();
        }
        fs::write(dir.join(&name).join("leader-epoch-checkpoint"), format!("0\n1\n0 {start}\n")).unwrap();
        starts += &format!("t {partition} {start}\n");
    }
    fs::write(dir.join("log-start-offset-checkpoint"), starts).unwrap();
    Ok(())
}

fn delete_as_broker(dir: &Path) {
    for partition in 0..PARTITIONS {
        fs::rename(dir.join(format!("t-{partition}")), dir.join(format!("t-{partition}.old"))).unwrap();
    }
    fs::write(dir.join("log-start-offset-checkpoint"), "0\n0\n").unwrap();
}

/// The program that creates the topic again, and the number of records in each new partition.
#[derive(Clone, Copy, Debug)]
enum Successor {
    None,
    OfBroker(i64),
    OfWriter(i64),
}

const SUCCESSORS: [Successor; 4] = [
    Successor::None,
    Successor::OfBroker(OLD_RECORDS - 1),
    Successor::OfBroker(OLD_RECORDS + 1),
    Successor::OfWriter(OLD_RECORDS + 1),
];

/// A broker's directory with a reader.
struct Site {
    reader: Store,
    clock: ManualClock,
    dir: tempfile::TempDir,
}

impl Site {
    /// The reader has read from the first `opened` partitions.
    fn new(opened: i32) -> Result<Site> {
        let dir = tempfile::tempdir().unwrap();
        create_as_broker(dir.path(), OLD_RECORDS, OLD_START)?;
        let clock = ManualClock::new(0);
        let reader = manual(&clock).open_read_only(dir.path())?;
        for partition in 0..opened {
            assert_eq!(offsets(&reader, partition)?, Vec::from_iter(OLD_START..OLD_RECORDS));
        }
        Ok(Site { reader, clock, dir })
    }

    fn replace(&self, successor: Successor) -> Result<()> {
        delete_as_broker(self.dir.path());
        match successor {
            Successor::None => Ok(()),
            Successor::OfBroker(records) => create_as_broker(self.dir.path(), records, 0),
            Successor::OfWriter(records) => {
                let writer = manual(&self.clock).open(self.dir.path())?;
                create(&writer, records)?;
                writer.close()
            }
        }
    }

    fn assert_finds(&self, successor: Successor, case: &str) -> Result<()> {
        let (Successor::OfBroker(records) | Successor::OfWriter(records)) = successor else {
            let missing = self.reader.topic("t").unwrap_err();
            assert!(matches!(missing.kind(), ErrorKind::UnknownTopic { .. }), "{case}: {missing}");
            return Ok(());
        };
        for partition in 0..PARTITIONS {
            assert_eq!(offsets(&self.reader, partition)?, Vec::from_iter(0..records), "{case}");
        }
        Ok(())
    }
}

fn offsets(store: &Store, partition: i32) -> Result<Vec<i64>> {
    store.topic("t")?.partition(partition)?.range(..)?.map(|record| Ok(record?.offset())).collect()
}

/// Windows renames no directory that has open files.
fn numbers_of_opened_partitions() -> std::ops::RangeInclusive<i32> {
    0..=if cfg!(windows) { 0 } else { PARTITIONS }
}

#[test]
fn a_look_up_finds_all_records_of_a_brokers_topic_that_was_created_again() -> Result<()> {
    for successor in SUCCESSORS {
        for opened in numbers_of_opened_partitions() {
            for lists_topics in [false, true] {
                let case = format!("{successor:?}, {opened} opened, lists topics: {lists_topics}");
                let site = Site::new(opened)?;
                let old = site.reader.topic("t")?;
                let old_id = old.id();
                site.replace(successor)?;
                if lists_topics {
                    site.reader.topic_names();
                    assert_deleted(old.partition(0).map(drop), &case);
                }
                site.assert_finds(successor, &case)?;
                assert_eq!(old.id(), old_id, "{case}");
            }
        }
    }
    Ok(())
}

#[test]
fn the_handles_of_a_brokers_topic_report_its_deletion_and_read_no_later_topic() -> Result<()> {
    for (number, (name, read)) in READS.into_iter().enumerate() {
        for successor in every_nth(SUCCESSORS, SUCCESSORS.len(), number) {
            for opened in numbers_of_opened_partitions() {
                let case = format!("{name}, {successor:?}, {opened} opened");
                let site = Site::new(opened)?;
                let mut handles = Handles::of(&site.reader)?;
                site.replace(successor)?;
                // An open partition compares its names once a second.
                site.clock.advance(Duration::from_secs(1));
                assert_deleted(read(&mut handles), &case);
                site.assert_finds(successor, &case)?;
            }
        }
    }
    Ok(())
}

#[test]
fn a_reader_keeps_its_topic_when_a_partition_that_it_does_not_read_leaves_the_broker() -> Result<()> {
    let site = Site::new(0)?;
    let kept = site.reader.topic("t")?.partition(1)?;
    fs::remove_dir_all(site.dir.path().join("t-0")).unwrap();
    site.reader.topic("t")?;
    site.clock.advance(Duration::from_secs(1));
    assert_eq!(kept.try_high_watermark()?, OLD_RECORDS);
    Ok(())
}

#[test]
fn a_partition_that_has_left_the_broker_does_not_end_the_others() -> Result<()> {
    let site = Site::new(0)?;
    let path = |name: &str| site.dir.path().join(name);
    let all = Vec::from_iter(OLD_START..OLD_RECORDS);
    fs::rename(path("t-0"), path("t-0.moved")).unwrap();
    assert!(offsets(&site.reader, 0).is_err());
    assert_eq!(offsets(&site.reader, 1)?, all);
    fs::rename(path("t-0.moved"), path("t-0")).unwrap();
    assert_eq!(offsets(&site.reader, 0)?, all);
    Ok(())
}
