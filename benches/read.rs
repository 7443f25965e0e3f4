//! Reads from a warm page cache: a scan through a consumer, ranges of single records, random reads by offset, searches
//! by time and by key, and following a live log.
//!
//! The records have 100 random bytes and are in uncompressed batches of 16 KiB. Every batch is verified
//! (CRC-32C and structure) when it is first read, and every record is visited. `active` is one growing segment,
//! `sealed` is closed segments of 64 MiB. The time of a scan starts with creating a consumer in a store that was
//! just opened.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the test reads the store's files directly"
)]

mod support;

use std::cell::LazyCell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use logstead::reading::SharedRecord;
use logstead::{Acks, Partition, Record, Store, TopicConfig};
use support::{Bench, MIB, Payload, Random, Side, limits, page_cache, plain, rate, scan};

/// The approximate size of a batch in the file, with the default `batch.size`.
const BATCH_BYTES: usize = 16 * 1024;
const RECORDS_PER_BATCH: u64 = 150;
const RECORDS_PER_KEY: u64 = 100;
const FIRST_TIME: i64 = 1_700_000_000_000;

fn sealed() -> TopicConfig {
    page_cache().segment_bytes(64 * MIB)
}

fn payload(bytes: usize) -> Payload {
    Payload::incompressible(bytes)
}

fn filled(config: TopicConfig, payload: &Payload) -> Bench {
    Bench::filled(config, plain(Acks::Leader), payload, support::run_bytes())
}

fn scans(criterion: &mut Criterion) {
    let mut ratios = Vec::new();
    for (kind, config) in [("active", page_cache()), ("sealed", sealed())] {
        for bytes in [100, 1024] {
            let payload = payload(bytes);
            let name = format!("{kind}/{}", payload.name);
            let mut bench = Some(filled(config.clone(), &payload));
            let stored = payload.records_in(support::run_bytes());
            let mut group = criterion.benchmark_group("read/scan");
            group.throughput(Throughput::Bytes(stored * bytes as u64));
            group.bench_function(&name, |bencher| {
                bencher.iter_custom(|count| {
                    (0..count)
                        .map(|_| {
                            let opened = bench.take().unwrap().reopen();
                            let (found, _, time) = scan(&opened.store);
                            assert_eq!(found, stored);
                            bench = Some(opened);
                            time
                        })
                        .sum()
                });
            });
            group.finish();
            ratios.push((name, bench.take().unwrap()));
        }
    }
    for (name, bench) in ratios {
        let segments = bench.segments();
        let mut bench = Some(bench);
        let mut fresh = || {
            let opened = bench.take().unwrap().reopen();
            let (_, bytes, time) = scan(&opened.store);
            bench = Some(opened);
            rate(bytes, time)
        };
        // One run before the measurement, because the index files of a new store are not in the cache yet.
        if support::wants(&format!("read/scan/{name}")) {
            fresh();
        }
        let sides = vec![
            Side::new("ours", fresh),
            Side::new("a mapped scan with CRC-32C of the same files", || limits::mapped_scan(&segments)),
        ];
        support::print_ratios(&format!("read/scan/{name}"), "MB/s", 1e6, sides);
    }
}

/// Visits the value of each record, and returns how long that took.
fn visit(records: impl Iterator<Item = SharedRecord>, expected: u64) -> Duration {
    let start = Instant::now();
    let bytes: usize = records.map(|record| record.value().map_or(0, <[u8]>::len)).sum();
    assert_eq!(std::hint::black_box(bytes) as u64, expected * 100);
    start.elapsed()
}

fn newest_ten(partition: &Partition, reads: u64) -> Duration {
    let start = Instant::now();
    for _ in 0..reads {
        visit(partition.range(..).unwrap().rev().take(10).map(Result::unwrap), 10);
    }
    start.elapsed()
}

fn ranges(criterion: &mut Criterion) {
    const READS: u64 = 20_000;
    let payload = payload(100);
    // Both logs end with a full batch, so that the newest ten are in batches of the same size.
    let filled = |records: u64| {
        let bench = Bench::new(sealed());
        let partition = bench.topic.partition(0).unwrap();
        let mut values = payload.values();
        for _ in 0..records / RECORDS_PER_BATCH {
            let batch = values.by_ref().take(RECORDS_PER_BATCH as usize);
            partition
                .append(batch.map(|value| Record::to(&bench.topic).value(value)), None, Acks::Leader)
                .unwrap();
        }
        bench
    };
    let tenth = payload.records_in(support::run_bytes()) / 10 / RECORDS_PER_BATCH * RECORDS_PER_BATCH;
    let stored = 10 * tenth;
    let small_bench = filled(tenth);
    let large_bench = filled(stored);
    let small = small_bench.topic.partition(0).unwrap();
    let large = large_bench.topic.partition(0).unwrap();
    let forwards = || visit(large.range(..).unwrap().map(Result::unwrap), stored);
    let backwards = || visit(large.range(..).unwrap().rev().map(Result::unwrap), stored);
    let scanned = || visit(large.scan(0).flat_map(|records| records.unwrap().into_shared()), stored);
    // The first read verifies the batches, which would count against the side that runs first.
    scanned();

    let mut group = criterion.benchmark_group("read/range");
    group.throughput(Throughput::Elements(10));
    group.bench_function("newest-ten/small", |b| b.iter_custom(|count| newest_ten(&small, count)));
    group.bench_function("newest-ten/large", |b| b.iter_custom(|count| newest_ten(&large, count)));
    group.throughput(Throughput::Elements(stored));
    group.bench_function("forwards", |b| b.iter_custom(|count| (0..count).map(|_| forwards()).sum()));
    group.bench_function("backwards", |b| b.iter_custom(|count| (0..count).map(|_| backwards()).sum()));
    group.finish();

    let beside_scan = |ours| vec![ours, Side::new("scan with into_shared", || rate(stored, scanned()))];
    let ours = Side::new("ours", || rate(stored, forwards()));
    support::print_ratios("read/range/forwards", "M/s", 1e6, beside_scan(ours));
    let ours = Side::new("ours", || rate(stored, backwards()));
    support::print_ratios("read/range/backwards", "M/s", 1e6, beside_scan(ours));
    let sides = vec![
        Side::new("ours", || rate(READS, newest_ten(&large, READS))),
        Side::new("the same in a log of a tenth of the size", || rate(READS, newest_ten(&small, READS))),
    ];
    support::print_ratios("read/range/newest-ten", "k/s", 1e3, sides);
}

fn get_random(partition: &Partition, reads: u64) -> Duration {
    let end = partition.try_high_watermark().unwrap() as u64;
    let mut random = Random::new(2);
    let start = Instant::now();
    for _ in 0..reads {
        let offset = random.below(end) as i64;
        let record = partition.get(offset).unwrap().unwrap();
        assert_eq!(std::hint::black_box(record.record().value()).map(<[u8]>::len), Some(100));
    }
    start.elapsed()
}

fn find_times(partition: &Partition, reads: u64) -> Duration {
    let end = partition.try_high_watermark().unwrap() as u64;
    let mut random = Random::new(2);
    let start = Instant::now();
    for _ in 0..reads {
        let time = FIRST_TIME + random.below(end) as i64;
        let (offset, found) = partition.offset_for_time(time).unwrap().unwrap();
        assert_eq!((FIRST_TIME + offset, found), (time, time));
    }
    start.elapsed()
}

/// Records with timestamps that increase by one millisecond each.
fn filled_by_time(config: TopicConfig) -> Bench {
    let bench = Bench::new(config);
    let payload = payload(100);
    let producer = bench.producer(plain(Acks::Leader));
    for (i, value) in payload.values().take(payload.records_in(support::run_bytes()) as usize).enumerate() {
        producer.send(Record::to(&bench.topic).value(value).timestamp_ms(FIRST_TIME + i as i64)).unwrap();
    }
    producer.close().unwrap();
    bench.reopen()
}

fn random_reads(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("read/random");
    group.throughput(Throughput::Elements(1));
    let reads = if support::is_quick() { 50_000 } else { 200_000 };
    for (kind, config) in [("active", page_cache()), ("sealed", sealed())] {
        let bench = filled_by_time(config);
        let partition = bench.topic.partition(0).unwrap();
        group.bench_function(format!("get/{kind}"), |b| b.iter_custom(|count| get_random(&partition, count)));
        group.bench_function(format!("by-time/{kind}"), |b| {
            b.iter_custom(|count| find_times(&partition, count))
        });
        // The last segment can be short.
        let mut maps: Vec<_> = bench.segments().iter().map(|path| limits::map(path)).collect();
        maps.truncate((maps.len() - 1).max(1));
        let sides = |ours| {
            vec![
                ours,
                Side::new("a checked mapped read of 100 bytes", || limits::mapped_random(&maps, 100, reads)),
                Side::new("a checked mapped read of a batch", || {
                    limits::mapped_random(&maps, BATCH_BYTES, reads)
                }),
            ]
        };
        let ours = Side::new("ours", || rate(reads, get_random(&partition, reads)));
        support::print_ratios(&format!("read/random/get/{kind}"), "reads/s", 1.0, sides(ours));
        let ours = Side::new("ours", || rate(reads / 10, find_times(&partition, reads / 10)));
        support::print_ratios(&format!("read/random/by-time/{kind}"), "reads/s", 1.0, sides(ours));
    }
    group.finish();
}

/// The cost of `StoreOptions::memory_maps(false)`, in stores whose batches were read before.
fn without_maps() {
    const READS: u64 = 50_000;
    let filled = |on| filled(sealed(), &payload(100)).reopen_with(Store::options().memory_maps(on));
    let stores = LazyCell::new(|| [false, true].map(filled));
    let compare = |name: &str, speed: &dyn Fn(&Bench) -> f64| {
        let sides =
            vec![Side::new("ours", || speed(&stores[0])), Side::new("with maps", || speed(&stores[1]))];
        support::print_ratios(&format!("read/without-maps/{name}"), "k/s", 1e3, sides);
    };
    compare("scan", &|bench| {
        let (records, _, time) = scan(&bench.store);
        rate(records, time)
    });
    compare("get", &|bench| rate(READS, get_random(&bench.topic.partition(0).unwrap(), READS)));
}

/// The keys `0..keys` take turns, so the records of each are spread over the whole log.
fn filled_by_key(keys: u64) -> Bench {
    let bench = Bench::new(page_cache().index_keys(true));
    let producer = bench.producer(plain(Acks::Leader));
    for (number, value) in (0..keys * RECORDS_PER_KEY).zip(payload(100).values()) {
        producer.send(Record::to(&bench.topic).key(&(number % keys).to_be_bytes()).value(value)).unwrap();
    }
    producer.close().unwrap();
    let bench = bench.reopen();
    // The first search completes the index.
    bench.topic.last_of(&0_u64.to_be_bytes()).unwrap().unwrap();
    bench
}

fn keys(criterion: &mut Criterion) {
    let keys = support::size(20, 5_000);
    let bench = LazyCell::new(|| filled_by_key(keys));
    let mut group = criterion.benchmark_group("read/key");
    let mut measure = |name: &str, records: u64, search: &dyn Fn(&Partition, u64)| {
        let mut random = Random::new(2);
        group.throughput(Throughput::Elements(records));
        group.bench_function(name, |bencher| {
            let partition = bench.topic.partition(0).unwrap();
            bencher.iter(|| search(&partition, random.below(keys)));
        });
    };
    measure("last", 1, &|partition, key| {
        let found = partition.last_of(&key.to_be_bytes()).unwrap().unwrap();
        assert_eq!(found.record().offset() as u64, keys * (RECORDS_PER_KEY - 1) + key);
    });
    measure("missing", 1, &|partition, key| {
        assert!(partition.last_of(&(keys + key).to_be_bytes()).unwrap().is_none());
    });
    measure("all", RECORDS_PER_KEY, &|partition, key| {
        visit(partition.of_key(&key.to_be_bytes(), ..).unwrap().map(Result::unwrap), RECORDS_PER_KEY);
    });
    group.finish();
}

/// For each record, the time in nanoseconds from before `send` until `poll` has returned it in another
/// thread.
fn tail(wait: Duration, count: u64) -> Vec<u64> {
    let bench = Bench::new(page_cache());
    let producer = bench.producer(plain(Acks::Leader));
    let mut consumer = bench.store.consumer().unwrap();
    consumer.assign_all([support::TOPIC]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let start = Instant::now();
    let seen = AtomicU64::new(0);
    let failed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (seen, failed) = (&seen, &failed);
        let reader = scope.spawn(move || {
            let mut delays = Vec::with_capacity(count as usize);
            while (delays.len() as u64) < count {
                let Ok(records) = consumer.poll(wait) else { break };
                let now = start.elapsed().as_nanos() as u64;
                for record in &records {
                    let sent = record.value().and_then(|value| value.try_into().ok()).map(u64::from_le_bytes);
                    delays.push(now - sent.unwrap_or(now));
                    seen.fetch_add(1, Ordering::Release);
                }
            }
            failed.store((delays.len() as u64) < count, Ordering::Release);
            delays
        });
        for i in 0..count {
            let sent = (start.elapsed().as_nanos() as u64).to_le_bytes();
            producer.send(Record::to(&bench.topic).value(&sent)).unwrap().wait().unwrap();
            // The next record is sent only after this one was read, so that records do not queue up.
            while seen.load(Ordering::Acquire) <= i && !failed.load(Ordering::Acquire) {
                if wait.is_zero() { std::hint::spin_loop() } else { std::thread::yield_now() }
            }
            let_sleep(wait);
        }
        let delays = reader.join().unwrap();
        assert_eq!(delays.len() as u64, count);
        delays
    })
}

/// Waits until the reader sleeps. Otherwise it could find the next record without being woken.
fn let_sleep(wait: Duration) {
    let start = Instant::now();
    while !wait.is_zero() && start.elapsed() < Duration::from_micros(100) {
        std::thread::yield_now();
    }
}

/// One second divided by the median: the number of records per second.
fn pace(delays: Vec<u64>) -> f64 {
    1e9 / support::median(delays.into_iter().map(|delay| delay as f64).collect()).median
}

fn tails(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("read/tail");
    group.throughput(Throughput::Elements(1));
    for (kind, wait) in [("spinning", Duration::ZERO), ("blocked", Duration::from_secs(5))] {
        group.bench_function(kind, |bencher| {
            bencher.iter_custom(|count| Duration::from_nanos(tail(wait, count).iter().sum()));
        });
        let name = format!("read/tail/{kind}");
        if support::wants(&name) {
            let mut delays = tail(wait, 20_000);
            delays.sort_unstable();
            let at = |part: f64| delays[(delays.len() as f64 * part) as usize] as f64 / 1e3;
            println!(
                "delay {name}: p50 {:.2} us, p99 {:.2} us, p99.9 {:.1} us",
                at(0.5),
                at(0.99),
                at(0.999)
            );
        }
        let pause = || let_sleep(wait);
        let sides = vec![
            Side::new("ours", || pace(tail(wait, 4_000))),
            Side::new("a number handed from thread to thread", || {
                pace(limits::hand_over(!wait.is_zero(), 4_000, pause))
            }),
        ];
        support::print_ratios(&name, "k/s", 1e3, sides);
    }
    group.finish();
}

fn main() {
    let mut criterion = support::criterion();
    scans(&mut criterion);
    ranges(&mut criterion);
    random_reads(&mut criterion);
    without_maps();
    keys(&mut criterion);
    tails(&mut criterion);
    support::finish(criterion);
}
