//! Disk use follows the limits and the state, and not the history.

use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, Durability, ErrorKind, IsolationLevel, ProducerConfig, Record, Store, StoreOptions,
    Topic, TopicConfig,
};

use crate::common::{cases, manual};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const DAY: Duration = Duration::from_secs(86_400);

struct Bench {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Bench {
    fn new(set: impl Fn(StoreOptions) -> StoreOptions) -> Bench {
        let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(1_700_000_000_000));
        let store = set(manual(&clock)).disk(&disk).open("/s").unwrap();
        Bench { disk, clock, store }
    }

    fn restart(&mut self, set: impl Fn(StoreOptions) -> StoreOptions) {
        self.store.clone().close().unwrap();
        self.store = set(manual(&self.clock)).disk(&self.disk).open("/s").unwrap();
    }

    fn topic(&self, config: TopicConfig) -> Topic {
        self.store.create_topic("t", config.durability(Durability::PageCache)).unwrap()
    }

    fn bytes(&self) -> u64 {
        self.store.stats().total().bytes
    }

    /// Does a step and the maintenance many times. Returns the largest size of the store in the first tenth of the
    /// steps, and in all of them. The clock stands still.
    fn peaks(&self, steps: u64, mut step: impl FnMut(u64)) -> (u64, u64) {
        let (mut early, mut all) = (0, 0);
        for n in 0..steps {
            step(n);
            all = all.max(self.bytes());
            early = if n < steps / 10 { all } else { early };
            self.store.maintain().unwrap();
        }
        (early, all)
    }

    fn keys_of(&self, topic: &str) -> usize {
        let partition = self.store.topic(topic).unwrap().partition(0).unwrap();
        partition.scan(partition.try_log_start_offset().unwrap()).map(|records| records.unwrap().len()).sum()
    }
}

fn put(topic: &Topic, key: u64, bytes: u64) -> logstead::Result<()> {
    let (key, value) = (key.to_string(), vec![7; bytes as usize]);
    topic.partition(0)?.append([Record::to(topic).key(&key).value(&value)], None, Acks::All).map(drop)
}

fn compacted() -> TopicConfig {
    TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)
}

#[test]
fn a_limit_in_bytes_holds_without_a_segment_size_and_without_waiting() {
    let held = TopicConfig::default().retention_bytes(0).hold_for(["g"]).hold_max_bytes(400 * KIB);
    for config in [TopicConfig::default().retention_bytes(400 * KIB), held] {
        let bench = Bench::new(|options| options);
        let topic = bench.topic(config);
        let (_, peak) = bench.peaks(400, |n| put(&topic, n, 10 * KIB).unwrap());
        assert!((400 * KIB..=620 * KIB).contains(&peak), "{peak}");
        assert!(bench.bytes() >= 400 * KIB);
        put(&topic, 0, 900 * KIB).expect("a small segment does not limit the size of a record");
    }
}

#[test]
fn what_the_program_has_set_is_not_overridden() {
    let bench = Bench::new(|options| options.retention_check_interval(Duration::from_secs(1)));
    let topic = bench.topic(TopicConfig::default().retention_bytes(100 * KIB).segment_bytes(MIB));
    bench.peaks(25, |n| put(&topic, n, 100 * KIB).unwrap());
    assert_eq!(bench.store.stats().total().segments, 3);
    bench.clock.advance(Duration::from_secs(1));
    bench.store.maintain().unwrap();
    assert_eq!(bench.store.stats().total().segments, 1);
}

#[test]
fn a_limit_in_time_frees_space_while_records_keep_coming() {
    let bench = Bench::new(|options| options);
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_secs(3_600)));
    let (_, peak) = bench.peaks(120, |n| {
        put(&topic, n, 256 * KIB).unwrap();
        bench.clock.advance(Duration::from_secs(300));
    });
    assert!((3 * MIB..5 * MIB).contains(&peak), "{peak}");
}

#[test]
fn a_compacted_topic_is_as_large_after_ten_times_the_history() {
    let bench = Bench::new(|options| options);
    let topic = bench.topic(compacted());
    let (early, all) = bench.peaks(600, |n| put(&topic, n % 16, 64 * KIB).unwrap());
    assert!(all <= 2 * early && all < 5 * MIB, "{early} {all}");
}

#[test]
fn committed_offsets_are_as_large_after_ten_times_the_history_also_with_the_segments_of_earlier_versions() {
    for earlier in [false, true] {
        let mut bench = Bench::new(|options| options);
        bench.topic(TopicConfig::default());
        if earlier {
            let config = TopicConfig::default().segment_bytes(100 * MIB);
            bench.store.create_topic("__consumer_offsets", config).unwrap();
        }
        let group = bench.store.group("g");
        let offset = |n: u64| logstead::groups::OffsetAndMetadata::from(0).metadata(format!("{n:4000}"));
        let (early, all) =
            bench.peaks(160, |n| group.commit_offsets((0..20).map(|_| ("t", 0, offset(n)))).unwrap());
        assert!(all <= 2 * early && all < 2 * MIB, "{early} {all}");
        bench.restart(|options| options);
        assert_eq!(bench.store.group("g").committed().unwrap()[0].1, offset(159));
        assert!(bench.store.stats().total().read.bytes < 2 * MIB);
    }
}

#[test]
fn deleted_records_free_their_space_without_a_segment_size() {
    let bench = Bench::new(|options| options);
    let topic = bench.topic(TopicConfig::keep_all());
    let (_, peak) = bench.peaks(100, |n| {
        put(&topic, n, 128 * KIB).unwrap();
        bench.store.delete_records("t", 0, n.saturating_sub(2) as i64).unwrap();
    });
    assert!(peak < 2 * MIB, "{peak}");
    put(&topic, 0, 1_000 * KIB).unwrap();
    bench.store.delete_records("t", 0, -1).unwrap();
    assert_eq!(bench.bytes(), 0);
}

#[test]
fn a_store_near_its_limit_compacts_before_it_refuses() {
    // The state takes most of the store, and no maintenance runs.
    for config in [compacted(), compacted().segment_bytes(64 * MIB)] {
        let bench = Bench::new(|options| options.max_store_bytes(MIB));
        let topic = bench.topic(config);
        for n in 0..cases(100, 1_000) {
            put(&topic, n % 40, 20 * KIB).unwrap();
            assert!(bench.bytes() <= MIB);
        }
        let refused = (40..60).find_map(|key| put(&topic, key, 20 * KIB).err()).unwrap();
        assert!(matches!(refused.kind(), ErrorKind::StoreFull { .. }), "{refused}");
        assert_eq!(bench.keys_of("t"), 51, "only the last record of each key is left");
    }
}

#[test]
fn commits_and_transactions_do_not_fill_a_store() {
    let bench = Bench::new(|options| options.max_store_bytes(64 * KIB));
    let topic = bench.topic(compacted());
    let (group, producer) = (bench.store.group("g"), bench.store.producer().unwrap());
    (0..1_000).for_each(|_| group.commit_offsets([("t", 0, 0)]).unwrap());
    let member = group.consumer().unwrap().group_metadata().unwrap();
    for n in 0..1_000 {
        let txn = producer.begin().unwrap();
        txn.send(Record::to(&topic).key("count").value(&n.to_string())).unwrap();
        txn.commit_offsets_of(&member, [("t", 0, n)]).unwrap();
        txn.commit().unwrap();
    }
    assert!(bench.bytes() <= 64 * KIB);
    let killed = manual(&bench.clock).disk(&bench.disk.kill()).open("/s").unwrap();
    assert_eq!(killed.group("g").committed().unwrap()[0].1.offset, 999);
    let partition = killed.topic("t").unwrap().partition(0).unwrap();
    let records = partition.isolation_level(IsolationLevel::ReadCommitted).read(0, 1 << 20).unwrap();
    assert_eq!(records.iter().last().unwrap().value(), Some(b"999".as_slice()));
}

#[test]
fn a_group_can_release_the_records_that_fill_a_store() {
    let bench = Bench::new(|options| options.max_store_bytes(64 * KIB));
    let topic = bench.topic(TopicConfig::default().retention_bytes(0).hold_for(["g"]).hold_max_bytes(MIB));
    let stored = (0..).take_while(|_| put(&topic, 0, 1).is_ok()).count();
    bench.store.group("g").commit_offsets([("t", 0, stored as i64)]).unwrap();
    put(&topic, 0, KIB).unwrap();
}

#[test]
fn recovering_a_partition_does_not_change_how_full_the_store_is() {
    let mut bench = Bench::new(|options| options);
    put(&bench.topic(TopicConfig::keep_all()), 0, 600 * KIB).unwrap();
    bench.restart(|options| options.max_store_bytes(MIB));
    // The partition is not open the first time.
    (0..2).for_each(|_| drop(bench.store.recover("t", 0).unwrap()));
    let topic = bench.store.topic("t").unwrap();
    put(&topic, 0, 400 * KIB).unwrap();
    assert!(put(&topic, 0, 100 * KIB).is_err());
}

fn transact(store: &Store, name: &str) {
    let producer = store.producer_with(ProducerConfig::default().producer_name(name)).unwrap();
    let txn = producer.begin().unwrap();
    txn.send(Record::to("t").value(name)).unwrap();
    txn.commit().unwrap();
}

#[test]
fn no_transactional_id_expires_while_damage_may_hide_its_last_state() {
    let mut bench = Bench::new(|options| options);
    bench.topic(TopicConfig::keep_all());
    for id in ["first", "second"] {
        transact(&bench.store, id);
    }
    bench.restart(|options| options);
    let first_record = 70;
    bench.disk.rot("/s/__transaction_state-0/00000000000000000000.log", first_record, 1).unwrap();
    let states = bench.store.topic("__transaction_state").unwrap().partition(0).unwrap();
    let end = states.try_log_end_offset().unwrap();
    bench.clock.advance(10 * DAY);
    // It may report the damage.
    let _ = bench.store.run_retention_now();
    assert_eq!(states.try_log_end_offset().unwrap(), end);
}

#[test]
fn transactional_ids_expire_after_a_week_without_use_and_can_be_used_again() {
    let ways: [fn(&mut Bench); 3] = [
        |bench| bench.store.maintain().map(drop).unwrap(),
        |bench| bench.store.run_retention_now().map(drop).unwrap(),
        |bench| bench.restart(|options| options),
    ];
    for expire in ways {
        let mut bench = Bench::new(|options| options);
        bench.topic(TopicConfig::keep_all());
        (0..20).for_each(|n| transact(&bench.store, &format!("job-{n}")));
        bench.restart(|options| options);
        for (days, left) in [(6, 20), (2, 20), (2, 0)] {
            bench.clock.advance(days * DAY);
            expire(&mut bench);
            transact(&bench.store, "daily");
            bench.store.compact_now("__transaction_state").unwrap();
            let states = bench.store.topic("__transaction_state").unwrap().partition(0).unwrap();
            let states = states.read(0, 1 << 20).unwrap();
            let of_jobs = states.iter().filter(|state| state.key().unwrap()[4..].starts_with(b"job-"));
            assert_eq!(of_jobs.count(), left);
        }
        transact(&bench.store, "job-3");
        let killed = manual(&bench.clock).disk(&bench.disk.kill()).open("/s").unwrap();
        let partition = killed.topic("t").unwrap().partition(0).unwrap();
        let records = partition.isolation_level(IsolationLevel::ReadCommitted).read(0, 1 << 20).unwrap();
        assert_eq!(records.len(), 24);
    }
}

#[test]
fn compact_now_removes_expired_tombstones_without_new_records() {
    let bench = Bench::new(|options| options);
    let topic = bench.topic(compacted());
    (0..2).for_each(|key| put(&topic, key, 1).unwrap());
    topic.partition(0).unwrap().append([Record::to(&topic).key("0")], None, Acks::All).unwrap();
    for (hours, passes, left) in [(0, 1, 2), (23, 0, 2), (1, 1, 1), (24, 0, 1)] {
        bench.clock.advance(Duration::from_secs(hours * 3_600));
        assert_eq!((bench.store.compact_now("t").unwrap().len(), bench.keys_of("t")), (passes, left));
    }
}

#[test]
fn a_disk_that_one_segment_has_filled_can_be_freed_in_each_way() {
    type Free = fn(&Bench) -> logstead::Result<()>;
    let by_age: Free = |bench| {
        bench.clock.advance(8 * DAY);
        bench.store.run_retention_now().map(drop)
    };
    let by_setting: Free = |bench| {
        bench.store.update_topic("t", bench.store.topic("t")?.config().retention_bytes(0))?;
        bench.store.run_retention_now().map(drop)
    };
    let by_offset: Free = |bench| bench.store.delete_records("t", 0, -1).map(drop);
    for (way, free) in
        [by_age, by_setting, by_offset, |bench| bench.store.delete_topic("t")].iter().enumerate()
    {
        let mut bench = Bench::new(|options| options);
        // On the simulated disk a file takes no whole blocks. This topic makes the offset files as large as one.
        let other =
            bench.store.create_topic(&"n".repeat(200), TopicConfig::keep_all().partitions(20)).unwrap();
        bench
            .store
            .producer()
            .unwrap()
            .send_all((0..20).map(|number| Record::to(&other).partition(number)))
            .unwrap();
        bench.topic(TopicConfig::default().retention(7 * DAY));
        bench.clock.advance(DAY);
        bench.store.maintain().unwrap();
        let (topic, used) = (bench.store.topic("t").unwrap(), crate::common::used(&bench.disk));
        bench.disk.set_capacity(Some(used + 3 * MIB));
        for size in [64 * KIB, KIB, 1] {
            let value = vec![1; size as usize];
            while topic
                .partition(0)
                .unwrap()
                .append([Record::to(&topic).value(&value)], None, Acks::All)
                .is_ok()
            {}
        }
        bench.disk.set_capacity(Some(crate::common::used(&bench.disk)));
        free(&bench).unwrap_or_else(|error| panic!("way {way}: {error}"));
        drop((topic, other));
        bench.restart(|options| options);
        assert!(crate::common::used(&bench.disk) < used + MIB, "way {way}");
        assert!(Store::options().disk(&bench.disk).verify("/s").unwrap().is_sound(), "way {way}");
    }
}

/// Returns the space that the files need on a file system with blocks of 4 KiB.
fn blocks(disk: &SimDisk) -> u64 {
    disk.files()
        .iter()
        .map(|file| (disk.read_file(file).unwrap().len() as u64).next_multiple_of(4 * KIB))
        .sum()
}

#[test]
fn a_buffer_stays_within_its_size_in_few_files_and_keeps_only_unread_records() {
    const SIZE: u64 = 20_000_000;
    let mut bench = Bench::new(|options| options);
    let mut topic = bench.topic(TopicConfig::buffer_for("g", SIZE));
    let (_, peak) = bench.peaks(300, |n| put(&topic, n, 100_000).unwrap());
    bench.clock.advance(400 * DAY);
    bench.restart(|options| options);
    bench.store.maintain().unwrap();
    assert!(peak <= SIZE / 100 * 95 && bench.bytes() >= SIZE / 5 * 4, "{peak}");
    assert!(blocks(&bench.disk) <= SIZE && bench.disk.files().len() < 100);
    bench.store.group("g").commit_offsets([("t", 0, 300)]).unwrap();
    bench.clock.advance(Duration::from_secs(16));
    bench.store.maintain().unwrap();
    topic = bench.store.topic("t").unwrap();
    assert_eq!(topic.partition(0).unwrap().try_log_start_offset().unwrap(), 300);
}

#[test]
fn the_limit_of_a_store_includes_indexes_and_small_segments() {
    let limit = cases(MIB, 8 * MIB);
    let indexed = TopicConfig::keep_all().index_keys(true).index_headers(["t"]);
    for (config, records, fixed) in
        [(indexed, 200, 300 * KIB), (TopicConfig::keep_all().segment_bytes(2_000), 50, 700 * KIB)]
    {
        let mut bench = Bench::new(|options| options.max_store_bytes(limit));
        let topic = bench.topic(config);
        let (partition, tags) =
            (topic.partition(0).unwrap(), ["a", "b", "c"].map(|tag| logstead::header("t", tag)));
        let batch = || (0..records).map(|_| Record::to(&topic).key("k").value("value").headers(&tags));
        let full =
            std::iter::repeat_with(|| partition.append(batch(), None, Acks::All)).find_map(Result::err);
        assert!(matches!(full.unwrap().kind(), ErrorKind::StoreFull { .. }));
        let end = partition.try_high_watermark().unwrap();
        while bench.store.maintain().unwrap().next_due == Some(Duration::ZERO) {}
        // A store that is above its limit can be read, and can become smaller.
        bench.restart(|options| options.max_store_bytes(limit / 2));
        let size = blocks(&bench.disk);
        assert!((limit / 10 * 9..limit / 10 * 11 + fixed).contains(&size), "{size}");
        assert_eq!(bench.keys_of("t") as i64, end);
        let topic = bench.store.topic("t").unwrap();
        assert!(put(&topic, 0, 10).is_err());
        bench.store.delete_records("t", 0, -1).unwrap();
        put(&topic, 0, 10).unwrap();
    }
}

#[test]
fn records_inside_a_segment_can_be_deleted_again_and_again_on_a_full_disk() {
    for segment_bytes in [MIB, 300 * KIB] {
        let mut bench = Bench::new(|options| options);
        let topic =
            bench.store.create_topic("t", TopicConfig::keep_all().segment_bytes(segment_bytes)).unwrap();
        (0..100).for_each(|n| put(&topic, n, 5 * KIB).unwrap());
        bench.restart(|options| options);
        for before in [3, 7, 20] {
            // Other programs take what has become free.
            bench.disk.set_capacity(Some(crate::common::used(&bench.disk)).filter(|_| before != 7));
            assert_eq!(bench.store.delete_records("t", 0, before).unwrap(), before);
            bench.restart(|options| options);
            assert_eq!(bench.keys_of("t") as i64, 100 - before);
        }
        bench.disk.set_capacity(None);
        put(&bench.store.topic("t").unwrap(), 0, 10).unwrap();
        bench.restart(|options| options);
        assert_eq!(bench.keys_of("t"), 81);
        assert!(manual(&bench.clock).disk(&bench.disk).verify("/s").unwrap().is_sound());
    }
}

#[test]
fn a_writer_that_is_faster_than_the_deletion_does_not_overfill_a_buffer() {
    const SIZE: u64 = 2_000_000;
    let bench = Bench::new(|options| options.maintenance(Maintenance::Threads));
    let topic = bench.topic(TopicConfig::buffer_for("g", SIZE));
    let producer = bench.store.producer_with(ProducerConfig::default().batch_size(16 << 10)).unwrap();
    for n in 0..cases(300, 5_000) {
        match n / 100 % 2 {
            0 => put(&topic, n, 45_000).unwrap(),
            _ => drop(producer.send(Record::to(&topic).value(&[7; 45_000])).unwrap()),
        }
        assert!(bench.bytes() <= SIZE / 100 * 95, "{}", bench.bytes());
    }
    producer.flush().unwrap();
    assert_eq!(topic.partition(0).unwrap().try_log_end_offset().unwrap(), cases(300, 5_000));
}

#[test]
fn no_kind_of_writer_overfills_a_buffer_or_waits_for_manual_maintenance() {
    const SIZE: u64 = 1_000_000;
    const RECORDS: i64 = 150;
    static VALUE: [u8; 20_000] = [7; 20_000];
    type Write = fn(&logstead::Producer, &Topic) -> logstead::Result<()>;
    let writers: [Write; 4] = [
        |producer, topic| producer.send(Record::to(topic).value(&VALUE)).map(drop),
        |producer, topic| producer.send(Record::to(topic).value(&VALUE))?.wait().map(drop),
        |_, topic| {
            topic.partition(0)?.append([Record::to(topic).value(&VALUE)], None, Acks::Leader).map(drop)
        },
        |_, topic| topic.partition(0)?.append([Record::to(topic).value(&VALUE)], None, Acks::All).map(drop),
    ];
    let settings = [
        (Maintenance::Threads, Durability::Disk),
        (Maintenance::Threads, Durability::PageCache),
        (Maintenance::Manual, Durability::Disk),
    ];
    for (maintenance, durability) in settings {
        for (number, write) in writers.into_iter().enumerate() {
            let bench = Bench::new(|options| options.maintenance(maintenance));
            let config = TopicConfig::buffer_for("g", SIZE).durability(durability);
            let topic = bench.store.create_topic("t", config).unwrap();
            let producer = bench.store.producer().unwrap();
            let is_within_size = || bench.bytes() <= SIZE / 100 * 95;
            for _ in 0..RECORDS {
                write(&producer, &topic).unwrap();
                // With manual maintenance, the program decides when records are deleted.
                let may_grow = maintenance == Maintenance::Manual;
                assert!(may_grow || is_within_size(), "{durability:?}, writer {number}: {}", bench.bytes());
            }
            producer.flush().unwrap();
            let partition = topic.partition(0).unwrap();
            // The last append of a writer with `Acks::Leader` is not committed yet.
            bench.store.sync().unwrap();
            assert_eq!(partition.try_high_watermark().unwrap(), RECORDS);
            bench.store.run_retention_now().unwrap();
            assert!(is_within_size() && bench.bytes() >= SIZE / 5 * 4, "{}", bench.bytes());
        }
    }
}

fn delete(topic: &Topic, key: u64) -> logstead::Result<()> {
    topic.partition(0)?.append([Record::to(topic).key(&key.to_string())], None, Acks::All).map(drop)
}

#[test]
fn a_full_store_takes_the_tombstones_that_empty_it_from_each_kind_of_sender() {
    type Delete = fn(&Store, &Topic, u64) -> logstead::Result<()>;
    let by_producer: Delete =
        |store, topic, key| store.producer()?.send(Record::to(topic).key(&key.to_string()))?.wait().map(drop);
    let by_writer: Delete = |_, topic, key| {
        let mut writer = topic.partition(0)?.writer(ProducerConfig::default())?;
        writer.send(Record::to(topic).key(&key.to_string()))?;
        writer.flush().map(drop)
    };
    for send in [|_: &Store, topic: &Topic, key| delete(topic, key), by_producer, by_writer] as [Delete; 3] {
        let limited = |options: StoreOptions| options.max_store_bytes(200 * KIB);
        let mut bench = Bench::new(limited);
        let topic = bench.topic(compacted());
        let mut rows = 0;
        for bytes in [4 * KIB, 1] {
            while put(&topic, rows, bytes).is_ok() {
                rows += 1;
            }
        }
        bench.restart(limited);
        let topic = bench.store.topic("t").unwrap();
        let mixed = [Record::to(&topic).key("new").value("value"), Record::to(&topic).key("0")];
        assert!(topic.partition(0).unwrap().append(mixed, None, Acks::All).unwrap_err().is_full());
        (0..rows).for_each(|key| send(&bench.store, &topic, key).unwrap());
        put(&topic, 0, 150 * KIB).unwrap();
    }
}

#[test]
fn a_compaction_is_due_when_most_values_are_deleted_also_after_a_restart() {
    const ROWS: u64 = 100;
    for (deleted, is_compacted) in [(ROWS / 4, false), (ROWS / 4 * 3, true)] {
        let mut bench = Bench::new(|options| options);
        let topic = bench.topic(compacted());
        // Each row is written three times, so the compacted part has more offsets than records.
        (0..3 * ROWS).for_each(|n| put(&topic, n % ROWS, if n < 2 * ROWS { 1 } else { 30 * KIB }).unwrap());
        bench.store.compact_now("t").unwrap();
        (0..deleted).for_each(|key| delete(&topic, key).unwrap());
        bench.restart(|options| options);
        for _ in 0..3 {
            bench.clock.advance(Duration::from_secs(300));
            bench.store.maintain().unwrap();
        }
        assert_eq!(bench.store.used_bytes().unwrap() < MIB, is_compacted, "{deleted}");
    }
}

#[test]
fn a_release_makes_room_for_the_next_append() {
    let bench = Bench::new(|options| options.max_store_bytes(MIB));
    let topic = bench.topic(TopicConfig::keep_all());
    let stored = (0..).take_while(|_| put(&topic, 0, 50 * KIB).is_ok()).count();
    topic.partition(0).unwrap().release_before(stored as i64).unwrap();
    put(&topic, 0, 50 * KIB).unwrap();
}

#[test]
fn the_released_records_of_many_active_segments_do_not_fill_a_store() {
    let bench = Bench::new(|options| options.max_store_bytes(4 * MIB));
    let topic = bench.topic(TopicConfig::keep_all().partitions(24));
    let append = |shard: &logstead::Partition, bytes: usize| {
        shard.append([Record::to(&topic).value(&vec![7; bytes])], None, Acks::All)
    };
    for _ in 0..40 {
        for shard in topic.iter_partitions() {
            shard.release_before(append(&shard, 10_000).unwrap().offsets.start).unwrap();
        }
    }
}

#[test]
fn the_error_of_a_full_store_names_released_records() {
    let bench = Bench::new(|options| options.max_store_bytes(MIB));
    let topic = bench.topic(TopicConfig::keep_all().segment_bytes(8 * MIB));
    let stored = (0..).take_while(|_| put(&topic, 0, 50 * KIB).is_ok()).count();
    topic.partition(0).unwrap().release_before(stored as i64 - 1).unwrap();
    let error = put(&topic, 0, 50 * KIB).unwrap_err().to_string();
    assert!(error.contains("are released records"), "{error}");
}

#[test]
fn a_compaction_without_space_for_a_copy_first_empties_the_segments_that_are_replaced() {
    let bench = Bench::new(|options| options);
    let topic = bench.topic(compacted().segment_bytes(101 * KIB));
    // The first segment stays as it is, the next two are replaced by the last two.
    for key in (0..5).chain(5..15).chain(5..15) {
        put(&topic, key, 20 * KIB).unwrap();
    }
    bench.disk.set_capacity(Some(bench.disk.used_bytes() + 10 * KIB));
    let reports = bench.store.compact_now("t").unwrap();
    assert_eq!((reports[0].records_before, reports[0].records_after), (25, 15));
    assert_eq!(reports[0].bytes_before / (100 * KIB), 5);
    assert_eq!(bench.keys_of("t"), 15);
    assert!(manual(&bench.clock).disk(&bench.disk.kill()).verify("/s").unwrap().is_sound());
}

#[test]
fn a_consumer_that_is_told_of_the_deletion_of_its_topic_keeps_none_of_its_space() {
    let bench = Bench::new(|options| options);
    let topic = bench.topic(TopicConfig::keep_all());
    (0..4).for_each(|key| put(&topic, key, 100 * KIB).unwrap());
    let mut consumer = bench.store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    while consumer.poll(Duration::ZERO).unwrap().iter().count() > 0 {}
    bench.store.delete_topic("t").unwrap();
    for _ in 0..2 {
        assert!(matches!(consumer.poll(Duration::ZERO).unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    }
    assert!(bench.disk.used_bytes() < 100 * KIB, "{}", bench.disk.used_bytes());
}

#[test]
fn all_writers_go_on_when_one_of_them_has_freed_the_disk() {
    let bench = Bench::new(|options| options);
    let topic =
        bench.store.create_topic("t", TopicConfig::default().retention(7 * DAY).partitions(4)).unwrap();
    let append =
        |shard: &logstead::Partition| shard.append([Record::to(&topic).value(&[7; 50_000])], None, Acks::All);
    for _ in 0..5 {
        topic.iter_partitions().for_each(|shard| drop(append(&shard).unwrap()));
    }
    bench.disk.set_capacity(Some(bench.disk.used_bytes()));
    bench.clock.advance(8 * DAY);
    // The deletion takes long enough for all writes to fail first.
    bench.disk.set_sync_time(Duration::from_millis(2));
    std::thread::scope(|scope| {
        for shard in topic.iter_partitions() {
            scope.spawn(move || append(&shard).unwrap());
        }
    });
}

#[test]
fn deleting_a_topic_frees_only_the_bytes_that_it_had_used() -> logstead::Result<()> {
    let Bench { disk, store, .. } = Bench::new(|options| options.max_store_bytes(4 * MIB));
    let append = |topic: &Topic, value: &[u8]| {
        topic.partition(0)?.append([Record::to(topic.name()).value(value)], None, Acks::All)
    };
    append(&store.create_topic("kept", TopicConfig::default())?, &[0; 100_000])?;
    let used_bytes = store.used_bytes()?;
    let deleted = store.create_topic("deleted", TopicConfig::default())?;
    for _ in 0..8 {
        append(&deleted, b"small")?;
    }
    let file = disk.read_file(format!("/s/deleted-0/{:020}.log", 0))?;
    assert!(file.ends_with(&[0; 1_000]), "small syncs preallocate");
    store.delete_topic("deleted")?;
    assert_eq!(store.used_bytes()?, used_bytes);
    Ok(())
}
