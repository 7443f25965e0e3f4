//! Consumer groups.
//!
//! - `poll`: one member reads a backlog of records of 100 bytes from four partitions.
//! - `poll-and-commit`: the same, with a durable commit after each 100 records.
//! - `commit`, `commit_async`: commits of one offset, with and without waiting for the sync.
//! - `rebalance`: one member joins 99 others, or one of 100 leaves, in a store in memory. The time includes the polls
//!   of all members until each has its share of 1,000 partitions.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::cell::LazyCell;
use std::collections::HashSet;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use logstead::groups::GroupState;
use logstead::{Acks, Consumer, ConsumerConfig, Group, Store, TopicConfig};
use support::{Bench, Payload, TOPIC, iterate, plain, send, size};

const VALUE_BYTES: usize = 100;
const RECORDS_PER_COMMIT: usize = 100;
const TOPICS: u64 = 10;

fn backlog(records: u64) -> Bench {
    let bench = Bench::new(TopicConfig::default().partitions(4));
    send(&bench.producer(plain(Acks::All)), &bench.topic, &Payload::incompressible(VALUE_BYTES), records);
    bench
}

/// The only member of a group. It has its partitions, and is at their beginning.
fn only_member(bench: &Bench, config: ConsumerConfig) -> Consumer {
    let group = bench.store.group("g").from_beginning();
    let mut consumer = group.consumer_with(config.enable_auto_commit(false)).unwrap();
    consumer.subscribe([TOPIC]).unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    consumer.seek_to_beginning().unwrap();
    consumer
}

/// Returns the time in which a member reads all `records`. It calls `after_poll` after each poll that had some.
fn drain(consumer: &mut Consumer, records: u64, after_poll: impl Fn(&mut Consumer)) -> Duration {
    let mut bytes = 0;
    let start = Instant::now();
    loop {
        let polled = consumer.poll(Duration::ZERO).unwrap();
        if polled.is_empty() {
            break;
        }
        bytes += polled.iter().map(|record| record.value().unwrap().len()).sum::<usize>();
        after_poll(consumer);
    }
    let time = start.elapsed();
    assert_eq!(bytes, records as usize * VALUE_BYTES);
    time
}

/// The sum of the group's committed offsets.
fn committed(bench: &Bench) -> u64 {
    let offsets = bench.store.group("g").committed().unwrap();
    offsets.iter().map(|(_, committed)| committed.offset as u64).sum()
}

fn polls(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("groups");
    let records = size(1_000, 200_000);
    let bench = LazyCell::new(|| backlog(records));
    group.throughput(Throughput::Elements(records));
    group.bench_function("poll", |bencher| {
        let bench = LazyCell::force(&bench);
        iterate(bencher, || drain(&mut only_member(bench, ConsumerConfig::default()), records, |_| ()));
    });

    let records = size(1_000, 10_000);
    group.throughput(Throughput::Elements(records));
    group.bench_function("poll-and-commit", |bencher| {
        iterate(bencher, || {
            let bench = backlog(records);
            let mut consumer =
                only_member(&bench, ConsumerConfig::default().max_poll_records(RECORDS_PER_COMMIT));
            let time = drain(&mut consumer, records, |consumer| consumer.commit().unwrap());
            assert_eq!(committed(&bench), records);
            time
        });
    });
    group.finish();
}

fn commits(criterion: &mut Criterion) {
    const RECORDS: u64 = 100;
    let bench = Bench::new(TopicConfig::default());
    send(&bench.producer(plain(Acks::All)), &bench.topic, &Payload::incompressible(VALUE_BYTES), RECORDS);
    let mut group = criterion.benchmark_group("groups");
    group.throughput(Throughput::Elements(1));
    let mut measure = |name: &str, commit: fn(&mut Consumer, i64)| {
        group.bench_function(name, |bencher| {
            let mut consumer = only_member(&bench, ConsumerConfig::default());
            consumer.commit_offsets([(TOPIC, 0, 0)]).unwrap();
            let mut last = 0;
            bencher.iter_custom(|count| {
                let start = Instant::now();
                for number in 0..count {
                    last = 1 + number % RECORDS;
                    commit(&mut consumer, last as i64);
                }
                start.elapsed()
            });
            consumer.close().unwrap();
            assert_eq!(committed(&bench), last);
        });
    };
    measure("commit", |consumer, offset| consumer.commit_offsets([(TOPIC, 0, offset)]).unwrap());
    measure("commit_async", |consumer, offset| consumer.commit_offsets_async([(TOPIC, 0, offset)]).unwrap());
    group.finish();
}

/// A stable group. Each of its topics has a partition for each member.
struct Members {
    group: Group,
    topics: Vec<String>,
    consumers: Vec<Consumer>,
    partitions: usize,
}

impl Members {
    fn new(count: u64) -> Members {
        let store = Store::in_memory().unwrap();
        let topics = Vec::from_iter((0..TOPICS).map(|topic| format!("topic-{topic}")));
        for topic in &topics {
            store.create_topic(topic, TopicConfig::default().partitions(count as u32)).unwrap();
        }
        let partitions = (TOPICS * count) as usize;
        let mut members = Members { group: store.group("g"), topics, consumers: Vec::new(), partitions };
        members.rebalance(|members| {
            for _ in 0..count {
                members.join();
            }
        });
        members
    }

    fn join(&mut self) {
        let mut consumer = self.group.consumer().unwrap();
        consumer.subscribe(self.topics.iter().map(String::as_str)).unwrap();
        self.consumers.push(consumer);
    }

    fn leave(&mut self) {
        self.consumers.swap_remove(self.consumers.len() / 2).close().unwrap();
    }

    /// Returns the time of a change, and of the polls of all members until the group is stable again.
    fn rebalance(&mut self, change: impl FnOnce(&mut Members)) -> Duration {
        let start = Instant::now();
        change(self);
        let mut time = start.elapsed();
        loop {
            let start = Instant::now();
            for consumer in &mut self.consumers {
                consumer.poll(Duration::ZERO).unwrap();
            }
            time += start.elapsed();
            if self.group.describe().unwrap().state == GroupState::Stable {
                break;
            }
        }
        let assigned = HashSet::<_>::from_iter(self.consumers.iter().flat_map(Consumer::assignment));
        assert_eq!(assigned.len(), self.partitions);
        assert!(self.consumers.iter().all(|consumer| consumer.assignment().count() >= TOPICS as usize));
        time
    }
}

fn rebalances(criterion: &mut Criterion) {
    let count = size(4, 100);
    let mut members = None;
    let mut group = criterion.benchmark_group("groups/rebalance");
    group.throughput(Throughput::Elements(TOPICS * count));
    for (step, name) in ["leave", "join"].into_iter().enumerate() {
        group.bench_function(name, |bencher| {
            let members = members.get_or_insert_with(|| Members::new(count));
            iterate(bencher, || {
                [Members::leave, Members::join].map(|change| members.rebalance(change))[step]
            });
        });
    }
    group.finish();
}

fn main() {
    let mut criterion = support::criterion();
    polls(&mut criterion);
    commits(&mut criterion);
    rebalances(&mut criterion);
    support::finish(criterion);
}
