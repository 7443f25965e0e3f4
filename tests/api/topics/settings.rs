//! Changing a setting changes only that setting, and holds for the records that exist.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::writing::TimestampType;
use logstead::{
    Acks, CleanupPolicy, Compression, Durability, ErrorKind, ProducerConfig, Record, Store, TopicConfig,
};

use crate::common::{Random, cases, manual, seed};

const NOW: i64 = 1_700_000_000_000;
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

fn open(disk: &SimDisk, clock: &ManualClock) -> Store {
    manual(clock).disk(disk).open("/s").unwrap()
}

fn append(store: &Store) {
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    partition.append([Record::to("t").key("k").value("v")], None, Acks::All).unwrap();
}

fn start(store: &Store) -> i64 {
    store.topic("t").unwrap().partition(0).unwrap().try_log_start_offset().unwrap()
}

#[test]
fn following_the_advice_of_open_topic_keeps_old_records() {
    let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(NOW as _));
    let store = open(&disk, &clock);
    store.open_topic("t", TopicConfig::keep_all()).unwrap();
    append(&store);
    clock.advance(30 * DAY);
    let config = TopicConfig::default().partitions(4);
    let error = store.open_topic("t", config.clone()).unwrap_err();
    assert!(error.to_string().contains("Store::update_topic"), "{error}");
    store.update_topic("t", config.clone()).unwrap();
    assert_eq!(store.open_topic("t", config).unwrap().config(), TopicConfig::keep_all().partitions(4));
    clock.advance(HOUR);
    store.run_retention_now().unwrap();
    assert_eq!(start(&store), 0);
}

#[test]
fn random_updates_change_what_they_name_and_nothing_else_also_after_a_restart() {
    type Setter = fn(TopicConfig, u64) -> TopicConfig;
    let setters: [(&str, Setter); 12] = [
        ("retention.ms", |config, n| {
            config.retention(n.checked_sub(1).map(|n| n * 604_800_000).map(Duration::from_millis))
        }),
        ("retention.bytes", |config, n| config.retention_bytes(n.checked_sub(1))),
        ("segment.bytes", |config, n| config.segment_bytes(1 << (28 + n))),
        ("segment.ms", |config, n| config.segment_duration(Duration::from_millis(n + 1))),
        ("max.message.bytes", |config, n| config.max_message_bytes(1_000 << n)),
        ("min.cleanable.dirty.ratio", |config, n| config.min_cleanable_dirty_ratio(n as f64 / 3.0)),
        ("logstead.durability", |config, _| config.durability(Durability::PageCache)),
        ("compression.type", |config, _| config.compression(Compression::None)),
        ("message.timestamp.type", |config, _| config.timestamp_type(TimestampType::LogAppendTime)),
        ("cleanup.policy", |config, _| config.cleanup_policy(CleanupPolicy::COMPACT)),
        ("logstead.hold.groups", |config, n| {
            config.unset("logstead.hold.groups").unwrap().hold_for(["a", "b"].into_iter().take(n as usize))
        }),
        ("logstead.index.keys", |config, _| config.index_keys(true)),
    ];
    let (disk, clock, mut random) = (SimDisk::in_memory(), ManualClock::new(NOW as _), Random(seed()));
    let mut store = open(&disk, &clock);
    let mut expected = TopicConfig::keep_all().hold_max(Duration::from_millis(1));
    store.create_topic("t", expected.clone()).unwrap();
    for _ in 0..cases(60, 2_000) {
        let before = expected.clone();
        let mut changes = TopicConfig::default();
        for _ in 0..random.below(3) {
            let ((name, set), n, unset) =
                (setters[random.below(12) as usize], random.below(3), random.one_in(3));
            let change =
                |config: TopicConfig| if unset { config.unset(name).unwrap() } else { set(config, n) };
            (changes, expected) = (change(changes), change(expected));
            assert_eq!(expected.is_set(name), !unset, "{name}");
        }
        if let Err(error) = store.update_topic("t", changes.clone()) {
            assert!(error.to_string().contains("retention.bytes=0 would still delete"), "{error}");
            expected = before;
        }
        if random.one_in(6) {
            store.close().unwrap();
            store = open(&disk, &clock);
        }
        let found = store.topic("t").unwrap().config();
        assert_eq!(found, expected, "{changes:?}");
        setters.iter().for_each(|(name, _)| assert_eq!(found.is_set(name), expected.is_set(name), "{name}"));
    }
}

#[test]
fn threads_that_update_different_settings_do_not_undo_each_other() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (1..=30).for_each(|n| {
                store
                    .update_topic("t", TopicConfig::default().flush_interval(Duration::from_millis(n)))
                    .unwrap()
            })
        });
        for n in 1..=30 {
            store
                .update_topic("t", TopicConfig::default().segment_duration(Duration::from_millis(n)))
                .unwrap();
            assert_eq!(topic.config().get_segment_duration(), Duration::from_millis(n));
        }
    });
    assert_eq!(
        topic.config(),
        TopicConfig::keep_all()
            .flush_interval(Duration::from_millis(30))
            .segment_duration(Duration::from_millis(30))
    );
}

#[test]
fn an_update_that_is_refused_changes_nothing() {
    let store = Store::in_memory().unwrap();
    let config = TopicConfig::keep_all()
        .partitions(2)
        .max_compaction_lag(Duration::from_millis(5))
        .hold_max(Duration::from_millis(1));
    let topic = store.create_topic("t", config.clone()).unwrap();
    let other = || TopicConfig::default().flush_interval(Duration::from_millis(7));
    for refused in [
        other().partitions(1),
        other().min_compaction_lag(Duration::from_millis(6)),
        other().hold_for([""]),
        other().index_headers(["a,b"]),
        other().hold_for(["a"]).unset("logstead.hold.max.ms").unwrap(),
        other().append_only().retention(DAY),
        other().encrypted(),
    ] {
        let error = store.update_topic("t", refused).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{error}");
        assert_eq!(topic.config(), config);
    }
    assert!(TopicConfig::default().unset("retention").is_err());
}

#[test]
fn a_topic_that_becomes_a_buffer_loses_its_limit_of_the_age() {
    let store = Store::in_memory().unwrap();
    let topic = store
        .create_topic("t", TopicConfig::default().hold_for(["g"]).hold_max(Duration::from_millis(1)))
        .unwrap();
    store.update_topic("t", TopicConfig::buffer_for("g", 1 << 20)).unwrap();
    assert_eq!(topic.config().get_hold_max(), None);
}

#[test]
fn a_topic_keeps_its_records_until_the_program_sets_a_limit() {
    let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(NOW as _));
    let store = open(&disk, &clock);
    let partition = store.create_topic("t", TopicConfig::default()).unwrap().partition(0).unwrap();
    store.producer().unwrap().send(Record::to("t").value("v")).unwrap().wait().unwrap();
    clock.advance(365 * DAY);
    store.run_retention_now().unwrap();
    assert_eq!(partition.try_log_start_offset().unwrap(), 0);
    store.update_topic("t", TopicConfig::default().retention(7 * DAY)).unwrap();
    store.run_retention_now().unwrap();
    assert_eq!(partition.try_log_start_offset().unwrap(), 1);
}

#[test]
fn a_topic_with_the_retention_of_earlier_versions_can_become_append_only() {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default().retention(7 * DAY)).unwrap();
    store.update_topic("t", TopicConfig::default().append_only()).unwrap();
    assert_eq!(topic.config(), TopicConfig::default().append_only());
}

#[test]
fn a_lowered_retention_deletes_each_record_within_its_bound_and_none_before_its_time() {
    let mut random = Random(seed());
    for case in 0..cases(8, 300) {
        let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(NOW as _));
        let mut store = open(&disk, &clock);
        let before = [TopicConfig::keep_all(), TopicConfig::default().retention(60 * DAY)];
        store.create_topic("t", before[case % 2].clone()).unwrap();
        let (lowered_at, hours) = (20 + random.below(20), 8 + random.below(16));
        let (restarts, is_quiet) = (case % 4 < 2, random.one_in(2));
        let mut written = Vec::new();
        for hour in 0..lowered_at + 2 * hours {
            disk.set_time_ms(NOW + hour as i64 * 3_600_000);
            if hour == lowered_at {
                store.update_topic("t", TopicConfig::default().retention(hours as u32 * HOUR)).unwrap();
            }
            if restarts && random.one_in(4) {
                store.close().unwrap();
                store = open(&disk, &clock);
            }
            if (hour < lowered_at || !is_quiet) && !random.one_in(4) {
                append(&store);
                written.push(hour);
            }
            store.maintain().unwrap();
            // Another store looks, so that this one does not open the partition for it.
            let start = start(&manual(&clock).disk(&disk).open_read_only("/s").unwrap()) as usize;
            let age = |written: &u64| hour - written;
            assert!(written[..start].iter().all(|it| age(it) >= hours), "case {case}, hour {hour}");
            // A segment from before the change goes whole, when its last record is old enough.
            let is_late = |it: &u64| hour >= lowered_at && age(it.max(&lowered_at)) * 4 > hours * 5;
            assert!(!written[start..].iter().any(is_late), "case {case}, hour {hour}: {start} {written:?}");
            clock.advance(HOUR);
        }
    }
}

#[test]
fn a_lowered_retention_deletes_nothing_that_is_held() {
    let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(NOW as _));
    let store = open(&disk, &clock);
    store
        .create_topic(
            "t",
            TopicConfig::keep_all().segment_duration(HOUR).hold_for(["g"]).hold_max(5 * DAY + HOUR),
        )
        .unwrap();
    for day in 0..6 {
        disk.set_time_ms(NOW + day * 86_400_000);
        append(&store);
        clock.advance(DAY);
    }
    store.update_topic("t", TopicConfig::default().retention(2 * DAY)).unwrap();
    for (position, expected) in [(0, 1), (2, 2), (6, 4)] {
        store.group("g").commit_offsets([("t", 0, position)]).unwrap();
        store.run_retention_now().unwrap();
        assert_eq!(start(&store), expected);
    }
}

/// Appends `count` batches of 1 KiB.
fn append_kib(store: &Store, count: u64) {
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    for _ in 0..count {
        partition.append([Record::to("t").value(&[7; 954])], None, Acks::All).unwrap();
    }
}

#[test]
fn a_lowered_size_limit_is_reached_within_two_segments_and_the_space_follows() {
    let mut random = Random(seed());
    for case in 0..cases(4, 200) {
        let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(NOW as _));
        let mut store = open(&disk, &clock);
        let before = [TopicConfig::keep_all(), TopicConfig::default().retention_bytes(1 << 30)];
        store.create_topic("t", before[case % 2].clone()).unwrap();
        let (mut end, kib) = (200 + random.below(50), 64 + random.below(32));
        append_kib(&store, end);
        store.update_topic("t", TopicConfig::default().retention_bytes(kib << 10)).unwrap();
        let (old, mut added) = ("/s/t-0/00000000000000000000.log", 0);
        while added < 2 * kib {
            if case % 4 < 2 {
                store.close().unwrap();
                store = open(&disk, &clock);
            }
            store.maintain().unwrap();
            // Another store looks, so that this one does not open the partition for it.
            let kept = end - start(&manual(&clock).disk(&disk).open_read_only("/s").unwrap()) as u64;
            assert!((kib..=kib + kib / 2).contains(&kept), "case {case}: {kept} of {kib} after {added}");
            assert!(added < kib + kib / 4 || disk.read_file(old).is_err(), "case {case}: {added}");
            let count = 1 + random.below(40);
            append_kib(&store, count);
            (end, added) = (end + count, added + count);
        }
    }
}

#[test]
fn a_lowered_size_limit_deletes_nothing_that_is_held() {
    let (disk, clock) = (SimDisk::in_memory(), ManualClock::new(NOW as _));
    let store = open(&disk, &clock);
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    append_kib(&store, 100);
    let lowered = TopicConfig::default().retention_bytes(20 << 10).hold_for(["g"]).hold_max_bytes(90 << 10);
    store.update_topic("t", lowered).unwrap();
    for (position, expected) in [(0, 10), (30, 30), (100, 80)] {
        store.group("g").commit_offsets([("t", 0, position)]).unwrap();
        clock.advance(Duration::from_secs(16));
        store.maintain().unwrap();
        assert_eq!(start(&store), expected);
    }
}

#[test]
fn records_that_were_accepted_are_stored_although_a_size_limit_is_lowered() {
    let lowered = [TopicConfig::default().max_message_bytes(200), TopicConfig::default().segment_bytes(200)];
    for (lowered, config) in
        lowered.into_iter().zip([TopicConfig::keep_all(), TopicConfig::keep_all().encrypted()])
    {
        let store = crate::common::with_key(&ManualClock::new(NOW as _))
            .disk(&SimDisk::in_memory())
            .open("/s")
            .unwrap();
        let partition =
            store.create_topic("t", crate::common::plain_by_default(config)).unwrap().partition(0).unwrap();
        let producer =
            store.producer_with(ProducerConfig::default().linger(Duration::from_secs(60))).unwrap();
        let mut writer = partition.writer(ProducerConfig::default()).unwrap();
        let record = || Record::to("t").value(&[7; 300]);
        for _ in 0..5 {
            producer.send(record()).unwrap();
            writer.send(record()).unwrap();
        }
        store.update_topic("t", lowered).unwrap();
        producer.flush().unwrap();
        assert_eq!(writer.flush().unwrap(), 10);
        let refused = producer.send(record()).and_then(|delivery| delivery.wait()).unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::RecordTooLarge { .. }), "{refused}");
    }
}
