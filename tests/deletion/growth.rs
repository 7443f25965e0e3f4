//! After a compacted topic has grown, a record that the hash has placed replaces those of its key in other partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, IsolationLevel, Record, Store, Topic, TopicConfig};

use crate::common::{self, Random};
use crate::world::DAY;

pub(crate) const LAG: Duration = Duration::from_secs(3_600);

pub(crate) struct Bench {
    pub(crate) disk: SimDisk,
    pub(crate) clock: ManualClock,
    pub(crate) store: Store,
}

pub(crate) fn compacted() -> TopicConfig {
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
    config.max_compaction_lag(LAG)
}

pub(crate) fn keys() -> Vec<String> {
    (0..30).map(|number| format!("key-{number}")).collect()
}

impl Bench {
    pub(crate) fn open(disk: SimDisk, clock: ManualClock) -> Bench {
        disk.set_time_ms(clock.now_ms());
        // Only a part of the keys fits into memory.
        let store = crate::common::with_key(&clock)
            .disk(&disk)
            .cleaner_dedupe_buffer_bytes(2_048)
            .open("/data")
            .unwrap();
        Bench { disk, clock, store }
    }

    pub(crate) fn new(config: TopicConfig) -> Bench {
        let bench = Bench::open(SimDisk::new(1), ManualClock::new(1_800_000_000_000));
        bench.store.create_topic("t", crate::common::plain_by_default(config)).unwrap();
        bench
    }

    pub(crate) fn reopened(self) -> Bench {
        self.store.close().unwrap();
        Bench::open(self.disk, self.clock)
    }

    pub(crate) fn topic(&self) -> Topic {
        self.store.topic("t").unwrap()
    }

    pub(crate) fn grow(&self) {
        let partitions = self.topic().partitions() + 1;
        self.store.update_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
    }

    pub(crate) fn send(&self, record: Record<'_>) {
        self.store.producer().unwrap().send_all([record]).unwrap();
    }

    /// Gives all keys a value, or deletes them.
    pub(crate) fn set_all(&self, value: Option<&str>) {
        let keys = keys();
        let records = keys.iter().map(|key| record(key, value));
        self.store.producer().unwrap().send_all(records).unwrap();
    }

    pub(crate) fn pass(&self, time: Duration) {
        self.clock.advance(time + Duration::from_millis(1));
        self.disk.set_time_ms(self.clock.now_ms());
        while self.store.maintain().unwrap().next_due == Some(Duration::ZERO) {}
    }

    /// Returns the values of each key in all partitions. A tombstone is `None`.
    fn stored(&self) -> BTreeMap<String, Vec<Option<String>>> {
        let mut stored = BTreeMap::<String, Vec<_>>::new();
        for partition in self.topic().iter_partitions() {
            let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
            for records in partition.scan(partition.try_log_start_offset().unwrap()) {
                for record in &records.unwrap() {
                    stored.entry(text(record.key().unwrap())).or_default().push(record.value().map(text));
                }
            }
        }
        stored
    }

    pub(crate) fn count(&self, value: Option<&str>) -> usize {
        self.stored().values().flatten().filter(|stored| stored.as_deref() == value).count()
    }

    pub(crate) fn last_of(&self, key: &str) -> Option<String> {
        self.topic().last_of(key).unwrap()?.value().map(text)
    }
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub(crate) fn record<'r>(key: &'r str, value: Option<&'r str>) -> Record<'r> {
    match value {
        Some(value) => Record::to("t").key(key).value(value),
        None => Record::to("t").key(key),
    }
}

/// Writes, deletes, aborts, grows, restarts and cuts the power at random. The hash places all records.
fn check_bounds(seed: u64) {
    let mut random = Random(seed);
    let first_partitions = 1 + random.below(3) as u32;
    let mut bench = Bench::new(compacted().partitions(first_partitions));
    let keys = keys();
    let mut last = BTreeMap::<String, Option<String>>::new();
    for step in 0..150 {
        let key = &keys[random.below(keys.len() as u64) as usize];
        bench.clock.advance(Duration::from_millis(1));
        match random.below(40) {
            0 | 1 => bench.grow(),
            2 => bench = bench.reopened(),
            3 => bench.pass(LAG / 3),
            4 => bench.pass(2 * DAY),
            5 | 6 => {
                let producer = bench.store.producer().unwrap();
                let transaction = producer.begin().unwrap();
                transaction.send(record(key, None)).unwrap().wait().unwrap();
                transaction.abort().unwrap();
            }
            7 => bench = Bench::open(bench.disk.crash(random.next()), bench.clock),
            _ => {
                let value = if random.one_in(3) { None } else { Some(step.to_string()) };
                bench.send(record(key, value.as_deref()));
                last.insert(key.clone(), value);
            }
        }
        assert_eq!(bench.last_of(key), last.get(key).cloned().flatten(), "{key} in step {step}");
    }
    bench.pass(LAG);
    let mut values = bench.stored();
    for stored in values.values_mut() {
        stored.retain(Option::is_some);
    }
    values.retain(|_, stored| !stored.is_empty());
    last.retain(|_, value| value.is_some());
    let expected = BTreeMap::from_iter(last.into_iter().map(|(key, value)| (key, vec![value])));
    assert_eq!(values, expected, "after max.compaction.lag.ms");
    bench.pass(DAY + DAY / 4);
    assert_eq!(bench.stored(), expected, "after 1.25 times delete.retention.ms");
}

#[test]
fn the_bounds_of_compaction_hold_through_growths_and_restarts() {
    let first = common::seed();
    common::in_parallel(common::fewer(common::cases(12_usize, 200)), |number| {
        let seed = first + number as u64;
        common::telling(|| format!("replay with LOGSTEAD_SEED={seed}"), || check_bounds(seed));
    });
}

#[test]
fn no_power_cut_during_the_removal_loses_a_key_or_brings_one_back() {
    let bench = Bench::new(compacted().partitions(2).durability(logstead::Durability::PageCache));
    bench.set_all(Some("old"));
    bench.grow();
    let keys = keys();
    let (deleted, replaced) = keys.split_at(keys.len() / 2);
    for key in deleted {
        bench.send(record(key, None));
    }
    bench.topic().sync().unwrap();
    for key in replaced {
        bench.send(record(key, Some("new")));
    }
    bench.disk.record_states(true);
    bench.pass(LAG);
    for point in common::sample(bench.disk.crash_points(), 20) {
        for disk in point.states(1, 1) {
            let next = Bench::open(disk, ManualClock::new(bench.clock.now_ms() as u64));
            for _ in 0..3 {
                next.pass(2 * DAY);
            }
            let stored = next.stored();
            assert!(stored.keys().eq(&common::sorted(replaced.to_vec())), "{}: {stored:?}", point.op());
            assert!(stored.values().all(|values| values.len() == 1), "{}: {stored:?}", point.op());
        }
    }
}

#[test]
fn retention_by_size_deletes_a_value_after_the_older_ones_of_its_key_only_in_a_compacted_topic() {
    let policies = [CleanupPolicy::DELETE, CleanupPolicy::COMPACT_DELETE];
    for (policy, is_called) in policies.into_iter().flat_map(|policy| [(policy, false), (policy, true)]) {
        let config = TopicConfig::keep_all().cleanup_policy(policy).min_cleanable_dirty_ratio(1.0);
        let bench = Bench::new(config.index_keys(true).retention_bytes(20_000));
        bench.set_all(Some("old"));
        bench.grow();
        let mut moved = keys();
        moved.retain(|key| bench.topic().partition_for_key(key) == 1);
        let unchanged = moved.pop().unwrap();
        let busy = moved.pop().unwrap();
        for key in &moved {
            bench.send(record(key, Some("new")));
        }
        for _ in 0..8 {
            bench.send(record(&busy, Some(&"x".repeat(10_000))));
        }
        if is_called {
            bench.store.run_retention_now().unwrap();
        } else {
            bench.pass(LAG);
            bench.pass(LAG);
        }
        assert_eq!(bench.count(Some("new")), 0, "{policy}");
        let left = (policy == CleanupPolicy::DELETE).then(|| "old".to_owned());
        assert!(moved.iter().all(|key| bench.last_of(key) == left), "{policy}");
        assert_eq!(bench.last_of(&unchanged).as_deref(), Some("old"));
    }
}

#[test]
fn records_from_before_a_growth_expire_before_later_ones_also_without_an_index() {
    let bench = Bench::new(TopicConfig::default().retention(8 * DAY));
    bench.set_all(Some("old"));
    bench.grow();
    bench.set_all(Some("new"));
    bench.pass(DAY);
    bench.send(record("other", Some("late")).partition(0));
    bench.pass(7 * DAY);
    assert_eq!(bench.count(Some("old")), 0);
}

#[test]
fn without_compaction_a_deletion_or_a_release_acts_on_its_own_partition() {
    for config in [TopicConfig::keep_all(), TopicConfig::queue_for("workers", 1 << 20)] {
        let bench = Bench::new(config.index_keys(true));
        bench.set_all(Some("old"));
        bench.grow();
        bench.set_all(Some("new"));
        bench.store.delete_records("t", 1, 3).unwrap();
        let added = bench.topic().partition(1).unwrap();
        added.release_before(added.try_high_watermark().unwrap()).unwrap();
        bench.store.run_retention_now().unwrap();
        assert_eq!(bench.count(Some("old")), keys().len());
    }
}

#[test]
fn in_a_compacted_topic_no_value_comes_back_when_the_newer_one_is_deleted() {
    let bench = Bench::new(compacted().cleanup_policy(CleanupPolicy::COMPACT_DELETE));
    bench.set_all(Some("old"));
    bench.grow();
    bench.set_all(Some("new"));
    bench.store.delete_records("t", 1, -1).unwrap();
    for key in keys() {
        let has_stayed = bench.topic().partition_for_key(&key) == 0;
        assert_eq!(bench.last_of(&key).as_deref(), has_stayed.then_some("new"));
    }
}

#[test]
fn if_senders_choose_the_partitions_each_keeps_its_values_and_no_deleted_one_comes_back() {
    let bench = Bench::new(compacted());
    bench.set_all(Some("old"));
    bench.grow();
    let keys = keys();
    for key in &keys {
        bench.send(record(key, None).partition(1));
    }
    for _ in 0..3 {
        bench.pass(2 * DAY);
    }
    assert_eq!(bench.count(Some("old")), keys.len());
    let mut moved = keys.clone();
    moved.retain(|key| bench.topic().partition_for_key(key) == 1);
    assert!(moved.iter().all(|key| bench.last_of(key).is_none()));
    assert_eq!(bench.count(None), moved.len());

    // When the values are gone, the tombstones go too.
    for key in &keys {
        bench.send(record(key, None).partition(0));
    }
    for _ in 0..5 {
        bench.pass(2 * DAY);
    }
    assert!(bench.stored().is_empty());
}

#[test]
fn a_topic_that_never_grew_compacts_each_partition_alone() {
    let bench = Bench::new(compacted().partitions(3));
    for partition in 0..3 {
        bench.send(record("everywhere", Some("value")).partition(partition));
    }
    bench.send(record("everywhere", None).partition(2));
    for _ in 0..2 {
        bench.pass(2 * DAY);
    }
    assert_eq!([bench.count(Some("value")), bench.count(None)], [2, 0]);
}

#[test]
fn values_that_an_earlier_run_has_left_are_removed_without_new_records() {
    let bench = Bench::new(compacted());
    bench.set_all(Some("old"));
    bench.grow();
    bench.set_all(Some("new"));
    // The first partition is put back afterwards, as a version would leave it that compacts each partition alone.
    let old_files = bench.disk.kill();
    bench.pass(LAG);
    bench.store.close().unwrap();
    let disk = bench.disk;
    for file in disk.files() {
        if file.starts_with("/data/t-0") || file.ends_with("logstead-progress") {
            disk.delete_file(file).unwrap();
        }
    }
    for file in old_files.files().iter().filter(|file| file.starts_with("/data/t-0")) {
        disk.write_file(file, old_files.read_file(file).unwrap()).unwrap();
    }
    let bench = Bench::open(disk, bench.clock);
    assert_eq!(bench.count(Some("old")), keys().len());
    bench.pass(LAG);
    assert_eq!([bench.count(Some("old")), bench.count(Some("new"))], [0, keys().len()]);
}

#[test]
fn the_level_of_a_topic_decides_about_open_transactions_in_all_partitions_of_a_key() {
    let bench = Bench::new(compacted());
    bench.set_all(Some("old"));
    bench.grow();
    let producer = bench.store.producer().unwrap();
    let keys = keys();
    let open = producer.begin().unwrap();
    for key in &keys {
        open.send(record(key, Some("open"))).unwrap().wait().unwrap();
    }
    let committed = bench.topic();
    let uncommitted = bench.topic().isolation_level(IsolationLevel::ReadUncommitted);
    let values = |topic: &Topic, key: &str| {
        let found = topic.of_key(key, ..).unwrap();
        let values = Vec::from_iter(found.map(|record| text(record.unwrap().value().unwrap())));
        assert_eq!(topic.last_of(key).unwrap().unwrap().value().map(text).as_ref(), values.last());
        values
    };
    for key in &keys {
        assert_eq!(values(&uncommitted, key), ["old", "open"]);
        assert_eq!(values(&committed, key), ["old"]);
    }
    bench.set_all(Some("behind"));
    for key in &keys {
        assert_eq!(values(&committed, key), ["old", "behind"]);
    }
    open.abort().unwrap();
    for key in &keys {
        assert_eq!(values(&uncommitted, key), ["old", "behind"]);
    }
}
