//! Checks what retention and compaction promise over time: the last committed value of each key is right, nothing is
//! removed early, and nothing is kept beyond the bounds of the guides.
//!
//! A schedule draws settings, traffic, timestamps and run times. Nothing here asks for a deletion or a compaction: a
//! long run calls `maintain` when the store says so, and a short run only opens and closes the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, Durability, IsolationLevel, Record, Store, TopicConfig};

use crate::common::{Random, cases, crash_disk, in_parallel, manual, seed, telling};

const DIR: &str = "/data";
const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// The rounding of deadlines, and the time for which records stay that are too old when they arrive.
const SLACK: i64 = 35 * SECOND;

#[derive(Clone, Copy, Debug)]
struct Settings {
    compacts: bool,
    retention_ms: Option<i64>,
    max_lag_ms: Option<i64>,
    min_lag_ms: i64,
    delete_retention_ms: i64,
    has_small_segments: bool,
    durability: Durability,
    has_wrong_times: bool,
    /// Of ten runs.
    short_runs: u64,
}

impl Settings {
    fn draw(random: &mut Random) -> Settings {
        fn one_of<T: Copy>(random: &mut Random, all: &[T]) -> T {
            all[random.below(all.len() as u64) as usize]
        }
        let compacts = !random.one_in(3);
        let limits = [Some(HOUR), Some(DAY), Some(7 * DAY), None];
        Settings {
            compacts,
            retention_ms: one_of(random, &limits).filter(|_| !compacts || random.one_in(2)),
            max_lag_ms: one_of(random, &[Some(HOUR), Some(HOUR), Some(DAY), None]),
            min_lag_ms: one_of(random, &[0, 0, 10 * MINUTE]),
            delete_retention_ms: one_of(random, &[HOUR, DAY]),
            has_small_segments: random.one_in(4),
            durability: one_of(random, &[Durability::Disk, Durability::PageCache]),
            has_wrong_times: random.one_in(2),
            short_runs: one_of(random, &[0, 5, 10]),
        }
    }

    fn config(&self) -> TopicConfig {
        let policy = match (self.compacts, self.retention_ms) {
            (false, _) => "delete",
            (true, None) => "compact",
            (true, Some(_)) => "compact,delete",
        };
        let mut config = TopicConfig::from_properties([("cleanup.policy", policy)])
            .unwrap()
            .durability(self.durability)
            .retention(self.retention_ms.map(i64::unsigned_abs).map(Duration::from_millis))
            .min_compaction_lag(Duration::from_millis(self.min_lag_ms.unsigned_abs()))
            .delete_retention(Duration::from_millis(self.delete_retention_ms.unsigned_abs()));
        if let Some(ms) = self.max_lag_ms {
            config = config.max_compaction_lag(Duration::from_millis(ms.unsigned_abs()));
        }
        if self.has_small_segments { config.segment_bytes(1_024) } else { config }
    }

    /// For how long a segment may be written.
    fn span(&self, ms: i64) -> i64 {
        if self.has_wrong_times { 2 * ms } else { ms }
    }

    /// How long after it was written a record is deleted at the latest.
    fn deleted_within(&self) -> Option<i64> {
        let merged = |ms: i64| if self.compacts { ms / 4 } else { 0 };
        self.retention_ms.map(|ms| ms + self.span(ms / 4) + merged(ms) + SLACK)
    }

    /// How long after it was written a record is compacted at the latest.
    fn compacted_within(&self) -> Option<i64> {
        self.max_lag_ms.filter(|_| self.compacts).map(|ms| self.span(ms) + self.min_lag_ms + SLACK)
    }
}

/// A committed record.
#[derive(Clone, Debug)]
struct Written {
    key: u64,
    value: Option<String>,
    at_ms: i64,
    /// The time from which its age counts.
    counts_from_ms: i64,
    /// When the store first had the chance to compact it, after that had become due.
    compacted_ms: Option<i64>,
}

struct World {
    random: Random,
    settings: Settings,
    clock: ManualClock,
    disk: SimDisk,
    /// By offset.
    history: BTreeMap<i64, Written>,
    sent: u64,
    removed: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let mut random = Random(seed);
        let (settings, clock) = (Settings::draw(&mut random), ManualClock::new(1_790_000_000_000));
        let world = World {
            random,
            settings,
            clock,
            disk: crash_disk(seed),
            history: BTreeMap::new(),
            sent: 0,
            removed: 0,
        };
        world.pass(world.random.clone().below(DAY as u64) as i64);
        world.open().create_topic("t", settings.config()).unwrap();
        world
    }

    fn open(&self) -> Store {
        manual(&self.clock).disk(&self.disk).open(DIR).unwrap()
    }

    fn pass(&self, ms: i64) {
        self.clock.advance(Duration::from_millis(ms.unsigned_abs()));
        self.disk.set_time_ms(self.clock.now_ms());
    }

    fn pause(&mut self) -> i64 {
        let most = [MINUTE, HOUR, 3 * HOUR, 2 * DAY, 20 * DAY][self.random.below(5) as usize];
        self.random.below(most as u64) as i64
    }

    /// Writes some records: without a transaction, or in one that commits or aborts.
    fn write(&mut self, store: &Store, producer: &logstead::Producer) {
        let (now, topic) = (self.clock.now_ms(), store.topic("t").unwrap());
        let transaction = self.random.one_in(2).then(|| producer.begin().unwrap());
        let mut written = Vec::new();
        for _ in 0..=self.random.below(3) {
            self.sent += 1;
            let (key, value) =
                (self.random.below(5), (!self.random.one_in(4)).then(|| self.sent.to_string()));
            let timestamp = match self.random.below(8) {
                0 if self.settings.has_wrong_times => now * 1_000,
                1 if self.settings.has_wrong_times => now - self.random.below(10 * DAY as u64) as i64,
                _ => now,
            };
            let name = key.to_string();
            let mut record = Record::to(&topic).key(&name).timestamp_ms(timestamp);
            if let Some(value) = &value {
                record = record.value(value);
            }
            let sent = transaction.as_ref().map_or_else(|| producer.send(record), |txn| txn.send(record));
            let offset = sent.unwrap().wait().unwrap().offset;
            written.push((
                offset,
                Written { key, value, at_ms: now, counts_from_ms: timestamp.min(now), compacted_ms: None },
            ));
        }
        match transaction {
            Some(transaction) if self.random.one_in(3) => return transaction.abort().unwrap(),
            Some(transaction) => transaction.commit().unwrap(),
            None => {}
        }
        self.history.extend(written);
    }

    /// Does what is due, and returns how long the store may be left alone.
    fn maintain(&mut self, store: &Store) -> i64 {
        for _ in 0..100 {
            let next = store.maintain().unwrap().next_due.unwrap();
            if !next.is_zero() {
                return next.as_millis() as i64;
            }
        }
        panic!("the store does not come to rest");
    }

    /// Lets time pass in an open store. In most of a long pause the machine sleeps.
    fn wait(&mut self, store: &Store, ms: i64) {
        let asleep = (ms - 2 * HOUR).max(0);
        self.maintain(store);
        self.pass(asleep);
        let end = self.clock.now_ms() + ms - asleep;
        loop {
            let (next, left) = (self.maintain(store), end - self.clock.now_ms());
            self.pass(next.min(left));
            if next > left {
                break;
            }
        }
        self.check(store);
    }

    fn long_run(&mut self) {
        let store = self.open();
        let producer = store.producer().unwrap();
        for _ in 0..=self.random.below(3) {
            // No traffic, a burst, or steady traffic.
            let (count, gap) =
                [(0, 0), (8, 0), (6, 13 * MINUTE), (6, 11 * HOUR)][self.random.below(4) as usize];
            for _ in 0..count {
                self.write(&store, &producer);
                if gap > 0 {
                    self.wait(&store, gap);
                }
            }
            let pause = self.pause();
            self.wait(&store, SLACK + pause);
        }
        if self.random.one_in(3) {
            self.disk = self.disk.kill();
        }
    }

    fn short_run(&mut self) {
        let mut writes = self.random.below(3);
        loop {
            let store =
                crate::common::options().clock(self.clock.clone()).disk(&self.disk).open(DIR).unwrap();
            let producer = store.producer().unwrap();
            (0..std::mem::take(&mut writes)).for_each(|_| self.write(&store, &producer));
            let closing = Instant::now();
            store.close().unwrap();
            // On a busy machine the time for closing can run out. Then the next run continues.
            if closing.elapsed() < Duration::from_secs(1) {
                break;
            }
        }
        self.check(&manual(&self.clock).disk(&self.disk).open_read_only(DIR).unwrap());
    }

    fn check(&mut self, store: &Store) {
        let (now, settings) = (self.clock.now_ms(), self.settings);
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
        let (mut found, mut last_found) = (BTreeSet::new(), BTreeMap::new());
        for records in partition.scan(partition.try_log_start_offset().unwrap()) {
            for record in &records.unwrap() {
                let written = self.history.get(&record.offset()).expect("an aborted record is visible");
                assert_eq!(record.value(), written.value.as_deref().map(str::as_bytes));
                found.insert(record.offset());
                last_found.insert(written.key, record.offset());
            }
        }
        // The records that replace each one, from the last to the first.
        let mut later: BTreeMap<u64, Written> = BTreeMap::new();
        for (offset, written) in self.history.iter_mut().rev() {
            let is_over = |ms: Option<i64>, since: i64| ms.is_some_and(|ms| now > since + ms);
            if is_over(settings.compacted_within(), written.at_ms) {
                written.compacted_ms.get_or_insert(now);
            }
            let replaced = later.insert(written.key, written.clone()).filter(|_| settings.compacts);
            let is_tombstone = settings.compacts && written.value.is_none();
            let which = || format!("offset {offset}, {} ms after {written:?}", now - written.at_ms);
            if found.contains(offset) {
                assert!(!is_over(settings.deleted_within(), written.at_ms), "not deleted: {}", which());
                assert!(replaced.is_none_or(|by| by.compacted_ms.is_none()), "not compacted: {}", which());
                let stays = Some(settings.delete_retention_ms * 5 / 4 + SLACK).filter(|_| is_tombstone);
                assert!(
                    !written.compacted_ms.is_some_and(|at| is_over(stays, at)),
                    "tombstone kept: {}",
                    which()
                );
                continue;
            }
            let has_expired = is_over(settings.retention_ms, written.counts_from_ms);
            let is_replaced = replaced.is_some() && now >= written.counts_from_ms + settings.min_lag_ms;
            let was_seen = is_tombstone && now >= written.at_ms + settings.delete_retention_ms;
            assert!(has_expired || is_replaced || was_seen, "removed early: {}", which());
            let is_last = last_found.get(&written.key).is_none_or(|last| last > offset);
            assert!(is_last, "the key has an old value again: {}", which());
        }
        self.removed = self.history.len() - found.len();
        let segments =
            self.disk.files().iter().filter(|file| file.extension().is_some_and(|it| it == "log")).count();
        // The partitions of the store's own topics are counted too.
        let of_size = if settings.has_small_segments { self.sent as usize / 2 } else { 0 };
        assert!(segments <= 24 + of_size, "{segments} segments");
    }
}

#[test]
fn records_are_removed_neither_early_nor_late_whatever_the_traffic_and_the_run_times() {
    let (seed, schedules) = (seed(), crate::common::fewer(cases(6, 400)));
    let removed = std::sync::Mutex::new(0);
    in_parallel(schedules, |i| {
        let seed = seed.wrapping_add(i as u64);
        let mut world = World::new(seed);
        let settings = world.settings;
        telling(
            || format!("replay with LOGSTEAD_SEED={seed}: {settings:?}"),
            || {
                for _ in 0..if settings.short_runs == 0 { 4 } else { 12 } {
                    if world.random.below(10) < settings.short_runs {
                        world.short_run()
                    } else {
                        world.long_run()
                    }
                    let pause = world.pause();
                    world.pass(pause);
                }
            },
        );
        *removed.lock().unwrap() += world.removed;
    });
    assert!(removed.into_inner().unwrap() > schedules);
}

#[test]
fn a_year_of_one_record_a_day_leaves_few_files_in_topics_that_keep_everything() {
    let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(1_790_000_000_000));
    let open = || manual(&clock).disk(&disk).open(DIR).unwrap();
    let (mut store, names) =
        (open(), Vec::from_iter((0..crate::common::plain_or(5, 20)).map(|number| format!("t{number}"))));
    names.iter().for_each(|name| drop(store.create_topic(name, TopicConfig::keep_all()).unwrap()));
    for day in 1..=365 {
        store
            .producer()
            .unwrap()
            .send_all(names.iter().map(|name| Record::to(name).value(&[1; 100])))
            .unwrap();
        clock.advance(Duration::from_secs(86_400));
        store.maintain().unwrap();
        if day % 30 == 0 {
            store.close().unwrap();
            store = open();
        }
    }
    assert_eq!(store.topic("t3").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap().len(), 365);
    assert!(disk.files().len() <= 10 * names.len(), "{} files", disk.files().len());
}

#[test]
fn a_key_that_is_written_once_expires_although_its_segment_is_compacted_again_and_again() {
    let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(1_790_000_000_000));
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    let both = CleanupPolicy::COMPACT_DELETE;
    let topic = store
        .create_topic(
            "t",
            TopicConfig::default().cleanup_policy(both).retention(Duration::from_millis(4 * 3_600_000)),
        )
        .unwrap();
    let producer = store.producer().unwrap();
    for key in ["once"].into_iter().chain(["often"; 12]) {
        producer.send(Record::to(&topic).key(key).value("v")).unwrap().wait().unwrap();
        store.compact_now("t").unwrap();
        clock.advance(Duration::from_secs(1_800));
        store.maintain().unwrap();
    }
    assert!(topic.partition(0).unwrap().try_log_start_offset().unwrap() > 0);
}
