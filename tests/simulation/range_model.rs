//! Takes records from both ends of random ranges, and compares each with a `ReadCommitted` scan of that moment.
//!
//! The logs have compactions, transactions, compression, encryption and damage. Between two records, others are
//! appended, deleted, compacted away or erased. The scan always reads in the writer, and the range in half of the runs
//! in a read-only store.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::encryption::SubjectKeys;
use logstead::reading::SharedRecord;
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, ErrorKind, IsolationLevel, Partition, Record, RecordRef, Result, Store,
    StoreOptions, TopicConfig, Transaction,
};

use crate::common::{Random, cases, codecs, fewer, in_parallel, manual, seed, telling};

const DIR: &str = "/data";
const KEYS: u64 = 40;

/// The values by offset. An erased record has none.
type Values = BTreeMap<i64, Option<String>>;

fn value_of(record: RecordRef<'_>) -> Option<String> {
    record.value().map(|value| String::from_utf8_lossy(value).trim_end().to_owned())
}

/// The records and the damage that a scan has returned.
#[derive(Default)]
struct Scanned {
    values: Values,
    damage: Vec<Range<i64>>,
    /// The records that were at the damaged offsets. The index can lead a range to one that is intact.
    among_damage: Values,
}

struct World {
    random: Random,
    disk: SimDisk,
    clock: ManualClock,
    subjects: SubjectKeys,
    store: Store,
    is_compacted: bool,
    is_encrypted: bool,
    /// The records before the log was damaged, if it was.
    before_damage: Option<Values>,
    open_transaction: Option<Transaction>,
    written: u64,
}

fn options(clock: &ManualClock, disk: &SimDisk, subjects: &SubjectKeys) -> StoreOptions {
    manual(clock).keyring(subjects.clone()).disk(disk)
}

impl World {
    fn new(mut random: Random) -> Result<World> {
        let disk = SimDisk::new(1);
        let clock = ManualClock::new(1_800_000_000_000);
        let subjects = SubjectKeys::open(&crate::common::with_key(&clock).disk(&disk).open("/vault")?)?;
        let store = options(&clock, &disk, &subjects).open(DIR)?;
        let is_compacted = random.one_in(2);
        let is_encrypted = random.one_in(3);
        let codecs = codecs();
        let mut config = TopicConfig::keep_all()
            .segment_bytes([12_000, 40_000, 1 << 20][random.below(3) as usize])
            .index_interval_bytes([1, 4_096, 1 << 20][random.below(3) as usize]);
        if is_compacted {
            config = config.cleanup_policy(CleanupPolicy::COMPACT_DELETE);
        }
        if is_encrypted {
            config = config.encrypted();
        } else if random.one_in(2) {
            config = config.compression(codecs[random.below(codecs.len() as u64) as usize]);
        }
        store.create_topic("t", crate::common::plain_by_default(config))?;
        let mut world = World {
            random,
            disk,
            clock,
            subjects,
            store,
            is_compacted,
            is_encrypted,
            before_damage: None,
            open_transaction: None,
            written: 0,
        };
        for _ in 0..world.random.below(60) {
            if world.random.one_in(25) { world.change()? } else { world.write()? }
        }
        if world.random.one_in(3) {
            world = world.damaged()?;
        } else if world.random.one_in(3) {
            world.open_transaction = Some(world.begin()?);
            world.write()?;
        }
        Ok(world)
    }

    fn partition(&self) -> Result<Partition> {
        self.store.topic("t")?.partition(0)
    }

    fn next_batch(&mut self) -> Vec<(String, String)> {
        let count = 1 + self.random.below(8);
        let mut next_record = |_| {
            self.written += 1;
            let padding = " ".repeat(self.random.below(800) as usize);
            (format!("key {}", self.random.below(KEYS)), format!("value {}{padding}", self.written))
        };
        (0..count).map(&mut next_record).collect()
    }

    fn begin(&mut self) -> Result<Transaction> {
        let transaction = self.store.producer()?.begin()?;
        for (key, value) in self.next_batch() {
            let delivery = transaction.send(Record::to("t").key(&key).value(&value))?;
            if self.random.one_in(2) {
                delivery.wait()?;
            }
        }
        transaction.send(Record::to("t").key("last").value("of a transaction"))?.wait()?;
        Ok(transaction)
    }

    fn end(&mut self, transaction: Transaction) -> Result<()> {
        if self.random.one_in(2) { transaction.commit() } else { transaction.abort() }
    }

    fn write(&mut self) -> Result<()> {
        if self.random.one_in(3) {
            let transaction = self.begin()?;
            return self.end(transaction);
        }
        let batch = self.next_batch();
        let records = batch.iter().map(|(key, value)| Record::to("t").key(key).value(value));
        self.partition()?.append(records, None, Acks::All).map(drop)
    }

    /// Changes the log in one of the ways that a reader must notice, or must not.
    fn change(&mut self) -> Result<()> {
        let key = format!("key {}", self.random.below(KEYS));
        let can_rewrite = self.before_damage.is_none() && self.open_transaction.is_none();
        match self.random.below(6) {
            0 | 1 if self.is_compacted && can_rewrite => drop(self.store.compact_now("t")?),
            2 if can_rewrite => {
                self.store.erase_records("t", |record| record.key() == Some(key.as_bytes()))?;
            }
            3 if self.is_encrypted => _ = self.subjects.forget(key)?,
            4 => {
                let start = self.partition()?.try_log_start_offset()?;
                let stable = self.partition()?.last_stable_offset()?;
                let count = self.random.below(stable.abs_diff(start) / 2 + 1);
                self.store.delete_records("t", 0, start + count as i64)?;
            }
            _ => match self.open_transaction.take() {
                Some(transaction) => self.end(transaction)?,
                None => self.write()?,
            },
        }
        self.publish()
    }

    /// Lets a read-only store see everything. It looks at the names of files once a second.
    fn publish(&self) -> Result<()> {
        self.store.sync()?;
        self.clock.advance(Duration::from_millis(1_100));
        Ok(())
    }

    /// Flips bits in the segments, at times in several batches in a row.
    fn damaged(mut self) -> Result<World> {
        let before_damage = Some(self.scan()?.values);
        self.store.close()?;
        let is_segment = |file: &std::path::PathBuf| {
            file.starts_with("/data/t-0") && file.extension().is_some_and(|extension| extension == "log")
        };
        let segments = Vec::from_iter(self.disk.files().into_iter().filter(is_segment));
        for _ in 0..1 + self.random.below(3) {
            let segment = &segments[self.random.below(segments.len() as u64) as usize];
            let len = self.disk.read_file(segment)?.len() as u64;
            let first = self.random.below(len.max(1));
            let count = if self.random.one_in(3) { 40 } else { 1 };
            for position in (first..len).step_by(300).take(count) {
                self.disk.rot(segment, position, 1 << self.random.below(8))?;
            }
        }
        let store = options(&self.clock, &self.disk, &self.subjects).open(DIR)?;
        Ok(World { store, before_damage, ..self })
    }

    fn scan(&self) -> Result<Scanned> {
        let partition = self.partition()?.isolation_level(IsolationLevel::ReadCommitted);
        let mut scanned = Scanned::default();
        for records in partition.scan(partition.try_log_start_offset()?) {
            match records {
                Ok(records) => scanned.values.extend(records.iter().map(|one| (one.offset(), value_of(one)))),
                Err(error) => {
                    let ErrorKind::Corrupt { offsets, .. } = error.kind() else { return Err(error) };
                    let were_there = self.before_damage.as_ref().unwrap().range(offsets.clone());
                    scanned.among_damage.extend(were_there.map(|(offset, value)| (*offset, value.clone())));
                    scanned.damage.push(offsets.clone());
                }
            }
        }
        Ok(scanned)
    }

    fn check_range(&mut self, reader: &Partition) -> Result<()> {
        let mut log_start = self.partition()?.try_log_start_offset()?;
        // In a read-only store, a transaction whose marker is damaged can count as open, for a scan too.
        let knows_end = if self.before_damage.is_some() { reader.clone() } else { self.partition()? };
        let stable_end = knows_end.last_stable_offset()?;
        let mut any_offset = || self.random.below(stable_end as u64 + 10) as i64;
        let named = any_offset() / 2..any_offset() + stable_end / 4;
        let start = if self.random.one_in(2) { Bound::Unbounded } else { Bound::Included(named.start) };
        let end = if self.random.one_in(2) { Bound::Unbounded } else { Bound::Excluded(named.end) };
        let is_start_open = start == Bound::Unbounded;
        let first = if is_start_open { log_start } else { named.start };
        let last = if end == Bound::Unbounded { stable_end } else { named.end.min(stable_end) };
        let mut model =
            Model { scanned: self.scan()?, remaining: first..last, is_start_open, errors: Vec::new() };

        let range = reader.range((start, end));
        if first < log_start && first < last {
            assert!(matches!(range.unwrap_err().kind(), ErrorKind::OffsetOutOfRange { .. }));
            return Ok(());
        }
        let mut range = range?;
        // Out of eight records, this many are taken from the back.
        let from_back = [0, 8, 4, 1, 7][self.random.below(5) as usize];
        let has_changes = self.random.one_in(2);
        let mut has_missed = false;
        loop {
            if has_changes && self.random.one_in(20) {
                self.change()?;
                log_start = self.partition()?.try_log_start_offset()?;
                let is_first_deleted = model.expected(false).is_some_and(|first| first < log_start);
                has_missed |= is_first_deleted && !model.is_start_open;
                model.scanned = self.scan()?;
            }
            let is_back = self.random.below(8) < from_back;
            let next = if is_back { range.next_back() } else { range.next() };
            let expected = model.expected(is_back);
            let is_overtaken = !model.is_start_open && model.remaining.start < log_start;
            let is_at_deleted = is_overtaken && (!is_back || expected.is_none());
            let context = format!("{:?} of {start:?}..{end:?}, from the back: {is_back}", model.remaining);
            match next {
                Some(Err(error)) if matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => {
                    assert!(is_at_deleted, "{error} in {context}");
                    break;
                }
                next => {
                    let is_damage_from_back = is_back && matches!(next, Some(Err(_)));
                    let must_fail = is_at_deleted && has_missed && !is_damage_from_back;
                    assert!(!must_fail, "a deletion is not reported in {context}");
                    let Some(next) = next else {
                        telling(|| context, || model.check_passed(model.remaining.clone()));
                        break;
                    };
                    telling(|| context, || model.take(next, is_back));
                }
            }
        }
        assert!(range.next().is_none() && range.next_back().is_none(), "the range goes on after its end");
        Ok(())
    }
}

/// The records and errors that a range has yet to return.
struct Model {
    scanned: Scanned,
    remaining: Range<i64>,
    is_start_open: bool,
    /// The offsets of the errors that it has returned.
    errors: Vec<Range<i64>>,
}

fn overlap(one: &Range<i64>, other: &Range<i64>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

impl Model {
    fn records_in(&self, offsets: Range<i64>) -> impl Iterator<Item = i64> {
        let all = self.scanned.values.keys().chain(self.scanned.among_damage.keys());
        all.copied().filter(move |offset| offsets.contains(offset))
    }

    fn expected(&self, is_back: bool) -> Option<i64> {
        let offsets = self.records_in(self.remaining.clone());
        if is_back { offsets.max() } else { offsets.min() }
    }

    /// Checks offsets for which the range has returned nothing.
    fn check_passed(&self, offsets: Range<i64>) {
        assert_eq!(self.records_in(offsets.clone()).next(), None, "a record is left out");
        let is_passed = |damage: &&Range<i64>| offsets.start <= damage.start && damage.end <= offsets.end;
        assert_eq!(self.scanned.damage.iter().find(is_passed), None, "damage is not reported");
    }

    fn check_record(&self, record: RecordRef<'_>) {
        let Scanned { values, among_damage, .. } = &self.scanned;
        match values.get(&record.offset()) {
            Some(value) => assert_eq!(value_of(record), *value),
            None if record.is_erased() => assert!(among_damage.contains_key(&record.offset())),
            None => assert_eq!(Some(&value_of(record)), among_damage.get(&record.offset()), "{record:?}"),
        }
    }

    fn check_damage(&self, offsets: &Range<i64>) {
        assert_eq!(self.scanned.values.range(offsets.clone()).next(), None, "{offsets:?} are readable");
        let damage = self.scanned.damage.iter().find(|damage| overlap(damage, offsets));
        let damage = damage.unwrap_or_else(|| panic!("{offsets:?} are not damaged"));
        let continues_it = |earlier: &&Range<i64>| {
            overlap(earlier, damage) && (earlier.end == offsets.start || earlier.start == offsets.end)
        };
        assert_eq!(self.errors.iter().find(continues_it), None, "{offsets:?} continue an earlier error");
    }

    fn take(&mut self, next: Result<SharedRecord>, is_back: bool) {
        let offsets = match next {
            Ok(record) => {
                self.check_record(record.record());
                record.offset()..record.offset() + 1
            }
            Err(error) => {
                let ErrorKind::Corrupt { offsets, .. } = error.kind() else { panic!("{error}") };
                self.check_damage(offsets);
                self.errors.push(offsets.clone());
                // If the marker of a transaction is damaged, the error names a whole batch of it.
                assert!(overlap(offsets, &self.remaining), "{offsets:?}");
                offsets.start.max(self.remaining.start)..offsets.end.min(self.remaining.end)
            }
        };
        assert!(self.remaining.start <= offsets.start && offsets.end <= self.remaining.end, "{offsets:?}");
        if is_back {
            self.check_passed(offsets.end..self.remaining.end);
            self.remaining.end = offsets.start;
        } else {
            self.check_passed(self.remaining.start..offsets.start);
            self.remaining.start = offsets.end;
            self.is_start_open = false;
        }
    }
}

fn run(random: Random) -> Result<()> {
    let mut world = World::new(random)?;
    world.publish()?;
    let reader = if world.random.one_in(2) {
        options(&world.clock, &world.disk, &world.subjects).open_read_only(DIR)?
    } else {
        world.store.clone()
    };
    let partition = reader.topic("t")?.partition(0)?;
    (0..6).try_for_each(|_| world.check_range(&partition))
}

#[test]
fn a_range_returns_from_both_ends_what_a_scan_of_committed_records_does() {
    let seed = seed();
    in_parallel(cases(fewer(160), 2_000) as usize, |number| {
        let random = Random(seed.wrapping_mul(1_000_003).wrapping_add(number as u64));
        telling(|| format!("run {number}"), || run(random).unwrap());
    });
}
