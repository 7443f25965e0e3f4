//! Runs random schedules against a simple model: appends, retention, `delete_records`, settings, faults, kills, power
//! cuts and reopening. The model knows the time of each record and the state of the log. It contains a second
//! implementation of the rule of retention. `clock_model` has the wrong clocks.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, Partition, Record, Store, TopicConfig};

use crate::common::{self, Random, crash_disk, in_parallel, manual, prove, seed, soak, telling, value};

const DIR: &str = "/data";
const NOW: u64 = 1_700_000_000_000;
const HOUR: i64 = 3_600_000;
const TOPICS: [(&str, Durability); 2] = [("d", Durability::Disk), ("p", Durability::PageCache)];
/// The size of a value, and of a batch with one record that has such a value.
const VALUE: usize = 76;
const BATCH: u64 = 61 + 2 + 6 + 100 + 1;

/// What the model knows about a topic.
struct Model {
    /// The number and the timestamp of each record, by offset.
    records: Vec<(u64, i64)>,
    /// When each record was written, by its number.
    written: BTreeMap<u64, i64>,
    /// The number of records that must exist.
    durable: usize,
    /// The start of the log. After an error it can also be `wanted`, or anything in between.
    start: usize,
    wanted: usize,
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
}

struct Expected {
    start: usize,
    /// The highest possible start. It differs from `start` only while a mishap can make a deletion late.
    most: usize,
    bases: Vec<usize>,
}

struct World {
    seed: u64,
    random: Random,
    clock: ManualClock,
    /// When the store was last opened after a mishap, which can have taken `logstead-clock`, or dated a file by a write
    /// that is lost.
    mishap_ms: i64,
    disk: SimDisk,
    store: Store,
    models: [Model; 2],
    next: u64,
    faulty: bool,
    passes: usize,
    gone: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let (disk, clock) = (crash_disk(seed), ManualClock::new(NOW));
        disk.set_time_ms(clock.now_ms());
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let model = || Model {
            records: Vec::new(),
            written: BTreeMap::new(),
            durable: 0,
            start: 0,
            wanted: 0,
            retention_ms: None,
            retention_bytes: None,
        };
        let world = World {
            seed,
            random: Random(seed),
            mishap_ms: 0,
            clock,
            disk,
            store,
            models: [model(), model()],
            next: 0,
            faulty: false,
            passes: 0,
            gone: 0,
        };
        for (t, (name, _)) in TOPICS.into_iter().enumerate() {
            world.store.create_topic(name, world.config(t)).unwrap();
        }
        world
    }

    fn config(&self, t: usize) -> TopicConfig {
        let model = &self.models[t];
        TopicConfig::default()
            .durability(TOPICS[t].1)
            .segment_bytes(4 * BATCH)
            .index_interval_bytes(200)
            .retention(model.retention_ms.map(Duration::from_millis))
            .retention_bytes(model.retention_bytes)
    }

    fn partition(&self, t: usize) -> Partition {
        self.store.topic(TOPICS[t].0).unwrap().partition(0).unwrap()
    }

    fn committed(&self, t: usize) -> usize {
        self.partition(t).try_high_watermark().unwrap() as usize
    }

    fn failed(&self, error: &logstead::Error) {
        assert!(self.faulty, "without a fault: {error:?}");
    }

    fn step(&mut self) {
        let t = self.random.below(2) as usize;
        match self.random.below(100) {
            0..45 => self.append(t),
            45..62 => self.retain(),
            62..72 => self.delete(t),
            72..77 => self.alter(t),
            77..87 => self.pass_time(),
            87..90 => self.fault(),
            90..93 => {
                let closed = self.store.clone().close();
                if let Err(error) = &closed {
                    self.failed(error);
                }
                let disk = if closed.is_ok() { self.disk.clone() } else { self.disk.kill() };
                disk.clear_faults();
                let mishap_ms = self.mishap_ms;
                self.live_on(disk, false);
                if closed.is_ok() {
                    self.mishap_ms = mishap_ms;
                }
            }
            93..96 => {
                let disk = self.disk.kill();
                self.live_on(disk, false);
            }
            96..99 => {
                let disk = self.disk.crash(self.random.next());
                self.live_on(disk, true);
            }
            _ => self.copy(),
        }
        for t in 0..2 {
            self.look(t);
        }
    }

    fn append(&mut self, t: usize) {
        let partition = self.partition(t);
        for _ in 0..1 + self.random.below(6) {
            let (number, now) = (self.next, self.clock.now_ms());
            self.next += 1;
            self.models[t].written.insert(number, now);
            // Most records are from now, some are old, and some are a little ahead.
            let time = match self.random.below(10) {
                0 => now - self.random.below(20 * HOUR as u64) as i64,
                1 => now + self.random.below(HOUR as u64 / 2) as i64,
                _ => now,
            }
            .max(0);
            let value = value(self.seed, number, VALUE);
            let acks = if self.random.one_in(3) { Acks::Leader } else { Acks::All };
            let end = self.models[t].records.len();
            let record = Record::to(TOPICS[t].0).value(&value).timestamp_ms(time);
            match partition.append([record], Some(end as i64), acks) {
                Ok(receipt) => {
                    assert_eq!(receipt.offsets.start, end as i64);
                    self.models[t].records.push((number, time));
                    if acks == Acks::All && TOPICS[t].1 == Durability::Disk {
                        self.models[t].durable = end + 1;
                    }
                }
                Err(error) => {
                    self.failed(&error);
                    // It is not known whether the record is stored. The test checks that when the fault is
                    // over.
                    if partition.try_log_end_offset().unwrap() as usize > end {
                        self.models[t].records.push((number, time));
                    }
                }
            }
        }
    }

    fn bases(&self, t: usize) -> Vec<usize> {
        let dir = format!("{DIR}/{}-0", TOPICS[t].0);
        let files = self.disk.files();
        let files = files.iter().filter(|file| file.parent() == Some(Path::new(&dir)));
        files.filter_map(|file| file.file_name()?.to_str()?.strip_suffix(".log")?.parse().ok()).collect()
    }

    fn expected(&self, t: usize, now: i64, committed: usize) -> Expected {
        let (start, bases) = self.after_retention(t, now, committed, self.mishap_ms);
        Expected { start, most: self.after_retention(t, now, committed, 0).0, bases }
    }

    /// Returns the new start of the log and the remaining segments, if no segment is older than `earliest_ms`.
    fn after_retention(&self, t: usize, now: i64, committed: usize, earliest_ms: i64) -> (usize, Vec<usize>) {
        let (model, mut bases) = (&self.models[t], self.bases(t));
        let end = model.records.len();
        let mut start = model.start;
        loop {
            let base = bases[0];
            let next = bases.get(1).copied().unwrap_or(end);
            let total = (end - base) as u64 * BATCH;
            let bytes = (next - base) as u64 * BATCH;
            if bytes == 0 || committed < next {
                break;
            }
            let below = bases.len() > 1 && next <= start;
            let large = model.retention_bytes.is_some_and(|limit| total >= limit && total - limit >= bytes);
            let times =
                model.records[base..next].iter().map(|(number, time)| model.written[number].max(*time));
            let youngest = times.fold(earliest_ms, i64::max);
            let old = model.retention_ms.is_some_and(|ms| now - youngest > ms as i64);
            if !(below || large || old) {
                break;
            }
            bases.remove(0);
            start = start.max(next);
            if bases.is_empty() {
                bases.push(end);
            }
        }
        (start, bases)
    }

    /// The start may move this far, even if the call returns an error.
    fn want(&mut self, expected: &[Expected; 2]) {
        for (t, expected) in expected.iter().enumerate() {
            self.models[t].wanted = self.models[t].wanted.max(expected.most);
        }
    }

    fn retain(&mut self) {
        let now = self.clock.now_ms();
        let expected = [0, 1].map(|t| self.expected(t, now, self.committed(t)));
        let before = [0, 1].map(|t| self.models[t].start);
        self.want(&expected);
        match self.store.run_retention_now() {
            Ok(run) if !self.faulty => {
                for (t, expected) in expected.iter().enumerate() {
                    let start = self.partition(t).try_log_start_offset().unwrap() as usize;
                    let allowed = expected.start..=expected.most;
                    assert!(allowed.contains(&start), "{}: {start} of {allowed:?}", TOPICS[t].0);
                    if expected.start == expected.most {
                        assert_eq!(self.bases(t), expected.bases, "{}", TOPICS[t].0);
                    }
                    self.models[t].start = start;
                }
                self.passes += 1;
                self.gone += run.segments as usize;
            }
            Ok(_) => {}
            Err(error) => self.failed(&error),
        }
        for (t, before) in before.into_iter().enumerate() {
            assert!(self.partition(t).try_log_start_offset().unwrap() as usize >= before);
        }
    }

    fn delete(&mut self, t: usize) {
        let partition = self.partition(t);
        let committed = partition.try_high_watermark().unwrap() as usize;
        let before = self.random.below(committed as u64 + 2) as usize;
        let wanted = self.models[t].start.max(before);
        match self.store.delete_records(TOPICS[t].0, 0, before as i64) {
            Ok(start) => {
                assert!(before <= committed);
                assert_eq!(start as usize, partition.try_log_start_offset().unwrap() as usize);
                assert!(start as usize == wanted || self.faulty && start as usize >= wanted);
                let model = &mut self.models[t];
                (model.start, model.wanted) = (start as usize, model.wanted.max(start as usize));
                if before > 0 {
                    // Records before the new start are synced first.
                    model.durable = model.durable.max(start as usize);
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => {
                assert!(before > committed, "{error}");
            }
            Err(error) => {
                self.failed(&error);
                self.models[t].wanted = self.models[t].wanted.max(wanted);
            }
        }
    }

    fn alter(&mut self, t: usize) {
        if self.faulty {
            return;
        }
        let of = |random: &mut Random, most: u64| (!random.one_in(3)).then(|| random.below(most));
        self.models[t].retention_ms = of(&mut self.random, 30 * HOUR as u64);
        self.models[t].retention_bytes = of(&mut self.random, 30 * BATCH);
        self.store.update_topic(TOPICS[t].0, self.config(t)).unwrap();
        // This can sync the records, but need not, so `durable` stays the same.
    }

    fn pass_time(&mut self) {
        let most = if self.random.one_in(3) { 20 * HOUR as u64 } else { 2_000 };
        self.clock.advance(Duration::from_millis(self.random.below(most)));
        let now = self.clock.now_ms();
        self.disk.set_time_ms(now);
        // Uncommitted records may be committed before retention runs.
        let expected = [0, 1].map(|t| self.expected(t, now, self.models[t].records.len()));
        self.want(&expected);
        if let Err(error) = self.store.maintain() {
            self.failed(&error);
        }
        if !self.faulty {
            // Retention may have run or not, because it is not always due.
            for t in 0..2 {
                let start = self.partition(t).try_log_start_offset().unwrap() as usize;
                assert!((self.models[t].start..=self.models[t].wanted).contains(&start));
                self.models[t].start = start;
            }
        }
    }

    fn fault(&mut self) {
        use FaultOp::{Create, Remove, Rename, SyncData, SyncDir, Write};
        let ops = [Write, Create, Rename, Rename, Remove, Remove, SyncData, SyncDir];
        let op = ops[self.random.below(ops.len() as u64) as usize];
        let kind = if self.random.one_in(2) { FaultKind::Io } else { FaultKind::NoSpace };
        self.disk.fail_nth(op, 1 + self.random.below(6), kind, self.random.one_in(4));
        self.faulty = true;
        let now = self.clock.now_ms();
        let expected = [0, 1].map(|t| self.expected(t, now, self.committed(t)));
        self.want(&expected);
        if self.random.one_in(2) {
            if let Err(error) = self.store.run_retention_now() {
                self.failed(&error);
            }
        } else {
            let t = self.random.below(2) as usize;
            self.delete(t);
        }
        for t in 0..2 {
            self.look(t);
        }
        let disk = if self.random.one_in(2) { self.disk.kill() } else { self.disk.crash(self.random.next()) };
        self.live_on(disk, true);
    }

    /// Opens the disk as the next process would find it.
    fn live_on(&mut self, disk: SimDisk, lost_something: bool) {
        disk.clear_faults();
        disk.set_time_ms(self.clock.now_ms());
        if self.random.one_in(3) {
            let reader = manual(&self.clock).disk(&disk).open_read_only(DIR).unwrap();
            for (name, _) in TOPICS {
                let partition = reader.topic(name).unwrap().partition(0).unwrap();
                for records in partition.scan(partition.try_log_start_offset().unwrap()) {
                    records.unwrap();
                }
            }
        }
        let store = manual(&self.clock).disk(&disk).open(DIR).unwrap();
        self.mishap_ms = self.clock.now_ms();
        // Dropping the old store can still write, but only to the old disk.
        let old = std::mem::replace(&mut self.store, store);
        self.disk = disk;
        drop(old);
        self.faulty = false;
        for (t, (name, _)) in TOPICS.into_iter().enumerate() {
            let partition = self.partition(t);
            let (start, end) = (
                partition.try_log_start_offset().unwrap() as usize,
                partition.try_high_watermark().unwrap() as usize,
            );
            let model = &mut self.models[t];
            assert!(end >= model.durable, "{}: {end} of {} durable ones", name, model.durable);
            assert!(end <= model.records.len());
            if !lost_something {
                assert_eq!(end, model.records.len(), "{}: a kill takes nothing that was written", name);
            }
            let wanted = model.wanted.max(model.start);
            assert!((model.start..=wanted).contains(&start), "{start} in {}..={wanted}", model.start);
            model.records.truncate(end);
            // Everything that exists after an open is durable.
            (model.start, model.wanted, model.durable) = (start, start, end);
        }
    }

    /// Makes a checkpoint and checks that it opens as a store with the same records.
    fn copy(&mut self) {
        if self.faulty {
            return;
        }
        let checkpoint = self.store.checkpoint("/copy");
        if checkpoint.is_err() {
            // The directory has a checkpoint from before a crash of this disk.
            return;
        }
        for t in 0..2 {
            self.models[t].durable = self.models[t].records.len();
        }
        let copy = manual(&self.clock).disk(&self.disk).open_read_only("/copy").unwrap();
        for (t, (name, _)) in TOPICS.into_iter().enumerate() {
            let partition = copy.topic(name).unwrap().partition(0).unwrap();
            self.compare(t, &partition);
        }
        drop(copy);
        let verified = manual(&self.clock).disk(&self.disk).verify("/copy").unwrap();
        assert!(verified.is_sound(), "{verified}");
    }

    /// Checks that a partition has the records that were sent, from its start on.
    fn compare(&self, t: usize, partition: &Partition) {
        let model = &self.models[t];
        let (start, end) = (
            partition.try_log_start_offset().unwrap() as usize,
            partition.try_high_watermark().unwrap() as usize,
        );
        let wanted = model.wanted.max(model.start);
        let in_reach =
            if self.faulty { start >= model.start && start <= wanted } else { start == model.start };
        assert!(in_reach, "{}: starts at {start}, not in {}..={wanted}", TOPICS[t].0, model.start);
        assert!(end <= model.records.len());
        if start > 0 {
            let gone = partition.read(start as i64 - 1, 1).unwrap_err();
            assert!(matches!(gone.kind(), ErrorKind::OffsetOutOfRange { .. }), "{gone}");
        }
        let mut at = start;
        while at < end {
            let records = match partition.read(at as i64, 4_000) {
                Ok(records) => records,
                Err(error) => return self.failed(&error),
            };
            for record in &records {
                assert_eq!(record.offset(), at as i64);
                let (number, time) = model.records[at];
                assert_eq!(prove(self.seed, record.value().unwrap()), number, "another record at {at}");
                assert_eq!(record.timestamp_ms(), time);
                at += 1;
            }
        }
    }

    fn look(&self, t: usize) {
        self.compare(t, &self.partition(t));
    }
}

#[test]
fn retention_and_delete_records_follow_kafkas_rule() {
    run(common::cases(30, 500), 40);
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it with more cases"]
fn retention_follows_kafkas_rule_in_five_thousand_schedules() {
    if soak() { run(100_000, 60) } else { run(5_000, 40) }
}

fn run(schedules: usize, steps: usize) {
    let seed = seed();
    let totals = std::sync::Mutex::new((0, 0));
    in_parallel(schedules, |i| {
        let seed = seed.wrapping_add(i as u64);
        telling(
            || format!("replay with LOGSTEAD_SEED={seed}"),
            || {
                let mut world = World::new(seed);
                for _ in 0..steps {
                    world.step();
                }
                let mut totals = totals.lock().unwrap();
                totals.0 += world.passes;
                totals.1 += world.gone;
            },
        );
    });
    let (passes, gone) = totals.into_inner().unwrap();
    eprintln!("{schedules} schedules, {passes} passes compared, {gone} segments went");
    assert!(passes >= schedules && gone >= schedules);
}
