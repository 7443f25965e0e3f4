//! The main job, with the default settings: one thread sends records with keys, and a member of a group reads and
//! commits them. The time ends when the last offset is committed. The comparison with other stores has the same rows.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::Throughput;
use logstead::{Consumer, Record, Store, TopicConfig};
use support::Payload;

const KEYS: u64 = 100_000;
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);

fn follow(consumer: &mut Consumer, count: u64) {
    let mut left = count;
    let mut committed_at = Instant::now();
    while left > 0 {
        for record in &consumer.poll(COMMIT_INTERVAL).unwrap() {
            black_box(record.value());
            left -= 1;
        }
        if left == 0 || committed_at.elapsed() > COMMIT_INTERVAL {
            consumer.commit().unwrap();
            committed_at = Instant::now();
        }
    }
}

fn run(payload: &Payload, partitions: u32, count: u64) -> Duration {
    let dir = support::temp_dir();
    let store = Store::open(dir.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
    let producer = store.producer().unwrap();
    let mut consumer = store.group("g").consume(["t"]).unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    let start = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| follow(&mut consumer, count));
        for (number, value) in (0..count).zip(payload.values()) {
            producer.send(Record::to(&topic).key(&(number % KEYS).to_be_bytes()).value(value)).unwrap();
        }
        producer.flush().unwrap();
    });
    let time = start.elapsed();
    assert_eq!(store.group("g").lag().unwrap().total, 0);
    time
}

fn main() {
    let mut criterion = support::criterion();
    let mut group = criterion.benchmark_group("pipeline");
    group.sampling_mode(criterion::SamplingMode::Flat);
    for (bytes, partitions) in [(100, 1), (100, 16), (1024, 1), (1024, 16)] {
        let payload = Payload::incompressible(bytes);
        let count = support::size(100_000, 100_000_000) / bytes as u64;
        group.throughput(Throughput::Elements(count));
        group.bench_function(format!("{bytes}-bytes-{partitions}"), |bencher| {
            bencher.iter_custom(|rounds| (0..rounds).map(|_| run(&payload, partitions, count)).sum());
        });
    }
    group.finish();
    support::finish(criterion);
}
