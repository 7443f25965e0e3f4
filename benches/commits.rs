//! Durable commits of one thread that touch several partitions, with the default settings and records of 100 random
//! bytes. The baseline is the same store without the journal. The comparison with other stores has the same rows.
//!
//! - `flush-N`: sends 100 records with keys to N partitions, and flushes.
//! - `two-topics`: a transaction with one record in each of two topics.
//! - `copy-1`, `copy-100`: polls so many records, sends them to 1 or 16 partitions, and commits the offset, in a
//!   transaction.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::cell::{LazyCell, RefCell};
use std::time::{Duration, Instant};

use criterion::Throughput;
use logstead::{Acks, Consumer, ConsumerConfig, Producer, Record, Store, Topic, TopicConfig};
use support::{Payload, Side, appended, plain, rate};
use tempfile::TempDir;

#[derive(Clone, Copy)]
enum Work {
    Flush,
    TwoTopics,
    Copy(usize),
}

const ROWS: [(&str, Work, u32); 7] = [
    ("flush-1", Work::Flush, 1),
    ("flush-4", Work::Flush, 4),
    ("flush-16", Work::Flush, 16),
    ("flush-64", Work::Flush, 64),
    ("two-topics", Work::TwoTopics, 1),
    ("copy-1", Work::Copy(1), 1),
    ("copy-100", Work::Copy(100), 16),
];

struct Service {
    work: Work,
    producer: Producer,
    consumer: Consumer,
    input: Topic,
    output: Topic,
    payload: Payload,
    sent: u64,
    _dir: TempDir,
}

impl Service {
    fn new(work: Work, partitions: u32, journal: bool) -> Service {
        let _dir = support::temp_dir();
        let options = if journal { Store::options() } else { Store::options().journal(false) };
        let store = options.open(_dir.path()).unwrap();
        let input = store.create_topic("in", TopicConfig::keep_all()).unwrap();
        let output = store.create_topic("out", TopicConfig::keep_all().partitions(partitions)).unwrap();
        let polled = if let Work::Copy(records) = work { records } else { 1 };
        let config = ConsumerConfig::default().max_poll_records(polled);
        let mut consumer = store.group("g").from_beginning().consumer_with(config).unwrap();
        consumer.subscribe(["in"]).unwrap();
        let (producer, payload) =
            (store.producer_with(plain(Acks::All)).unwrap(), Payload::incompressible(100));
        let mut service = Service { work, producer, consumer, input, output, payload, sent: 0, _dir };
        service.flush(&service.input.clone(), support::size(200, 20_000));
        // With these commits the store makes its journal.
        service.commit(support::size(1, 500));
        service
    }

    fn flush(&mut self, topic: &Topic, count: u64) {
        for (number, value) in (self.sent..self.sent + count).zip(self.payload.values()) {
            self.producer.send(Record::to(topic).key(&number.to_be_bytes()).value(value)).unwrap();
        }
        self.sent += count;
        self.producer.flush().unwrap();
    }

    fn write_two_topics(&self) {
        let txn = self.producer.begin().unwrap();
        for (topic, value) in [&self.input, &self.output].into_iter().zip(self.payload.values()) {
            txn.send(Record::to(topic).value(value)).unwrap();
        }
        txn.commit().unwrap();
    }

    fn copy(&mut self) {
        let mut records = self.consumer.poll(Duration::ZERO).unwrap();
        while records.is_empty() {
            self.consumer.seek_to_beginning().unwrap();
            records = self.consumer.poll(Duration::from_secs(1)).unwrap();
        }
        let txn = self.producer.begin().unwrap();
        for record in &records {
            txn.send(Record::to(&self.output).key(record.key().unwrap()).value(record.value().unwrap()))
                .unwrap();
        }
        txn.commit_offsets(&self.consumer).unwrap();
        txn.commit().unwrap();
    }

    fn commit(&mut self, count: u64) -> Duration {
        let before = appended(&self.output);
        let start = Instant::now();
        for _ in 0..count {
            match self.work {
                Work::Flush => self.flush(&self.output.clone(), 100),
                Work::TwoTopics => self.write_two_topics(),
                Work::Copy(_) => self.copy(),
            }
        }
        let time = start.elapsed();
        assert!(appended(&self.output) - before >= count);
        time
    }
}

fn main() {
    let mut criterion = support::criterion();
    let count = if support::is_quick() { 200 } else { 1_000 };
    let mut group = criterion.benchmark_group("commits");
    group.throughput(Throughput::Elements(1));
    for (row, work, partitions) in ROWS {
        // A service is made only if the filter has chosen its row.
        let ours = LazyCell::new(|| RefCell::new(Service::new(work, partitions, true)));
        group.bench_function(row, |bencher| {
            let mut ours = ours.borrow_mut();
            bencher.iter_custom(|count| ours.commit(count));
        });
        let name = format!("commits/{row}");
        if support::wants(&name) {
            let mut without = Service::new(work, partitions, false);
            let sides = vec![
                Side::new("ours", || rate(count, ours.borrow_mut().commit(count))),
                Side::new("without the journal", || rate(count, without.commit(count))),
            ];
            support::print_ratios(&name, "commits/s", 1.0, sides);
        }
    }
    group.finish();
    support::finish(criterion);
}
