//! Appends to the page cache: one by one through a producer, one by one through an exclusive writer, and in
//! batches of 100 through a partition.
//!
//! The records are not compressed and are sent with `Acks::Leader` and durability `PageCache`, so a record
//! counts when it is written to the operating system. The measured time includes the final flush, but not
//! creating and closing the store, since closing syncs. Rates are in payload bytes per second.
//!
//! logstead's segment is a new, growing file. The first two baselines write over existing pages, which is
//! faster. The third baseline writes to a new file too, so it is the fair comparison.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use logstead::{Acks, Partition, Record, Topic};
use support::limits::Prewritten;
use support::{Bench, MIB, Payload, Side, appended, page_cache, plain, rate, send};

/// A new log is started at this size, so that no run includes the start of a new segment.
const LOG_BYTES: u64 = 256 * MIB;
const BATCH: u64 = 100;

/// The ways to append records.
#[derive(Clone, Copy)]
enum Way {
    OneByOne,
    Writer,
    Batches,
}

impl Way {
    const ALL: [Way; 3] = [Way::OneByOne, Way::Writer, Way::Batches];

    fn name(self) -> &'static str {
        match self {
            Way::OneByOne => "one-by-one",
            Way::Writer => "exclusive-writer",
            Way::Batches => "batches-of-100",
        }
    }

    fn append(self, bench: &Bench, payload: &Payload, count: u64) -> Duration {
        match self {
            Way::OneByOne => send(&bench.producer(plain(Acks::Leader)), &bench.topic, payload, count),
            Way::Writer => write(&bench.topic, payload, count),
            Way::Batches => append_batches(&bench.topic.partition(0).unwrap(), &bench.topic, payload, count),
        }
    }
}

fn write(topic: &Topic, payload: &Payload, count: u64) -> Duration {
    let mut writer = topic.partition(0).unwrap().writer(plain(Acks::Leader)).unwrap();
    let before = appended(topic);
    let mut values = payload.values();
    let start = Instant::now();
    for _ in 0..count {
        writer.send(Record::to(topic).value(values.next().unwrap_or_default())).unwrap();
    }
    writer.flush().unwrap();
    let time = start.elapsed();
    assert_eq!(appended(topic) - before, count);
    time
}

fn append_batches(partition: &Partition, topic: &Topic, payload: &Payload, count: u64) -> Duration {
    let before = appended(topic);
    let mut values = payload.values();
    let start = Instant::now();
    for _ in 0..count / BATCH {
        let records = values.by_ref().take(BATCH as usize).map(|value| Record::to(topic).value(value));
        partition.append(records, None, Acks::Leader).unwrap();
    }
    let time = start.elapsed();
    assert_eq!(appended(topic) - before, count / BATCH * BATCH);
    time
}

fn measure(criterion: &mut Criterion, way: Way, payload: &Payload) {
    let mut group = criterion.benchmark_group(format!("append/{}", way.name()));
    group.throughput(Throughput::Bytes(payload.mean_bytes as u64));
    let mut bench: Option<(Bench, u64)> = None;
    group.bench_function(&payload.name, |bencher| {
        bencher.iter_custom(|count| {
            let mut time = Duration::ZERO;
            let mut left = count.next_multiple_of(BATCH);
            while left > 0 {
                let room = bench.as_ref().map_or(0, |(_, room)| *room);
                if room < BATCH {
                    bench = Some((Bench::new(page_cache()), payload.records_in(LOG_BYTES)));
                    continue;
                }
                let now = left.min(room - room % BATCH);
                if let Some((bench, room)) = &mut bench {
                    time += way.append(bench, payload, now);
                    *room -= now;
                }
                left -= now;
            }
            // The time for the requested number of records. Up to 99 more were appended.
            time.mul_f64(count as f64 / count.next_multiple_of(BATCH) as f64)
        });
    });
    group.finish();
}

fn ratios() {
    let wanted = |way: Way, payload: &Payload| format!("append/{}/{}", way.name(), payload.name);
    if !Way::ALL.iter().any(|way| support::payloads().iter().any(|p| support::wants(&wanted(*way, p)))) {
        return;
    }
    let dir = support::temp_dir();
    let bytes = support::run_bytes();
    let prewritten = std::cell::RefCell::new(Prewritten::new(dir.path(), bytes));
    for way in Way::ALL {
        for payload in support::payloads() {
            let count = payload.records_in(bytes);
            let ours = || {
                let bench = Bench::new(page_cache());
                let time = way.append(&bench, &payload, count);
                bench.store.close().unwrap();
                rate((count as f64 * payload.mean_bytes) as u64, time)
            };
            let sides = vec![
                Side::new("ours", ours),
                Side::new("write(2) 256 KiB over the same pre-written file", || {
                    prewritten.borrow_mut().write(false)
                }),
                Side::new("the same with CRC-32C", || prewritten.borrow_mut().write(true)),
                Side::new("write(2) 256 KiB into a fresh file", || prewritten.borrow().write_fresh()),
            ];
            support::print_ratios(&wanted(way, &payload), "MB/s", 1e6, sides);
        }
    }
}

fn main() {
    let mut criterion = support::criterion();
    for way in Way::ALL {
        for payload in support::payloads() {
            measure(&mut criterion, way, &payload);
        }
    }
    ratios();
    support::finish(criterion);
}
