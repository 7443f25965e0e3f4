//! Runs one operation repeatedly and nothing else, for profilers and for counting instructions: see
//! `benches/README.md`.
//!
//! ```text
//! cargo bench -p benches --bench walk -- PATH COUNT [sealed]
//! ```
//!
//! `PATH` is one of `send`, `numbered` and `not-numbered` (with `Acks::All`, idempotent or not), `batch`,
//! `durable`, `scan`, `get`, `by-time`, `tail` and `tail-full`. It runs `COUNT` times (for `scan`, until `COUNT`
//! records are read) on a log with 256 MiB of 100-byte records, which is written first. The program prints the
//! nanoseconds of each operation. With `sealed` it reads closed segments. `tail` appends 100,000 records per
//! second to an empty log one by one, while another thread polls without a pause, and also prints the median
//! time from before the append to after the poll. `tail-full` appends as fast as possible. Without arguments
//! the program does nothing.
//!
//! `small-scan`, `replay` and `command` are those of `events.rs`, without syncs. The first two make whole passes over
//! 10,000 events, until `COUNT` are read.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

#[path = "support/bank.rs"]
mod bank;
mod support;

use std::time::{Duration, Instant};

use bank::{Bank, EVENTS_PER_STREAM};
use logstead::events::Events;
use logstead::{Acks, Durability, Record, Store, TopicConfig};
use support::{Bench, MIB, Payload, Random, page_cache, plain, send};

const FIRST_TIME: i64 = 1_700_000_000_000;
const STREAMS: u64 = 100;

fn main() {
    let args = support::operands();
    let [path, count, rest @ ..] = args.as_slice() else {
        println!("walk: nothing to do without PATH and COUNT");
        return;
    };
    let count: u64 = count.parse().unwrap();
    let payload = Payload::incompressible(100);
    let sealed = rest.iter().any(|arg| arg == "sealed");
    let config = if sealed { page_cache().segment_bytes(64 * MIB) } else { page_cache() };
    let time = match path.as_str() {
        "send" => {
            let bench = Bench::new(config);
            send(&bench.producer(plain(Acks::Leader)), &bench.topic, &payload, count)
        }
        "numbered" | "not-numbered" => {
            let bench = Bench::new(config);
            let producer = bench.producer(plain(Acks::All).enable_idempotence(path == "numbered"));
            send(&producer, &bench.topic, &payload, count)
        }
        "batch" => batches(&Bench::new(config), &payload, count),
        "durable" => durable(&Bench::new(TopicConfig::default()), &payload, count),
        "scan" => scans(&filled(config, &payload), count),
        "get" => gets(&filled(config, &payload), count),
        "by-time" => times(&filled(config, &payload), count),
        "tail" => tail(&Bench::new(config), count, Duration::from_micros(10)),
        "tail-full" => tail(&Bench::new(config), count, Duration::ZERO),
        "small-scan" => passes(count, |bank, store, _| bank.scan(store)),
        "replay" => passes(count, |bank, _, events| bank.replay(events)),
        "command" => {
            let bank = Bank::new(Durability::PageCache, STREAMS);
            bank.with_events(|_, events| bank.execute(events, &events.aggregates(), count))
        }
        other => panic!("no such path: {other}"),
    };
    println!("{path}: {:.1} ns each, {count} times", time.as_secs_f64() * 1e9 / count as f64);
}

fn batches(bench: &Bench, payload: &Payload, count: u64) -> Duration {
    let partition = bench.topic.partition(0).unwrap();
    let mut values = payload.values();
    let start = Instant::now();
    for _ in 0..count / 100 {
        let records = values.by_ref().take(100).map(|value| Record::to(&bench.topic).value(value));
        partition.append(records, None, Acks::Leader).unwrap();
    }
    start.elapsed()
}

fn durable(bench: &Bench, payload: &Payload, count: u64) -> Duration {
    let producer = bench.producer(plain(Acks::All));
    let start = Instant::now();
    for value in payload.values().take(count as usize) {
        producer.send(Record::to(&bench.topic).value(value)).unwrap().wait().unwrap();
    }
    start.elapsed()
}

/// Records with timestamps that increase by one millisecond each.
fn filled(config: TopicConfig, payload: &Payload) -> Bench {
    let bench = Bench::new(config);
    let producer = bench.producer(plain(Acks::Leader));
    for (i, value) in payload.values().take(payload.records_in(256 * MIB) as usize).enumerate() {
        producer.send(Record::to(&bench.topic).value(value).timestamp_ms(FIRST_TIME + i as i64)).unwrap();
    }
    producer.close().unwrap();
    bench.reopen()
}

fn scans(bench: &Bench, count: u64) -> Duration {
    let mut consumer = bench.store.consumer().unwrap();
    consumer.assign_all([support::TOPIC]).unwrap();
    let mut left = count as i64;
    let start = Instant::now();
    while left > 0 {
        consumer.seek_to_beginning().unwrap();
        loop {
            let records = consumer.poll(Duration::ZERO).unwrap();
            if records.is_empty() || left <= 0 {
                break;
            }
            for record in &records {
                std::hint::black_box((record.offset(), record.value()));
            }
            left -= records.len() as i64;
        }
    }
    start.elapsed()
}

/// Repeats `pass`, which reads a whole event store, until `count` events are read.
fn passes(count: u64, pass: fn(&Bank, &Store, &Events) -> Duration) -> Duration {
    let bank = Bank::filled(STREAMS);
    let passes = count.div_ceil(STREAMS * EVENTS_PER_STREAM);
    bank.with_events(|store, events| (0..passes).map(|_| pass(&bank, store, events)).sum())
}

fn gets(bench: &Bench, count: u64) -> Duration {
    let partition = bench.topic.partition(0).unwrap();
    let mut random = Random::new(2);
    let end = partition.try_high_watermark().unwrap() as u64;
    let start = Instant::now();
    for _ in 0..count {
        let record = partition.get(random.below(end) as i64).unwrap().unwrap();
        std::hint::black_box(record.record().value());
    }
    start.elapsed()
}

fn times(bench: &Bench, count: u64) -> Duration {
    let partition = bench.topic.partition(0).unwrap();
    let mut random = Random::new(2);
    let end = partition.try_high_watermark().unwrap() as u64;
    let start = Instant::now();
    for _ in 0..count {
        std::hint::black_box(partition.offset_for_time(FIRST_TIME + random.below(end) as i64).unwrap());
    }
    start.elapsed()
}

/// Appends a record every `pace`, and reads them in another thread.
fn tail(bench: &Bench, count: u64, pace: Duration) -> Duration {
    let partition = bench.topic.partition(0).unwrap();
    let mut consumer = bench.store.consumer().unwrap();
    consumer.assign_all([support::TOPIC]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let start = Instant::now();
    let mut delays = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut delays = Vec::with_capacity(count as usize);
            while (delays.len() as u64) < count {
                let records = consumer.poll(Duration::ZERO).unwrap();
                if records.is_empty() {
                    std::hint::spin_loop();
                    continue;
                }
                let now = start.elapsed().as_nanos() as u64;
                for record in &records {
                    let sent = record.value().and_then(|value| value.first_chunk()).unwrap();
                    delays.push(now - u64::from_le_bytes(*sent));
                }
            }
            delays
        });
        let mut value = [0; 100];
        for i in 0..count {
            while start.elapsed() < pace * i as u32 {
                std::hint::spin_loop();
            }
            value[..8].copy_from_slice(&(start.elapsed().as_nanos() as u64).to_le_bytes());
            partition.append([Record::to(&bench.topic).value(&value)], None, Acks::Leader).unwrap();
        }
        reader.join().unwrap()
    });
    let time = start.elapsed();
    delays.sort_unstable();
    println!("delay: median {} ns, p99 {} ns", delays[delays.len() / 2], delays[delays.len() * 99 / 100]);
    time
}
