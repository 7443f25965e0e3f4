//! `Store::compact_now` on a log that is synced and in the page cache. Rates are in bytes of values before it.
//!
//! - `few-keys`: values of 1 KiB, of which a tenth stays. Most of the work is reading.
//! - `many-keys`: values of 100 bytes, of which half stay. Most of the work is in the map of keys.
//! - `rewrite`: the ratio of `few-keys` to reading the log, writing it to a new file and syncing that.
//! - `beside`: the 99.9th percentile of the time of an append to another topic, with and without a compaction. It takes
//!   half a minute, and runs only if the filter is `compact/beside`.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::time::{Duration, Instant};

use criterion::Throughput;
use logstead::admin::Maintenance;
use logstead::{Acks, CleanupPolicy, Record, Store};
use support::{Bench, MIB, Payload, Side, TOPIC, limits, page_cache, plain, rate};

/// The records of a log. Their keys take turns.
struct Backlog {
    payload: Payload,
    records: u64,
    keys: u64,
}

impl Backlog {
    fn new(value_bytes: usize, keys: u64, records_per_key: u64) -> Backlog {
        Backlog { payload: Payload::incompressible(value_bytes), records: keys * records_per_key, keys }
    }

    fn bytes(&self) -> u64 {
        self.records * self.payload.mean_bytes as u64
    }

    /// Writes the records to a new store, which compacts nothing by itself.
    fn write(&self) -> Bench {
        let config = page_cache().segment_bytes(128 * MIB).cleanup_policy(CleanupPolicy::COMPACT);
        let bench = Bench::with(Store::options().maintenance(Maintenance::Manual), config);
        let producer = bench.producer(plain(Acks::Leader));
        for (number, value) in (0..self.records).zip(self.payload.values()) {
            let key = format!("key-{:012}", number % self.keys);
            producer.send(Record::to(&bench.topic).key(&key).value(value)).unwrap();
        }
        producer.close().unwrap();
        bench.store.sync().unwrap();
        bench
    }

    /// Returns the time of the compaction, and checks that it has kept just the last record of each key.
    fn compact(&self, bench: &Bench) -> Duration {
        let start = Instant::now();
        bench.store.compact_now(TOPIC).unwrap();
        let time = start.elapsed();
        let kept = bench.topic.partition(0).unwrap().range(..).unwrap();
        let offsets = kept.map(|record| record.unwrap().record().offset() as u64);
        assert!(offsets.eq(self.records - self.keys..self.records));
        time
    }
}

/// Appends a record each millisecond until `is_over`, and returns the 99.9th percentile of their times in seconds.
fn slow_append(bench: &Bench, is_over: impl Fn() -> bool) -> f64 {
    let topic = bench.store.open_topic("other", page_cache()).unwrap();
    let partition = topic.partition(0).unwrap();
    let mut times = Vec::new();
    while times.is_empty() || !is_over() {
        let start = Instant::now();
        partition.append([Record::to(&topic).value(&[7; 1_024])], None, Acks::All).unwrap();
        times.push(start.elapsed());
        std::thread::sleep(Duration::from_millis(1));
    }
    times.sort();
    times[times.len() * 999 / 1_000].as_secs_f64()
}

fn beside() {
    const ROUNDS: usize = 3;
    const QUIET_TIME: Duration = Duration::from_secs(6);
    let backlog = Backlog::new(1_024, 100_000, if support::is_quick() { 3 } else { 10 });
    let round = |_| {
        let bench = backlog.write();
        let start = Instant::now();
        let without = slow_append(&bench, || start.elapsed() >= QUIET_TIME);
        std::thread::scope(|scope| {
            let compaction = scope.spawn(|| bench.store.compact_now(TOPIC).unwrap());
            slow_append(&bench, || compaction.is_finished()) / without
        })
    };
    let ratio = support::median((0..ROUNDS).map(round).collect()).median;
    println!("ratio compact/beside/p99.9: {ratio:.2} (budget 2)");
}

fn main() {
    let scale = if support::is_quick() { 1 } else { 4 };
    let few_keys = Backlog::new(1_024, support::size(50, 3_200 * scale), 10);
    let many_keys = Backlog::new(100, support::size(500, 50_000 * scale), 2);
    let mut criterion = support::criterion();
    let mut group = support::long_group(&mut criterion, "compact", Duration::from_secs(8));
    for (name, backlog) in [("few-keys", &few_keys), ("many-keys", &many_keys)] {
        group.throughput(Throughput::Bytes(backlog.bytes()));
        group.bench_function(name, |bencher| support::iterate(bencher, || backlog.compact(&backlog.write())));
    }
    group.finish();

    let sides = vec![
        Side::new("ours", || rate(few_keys.bytes(), few_keys.compact(&few_keys.write()))),
        Side::new("reading and rewriting the log", || {
            let bench = few_keys.write();
            rate(few_keys.bytes(), limits::rewrite(&bench.segments(), &bench.beside("rewritten")))
        }),
    ];
    support::print_ratios("compact/rewrite", "MB/s", 1e6, sides);
    if support::wants("compact/beside") && support::operands() == ["compact/beside"] {
        beside();
    }
    support::finish(criterion);
}
