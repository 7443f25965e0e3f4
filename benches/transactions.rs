//! Transactions over ten partitions, each with one record of 100 random bytes per partition.
//!
//! - `ten-partitions`: one thread commits one transaction after another. The baseline sends the same records, flushes
//!   them, and then appends one more record to another partition and waits for it. This is the least that a
//!   transaction has to do: sync its partitions, then its decision.
//! - `threads`: 64 threads, each with a producer of its own, compared with one thread. They share the syncs.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use logstead::{Acks, Producer, Record, Topic, TopicConfig};
use support::{Bench, Payload, Side, appended, plain, rate};

const PARTITIONS: u32 = 10;
const THREADS: u64 = 64;

struct Ledger {
    bench: Bench,
    /// A topic for the record that the baseline appends.
    decisions: Topic,
    payload: Payload,
}

impl Ledger {
    fn new() -> Self {
        let bench = Bench::new(TopicConfig::default().partitions(PARTITIONS));
        let decisions = bench.store.create_topic("decisions", TopicConfig::default()).unwrap();
        Ledger { bench, decisions, payload: Payload::incompressible(100) }
    }

    fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let record = |(partition, value)| Record::to(&self.bench.topic).partition(partition).value(value);
        (0..PARTITIONS as i32).zip(self.payload.values()).map(record)
    }

    fn commit(&self, producer: &Producer, count: u64) {
        for _ in 0..count {
            let txn = producer.begin().unwrap();
            self.records().for_each(|record| drop(txn.send(record).unwrap()));
            txn.commit().unwrap();
        }
    }

    fn flush(&self, producer: &Producer, count: u64) -> Duration {
        let start = Instant::now();
        for _ in 0..count {
            self.records().for_each(|record| drop(producer.send(record).unwrap()));
            producer.flush().unwrap();
            producer.send(Record::to(&self.decisions).value("committed")).unwrap().wait().unwrap();
        }
        start.elapsed()
    }

    /// Returns the time in which each producer commits `each` transactions, on a thread of its own.
    fn commit_in_threads(&self, producers: &[Producer], each: u64) -> Duration {
        let before = appended(&self.bench.topic);
        let start = Instant::now();
        std::thread::scope(|scope| {
            for producer in producers {
                scope.spawn(|| self.commit(producer, each));
            }
        });
        let time = start.elapsed();
        // Markers have offsets too.
        let records = producers.len() as u64 * each * u64::from(PARTITIONS);
        assert!(appended(&self.bench.topic) - before > records);
        time
    }
}

fn main() {
    let ledger = Ledger::new();
    let many =
        Vec::from_iter((0..support::size(4, THREADS)).map(|_| ledger.bench.producer(plain(Acks::All))));
    let one = &many[..1];
    let mut criterion: Criterion = support::criterion();
    let mut group = criterion.benchmark_group("transactions");
    for (name, producers) in [("ten-partitions", one), ("threads", &many)] {
        group.throughput(Throughput::Elements(producers.len() as u64));
        group.bench_function(name, |bencher| {
            bencher.iter_custom(|each| ledger.commit_in_threads(producers, each));
        });
    }
    group.finish();

    let each = if support::is_quick() { 200 } else { 800 };
    let commit_rate = |producers: &[Producer], each: u64| {
        rate(producers.len() as u64 * each, ledger.commit_in_threads(producers, each))
    };
    let sides = vec![
        Side::new("ours", || commit_rate(one, each)),
        Side::new("a flush of the same records and one durable append", || {
            rate(each, ledger.flush(&one[0], each))
        }),
    ];
    support::print_ratios("transactions/ten-partitions", "transactions/s", 1.0, sides);
    let sides = vec![
        Side::new("64 threads", || commit_rate(&many, each / 10)),
        Side::new("one thread", || commit_rate(one, each)),
    ];
    support::print_ratios("transactions/threads", "transactions/s", 1.0, sides);
    support::finish(criterion);
}
