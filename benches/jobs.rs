//! A worker pool works off a backlog of records of 100 bytes, from its start until it has caught up.
//!
//! - `by-partition`, `by-key`: the handler does nothing, and the records are in the order of their partition or key.
//! - `exactly-once`: a transactional pool copies the records, with 1 and with 100 in a transaction.
//! - `crash-notes`: the ratio of a pool that counts crashes to one that does not.
//! - `service`: the ratio of `PoolConfig::service` to the default settings. The goal is 0.85.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use criterion::Throughput;
use logstead::pool::{OrderBy, PoolConfig, WorkerPool};
use logstead::{Acks, Consumer, Group, Record, TopicConfig};
use support::{Bench, Payload, Side, TOPIC, appended, iterate, plain, rate, size};

const PATIENCE: Duration = Duration::from_secs(600);
const KEYS: u64 = 1_000;
const ORDERS: [(&str, OrderBy); 2] = [("by-partition", OrderBy::Partition), ("by-key", OrderBy::Key)];

struct Backlog {
    bench: Bench,
    records: u64,
}

impl Backlog {
    fn new(records: u64) -> Backlog {
        let bench = Bench::new(TopicConfig::default());
        let producer = bench.producer(plain(Acks::All));
        for (number, value) in (0..records).zip(Payload::incompressible(100).values()) {
            producer.send(Record::to(&bench.topic).key(&(number % KEYS).to_be_bytes()).value(value)).unwrap();
        }
        producer.close().unwrap();
        Backlog { bench, records }
    }

    /// Returns the time in which the pool of a new group handles all records.
    fn work_off(
        &self,
        start_pool: impl FnOnce(&Group, Consumer) -> logstead::Result<WorkerPool>,
    ) -> Duration {
        let group = self.bench.store.group("g").from_beginning();
        let mut consumer = group.consumer().unwrap();
        consumer.subscribe([TOPIC]).unwrap();
        let start = Instant::now();
        let pool = start_pool(&group, consumer).unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        let time = start.elapsed();
        assert_eq!(pool.progress().handled, self.records);
        pool.stop().unwrap();
        group.delete().unwrap();
        time
    }

    fn handle(&self, config: PoolConfig) -> Duration {
        self.work_off(|group, consumer| group.run_with(consumer, config, |_| Ok(())))
    }

    fn copy(&self, per_transaction: usize) -> Duration {
        let copies = self.bench.store.open_topic("copies", TopicConfig::keep_all()).unwrap();
        let before = appended(&copies);
        let config = PoolConfig::default().batch_records(per_transaction);
        let time = self.work_off(|group, consumer| {
            group.run_transactional_with(consumer, config, |record, txn| {
                txn.send(Record::to("copies").value(record.value().unwrap_or_default()))?;
                Ok(())
            })
        });
        // Markers have offsets too.
        assert!(appended(&copies) - before > self.records);
        time
    }
}

fn main() {
    let records = size(500, if support::is_quick() { 100_000 } else { 2_000_000 });
    let backlog = LazyCell::new(|| Backlog::new(records));
    let mut criterion = support::criterion();
    let mut group = support::long_group(&mut criterion, "pool", Duration::from_secs(3));
    group.throughput(Throughput::Elements(records));
    for (name, order) in ORDERS {
        group.bench_function(name, |bencher| {
            let backlog = LazyCell::force(&backlog);
            iterate(bencher, || backlog.handle(PoolConfig::default().order_by(order)));
        });
    }
    for per_transaction in [1, 100] {
        let records = size(3, 150) * per_transaction as u64;
        let backlog = LazyCell::new(|| Backlog::new(records));
        group.throughput(Throughput::Elements(records));
        group.bench_function(format!("exactly-once/{per_transaction}"), |bencher| {
            let backlog = LazyCell::force(&backlog);
            iterate(bencher, || backlog.copy(per_transaction));
        });
    }
    group.finish();

    let compare = |name: &str, config: PoolConfig, base_name: &str, base: PoolConfig| {
        let sides = vec![
            Side::new("ours", || rate(records, backlog.handle(config.clone()))),
            Side::new(base_name, || rate(records, backlog.handle(base.clone()))),
        ];
        support::print_ratios(&format!("pool/{name}"), "records/s", 1.0, sides);
    };
    let crash_limit = |limit| PoolConfig::default().crash_limit(limit);
    compare("crash-notes", crash_limit(3), "the same without them", crash_limit(0));
    for (name, order) in ORDERS {
        let [service, default] =
            [PoolConfig::service(), PoolConfig::default()].map(|config| config.order_by(order));
        compare(&format!("service/{name}"), service, "the default settings", default);
    }
    support::finish(criterion);
}
