//! How the speed changes with the shape of a program: many partitions, many waiting threads, a small buffer, many keys.
//!
//! Each line is the ratio of one shape to the simplest one of its axis. All records have a key, and a value of 100
//! bytes.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::time::{Duration, Instant};

use logstead::{Acks, CleanupPolicy, Consumer, Delivery, Durability, Producer, Record, Topic, TopicConfig};
use support::{Bench, Side, TOPIC, page_cache, print_ratios, rate};

const VALUE: [u8; 100] = [7; 100];
const RUN_TIME: Duration = Duration::from_millis(400);

/// The clock is read once for this many steps.
const STEPS_PER_LOOK: u64 = 16;

/// The records that are compacted or polled.
const BACKLOG: u64 = 2_000_000;

/// Repeats a step for the time of a run, and returns how often. The step gets its number.
fn repeat(mut step: impl FnMut(u64)) -> u64 {
    let end = Instant::now() + RUN_TIME;
    let mut steps = 0;
    while Instant::now() < end {
        for _ in 0..STEPS_PER_LOOK {
            step(steps);
            steps += 1;
        }
    }
    steps
}

/// Returns how many records `run` handles in a second. It returns their number.
fn per_second(run: impl FnOnce() -> u64) -> f64 {
    let start = Instant::now();
    let records = run();
    rate(records, start.elapsed())
}

fn send(producer: &Producer, topic: &Topic, key: u64) -> Delivery {
    producer.send(Record::to(topic).key(&key.to_be_bytes()).value(&VALUE)).unwrap()
}

fn fill(bench: &Bench, records: u64, keys: u64) {
    let producer = bench.store.producer().unwrap();
    let mut random = support::Random::new(1);
    for _ in 0..records {
        send(&producer, &bench.topic, random.below(keys));
    }
    producer.flush().unwrap();
}

fn member(bench: &Bench) -> Consumer {
    let mut consumer = bench.store.group("g").from_beginning().consumer().unwrap();
    consumer.subscribe([TOPIC]).unwrap();
    consumer
}

/// One thread sends without waiting.
fn sending(config: TopicConfig) -> f64 {
    let bench = Bench::new(config);
    // Partitions are opened when they get their first record.
    fill(&bench, 10 * u64::from(bench.topic.partitions()), u64::MAX);
    let producer = bench.store.producer().unwrap();
    per_second(|| {
        let records = repeat(|key| drop(send(&producer, &bench.topic, key)));
        producer.flush().unwrap();
        records
    })
}

/// Threads share a producer, and wait for each of their records.
fn waiting(threads: usize, topics: usize, config: &TopicConfig) -> f64 {
    let bench = Bench::new(config.clone());
    let create = |number| bench.store.create_topic(&format!("t{number}"), config.clone()).unwrap();
    let topics = Vec::from_iter((0..topics).map(create));
    let producer = bench.store.producer().unwrap();
    let wait_for_each = |topic: &Topic| {
        repeat(|key| {
            send(&producer, topic, key).wait().unwrap();
        })
    };
    let run = || {
        std::thread::scope(|scope| {
            let mut running = Vec::new();
            for topic in topics.iter().cycle().take(threads) {
                running.push(scope.spawn(move || wait_for_each(topic)));
            }
            running.into_iter().map(|thread| thread.join().unwrap()).sum::<u64>()
        })
    };
    // During the first run the store makes its journal.
    run();
    per_second(run)
}

fn appending() -> f64 {
    let bench = Bench::new(page_cache());
    let partition = bench.topic.partition(0).unwrap();
    let append = |key: u64| {
        let key = key.to_be_bytes();
        partition.append([Record::to(TOPIC).key(&key).value(&VALUE)], None, Acks::All).unwrap();
    };
    per_second(|| repeat(append))
}

/// Each record goes to the same partition, and is polled at once.
fn polling_one_of(partitions: u32) -> f64 {
    let bench = Bench::new(page_cache().partitions(partitions));
    let producer = bench.store.producer().unwrap();
    let mut consumer = member(&bench);
    consumer.poll(Duration::ZERO).unwrap();
    let send_and_poll = |_| {
        send(&producer, &bench.topic, 0).wait().unwrap();
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    };
    per_second(|| repeat(send_and_poll))
}

fn backlog(keys: u64) -> Bench {
    let bench = Bench::new(page_cache());
    fill(&bench, BACKLOG, keys);
    bench.topic.sync().unwrap();
    bench
}

fn polling_backlog() -> f64 {
    let bench = backlog(u64::MAX);
    per_second(|| support::scan(&bench.store).0)
}

fn compacting(keys: u64) -> f64 {
    let bench = backlog(keys);
    per_second(|| {
        bench
            .store
            .update_topic(TOPIC, TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))
            .unwrap();
        bench.store.compact_now(TOPIC).unwrap();
        BACKLOG
    })
}

fn compare(name: &str, shape: impl FnMut() -> f64, base_name: &str, base: impl FnMut() -> f64) {
    let sides = vec![Side::new("logstead", shape), Side::new(base_name, base)];
    print_ratios(&format!("shapes/{name}"), "k records/s", 1e3, sides);
}

fn main() {
    for count in [600, 1_000] {
        let to = |partitions| sending(page_cache().partitions(partitions));
        compare(&format!("partitions/{count}"), || to(count), "16 partitions", || to(16));
    }
    for count in [8, 64] {
        let of = |topics| waiting(64, topics, &TopicConfig::default());
        compare(&format!("durable-topics/{count}"), || of(count), "one topic", || of(1));
    }
    compare("quiet-partitions/1000", || polling_one_of(1_000), "one partition", || polling_one_of(1));
    compare("waiting-threads/8", || waiting(8, 1, &page_cache()), "Partition::append", appending);
    let buffer = || TopicConfig::buffer_for("g", 20_000_000).durability(Durability::PageCache);
    compare("buffer/20MB", || sending(buffer()), "no limit", || sending(page_cache()));
    compare("compaction/50000-keys", || compacting(50_000), "a poll", polling_backlog);
    compare("compaction/all-keys-differ", || compacting(u64::MAX), "a poll", polling_backlog);
}
