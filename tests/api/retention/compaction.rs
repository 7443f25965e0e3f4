//! Tests compaction against a simple model, with crashes, and with readers in other processes.
//!
//! The model is the full history, by offset. A compacted log may contain only records of the history.
//! Applying all its records in order must lead to the same state as applying the history.

use std::collections::{BTreeMap, HashSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Compression, Durability, ErrorKind, Partition, Record, Store, StoreOptions,
    TopicConfig,
};

use crate::common::{self, Random, in_parallel, manual, seed, soak, telling};

const DIR: &str = "/s/data";
const RETENTION_MS: u64 = 10_000;

fn config(durability: Durability) -> TopicConfig {
    TopicConfig::default()
        .durability(durability)
        .cleanup_policy(CleanupPolicy::COMPACT)
        .segment_bytes(700)
        .index_interval_bytes(150)
        .delete_retention(Duration::from_millis(RETENTION_MS))
}

/// One record of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Put {
    key: String,
    value: Option<String>,
}

/// A state: the value of each key that has one.
type Values = BTreeMap<String, String>;

fn apply<'p>(values: &mut Values, puts: impl IntoIterator<Item = &'p Put>) {
    for put in puts {
        match &put.value {
            Some(value) => drop(values.insert(put.key.clone(), value.clone())),
            None => drop(values.remove(&put.key)),
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// The records of a partition from `from` on, with their offsets.
fn read_from(partition: &Partition, from: i64) -> logstead::Result<Vec<(i64, Put)>> {
    let (mut found, mut at) = (Vec::new(), from);
    while at < partition.try_high_watermark().unwrap() {
        let records = partition.read(at, 500)?;
        for record in &records {
            let (key, value) = (text(record.key().unwrap()), record.value().map(text));
            found.push((record.offset(), Put { key, value }));
        }
        match records.next_offset() {
            Some(next) => at = next,
            None => break,
        }
    }
    Ok(found)
}

/// Checks the records that a partition has of a history, if `end` records of the history are stored.
fn check(found: &[(i64, Put)], history: &[Put], end: usize) {
    assert!(found.is_sorted_by(|a, b| a.0 < b.0), "offsets do not rise");
    for (offset, put) in found {
        assert_eq!(history.get(*offset as usize), Some(put), "offset {offset} was never written so");
    }
    let (mut is, mut should) = (Values::new(), Values::new());
    apply(&mut is, found.iter().map(|(_, put)| put));
    apply(&mut should, &history[..end]);
    assert_eq!(is, should, "what is there leads to another state");
    let there: HashSet<i64> = found.iter().map(|(offset, _)| *offset).collect();
    let mut last: BTreeMap<&str, usize> = BTreeMap::new();
    for (offset, put) in history[..end].iter().enumerate() {
        last.insert(&put.key, offset);
    }
    for offset in last.into_values().filter(|offset| history[*offset].value.is_some()) {
        assert!(there.contains(&(offset as i64)), "the last record of a key, at {offset}, is missing");
    }
}

/// A log that starts inside a segment has that segment rewritten, although the lag holds its records back.
#[test]
fn a_tombstone_outlasts_the_value_that_it_deletes() -> logstead::Result<()> {
    const LAG: Duration = Duration::from_millis(2 * RETENTION_MS);
    let clock = ManualClock::new(1_700_000_000_000);
    let store = manual(&clock).disk(&SimDisk::new(1)).open(DIR)?;
    let config =
        config(Durability::Disk).cleanup_policy(CleanupPolicy::COMPACT_DELETE).min_compaction_lag(LAG);
    let partition = store.create_topic("c", config)?.partition(0)?;
    let producer = store.producer()?;
    let value = |key| Record::to("c").key(key).value("v");
    // When this tombstone has expired, it starts a pass.
    producer.send_all([Record::to("c").key("old")])?;
    clock.advance(LAG);
    store.compact_now("c")?;
    clock.advance(LAG);
    producer.send_all([value("deleted")])?;
    store.delete_records("c", 0, 2)?;
    producer.send_all([value("ada"), Record::to("c").key("ada")])?;
    store.compact_now("c")?;
    assert_eq!(partition.last(10)?.len(), 2);

    clock.advance(LAG);
    store.compact_now("c")?;
    // A consumer that has just read the value still gets the tombstone.
    assert_eq!(read_from(&partition, 2)?.len(), 1);
    Ok(())
}

// ───────── random schedules

/// A consumer that reads the log from the beginning, a few records at a time.
struct Reader {
    position: i64,
    values: Values,
    since: u64,
}

struct World {
    random: Random,
    clock: ManualClock,
    now: u64,
    disk: SimDisk,
    store: Store,
    durability: Durability,
    history: Vec<Put>,
    /// The number of records that no crash can remove.
    durable: usize,
    reader: Reader,
    /// Whether the disk may currently fail operations.
    faulty: bool,
    compactions: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
        let mut random = Random(seed);
        let durability = if random.one_in(3) { Durability::PageCache } else { Durability::Disk };
        let store = options(&clock).disk(&disk).open(DIR).unwrap();
        let codec = if random.one_in(3) { Compression::Lz4 } else { Compression::None };
        store.create_topic("c", config(durability).compression(codec)).unwrap();
        let reader = Reader { position: 0, values: Values::new(), since: 0 };
        World {
            random,
            clock,
            now: 0,
            disk,
            store,
            durability,
            history: Vec::new(),
            durable: 0,
            reader,
            faulty: false,
            compactions: 0,
        }
    }

    fn partition(&self) -> logstead::Result<Partition> {
        self.store.topic("c")?.partition(0)
    }

    fn step(&mut self) {
        match self.random.below(100) {
            0..50 => self.put(),
            50..62 => self.compact(),
            62..70 => self.look(),
            70..82 => self.read_on(),
            82..88 => {
                let ms = if self.random.one_in(4) { RETENTION_MS } else { self.random.below(2_000) };
                self.clock.advance(Duration::from_millis(ms));
                self.now += ms;
                if let Err(error) = self.store.maintain() {
                    assert!(self.faulty, "{error}");
                }
            }
            88..91 => {
                let op = [FaultOp::Any, FaultOp::Write, FaultOp::SyncDir, FaultOp::Rename];
                let op = op[self.random.below(4) as usize];
                let kind = if self.random.one_in(2) { FaultKind::NoSpace } else { FaultKind::Io };
                self.disk.fail_nth(op, 1 + self.random.below(40), kind, self.random.one_in(4));
                self.faulty = true;
            }
            91..94 => {
                self.disk.clear_faults();
                let closed = self.store.clone().close();
                assert!(closed.is_ok() || self.faulty, "{closed:?}");
                let all = closed.is_ok();
                let disk = self.disk.kill();
                self.begin_life(disk, all);
            }
            94..97 => {
                let disk = self.disk.kill();
                self.begin_life(disk, true);
            }
            _ => {
                let disk = self.disk.crash(self.random.next());
                self.begin_life(disk, false);
            }
        }
    }

    fn put(&mut self) {
        let Ok(partition) = self.partition() else { return assert!(self.faulty) };
        let count = 1 + self.random.below(4);
        let mut puts = Vec::new();
        for i in 0..count {
            let key = format!("k{}", self.random.below(12));
            let value = format!("{}-{i}-{}", self.history.len(), "x".repeat(self.random.below(60) as usize));
            puts.push(Put { key, value: Some(value).filter(|_| !self.random.one_in(4)) });
        }
        let records = puts.iter().map(|put| {
            let record = Record::to("c").key(&put.key);
            match &put.value {
                Some(value) => record.value(value),
                None => record,
            }
        });
        let end = self.history.len() as i64;
        let acks = if self.random.one_in(2) { Acks::All } else { Acks::Leader };
        match partition.append(records, Some(end), acks) {
            Ok(receipt) => {
                assert_eq!(receipt.offsets.start, end);
                self.history.extend(puts);
                if acks == Acks::All && self.durability == Durability::Disk {
                    self.durable = self.history.len();
                }
            }
            Err(error) => {
                assert!(self.faulty, "{error:?}");
                if matches!(error.kind(), ErrorKind::OffsetMismatch { .. }) {
                    panic!("{error}");
                }
                // If the log failed, it is not known whether the records were appended. The next open
                // decides.
                if partition.try_log_end_offset().unwrap() > end {
                    self.history.extend(puts);
                }
            }
        }
    }

    fn compact(&mut self) {
        match self.store.compact_now("c") {
            Ok(reports) => {
                self.compactions += reports.len();
                // Closed segments are synced.
                if !reports.is_empty() && self.partition().is_ok() {
                    self.durable = self.durable.max(reports.last().map_or(0, |report| report.to as usize));
                }
            }
            Err(error) => assert!(self.faulty, "{error:?}"),
        }
        self.look();
    }

    fn look(&mut self) {
        let Ok(partition) = self.partition() else { return assert!(self.faulty) };
        let end = partition.try_high_watermark().unwrap();
        match read_from(&partition, 0) {
            Ok(found) => check(&found, &self.history, end as usize),
            Err(error) => assert!(self.faulty, "{error:?}"),
        }
    }

    /// The slow reader reads a few records. At the end of the log it must have the same state as the full
    /// history.
    fn read_on(&mut self) {
        let Ok(partition) = self.partition() else { return assert!(self.faulty) };
        let too_slow = self.now - self.reader.since >= RETENTION_MS;
        if too_slow || self.reader.position > partition.try_high_watermark().unwrap() {
            self.reader = Reader { position: 0, values: Values::new(), since: self.now };
        }
        let records = match partition.read(self.reader.position, 200) {
            Ok(records) => records,
            Err(error) => return assert!(self.faulty, "{error:?}"),
        };
        for record in &records {
            let put = Put { key: text(record.key().unwrap()), value: record.value().map(text) };
            assert_eq!(self.history.get(record.offset() as usize), Some(&put));
            apply(&mut self.reader.values, [&put]);
        }
        if let Some(next) = records.next_offset() {
            self.reader.position = next;
        }
        if self.reader.position == partition.try_high_watermark().unwrap() {
            let mut should = Values::new();
            apply(&mut should, &self.history[..self.reader.position as usize]);
            assert_eq!(self.reader.values, should, "a reader that was fast enough missed something");
            self.reader = Reader { position: 0, values: Values::new(), since: self.now };
        }
    }

    /// Simulates a new process after the old one died. With `all`, every written record must still exist.
    fn begin_life(&mut self, disk: SimDisk, all: bool) {
        let was_faulty = std::mem::take(&mut self.faulty);
        let store = options(&self.clock).disk(&disk).open(DIR).unwrap();
        // Dropping the old store can still write, but only to the old disk.
        drop(std::mem::replace(&mut self.store, store));
        self.disk = disk;
        let partition = self.partition().unwrap_or_else(|error| panic!("{error}"));
        let end = partition.try_log_end_offset().unwrap() as usize;
        let least = if all && !was_faulty { self.history.len() } else { self.durable };
        assert!(end >= least.min(self.history.len()), "{end} of {least}\n{}", self.store.recovery_report());
        assert!(end <= self.history.len(), "{end} of {}", self.history.len());
        self.history.truncate(end);
        self.durable = self.durable.min(end);
        self.reader = Reader { position: 0, values: Values::new(), since: self.now };
        self.look();
    }
}

fn options(clock: &ManualClock) -> StoreOptions {
    manual(clock)
}

#[test]
fn the_latest_value_of_each_key_is_kept_and_seen_by_every_reader() {
    run_schedules(crate::common::fewer(common::cases(25, 500)));
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it with more cases"]
fn the_latest_values_are_kept_in_five_thousand_schedules() {
    run_schedules(if soak() { 100_000 } else { 5_000 });
}

fn run_schedules(schedules: usize) {
    let seed = seed();
    let compactions = AtomicUsize::new(0);
    in_parallel(schedules, |i| {
        let seed = seed + i as u64;
        telling(
            || format!("replay this schedule alone with LOGSTEAD_SEED={seed}"),
            || {
                let mut world = World::new(seed);
                for _ in 0..40 {
                    world.step();
                }
                compactions.fetch_add(world.compactions, Ordering::Relaxed);
            },
        );
    });
    let compactions = compactions.into_inner();
    eprintln!("{schedules} schedules, {compactions} compactions");
    assert!(compactions > 2 * schedules, "only {compactions}");
}

// ───────── crashes at every operation

/// A workload: some segments, a compaction, more segments, and a second compaction that merges segments. It
/// records the disk operations at which the compactions began and ended.
struct Run {
    disk: SimDisk,
    clock: ManualClock,
    history: Vec<Put>,
}

fn fill(run: &mut Run, store: &Store, count: usize, random: &mut Random) {
    let partition = store.topic("c").unwrap().partition(0).unwrap();
    for _ in 0..count {
        let key = format!("k{}", random.below(9));
        let value = Some(format!("{}-{}", run.history.len(), "y".repeat(random.below(90) as usize)));
        let put = Put { key, value: value.filter(|_| !random.one_in(5)) };
        let record = Record::to("c").key(&put.key);
        let record = match &put.value {
            Some(value) => record.value(value),
            None => record,
        };
        partition.append([record], None, Acks::All).unwrap();
        run.history.push(put);
    }
}

impl Run {
    fn opens(&self, disk: &SimDisk) -> Store {
        let store = manual(&self.clock).disk(disk).open(DIR).unwrap_or_else(|error| panic!("{error}"));
        self.holds(&store);
        store
    }

    fn holds(&self, store: &Store) {
        let partition = store
            .topic("c")
            .unwrap()
            .partition(0)
            .unwrap_or_else(|e| panic!("{e}\n{}", store.recovery_report()));
        assert_eq!(partition.try_high_watermark().unwrap(), self.history.len() as i64);
        let found = read_from(&partition, 0).unwrap_or_else(|e| panic!("{e}\n{}", store.recovery_report()));
        check(&found, &self.history, self.history.len());
    }

    /// A read-only store shows the records up to the end in `logstead-committed`. A crash may have lost the
    /// latest value, so fewer records can be visible.
    fn shows(&self, store: &Store) {
        let partition = store.topic("c").unwrap().partition(0).unwrap_or_else(|e| panic!("{e}"));
        let end = partition.try_high_watermark().unwrap() as usize;
        check(&read_from(&partition, 0).unwrap_or_else(|e| panic!("{e}")), &self.history, end);
    }

    /// Checks everything that must hold for a disk after a crash.
    fn survives(&self, disk: &SimDisk, random: &mut Random) {
        let before = disk.content_hash();
        let shown = manual(&self.clock).disk(disk).open_read_only(DIR).unwrap();
        self.shows(&shown);
        shown.close().unwrap();
        assert_eq!(disk.content_hash(), before, "a reader changed something");
        let report = Store::options().disk(disk).verify(DIR).unwrap();
        assert!(report.is_sound(), "{report}");

        let store = self.opens(disk);
        let left: Vec<_> = disk
            .files()
            .into_iter()
            .filter(|file| {
                let name = file.to_str().unwrap();
                [".cleaned", ".swap", ".deleted", ".tmp"].iter().any(|end| name.ends_with(end))
            })
            .collect();
        assert!(
            left.is_empty() || left.iter().all(|file| file.to_str().unwrap().ends_with(".tmp")),
            "{left:?}"
        );
        if random.one_in(8) {
            // Records that exist after a recovery must survive a crash that follows at once.
            drop(self.opens(&disk.crash(random.next())));
        }
        let again = disk.kill();
        drop(store);
        let before = again.content_hash();
        let store = self.opens(&again);
        assert_eq!(again.content_hash(), before, "a second recovery changed something");
        if random.one_in(6) {
            store.compact_now("c").unwrap();
            self.holds(&store);
            store.close().unwrap();
            let store = self.opens(&again);
            assert!(store.recovery_report().clean);
        }
    }
}

/// A compaction writes a tombstone again with the time of its deletion, which makes it a few bytes longer.
/// `logstead-committed` names the end of the committed bytes. If a power cut loses its latest value, the
/// previous one can point into the middle of a batch that the compaction wrote.
#[test]
fn verify_ignores_a_committed_end_from_before_a_compaction() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_700_000_000_000));
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    let topic = store.create_topic("c", config(Durability::Disk)).unwrap();
    let length = || disk.read_file(format!("{DIR}/c-0/{:020}.log", 0)).unwrap().len();
    topic.partition(0).unwrap().append([Record::to("c").key("k")], None, Acks::All).unwrap();
    let before = length();
    disk.record_states(true);
    assert!(!store.compact_now("c").unwrap().is_empty());
    assert!(length() > before, "{} bytes of {before}", length());

    for disk in disk.crash_points().iter().flat_map(|point| point.states(common::plain_or(4, 32), 1)) {
        let report = Store::options().disk(&disk).verify(DIR).unwrap();
        assert!(report.is_sound(), "{report}");
    }
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it with more states"]
fn after_any_crash_a_compaction_is_complete_or_not_made() {
    let seed = seed();
    let (limit, runs) = if soak() { (1_000, 30) } else { (12, 1) };
    let (mut states, mut operations) = (0, 0);
    for n in 0..runs {
        let (s, o) = all_crashes(seed + n, limit);
        (states, operations) = (states + s, operations + o);
    }
    eprintln!("{states} different states of crashes at {operations} operations of compactions");
    assert!(states > 1_000 && operations > 100, "{states} states, {operations} operations");
}

fn all_crashes(seed: u64, limit: usize) -> (usize, usize) {
    let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
    let mut run = Run { disk, clock, history: Vec::new() };
    let mut random = Random(seed);
    let store = manual(&run.clock).disk(&run.disk).open(DIR).unwrap();
    store.create_topic("c", config(Durability::Disk)).unwrap();
    let mut all = Vec::new();
    for round in 0..3 {
        fill(&mut run, &store, 40, &mut random);
        run.disk.record_states(true);
        let reports = store.compact_now("c").unwrap();
        assert!(!reports.is_empty());
        all.extend(run.disk.crash_points());
        run.disk.record_states(false);
        run.clock.advance(Duration::from_millis(RETENTION_MS / 2 + 1));
        let history = run.history.clone();
        let points = std::mem::take(&mut all);
        let seen = Mutex::new(HashSet::new());
        let now = Run { disk: run.disk.clone(), clock: run.clock.clone(), history };
        in_parallel(points.len(), |i| {
            let point = &points[i];
            let mut random = Random(seed ^ point.op());
            for (n, disk) in point.states(limit, seed).enumerate() {
                if !seen.lock().unwrap().insert(disk.content_hash()) {
                    continue;
                }
                let which = || format!("seed {seed}, round {round}, operation {}, state {n}", point.op());
                telling(which, || {
                    if random.one_in(40) {
                        // Crashes during the recovery itself.
                        let disk = disk.crash(0);
                        disk.record_states(true);
                        let store = now.opens(&disk);
                        let points = disk.crash_points();
                        disk.record_states(false);
                        drop(store);
                        for point in &points {
                            for disk in point.states(6, random.next()) {
                                drop(now.opens(&disk));
                            }
                        }
                    }
                    now.survives(&disk, &mut random);
                });
            }
        });
        STATES.fetch_add(seen.into_inner().unwrap().len(), Ordering::Relaxed);
        OPERATIONS.fetch_add(points.len(), Ordering::Relaxed);
    }
    store.close().unwrap();
    (STATES.swap(0, Ordering::Relaxed), OPERATIONS.swap(0, Ordering::Relaxed))
}

static STATES: AtomicUsize = AtomicUsize::new(0);
static OPERATIONS: AtomicUsize = AtomicUsize::new(0);

#[test]
fn every_operation_of_a_compaction_may_fail_and_nothing_is_lost() {
    for (kind, sticky) in [(FaultKind::Io, false), (FaultKind::Io, true), (FaultKind::NoSpace, true)] {
        for nth in (1..).step_by(common::plain_or(37, common::cases(11, 1))) {
            let (disk, clock) = (SimDisk::new(nth), ManualClock::new(1_700_000_000_000));
            let mut run = Run { disk, clock, history: Vec::new() };
            let store = manual(&run.clock).disk(&run.disk).open(DIR).unwrap();
            store.create_topic("c", config(Durability::Disk)).unwrap();
            fill(&mut run, &store, 30, &mut Random(5));
            run.disk.fail_nth(FaultOp::Any, nth, kind, sticky);
            let done = store.compact_now("c");
            run.disk.clear_faults();
            telling(
                || format!("operation {nth}, {kind:?}, sticky: {sticky}, {done:?}"),
                || {
                    // A store that is open sees the log before or after the compaction.
                    run.holds(&store);
                    if kind == FaultKind::NoSpace
                        && let Err(error) = &done
                        && matches!(error.kind(), ErrorKind::Full { .. })
                    {
                        // Only space is missing. As soon as there is some, compaction works.
                        store.compact_now("c").unwrap();
                        run.holds(&store);
                    }
                    for disk in [run.disk.kill(), run.disk.crash(nth)] {
                        drop(run.opens(&disk));
                    }
                },
            );
            drop(store);
            if done.is_ok() {
                break;
            }
        }
    }
}

// ───────── with readers in other processes

#[test]
fn a_reader_of_another_process_follows_through_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("data");
    let store = Store::open(&dir).unwrap();
    let topic = store.create_topic("c", config(Durability::Disk).segment_bytes(4_000)).unwrap();
    let partition = topic.partition(0).unwrap();
    let history = Mutex::new(Vec::<Put>::new());
    let done = AtomicBool::new(false);
    let rounds = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let reader = Store::open_read_only(&dir).unwrap();
                let partition = reader.topic("c").unwrap().partition(0).unwrap();
                let mut last = false;
                while !last {
                    last = done.load(Ordering::SeqCst);
                    let (mut at, mut values) = (0, Values::new());
                    loop {
                        let records =
                            partition.read(at, 300).unwrap_or_else(|error| panic!("at {at}: {error}"));
                        for record in &records {
                            let put =
                                Put { key: text(record.key().unwrap()), value: record.value().map(text) };
                            assert_eq!(history.lock().unwrap().get(record.offset() as usize), Some(&put));
                            apply(&mut values, [&put]);
                        }
                        match records.next_offset() {
                            Some(next) => at = next,
                            None => break,
                        }
                    }
                    let mut should = Values::new();
                    apply(&mut should, &history.lock().unwrap()[..at as usize]);
                    assert_eq!(values, should, "up to {at}");
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut random = Random(3);
        let mut compactions = 0;
        while compactions < common::plain_or(4, common::cases(15, 60))
            || rounds.load(Ordering::Relaxed) < common::plain_or(4, common::cases(12, 50))
        {
            for _ in 0..20 {
                let key = format!("k{}", random.below(40));
                let value = Some("z".repeat(random.below(100) as usize)).filter(|_| !random.one_in(9));
                let put = Put { key: key.clone(), value: value.clone() };
                // The record is added to the history first, because a reader can see it as soon as it is
                // appended.
                history.lock().unwrap().push(put);
                let record = Record::to(&topic).key(&key);
                let record = match &value {
                    Some(value) => record.value(value),
                    None => record,
                };
                partition.append([record], None, Acks::All).unwrap();
            }
            compactions += store.compact_now("c").unwrap().len();
        }
        done.store(true, Ordering::SeqCst);
    });
    eprintln!("{} rounds of readers", rounds.into_inner());
    store.close().unwrap();
}

#[test]
fn checkpoints_of_a_compacted_topic_open_as_a_store() {
    let seed = seed();
    let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
    let mut run = Run { disk, clock, history: Vec::new() };
    let mut random = Random(seed);
    let store = manual(&run.clock).disk(&run.disk).open(DIR).unwrap();
    store.create_topic("c", config(Durability::Disk)).unwrap();
    let copy = "/copy/data";
    let mut states = 0;
    for round in 0..4 {
        fill(&mut run, &store, 30, &mut random);
        if round != 1 {
            store.compact_now("c").unwrap();
        }
        if round == 3 {
            // Without the tombstones, old segments would bring deleted keys back.
            run.clock.advance(Duration::from_millis(2 * RETENTION_MS));
            store.compact_now("c").unwrap();
            run.disk.set_hard_links(false);
        }
        fill(&mut run, &store, 3, &mut random);
        run.disk.record_states(true);
        store.checkpoint(copy).unwrap();
        let points = common::sample(run.disk.crash_points(), 12);
        run.disk.record_states(false);
        let opened = manual(&run.clock).disk(&run.disk).open_read_only(copy).unwrap();
        run.holds(&opened);
        let report = Store::options().disk(&run.disk).verify(copy).unwrap();
        assert!(report.is_sound(), "round {round}: {report}");
        // At every moment, the copy has the state of some offset.
        for point in points.iter().filter(|_| round > 0) {
            for disk in point.states(crate::common::fewer(4), seed) {
                let which = || format!("seed {seed}, round {round}, operation {}", point.op());
                telling(which, || {
                    let refreshed = manual(&run.clock).disk(&disk.kill());
                    refreshed.clone().open(DIR).unwrap().checkpoint(copy).unwrap();
                    run.holds(&refreshed.clone().open_read_only(copy).unwrap());
                    let report = refreshed.verify(copy).unwrap();
                    assert!(report.is_sound(), "{report}");
                    let store = manual(&run.clock).disk(&disk).open(copy).unwrap();
                    let partition = store.topic("c").unwrap().partition(0).unwrap();
                    let end = partition.try_high_watermark().unwrap() as usize;
                    let found = read_from(&partition, 0)
                        .unwrap_or_else(|e| panic!("{e}\n{}", store.recovery_report()));
                    check(&found, &run.history, end);
                });
                states += 1;
            }
        }
    }
    eprintln!("{states} states of crashes of checkpoints");
    store.close().unwrap();
}

#[test]
fn a_compacted_topic_takes_records_with_a_key_only() {
    let store = Store::in_memory().unwrap();
    let topic =
        store.create_topic("c", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let is_refused = |error: &logstead::Error| matches!(error.kind(), ErrorKind::InvalidRecord { .. });
    let producer = store.producer().unwrap();
    let partition = topic.partition(0).unwrap();
    let refuse = || {
        let keyless = Record::to(&topic).value("v");
        assert!(producer.send(keyless).is_err_and(|error| is_refused(&error)));
        let mixed = [Record::to(&topic).key("k").value("v"), keyless];
        assert!(partition.append(mixed, None, Acks::All).is_err_and(|error| is_refused(&error)));
    };
    refuse();
    assert_eq!(partition.try_log_end_offset().unwrap(), 0);
    producer.send(Record::to(&topic).key("").value("v")).unwrap().wait().unwrap();
    // Records are checked against the current settings.
    store.update_topic("c", topic.config().cleanup_policy(CleanupPolicy::DELETE)).unwrap();
    producer.send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
    assert!(store.compact_now("c").is_err_and(|e| matches!(e.kind(), ErrorKind::InvalidConfig { .. })));
    store.update_topic("c", topic.config().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    refuse();
    assert_eq!(store.compact_now("c").unwrap()[0].records_after, 2, "the record without a key stays");
}

#[test]
fn compacted_segments_are_readable_without_their_checksum_files() {
    let (disk, clock) = (SimDisk::new(5), ManualClock::new(1_700_000_000_000));
    let work = || {
        let store = options(&clock).disk(&disk).open(DIR).unwrap();
        let config = TopicConfig::default().segment_bytes(2_000).cleanup_policy(CleanupPolicy::COMPACT);
        let topic = store.topic("t").or_else(|_| store.create_topic("t", config)).unwrap();
        for i in 0..60 {
            let (key, value) = (format!("k{}", i % 7), "x".repeat(60));
            let record = Record::to(&topic).key(&key).value(&value);
            topic.partition(0).unwrap().append([record], None, Acks::All).unwrap();
        }
        store.compact_now("t").unwrap();
        store.close().unwrap();
    };
    let cleaned = format!("{DIR}/t-0/logstead-cleaned");
    let read = |disk: &SimDisk, read_only: bool| {
        let options = options(&clock).disk(disk);
        let store = if read_only { options.open_read_only(DIR) } else { options.open(DIR) }.unwrap();
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        let offsets: Vec<_> = partition
            .scan(0)
            .flat_map(|r| r.unwrap().iter().map(|r| r.offset()).collect::<Vec<_>>())
            .collect();
        offsets
    };
    work();
    let older = disk.read_file(&cleaned).unwrap();
    work();
    let expected = read(&disk.kill(), false);
    assert!(expected.len() < 30, "{expected:?}");
    for read_only in [true, false] {
        let with_older = disk.kill();
        with_older.write_file(&cleaned, &older).unwrap();
        assert_eq!(read(&with_older, read_only), expected, "an older file, read-only {read_only}");
        let without = SimDisk::new(1);
        for file in disk.files() {
            let name = file.file_name().unwrap().to_str().unwrap();
            if name != "logstead-cleaned" && !name.ends_with(".sum") {
                without.write_file(&file, disk.read_file(&file).unwrap()).unwrap();
            }
        }
        assert_eq!(read(&without, read_only), expected, "without both, read-only {read_only}");
    }
}

#[test]
fn compact_now_reports_its_records_although_the_new_segment_wakes_the_cleaner() {
    for _ in 0..crate::common::fewer(common::cases(50, 2_000)) {
        let store = Store::in_memory().unwrap();
        let topic =
            store.create_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
        let records = ["a", "b", "c"].map(|value| Record::to(&topic).key("k").value(value));
        topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
        let reports = store.compact_now("t").unwrap();
        let counts: Vec<_> =
            reports.iter().map(|report| (report.records_before, report.records_after)).collect();
        assert_eq!(counts, [(3, 1)]);
    }
}

#[test]
fn a_compaction_that_runs_out_of_space_or_descriptors_leaves_the_partition_writable() {
    for (op, kind) in [(FaultOp::Write, FaultKind::NoSpace), (FaultOp::Create, FaultKind::TooManyFiles)] {
        for nth in 1.. {
            let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_700_000_000_000));
            let (mut run, mut random) = (Run { disk, clock, history: Vec::new() }, Random(1));
            let store = manual(&run.clock).disk(&run.disk).open(DIR).unwrap();
            store.create_topic("c", config(Durability::Disk).segment_bytes(4_000)).unwrap();
            fill(&mut run, &store, 12, &mut random);
            run.disk.fail_nth(op, nth, kind, true);
            let compacted = store.compact_now("c");
            run.disk.clear_faults();
            fill(&mut run, &store, 1, &mut random);
            store.compact_now("c").unwrap();
            run.holds(&store);
            if compacted.is_ok() {
                assert!(nth > 5, "{op:?} {nth}");
                break;
            }
        }
    }
}

#[test]
fn a_checkpoint_that_the_start_of_the_log_has_passed_has_its_old_records_or_the_new_ones() {
    let (seed, copy) = (seed(), "/copy/data");
    let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
    let (mut run, mut random) = (Run { disk, clock, history: Vec::new() }, Random(seed));
    run.disk.set_hard_links(random.one_in(2));
    let options = manual(&run.clock).index_run_entries(8);
    let store = options.clone().disk(&run.disk).open(DIR).unwrap();
    let config = config(Durability::Disk).cleanup_policy(CleanupPolicy::COMPACT_DELETE).index_keys(true);
    let topic = store.create_topic("c", config).unwrap();
    let all = |store: &Store| {
        let partition = store.topic("c").unwrap().partition(0).unwrap();
        read_from(&partition, partition.try_log_start_offset().unwrap()).unwrap()
    };
    fill(&mut run, &store, 10, &mut random);
    store.checkpoint(copy).unwrap();
    let old = all(&store);
    fill(&mut run, &store, 40, &mut random);
    store.delete_records("c", 0, 20 + random.below(6) as i64).unwrap();
    store.compact_now("c").unwrap();
    fill(&mut run, &store, 10, &mut random);
    topic.last_of("k0").unwrap();
    let states = [old, all(&store)];
    run.disk.record_states(true);
    store.checkpoint(copy).unwrap();
    for disk in common::sample(run.disk.crash_points(), 6).iter().flat_map(|point| point.states(3, seed)) {
        assert!(
            states.contains(&all(&options.clone().disk(&disk.kill()).open(copy).unwrap())),
            "seed {seed}"
        );
        options.clone().disk(&disk).open(DIR).unwrap().checkpoint(copy).unwrap();
        let report = options.clone().disk(&disk).verify(copy).unwrap();
        assert!(report.is_sound(), "seed {seed}: {report}");
    }
}

#[test]
fn the_smallest_read_at_any_offset_returns_the_next_record_that_exists() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("c", config(Durability::Disk).segment_bytes(200)).unwrap();
    let partition = topic.partition(0).unwrap();
    for number in 0..8 {
        let keys = [number.to_string(), "replaced".to_owned()];
        partition
            .append(keys.iter().map(|key| Record::to(&topic).key(key).value("v")), None, Acks::All)
            .unwrap();
    }
    store.compact_now("c").unwrap();
    for from in 0..15 {
        let first = partition.read(from, 1).unwrap().iter().next().map(|record| record.offset());
        assert_eq!(first, Some(from + from % 2));
    }
}
