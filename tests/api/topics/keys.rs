//! Compares every answer of the index by keys and headers with a plain scan of the log.
//!
//! Random schedules append, search, compact, delete, change the settings, close, kill and cut the power, and
//! they damage and remove index files. The index files are tiny, so that there are many of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::reading::KeyRecords;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Compression, Durability, ErrorKind, IsolationLevel, Partition, Record, Store,
    TopicConfig, header,
};

use crate::common::{self, Random, in_parallel, manual, seed, soak, telling};

const DIR: &str = "/s/data";
const KEYS: u64 = 12;
const TAGS: u64 = 5;

/// A record as the test compares it: its offset, key, value, and the values of its headers named `tag`.
type Row = (i64, Option<Vec<u8>>, Option<Vec<u8>>, Vec<Vec<u8>>);

fn row(record: logstead::RecordRef<'_>) -> Row {
    let tags = record.headers().iter().filter(|header| header.key == "tag");
    (
        record.offset(),
        record.key().map(<[u8]>::to_vec),
        record.value().map(<[u8]>::to_vec),
        tags.map(|tag| tag.value.unwrap_or_default().to_vec()).collect(),
    )
}

fn scan(partition: &Partition) -> Vec<Row> {
    let records = partition.scan(partition.try_log_start_offset().unwrap()).map(Result::unwrap);
    records.flat_map(|records| records.iter().map(row).collect::<Vec<_>>()).collect()
}

fn rows(found: KeyRecords) -> Vec<Row> {
    found.map(|record| row(record.unwrap().record())).collect()
}

fn key(number: u64) -> String {
    format!("k{number}")
}

fn tag(number: u64) -> String {
    format!("t{number}")
}

struct World {
    random: Random,
    clock: ManualClock,
    disk: SimDisk,
    store: Store,
    run_entries: usize,
    appended: u64,
    /// Whether the disk may currently fail operations.
    faulty: bool,
    searches: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
        let mut random = Random(seed);
        let run_entries = 1 + random.below(40) as usize;
        let store = open(&disk, &clock, run_entries);
        let cleanup = [CleanupPolicy::DELETE, CleanupPolicy::COMPACT, CleanupPolicy::COMPACT_DELETE]
            [random.below(3) as usize];
        let durability = if random.one_in(3) { Durability::PageCache } else { Durability::Disk };
        let codec = if random.one_in(3) { Compression::Lz4 } else { Compression::None };
        let config = TopicConfig::keep_all()
            .cleanup_policy(cleanup)
            .durability(durability)
            .compression(codec)
            .segment_bytes(900)
            .index_interval_bytes(150)
            .delete_retention(Duration::from_secs(1))
            .index_keys(true)
            .index_headers(["tag"]);
        store.create_topic("t", config).unwrap();
        World { random, clock, disk, store, run_entries, appended: 0, faulty: false, searches: 0 }
    }

    fn partition(&self) -> logstead::Result<Partition> {
        self.store.topic("t")?.partition(0)
    }

    fn step(&mut self) {
        match self.random.below(100) {
            0..40 => self.append(),
            40..72 => self.search(),
            72..77 => self.compact(),
            77..80 => self.delete(),
            80..85 => {
                self.clock.advance(Duration::from_millis(self.random.below(1_500)));
                let maintained = self.store.maintain();
                assert!(maintained.is_ok() || self.faulty, "{maintained:?}");
            }
            85..87 => self.change_settings(),
            87..89 => {
                let op = [FaultOp::Write, FaultOp::Create, FaultOp::Remove][self.random.below(3) as usize];
                let kind = if self.random.one_in(2) { FaultKind::NoSpace } else { FaultKind::Io };
                self.disk.fail_nth(op, 1 + self.random.below(30), kind, self.random.one_in(4));
                self.faulty = true;
            }
            89..94 => {
                self.disk.clear_faults();
                let closed = self.store.clone().close();
                assert!(closed.is_ok() || self.faulty, "{closed:?}");
                self.begin_life(self.disk.kill());
            }
            94..97 => self.begin_life(self.disk.kill()),
            _ => {
                let seed = self.random.next();
                self.begin_life(self.disk.crash(seed));
            }
        }
    }

    fn append(&mut self) {
        let Ok(partition) = self.partition() else { return assert!(self.faulty) };
        let needs_keys =
            partition.topic().config().properties().iter().any(|(_, value)| value.contains("compact"));
        let mut records = Vec::new();
        for _ in 0..1 + self.random.below(6) {
            self.appended += 1;
            let key = (needs_keys || !self.random.one_in(5)).then(|| key(self.random.below(KEYS)));
            let tags: Vec<String> = (0..self.random.below(4)).map(|_| tag(self.random.below(TAGS))).collect();
            let value = (!self.random.one_in(6)).then(|| format!("value {}", self.appended));
            records.push((key, tags, value));
        }
        let headers = |tags: &[String]| -> Vec<(&'static str, String)> {
            tags.iter().map(|tag| ("tag", tag.clone())).chain([("other", "t1".to_owned())]).collect()
        };
        let headers: Vec<_> = records.iter().map(|(_, tags, _)| headers(tags)).collect();
        let headers: Vec<Vec<_>> =
            headers.iter().map(|all| all.iter().map(|(name, value)| header(name, value)).collect()).collect();
        let records = records.iter().zip(&headers).map(|((key, _, value), headers)| {
            let record = Record::to("t").headers(headers);
            let record = if let Some(key) = key { record.key(key) } else { record };
            if let Some(value) = value { record.value(value) } else { record }
        });
        let acks = if self.random.one_in(2) { Acks::All } else { Acks::Leader };
        let appended = partition.append(records, None, acks);
        assert!(appended.is_ok() || self.faulty, "{appended:?}");
    }

    /// Compares some answers with a scan.
    fn search(&mut self) {
        let Ok(partition) = self.partition() else { return assert!(self.faulty) };
        let there = scan(&partition);
        let (start, end) =
            (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap());
        let config = partition.topic().config();
        for _ in 0..6 {
            self.searches += 1;
            let offsets = match self.random.below(3) {
                0 => 0..i64::MAX,
                _ => {
                    let from = start + self.random.below((end - start + 2) as u64) as i64;
                    from..from + self.random.below((end - from + 2) as u64) as i64
                }
            };
            let wanted = key(self.random.below(KEYS + 1));
            let has_key = |row: &&Row| row.1.as_deref() == Some(wanted.as_bytes());
            match partition.of_key(&wanted, offsets.clone()) {
                Ok(found) => {
                    assert_eq!(
                        self.read_from_both_ends(found),
                        expected(&there, &offsets, has_key),
                        "{wanted} in {offsets:?}"
                    );
                    let last = partition.last_of(&wanted).unwrap().map(|record| row(record.record()));
                    assert_eq!(last.as_ref(), there.iter().rfind(has_key), "the last one of {wanted}");
                }
                Err(error) => self.check_refusal(&error, &config, "logstead.index.keys", "true"),
            }
            let wanted = tag(self.random.below(TAGS + 1));
            let has_tag = |row: &&Row| row.3.iter().any(|tag| tag == wanted.as_bytes());
            match partition.of_header("tag", &wanted, offsets.clone()) {
                Ok(found) => {
                    assert_eq!(
                        self.read_from_both_ends(found),
                        expected(&there, &offsets, has_tag),
                        "{wanted} in {offsets:?}"
                    );
                }
                Err(error) => self.check_refusal(&error, &config, "logstead.index.headers", "tag"),
            }
        }
    }

    /// A search is refused only if there is no such index.
    fn check_refusal(&self, error: &logstead::Error, config: &TopicConfig, setting: &str, value: &str) {
        let is_on = config.properties().iter().any(|(name, on)| *name == setting && on.contains(value));
        assert!(!is_on && matches!(error.kind(), ErrorKind::NotIndexed { .. }), "{error}");
    }

    /// Takes records from the front and the back in random order, and returns them in order.
    fn read_from_both_ends(&mut self, mut found: KeyRecords) -> Vec<Row> {
        let (mut front, mut back) = (Vec::new(), Vec::new());
        let only = self.random.below(3);
        loop {
            let from_back = only == 1 || only == 2 && self.random.one_in(2);
            let next = if from_back { found.next_back() } else { found.next() };
            let Some(record) = next else { break };
            let row = row(record.unwrap().record());
            if from_back { back.push(row) } else { front.push(row) }
        }
        assert!(found.next().is_none() && found.next_back().is_none());
        front.into_iter().chain(back.into_iter().rev()).collect()
    }

    fn compact(&mut self) {
        match self.store.compact_now("t") {
            Ok(_) => {}
            Err(error) => {
                assert!(self.faulty || matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{error}");
            }
        }
        self.search();
    }

    fn delete(&mut self) {
        let Ok(partition) = self.partition() else { return assert!(self.faulty) };
        let (start, end) =
            (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap());
        let before = start + self.random.below((end - start + 1) as u64) as i64 / 2;
        match self.store.delete_records("t", 0, before) {
            Ok(_) => {}
            Err(error) => {
                assert!(self.faulty || matches!(error.kind(), ErrorKind::NotDeletable { .. }), "{error}");
            }
        }
    }

    fn change_settings(&mut self) {
        let Ok(topic) = self.store.topic("t") else { return assert!(self.faulty) };
        let headers = [&["tag"][..], &[], &["tag", "other"]][self.random.below(3) as usize];
        let config = topic.config().index_keys(!self.random.one_in(4)).index_headers(headers.iter().copied());
        let altered = self.store.update_topic("t", config);
        assert!(altered.is_ok() || self.faulty, "{altered:?}");
    }

    /// Simulates a new process after the old one died. Some index files are damaged in between.
    fn begin_life(&mut self, disk: SimDisk) {
        self.faulty = false;
        for path in index_files(&disk) {
            let len = disk.read_file(&path).unwrap().len() as u64;
            match self.random.below(12) {
                0 if len > 0 => disk.rot(&path, self.random.below(len), 1 << self.random.below(8)).unwrap(),
                1 => {
                    let bytes = disk.read_file(&path).unwrap();
                    disk.write_file(&path, &bytes[..self.random.below(len + 1) as usize]).unwrap();
                }
                2 => disk.write_file(&path, vec![0; len as usize]).unwrap(),
                _ => {}
            }
        }
        let store = open(&disk, &self.clock, self.run_entries);
        // Dropping the old store can still write, but only to the old disk.
        drop(std::mem::replace(&mut self.store, store));
        self.disk = disk;
        self.search();
    }
}

fn expected(there: &[Row], offsets: &Range<i64>, is: impl Fn(&&Row) -> bool) -> Vec<Row> {
    there.iter().filter(|row| offsets.contains(&row.0)).filter(is).cloned().collect()
}

fn open(disk: &SimDisk, clock: &ManualClock, run_entries: usize) -> Store {
    manual(clock).disk(disk).index_run_entries(run_entries).open(DIR).unwrap()
}

fn index_files(disk: &SimDisk) -> Vec<PathBuf> {
    let is_index = |path: &PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with("keys-");
    disk.files().into_iter().filter(is_index).collect()
}

fn run_schedules(schedules: usize) {
    let seed = seed();
    in_parallel(schedules, |i| {
        let seed = seed + i as u64;
        telling(
            || format!("replay this schedule alone with LOGSTEAD_SEED={seed}"),
            || {
                let mut world = World::new(seed);
                (0..60).for_each(|_| world.step());
                world.disk.clear_faults();
                assert!(world.searches > 0);
            },
        );
    });
}

#[test]
fn every_answer_is_that_of_a_scan() {
    run_schedules(crate::common::fewer(common::cases(4, 30)));
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it with more cases"]
fn every_answer_is_that_of_a_scan_in_five_thousand_schedules() {
    run_schedules(if soak() { 100_000 } else { 5_000 });
}

/// Writes and deletes keys while their topic grows, with timestamps that tell nothing. The index is switched on at the
/// end. With every third seed the topic grows once, and has no record of it, as after an earlier version.
fn check_growth(seed: u64) {
    let (mut random, is_recorded) = (Random(seed), !seed.is_multiple_of(3));
    let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(1_700_000_000_000));
    let mut store = open(&disk, &clock, 1_000);
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    store.create_topic("t", config.partitions(1 + random.below(3) as u32)).unwrap();
    let mut written = BTreeMap::<String, Vec<Option<Vec<u8>>>>::new();
    for round in 0..4 {
        // The records are still in the producer when the topic grows.
        let producer = store.producer().unwrap();
        for number in 0..30 {
            let (key, value) = (key(random.below(25)), (!random.one_in(3)).then(|| vec![round, number]));
            let record = Record::to("t").key(&key).timestamp_ms(random.below(3) as i64);
            producer.send(value.as_ref().map_or(record, |value| record.value(value))).unwrap();
            written.entry(key).or_default().push(value);
        }
        if round == 2 || is_recorded && random.one_in(2) {
            let partitions = store.topic("t").unwrap().partitions() + 1 + random.below(2) as u32;
            store.update_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
        }
        producer.close().unwrap();
        if !is_recorded || random.one_in(3) {
            store.close().unwrap();
            for file in disk.files().iter().filter(|file| !is_recorded && file.ends_with("logstead-growth")) {
                disk.delete_file(file).unwrap();
            }
            store = open(&disk, &clock, 1_000);
        }
    }
    // No other partition has these keys, so their tombstones go.
    let unused = ["u", "v", "w", "x"];
    store.producer().unwrap().send_all(unused.map(|key| Record::to("t").key(key))).unwrap();
    store.update_topic("t", TopicConfig::default().index_keys(true)).unwrap();
    let topic = store.topic("t").unwrap();
    for (key, values) in &written {
        let found = || topic.of_key(key, ..).unwrap().map(|record| row(record.unwrap().record()).2);
        assert_eq!(Vec::from_iter(found()), *values, "{key}");
        assert!(found().rev().eq(values.iter().rev().cloned()), "{key}");
    }
    for name in ["written", "compacted", "without-tombstones"] {
        let app = logstead::stream::Builder::new(name);
        app.table::<String, Vec<u8>>("t").named("rows");
        let running = app.start(&store).unwrap();
        assert!(running.wait_caught_up(Duration::from_secs(60)).unwrap());
        for (key, values) in &written {
            let last = topic.last_of(key).unwrap().and_then(|record| row(record.record()).2);
            let in_table = running.table::<String, Vec<u8>>("rows").unwrap().get(key).unwrap();
            assert_eq!([Some(&last), Some(&in_table)], [values.last(); 2], "{key} {name}");
        }
        running.stop().unwrap();
        clock.advance(Duration::from_secs(2 * 86_400));
        store.compact_now("t").unwrap();
    }
    assert!(unused.iter().all(|key| topic.last_of(key).unwrap().is_none()));
    assert_eq!(store.compact_now("t").unwrap(), [], "tombstones that stay cause no pass at once");
}

#[test]
fn searches_tables_and_compaction_keep_the_order_of_each_key_when_a_topic_grows() {
    let first = seed();
    in_parallel(common::fewer(common::cases(12, 200)), |number| {
        let seed = first + number as u64;
        telling(|| format!("replay with LOGSTEAD_SEED={seed}"), || check_growth(seed));
    });
}

#[test]
fn a_key_keeps_its_order_if_it_is_sent_during_growths_and_read_by_another_store() {
    let disk = SimDisk::in_memory();
    let store = Store::options().disk(&disk).open(DIR).unwrap();
    indexed(&store, 1);
    let beside = Store::options().disk(&disk).open_read_only(DIR).unwrap().topic("t").unwrap();
    let (producer, mut sent) = (store.producer().unwrap(), 0);
    std::thread::scope(|scope| {
        let grow = |count| store.update_topic("t", TopicConfig::default().partitions(count)).unwrap();
        let growing = scope.spawn(move || (2..7).for_each(grow));
        while sent < 100 || sent < 10_000 && !growing.is_finished() {
            sent += 1;
            producer.send(Record::to("t").key(&key(sent % 5)).timestamp_ms(10_000 - sent as i64)).unwrap();
        }
    });
    producer
        .send_all([0, 1, 2, 3, 4].map(key).iter().map(|key| Record::to("t").key(key).timestamp_ms(0)))
        .unwrap();
    for number in 0..5 {
        let found =
            beside.of_key(&key(number), ..).unwrap().map(|record| record.unwrap().record().timestamp_ms());
        let expected = (1..=sent).filter(|sent| sent % 5 == number).map(|sent| 10_000 - sent as i64);
        assert!(found.eq(expected.chain([0])), "{number}");
    }
}

#[test]
fn a_reader_follows_the_growth_of_a_topic_that_was_created_after_it_has_opened() {
    let disk = SimDisk::in_memory();
    let store = Store::options().disk(&disk).open(DIR).unwrap();
    let reader = Store::options().disk(&disk).open_read_only(DIR).unwrap();
    indexed(&store, 1);
    let beside = reader.topic("t").unwrap();
    store.update_topic("t", TopicConfig::default().partitions(4)).unwrap();
    assert_eq!(beside.partitions(), 4);
}

#[test]
fn timestamps_order_the_records_of_a_producer_that_keeps_its_partitions_among_the_others() {
    let store = Store::in_memory().unwrap();
    let topic = indexed(&store, 1);
    let named = store.producer_with(logstead::ProducerConfig::default().producer_name("import")).unwrap();
    let old = named.partition_for_key("t", "a").unwrap();
    store.update_topic("t", TopicConfig::default().partitions(3)).unwrap();
    assert_eq!((named.partition_for_key("t", "a").unwrap(), topic.partition_for_key("a")), (old, 1));
    for time in 0..5 {
        let record = Record::to("t").key("a").timestamp_ms(time);
        named.send_all([if time % 2 == 0 { record.partition(old) } else { record }]).unwrap();
        assert_eq!(topic.last_of("a").unwrap().unwrap().record().timestamp_ms(), time);
        assert!(
            topic.of_key("a", ..).unwrap().map(|record| record.unwrap().record().timestamp_ms()).eq(0..=time)
        );
    }
}

fn indexed(store: &Store, partitions: u32) -> logstead::Topic {
    let config = TopicConfig::keep_all().index_keys(true).partitions(partitions);
    store.create_topic("t", config).unwrap()
}

fn put(topic: &logstead::Topic, key: &str, value: &str) {
    let partition = topic.partition(topic.partition_for_key(key)).unwrap();
    partition.append([Record::to(topic).key(key).value(value)], None, Acks::All).unwrap();
}

#[test]
fn a_search_without_an_index_says_what_to_do() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default().index_headers(["tag"])).unwrap();
    let partition = topic.partition(0).unwrap();
    let errors = [
        partition.last_of("k").unwrap_err(),
        partition.of_key("k", ..).unwrap_err(),
        partition.of_header("type", "x", ..).unwrap_err(),
        topic.last_of("k").unwrap_err(),
        topic.of_key("k", ..).unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error.kind(), ErrorKind::NotIndexed { .. }), "{error}");
        assert!(error.to_string().contains("Store::update_topic"), "{error}");
    }
    assert_eq!(partition.of_header("tag", "x", ..).unwrap().count(), 0);
}

#[test]
fn a_topic_finds_records_that_were_stored_before_it_got_more_partitions() {
    let store = Store::in_memory().unwrap();
    let topic = indexed(&store, 1);
    let keys: Vec<String> = (0..40).map(|i| format!("key-{i}")).collect();
    for (round, partitions) in [1, 3, 8].into_iter().enumerate() {
        store.update_topic("t", topic.config().partitions(partitions)).unwrap();
        keys.iter().filter(|key| !key.ends_with('7')).for_each(|key| put(&topic, key, &round.to_string()));
        if round == 0 {
            keys.iter().filter(|key| key.ends_with('7')).for_each(|key| put(&topic, key, "once"));
        }
    }
    for key in &keys {
        let values = |found: KeyRecords| -> BTreeSet<Vec<u8>> {
            rows(found).into_iter().filter_map(|row| row.2).collect()
        };
        let last = topic.last_of(key).unwrap().unwrap();
        let all = values(topic.of_key(key, ..).unwrap());
        if key.ends_with('7') {
            assert_eq!((last.record().value(), all.len()), (Some(b"once".as_slice()), 1));
        } else {
            assert_eq!((last.record().value(), all.len()), (Some(b"2".as_slice()), 3), "{key}");
            let backwards = topic.of_key(key, ..).unwrap().rev().map(|record| row(record.unwrap().record()));
            let mut backwards: Vec<Row> = backwards.collect();
            backwards.reverse();
            assert_eq!(backwards, rows(topic.of_key(key, ..).unwrap()));
        }
    }
}

#[test]
fn wait_committed_returns_when_records_are_durable_and_refuses_an_end_that_does_not_exist() {
    let disk = SimDisk::new(1);
    let clock = ManualClock::new(0);
    let store = manual(&clock).disk(&disk).open(DIR).unwrap();
    let partition = store.create_topic("t", TopicConfig::default()).unwrap().partition(0).unwrap();
    let receipt = partition.append([Record::to("t").value("v")], None, Acks::Leader).unwrap();
    assert_eq!((receipt.offsets.end, partition.try_high_watermark().unwrap()), (1, 0));
    assert!(!partition.wait_committed(1, Some(Duration::ZERO)).unwrap());
    assert!(partition.wait_committed(1, Some(Duration::MAX)).unwrap());
    assert_eq!(partition.try_high_watermark().unwrap(), 1);
    assert!(partition.wait_committed(0, None).unwrap());
    let error = partition.wait_committed(2, None).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { requested: 2, .. }), "{error}");
}

#[test]
fn a_reader_beside_the_writer_finds_new_records_and_writes_no_file() {
    let disk = SimDisk::in_memory();
    let clock = ManualClock::new(0);
    let writer = manual(&clock).disk(&disk).index_run_entries(10).open(DIR).unwrap();
    let topic = indexed(&writer, 1);
    let reader = manual(&clock).disk(&disk).index_run_entries(10).open_read_only(DIR).unwrap();
    let read = reader.topic("t").unwrap().partition(0).unwrap();
    for i in 0..200 {
        put(&topic, &format!("k{}", i % 7), &i.to_string());
        let files = index_files(&disk);
        let last = read.last_of(&format!("k{}", i % 7)).unwrap().unwrap();
        assert_eq!(last.record().value(), Some(i.to_string().as_bytes()));
        assert_eq!(index_files(&disk), files);
        if i % 3 == 0 {
            topic.last_of("k1").unwrap();
        }
    }
    assert_eq!(read.of_key("k3", ..).unwrap().count(), 200 / 7 + 1);
}

#[test]
fn each_isolation_level_finds_the_records_that_it_reads() {
    let store = Store::in_memory().unwrap();
    let topic = indexed(&store, 1);
    let producer = store.producer().unwrap();
    let send = |end: &str, count: usize| {
        let txn = producer.begin().unwrap();
        for i in 0..count {
            let record = Record::to("t").key(if i % 3 == 0 { "a" } else { "b" }).value(end);
            txn.send(record).unwrap().wait().unwrap();
        }
        txn
    };
    let partition = |level| topic.partition(0).unwrap().isolation_level(level);
    let all = partition(IsolationLevel::ReadUncommitted);
    let committed = partition(IsolationLevel::ReadCommitted);
    let check = || {
        for partition in [&all, &committed] {
            let there = scan(partition);
            for key in ["a", "b", "c"] {
                let has_key = |row: &&Row| row.1.as_deref() == Some(key.as_bytes());
                let wanted = expected(&there, &(0..i64::MAX), has_key);
                assert_eq!(rows(partition.of_key(key, ..).unwrap()), wanted, "{key}");
                let last = partition.last_of(key).unwrap().map(|record| row(record.record()));
                assert_eq!(last.as_ref(), wanted.last(), "{key}");
            }
        }
    };
    for round in 0..3 {
        send("committed", 2 + round).commit().unwrap();
        check();
        send("aborted", 5).abort().unwrap();
        check();
    }
    let open = send("open", 4);
    check();
    assert_eq!(all.last_of("b").unwrap().unwrap().record().value(), Some(b"open".as_slice()));
    assert_eq!(committed.last_of("b").unwrap().unwrap().record().value(), Some(b"committed".as_slice()));
    assert!(all.of_key("a", ..).unwrap().count() > committed.of_key("a", ..).unwrap().count());
    open.commit().unwrap();
    check();
    assert_eq!(committed.last_of("b").unwrap().unwrap().record().value(), Some(b"open".as_slice()));
}

#[test]
fn after_an_orderly_stop_no_record_is_read_again() {
    let disk = SimDisk::in_memory();
    let clock = ManualClock::new(0);
    let open = || manual(&clock).disk(&disk).open(DIR).unwrap();
    let store = open();
    let topic = indexed(&store, 1);
    (0..300).for_each(|i| put(&topic, &format!("k{i}"), "v"));
    assert!(topic.last_of("k7").unwrap().is_some());
    drop(topic);
    store.close().unwrap();
    assert_eq!(index_files(&disk).len(), 1);
    let store = open();
    let topic = store.topic("t").unwrap();
    let partition = topic.partition(0).unwrap();
    let read = || store.stats().topics[0].partitions[0].figures.read.records;
    let before = read();
    assert!(partition.last_of("k7").unwrap().is_some() && partition.last_of("none").unwrap().is_none());
    assert!(read() - before <= 3, "{} records were read", read() - before);
}

/// Waits until the store's threads have brought about what `is` checks.
fn wait_until(store: &Store, is: impl Fn(&logstead::stats::PartitionMetrics) -> bool) {
    let start = std::time::Instant::now();
    while !is(&store.stats().total()) {
        assert!(start.elapsed() < Duration::from_secs(100), "{:?}", store.stats().total());
        std::thread::yield_now();
    }
}

#[test]
fn the_store_indexes_and_merges_in_the_background_and_removes_an_index_that_is_switched_off() {
    let disk = SimDisk::in_memory();
    let store = Store::options().disk(&disk).index_run_entries(100).open(DIR).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let partition = topic.partition(0).unwrap();
    let append = |count: usize| {
        let keys: Vec<String> = (0..count).map(|i| format!("k{i}")).collect();
        let records = keys.iter().map(|key| Record::to("t").key(key));
        partition.append(records, None, Acks::All).unwrap();
    };
    append(2_000);
    assert_eq!(store.stats().total().index_entries, 0);
    store.update_topic("t", topic.config().index_keys(true)).unwrap();
    wait_until(&store, |figures| figures.index_entries >= 1_950);
    // The thread is waiting now, or about to. The next records wake it.
    for _ in 0..3 {
        let before = store.stats().total().index_entries;
        append(500);
        wait_until(&store, |figures| figures.index_entries >= before + 450);
    }
    // 3,500 entries are 35 files of 100, which are merged by eight.
    let start = std::time::Instant::now();
    while index_files(&disk).len() > 14 {
        assert!(start.elapsed() < Duration::from_secs(100), "{:?}", index_files(&disk));
        std::thread::yield_now();
    }
    assert_eq!(partition.of_key("k7", ..).unwrap().count(), 4);
    assert!(store.stats().total().index_bytes > 3_000 * 12);
    store.update_topic("t", topic.config().index_keys(false)).unwrap();
    let start = std::time::Instant::now();
    while !index_files(&disk).is_empty() {
        assert!(start.elapsed() < Duration::from_secs(100), "{:?}", index_files(&disk));
        std::thread::yield_now();
    }
    assert!(partition.last_of("k7").is_err());
    drop((topic, partition));
    store.close().unwrap();
    assert!(index_files(&disk).is_empty());
}

#[test]
fn a_checkpoint_has_the_index_and_works_without_it() {
    let disk = SimDisk::in_memory();
    let clock = ManualClock::new(0);
    let store = manual(&clock).disk(&disk).index_run_entries(20).open(DIR).unwrap();
    let topic = indexed(&store, 1);
    (0..100).for_each(|i| put(&topic, &format!("k{}", i % 30), &i.to_string()));
    assert!(topic.last_of("k1").unwrap().is_some());
    for links in [true, false] {
        disk.set_hard_links(links);
        let to = format!("/s/copy-{links}");
        for round in 0..3 {
            store.checkpoint(&to).unwrap();
            let copied: Vec<PathBuf> =
                index_files(&disk).into_iter().filter(|path| path.starts_with(&to)).collect();
            assert!(!copied.is_empty());
            if round == 1 {
                copied.iter().step_by(2).for_each(|path| disk.write_file(path, b"damaged").unwrap());
            }
            let copy = manual(&clock).disk(&disk).open_read_only(&to).unwrap();
            let copied = copy.topic("t").unwrap();
            for key in (0..31).map(|i| format!("k{i}")) {
                let rows = |topic: &logstead::Topic| rows(topic.of_key(&key, ..).unwrap());
                assert_eq!(rows(&copied), rows(&topic), "{key}");
            }
            (0..30).for_each(|i| put(&topic, &format!("k{i}"), "more"));
            store.maintain().unwrap();
        }
    }
}

#[test]
fn a_damaged_index_file_is_no_damage_to_the_store_and_the_next_search_replaces_it() {
    let disk = SimDisk::in_memory();
    let clock = ManualClock::new(0);
    let open = || manual(&clock).disk(&disk).open(DIR).unwrap();
    let store = open();
    let topic = indexed(&store, 1);
    (0..100).for_each(|i| put(&topic, &format!("k{i}"), "v"));
    assert!(topic.last_of("k7").unwrap().is_some());
    drop(topic);
    store.close().unwrap();
    let verify = || manual(&clock).disk(&disk).verify(DIR).unwrap();
    assert!(verify().is_sound());
    let file = index_files(&disk).pop().unwrap();
    disk.rot(&file, 300, 1).unwrap();
    let damaged = disk.read_file(&file).unwrap();
    assert!(verify().is_sound());
    let store = open();
    let topic = store.topic("t").unwrap();
    assert!((0..100).all(|i| topic.last_of(&format!("k{i}")).unwrap().is_some()));
    drop(topic);
    store.close().unwrap();
    assert_ne!(disk.read_file(&file).unwrap(), damaged);
}

#[test]
fn many_partitions_share_the_memory_for_their_indexes() {
    const MIB: u64 = 1 << 20;
    let disk = SimDisk::in_memory();
    let clock = ManualClock::new(0);
    let store = manual(&clock).disk(&disk).index_memory_bytes(0).open(DIR).unwrap();
    let topic = indexed(&store, 24);
    let keys: Vec<String> = (0..4_096).map(|i| format!("k{i}")).collect();
    let partitions = (0..24).map(|number| topic.partition(number).unwrap());
    let partitions: Vec<Partition> = partitions.collect();
    for partition in &partitions {
        partition.append(keys.iter().map(|key| Record::to("t").key(key)), None, Acks::Leader).unwrap();
        partition.wait_committed(partition.try_log_end_offset().unwrap(), None).unwrap();
        assert_eq!(partition.last_of("k7").unwrap().unwrap().record().offset(), 7);
        assert!(
            store.stats().total().index_memory_bytes <= 2 * MIB + MIB / 4,
            "{}",
            store.stats().total().index_memory_bytes
        );
    }
    // Some had to write their entries to files early.
    assert!((4..24).contains(&index_files(&disk).len()), "{:?}", index_files(&disk));
    assert!(partitions.iter().all(|partition| partition.of_key("k4095", ..).unwrap().count() == 1));
}

#[test]
fn after_a_crash_at_any_operation_every_answer_is_right() {
    let seed = seed();
    let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
    let config =
        TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(700).index_keys(true);
    let store = open(&disk, &clock, 3);
    let topic = store.create_topic("t", config).unwrap();
    disk.record_states(true);
    for i in 0..90 {
        put(&topic, &key(i % 7), &i.to_string());
        if i % 4 == 0 {
            assert!(topic.last_of(&key(i % 7)).unwrap().is_some());
        }
        if i % 9 == 0 {
            clock.advance(Duration::from_millis(200));
            store.maintain().unwrap();
        }
        if i % 40 == 39 {
            store.compact_now("t").unwrap();
        }
    }
    drop(topic);
    store.close().unwrap();
    let points = disk.crash_points();
    let step = if soak() { 1 } else { points.len() / crate::common::fewer(common::cases(15, 150)) + 1 };
    let first = (seed % step as u64) as usize;
    let chosen: Vec<_> = points.iter().skip(first).step_by(step).collect();
    in_parallel(chosen.len(), |i| {
        for disk in chosen[i].states(if soak() { 20 } else { 3 }, seed) {
            let store = open(&disk, &clock, 3);
            let partition = store.topic("t").unwrap().partition(0).unwrap();
            let there = scan(&partition);
            for key in (0..8).map(key) {
                let has_key = |row: &&Row| row.1.as_deref() == Some(key.as_bytes());
                let found = rows(partition.of_key(&key, ..).unwrap());
                assert_eq!(
                    found,
                    expected(&there, &(0..i64::MAX), has_key),
                    "{key} after operation {}",
                    chosen[i].op()
                );
            }
        }
    });
}
