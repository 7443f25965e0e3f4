//! Threads send, commit, copy, delete and reopen while the store is closed at a random moment. Each run continues with
//! the files of the last one. The seed chooses the threads and the moment, but not how they interleave.
//!
//! No call of the disk fails. So a call may fail only with `Closed`, and only because of the close.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use logstead::testing::SimDisk;
use logstead::{
    CleanupPolicy, ConsumerConfig, ErrorKind, IsolationLevel, Producer, ProducerConfig, Record, Result,
    Store, StoreOptions, TopicConfig,
};

use super::{DIR, committed};
use crate::common::{Random, cases, crash_disk, fewer, options, seed, sorted, telling};

/// How many runs use one store.
const RUNS_PER_STORE: u64 = 4;

/// The close begins after at most this many operations of the disk.
const OPERATIONS_MAX: u64 = 500;

/// What the threads were told, in all runs of a store.
#[derive(Default)]
struct History {
    last_number: AtomicU64,
    /// The topic, the partition and the value of each acknowledged record.
    stored: Mutex<Vec<(&'static str, i32, String)>>,
    /// The values of the transactions whose commit has succeeded. No others may be visible.
    transactions: Mutex<BTreeSet<String>>,
    /// The highest start that a deletion has returned.
    deleted_to: AtomicU64,
}

struct Worker<'w> {
    store: &'w Store,
    producer: Producer,
    history: &'w History,
    random: Random,
}

type Step = fn(&mut Worker<'_>) -> Result<()>;

/// Each thread repeats one of these.
const STEPS: [Step; 9] = [
    |worker| worker.send(),
    |worker| worker.transact(),
    |worker| worker.transact(),
    |worker| worker.transact_with_a_new_producer(),
    |worker| worker.copy(),
    |worker| worker.claim_a_name(),
    |worker| worker.reopen(),
    |worker| worker.delete(),
    |worker| worker.compact(),
];

impl Worker<'_> {
    fn new_value(&self) -> String {
        self.history.last_number.fetch_add(1, Ordering::Relaxed).to_string()
    }

    fn store_one(&self, producer: &Producer, topic: &'static str, partition: i32) -> Result<()> {
        let value = self.new_value();
        producer.send(Record::to(topic).partition(partition).value(&value))?.wait()?;
        self.history.stored.lock().unwrap().push((topic, partition, value));
        Ok(())
    }

    fn send(&mut self) -> Result<()> {
        let partition = self.random.below(2) as i32;
        self.store_one(&self.producer, "input", partition)
    }

    /// Writes one value to both partitions of `pairs`.
    fn transact(&mut self) -> Result<()> {
        let value = self.new_value();
        let txn = self.producer.begin()?;
        for partition in 0..2 {
            let delivery = txn.send(Record::to("pairs").partition(partition).value(&value))?;
            if self.random.one_in(3) {
                delivery.wait()?;
            }
        }
        if self.random.one_in(5) {
            return txn.abort();
        }
        txn.commit()?;
        self.history.transactions.lock().unwrap().insert(value);
        Ok(())
    }

    fn transact_with_a_new_producer(&mut self) -> Result<()> {
        self.producer = self.store.producer()?;
        self.transact()
    }

    /// Copies records from `input` to `output` exactly once.
    fn copy(&mut self) -> Result<()> {
        let config =
            ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted).max_poll_records(3);
        let mut consumer = self.store.group("copy").from_beginning().consumer_with(config)?;
        consumer.subscribe(["input"])?;
        for _ in 0..4 {
            let records = consumer.poll(Duration::from_millis(1))?;
            let txn = self.producer.begin()?;
            for record in &records {
                txn.send(Record::to("output").partition(record.partition()).value(record.value().unwrap()))?;
            }
            txn.commit_offsets(&consumer)?;
            txn.commit()?;
        }
        Ok(())
    }

    fn claim_a_name(&mut self) -> Result<()> {
        let named = self.store.producer_with(ProducerConfig::default().producer_name("named"))?;
        self.store_one(&named, "input", 0)?;
        if self.random.one_in(3) {
            self.store.forget_producer("named")?;
        }
        Ok(())
    }

    fn reopen(&mut self) -> Result<()> {
        self.store_one(&self.producer, "reopened", 0)?;
        self.store.recover("reopened", 0).map(drop)
    }

    fn delete(&mut self) -> Result<()> {
        let receipt = self.producer.send(Record::to("deleted").partition(0).value("v"))?.wait()?;
        let start = self.store.delete_records("deleted", 0, receipt.offset + self.random.below(2) as i64)?;
        self.history.deleted_to.fetch_max(start as u64, Ordering::Relaxed);
        Ok(())
    }

    fn compact(&mut self) -> Result<()> {
        self.producer.send(Record::to("table").key("k").value("v"))?.wait()?;
        self.store.compact_now("table").map(drop)
    }
}

fn open(options: StoreOptions, disk: &SimDisk) -> Store {
    let store = options.disk(disk).open(DIR).unwrap();
    for topic in ["input", "output", "pairs", "reopened", "deleted"] {
        store.open_topic(topic, TopicConfig::keep_all().partitions(2).segment_bytes(4_000)).unwrap();
    }
    store.open_topic("table", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    store
}

/// Lets some threads work, and closes the store beside them.
fn run(disk: &SimDisk, history: &History, random: &mut Random) {
    let options = if random.one_in(2) { options().eager_journal(16 * 1024, true) } else { options() };
    let store = open(options, disk);
    let shared = store.producer().unwrap();
    let is_closing = AtomicBool::new(false);
    let close_at = disk.op_count() + random.below(OPERATIONS_MAX);
    let (closed, operations) = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (number, step) in STEPS.into_iter().enumerate() {
            if number >= 2 && random.one_in(3) {
                continue;
            }
            let producer = if random.one_in(2) { shared.clone() } else { store.producer().unwrap() };
            let mut worker = Worker { store: &store, producer, history, random: Random(random.next()) };
            let is_closing = &is_closing;
            threads.push(scope.spawn(move || {
                let error = std::iter::repeat_with(|| step(&mut worker)).find_map(Result::err).unwrap();
                let is_expected =
                    is_closing.load(Ordering::SeqCst) && matches!(error.kind(), ErrorKind::Closed);
                assert!(is_expected, "step {number}: {error}");
            }));
        }
        while disk.op_count() < close_at && !threads.iter().any(|thread| thread.is_finished()) {
            std::thread::yield_now();
        }
        is_closing.store(true, Ordering::SeqCst);
        (store.clone().close(), disk.op_count())
    });
    closed.unwrap();
    assert_eq!(disk.op_count(), operations, "a file was changed after the close");
}

/// Compares a store with what its threads were told.
fn check(store: &Store, history: &History) {
    assert_eq!(store.transactions().unwrap(), []);
    let transactions = Vec::from_iter(history.transactions.lock().unwrap().iter().cloned());
    let offsets = store.group("copy").committed().unwrap();
    for partition in 0..2 {
        assert_eq!(sorted(committed(store, "pairs", partition)), transactions);
        let offset = offsets.iter().find(|(name, _)| name.partition == partition);
        let copied = offset.map_or(0, |(_, committed)| committed.offset as usize);
        assert_eq!(committed(store, "output", partition), committed(store, "input", partition)[..copied]);
        for topic in ["input", "reopened"] {
            let values = committed(store, topic, partition);
            let distinct = BTreeSet::from_iter(&values);
            assert_eq!(distinct.len(), values.len(), "{topic}-{partition} has a record twice");
            let stored = history.stored.lock().unwrap();
            let here = stored.iter().filter(|stored| (stored.0, stored.1) == (topic, partition));
            here.for_each(|(.., value)| {
                assert!(distinct.contains(value), "{topic}-{partition} lacks {value}")
            });
        }
    }
    let start = store.topic("deleted").unwrap().partition(0).unwrap().try_log_start_offset().unwrap();
    assert!(start as u64 >= history.deleted_to.load(Ordering::Relaxed));
}

#[test]
fn a_close_at_any_moment_keeps_what_was_acknowledged_and_leaves_nothing_to_recover() {
    let mut random = Random(seed());
    for number in 0..fewer(cases(8, 100)) {
        let mut disk = crash_disk(random.next());
        let history = History::default();
        let runs = || {
            for _ in 0..RUNS_PER_STORE {
                run(&disk, &history, &mut random);
                let report = options().disk(&disk).verify(DIR).unwrap();
                assert!(report.is_sound(), "{report}");
                let copy = open(options(), &disk.kill());
                assert!(copy.recovery_report().clean);
                check(&copy, &history);
                if random.one_in(3) {
                    disk = disk.crash(random.next());
                    check(&open(options(), &disk.kill()), &history);
                }
            }
        };
        telling(|| format!("store {number}"), runs);
    }
}
