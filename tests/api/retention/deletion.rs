//! Retention, `delete_records`, holds, the size limit and the clocks, through the public API. The cases J
//! have the numbers of Kafka's tests; the others cover what only logstead has.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::retention::{AgeBasis, GroupPositions, RetentionDecision};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, AutoOffsetReset, CleanupPolicy, ConsumerConfig, Durability, ErrorKind, Offset, Partition,
    ProducerConfig, Record, Store, StoreOptions, Topic, TopicConfig,
};

const DIR: &str = "/s/data";
const NOW: i64 = 1_700_000_000_000;
const DAY: i64 = 86_400_000;
const VALUE: [u8; 100] = [7; 100];

/// The size of a batch with one such record: the batch header, and the record's own fields before and after
/// the value.
const BATCH: u64 = 61 + 2 + 1 + 1 + 1 + 1 + 2 + 100 + 1;

struct Bench {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

fn options(disk: &SimDisk, clock: &ManualClock) -> StoreOptions {
    Store::options().maintenance(Maintenance::Manual).clock(clock.clone()).disk(disk)
}

impl Bench {
    fn new() -> Bench {
        Bench::with(|options| options)
    }

    /// A store that does not check a limit in bytes when a segment is closed.
    fn by_interval() -> Bench {
        Bench::with(|options| options.retention_check_interval(Duration::from_secs(300)))
    }

    fn with(set: impl Fn(StoreOptions) -> StoreOptions) -> Bench {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(NOW as u64));
        disk.set_time_ms(NOW);
        let store = set(options(&disk, &clock)).open(DIR).unwrap();
        Bench { disk, clock, store }
    }

    /// A topic with five records per segment.
    fn topic(&self, config: TopicConfig) -> Topic {
        self.store.create_topic("t", five(config)).unwrap()
    }

    fn advance(&self, ms: i64) {
        self.clock.advance(Duration::from_millis(ms as u64));
        self.disk.set_time_ms(self.clock_ms());
    }

    fn clock_ms(&self) -> i64 {
        logstead::clock::Clock::now_ms(&self.clock)
    }

    /// Closes the store and opens it again.
    fn reopened(self) -> Bench {
        let Bench { disk, clock, store } = self;
        store.close().unwrap();
        let store = options(&disk, &clock).open(DIR).unwrap();
        Bench { disk, clock, store }
    }

    fn partition(&self) -> Partition {
        self.store.topic("t").unwrap().partition(0).unwrap()
    }

    /// The base offsets of the segments on the disk.
    fn bases(&self) -> Vec<Offset> {
        self.names().iter().filter_map(|name| name.strip_suffix(".log")?.parse().ok()).collect()
    }

    fn names(&self) -> Vec<String> {
        let files = self.disk.files();
        let files = files.iter().filter(|file| file.parent() == Some(Path::new("/s/data/t-0")));
        files.filter_map(|file| file.file_name()?.to_str().map(str::to_owned)).collect()
    }
}

fn five(config: TopicConfig) -> TopicConfig {
    config.segment_bytes(5 * BATCH).index_interval_bytes(200)
}

/// Appends `count` records with this timestamp, each in a batch of its own.
fn append(topic: &Topic, count: usize, timestamp: i64) {
    let partition = topic.partition(0).unwrap();
    for _ in 0..count {
        let record = Record::to(topic).value(&VALUE).timestamp_ms(timestamp);
        partition.append([record], None, Acks::All).unwrap();
    }
}

/// All offsets that can be read.
fn offsets(partition: &Partition) -> Vec<Offset> {
    let records = partition.scan(partition.try_log_start_offset().unwrap());
    records
        .flat_map(|records| records.unwrap().iter().map(|record| record.offset()).collect::<Vec<_>>())
        .collect()
}

fn fates(store: &Store) -> Vec<RetentionDecision> {
    let report = store.explain_retention("t").unwrap();
    report.partitions[0].segments.iter().map(|segment| segment.fate.clone()).collect()
}

#[test]
fn a_test_segment_has_five_records() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default());
    append(&topic, 15, NOW);
    assert_eq!(bench.bases(), [0, 5, 10]);
    assert_eq!(bench.partition().try_size_bytes().unwrap(), 15 * BATCH);
}

// ───────── cases J

#[test]
fn the_oldest_segments_go_as_long_as_retention_bytes_are_left() {
    for (records, kept) in [(10, vec![5, 10]), (15, vec![0, 5, 10])] {
        let bench = Bench::new();
        let topic = bench.topic(TopicConfig::default().retention_bytes(records * BATCH));
        append(&topic, 15, NOW);
        let run = bench.store.run_retention_now().unwrap();
        assert_eq!(run.segments, 3 - kept.len() as u64);
        assert_eq!(run.bytes, (15 - 5 * kept.len() as u64) * BATCH);
        assert_eq!(bench.bases(), kept);
        assert_eq!(offsets(&bench.partition()), (kept[0]..15).collect::<Vec<_>>());
        assert_eq!(bench.partition().try_log_start_offset().unwrap(), kept[0]);
    }
}

#[test]
fn old_segments_are_deleted_with_the_active_one_and_offsets_continue() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let bench = Bench::new();
        let topic =
            bench.topic(TopicConfig::default().retention(Duration::from_secs(10)).durability(durability));
        append(&topic, 15, NOW);
        assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
        assert_eq!(bench.bases(), [0, 5, 10]);
        bench.advance(10_001);
        assert_eq!(bench.store.run_retention_now().unwrap().segments, 3);
        assert_eq!(bench.bases(), [15]);
        let partition = bench.partition();
        assert_eq!(
            (partition.try_log_start_offset().unwrap(), partition.try_log_end_offset().unwrap()),
            (15, 15)
        );
        append(&topic, 1, bench.clock_ms());
        let bench = bench.reopened();
        let partition = bench.partition();
        assert_eq!(
            (partition.try_log_start_offset().unwrap(), partition.try_log_end_offset().unwrap()),
            (15, 16)
        );
    }
}

#[test]
fn a_record_outlives_retention_ms_by_the_span_of_one_segment() {
    const HOUR: i64 = DAY / 24;
    let daily = || TopicConfig::default().retention(Duration::from_millis(DAY as u64));
    for (config, hours) in [
        (daily(), 24 + 6),
        (daily().segment_duration(Duration::from_millis(3 * DAY as u64)), 24 + 72),
        (TopicConfig::default().retention(Duration::from_millis(7 * DAY as u64)), 168 + 42),
    ] {
        let bench = Bench::new();
        let partition = bench.store.create_topic("t", config).unwrap().partition(0).unwrap();
        let deleted_after = (1..=hours).find(|_| {
            partition.append([Record::to("t").value("v")], None, Acks::All).unwrap();
            bench.advance(HOUR + 1);
            bench.store.maintain().unwrap();
            partition.try_log_start_offset().unwrap() > 0
        });
        assert!(
            deleted_after.is_some_and(|after| after >= hours - 1),
            "{deleted_after:?}, not {hours} hours"
        );
    }
}

#[test]
fn records_with_old_timestamps_age_from_their_write() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_secs(10)));
    append(&topic, 7, 10);
    drop(topic);
    let bench = bench.reopened();
    bench.advance(10_000);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.advance(1);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 2);
    assert_eq!((bench.bases(), bench.partition().try_log_start_offset().unwrap()), (vec![7], 7));
}

#[test]
fn in_a_compacted_topic_only_segments_below_the_start_are_deleted() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(1)).retention_bytes(0));
    append(&topic, 15, 10);
    // The start of the log stays when the policy changes.
    assert_eq!(bench.store.delete_records("t", 0, 4).unwrap(), 4);
    bench.store.update_topic("t", topic.config().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    assert_eq!(
        fates(&bench.store),
        [RetentionDecision::NotDeleted, RetentionDecision::NotDeleted, RetentionDecision::NotDeleted]
    );
    let refused = bench.store.delete_records("t", 0, 6).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::NotDeletable { .. }), "{refused}");
    assert_eq!((bench.bases(), bench.partition().try_log_start_offset().unwrap()), (vec![0, 5, 10], 4));
}

#[test]
fn a_topic_with_both_policies_deletes_old_segments() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_secs(10)));
    append(&topic, 15, 10);
    bench.advance(10_001);
    bench.store.update_topic("t", topic.config().cleanup_policy(CleanupPolicy::COMPACT_DELETE)).unwrap();
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 3);
    assert_eq!(bench.bases(), [15]);
}

#[test]
fn offsets_continue_after_all_records_were_deleted() {
    for count in [0, 1, 25] {
        let bench = Bench::new();
        let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(1)));
        append(&topic, count, 10);
        bench.advance(2);
        bench.store.run_retention_now().unwrap();
        assert_eq!(bench.store.run_retention_now().unwrap(), Default::default(), "a second time");
        let end = count as Offset;
        let partition = bench.partition();
        assert_eq!(
            (partition.try_log_start_offset().unwrap(), partition.try_log_end_offset().unwrap()),
            (end, end)
        );
        assert_eq!(bench.bases(), [end]);
        append(&topic, 1, 10);
        assert_eq!(offsets(&partition), [end]);
        let bench = bench.reopened();
        assert_eq!(offsets(&bench.partition()), [end]);
    }
}

#[test]
fn delete_records_moves_the_start_and_deletes_whole_segments_below_it() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let mut bench = Bench::new();
        let topic = bench.topic(TopicConfig::default().durability(durability));
        append(&topic, 15, NOW);
        drop(topic);
        for (before, kept) in [(1, vec![0, 5, 10]), (6, vec![5, 10]), (15, vec![10])] {
            assert_eq!(bench.store.delete_records("t", 0, before).unwrap(), before);
            assert_eq!(bench.bases(), kept);
            let partition = bench.partition();
            assert_eq!(partition.try_log_start_offset().unwrap(), before);
            assert_eq!(offsets(&partition), (before..15).collect::<Vec<_>>());
            let gone = partition.read(before - 1, 1).unwrap_err();
            let valid = |kind: &ErrorKind| match kind {
                ErrorKind::OffsetOutOfRange { valid, .. } => valid.clone(),
                other => panic!("{other}"),
            };
            assert_eq!(valid(gone.kind()), before..15);
            // An offset below the start changes nothing. The start never moves back.
            assert_eq!(bench.store.delete_records("t", 0, 0).unwrap(), before);
            let crashed = options(&bench.disk.crash(9), &bench.clock).open(DIR).unwrap();
            assert_eq!(
                crashed.topic("t").unwrap().partition(0).unwrap().try_log_start_offset().unwrap(),
                before
            );
            bench = bench.reopened();
            assert_eq!(bench.partition().try_log_start_offset().unwrap(), before);
        }
        append(&bench.store.topic("t").unwrap(), 1, NOW);
        assert_eq!(offsets(&bench.partition()), [15]);
    }
}

#[test]
fn nothing_above_the_high_watermark_can_be_deleted() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default());
    append(&topic, 5, NOW);
    let partition = topic.partition(0).unwrap();
    partition.append([Record::to(&topic).value(&VALUE)], None, Acks::Leader).unwrap();
    assert_eq!((partition.try_high_watermark().unwrap(), partition.try_log_end_offset().unwrap()), (5, 6));
    for before in [6, 100, -2] {
        let refused = bench.store.delete_records("t", 0, before).unwrap_err();
        assert!(
            matches!(refused.kind(), ErrorKind::OffsetOutOfRange { requested, .. } if *requested == before),
            "{refused}"
        );
    }
    assert_eq!(bench.store.delete_records("t", 0, -1).unwrap(), 5, "-1 is the high watermark");
    assert!(matches!(
        bench.store.delete_records("u", 0, 1).unwrap_err().kind(),
        ErrorKind::UnknownTopic { .. }
    ));
    assert!(matches!(
        bench.store.delete_records("t", 1, 1).unwrap_err().kind(),
        ErrorKind::UnknownPartition { .. }
    ));
}

#[test]
fn uncommitted_records_are_not_deleted() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(1)));
    let partition = topic.partition(0).unwrap();
    for i in 0..100 {
        let acks = if i % 7 == 6 { Acks::All } else { Acks::Leader };
        partition.append([Record::to(&topic).value(&VALUE).timestamp_ms(10)], None, acks).unwrap();
        bench.advance(2);
        bench.store.run_retention_now().unwrap();
        let (start, committed) =
            (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap());
        assert!(start <= committed, "{start} is behind {committed}");
        assert_eq!(partition.try_log_end_offset().unwrap(), i + 1);
    }
    topic
        .partition(0)
        .unwrap()
        .append([Record::to(&topic).value(&VALUE).timestamp_ms(10)], None, Acks::All)
        .unwrap();
    bench.advance(2);
    bench.store.run_retention_now().unwrap();
    assert_eq!((bench.bases(), partition.try_log_start_offset().unwrap()), (vec![101], 101));
}

#[test]
fn producer_snapshots_are_deleted_with_their_segments() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(1)));
    let producer = bench.store.producer_with(ProducerConfig::default().linger(Duration::ZERO)).unwrap();
    for _ in 0..15 {
        producer.send(Record::to(&topic).value(&VALUE).timestamp_ms(10)).unwrap().wait().unwrap();
    }
    let snapshots =
        || bench.names().into_iter().filter(|name| name.ends_with(".snapshot")).collect::<Vec<_>>();
    assert_eq!(snapshots().len(), 2, "at each roll: {:?}", bench.names());
    bench.advance(10);
    bench.store.run_retention_now().unwrap();
    let end = bench.partition().try_log_end_offset().unwrap();
    assert_eq!((bench.partition().try_log_start_offset().unwrap(), end), (15, 15));
    assert_eq!(snapshots(), ["00000000000000000015.snapshot"]);
}

#[test]
fn with_a_delay_deleted_files_are_renamed_first() {
    let bench = Bench::new();
    let topic = bench.topic(
        TopicConfig::default().retention(Duration::from_millis(1)).file_delete_delay(Duration::from_secs(60)),
    );
    append(&topic, 12, 10);
    bench.advance(2);
    bench.store.run_retention_now().unwrap();
    let waiting = |bench: &Bench| bench.names().iter().filter(|name| name.ends_with(".log.deleted")).count();
    assert_eq!((bench.bases(), waiting(&bench)), (vec![12], 3));
    bench.advance(59_999);
    bench.store.maintain().unwrap();
    assert_eq!(waiting(&bench), 3);
    let again = options(&bench.disk.kill(), &bench.clock).open(DIR).unwrap();
    let report = again.recovery_report().to_string();
    assert!(report.contains("00000000000000000000.log.deleted"), "{report}");
    bench.advance(1);
    bench.store.maintain().unwrap();
    assert!(!bench.names().iter().any(|name| name.ends_with(".deleted")), "{:?}", bench.names());
}

#[test]
fn renamed_files_are_deleted_at_the_next_open() {
    let bench = Bench::new();
    let topic = bench.topic(
        TopicConfig::default().retention(Duration::from_millis(1)).file_delete_delay(Duration::from_secs(60)),
    );
    append(&topic, 12, 10);
    bench.advance(2);
    drop(topic);
    bench.store.run_retention_now().unwrap();
    let bench = bench.reopened();
    bench.partition();
    assert!(!bench.names().iter().any(|name| name.ends_with(".deleted")), "{:?}", bench.names());
    assert_eq!(offsets(&bench.partition()), [0_i64; 0]);
}

// In Kafka such a segment is never deleted by time. logstead uses the time at which its file was last
// written, and reports that.
#[test]
fn for_a_timestamp_far_in_the_future_the_files_time_is_used() {
    let bench = Bench::new();
    let topic = bench.topic(
        TopicConfig::default()
            .retention(Duration::from_millis(DAY as u64))
            .segment_duration(Duration::from_millis(i64::MAX as u64)),
    );
    append(&topic, 4, NOW - 2 * DAY);
    let claimed_ms = NOW * 1_000;
    append(&topic, 1, claimed_ms);
    append(&topic, 10, NOW - 2 * DAY);
    bench.store.run_retention_now().unwrap();
    assert_eq!(bench.bases(), [0, 5, 10]);
    let report = bench.store.explain_retention("t").unwrap();
    let first = &report.partitions[0].segments[0];
    assert_eq!((first.aged_by, first.aged_ms), (Some(AgeBasis::FileSinceFuture { claimed_ms }), Some(NOW)));
    assert_eq!((&first.fate, first.until_ms), (&RetentionDecision::Young, Some(NOW + DAY + 1)));
    assert_eq!(fates(&bench.store)[1..], [RetentionDecision::Young, RetentionDecision::Young]);
    assert!(report.to_string().contains("its records are from the future"), "{report}");
    bench.advance(DAY);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.advance(1);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 3);
}

// ───────── clocks

#[test]
fn a_wall_clock_that_jumps_forward_deletes_nothing() {
    let bench = Bench::new();
    let topic = bench.topic(
        TopicConfig::default().retention(Duration::from_millis(DAY as u64)).retention_bytes(20 * BATCH),
    );
    append(&topic, 15, NOW);
    bench.clock.jump(3_650 * DAY);
    let run = bench.store.run_retention_now().unwrap();
    assert_eq!((run.segments, run.clock_ahead), (0, Duration::from_secs(3_650 * 86_400)));
    let report = bench.store.explain_retention("t").unwrap();
    assert_eq!(report.now_ms, bench.clock_ms());
    assert!(report.to_string().contains("jumped ahead by 3650 d"), "{report}");
    // Retention by size continues, because it needs no clock.
    append(&topic, 10, NOW);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 1);
    // Retention by time continues too, based on the monotonic clock.
    bench.clock.advance(Duration::from_secs(86_401));
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 4);
}

#[test]
fn a_jump_makes_the_records_of_earlier_runs_old_only_if_the_program_trusts_it() {
    for says_so in [true, false] {
        let bench = Bench::new();
        append(
            &bench.topic(TopicConfig::default().retention(Duration::from_millis(2 * DAY as u64))),
            15,
            NOW,
        );
        bench.advance(1);
        let mut bench = bench.reopened();
        bench.clock.jump(3 * DAY);
        assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
        if says_so {
            bench.store.trust_clock();
        } else {
            bench = bench.reopened();
            bench.advance(2 * DAY - 1);
            assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
            bench.advance(1);
        }
        assert_eq!(bench.store.run_retention_now().unwrap().segments, 3);
    }
}

#[test]
fn deleted_records_stay_deleted_if_the_file_with_the_start_is_lost_or_corrupt_after_a_kill() {
    const FILE: &str = "/s/data/t-0/logstead-start";
    for is_lost in [true, false] {
        let bench = Bench::new();
        append(&bench.topic(TopicConfig::default()), 3, NOW);
        bench.store.delete_records("t", 0, 2).unwrap();
        let disk = bench.disk.kill();
        if is_lost { disk.delete_file(FILE) } else { disk.rot(FILE, 20, 1) }.unwrap();
        let reader = options(&disk, &bench.clock).open_read_only(DIR).unwrap();
        assert_eq!(offsets(&reader.topic("t").unwrap().partition(0).unwrap()), [2]);
        let store = options(&disk, &bench.clock).open(DIR).unwrap();
        assert_eq!(offsets(&store.topic("t").unwrap().partition(0).unwrap()), [2]);
        store.close().unwrap();
        assert!(options(&disk, &bench.clock).verify(DIR).unwrap().is_sound());
    }
}

#[test]
fn a_wall_clock_that_jumps_back_deletes_nothing_and_appends_go_on() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(DAY as u64)));
    append(&topic, 8, NOW);
    bench.clock.jump(-400 * DAY);
    append(&topic, 7, NOW - 400 * DAY);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.clock.jump(400 * DAY);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.advance(DAY + 1);
    // The jump has closed a segment.
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 4);
}

#[test]
fn records_from_a_time_in_which_the_clock_was_set_back_are_kept_for_their_whole_time() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(DAY as u64)));
    bench.store.run_retention_now().unwrap();
    bench.clock.jump(-2 * DAY);
    append(&topic, 7, NOW - 2 * DAY);
    bench.store.run_retention_now().unwrap();
    bench.clock.jump(2 * DAY);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.advance(DAY - 1);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.advance(2);
    bench.store.run_retention_now().unwrap();
    assert_eq!(bench.partition().try_log_start_offset().unwrap(), 7);
}

// ───────── when retention runs

#[test]
fn maintain_looks_after_thirty_seconds_and_then_at_every_interval() {
    let bench = Bench::by_interval();
    let topic = bench.topic(TopicConfig::default().retention_bytes(5 * BATCH));
    append(&topic, 15, NOW);
    let due = bench.store.maintain().unwrap().next_due.unwrap();
    assert!(due <= Duration::from_secs(30));
    bench.advance(29_999);
    bench.store.maintain().unwrap();
    assert_eq!(bench.bases(), [0, 5, 10]);
    bench.advance(1);
    bench.store.maintain().unwrap();
    assert_eq!(bench.bases(), [10]);
    append(&topic, 10, NOW);
    bench.advance(299_999);
    bench.store.maintain().unwrap();
    assert_eq!(bench.bases(), [10, 15, 20]);
    bench.advance(1);
    bench.store.maintain().unwrap();
    assert_eq!(bench.bases(), [20]);
}

#[test]
fn maintain_works_in_slices_of_sixty_four_partitions() {
    let bench = Bench::new();
    let config = five(TopicConfig::default().retention_bytes(5 * BATCH).partitions(150));
    let topic = bench.store.create_topic("wide", config.durability(Durability::PageCache)).unwrap();
    for partition in 0..150 {
        let partition = topic.partition(partition).unwrap();
        for _ in 0..11 {
            partition.append([Record::to(&topic).value(&VALUE)], None, Acks::All).unwrap();
        }
    }
    bench.advance(30_000);
    let cleaned =
        || (0..150).filter(|p| topic.partition(*p).unwrap().try_log_start_offset().unwrap() == 5).count();
    let writes = |disk: &SimDisk| disk.counts().renames;
    let before = writes(&bench.disk);
    for (slice, next) in [(64, Duration::ZERO), (128, Duration::ZERO), (150, Duration::from_secs(1))] {
        let due = bench.store.maintain().unwrap().next_due.unwrap();
        assert_eq!((cleaned(), due.min(Duration::from_secs(1))), (slice, next));
    }
    let each = (writes(&bench.disk) - before) as f64 / 150.0;
    assert!(each < 1.2, "one file for a partition, one for a slice: {each}");
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
}

#[test]
fn a_partition_that_nobody_opened_is_opened_only_when_something_may_go() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(DAY as u64)));
    append(&topic, 15, NOW);
    drop(topic);
    let bench = bench.reopened();
    let opened = || bench.store.stats().topic("t").unwrap().partitions[0].opened;
    bench.advance(DAY);
    bench.store.run_retention_now().unwrap();
    assert!(!opened());
    bench.advance(1);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 3);
    assert!(opened());
}

#[test]
fn the_background_thread_deletes_segments_and_ends_with_the_store() {
    let home = tempfile::tempdir().unwrap();
    let store = Store::options()
        .retention_check_interval(Duration::from_millis(5))
        .open(home.path().join("s"))
        .unwrap();
    let topic =
        store.create_topic("t", five(TopicConfig::default().retention(Duration::from_millis(1)))).unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    append(&topic, 15, 10);
    let until = std::time::Instant::now() + Duration::from_secs(20);
    let partition = topic.partition(0).unwrap();
    while store.stats().total().deleted.bytes < 15 * BATCH {
        assert!(std::time::Instant::now() < until, "nobody cleans");
        consumer.poll(Duration::from_millis(5)).unwrap();
    }
    let deleted = store.stats().total().deleted;
    assert_eq!(
        (deleted.records, deleted.bytes, partition.try_log_start_offset().unwrap()),
        (15, 15 * BATCH, 15)
    );
    store.close().unwrap();
}

#[test]
fn topics_of_older_versions_and_of_brokers_keep_everything() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default());
    append(&topic, 12, 10);
    drop(topic);
    bench.store.close().unwrap();
    // Without the catalog, the store takes the directory for one of a broker.
    let (disk, clock) = (bench.disk, bench.clock);
    disk.write_file(format!("{DIR}/logstead-topics"), "").unwrap();
    disk.delete_file(format!("{DIR}/logstead-settings")).unwrap();
    let store = options(&disk, &clock).open(DIR).unwrap();
    clock.advance(Duration::from_secs(365 * 86_400));
    assert_eq!(store.run_retention_now().unwrap().segments, 0);
    let topic = store.topic("t").unwrap();
    let named: HashMap<_, _> = topic.config().properties().into_iter().collect();
    assert_eq!(named["retention.ms"], "-1");
    // From now on the topic has a `retention.ms`.
    store.update_topic("t", topic.config().retention(Duration::from_millis(1))).unwrap();
    assert_eq!(store.run_retention_now().unwrap().segments, 3);
}

// ───────── readers

#[test]
fn a_deleted_segment_stays_readable_for_current_readers_only() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default());
    append(&topic, 15, NOW);
    let partition = topic.partition(0).unwrap();
    let held = partition.read(0, 1 << 20).unwrap();
    let mut strict =
        bench.store.consumer_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::None));
    let strict = strict.as_mut().unwrap();
    strict.assign([("t", 0)]).unwrap();
    strict.seek("t", 0, 2).unwrap();
    let mut earliest = bench
        .store
        .consumer_with(ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest))
        .unwrap();
    earliest.assign([("t", 0)]).unwrap();
    earliest.seek("t", 0, 2).unwrap();
    bench.store.delete_records("t", 0, 11).unwrap();
    assert_eq!(held.iter().count(), 15);
    assert!(held.iter().all(|record| record.value() == Some(&VALUE[..])));
    let gone = strict.poll(Duration::ZERO).unwrap_err();
    assert!(matches!(gone.kind(), ErrorKind::OffsetOutOfRange { requested: 2, .. }), "{gone}");
    let first = earliest.poll(Duration::ZERO).unwrap();
    assert_eq!(first.iter().next().unwrap().offset(), 11);
    assert_eq!(partition.offset_for_time(0).unwrap(), Some((11, NOW)));
    assert!(partition.get(10).is_err());
    assert_eq!(partition.get(11).unwrap().unwrap().record().offset(), 11);
}

#[test]
fn a_mapped_segment_uses_disk_space_until_its_records_are_dropped() {
    let home = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(home.path().join("s")).unwrap();
    let topic = store.create_topic("t", five(TopicConfig::default())).unwrap();
    append(&topic, 15, NOW);
    let partition = topic.partition(0).unwrap();
    let held = partition.read(0, 1).unwrap();
    store.delete_records("t", 0, 10).unwrap();
    assert!(!home.path().join("s/t-0/00000000000000000000.log").exists());
    assert!(store.stats().pinned_bytes >= 5 * BATCH, "{}", store.stats().pinned_bytes);
    assert_eq!(held.iter().next().unwrap().value(), Some(&VALUE[..]));
    drop(held);
    assert_eq!(store.stats().pinned_bytes, 0);
}

#[test]
fn readers_get_records_in_order_or_an_out_of_range_error() {
    let home = tempfile::tempdir().unwrap();
    let store = Store::options()
        .retention_check_interval(Duration::from_millis(1))
        .open(home.path().join("s"))
        .unwrap();
    let config = five(TopicConfig::default().durability(Durability::PageCache).retention_bytes(10 * BATCH));
    let topic = store.create_topic("t", config).unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let (seen, resets) = (Mutex::new(0_u64), Mutex::new(0_u64));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let partition = topic.partition(0).unwrap();
                let mut at = 0;
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    match partition.read(at, 1_000) {
                        Ok(records) => {
                            for record in &records {
                                assert_eq!(record.offset(), at, "a silent jump");
                                at += 1;
                            }
                            *seen.lock().unwrap() += records.len() as u64;
                        }
                        Err(error) => match error.kind() {
                            ErrorKind::OffsetOutOfRange { valid, .. } => {
                                assert!(valid.start > at, "{error}");
                                at = valid.start;
                                *resets.lock().unwrap() += 1;
                            }
                            _ => panic!("{error}"),
                        },
                    }
                }
            });
        }
        append(&topic, crate::common::cases(1_000, 3_000), NOW);
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    assert!(*seen.lock().unwrap() > 0);
    assert!(topic.partition(0).unwrap().try_log_start_offset().unwrap() > 0, "nobody cleaned");
    store.close().unwrap();
}

// ───────── holds for groups

#[derive(Clone, Default)]
struct Positions(Arc<Mutex<HashMap<&'static str, Offset>>>);

impl Positions {
    fn set(&self, group: &'static str, offset: Offset) {
        self.0.lock().unwrap().insert(group, offset);
    }
}

impl GroupPositions for Positions {
    fn position(&self, group: &str, topic: &str, partition: i32) -> logstead::Result<Option<Offset>> {
        assert_eq!((topic, partition), ("t", 0));
        Ok(self.0.lock().unwrap().get(group).copied())
    }
}

#[test]
fn a_hold_keeps_records_for_groups_up_to_its_limits() {
    let positions = Positions::default();
    let bench = Bench::with(|options| options.group_positions(positions.clone()));
    let config = TopicConfig::default()
        .retention(Duration::from_millis(1))
        .hold_for(["billing", "audit"])
        .hold_max(Duration::from_millis(9 * DAY as u64));
    let topic = bench.topic(config);
    append(&topic, 15, NOW);
    bench.advance(DAY);
    let held = |group: &str, position| RetentionDecision::Held { group: group.to_owned(), position };
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    assert_eq!(fates(&bench.store)[0], held("audit", -1));
    positions.set("audit", 12);
    positions.set("billing", 7);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 1);
    assert_eq!(fates(&bench.store), vec![held("billing", 7); 2]);
    let report = bench.store.explain_retention("t").unwrap();
    assert_eq!(report.partitions[0].segments[0].until_ms, Some(NOW + 9 * DAY + 1));
    assert!(report.to_string().contains("group billing has read up to 7"), "{report}");
    positions.set("billing", 15);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 1);
    assert_eq!(fates(&bench.store), [held("audit", 12)]);
    bench.advance(8 * DAY);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.advance(1);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 1, "the bound");
}

#[test]
fn the_commits_of_a_group_count_where_the_program_has_no_position_for_it() {
    let positions = Positions::default();
    let bench = Bench::with(|options| options.group_positions(positions.clone()));
    let config = TopicConfig::default()
        .retention(Duration::from_millis(1))
        .hold_for(["own", "plain"])
        .hold_max_bytes(1 << 40);
    append(&bench.topic(config), 15, NOW);
    bench.advance(DAY);
    let deleted = || bench.store.run_retention_now().unwrap().segments;
    positions.set("own", 5);
    assert_eq!(deleted(), 0, "a group with neither holds everything");
    for group in ["own", "plain"] {
        bench.store.group(group).commit_offsets([("t", 0, 10)]).unwrap();
    }
    assert_eq!(deleted(), 1, "the position of the program comes before a commit");
    positions.set("own", 15);
    assert_eq!(deleted(), 1);
}

#[test]
fn explain_retention_says_how_long_a_group_can_hold_a_segment() {
    let positions = Positions::default();
    let bench = Bench::with(|options| options.group_positions(positions.clone()));
    let config = TopicConfig::default()
        .retention(Duration::from_millis(DAY as u64))
        .hold_for(["g"])
        .hold_max(Duration::from_millis(10 * DAY as u64));
    let topic = bench.topic(config);
    append(&topic, 5, NOW);
    append(&topic, 5, NOW - DAY / 2);
    let until = || -> Vec<_> {
        let report = bench.store.explain_retention("t").unwrap();
        report.partitions[0].segments.iter().map(|segment| (segment.fate.clone(), segment.until_ms)).collect()
    };
    // The second segment can be deleted only after the first one.
    let held = Some(NOW + 10 * DAY + 1);
    assert_eq!(until(), [(RetentionDecision::Young, held), (RetentionDecision::Young, held)]);
    positions.set("g", 10);
    let young = Some(NOW + DAY + 1);
    assert_eq!(until(), [(RetentionDecision::Young, young), (RetentionDecision::Young, young)]);
    bench.advance(DAY);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    bench.advance(1);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 2);
}

#[test]
fn a_hold_is_bounded_by_bytes_and_delete_records_does_not_wait_for_it() {
    let bench = Bench::new();
    let config = TopicConfig::default().retention_bytes(0).hold_for(["g"]).hold_max_bytes(10 * BATCH);
    let topic = bench.topic(config);
    append(&topic, 20, NOW);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 2);
    assert_eq!(bench.bases(), [10, 15]);
    assert_eq!(bench.store.delete_records("t", 0, 15).unwrap(), 15);
    assert_eq!(bench.bases(), [15]);
}

#[test]
fn group_positions_may_panic_fail_or_call_the_store() {
    struct Wild(Mutex<Option<Store>>);
    impl GroupPositions for Wild {
        fn position(&self, group: &str, _: &str, _: i32) -> logstead::Result<Option<Offset>> {
            if group == "panics" {
                panic!("as a user's may");
            }
            let store = self.0.lock().unwrap().clone().unwrap();
            if group == "fails" {
                store.topic("positions")?;
            }
            let refused = store.run_retention_now().unwrap_err();
            assert!(matches!(refused.kind(), ErrorKind::WouldWaitForItself { .. }), "{refused}");
            store.maintain()?;
            Ok(Some(store.topic("t")?.partition(0)?.try_log_start_offset().unwrap() + 5))
        }
    }
    impl GroupPositions for &'static Wild {
        fn position(&self, group: &str, topic: &str, partition: i32) -> logstead::Result<Option<Offset>> {
            (**self).position(group, topic, partition)
        }
    }
    let wild: &'static Wild = Box::leak(Box::new(Wild(Mutex::new(None))));
    let bench = Bench::with(|options| options.group_positions(wild));
    *wild.0.lock().unwrap() = Some(bench.store.clone());
    let held = |group| {
        TopicConfig::default().retention(Duration::from_millis(1)).hold_for([group]).hold_max_bytes(1 << 40)
    };
    let topic = bench.topic(held("calls"));
    append(&topic, 15, 10);
    bench.advance(2);
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 1);
    for group in ["panics", "fails"] {
        bench.store.update_topic("t", five(held(group))).unwrap();
        assert_eq!(bench.store.run_retention_now().unwrap().segments, 0);
    }
    let report = bench.store.explain_retention("t").unwrap();
    assert!(matches!(report.failure.unwrap().kind(), ErrorKind::UnknownTopic { .. }));
    wild.0.lock().unwrap().take();
}

// ───────── space

#[test]
fn a_full_store_deletes_what_it_may_and_then_names_the_largest_partitions() {
    let bench = Bench::with(|options| options.max_store_bytes(30 * BATCH));
    let topic = bench.topic(TopicConfig::default().retention_bytes(10 * BATCH));
    let other = bench.store.create_topic("other", five(TopicConfig::default().retention(None))).unwrap();
    // This is far more than fits. What retention allows is deleted without a call.
    append(&topic, 300, NOW);
    assert!(bench.partition().try_size_bytes().unwrap() <= 30 * BATCH);
    let mut refused = None;
    for _ in 0..40 {
        let record = Record::to(&other).value(&VALUE);
        if let Err(error) = other.partition(0).unwrap().append([record], None, Acks::All) {
            refused = Some(error);
            break;
        }
    }
    let refused = refused.unwrap();
    assert!(refused.is_retriable());
    let ErrorKind::StoreFull { max_store_bytes, used_bytes, held } = refused.kind() else {
        panic!("{refused}")
    };
    let both =
        bench.partition().try_size_bytes().unwrap() + other.partition(0).unwrap().try_size_bytes().unwrap();
    assert_eq!((*max_store_bytes, *used_bytes), (30 * BATCH, both));
    assert!(both + BATCH > 30 * BATCH);
    let names: Vec<_> = held.iter().map(|held| (held.topic.as_str(), held.partition)).collect();
    assert_eq!(names, [("other", 0), ("t", 0)]);
    assert_eq!(held[0].why, "the topic has no retention limit");
    assert!(refused.to_string().contains("other-0 has"), "{refused}");
    // The same call succeeds after space was freed.
    bench.store.delete_records("other", 0, -1).unwrap();
    bench.store.update_topic("other", other.config().retention(Duration::from_millis(1))).unwrap();
    bench.advance(2_000);
    append(&other, 10, 10);
}

#[test]
fn send_fails_in_a_full_store_before_the_record_is_accepted() {
    let bench = Bench::with(|options| options.max_store_bytes(20 * BATCH));
    let topic = bench.topic(TopicConfig::default().retention(Duration::from_millis(DAY as u64)));
    append(&topic, 20, NOW);
    let producer = bench.store.producer_with(ProducerConfig::default()).unwrap();
    let refused = producer.send(Record::to(&topic).value(&VALUE)).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::StoreFull { .. }), "{refused}");
    // When the records are old enough, `send` frees the space itself.
    bench.advance(DAY + 1);
    let receipt = producer.send(Record::to(&topic).value(&VALUE)).unwrap().wait().unwrap();
    assert_eq!(receipt.offset, 20);
    assert_eq!(bench.partition().try_log_start_offset().unwrap(), 20);
}

#[test]
fn max_store_bytes_counts_existing_files_after_reopening_and_deletions() {
    let bench = Bench::with(|options| options.max_store_bytes(40 * BATCH));
    let delayed = five(TopicConfig::default().file_delete_delay(Duration::from_secs(1_000)).retention(None));
    let topic = bench.store.create_topic("t", delayed).unwrap();
    let other = bench.store.create_topic("other", five(TopicConfig::default().retention(None))).unwrap();
    append(&topic, 20, NOW);
    append(&other, 20, NOW);
    let full = |topic: &Topic| {
        let record = Record::to(topic).value(&VALUE);
        topic.partition(0).unwrap().append([record], None, Acks::All).is_err_and(|error| error.is_retriable())
    };
    assert!(full(&topic));
    drop((topic, other));
    let Bench { disk, clock, store } = bench;
    store.close().unwrap();
    let store = options(&disk, &clock).max_store_bytes(40 * BATCH).open(DIR).unwrap();
    assert!(full(&store.topic("t").unwrap()));
    store.delete_topic("other").unwrap();
    append(&store.topic("t").unwrap(), 20, NOW);
    assert!(full(&store.topic("t").unwrap()));
    // The deleted files stay on the disk for a while under another name. They are removed at once when the
    // space is needed.
    store.delete_records("t", 0, 35).unwrap();
    append(&store.topic("t").unwrap(), 30, NOW);
}

#[test]
fn on_a_full_disk_an_append_first_deletes_what_retention_allows() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention_bytes(10 * BATCH));
    append(&topic, 25, NOW);
    // A full segment has no zeros after its data, whose removal would free space.
    let size = |disk: &SimDisk| -> u64 {
        disk.files().iter().map(|file| disk.read_file(file).unwrap().len() as u64).sum()
    };
    // There is not one free byte.
    bench.disk.set_capacity(Some(size(&bench.disk)));
    append(&topic, 100, NOW);
    assert!(bench.bases().len() <= 5, "{:?}", bench.bases());
    assert_eq!(
        offsets(&bench.partition()).len() as i64,
        125 - bench.partition().try_log_start_offset().unwrap()
    );
    // Retention may delete nothing, so the append fails. Everything else works, and the append succeeds once
    // there is space.
    bench.store.update_topic("t", topic.config().retention_bytes(None)).ok();
    bench.disk.set_capacity(None);
    bench.store.update_topic("t", topic.config().retention_bytes(None).retention(None)).unwrap();
    bench.disk.set_capacity(Some(size(&bench.disk)));
    let record = || Record::to(&topic).value(&VALUE);
    let mut refused = Ok(());
    for _ in 0..10 {
        refused = refused.and(topic.partition(0).unwrap().append([record()], None, Acks::All).map(drop));
    }
    let refused = refused.unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::Full { .. }), "{refused}");
    bench.store.delete_records("t", 0, -1).unwrap();
    append(&topic, 3, NOW);
}

#[test]
fn delete_records_and_retention_work_with_no_byte_free() {
    let bench = Bench::by_interval();
    let topic = bench.topic(TopicConfig::default().retention_bytes(5 * BATCH));
    append(&topic, 40, NOW);
    bench.store.maintain().unwrap();
    let size: u64 = bench.disk.files().iter().map(|f| bench.disk.read_file(f).unwrap().len() as u64).sum();
    bench.disk.set_capacity(Some(size));
    assert_eq!(bench.store.delete_records("t", 0, 21).unwrap(), 21);
    assert_eq!(bench.bases(), [20, 25, 30, 35]);
    let size: u64 = bench.disk.files().iter().map(|f| bench.disk.read_file(f).unwrap().len() as u64).sum();
    bench.disk.set_capacity(Some(size));
    assert_eq!(bench.store.run_retention_now().unwrap().segments, 3);
    assert_eq!(bench.bases(), [35]);
}

// ───────── faults

#[test]
fn a_file_that_cannot_be_deleted_blocks_nothing_and_is_retried() {
    let bench = Bench::new();
    let topic = bench.topic(TopicConfig::default().retention_bytes(5 * BATCH));
    append(&topic, 15, NOW);
    bench.disk.fail_nth(FaultOp::Remove, 1, FaultKind::Io, true);
    let error = bench.store.run_retention_now().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Io { .. }), "{error}");
    assert_eq!((bench.partition().try_log_start_offset().unwrap(), bench.bases().len()), (10, 3));
    append(&topic, 1, NOW);
    bench.disk.clear_faults();
    bench.advance(30_000);
    bench.store.maintain().unwrap();
    assert_eq!(bench.bases(), [10, 15]);
    assert_eq!(offsets(&bench.partition()), (10..16).collect::<Vec<_>>());
}

#[test]
fn a_deletion_inside_a_segment_syncs_two_files_and_their_directory() {
    let bench = Bench::by_interval();
    let topic = bench.topic(TopicConfig::default());
    append(&topic, 4, NOW);
    bench.store.delete_records("t", 0, 1).unwrap();
    let before = bench.disk.counts();
    bench.store.delete_records("t", 0, 2).unwrap();
    let after = bench.disk.counts();
    assert_eq!((after.syncs - before.syncs, after.dir_syncs - before.dir_syncs), (2, 1));
}

#[test]
fn a_start_that_could_not_be_synced_is_not_used() {
    for (op, nth) in
        [(FaultOp::Rename, 1), (FaultOp::Rename, 2), (FaultOp::Create, 1), (FaultOp::SyncData, 2)]
    {
        let bench = Bench::by_interval();
        let topic = bench.topic(TopicConfig::default().retention_bytes(5 * BATCH));
        append(&topic, 15, NOW);
        bench.store.maintain().unwrap();
        // Otherwise the fault would hit the indexes of the last closed segment.
        topic.sync().unwrap();
        bench.disk.fail_nth(op, nth, FaultKind::Io, false);
        let error = bench.store.run_retention_now().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Io { .. }), "{op:?}: {error}");
        assert_eq!(
            (bench.partition().try_log_start_offset().unwrap(), bench.bases()),
            (0, vec![0, 5, 10]),
            "{op:?} {nth}"
        );
        let report = bench.store.explain_retention("t").unwrap();
        assert_eq!(report.partitions[0].segments[0].fate, RetentionDecision::OverBytes);
        append(&topic, 1, NOW);
        bench.store.run_retention_now().unwrap();
        assert_eq!(bench.bases(), [10, 15], "{op:?} {nth}");
    }
}

#[test]
fn a_poisoned_partition_is_left_alone_and_the_others_are_cleaned() {
    let bench = Bench::new();
    let config = five(TopicConfig::default().retention(Duration::from_millis(1)).partitions(2));
    let topic = bench.store.create_topic("t", config).unwrap();
    for partition in 0..2 {
        for _ in 0..6 {
            let record = Record::to(&topic).value(&VALUE).timestamp_ms(10);
            topic.partition(partition).unwrap().append([record], None, Acks::All).unwrap();
        }
    }
    bench.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    let record = Record::to(&topic).value("v").timestamp_ms(10);
    topic.partition(0).unwrap().append([record], None, Acks::All).unwrap_err();
    bench.advance(2);
    assert_eq!(bench.store.run_retention_now().unwrap().partitions, 1);
    let starts = [0, 1].map(|p| topic.partition(p).unwrap().try_log_start_offset().unwrap());
    assert_eq!(starts, [0, 6]);
    let refused = bench.store.delete_records("t", 0, 3).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::Poisoned { .. }), "{refused}");
    bench.store.recover("t", 0).unwrap();
    assert_eq!(bench.store.run_retention_now().unwrap().partitions, 1);
}

// ───────── explain_retention

#[test]
fn explain_retention_prints_a_table_and_agrees_with_what_is_deleted() {
    let bench = Bench::new();
    let topic = bench.topic(
        TopicConfig::default().retention(Duration::from_millis(DAY as u64)).retention_bytes(100 * BATCH),
    );
    append(&topic, 5, NOW);
    bench.advance(2 * DAY);
    append(&topic, 6, NOW);
    let partition = topic.partition(0).unwrap();
    partition.append([Record::to(&topic).value(&VALUE)], None, Acks::Leader).unwrap();
    let report = bench.store.explain_retention("t").unwrap();
    println!("{report}");
    let text = report.to_string();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(
        lines[0],
        "t | cleanup.policy: delete | retention.ms: 1 d | retention.bytes: 16.6 KiB | now: 2023-11-16 22:13:20"
    );
    assert_eq!(lines[1], "t-0 starts at 0");
    assert_eq!(lines[3].split_whitespace().next(), Some("0"));
    assert!(lines[3].ends_with("will be deleted: it is older than retention.ms"), "{text}");
    assert!(lines[4].contains("2023-11-17 22:13:20  it is newer than retention.ms"), "{text}");
    assert!(lines[5].ends_with("not committed yet"), "{text}");
    let going = fates(&bench.store).iter().filter(|fate| fate.goes()).count() as u64;
    assert_eq!(bench.store.run_retention_now().unwrap().segments, going);
}

#[test]
fn delete_records_closes_a_large_active_segment_only_if_segment_bytes_is_not_set() {
    let bases_after_deletion = |config| {
        let bench = Bench::new();
        bench.store.create_topic("t", config).unwrap();
        let value = vec![7; 600_000];
        for _ in 0..2 {
            bench.partition().append([Record::to("t").value(&value)], None, Acks::All).unwrap();
        }
        bench.store.delete_records("t", 0, 1).unwrap();
        bench.bases()
    };
    assert_eq!(bases_after_deletion(TopicConfig::keep_all()), [0, 2]);
    assert_eq!(bases_after_deletion(TopicConfig::keep_all().segment_bytes(64 << 20)), [0]);
}

#[test]
fn the_start_moves_inside_a_compacted_segment_only_when_a_record_has_expired() {
    const SECOND: i64 = 1_000;
    let bench = Bench::new();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT_DELETE);
    let config = config.retention(Duration::from_secs(200)).segment_duration(Duration::from_secs(5));
    bench.store.create_topic("t", config).unwrap();
    // The last batch of each producer keeps its header, so the merged segment begins with the time of offset 0.
    for key in ["replaced", "kept", "replaced"] {
        bench.store.producer().unwrap().send_all([Record::to("t").key(key).value("v")]).unwrap();
        bench.advance(30 * SECOND);
    }
    bench.store.compact_now("t").unwrap();
    assert_eq!(bench.bases(), [0, 2, 3]);

    bench.store.run_retention_now().unwrap();
    let records = bench.partition().read(0, 1_000).unwrap();
    assert_eq!(records.iter().next().unwrap().offset(), 1);

    bench.advance(150 * SECOND);
    bench.store.run_retention_now().unwrap();
    assert_eq!(bench.partition().try_log_start_offset().unwrap(), 2);
}
