//! The journal for commits over several partitions.

mod cases;
mod faults;
mod model;

use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{IsolationLevel, Producer, Record, Result, Store, StoreOptions, TopicConfig};

use crate::common::{crash_disk, seed};

const DIR: &str = "/s";
const JOURNAL: &str = "/s/logstead-journal";

fn has_journal(disk: &SimDisk) -> bool {
    disk.files().iter().any(|file| file.starts_with(JOURNAL))
}

/// Returns the numbers with which the committed values of a partition begin.
fn numbers(store: &Store, topic: &str, partition: i32) -> Result<Vec<usize>> {
    let partition = store.topic(topic)?.partition(partition)?;
    let mut numbers = Vec::new();
    for records in partition.isolation_level(IsolationLevel::ReadCommitted).scan(0) {
        for record in &records? {
            let value = String::from_utf8_lossy(record.value().unwrap());
            numbers.push(value.split(' ').next().unwrap().parse().unwrap());
        }
    }
    Ok(numbers)
}

const FILE_BYTES: usize = 32 * 1024;
const PARTITIONS: i32 = 4;

/// A store with the topic `t`.
struct Site {
    clock: ManualClock,
    disk: SimDisk,
    store: Store,
    producer: Producer,
    written: usize,
}

fn plain() -> StoreOptions {
    Store::options().journal(true).maintenance(Maintenance::Manual)
}

fn eager() -> StoreOptions {
    plain().restart_interval_bytes(512).eager_journal(FILE_BYTES, true)
}

fn contains(disk: &SimDisk, text: &str) -> bool {
    !crate::common::search::files_with(disk, text).is_empty()
}

fn assert_has_all(store: &Store, count: usize) {
    for partition in 0..PARTITIONS {
        assert_eq!(numbers(store, "t", partition).unwrap(), Vec::from_iter(0..count), "{partition}");
    }
}

impl Site {
    fn new(options: StoreOptions) -> Site {
        let (clock, disk) = (ManualClock::new(1_700_000_000_000), crash_disk(seed()));
        let store = options.clock(clock.clone()).disk(&disk).open(DIR).unwrap();
        store.create_topic("t", TopicConfig::keep_all().partitions(PARTITIONS as u32).plain()).unwrap();
        Site { clock, disk, producer: store.producer().unwrap(), store, written: 0 }
    }

    /// Returns a store whose last writes are only in the journal.
    fn journaled() -> Site {
        let mut site = Site::new(eager());
        site.flush().unwrap();
        site.transact().unwrap();
        assert_eq!(site.syncs_of(|site| site.flush()), 1);
        assert_eq!(site.syncs_of(|site| site.transact()), 1);
        site
    }

    fn records<'v>(value: &'v str) -> impl Iterator<Item = Record<'v>> {
        (0..PARTITIONS).map(move |partition| Record::to("t").partition(partition).value(value))
    }

    fn flush(&mut self) -> Result<()> {
        self.written += 1;
        Site::records(&(self.written - 1).to_string())
            .try_for_each(|record| self.producer.send(record).map(drop))?;
        self.producer.flush()
    }

    fn transact(&mut self) -> Result<()> {
        self.written += 1;
        let txn = self.producer.begin()?;
        Site::records(&(self.written - 1).to_string()).try_for_each(|record| txn.send(record).map(drop))?;
        txn.commit()
    }

    fn syncs_of(&mut self, work: impl FnOnce(&mut Site) -> Result<()>) -> u64 {
        let before = self.disk.counts().syncs;
        work(self).unwrap();
        self.disk.counts().syncs - before
    }

    fn wait(&self, millis: u64) {
        self.clock.advance(Duration::from_millis(millis));
        self.store.maintain().unwrap();
    }

    /// Flushes so often within a second that the store wants a journal.
    fn be_busy(&mut self) {
        (0..100).for_each(|_| self.flush().unwrap());
        self.wait(1);
    }
}
