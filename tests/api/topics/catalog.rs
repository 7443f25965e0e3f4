//! Changing, extending and deleting topics while they are in use: what existing handles return, and what is
//! on the disk after a crash at any moment.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Mutex;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{
    Acks, Durability, Error, ErrorKind, Producer, ProducerConfig, Record, Store, Topic, TopicConfig,
};

use crate::common::{self, Random, in_parallel, manual, manual_on, seed, telling, topic_config, used, value};

const DIR: &str = "/s/data";

fn open(disk: &SimDisk) -> Store {
    manual_on(disk).open(DIR).unwrap()
}

fn append(topic: &Topic, partition: i32, value: &[u8]) -> i64 {
    let partition = topic.partition(partition).unwrap();
    partition.append([Record::to(topic).value(value)], None, Acks::All).unwrap().offsets.start
}

fn values(topic: &Topic, partition: i32) -> Vec<Vec<u8>> {
    let mut values = Vec::new();
    for records in topic.partition(partition).unwrap().scan(0) {
        values.extend(records.unwrap().iter().map(|record| record.value().unwrap().to_vec()));
    }
    values
}

fn is_deleted(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::TopicDeleted { topic } if topic == "t")
}

// ───────── open

#[test]
fn a_program_that_opens_its_topic_runs_again_and_hears_only_of_settings_that_it_names() {
    let disk = SimDisk::new(1);
    let config = TopicConfig::keep_all().partitions(4);
    let store = open(&disk);
    let id = store.open_topic("t", config.clone()).unwrap().id();
    store.close().unwrap();

    let store = open(&disk);
    assert_eq!(store.open_topic("t", config.clone()).unwrap().id(), id);
    assert_eq!(store.open_topic("t", TopicConfig::default()).unwrap().partitions(), 4);
    let differs = |config| match store.open_topic("t", config).unwrap_err().kind() {
        ErrorKind::TopicDiffers { topic, settings } if topic == "t" => settings.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!(differs(config.clone().partitions(1)), "num.partitions is 4, not 1");
    let other = TopicConfig::default().retention(Duration::from_millis(5)).segment_bytes(1_000);
    assert_eq!(differs(other), "retention.ms is -1, not 5; segment.bytes is 1073741824, not 1000");
    let same_as_another = store.create_topic("u", TopicConfig::default()).unwrap().config();
    assert!(differs(same_as_another).contains("num.partitions is 4, not 1"));
    assert_eq!(store.topic("t").unwrap().config(), config, "nothing was changed");
    let invalid = store.open_topic("t", TopicConfig::default().partitions(0)).unwrap_err();
    assert!(matches!(invalid.kind(), ErrorKind::InvalidConfig { .. }));

    // A read-only store can open the topic, but not create one.
    let reader = manual_on(&disk).open_read_only(DIR).unwrap();
    assert_eq!(reader.open_topic("t", config.clone()).unwrap().partitions(), 4);
    assert!(matches!(reader.open_topic("new", config).unwrap_err().kind(), ErrorKind::ReadOnly { .. }));
}

#[test]
fn threads_that_open_a_topic_at_once_get_the_same_one() {
    let store = Store::in_memory().unwrap();
    let ids = Mutex::new(HashSet::new());
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let topic = store.open_topic("t", TopicConfig::keep_all()).unwrap();
                ids.lock().unwrap().insert(topic.id());
            });
        }
    });
    assert_eq!(ids.into_inner().unwrap().len(), 1);
}

// ───────── alter

#[test]
fn a_topic_that_becomes_a_disk_topic_keeps_what_it_had_through_a_power_cut() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", topic_config(Durability::PageCache)).unwrap();
    for i in 0..40_u8 {
        append(&topic, 0, &[i; 1_000]);
    }
    store.update_topic("t", topic.config().durability(Durability::Disk)).unwrap();
    for seed in 0..20 {
        let after = open(&disk.crash(seed));
        let again = after.topic("t").unwrap();
        assert_eq!(again.config().properties(), topic.config().properties());
        assert_eq!(values(&again, 0).len(), 40, "{}", after.recovery_report());
    }
    let receipt = store.producer().unwrap().send(Record::to(&topic).value("v")).unwrap().wait().unwrap();
    assert_eq!((receipt.offset, receipt.durability), (40, Some(Durability::Disk)));
    assert_eq!(values(&open(&disk.crash(1)).topic("t").unwrap(), 0).len(), 41);
}

#[test]
fn a_topic_that_becomes_a_page_cache_topic_shows_what_was_written_without_a_sync() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let partition = topic.partition(0).unwrap();
    partition.append([Record::to(&topic).value("a")], None, Acks::Leader).unwrap();
    assert_eq!(partition.try_high_watermark().unwrap(), 0);
    let syncs = disk.counts().syncs;
    store.update_topic("t", topic.config().durability(Durability::PageCache)).unwrap();
    assert_eq!(partition.try_high_watermark().unwrap(), 1);
    let of_the_catalog = disk.counts().syncs - syncs;
    let receipt = partition.append([Record::to(&topic).value("b")], None, Acks::All).unwrap();
    assert_eq!((receipt.durability, partition.try_high_watermark().unwrap()), (Durability::PageCache, 2));
    assert_eq!(disk.counts().syncs - syncs, of_the_catalog);
}

#[test]
fn a_receipt_says_disk_only_for_what_was_synced() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", topic_config(Durability::PageCache)).unwrap();
    let producer = store.producer().unwrap();
    let delivery = producer.send(Record::to(&topic).value("v")).unwrap();
    assert_eq!(
        delivery.wait_timeout(Duration::ZERO).unwrap().unwrap().durability,
        Some(Durability::PageCache)
    );
    store.update_topic("t", topic.config().durability(Durability::Disk)).unwrap();
    assert_eq!(delivery.try_receipt().unwrap().unwrap().durability, Some(Durability::Disk));
}

#[test]
fn open_handles_use_new_settings_from_the_next_batch_on() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer_with(ProducerConfig::default().batch_size(8_000)).unwrap();
    let mut writer = topic.partition(0).unwrap().writer(ProducerConfig::default().batch_size(8_000)).unwrap();
    producer.send(Record::to(&topic).value(&[1; 5_000][..])).unwrap().wait().unwrap();
    writer.send(Record::to(&topic).value(&[1; 5_000][..])).unwrap();
    writer.flush().unwrap();
    store.update_topic("t", topic.config().max_message_bytes(2_000).segment_bytes(4_000)).unwrap();
    for _ in 0..20 {
        producer.send(Record::to(&topic).value(&[1; 700][..])).unwrap();
        writer.send(Record::to(&topic).value(&[1; 700][..])).unwrap();
    }
    producer.flush().unwrap();
    writer.flush().unwrap();
    let refused = producer.send(Record::to(&topic).value(&[1; 5_000][..])).unwrap().wait().unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::RecordTooLarge { limit: 2_000, .. }), "{refused}");
    assert_eq!(values(&topic, 0).len(), 42);
    let logs = disk.files().iter().filter(|file| file.extension().is_some_and(|e| e == "log")).count();
    assert!(logs > 5, "{logs} segments");
    // Records with old timestamps are refused from now on.
    store.update_topic("t", topic.config().timestamp_before_max(Duration::from_secs(1))).unwrap();
    let old = producer.send(Record::to(&topic).value("v").timestamp_ms(5)).unwrap_err();
    assert!(matches!(old.kind(), ErrorKind::InvalidTimestamp { .. }), "{old}");
}

#[test]
fn partitions_can_be_added_while_a_producer_sends_and_never_removed() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer_with(ProducerConfig::default().batch_size(200)).unwrap();
    producer.send(Record::to(&topic).value("before")).unwrap().wait().unwrap();
    store.update_topic("t", topic.config().partitions(6)).unwrap();
    assert_eq!((topic.partitions(), store.topic("t").unwrap().config().properties()[0].1.as_str()), (6, "6"));
    let last = producer.send(Record::to(&topic).partition(5).value("there")).unwrap().wait().unwrap();
    assert_eq!((last.partition, last.offset), (5, 0));
    let mut reached = HashSet::new();
    for i in 0..2_000 {
        let sent = producer.send(Record::to(&topic).value(&[b'x'; 150][..])).unwrap().wait().unwrap();
        reached.insert(sent.partition);
        if reached.len() == 6 {
            break;
        }
        assert!(i < 1_999, "{reached:?}");
    }
    let fewer = store.update_topic("t", topic.config().partitions(5)).unwrap_err();
    assert!(matches!(fewer.kind(), ErrorKind::InvalidConfig { name: "num.partitions", .. }), "{fewer}");
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    assert_eq!(consumer.assignment().count(), 6);
    store.close().unwrap();
    assert_eq!(open(&disk).topic("t").unwrap().partitions(), 6);
}

#[test]
fn existing_records_in_the_directory_of_a_new_partition_are_kept() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let foreign = Path::new(DIR).join("t-1/00000000000000000000.log");
    disk.write_file(&foreign, b"somebody's").unwrap();
    let refused = store.update_topic("t", topic.config().partitions(2)).unwrap_err();
    assert!(refused.to_string().contains("t-1") && refused.to_string().contains("move it away"), "{refused}");
    assert_eq!(topic.partitions(), 1);
    store.close().unwrap();
    assert_eq!(open(&disk).topic("t").unwrap().partitions(), 1);
    assert_eq!(disk.read_file(&foreign).unwrap(), b"somebody's");
}

#[test]
fn a_topic_whose_directory_belongs_to_another_one_is_refused() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let orders = store.create_topic("Orders", TopicConfig::default().partitions(2)).unwrap();
    append(&orders, 0, b"one");
    // Imitates a case-insensitive file system, on which `orders-0` and `Orders-0` are the same directory.
    // Partition 0 has records, and partition 1 has none.
    let before = disk.files();
    for file in before.iter().filter(|file| file.parent().is_some_and(|dir| dir != Path::new(DIR))) {
        let other = file.to_str().unwrap().replace("Orders-", "orders-");
        disk.write_file(other, disk.read_file(file).unwrap()).unwrap();
    }
    let all = disk.files();
    for partitions in [1, 2, 3] {
        let config = TopicConfig::default().partitions(partitions);
        let refused = store.create_topic("orders", config).unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::InvalidTopic { .. }), "{refused}");
        assert!(refused.to_string().contains("upper and lower case"), "{refused}");
        assert_eq!(disk.files(), all);
        assert!(store.topic("orders").is_err());
    }
    let metadata = |dir: &str| disk.read_file(Path::new(DIR).join(dir).join("partition.metadata")).unwrap();
    assert_eq!(metadata("orders-1"), metadata("Orders-1"));
    // Such a directory is not used for a new partition either.
    let mixed = store.create_topic("payments", TopicConfig::default()).unwrap();
    disk.write_file(Path::new(DIR).join("payments-1/partition.metadata"), metadata("Orders-1")).unwrap();
    let refused = store.update_topic("payments", mixed.config().partitions(2)).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::InvalidTopic { .. }), "{refused}");
    assert_eq!((mixed.partitions(), metadata("payments-1")), (1, metadata("Orders-1")));
    assert_eq!(values(&orders, 0), [b"one"]);
}

#[test]
fn changes_that_are_not_possible_return_the_reason() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let unknown = |error: Error| assert!(matches!(error.kind(), ErrorKind::UnknownTopic { .. }), "{error}");
    unknown(store.update_topic("none", TopicConfig::default()).unwrap_err());
    unknown(store.delete_topic("none").unwrap_err());
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let invalid = store.update_topic("t", topic.config().segment_bytes(1)).unwrap_err();
    assert!(matches!(invalid.kind(), ErrorKind::InvalidConfig { .. }), "{invalid}");
    store.close().unwrap();
    let reader = manual_on(&disk).open_read_only(DIR).unwrap();
    for refused in [reader.delete_topic("t"), reader.update_topic("t", TopicConfig::default())] {
        assert!(matches!(refused.unwrap_err().kind(), ErrorKind::ReadOnly { .. }));
    }
}

#[test]
fn a_change_without_free_space_changes_nothing() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", topic_config(Durability::PageCache)).unwrap();
    append(&topic, 0, b"v");
    let (files, before) = (disk.files(), topic.config().properties());
    disk.set_capacity(Some(used(&disk)));
    for wanted in [topic.config().partitions(3), topic.config()] {
        let full = store
            .update_topic("t", wanted.durability(Durability::Disk).flush_interval(Duration::from_millis(7)))
            .unwrap_err();
        assert!(matches!(full.kind(), ErrorKind::Full { .. }), "{full}");
        assert_eq!((topic.config().properties(), topic.partitions()), (before.clone(), 1));
        // `logstead-committed` may exist already.
        let left = disk.files().into_iter().filter(|file| !file.ends_with("logstead-committed"));
        assert_eq!(left.collect::<Vec<_>>(), files);
    }
    disk.set_capacity(None);
    store.update_topic("t", topic.config().durability(Durability::Disk).partitions(3)).unwrap();
    assert_eq!(topic.partitions(), 3);
    append(&topic, 2, b"w");
}

// ───────── delete

#[test]
fn every_handle_of_a_deleted_topic_returns_topic_deleted_and_records_stay_usable() {
    let home = tempfile::tempdir().unwrap();
    let store = Store::open(home.path()).unwrap();
    let topic = store.create_topic("t", topic_config(Durability::Disk)).unwrap();
    let partition = topic.partition(0).unwrap();
    for i in 0..60_u8 {
        append(&topic, 0, &[i; 1_000]);
    }
    let held: Vec<_> = partition.scan(0).map(|records| records.unwrap()).collect();
    let producer = store.producer().unwrap();
    let mut writer = partition.writer(ProducerConfig::default()).unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    let delivery = producer.send(Record::to(&topic).value("never waited for")).unwrap();
    store.delete_topic("t").unwrap();

    assert!(is_deleted(&delivery.wait().unwrap_err()));
    assert!(is_deleted(&producer.send(Record::to(&topic).value("v")).and_then(|d| d.wait()).unwrap_err()));
    assert!(is_deleted(&partition.append([Record::to(&topic).value("v")], None, Acks::All).unwrap_err()));
    assert!(is_deleted(&partition.read(0, 1).unwrap_err()));
    assert!(is_deleted(&partition.get(0).unwrap_err()));
    assert!(is_deleted(&topic.partition(0).unwrap_err()));
    assert!(is_deleted(&consumer.poll(Duration::ZERO).unwrap_err()));
    assert!(is_deleted(&writer.send(Record::to(&topic).value("v")).unwrap_err()));
    let unknown = producer.send(Record::to("t").value("v")).unwrap_err();
    assert!(matches!(unknown.kind(), ErrorKind::UnknownTopic { .. }), "{unknown}");
    let left: Vec<_> = std::fs::read_dir(home.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert!(!left.iter().any(|name| name.to_string_lossy().starts_with("t-")), "{left:?}");

    // A new topic with the same name.
    let anew = store.create_topic("t", TopicConfig::default()).unwrap();
    assert_ne!(anew.id(), topic.id());
    let receipt = producer.send(Record::to("t").value("first")).unwrap().wait().unwrap();
    assert_eq!(receipt.offset, 0);
    assert!(is_deleted(&partition.read(0, 1).unwrap_err()));
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    for (i, record) in held.iter().flatten().enumerate() {
        assert_eq!(record.value(), Some(&[i as u8; 1_000][..]));
    }
    store.close().unwrap();
    let store = Store::open(home.path()).unwrap();
    assert!(store.recovery_report().clean);
    assert_eq!(values(&store.topic("t").unwrap(), 0), [b"first"]);
}

#[test]
fn a_waiting_poll_returns_when_its_topic_is_deleted() {
    let store = Store::options().disk(&SimDisk::new(1)).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    let waiting = std::thread::spawn(move || consumer.poll(Duration::from_secs(60)));
    store.delete_topic("t").unwrap();
    assert!(is_deleted(&waiting.join().unwrap().unwrap_err()));
}

#[test]
fn a_topic_with_the_longest_name_can_be_deleted_and_what_is_left_goes_at_the_next_open() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let name = "n".repeat(249);
    store.create_topic(&name, TopicConfig::default().partitions(3)).unwrap();
    disk.fail_nth(FaultOp::Remove, 1, FaultKind::Io, true);
    store.delete_topic(&name).unwrap_err();
    disk.clear_faults();
    let names: HashSet<String> = disk
        .files()
        .iter()
        .filter_map(|file| Some(file.parent()?.file_name()?.to_str()?.to_owned()))
        .filter(|dir| dir.ends_with("-delete"))
        .collect();
    assert_eq!(names.len(), 3);
    assert!(names.iter().all(|name| name.len() <= 255), "{names:?}");
    store.close().unwrap();
    let store = open(&disk);
    assert!(store.topic_names().is_empty());
    assert!(
        !disk.files().iter().any(|file| file.to_string_lossy().contains("-delete")),
        "{:?}",
        disk.files()
    );
}

#[test]
fn any_topic_keeps_its_settings_if_either_file_of_the_catalog_is_lost() {
    let disk = SimDisk::new(1);
    let config = TopicConfig::default().retention(Duration::from_secs(60));
    open(&disk).create_topic("t", config.clone()).unwrap();
    // A store of version 0.2 lacks the copy too, until it is opened.
    for lost in ["logstead-topics", "logstead-settings", "logstead-topics"] {
        disk.delete_file(Path::new(DIR).join(lost)).unwrap();
        assert_eq!(manual_on(&disk).open_read_only(DIR).unwrap().topic("t").unwrap().config(), config);
        assert_eq!(open(&disk).topic("t").unwrap().config(), config);
    }
}

#[test]
fn a_deletion_that_leaves_files_returns_an_error_and_the_next_open_removes_them() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("other", TopicConfig::default()).unwrap();
    append(&store.create_topic("t", TopicConfig::default()).unwrap(), 0, b"v");
    let has_files = || disk.files().iter().any(|file| file.to_string_lossy().contains("t-0."));
    disk.fail_nth(FaultOp::Remove, 0, FaultKind::Io, true);
    store.delete_topic("t").unwrap_err();
    disk.clear_faults();
    assert!(has_files() && store.topic("t").is_err());
    drop(store);
    open(&disk);
    assert!(!has_files());
}

#[test]
fn a_brokers_topic_can_be_altered_and_deleted() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("made-elsewhere", TopicConfig::default().partitions(2)).unwrap();
    append(&topic, 1, b"v");
    let id = topic.id();
    store.close().unwrap();
    // Without the catalog, the store takes the topic for one of a broker.
    let bytes = disk.read_file(Path::new(DIR).join("logstead-topics")).unwrap();
    assert!(!bytes.is_empty());
    disk.write_file(Path::new(DIR).join("logstead-topics"), b"").unwrap();
    disk.delete_file(Path::new(DIR).join("logstead-settings")).unwrap();
    let store = open(&disk);
    let topic = store.topic("made-elsewhere").unwrap();
    assert_eq!(topic.id(), id);
    store.update_topic("made-elsewhere", topic.config().segment_bytes(5_000).partitions(3)).unwrap();
    append(&topic, 2, b"w");
    store.close().unwrap();
    let store = open(&disk);
    let topic = store.topic("made-elsewhere").unwrap();
    assert_eq!(
        (topic.partitions(), values(&topic, 1), values(&topic, 2)),
        (3, vec![b"v".to_vec()], vec![b"w".to_vec()])
    );
    assert!(topic.config().properties().contains(&("segment.bytes", "5000".to_owned())));
    store.delete_topic("made-elsewhere").unwrap();
    store.close().unwrap();
    assert!(open(&disk).topic_names().is_empty());
}

#[test]
fn an_open_producer_keeps_no_files_of_a_deleted_topic() {
    let home = tempfile::tempdir().unwrap();
    // The store has no threads of its own, since they would open files too.
    let store = Store::options().maintenance(Maintenance::Manual).open(home.path()).unwrap();
    let config = topic_config(Durability::Disk).partitions(3);
    let topic = store.create_topic("t", config).unwrap();
    let producer = store.producer_with(ProducerConfig::default().acks(Acks::Leader)).unwrap();
    for p in 0..3 {
        for _ in 0..40 {
            producer.send(Record::to(&topic).partition(p).value(&[7; 1_000][..])).unwrap();
        }
    }
    producer.flush().unwrap();
    // This record is written, but not committed.
    producer.send(Record::to(&topic).partition(1).value("lost")).unwrap().wait().unwrap();
    assert!(store.stats().open_files >= 3);
    store.delete_topic("t").unwrap();
    assert_eq!(store.stats().open_files, 0, "their space is not given back");
    // The next `flush` reports the lost record, and later records are not affected.
    assert!(is_deleted(&producer.flush().unwrap_err()));
    store.create_topic("t", TopicConfig::default()).unwrap();
    producer.send(Record::to("t").value("v")).unwrap().wait().unwrap();
    producer.flush().unwrap();
    producer.close().unwrap();
    store.close().unwrap();
}

#[test]
fn a_new_topic_finds_no_checkpoint_of_an_older_one_also_when_its_deletion_failed() {
    let (mut failed, mut nth) = (0, 1);
    loop {
        let (disk, clock) = (SimDisk::new(nth), ManualClock::new(1_700_000_000_000));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let topic = store.create_topic("t", topic_config(Durability::Disk)).unwrap();
        for _ in 0..30 {
            append(&topic, 0, b"old");
        }
        clock.advance(Duration::from_secs(2));
        store.maintain().unwrap();
        let points = Path::new(DIR).join("recovery-point-offset-checkpoint");
        let says = || String::from_utf8(disk.read_file(&points).unwrap()).unwrap();
        assert!(says().contains("t 0 30"), "{}", says());
        disk.fail_nth(FaultOp::Any, nth, FaultKind::NoSpace, false);
        let deleted = store.delete_topic("t");
        disk.clear_faults();
        if store.topic("t").is_ok() {
            store.delete_topic("t").unwrap();
        }
        let topic = store.create_topic("t", topic_config(Durability::Disk)).unwrap();
        assert!(!says().contains("t 0"), "operation {nth}: {}", says());
        append(&topic, 0, b"new");
        let after = open(&disk.kill());
        let found = after.topic("t").unwrap();
        assert_eq!(values(&found, 0), [b"new"], "operation {nth}: {}", after.recovery_report());
        assert_eq!(append(&found, 0, b"next"), 1, "operation {nth}");
        failed += usize::from(deleted.is_err());
        if nth > 100 {
            break;
        }
        nth += 1;
    }
    assert!(failed > 5, "only {failed} deletions failed");
}

// ───────── crashes

/// The id and the settings of each topic.
type Shape = BTreeMap<String, (Option<String>, Vec<(&'static str, String)>)>;

fn shape(store: &Store) -> Shape {
    let topics = store.topic_names().into_iter().map(|name| store.topic(&name).unwrap());
    topics.map(|topic| (topic.name().to_owned(), (topic.id(), topic.config().properties()))).collect()
}

/// The records that were sent to a partition, by topic id, and how many of them must survive a power cut
/// after a certain number of disk operations.
#[derive(Default)]
struct Sent {
    values: Vec<Vec<u8>>,
    kept: Vec<(u64, usize)>,
}

struct Life {
    seed: u64,
    disk: SimDisk,
    store: Store,
    /// The topics by the number of disk operations.
    shapes: Vec<(u64, Shape)>,
    sent: BTreeMap<(String, i32), Sent>,
}

impl Life {
    fn new(seed: u64) -> Life {
        let disk = SimDisk::new(seed);
        disk.record_states(true);
        let store = open(&disk);
        let shapes = vec![(0, Shape::new()), (disk.op_count(), shape(&store))];
        Life { seed, disk, store, shapes, sent: BTreeMap::new() }
    }

    /// Makes a change and records which topics the store has afterwards.
    fn step(&mut self, change: impl FnOnce(&Store)) {
        change(&self.store);
        self.shapes.push((self.disk.op_count(), shape(&self.store)));
    }

    fn append(&mut self, topic: &str, partition: i32) {
        let topic = self.store.topic(topic).unwrap();
        let sent = self.sent.entry((topic.id().unwrap(), partition)).or_default();
        let value = value(self.seed, sent.values.len() as u64, 300);
        sent.values.push(value.clone());
        let partition = topic.partition(partition).unwrap();
        let receipt = partition.append([Record::to(&topic).value(&value)], None, Acks::All).unwrap();
        if receipt.durability == Durability::Disk {
            sent.kept.push((self.disk.op_count(), sent.values.len()));
        }
    }

    /// From now on, everything that was sent to this topic must survive a power cut.
    fn all_kept(&mut self, topic: &str) {
        let id = self.store.topic(topic).unwrap().id().unwrap();
        for ((of, _), sent) in &mut self.sent {
            if *of == id {
                sent.kept.push((self.disk.op_count(), sent.values.len()));
            }
        }
    }

    /// Checks that a disk after a crash at operation `op` shows the state before or after the change that was
    /// in progress.
    fn survives(&self, disk: &SimDisk, op: u64) {
        let store = open(disk);
        let found = shape(&store);
        let done = self.shapes.iter().rposition(|(ops, _)| *ops <= op).unwrap();
        let allowed: Vec<_> = self.shapes.iter().skip(done).take(2).map(|(_, shape)| shape).collect();
        assert!(allowed.contains(&&found), "{found:?}\nis none of {allowed:?}");
        for name in store.topic_names() {
            let topic = store.topic(&name).unwrap();
            for p in 0..topic.partitions() as i32 {
                let nothing = Sent::default();
                let sent = self.sent.get(&(topic.id().unwrap(), p)).unwrap_or(&nothing);
                let found = values(&topic, p);
                assert_eq!(Some(found.as_slice()), sent.values.get(..found.len()), "{name}-{p}");
                let kept = sent.kept.iter().rfind(|(ops, _)| *ops <= op).map_or(0, |(_, kept)| *kept);
                assert!(
                    found.len() >= kept,
                    "{name}-{p}: {} of {kept}\n{}",
                    found.len(),
                    store.recovery_report()
                );
                append(&topic, p, b"goes on");
            }
        }
        // A name whose creation was interrupted is either free or belongs to a topic that exists.
        for name in ["a", "b", "new"] {
            if !found.contains_key(name) {
                let topic = store.create_topic(name, TopicConfig::default()).unwrap();
                assert_eq!(append(&topic, 0, b"first"), 0);
            }
        }
        store.delete_topic("a").unwrap();
        store.close().unwrap();
        let again = open(disk);
        assert!(again.recovery_report().clean && again.topic("a").is_err());
        assert!(!disk.files().iter().any(|file| file.to_string_lossy().contains("-delete")));
    }
}

fn life(seed: u64) -> Life {
    let mut life = Life::new(seed);
    let config = topic_config(Durability::Disk).partitions(2);
    life.step(|store| drop(store.create_topic("a", config.clone()).unwrap()));
    for p in [0, 1, 0] {
        life.append("a", p);
    }
    life.step(|store| store.update_topic("a", config.clone().durability(Durability::PageCache)).unwrap());
    for p in [0, 1, 1] {
        life.append("a", p);
    }
    life.step(|store| {
        store
            .update_topic("a", config.clone().partitions(3).flush_interval(Duration::from_millis(7)))
            .unwrap()
    });
    life.all_kept("a");
    for p in [2, 0] {
        life.append("a", p);
    }
    life.step(|store| drop(store.create_topic("b", TopicConfig::default()).unwrap()));
    life.append("b", 0);
    life.step(|store| store.delete_topic("a").unwrap());
    life.append("b", 0);
    life.step(|store| drop(store.create_topic("a", TopicConfig::default()).unwrap()));
    life.append("a", 0);
    life.step(|store| store.delete_topic("b").unwrap());
    life
}

#[test]
fn after_any_crash_each_change_is_complete_or_not_made() {
    let seed = seed();
    let life = life(seed);
    let points = common::sample(life.disk.crash_points(), 4);
    life.disk.record_states(false);
    let seen = Mutex::new(HashSet::new());
    in_parallel(points.len(), |i| {
        let op = points[i].op();
        let killed = std::iter::once(points[i].killed(seed));
        for (n, disk) in killed.chain(points[i].states(common::cases(4, 40), seed)).enumerate() {
            if seen.lock().unwrap().insert((disk.content_hash(), op)) {
                telling(
                    || format!("seed {seed}, crash after operation {op}, state {n}"),
                    || life.survives(&disk, op),
                );
            }
        }
    });
    let states = seen.into_inner().unwrap().len();
    eprintln!("{states} different states");
    assert!(states >= crate::common::fewer(common::cases(100, 2_000)), "only {states}");
}

#[test]
fn after_a_change_fails_at_any_operation_the_store_works() {
    let seed = seed();
    let ops = [
        FaultOp::Write,
        FaultOp::SyncData,
        FaultOp::SyncDir,
        FaultOp::Rename,
        FaultOp::Create,
        FaultOp::Open,
    ];
    let faults = common::sample(0..ops.len() * 2 * 60, 6);
    in_parallel(faults.len(), |i| {
        let i = faults[i];
        let (op, sticky, nth) =
            (ops[i % ops.len()], i / ops.len() % 2 == 1, 1 + i as u64 / (2 * ops.len() as u64));
        telling(
            || format!("seed {seed}, {op:?} {nth}, sticky {sticky}"),
            || {
                let disk = SimDisk::new(seed);
                let store = open(&disk);
                let mut random = Random(seed ^ i as u64);
                let old = store.create_topic("a", topic_config(Durability::PageCache)).unwrap();
                append(&old, 0, b"v");
                disk.fail_nth(op, nth, FaultKind::Io, sticky);
                let _ = store.update_topic("a", topic_config(Durability::Disk).partitions(3));
                let _ = store.create_topic("b", TopicConfig::default());
                let deleted = store.delete_topic("a").is_ok();
                let made = store.create_topic("a", TopicConfig::default().partitions(4)).is_ok();
                disk.clear_faults();
                let after = if random.one_in(2) { disk.kill() } else { disk.crash(random.next()) };
                drop(store);
                let store = open(&after);
                match store.topic("a") {
                    Ok(topic) if topic.id() == old.id() => assert!(!deleted, "it is back"),
                    Ok(topic) => assert_eq!(topic.partitions(), 4),
                    Err(_) => assert!(!made, "it is gone"),
                }
                for name in store.topic_names() {
                    let topic = store.topic(&name).unwrap();
                    for p in 0..topic.partitions() as i32 {
                        append(&topic, p, b"goes on");
                    }
                }
                store.close().unwrap();
            },
        );
    });
}

#[test]
fn an_interrupted_change_is_finished_later_if_the_disk_is_full() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("old", TopicConfig::default()).unwrap();
    disk.record_states(true);
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    store.delete_topic("old").unwrap();
    let points = disk.crash_points();
    disk.record_states(false);
    let mut begun = 0;
    for point in points {
        let disk = point.killed(1);
        disk.set_capacity(Some(used(&disk)));
        let store = manual_on(&disk).open(DIR).unwrap_or_else(|e| panic!("operation {}: {e}", point.op()));
        let names = store.topic_names();
        drop(store);
        disk.set_capacity(None);
        let now = open(&disk).topic_names();
        begun += usize::from(now != names);
        assert!(names.iter().all(|name| now.contains(name)), "{names:?}, then {now:?}");
        let store = open(&disk);
        for name in &now {
            append(&store.topic(name).unwrap(), 0, b"goes on");
        }
    }
    assert!(begun > 0);
}

// ───────── callbacks of the program

/// Creates a topic on another thread, which needs the catalog's lock. Returns whether it succeeded within ten
/// seconds.
fn another_thread_makes_a_topic(store: &Store) -> bool {
    let (store, (done, made)) = (store.clone(), std::sync::mpsc::channel());
    std::thread::spawn(move || done.send(store.create_topic("of-another", TopicConfig::default()).is_ok()));
    made.recv_timeout(Duration::from_secs(10)) == Ok(true)
}

/// Returns a producer whose batch waits for a sync. Its delivery hook reports whether the hook may create a
/// topic itself, which must be refused, and whether another thread can.
fn pending(store: &Store, topic: &Topic) -> (Producer, Receiver<(bool, bool)>) {
    let producer =
        store.producer_with(ProducerConfig::default().batch_size(0).linger(Duration::ZERO)).unwrap();
    let ((told, heard), inside) = (std::sync::mpsc::channel(), store.clone());
    producer
        .on_delivery(move |_| {
            let own = inside.create_topic("of-the-hook", TopicConfig::default()).unwrap_err();
            let refused = matches!(own.kind(), ErrorKind::WouldWaitForItself { .. });
            told.send((refused, another_thread_makes_a_topic(&inside))).unwrap();
        })
        .unwrap();
    drop(producer.send(Record::to(topic).value("v")).unwrap());
    assert!(heard.try_recv().is_err(), "it is committed already");
    (producer, heard)
}

#[test]
fn a_delivery_hook_called_by_a_deletion_does_not_block_topic_creation() {
    let store = open(&SimDisk::new(1));
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let (_producer, heard) = pending(&store, &topic);
    store.delete_topic("t").unwrap();
    assert_eq!(heard.try_recv(), Ok((true, true)));
}

#[test]
fn a_delivery_hook_called_by_an_alteration_does_not_block_topic_creation() {
    // Both alterations call delivery hooks: one syncs the topic before its settings change, the other commits
    // records because the new settings need no sync.
    for stricter in [false, true] {
        let store = open(&SimDisk::new(1));
        let topic = store.create_topic("t", TopicConfig::default()).unwrap();
        let (_producer, heard) = pending(&store, &topic);
        let wanted = match stricter {
            true => topic.config().max_message_bytes(2_000),
            false => topic.config().durability(Durability::PageCache),
        };
        store.update_topic("t", wanted).unwrap();
        assert_eq!(heard.try_recv(), Ok((true, true)), "stricter: {stricter}");
    }
}

/// A task that creates the topic again as soon as it is woken.
struct MakesAnew {
    store: Store,
    made: Mutex<Option<logstead::Result<Topic>>>,
}

impl std::task::Wake for MakesAnew {
    fn wake(self: std::sync::Arc<Self>) {
        let made = self.store.create_topic("t", TopicConfig::default());
        self.made.lock().unwrap().get_or_insert(made);
    }
}

#[test]
fn a_task_that_is_woken_by_a_deletion_can_create_the_topic_again() {
    let (done, waited) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let store = open(&SimDisk::new(1));
        store.create_topic("t", TopicConfig::default()).unwrap();
        let mut consumer = store.consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        let task = std::sync::Arc::new(MakesAnew { store: store.clone(), made: Mutex::default() });
        let waker = std::task::Waker::from(std::sync::Arc::clone(&task));
        assert!(consumer.poll_ready(&mut std::task::Context::from_waker(&waker)).is_pending());
        store.delete_topic("t").unwrap();
        done.send(task.made.lock().unwrap().take().unwrap().is_ok()).unwrap();
    });
    assert_eq!(waited.recv_timeout(Duration::from_secs(10)), Ok(true));
}

#[test]
fn the_largest_value_of_a_setting_is_refused_or_the_store_opens_again_and_keeps_its_records() {
    let setters: [fn(TopicConfig, u64) -> TopicConfig; 13] = [
        |config, ms| config.retention(Duration::from_millis(ms)),
        TopicConfig::retention_bytes,
        |config, ms| config.hold_max(Duration::from_millis(ms)),
        TopicConfig::hold_max_bytes,
        |config, ms| config.file_delete_delay(Duration::from_millis(ms)),
        |config, ms| config.segment_duration(Duration::from_millis(ms)),
        |config, ms| config.segment_jitter(Duration::from_millis(ms)),
        TopicConfig::segment_bytes,
        |config, ms| config.flush_interval(Duration::from_millis(ms)),
        |config, ms| config.timestamp_before_max(Duration::from_millis(ms)),
        |config, ms| config.timestamp_after_max(Duration::from_millis(ms)),
        |config, ms| config.delete_retention(Duration::from_millis(ms)),
        |config, _| config.retention(Duration::MAX),
    ];
    for (number, set) in setters.into_iter().enumerate() {
        let (disk, config) = (SimDisk::new(1), set(TopicConfig::default(), u64::MAX));
        let store = manual_on(&disk).open(DIR).unwrap();
        if let Err(error) = store.create_topic("t", config.clone()) {
            assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{number}: {error}");
            continue;
        }
        store.producer().unwrap().send_all([Record::to("t").value("v")]).unwrap();
        store.maintain().unwrap();
        store.close().unwrap();
        let store = manual_on(&disk).open(DIR).unwrap();
        store.run_retention_now().unwrap();
        let topic = store.open_topic("t", config).unwrap();
        assert!(topic.partition(0).unwrap().get(0).unwrap().is_some(), "{number}");
    }
}

#[test]
fn a_topic_keeps_which_settings_were_set() {
    let dir = tempfile::tempdir().unwrap();
    let set = |store: &Store| -> Vec<&str> {
        let config = store.topic("t").unwrap().config();
        config.properties().into_iter().map(|(name, _)| name).filter(|name| config.is_set(name)).collect()
    };
    let store = Store::open(dir.path()).unwrap();
    let week = TopicConfig::from_properties([("retention.ms", "604800000")]).unwrap();
    let topic = store.create_topic("t", week.flush_interval(Duration::from_millis(7))).unwrap();
    assert_eq!(set(&store), ["flush.ms", "retention.ms"]);
    store.update_topic("t", topic.config().segment_jitter(Duration::ZERO)).unwrap();
    store.close().unwrap();

    let store = Store::open(dir.path()).unwrap();
    assert_eq!(set(&store), ["segment.jitter.ms", "flush.ms", "retention.ms"]);
    let unset = set(&store).into_iter().try_fold(TopicConfig::default(), TopicConfig::unset);
    store.update_topic("t", unset.unwrap()).unwrap();
    store.close().unwrap();
    assert_eq!(set(&Store::open(dir.path()).unwrap()), [""; 0]);
}

#[test]
fn a_deletion_frees_the_name_wherever_the_addition_of_a_partition_has_failed() {
    let two_partitions = || TopicConfig::keep_all().partitions(2);
    for nth in 1.. {
        let disk = SimDisk::new(1);
        let store = open(&disk);
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        disk.fail_nth(FaultOp::Any, nth, FaultKind::Io, true);
        if store.update_topic("t", two_partitions()).is_ok() {
            break;
        }
        disk.clear_faults();
        store.delete_topic("t").unwrap();
        let restarted = open(&disk.kill());
        for store in [store, restarted] {
            telling(|| format!("operation {nth}"), || store.create_topic("t", two_partitions()).unwrap());
        }
    }
}

#[test]
fn failed_creations_with_different_numbers_of_partitions_leave_the_name_free() {
    let with = |partitions| TopicConfig::keep_all().partitions(partitions);
    for nth in 1.. {
        let disk = SimDisk::new(1);
        let store = open(&disk);
        disk.fail_nth(FaultOp::Any, nth, FaultKind::Io, true);
        if store.create_topic("t", with(3)).is_ok() {
            break;
        }
        disk.clear_faults();
        // This failure does not prevent the rollback.
        disk.fail_nth(FaultOp::Write, 2, FaultKind::Io, false);
        store.create_topic("t", with(1)).unwrap_err();
        let restarted = open(&disk.kill());
        for store in [store, restarted] {
            telling(
                || format!("operation {nth}"),
                || append(&store.open_topic("t", with(3)).unwrap(), 2, b"v"),
            );
        }
    }
}

#[test]
fn files_of_a_user_neither_stop_the_rollback_of_a_creation_nor_are_removed_by_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let files = ["t-0/.gitkeep", "t-2/.gitkeep", "t-3"].map(|name| dir.path().join(name));
    for path in &files {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "").unwrap();
    }
    store.create_topic("t", TopicConfig::keep_all().partitions(4)).unwrap_err();
    store.close().unwrap();

    let store = Store::open(dir.path()).unwrap();
    assert!(store.topic("t").is_err());
    store.create_topic("t", TopicConfig::keep_all().partitions(4)).unwrap_err();
    append(&store.create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap(), 1, b"v");
    assert!(files.iter().all(|path| path.exists()));
}

#[test]
fn the_rollback_of_a_creation_is_durable_in_a_directory_that_stays() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    for name in ["t-0/.gitkeep", "t-3"] {
        disk.write_file(Path::new(DIR).join(name), "").unwrap();
    }
    store.create_topic("t", TopicConfig::keep_all().partitions(4)).unwrap_err();
    for seed in 0..8 {
        open(&disk.crash(seed)).create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    }
}

#[test]
fn a_deletion_leaves_other_directories_that_are_named_like_further_partitions() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let files = [
        ("t-1/notes.txt", "of a user"),
        ("t-2/00000000000000000000.log", "records"),
        ("t-3/partition.metadata", "version: 0\ntopic_id: MkU3OEVBNTcwNTJENDM2Qg"),
        ("t-4/.gitkeep", ""),
        ("t-5/leader-epoch-checkpoint", "a copy"),
        ("t-5/notes.txt", "of a user"),
    ];
    for (name, content) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    store.delete_topic("t").unwrap();
    assert!(files.iter().all(|(name, _)| dir.path().join(name).exists()));
}
