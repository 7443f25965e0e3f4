//! A checkpoint has the store as it was at one instant, and a refresh takes no damage from it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::events::{Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, Durability, ErrorKind, IsolationLevel, Partition, ProducerConfig, Record, Store,
    StoreOptions, TopicConfig,
};

use crate::common::{check, value};

const DATA: &str = "/s/data";
const COPY: &str = "/b/copy";

fn options(disk: &SimDisk) -> StoreOptions {
    Store::options().disk(disk).maintenance(Maintenance::Manual)
}

fn first(store: &Store, topic: &str) -> Partition {
    store.topic(topic).unwrap().partition(0).unwrap()
}

fn append(store: &Store, topic: &str, key: &str, value: &str) {
    first(store, topic).append([Record::to(topic).key(key).value(value)], None, Acks::All).unwrap();
}

fn assert_sound(disk: &SimDisk, case: &str) {
    let report = options(disk).verify(COPY).unwrap();
    assert!(report.is_sound(), "{case}: {report}");
}

/// Prepares a store, and changes it when a checkpoint has begun to copy other topics. Checks the copy, for a writable
/// and a read-only source, with and without hard links.
fn during_a_checkpoint<T>(prepare: impl Fn(&Store) -> T, change: impl Fn(&Store, T), check: impl Fn(&Store)) {
    for (read_only, hard_links) in [(false, true), (false, false), (true, true), (true, false)] {
        let disk = SimDisk::in_memory();
        disk.set_hard_links(hard_links);
        let store = options(&disk).open(DATA).unwrap();
        store.create_topic("A", TopicConfig::keep_all().partitions(20)).unwrap();
        let prepared = prepare(&store);
        let source = if read_only { options(&disk).open_read_only(DATA).unwrap() } else { store.clone() };
        disk.set_sync_time(Duration::from_micros(200));
        std::thread::scope(|scope| {
            let copying = scope.spawn(|| source.checkpoint(COPY).unwrap());
            while disk.read_file(format!("{COPY}/A-0/partition.metadata")).is_err() && !copying.is_finished()
            {
                std::thread::yield_now();
            }
            change(&store, prepared);
        });
        disk.set_sync_time(Duration::ZERO);
        assert_sound(&disk, &format!("read-only: {read_only}, hard links: {hard_links}"));
        check(&options(&disk).open(COPY).unwrap());
    }
}

#[test]
fn a_value_that_is_replaced_and_compacted_during_a_checkpoint_is_in_it() {
    during_a_checkpoint(
        |store| {
            let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
            store.create_topic("prices", config).unwrap();
            append(store, "prices", "tea", "old");
            let producer = store.producer().unwrap();
            let txn = producer.begin().unwrap();
            txn.send(Record::to("prices").key("tea").value("new")).unwrap().wait().unwrap();
            store.compact_now("prices").unwrap();
            (producer, txn)
        },
        |store, (_producer, txn)| {
            txn.commit().unwrap();
            store.compact_now("prices").unwrap();
        },
        |copy| {
            let records =
                first(copy, "prices").isolation_level(IsolationLevel::ReadCommitted).read(0, 1 << 20);
            let values: Vec<_> =
                records.unwrap().iter().map(|record| record.value().unwrap().to_vec()).collect();
            assert_eq!(values, [b"old"]);
        },
    );
}

#[test]
fn records_that_a_group_reads_and_deletes_during_a_checkpoint_are_in_it() {
    let named =
        |store: &Store| store.producer_with(ProducerConfig::default().producer_name("import")).unwrap();
    during_a_checkpoint(
        |store| {
            store.create_topic("jobs", TopicConfig::keep_all().segment_bytes(1_000)).unwrap();
            let producer = named(store);
            for _ in 0..10 {
                producer.send(Record::to("jobs").value(&[7; 300][..])).unwrap().wait().unwrap();
            }
            store.group("workers").commit_offsets([("jobs", 0, 2)]).unwrap();
            producer
        },
        |store, producer| {
            producer.send(Record::to("jobs").value("later")).unwrap().wait().unwrap();
            store.group("workers").commit_offsets([("jobs", 0, 11)]).unwrap();
            store.delete_records("jobs", 0, 11).unwrap();
        },
        |copy| {
            assert_eq!(copy.group("workers").lag().unwrap().partitions[0].committed, Some(2));
            assert_eq!(first(copy, "jobs").scan(0).map(|records| records.unwrap().len()).sum::<usize>(), 10);
            assert_eq!(named(copy).last_offset("jobs", 0).unwrap(), Some(9));
        },
    );
}

#[test]
fn events_that_are_erased_during_a_checkpoint_are_in_it() {
    let add = |events: &Events| {
        for stream in ["kept", "erased"] {
            events.append(stream, Expected::Any, [Event::new("came", "")]).unwrap();
        }
    };
    during_a_checkpoint(
        |store| {
            let events = Events::open(store, "visits").unwrap();
            add(&events);
            let producer = store.producer().unwrap();
            let txn = producer.begin().unwrap();
            txn.send(Record::to("A").value("a transaction")).unwrap();
            txn.commit().unwrap();
            events
        },
        |_, events| {
            add(&events);
            events.erase(["erased"]).unwrap();
        },
        |copy| {
            let events = Events::open(copy, "visits").unwrap().read(&Query::all(), ..).unwrap();
            let streams: Vec<_> = events.map(|event| event.unwrap().stream().to_owned()).collect();
            assert_eq!(streams, ["kept", "erased"]);
        },
    );
}

#[test]
fn all_partitions_of_a_checkpoint_end_at_the_same_instant() {
    let disk = SimDisk::in_memory();
    let store = options(&disk).open(DATA).unwrap();
    let config = TopicConfig::keep_all().durability(Durability::PageCache).segment_bytes(20_000);
    let topic = store.create_topic("t", config.partitions(8)).unwrap();
    let done = AtomicBool::new(false);
    let copies = std::thread::scope(|scope| {
        scope.spawn(|| {
            for partition in (0..8).cycle().take(20_000).take_while(|_| !done.load(Ordering::SeqCst)) {
                topic.partition(partition).unwrap().append([Record::to("t")], None, Acks::All).unwrap();
            }
        });
        let ends = |_| -> logstead::Result<Vec<i64>> {
            store.checkpoint(COPY)?;
            let topic = options(&disk).open_read_only(COPY)?.topic("t")?;
            (0..8).map(|partition| Ok(topic.partition(partition)?.try_high_watermark().unwrap())).collect()
        };
        let copies: Vec<_> = (0..5).map(ends).collect();
        done.store(true, Ordering::SeqCst);
        copies
    });
    for ends in copies.into_iter().map(Result::unwrap) {
        assert!(ends.is_sorted_by(|a, b| a >= b) && ends[0] - ends[7] <= 1, "{ends:?}");
    }
}

/// A closed store with five segments. Its checkpoint has two of them and a part of the third.
struct Grown {
    disk: SimDisk,
    sent: Vec<Vec<u8>>,
    logs: Vec<PathBuf>,
}

const COPIED: usize = 25;

impl Grown {
    fn new() -> Grown {
        // Without hard links, because the copy would share the damage of a linked file.
        let disk = SimDisk::in_memory();
        disk.set_hard_links(false);
        let store = options(&disk).open(DATA).unwrap();
        let config = TopicConfig::keep_all().segment_bytes(10_000).index_interval_bytes(1_000);
        store.create_topic("t", config).unwrap();
        let sent: Vec<_> = (0..45).map(|seq| value(1, seq, 900)).collect();
        for (seq, value) in sent.iter().enumerate() {
            if seq == COPIED {
                store.checkpoint(COPY).unwrap();
            }
            first(&store, "t").append([Record::to("t").value(value)], None, Acks::All).unwrap();
        }
        store.close().unwrap();
        let is_log =
            |file: &PathBuf| file.starts_with(DATA) && file.extension().is_some_and(|end| end == "log");
        let logs: Vec<_> = disk.files().into_iter().filter(is_log).collect();
        assert_eq!(logs.len(), 5);
        Grown { disk, sent, logs }
    }

    /// Returns a copy of the disk with one changed file. If `change` returns `None`, the file is missing.
    fn with(&self, file: &Path, change: impl Fn(Vec<u8>) -> Option<Vec<u8>>) -> SimDisk {
        let disk = SimDisk::in_memory();
        for other in self.disk.files() {
            let bytes = self.disk.read_file(&other).unwrap();
            if let Some(bytes) = if other == file { change(bytes) } else { Some(bytes) } {
                disk.write_file(other, bytes).unwrap();
            }
        }
        disk
    }
}

fn flipped(mut bytes: Vec<u8>, at: usize) -> Option<Vec<u8>> {
    bytes.get_mut(at).into_iter().for_each(|byte| *byte ^= 1);
    Some(bytes)
}

#[test]
fn a_refresh_takes_no_damage_from_any_file_of_the_store() {
    type Change = fn(Vec<u8>) -> Option<Vec<u8>>;
    let changes: [(&str, Change); 4] = [
        ("a flipped bit", |bytes| flipped(bytes.clone(), bytes.len() / 20 + 14)),
        ("a flipped offset", |bytes| flipped(bytes, 7)),
        ("cut", |bytes| Some(bytes[..bytes.len() / 5].to_vec())),
        ("missing", |_| None),
    ];
    let grown = Grown::new();
    let mut refused = 0;
    for file in grown.disk.files().iter().filter(|file| file.starts_with(DATA)) {
        for (n, (what, change)) in changes.iter().enumerate() {
            let case = format!("{} {what}", file.display());
            let disk = grown.with(file, change);
            disk.set_hard_links(n % 2 == 0);
            let source = if n < 2 { options(&disk).open_read_only(DATA) } else { options(&disk).open(DATA) };
            let refreshed = source.and_then(|source| source.checkpoint(COPY));
            assert_sound(&disk, &case);
            let copy = options(&disk).open_read_only(COPY).unwrap();
            assert!(
                copy.topic("t").unwrap().config().properties().contains(&("segment.bytes", "10000".into())),
                "{case}"
            );
            let records = check(&first(&copy, "t"), &grown.sent).unwrap();
            assert_eq!(records, if refreshed.is_ok() { grown.sent.len() } else { COPIED }, "{case}");
            if let (Err(error), true) = (&refreshed, grown.logs.contains(file)) {
                assert!(matches!(error.kind(), ErrorKind::Damaged { partition: 0, .. }), "{case}: {error}");
                refused += 1;
            }
        }
    }
    assert!(refused >= 12, "only {refused} refreshes were refused");
}

#[test]
fn a_refresh_keeps_compacted_segments_and_aborted_transactions_that_the_store_has_lost() {
    let disk = SimDisk::in_memory();
    disk.set_hard_links(false);
    let store = options(&disk).open(DATA).unwrap();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(1_000);
    store.create_topic("t", config).unwrap();
    let producer = store.producer().unwrap();
    for round in 0..5 {
        append(&store, "t", &round.to_string(), &"x".repeat(600));
        let aborted = producer.begin().unwrap();
        aborted.send(Record::to("t").key("0").value("aborted")).unwrap().wait().unwrap();
        drop(aborted);
        if round == 2 {
            store.compact_now("t").unwrap();
        }
        if round == 3 {
            store.checkpoint(COPY).unwrap();
        }
    }
    drop(producer);
    store.close().unwrap();
    let grown = Grown { disk, sent: Vec::new(), logs: Vec::new() };
    let is_tried = |file: &PathBuf| {
        file.starts_with("/s/data/t-0")
            && file.extension().is_some_and(|end| end == "log" || end == "txnindex")
    };
    for file in grown.disk.files().into_iter().filter(is_tried) {
        let disk = grown.with(&file, |_| None);
        let refreshed = options(&disk).open(DATA).unwrap().checkpoint(COPY);
        assert_eq!(refreshed.is_ok(), file.extension().unwrap() == "txnindex", "{file:?}: {refreshed:?}");
        // No segment is damaged, but a partition that keeps its older state may lack a part of a transaction.
        let found =
            Vec::from_iter(options(&disk).verify(COPY).unwrap().damaged.into_iter().map(|it| it.file));
        let marker = refreshed.is_err().then(|| PathBuf::from(COPY).join("logstead-checkpoint"));
        assert_eq!(found, Vec::from_iter(marker), "{file:?}");
        let copy = first(&options(&disk).open_read_only(COPY).unwrap(), "t");
        let records = copy.isolation_level(IsolationLevel::ReadCommitted).read(0, 1 << 20);
        assert!(records.unwrap().iter().all(|record| record.value().unwrap().len() == 600), "{file:?}");
    }
}

#[test]
fn a_first_checkpoint_of_a_damaged_partition_names_it_and_has_its_other_records() {
    let grown = Grown::new();
    let disk = grown.with(&grown.logs[1], |bytes| flipped(bytes, 500));
    let store = options(&disk).open(DATA).unwrap();
    let error = store.checkpoint("/b/new").unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Damaged { .. }) && error.to_string().contains("byte 0"),
        "{error}"
    );
    append(&store, "t", "k", "later");
    assert_eq!(store.checkpoint("/b/new").unwrap_err().to_string(), error.to_string());
    let copy = first(&options(&disk).open_read_only("/b/new").unwrap(), "t");
    let unreadable: Vec<i64> =
        (0..46).filter(|offset| !copy.get(*offset).is_ok_and(|got| got.is_some())).collect();
    assert_eq!(unreadable, [10]);
}

#[test]
fn a_refresh_that_was_killed_has_whole_transactions_or_does_not_verify() {
    let disk = SimDisk::new(1);
    let store = options(&disk).open(DATA).unwrap();
    let topics = ["debit", "credit"].map(|name| store.create_topic(name, TopicConfig::keep_all()).unwrap());
    let producer = store.producer().unwrap();
    for is_recorded in [false, true] {
        let txn = producer.begin().unwrap();
        topics.iter().for_each(|topic| drop(txn.send(Record::to(topic).value("1")).unwrap()));
        txn.commit().unwrap();
        disk.record_states(is_recorded);
        store.checkpoint(COPY).unwrap();
    }
    let mut in_part = 0;
    for point in disk.crash_points() {
        let disk = point.killed(1);
        let is_sound = options(&disk).verify(COPY).unwrap().is_sound();
        let copy = options(&disk).open_read_only(COPY).unwrap();
        let [debit, credit] = ["debit", "credit"].map(|name| first(&copy, name).last(9).unwrap().len());
        if debit != credit {
            assert!(!is_sound, "operation {}", point.op());
            in_part += 1;
            options(&disk).open(DATA).unwrap().checkpoint(COPY).unwrap();
            assert_sound(&disk, "after another refresh");
        }
    }
    assert!(in_part > 0);
    assert_sound(&disk, "without a kill");
}

#[test]
fn an_empty_directory_is_neither_verified_nor_copied() {
    let (empty, backups) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let copied = Store::open_read_only(empty.path()).unwrap().checkpoint(backups.path().join("new"));
    for error in [Store::verify(empty.path()).unwrap_err(), copied.unwrap_err()] {
        assert!(matches!(error.kind(), ErrorKind::NotAStore { .. }), "{error}");
    }
    assert!(!backups.path().join("new").exists());
}
