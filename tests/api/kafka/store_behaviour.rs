//! Test cases from Kafka that concern a whole store, by their numbers. Those for a single partition are in
//! `src/log/tests/mod.rs`.

use std::path::Path;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::writing::TimestampType;
use logstead::{Acks, Durability, ErrorKind, ProducerConfig, Record, Store, TopicConfig};

use crate::common::codecs;

const ROOT: &str = "/s";
const MARK: &str = "/s/.kafka_cleanshutdown";

fn open(disk: &SimDisk) -> logstead::Result<Store> {
    Store::options().disk(disk).maintenance(Maintenance::Manual).open(ROOT)
}

fn open_at(disk: &SimDisk, clock: &ManualClock) -> Store {
    Store::options().disk(disk).maintenance(Maintenance::Manual).clock(clock.clone()).open(ROOT).unwrap()
}

fn append(store: &Store, topic: &str, values: &[&str]) {
    let topic = store.topic(topic).unwrap();
    let records = values.iter().map(|value| Record::to(&topic).value(value));
    topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
}

fn values(store: &Store, topic: &str) -> Vec<String> {
    let partition = store.topic(topic).unwrap().partition(0).unwrap();
    let (mut values, mut at) = (Vec::new(), partition.try_log_start_offset().unwrap());
    loop {
        let records = partition.read(at, 1 << 20).unwrap();
        values.extend(records.iter().map(|r| String::from_utf8(r.value().unwrap().to_vec()).unwrap()));
        match records.next_offset() {
            Some(next) => at = next,
            None => return values,
        }
    }
}

#[test]
fn an_empty_append_is_an_error_and_starts_no_segment() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1));
    let store = open_at(&disk, &clock);
    let topic =
        store.create_topic("t", TopicConfig::default().segment_duration(Duration::from_secs(1))).unwrap();
    append(&store, "t", &["a"]);
    clock.advance(Duration::from_secs(3_600));
    let before = disk.files();
    let error = topic.partition(0).unwrap().append([], None, Acks::All).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidRecord { .. }), "{error}");
    assert_eq!(disk.files(), before);
}

#[test]
fn a_null_key_or_value_stays_null_and_an_empty_one_stays_empty() {
    for codec in codecs() {
        let disk = SimDisk::new(1);
        let store = open(&disk).unwrap();
        let topic = store.create_topic("t", TopicConfig::default()).unwrap();
        let producer = store.producer_with(ProducerConfig::default().compression(codec)).unwrap();
        let fields: [Option<&[u8]>; 3] = [None, Some(b""), Some(b"x")];
        let pairs: Vec<_> = fields.iter().flat_map(|key| fields.map(|value| (*key, value))).collect();
        for (key, value) in &pairs {
            let mut record = Record::to(&topic).partition(0);
            if let Some(key) = key {
                record = record.key(*key);
            }
            if let Some(value) = value {
                record = record.value(*value);
            }
            producer.send(record).unwrap();
        }
        producer.flush().unwrap();
        let records = topic.partition(0).unwrap().read(0, 1 << 20).unwrap();
        assert_eq!(records.iter().map(|r| (r.key(), r.value())).collect::<Vec<_>>(), pairs);
    }
}

#[test]
fn log_append_time_is_in_the_files_and_in_receipts() {
    for codec in codecs() {
        let (disk, clock) = (SimDisk::new(1), ManualClock::new(5_000));
        let store = open_at(&disk, &clock);
        let config = TopicConfig::default().timestamp_type(TimestampType::LogAppendTime);
        let topic = store.create_topic("t", config).unwrap();
        let producer = store.producer_with(ProducerConfig::default().compression(codec)).unwrap();
        let deliveries: Vec<_> = (0..3)
            .map(|i| producer.send(Record::to(&topic).value("v").timestamp_ms(i * 10)).unwrap())
            .collect();
        clock.advance(Duration::from_millis(77));
        for (i, delivery) in deliveries.into_iter().enumerate() {
            let receipt = delivery.wait().unwrap();
            assert_eq!((receipt.offset, receipt.timestamp_ms), (i as i64, 5_077), "{codec}");
        }
        let partition = topic.partition(0).unwrap();
        let records = partition.read(0, 1 << 20).unwrap();
        assert!(records.iter().all(|record| record.timestamp_ms() == 5_077));
        assert_eq!(partition.offset_for_time(5_077).unwrap(), Some((0, 5_077)));
        assert_eq!(partition.offset_for_time(5_078).unwrap(), None);
    }
}

#[test]
fn the_clean_shutdown_file_is_deleted_before_anything_is_changed() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    append(&store, "t", &["a", "b"]);
    store.close().unwrap();
    assert!(disk.read_file(MARK).is_ok());

    // Once the clean-shutdown file is deleted, every crash counts as unclean, and no record is lost.
    disk.record_states(true);
    let store = open(&disk).unwrap();
    assert!(store.recovery_report().clean);
    assert_eq!(values(&store, "t"), ["a", "b"]);
    let log = |disk: &SimDisk| {
        disk.read_file(MARK.replace(".kafka_cleanshutdown", "t-0/00000000000000000000.log")).unwrap()
    };
    let before = log(&disk);
    append(&store, "t", &["c"]);
    assert!(disk.read_file(MARK).is_err());
    let points = disk.crash_points();
    let mut unclean = 0;
    for point in &points {
        for disk in point.states(50, 1) {
            assert!(disk.read_file(MARK).is_err() || log(&disk) == before);
            let store = open(&disk).unwrap();
            unclean += usize::from(!store.recovery_report().clean);
            assert_eq!(values(&store, "t")[..2], ["a", "b"]);
        }
    }
    assert!(unclean > 0, "{} points", points.len());
}

#[test]
fn a_failed_open_leaves_no_clean_shutdown_file() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    append(&store, "t", &["a"]);
    store.close().unwrap();
    let mut failed = 0;
    for nth in 1.. {
        let disk = disk.kill();
        disk.fail_nth(FaultOp::Any, nth, FaultKind::Io, true);
        let opened = open(&disk);
        let gone = disk.read_file(MARK).is_err();
        disk.clear_faults();
        let Err(error) = opened else { break };
        assert!(matches!(error.kind(), ErrorKind::Io { .. } | ErrorKind::Damaged { .. }), "{error}");
        failed += 1;
        let store = open(&disk).unwrap();
        assert!(store.recovery_report().clean != gone, "failed at {nth}");
        assert_eq!(values(&store, "t"), ["a"]);
    }
    assert!(failed > 3, "{failed}");
}

#[test]
fn with_a_damaged_partition_the_shutdown_does_not_count_as_clean() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    append(&store, "t", &["a"]);
    store.close().unwrap();
    // There is a directory with the name of a segment file.
    disk.write_file("/s/t-1/00000000000000000009.log/x", b"").unwrap();
    let store = open(&disk).unwrap();
    assert!(store.topic("t").unwrap().partition(1).is_err());
    assert_eq!(values(&store, "t"), ["a"]);
    store.close().unwrap();
    assert!(disk.read_file(MARK).is_err());
}

// If a broker finds the clean-shutdown file but no producer snapshot, it assumes that no transaction is open.
// Here a crashed broker may have left one, so the store writes a snapshot when it closes.
#[test]
fn closing_a_crashed_brokers_directory_writes_a_producer_snapshot() {
    for (snapshot, killed) in [(false, true), (true, true), (false, false)] {
        let disk = SimDisk::new(1);
        let store = open(&disk).unwrap();
        store.create_topic("t", TopicConfig::default()).unwrap();
        append(&store, "t", &["a"]);
        let disk = if killed {
            disk.kill()
        } else {
            store.close().unwrap();
            disk
        };
        // Without the catalog, the store takes the directory for one of a broker.
        disk.write_file("/s/logstead-topics", b"").unwrap();
        disk.delete_file("/s/logstead-settings").unwrap();
        if snapshot {
            disk.write_file("/s/t-0/00000000000000000001.snapshot", b"").unwrap();
        }
        let store = open(&disk).unwrap();
        append(&store, "t", &["b"]);
        store.close().unwrap();
        assert!(disk.read_file(MARK).is_ok(), "{snapshot} {killed}");
        let left = disk.read_file("/s/t-0/00000000000000000002.snapshot");
        assert!(left.is_ok(), "{snapshot} {killed}");
        assert_eq!(values(&open(&disk).unwrap(), "t"), ["a", "b"]);
    }
}

#[test]
fn a_topics_id_is_written_as_kafka_does_and_stays() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let read =
        |p: i32| String::from_utf8(disk.read_file(format!("/s/t-{p}/partition.metadata")).unwrap()).unwrap();
    let text = read(0);
    let id = text.strip_prefix("version: 0\ntopic_id: ").unwrap();
    assert_eq!(id.len(), 22, "{text:?}");
    assert!(id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_') && !id.starts_with('-'));
    assert_eq!(read(1), text);
    store.close().unwrap();
    open(&disk).unwrap().close().unwrap();
    assert_eq!(read(0), text);
}

// Kafka refuses the whole directory because of these names. logstead ignores them, since other programs can
// have files there too.
#[test]
fn files_that_are_not_partitions_are_ignored() {
    let disk = SimDisk::new(1);
    let store = open(&disk).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    append(&store, "t", &["a"]);
    store.close().unwrap();
    let foreign = [
        "nodash/00000000000000000000.log",
        "t-x/00000000000000000000.log",
        "t-01/00000000000000000000.log",
        "t-99999999999/00000000000000000000.log",
        "t-1.5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a-stray/00000000000000000000.log",
        "remote-log-index-cache/x",
        "notes.txt",
        "t-0/notes.txt",
        "t-0/x.log",
        "t-0/-5.index",
    ];
    for name in foreign {
        disk.write_file(Path::new(ROOT).join(name), name.as_bytes()).unwrap();
    }
    let store = open(&disk).unwrap();
    assert_eq!(store.topic_names(), ["t"]);
    append(&store, "t", &["b"]);
    assert_eq!(values(&store, "t"), ["a", "b"]);
    store.close().unwrap();
    for name in foreign {
        assert_eq!(disk.read_file(Path::new(ROOT).join(name)).unwrap(), name.as_bytes(), "{name}");
    }
}

#[test]
fn partitions_on_other_brokers_are_unknown_not_empty() {
    let disk = SimDisk::new(1);
    disk.write_file("/s/t-2/00000000000000000000.log", b"").unwrap();
    let store = open(&disk).unwrap();
    let topic = store.topic("t").unwrap();
    for missing in [0, 1] {
        let error = topic.partition(missing).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::UnknownPartition { .. }), "{error}");
    }
    assert_eq!(topic.partition(2).unwrap().try_high_watermark().unwrap(), 0);
}

#[test]
fn durability_page_cache_keeps_all_through_a_kill_and_disk_through_a_power_cut() {
    for (durability, cut) in
        [(Durability::PageCache, false), (Durability::Disk, false), (Durability::Disk, true)]
    {
        let disk = SimDisk::new(1);
        let store = open(&disk).unwrap();
        store.create_topic("t", TopicConfig::default().durability(durability)).unwrap();
        append(&store, "t", &["a", "b"]);
        let found = if cut { disk.crash(7) } else { disk.kill() };
        assert_eq!(values(&open(&found).unwrap(), "t"), ["a", "b"], "{durability}");
    }
}
