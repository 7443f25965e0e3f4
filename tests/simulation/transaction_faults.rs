//! Transactions keep their outcome through any sequence of failed syncs and writes, recoveries of partitions, kills,
//! power cuts and orderly restarts.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, IsolationLevel, Producer, Record, Result, Store, TopicConfig};

use crate::common::{self, Random, crash_disk, in_parallel, manual, seed, soak, telling};

const TOPICS: [&str; 2] = ["a", "b"];
const ALL_TOPICS: [&str; 4] = ["a", "b", "__transaction_state", "__consumer_offsets"];

/// What the program knows about a transaction. Transaction `n` writes records with the value `n`, and commits the
/// offset `n` for the group.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Committed,
    Aborted,
    InDoubt,
}

struct Run {
    random: Random,
    clock: ManualClock,
    disk: SimDisk,
    outcomes: Vec<Outcome>,
}

impl Run {
    const STEPS: u64 = 16;
    const STARTS: u64 = 6;

    fn new(seed: u64) -> Run {
        let clock = ManualClock::new(1_700_000_000_000);
        let mut run = Run { random: Random(seed), clock, disk: crash_disk(seed), outcomes: Vec::new() };
        let store = run.open(&run.disk);
        for topic in TOPICS {
            let durability = if run.random.one_in(3) { Durability::PageCache } else { Durability::Disk };
            let bytes = [200, 500, 9_000][run.random.below(3) as usize];
            store
                .create_topic(topic, TopicConfig::keep_all().durability(durability).segment_bytes(bytes))
                .unwrap();
        }
        store.create_topic("in", TopicConfig::keep_all()).unwrap();
        let producer = store.producer().unwrap();
        producer.send_all((0..=Run::STEPS * Run::STARTS).map(|_| Record::to("in").value(""))).unwrap();
        run.transact(&store, &producer, true);
        assert_eq!(run.outcomes, [Outcome::Committed]);
        store.close().unwrap();
        run
    }

    fn open(&self, disk: &SimDisk) -> Store {
        manual(&self.clock).disk(disk).open("/s").unwrap()
    }

    fn transact(&mut self, store: &Store, producer: &Producer, commits: bool) {
        let number = self.outcomes.len();
        let mut run = || -> Result<()> {
            let txn = producer.begin()?;
            for topic in TOPICS {
                let delivery = txn.send(Record::to(topic).value(&number.to_string()))?;
                if !commits || self.random.one_in(2) {
                    delivery.wait()?;
                }
                if number > 0 && self.random.one_in(10) {
                    self.recover_one(store);
                }
            }
            let mut consumer = store.group("g").consumer()?;
            consumer.assign([("in", 0)])?;
            txn.commit_offsets_of(&consumer.group_metadata()?, [("in", 0, number as i64)])?;
            if commits { txn.commit() } else { txn.abort() }
        };
        let outcome = match run() {
            Ok(()) if commits => Outcome::Committed,
            Err(error) if matches!(error.kind(), ErrorKind::TransactionInDoubt { .. }) => Outcome::InDoubt,
            _ => Outcome::Aborted,
        };
        self.outcomes.push(outcome);
    }

    fn recover_one(&mut self, store: &Store) {
        let _ = store.recover(ALL_TOPICS[self.random.below(4) as usize], 0);
    }

    fn maintain(&self, store: &Store) {
        self.clock.advance(Duration::from_secs(2));
        let _ = store.maintain();
    }

    fn step(&mut self, store: &Store, producer: &Producer) {
        match self.random.below(17) {
            0..4 => self.transact(store, producer, true),
            4..8 => self.transact(store, producer, false),
            8..10 => {
                let partition = store.topic(TOPICS[self.random.below(2) as usize]).unwrap().partition(0);
                let _ = partition.and_then(|p| p.append([Record::to("a").value("plain")], None, Acks::None));
            }
            10..12 => {
                let (op, kind) = match self.random.one_in(4) {
                    true => (FaultOp::Write, FaultKind::NoSpace),
                    false => (FaultOp::SyncData, FaultKind::Io),
                };
                self.disk.fail_nth(op, 1 + self.random.below(8), kind, self.random.one_in(4));
            }
            12 => self.recover_one(store),
            13 => self.maintain(store),
            14 => self.disk.fail_write_short(1 + self.random.below(6), FaultKind::NoSpace, 30),
            _ => {
                self.disk.clear_faults();
                let first = self.random.below(4) as usize;
                (first..first + 4).for_each(|i| drop(store.recover(ALL_TOPICS[i % 4], 0).unwrap()));
                self.maintain(store);
                self.outcomes = self.check(store);
            }
        }
    }

    /// Opens the store, uses it, and ends the program in one of several ways.
    fn start_and_end(&mut self) {
        self.disk.record_states(true);
        let store = self.open(&self.disk);
        let points = self.disk.crash_points();
        self.disk.record_states(false);
        if self.random.one_in(4) {
            // The power fails while the store is opened.
            let point = &points[self.random.below(points.len() as u64) as usize];
            self.disk = point.killed(self.random.next()).crash(self.random.next());
            return;
        }
        self.outcomes = self.check(&store);
        let producer = store.producer().unwrap();
        for _ in 0..self.random.below(Run::STEPS) {
            self.step(&store, &producer);
        }
        if self.random.one_in(3) {
            let _ = store.close();
        }
        self.disk.clear_faults();
        self.disk =
            if self.random.one_in(2) { self.disk.kill() } else { self.disk.crash(self.random.next()) };
    }

    /// Returns the outcomes that the store shows, after comparing them with those that are known.
    fn check(&self, store: &Store) -> Vec<Outcome> {
        assert_eq!(store.transactions().unwrap(), []);
        let [a, b] = TOPICS.map(|topic| {
            let partition = store.topic(topic).unwrap().partition(0).unwrap();
            assert_eq!(
                partition.last_stable_offset().unwrap(),
                partition.try_high_watermark().unwrap(),
                "{topic}"
            );
            let mut numbers = BTreeSet::<usize>::new();
            for records in partition.isolation_level(IsolationLevel::ReadCommitted).scan(0) {
                for record in &records.unwrap() {
                    numbers.extend(String::from_utf8_lossy(record.value().unwrap()).parse::<usize>());
                }
            }
            numbers
        });
        assert_eq!(a, b, "{:?}", self.outcomes);
        let offset = store.group("g").committed().unwrap()[0].1.offset;
        assert_eq!(a.last(), Some(&(offset as usize)), "the offset of the group; {:?}", self.outcomes);
        let shown = |(number, known): (usize, &Outcome)| {
            let shown = if a.contains(&number) { Outcome::Committed } else { Outcome::Aborted };
            assert!([shown, Outcome::InDoubt].contains(known), "{number} was {known:?}, and is {shown:?}");
            shown
        };
        self.outcomes.iter().enumerate().map(shown).collect()
    }
}

#[test]
fn no_sequence_of_faults_and_restarts_changes_the_outcome_of_a_transaction() {
    let first = seed();
    let runs = if soak() { 20_000 } else { crate::common::fewer(common::cases(12, 200)) };
    in_parallel(runs, |i| {
        let seed = first.wrapping_add(i as u64);
        let go = || {
            let mut run = Run::new(seed);
            (0..Run::STARTS).for_each(|_| run.start_and_end());
            run.check(&run.open(&run.disk));
        };
        telling(|| format!("seed {seed}"), go);
    });
}

#[test]
fn reading_offsets_does_not_wait_for_a_transaction_without_markers_after_another_one_has_ended() {
    let mut errors = 0;
    for nth in 1..20 {
        let Run { clock, disk, .. } = Run::new(1);
        let store = manual(&clock).disk(&disk).open("/s").unwrap();
        let (producer, group) = (store.producer().unwrap(), store.group("g"));
        let consumer = group.consumer().unwrap();
        let commit = |txn: logstead::Transaction, offset: i64| {
            txn.send(Record::to("a").value("v"))?;
            txn.commit_offsets_of(&consumer.group_metadata()?, [("in", 0, offset)])?;
            txn.commit()
        };
        commit(producer.begin().unwrap(), 0).unwrap();
        let [first, second] = [(); 2].map(|()| producer.begin().unwrap());
        disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        let _ = commit(first, 1);
        disk.clear_faults();
        commit(second, 2).unwrap();
        let ((sender, answer), asked) = (std::sync::mpsc::channel(), group.clone());
        std::thread::spawn(move || sender.send(asked.committed().is_err()));
        errors += usize::from(answer.recv_timeout(Duration::from_secs(120)).unwrap());
        clock.advance(Duration::from_secs(2));
        store.maintain().unwrap();
        assert_eq!(group.committed().unwrap()[0].1.offset, 2, "{nth}");
    }
    assert!(errors > 0, "no marker was missing");
}
