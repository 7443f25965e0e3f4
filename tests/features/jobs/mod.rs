//! Timers, and worker pools for uploads and jobs.

mod batches;
mod crashes;
mod dead_letters;
mod device;
mod errors;
mod giving_up;
mod growth;
mod pacing;
mod pool;
mod progress;
mod promises;
mod queues;
mod receivers;
mod repeating;
mod returns_model;
mod sending_back;
mod service;
mod stopping;
mod stuck;
mod timer_faults;
mod timers;
mod unasked_timers;
mod waking;

use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::pool::{Job, Jobs, PoolConfig};
use logstead::testing::SimDisk;
use logstead::{Consumer, Group, IsolationLevel, Record, RecordRef, Store, TopicConfig};

use crate::waiting::{PATIENCE, until};

const SECOND: Duration = Duration::from_secs(1);
const DIR: &str = "/data";

/// A store without threads, whose clock only the test moves, with the topics `t` and `dead`.
struct World {
    clock: ManualClock,
    disk: SimDisk,
    store: Store,
}

impl World {
    fn new() -> World {
        World::on(SimDisk::new(1), ManualClock::new(1_800_000_000_000))
    }

    fn on(disk: SimDisk, clock: ManualClock) -> World {
        let store = crate::common::manual(&clock).disk(&disk).open(DIR).unwrap();
        for topic in ["t", "dead"] {
            store.topic(topic).or_else(|_| store.create_topic(topic, TopicConfig::keep_all())).unwrap();
        }
        World { clock, disk, store }
    }

    /// Returns what the next start finds if the process ends now.
    fn killed(&self) -> World {
        World::on(self.disk.kill(), self.clock.clone())
    }

    /// Returns the time that is so many milliseconds from now.
    fn at(&self, ms: i64) -> i64 {
        self.clock.now_ms() + ms
    }

    /// Sends records whose keys and values are these numbers.
    fn send(&self, topic: &str, numbers: impl IntoIterator<Item = u32>) {
        let texts = Vec::from_iter(numbers.into_iter().map(|number| number.to_string()));
        let records = texts.iter().map(|text| Record::to(topic).key(text).value(text));
        self.store.producer().unwrap().send_all(records).unwrap();
    }

    fn member(&self, group: &str, topics: &[&str]) -> (Group, Consumer) {
        let group = self.store.group(group).from_beginning();
        let mut consumer = group.consumer().unwrap();
        consumer.subscribe(topics.iter().copied()).unwrap();
        (group, consumer)
    }

    /// Starts a receiver of the group `g` for the topic `t`.
    fn jobs(&self, config: PoolConfig) -> Jobs {
        self.store.group("g").from_beginning().jobs(["t"], config).unwrap()
    }

    fn numbers(&self, topic: &str) -> Vec<u32> {
        committed(&self.store, topic, number)
    }

    /// Handles the records of `t` that wait for a group, and returns what `of` makes of them.
    fn take<T>(&self, group: &str, of: impl Fn(RecordRef<'_>) -> T) -> Vec<T> {
        let mut taken = Vec::new();
        let take = |record: RecordRef<'_>| {
            taken.push(of(record));
            Ok(())
        };
        assert_eq!(self.store.group(group).catch_up(["t"], take).unwrap(), taken.len());
        taken
    }

    /// Lets time pass until `is_so` returns `true`.
    #[track_caller]
    fn run_until(&self, is_so: impl Fn() -> bool) {
        until(|| {
            self.clock.advance(SECOND);
            is_so()
        });
    }
}

#[track_caller]
fn next(jobs: &Jobs) -> Job {
    jobs.recv_timeout(PATIENCE).unwrap().unwrap()
}

fn ready(jobs: &Jobs) -> Option<Job> {
    jobs.recv_timeout(Duration::ZERO).unwrap()
}

/// Waits until the pool holds so many records that are not done.
#[track_caller]
fn until_buffered(jobs: &Jobs, count: usize) {
    until(|| jobs.progress().partitions.iter().map(|partition| partition.buffered).sum::<usize>() == count);
}

fn number(record: RecordRef<'_>) -> u32 {
    std::str::from_utf8(record.value().unwrap()).unwrap().parse().unwrap()
}

/// Returns what `of` makes of the committed records, partition by partition.
fn committed<T>(store: &Store, topic: &str, of: impl Fn(RecordRef<'_>) -> T) -> Vec<T> {
    let topic = store.topic(topic).unwrap();
    let scan =
        |number| topic.partition(number).unwrap().isolation_level(IsolationLevel::ReadCommitted).scan(0);
    let reads = (0..topic.partitions() as i32).flat_map(scan);
    reads.flat_map(|records| Vec::from_iter(records.unwrap().iter().map(&of))).collect()
}
