//! Runs random programs on a table that fills its store, beside a log and a queue with a worker pool. Some tables get
//! more partitions, and some have `min.compaction.lag.ms`.
//!
//! The reference is a copy of the store on which `compact_now` has run. A write may be refused only if that copy
//! refuses a write that is larger by a fiftieth of the limit. A row in place of a deleted one is never refused.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Producer, ProducerConfig, Record, Result, Store, TopicConfig};

use super::work_off_jobs;
use crate::common::{Random, cases, in_parallel, manual, plain_or, seed, telling};

const ROW_BYTES_MIN: u64 = 10;
const THREADS: u64 = 4;
const JOB_BYTES: usize = 1_000;
const RESULT_BYTES: usize = 20;

/// The most bytes that a batch adds to the value of its only row.
const BATCH_BYTES: u64 = 100;

/// More than a transaction with two rows adds to their values.
const TRANSACTION_BYTES: u64 = 1_000;

struct Program {
    random: Random,
    limit: u64,
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    lag: Duration,
    /// Producers with batches that are not appended yet.
    lingering: Vec<Producer>,
    /// The rows with these keys were written before the table got more partitions.
    keys_before_growth: u64,
    /// The size of each row, by its key.
    rows: BTreeMap<u64, u64>,
    next_key: u64,
    refusals: u64,
}

fn open(disk: &SimDisk, clock: &ManualClock, limit: u64) -> Store {
    manual(clock).max_store_bytes(limit).disk(disk).open("/s").unwrap()
}

/// Calls `send` with a row of this size, or a tombstone.
fn with_row<T>(key: u64, bytes: Option<u64>, send: impl FnOnce(Record<'_>) -> Result<T>) -> Result<()> {
    let (key, value) = (key.to_string(), bytes.map(|bytes| vec![7; bytes as usize]));
    send(Record::to("table").key(&key).optional_value(value.as_deref())).map(drop)
}

fn send(store: &Store, key: u64, bytes: Option<u64>) -> Result<()> {
    with_row(key, bytes, |row| store.producer()?.send(row)?.wait())
}

fn write(store: &Store, key: u64, bytes: Option<u64>) -> Result<()> {
    let table = store.topic("table")?;
    // A sender that chooses the partition would end the compaction across partitions.
    if table.partitions() > 1 {
        return send(store, key, bytes);
    }
    with_row(key, bytes, |row| table.partition(0)?.append([row], None, Acks::All))
}

fn lingering_producer(store: &Store) -> Producer {
    store.producer_with(ProducerConfig::default().linger(Duration::from_secs(1))).unwrap()
}

impl Program {
    fn new(seed: u64, lag: Duration, log_records: u64) -> Program {
        let mut random = Random(seed);
        let limit = 400_000 + random.below(cases(200_000, 1_600_000));
        let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(1_800_000_000_000));
        let store = open(&disk, &clock, limit);
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
        store.create_topic("table", config.min_compaction_lag(lag)).unwrap();
        store.create_topic("jobs", TopicConfig::queue_for("workers", limit / 5)).unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let log = store.topic("t").unwrap().partition(0).unwrap();
        for _ in 0..log_records {
            log.append([Record::to("t").value(&vec![7; limit as usize / 25])], None, Acks::All).unwrap();
        }
        // Many small rows make the mean size of a row say nothing about the large ones.
        let keys = Vec::from_iter((0..1_000 + random.below(5_000)).map(|key| key.to_string()));
        let table = store.topic("table").unwrap().partition(0).unwrap();
        for keys in keys.chunks(100) {
            let records =
                keys.iter().map(|key| Record::without_topic().key(key).value(&[7; ROW_BYTES_MIN as usize]));
            table.append(records, None, Acks::All).unwrap();
        }
        let next_key = keys.len() as u64;
        let rows = (0..next_key).map(|key| (key, ROW_BYTES_MIN)).collect();
        let lingering = Vec::new();
        Program {
            random,
            limit,
            disk,
            clock,
            store,
            lag,
            lingering,
            keys_before_growth: 0,
            rows,
            next_key,
            refusals: 0,
        }
    }

    fn add_partition(&mut self) {
        for _ in 0..8 {
            self.insert(self.limit / 25);
        }
        let partitions = self.store.topic("table").unwrap().partitions() + 1;
        self.store.update_topic("table", TopicConfig::default().partitions(partitions)).unwrap();
        self.keys_before_growth = self.next_key;
    }

    fn compact_all(&self) {
        self.clock.advance(self.lag * 2);
        self.store.compact_now("table").unwrap();
    }

    fn flush(&mut self) {
        for producer in self.lingering.drain(..) {
            producer.flush().unwrap();
        }
    }

    fn free_bytes(&self) -> u64 {
        self.limit.saturating_sub(self.store.used_bytes().unwrap())
    }

    fn size_of(&self, topic: &str) -> u64 {
        let topic = self.store.topic(topic).unwrap();
        let partitions = (0..topic.partitions().cast_signed()).map(|number| topic.partition(number).unwrap());
        partitions.map(|partition| partition.try_size_bytes().unwrap()).sum()
    }

    fn large_keys(&self) -> Vec<u64> {
        self.rows.iter().filter(|(_, bytes)| **bytes >= self.limit / 100).map(|(key, _)| *key).collect()
    }

    /// Each order of magnitude up to a tenth of the limit is about equally likely.
    fn row_bytes(&mut self) -> u64 {
        let bytes_max = (self.limit / 10) >> self.random.below(12);
        ROW_BYTES_MIN + self.random.below(bytes_max - ROW_BYTES_MIN.min(bytes_max))
    }

    /// Returns the key of one of the largest rows, or of any row.
    fn old_key(&mut self) -> Option<u64> {
        if self.random.one_in(2) {
            return self.rows.iter().max_by_key(|(_, bytes)| **bytes).map(|(key, _)| *key);
        }
        self.rows.range(self.random.below(self.next_key)..).next().map(|(key, _)| *key)
    }

    fn fits_after_compaction(&self, bytes: u64) -> bool {
        let copy = open(&self.disk.kill(), &self.clock, self.limit);
        copy.compact_now("table").unwrap();
        write(&copy, self.next_key, Some(bytes)).is_ok()
    }

    /// Returns false if the row is rightly refused.
    fn put(&mut self, key: u64, bytes: u64) -> bool {
        // Only a producer appends the batches of the others.
        let write = if self.lingering.is_empty() { write } else { send };
        let Err(refusal) = write(&self.store, key, Some(bytes)) else {
            self.rows.insert(key, bytes);
            return true;
        };
        assert!(refusal.is_full(), "{refusal}");
        self.flush();
        assert!(!self.fits_after_compaction(bytes + self.limit / 50), "{bytes} bytes: {refusal}");
        self.refusals += 1;
        false
    }

    fn insert(&mut self, bytes: u64) -> bool {
        self.next_key += 1;
        self.put(self.next_key - 1, bytes)
    }

    fn fill(&mut self) {
        let bytes = self.row_bytes().max(self.limit / 100);
        while self.insert(bytes) {}
    }

    fn delete(&mut self) {
        let Some(key) = self.old_key() else { return };
        write(&self.store, key, None).unwrap();
        self.rows.remove(&key);
    }

    /// Deletes the largest rows, or replaces them by small ones, and fills their space again.
    fn shrink_large_rows(&mut self) {
        let is_deletion = self.random.one_in(2);
        for key in self.large_keys().into_iter().take(1 + self.random.below(20) as usize) {
            if is_deletion {
                write(&self.store, key, None).unwrap();
                self.rows.remove(&key);
            } else {
                self.put(key, ROW_BYTES_MIN);
            }
        }
        self.fill();
    }

    /// Deletes large rows whose keys belong to an added partition now, and fills their space again.
    fn delete_moved_rows(&mut self) {
        self.fill();
        self.compact_all();
        let table = self.store.topic("table").unwrap();
        let mut keys = self.large_keys();
        keys.retain(|key| *key < self.keys_before_growth && table.partition_for_key(&key.to_string()) > 0);
        for key in keys.into_iter().take(2) {
            write(&self.store, key, None).unwrap();
            self.rows.remove(&key);
        }
        self.clock.advance(self.lag * 2);
        self.fill();
    }

    /// Fills the space of large rows whose tombstones still linger in other producers.
    fn delete_without_waiting(&mut self) {
        self.fill();
        for key in self.large_keys().into_iter().rev().take(3) {
            let producer = lingering_producer(&self.store);
            with_row(key, None, |tombstone| producer.send(tombstone)).unwrap();
            self.rows.remove(&key);
            self.lingering.push(producer);
        }
        self.fill();
        self.flush();
    }

    /// In a full store, puts a row in place of a deleted one while the lag or a transaction holds the compaction back.
    /// The row takes almost a fiftieth of the table and the log together.
    fn replace_while_held_back(&mut self) {
        self.fill();
        let bytes = (self.size_of("table") + self.size_of("t")) / 54;
        let needed_bytes = bytes + TRANSACTION_BYTES + ROW_BYTES_MIN;
        self.compact_all();
        while self.free_bytes() < needed_bytes {
            self.delete();
            self.compact_all();
        }
        assert!(self.insert(self.free_bytes() - needed_bytes + ROW_BYTES_MIN) && self.insert(bytes));
        self.compact_all();
        let old_key = self.next_key - 1;
        let rows = [(old_key, None), (self.next_key, Some(bytes))];
        if self.lag.is_zero() {
            let producer = self.store.producer().unwrap();
            let txn = producer.begin().unwrap();
            for (key, bytes) in rows {
                with_row(key, bytes, |row| txn.send(row)).expect("a row in a transaction");
            }
            txn.commit().unwrap();
        } else {
            for (key, bytes) in rows {
                write(&self.store, key, bytes).expect("a row within the lag");
            }
        }
        self.rows.remove(&old_key);
        self.rows.insert(self.next_key, bytes);
        self.next_key += 1;
    }

    /// Threads replace rows by others of the same size, and may let their batches linger. That must succeed if
    /// a compaction leaves space for one row of each thread.
    fn update_on_threads(&mut self) {
        let bytes_max = self.row_bytes().max(self.limit / 100);
        while !self.fits_after_compaction(THREADS * (bytes_max + BATCH_BYTES) + self.limit / 50) {
            self.delete();
            self.delete();
        }
        let waits = self.random.one_in(2);
        let mut rows = Vec::from_iter(self.rows.iter().filter(|(_, bytes)| **bytes <= bytes_max));
        rows.sort_by_key(|(_, bytes)| std::cmp::Reverse(**bytes));
        rows.truncate(20);
        let store = &self.store;
        std::thread::scope(|scope| {
            for thread in 0..THREADS as usize {
                let own_rows = rows.iter().cycle().skip(thread * 5).take(20);
                scope.spawn(move || {
                    let producer = lingering_producer(store);
                    for (key, bytes) in own_rows {
                        if waits {
                            write(store, **key, Some(**bytes)).unwrap();
                        } else {
                            with_row(**key, Some(**bytes), |row| producer.send(row)).unwrap();
                        }
                    }
                    producer.flush().unwrap();
                });
            }
        });
    }

    fn add_jobs(&mut self) {
        let jobs = self.store.topic("jobs").unwrap().partition(0).unwrap();
        for _ in 0..self.random.below(100) {
            if jobs.append([Record::without_topic().value(&[7; JOB_BYTES])], None, Acks::All).is_err() {
                break;
            }
        }
    }

    fn restart(&mut self) {
        if self.random.one_in(2) {
            self.store.clone().close().unwrap();
        } else {
            self.disk = self.disk.kill();
        }
        self.store = open(&self.disk, &self.clock, self.limit);
    }

    fn step(&mut self) {
        let bytes = self.row_bytes();
        match self.random.below(44) {
            0..2 => self.fill(),
            2..5 => self.shrink_large_rows(),
            5..12 => drop(self.insert(bytes)),
            12..22 => drop(self.old_key().map(|key| self.put(key, bytes))),
            22..32 => self.delete(),
            32..34 if self.lag.is_zero() => self.update_on_threads(),
            32..34 => self.clock.advance(self.lag / 3 * 2),
            34..36 => self.add_jobs(),
            36 => work_off_jobs(&self.store, &self.clock, RESULT_BYTES),
            37 => self.clock.advance(Duration::from_secs(self.random.below(200_000))),
            38 => self.delete_moved_rows(),
            39 => self.delete_without_waiting(),
            40 => self.replace_while_held_back(),
            41 if self.keys_before_growth > 0 => self.add_partition(),
            _ => self.restart(),
        }
        let used_bytes = self.store.used_bytes().unwrap();
        assert!(used_bytes <= self.limit + self.limit / 10, "{used_bytes} of {}", self.limit);
    }

    fn check_rows(&self) {
        let mut stored = BTreeMap::new();
        let table = self.store.topic("table").unwrap();
        // With several additions, the number of a partition does not say which record of a key is the newer one.
        if table.partitions() > 1 {
            self.compact_all();
        }
        let partitions = (0..table.partitions().cast_signed()).map(|number| table.partition(number).unwrap());
        for records in partitions.flat_map(|partition| partition.scan(0)) {
            for record in &records.unwrap() {
                let key: u64 = str::from_utf8(record.key().unwrap()).unwrap().parse().unwrap();
                match record.value() {
                    Some(value) => stored.insert(key, value.len() as u64),
                    None => stored.remove(&key),
                };
            }
        }
        assert!(stored == self.rows);
    }
}

#[test]
fn a_full_table_refuses_only_what_it_would_refuse_after_a_compaction() {
    let seed = seed();
    in_parallel(plain_or(2, cases(4, 100)), |case| {
        let run = || {
            let lag = Duration::from_secs(if case % 2 == 0 { 0 } else { 60 });
            let log_records = if case % 3 == 2 { 0 } else { 6 };
            let mut program =
                Program::new(seed.wrapping_mul(1_000).wrapping_add(case as u64), lag, log_records);
            if matches!(case % 4, 0 | 3) {
                program.add_partition();
            }
            program.delete_moved_rows();
            program.replace_while_held_back();
            program.delete_without_waiting();
            program.shrink_large_rows();
            for _ in 0..plain_or(20, 80) {
                program.step();
            }
            work_off_jobs(&program.store, &program.clock, RESULT_BYTES);
            program.check_rows();
            assert!(program.refusals > 0);
        };
        telling(|| format!("LOGSTEAD_SEED={seed}, case {case}"), run);
    });
}
