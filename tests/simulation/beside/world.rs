//! The store of the table, the events that change it, and the places from which it is used.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, Durability, IsolationLevel, Partition, Record, Result, Store, StoreOptions, Topic,
    TopicConfig,
};

use crate::common::{crash_disk, manual};

pub(super) const DIR: &str = "/data";
pub(super) const TOPIC: &str = "t";
pub(super) const GROUP: &str = "g";

/// The timestamp of the first record. Each later step of the history is a millisecond later.
pub(super) const FIRST_MS: i64 = 1_700_000_000_000;

const NOW_MS: i64 = FIRST_MS + 100;

/// The number of committed records in the first partition, without the one that the writer may add.
pub(super) const RECORDS: usize = 9;

/// An offset that `delete_records` leaves.
pub(super) const KEPT: i64 = 11;

/// Three records fill a segment.
const SEGMENT_BYTES: u64 = 1_200;
const VALUE: [u8; 300] = [7; 300];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Close,
    /// Two segments go, and the new start is inside the third.
    DeleteRecords,
    /// All segments go, and a new one begins.
    Retention,
    Compaction,
    Skip,
    DeleteTopic,
}

/// The store in which the call is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Writer,
    /// The call opens a read-only store.
    NewReader,
    /// A read-only store that has just opened the first partition, and none of its closed segments.
    OpenReader,
    /// Like `OpenReader`, when it is time to compare the directories again.
    LateReader,
}

/// The state of the writer before the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// It has appended to both partitions of a topic with this durability.
    Written(Durability),
    /// It has changed nothing, so the mark of a clean stop is still there.
    Untouched,
}

fn record(key: &str) -> Record<'_> {
    Record::to(TOPIC).partition(0).key(key).value(&VALUE)
}

/// Returns the disk of a closed store with committed, aborted and plain records, some of which have the same key.
pub(super) fn history(event: Event, start: Start) -> Result<SimDisk> {
    let disk = crash_disk(1);
    disk.set_time_ms(FIRST_MS);
    let clock = ManualClock::new(FIRST_MS.cast_unsigned());
    let store = manual(&clock).disk(&disk).open(DIR)?;
    let durability = if let Start::Written(durability) = start { durability } else { Durability::Disk };
    let config = TopicConfig::keep_all().partitions(2).segment_bytes(SEGMENT_BYTES).index_keys(true);
    store.create_topic(TOPIC, config.cleanup_policy(CleanupPolicy::COMPACT_DELETE).durability(durability))?;
    let producer = store.producer()?;
    for step in ["a", "commit b", "c", "abort a", "a", "d", "commit c", "b", "e", "a"] {
        match step.split_once(' ') {
            None => drop(producer.send(record(step))?.wait()?),
            Some((end, key)) => {
                let transaction = producer.begin()?;
                transaction.send(record(key))?.wait()?;
                if end == "commit" { transaction.commit()? } else { transaction.abort()? }
            }
        }
        clock.advance(Duration::from_millis(1));
    }
    producer.send(record("other").partition(1))?.wait()?;
    store.group(GROUP).commit_offsets([(TOPIC, 0, 1), (TOPIC, 1, 0)])?;
    // A compaction merges two segments into one.
    store.update_topic(TOPIC, TopicConfig::default().segment_bytes(2 * SEGMENT_BYTES))?;
    if event == Event::Skip && start == Start::Untouched {
        store.delete_records(TOPIC, 0, -1)?;
    }
    store.close()?;
    Ok(disk)
}

/// One run of an event.
pub(super) struct World {
    pub(super) disk: SimDisk,
    writer: Store,
}

impl World {
    pub(super) fn new(history: &SimDisk, event: Event, start: Start) -> Result<World> {
        let disk = history.kill();
        disk.set_time_ms(NOW_MS);
        let clock = ManualClock::new(NOW_MS.cast_unsigned());
        let writer = manual(&clock).disk(&disk).open(DIR)?;
        let topic = writer.topic(TOPIC)?;
        if start != Start::Untouched {
            for partition in topic.iter_partitions() {
                partition.append([record("last").partition(partition.number())], None, Acks::All)?;
            }
        }
        let first = topic.partition(0)?;
        match event {
            Event::Skip => drop(writer.delete_records(TOPIC, 0, -1)?),
            Event::Retention => first.release_before(first.try_log_end_offset()?)?,
            _ => {}
        }
        Ok(World { disk, writer })
    }

    pub(super) fn happen(&self, event: Event) -> Result<()> {
        match event {
            Event::Close => self.writer.clone().close(),
            Event::DeleteRecords => self.writer.delete_records(TOPIC, 0, KEPT - 1).map(drop),
            Event::Retention => self.writer.run_retention_now().map(drop),
            Event::Compaction => self.writer.compact_now(TOPIC).map(drop),
            Event::Skip => self.writer.topic(TOPIC)?.partition(0)?.skip_to(1_000),
            Event::DeleteTopic => self.writer.delete_topic(TOPIC),
        }
    }

    pub(super) fn caller(&self, side: Side) -> Result<Caller> {
        let clock = ManualClock::new(NOW_MS.cast_unsigned());
        let mut caller = Caller { disk: self.disk.clone(), clock, open: None };
        match side {
            Side::Writer => caller.open = Some((self.writer.clone(), self.writer.topic(TOPIC)?)),
            Side::NewReader => {}
            Side::OpenReader | Side::LateReader => {
                let reader = caller.store()?;
                let topic = reader.topic(TOPIC)?;
                topic.partition(0)?;
                caller.open = Some((reader, topic));
            }
        }
        if side == Side::LateReader {
            caller.let_a_second_pass();
        }
        Ok(caller)
    }
}

/// What a call has at hand.
pub(super) struct Caller {
    pub(super) disk: SimDisk,
    /// The clock of the read-only stores.
    clock: ManualClock,
    /// The store and the topic, unless the call opens them.
    open: Option<(Store, Topic)>,
}

impl Caller {
    pub(super) fn let_a_second_pass(&self) {
        self.clock.advance(Duration::from_secs(1));
    }

    pub(super) fn options(&self) -> StoreOptions {
        manual(&self.clock).disk(&self.disk)
    }

    /// Returns the options for a copy of the disk, on which nothing is stopped.
    pub(super) fn options_on(&self, disk: &SimDisk) -> StoreOptions {
        manual(&self.clock).disk(disk)
    }

    pub(super) fn store(&self) -> Result<Store> {
        match &self.open {
            Some((store, _)) => Ok(store.clone()),
            None => self.options().open_read_only(DIR),
        }
    }

    pub(super) fn topic(&self) -> Result<Topic> {
        match &self.open {
            Some((_, topic)) => Ok(topic.clone()),
            None => self.store()?.topic(TOPIC),
        }
    }

    /// Returns the partition that the event changes, for reading committed records.
    pub(super) fn partition(&self) -> Result<Partition> {
        Ok(self.topic()?.partition(0)?.isolation_level(IsolationLevel::ReadCommitted))
    }
}
