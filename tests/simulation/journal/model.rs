//! Flushes and transactions over several partitions keep their outcome through turnovers, compactions, topics that are
//! made again, failed syncs and writes, kills, power cuts and starts on a full disk. Readers, `verify` and checkpoints
//! agree with recovery.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    CleanupPolicy, Durability, Error, ErrorKind, Producer, Record, Result, Store, StoreOptions, TopicConfig,
};

use super::{DIR, has_journal, numbers};
use crate::common::{self, Random, crash_disk, in_parallel, manual, seed, soak, telling};

type Place = (&'static str, i32);

/// Transactions write to these partitions. `cached` is a `PageCache` topic.
const LASTING: [Place; 4] = [("wide", 0), ("wide", 1), ("wide", 2), ("cached", 0)];
/// All its records have the same key.
const COMPACTED: Place = ("compacted", 0);
/// It is deleted and made again.
const RENEWED: Place = ("renewed", 0);
const FLUSHED: [Place; 5] = [LASTING[0], LASTING[1], LASTING[2], COMPACTED, RENEWED];

/// Write number `n` sends a value that begins with `n` to each of its places.
#[derive(Clone, Debug)]
struct Write {
    places: Vec<Place>,
    is_atomic: bool,
    /// `None` if it is not known.
    is_stored: Option<bool>,
}

struct Run {
    random: Random,
    clock: ManualClock,
    disk: SimDisk,
    file_bytes: usize,
    replays: bool,
    /// A write of `logstead-committed` may have failed. Readers are behind then, until the machine restarts.
    may_lag: bool,
    writes: Vec<Write>,
    /// [`RENEWED`] has no write before the first number, and need not have one before the second.
    renewed_from: (usize, usize),
}

impl Run {
    fn new(seed: u64, replays: bool) -> Run {
        let (mut random, clock) = (Random(seed), ManualClock::new(1_700_000_000_000));
        let file_bytes = [7_000, 12_000, 40_000][random.below(3) as usize];
        let disk = crash_disk(seed);
        let mut run = Run {
            random,
            clock,
            disk,
            file_bytes,
            replays,
            may_lag: false,
            writes: Vec::new(),
            renewed_from: (0, 0),
        };
        let store = run.options(&run.disk).open(DIR).unwrap();
        let mut config =
            || TopicConfig::keep_all().segment_bytes([1_500, 6_000][run.random.below(2) as usize]);
        store.create_topic("wide", config().partitions(3)).unwrap();
        store.create_topic("cached", config().durability(Durability::PageCache)).unwrap();
        store.create_topic("compacted", config().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
        store.producer().unwrap().begin().unwrap().commit().unwrap();
        run
    }

    fn options(&self, disk: &SimDisk) -> StoreOptions {
        manual(&self.clock)
            .restart_interval_bytes(512)
            .eager_journal(self.file_bytes, self.replays)
            .disk(disk)
    }

    fn write(&mut self, producer: &Producer, is_atomic: bool) {
        let all = if is_atomic { &LASTING[..] } else { &FLUSHED[..] };
        let places: Vec<Place> = all.iter().copied().filter(|_| !self.random.one_in(3)).collect();
        let value = format!("{} {}", self.writes.len(), "x".repeat(self.random.below(300) as usize));
        let records =
            places.iter().map(|(topic, at)| Record::to(*topic).partition(*at).key("k").value(&value));
        let commits = !self.random.one_in(8);
        let transact = || -> Result<bool> {
            let txn = producer.begin()?;
            for record in records.clone() {
                let delivery = txn.send(record)?;
                if !commits {
                    delivery.wait()?;
                }
            }
            if commits { txn.commit().map(|()| true) } else { Ok(false) }
        };
        let is_stored = match is_atomic {
            true => match transact() {
                Err(error) if matches!(error.kind(), ErrorKind::TransactionInDoubt { .. }) => None,
                done => Some(done.unwrap_or(false)),
            },
            false => {
                let sent = records.filter(|record| producer.send(*record).is_ok()).count();
                (producer.flush().is_ok() && sent == places.len()).then_some(true)
            }
        };
        self.writes.push(Write { places, is_atomic, is_stored });
    }

    fn maintain(&mut self, store: &Store) {
        self.clock
            .advance(Duration::from_millis([20, 20, 6_000, 6_000, 70_000][self.random.below(5) as usize]));
        let _ = store.maintain();
        // Whatever has failed, nothing reads as damaged.
        for (topic, partition) in LASTING.into_iter().filter(|place| place.0 != "cached") {
            let error = numbers(store, topic, partition).err();
            assert!(!error.as_ref().is_some_and(Error::is_corrupt), "{error:?}");
        }
    }

    fn step(&mut self, store: &Store, producer: &Producer) {
        match self.random.below(32) {
            0..9 => self.write(producer, false),
            9..20 => self.write(producer, true),
            20..24 => self.maintain(store),
            24 | 25 => drop(store.compact_now(COMPACTED.0)),
            26 => {
                self.renewed_from.1 = self.writes.len();
                if store.delete_topic(RENEWED.0).is_ok() {
                    self.renewed_from.0 = self.writes.len();
                }
                let _ = store.open_topic(RENEWED.0, TopicConfig::keep_all());
            }
            27 | 28 => {
                let (op, kind) = match self.random.one_in(3) {
                    true => (FaultOp::Write, FaultKind::NoSpace),
                    false => (FaultOp::SyncData, FaultKind::Io),
                };
                self.may_lag |= op == FaultOp::Write;
                self.disk.fail_nth(op, 1 + self.random.below(6), kind, self.random.one_in(4));
            }
            _ => {
                self.disk.clear_faults();
                let _ = store.open_topic(RENEWED.0, TopicConfig::keep_all());
                for (topic, partition) in [&LASTING[..], &[COMPACTED, ("__transaction_state", 0)]].concat() {
                    store.recover(topic, partition).unwrap();
                }
                let _ = store.recover(RENEWED.0, 0);
                self.clock.advance(Duration::from_secs(2));
                store.maintain().unwrap();
                self.check(store);
            }
        }
    }

    /// Opens the store, uses it, and ends the program in the middle of a step.
    fn start_and_end(&mut self) {
        self.disk.record_states(true);
        let room = self.random.one_in(3).then(|| self.random.below(3) * self.random.below(2_000));
        self.disk.set_capacity(room.map(|room| common::used(&self.disk) + room));
        let store = self.options(&self.disk).open(DIR).unwrap();
        assert!(store.recovery_report().unreadable_files.is_empty(), "{}", store.recovery_report());
        if room.is_some() {
            self.maintain(&store);
            self.disk.set_capacity(None);
            self.may_lag = true;
            self.clock.advance(Duration::from_secs(60));
            store.maintain().unwrap();
        }
        if !self.random.one_in(4) {
            self.writes = self.check(&store);
            store.open_topic(RENEWED.0, TopicConfig::keep_all()).unwrap();
            let producer = store.producer().unwrap();
            self.disk.record_states(false);
            (0..self.random.below(24)).for_each(|_| self.step(&store, &producer));
            let (known, renewed_from) = (self.writes.len(), self.renewed_from.0);
            self.disk.record_states(true);
            match self.random.below(6) {
                0 => drop(store.clone().close()),
                1 | 2 => self.write(&producer, true),
                _ => self.step(&store, &producer),
            }
            self.writes[known..].iter_mut().for_each(|write| write.is_stored = None);
            self.renewed_from.0 = renewed_from;
        }
        let points = self.disk.crash_points();
        self.disk.record_states(false);
        let killed = points[self.random.below(points.len() as u64) as usize].killed(self.random.next());
        let is_power_cut = !self.random.one_in(3) | std::mem::take(&mut self.may_lag);
        self.disk = if is_power_cut { killed.crash(self.random.next()) } else { killed };
        self.check_without_writer(is_power_cut);
    }

    /// Checks what those see who do not replay the journal.
    fn check_without_writer(&self, is_power_cut: bool) {
        let (disk, recovered) = (self.disk.kill(), self.disk.kill());
        let report = self.options(&disk).verify(DIR).unwrap();
        assert!(report.is_sound(), "{report}");
        let reader = self.options(&disk).open_read_only(DIR).unwrap();
        let seen = self.check(&reader);
        reader.checkpoint("/copy").unwrap();
        self.check(&self.options(&disk).open("/copy").unwrap());
        let store = self.options(&recovered).open(DIR).unwrap();
        for (number, (seen, kept)) in seen.iter().zip(self.check(&store)).enumerate() {
            // After a kill, the system can still lose what was not committed.
            if seen.is_atomic || is_power_cut {
                assert_eq!(seen.is_stored, kept.is_stored, "write {number}, for a reader and after recovery");
            }
        }
        store.close().unwrap();
        assert!(!has_journal(&recovered));
    }

    /// Compares the store with what is known. Returns the writes with the outcomes that it shows.
    fn check(&self, store: &Store) -> Vec<Write> {
        let read = |place: Place| match numbers(store, place.0, place.1) {
            Err(error) if place == RENEWED && matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => {
                Vec::new()
            }
            numbers => numbers.unwrap(),
        };
        let all = LASTING.into_iter().chain([COMPACTED, RENEWED]);
        let found: BTreeMap<Place, Vec<usize>> = all.map(|place| (place, read(place))).collect();
        for (place, numbers) in &found {
            assert!(numbers.is_sorted_by(|one, next| one < next), "{place:?}: {numbers:?}");
            assert!(numbers.iter().all(|number| self.writes[*number].places.contains(place)), "{place:?}");
        }
        assert!(
            found[&RENEWED].iter().all(|number| *number >= self.renewed_from.0),
            "a deleted record is back"
        );
        let shown = |(number, write): (usize, &Write)| {
            let has = |place: &&Place| match **place {
                COMPACTED => found[&COMPACTED].last() >= Some(&number),
                RENEWED if number < self.renewed_from.1 => true,
                place => found[&place].contains(&number),
            };
            let count = write.places.iter().filter(has).count();
            let is_stored = match count {
                _ if write.places.is_empty() => write.is_stored,
                0 => Some(false),
                all if all == write.places.len() => Some(true),
                _ => None,
            };
            let is_right = is_stored == write.is_stored || write.is_stored.is_none();
            let is_split = write.is_atomic && is_stored.is_none() && count > 0;
            assert!(is_right && !is_split, "write {number} is in {count} places: {write:?}");
            // A later record of the compacted topic counts for an earlier one.
            Write { is_stored: is_stored.filter(|stored| write.is_atomic || *stored), ..write.clone() }
        };
        self.writes.iter().enumerate().map(shown).collect()
    }
}

fn run(seed: u64, replays: bool) {
    let mut run = Run::new(seed, replays);
    (0..4).for_each(|_| run.start_and_end());
}

#[test]
fn no_sequence_of_faults_and_crashes_loses_a_commit_or_splits_a_transaction() {
    let first = seed();
    in_parallel(if soak() { 20_000 } else { crate::common::fewer(common::cases(10, 300)) }, |number| {
        let seed = first.wrapping_add(number as u64);
        telling(|| format!("seed {seed}"), || run(seed, true));
    });
}

#[test]
fn the_model_fails_without_the_replay() {
    assert!((1..=20).any(|seed| std::panic::catch_unwind(|| run(seed, false)).is_err()));
}
