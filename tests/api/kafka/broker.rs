//! Handing a topic to a Kafka broker and taking one back, on the simulated disk. After an interruption the
//! target has the whole topic or none of it. Transfers that would lose something are refused with the reason.
//!
//! The broker here is a directory with the files of a stopped broker. `started` does what Kafka does with
//! them when it starts (`kafka-format.md` §1.4). `tests/kafka/brokers.rs` uses real brokers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, Record, Store, TopicConfig, header};

use crate::common::{self, in_parallel, manual, seed, soak, telling, value};
use crate::tasks::Task;

const STORE: &str = "/s/data";
const BROKER: &str = "/k/data";
const ID: &str = "S44MOp8dTieKVhwtPk9aaw";

/// Offset, timestamp, key, value, and the first header's value.
type Row = (i64, i64, Option<Vec<u8>>, Option<Vec<u8>>, Option<Vec<u8>>);
type Rows = Vec<Row>;

fn clock() -> ManualClock {
    ManualClock::new(1_700_000_000_000)
}

fn open(disk: &SimDisk, dir: &str) -> Store {
    manual(&clock()).disk(disk).open(dir).unwrap()
}

/// A store with a topic of three partitions: one with several segments, one with a single segment, and one
/// without records.
fn written(disk: &SimDisk, seed: u64, durability: Durability) -> Store {
    let store = open(disk, STORE);
    let config = TopicConfig::default().partitions(3).durability(durability).segment_bytes(6_000);
    let topic = store.create_topic("orders", config).unwrap();
    for (partition, batches) in [(0, 9), (1, 2)] {
        let partition = topic.partition(partition).unwrap();
        for i in 0..batches {
            let values: Vec<Vec<u8>> = (0..3).map(|k| value(seed, i * 3 + k, 400)).collect();
            let headers = [header("n", &values[0])];
            let records = values.iter().map(|value| {
                let time = 1_690_000_000_000 + i as i64;
                Record::to(&topic).key("k").value(value).headers(&headers).timestamp_ms(time)
            });
            partition.append(records, None, Acks::All).unwrap();
        }
    }
    store
}

fn plant(disk: &SimDisk, name: &str, bytes: impl AsRef<[u8]>) {
    disk.write_file(Path::new(BROKER).join(name), bytes).unwrap();
}

/// Writes the files of a broker that created the topic and was then shut down cleanly.
fn plant_broker(disk: &SimDisk, partitions: u32) {
    plant(disk, "meta.properties", "version=1\nnode.id=1\ncluster.id=5L6g3nShT-eMCtK--X86sw\n");
    plant(disk, ".kafka_cleanshutdown", r#"{"version":0,"brokerEpoch":3}"#);
    plant(disk, "bootstrap.checkpoint", "x");
    for name in [
        "recovery-point-offset-checkpoint",
        "replication-offset-checkpoint",
        "cleaner-offset-checkpoint",
        "log-start-offset-checkpoint",
    ] {
        plant(disk, name, "0\n2\nother 0 7\norders 0 0\n");
    }
    for p in 0..partitions {
        let plant = |name: &str, bytes: &[u8]| plant(disk, &format!("orders-{p}/{name}"), bytes);
        plant("00000000000000000000.log", b"");
        plant("00000000000000000000.index", b"");
        plant("00000000000000000000.timeindex", &[0; 120]);
        plant("leader-epoch-checkpoint", b"0\n1\n0 0\n");
        plant("partition.metadata", format!("version: 0\ntopic_id: {ID}").as_bytes());
    }
}

/// All records of the topic, by partition.
fn rows(store: &Store) -> Vec<Rows> {
    let topic = store.topic("orders").unwrap();
    let read = |p| {
        let partition = topic.partition(p).unwrap();
        let mut rows = Vec::new();
        for records in partition.scan(partition.try_log_start_offset().unwrap()) {
            for r in &records.unwrap() {
                let header = r.headers().into_iter().next().and_then(|h| h.value.map(<[u8]>::to_vec));
                let (key, value) = (r.key().map(<[u8]>::to_vec), r.value().map(<[u8]>::to_vec));
                rows.push((r.offset(), r.timestamp_ms(), key, value, header));
            }
        }
        rows
    };
    (0..topic.partitions() as i32).map(read).collect()
}

/// One past the last offset of a segment.
fn next_offset(log: &[u8]) -> i64 {
    let (mut at, mut next) = (0, 0);
    while at < log.len() {
        let field = |from: usize| u32::from_be_bytes(log[from..from + 4].try_into().unwrap());
        let base = i64::from_be_bytes(log[at..at + 8].try_into().unwrap());
        next = base + i64::from(field(at + 23)) + 1;
        at += 12 + field(at + 8) as usize;
    }
    next
}

/// The first steps of Kafka's `LogLoader` on a partition's files: a file replacement that was interrupted is
/// finished or undone.
fn start_with(files: &mut BTreeMap<String, Vec<u8>>) {
    let base = |name: &str| name.split('.').next().unwrap().parse::<i64>().ok();
    files.retain(|name, _| !name.ends_with(".deleted"));
    let cleaned = files.keys().filter(|name| name.ends_with(".cleaned")).filter_map(|name| base(name)).min();
    files.retain(|name, _| !(name.ends_with(".swap") && cleaned.is_some_and(|c| base(name).unwrap() >= c)));
    files.retain(|name, _| !name.ends_with(".cleaned"));
    let swaps: Vec<String> = files.keys().filter(|name| name.ends_with(".log.swap")).cloned().collect();
    let from = swaps.iter().filter_map(|name| base(name)).min().unwrap_or(0);
    let to = swaps.iter().map(|name| next_offset(&files[name]).max(base(name).unwrap())).max().unwrap_or(0);
    files.retain(|name, _| name.ends_with(".swap") || !base(name).is_some_and(|b| (from..to).contains(&b)));
    for swap in swaps {
        let bytes = files.remove(&swap).unwrap();
        files.insert(swap.trim_end_matches(".swap").to_owned(), bytes);
    }
    if !files.keys().any(|name| name.ends_with(".log")) {
        files.insert(format!("{:020}.log", 0), Vec::new());
    }
}

/// A broker's directory as it is after a start.
fn started(disk: &SimDisk) -> SimDisk {
    let mut dirs: BTreeMap<PathBuf, BTreeMap<String, Vec<u8>>> = BTreeMap::new();
    for path in disk.files().into_iter().filter(|path| path.starts_with(BROKER)) {
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        let bytes = disk.read_file(&path).unwrap();
        dirs.entry(path.parent().unwrap().to_owned()).or_default().insert(name, bytes);
    }
    let after = SimDisk::in_memory();
    for (dir, mut files) in dirs {
        if dir != Path::new(BROKER) {
            start_with(&mut files);
        }
        for (name, bytes) in files {
            after.write_file(dir.join(name), bytes).unwrap();
        }
    }
    after
}

fn text(disk: &SimDisk, name: &str) -> String {
    String::from_utf8(disk.read_file(Path::new(BROKER).join(name)).unwrap()).unwrap()
}

fn partition_names(disk: &SimDisk, partition: u32) -> Vec<String> {
    let dir = Path::new(BROKER).join(format!("orders-{partition}"));
    let files = disk.files();
    let inside = files.iter().filter_map(|path| path.strip_prefix(&dir).ok());
    inside.map(|name| name.to_str().unwrap().to_owned()).collect()
}

#[test]
fn a_transferred_topic_has_the_same_records_on_the_broker() {
    for durability in [Durability::Disk, Durability::PageCache] {
        let disk = SimDisk::new(1);
        plant_broker(&disk, 3);
        let store = written(&disk, 1, durability);
        let copied = store.hand_to_broker("orders", BROKER).unwrap();
        assert_eq!((copied.partitions, copied.batches), (3, 11));
        assert!(copied.segments > 4 && copied.bytes > 11 * 1_200, "{copied}");
        let names = partition_names(&disk, 0);
        assert!(names.len() > 3 && names.iter().all(|name| !name.contains("index")), "{names:?}");
        assert_eq!(
            partition_names(&disk, 2),
            ["00000000000000000000.log", "leader-epoch-checkpoint", "partition.metadata"]
        );
        assert!(text(&disk, "orders-0/partition.metadata").contains(ID), "the broker's own id stays");
        assert_eq!(text(&disk, "orders-0/leader-epoch-checkpoint"), "0\n1\n0 0\n");
        for name in ["recovery-point-offset-checkpoint", "cleaner-offset-checkpoint"] {
            assert_eq!(text(&disk, name), "0\n1\nother 0 7\n");
        }
        let left: Vec<PathBuf> = disk.files().into_iter().filter(|f| f.starts_with(BROKER)).collect();
        let gone = [".kafka_cleanshutdown", ".lock"].map(|name| Path::new(BROKER).join(name));
        assert!(!left.iter().any(|file| gone.contains(file)), "{left:?}");
        // The copy is synced: it survives a power cut that follows at once.
        let there = manual(&clock()).disk(&started(&disk.crash(7))).open_read_only(BROKER).unwrap();
        assert_eq!(rows(&there), rows(&store));
        // The store can still append to its own topic.
        let topic = store.topic("orders").unwrap();
        topic.partition(0).unwrap().append([Record::to(&topic).value("more")], Some(27), Acks::All).unwrap();
        store.close().unwrap();
    }
}

#[test]
fn a_topic_can_be_taken_back_and_written_again() {
    let disk = SimDisk::new(2);
    plant_broker(&disk, 3);
    let first = written(&disk, 2, Durability::Disk);
    first.hand_to_broker("orders", BROKER).unwrap();
    let expected = rows(&first);
    first.close().unwrap();
    plant(&disk, ".kafka_cleanshutdown", "");

    let store = open(&disk, "/t/data");
    let copied = store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap();
    assert_eq!((copied.partitions, copied.batches), (3, 11));
    assert_eq!(rows(&store), expected);
    let topic = store.topic("orders").unwrap();
    assert_eq!((topic.partitions(), topic.id().as_deref()), (3, Some(ID)));
    topic.partition(2).unwrap().append([Record::to(&topic).value("first")], Some(0), Acks::All).unwrap();
    let after = rows(&store);
    store.close().unwrap();

    // Hands the topic to another broker.
    let store = open(&disk, "/t/data");
    assert!(store.recovery_report().clean, "{}", store.recovery_report());
    assert_eq!(rows(&store), after);
    let other = SimDisk::new(3);
    for file in disk.files().into_iter().filter(|file| file.starts_with("/t")) {
        other.write_file(&file, disk.read_file(&file).unwrap()).unwrap();
    }
    plant_broker(&other, 3);
    let store = open(&other, "/t/data");
    assert_eq!(store.hand_to_broker("orders", BROKER).unwrap().batches, 12);
    let there = manual(&clock()).disk(&started(&other)).open_read_only(BROKER).unwrap();
    assert_eq!(rows(&there), after);
}

/// Checks that the call is refused for this reason, and that it changes neither the broker's directory nor
/// the store.
#[track_caller]
fn refused(
    disk: &SimDisk,
    call: impl FnOnce() -> logstead::Result<logstead::admin::TransferReport>,
    reason: &str,
) {
    let before = disk.content_hash();
    let error = call().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TransferRefused { .. }), "{error:?}");
    assert!(error.to_string().contains(reason), "{error}");
    assert_eq!(disk.content_hash(), before, "something was changed: {error}");
}

#[test]
fn only_a_destination_is_to_be_formatted() {
    let disk = SimDisk::new(4);
    plant_broker(&disk, 3);
    plant(&disk, "meta.properties", "version=0\nbroker.id=1\n");
    let store = written(&disk, 4, Durability::Disk);
    refused(&disk, || store.hand_to_broker("orders", BROKER), "format it with kafka-storage.sh");
    refused(&disk, || store.take_from_broker(BROKER, "old", TopicConfig::keep_all()), "do not format");
}

#[test]
fn transfers_that_would_lose_records_are_refused_and_change_nothing() {
    let hand = |change: &dyn Fn(&SimDisk), reason: &str| {
        let disk = SimDisk::new(4);
        plant_broker(&disk, 3);
        let store = written(&disk, 4, Durability::Disk);
        // This completes the indexes of closed segments.
        store.topic("orders").unwrap().sync().unwrap();
        change(&disk);
        refused(&disk, || store.hand_to_broker("orders", BROKER), reason);
    };
    let batch = {
        let disk = SimDisk::new(9);
        written(&disk, 9, Durability::Disk).close().unwrap();
        disk.read_file(Path::new(STORE).join("orders-1/00000000000000000000.log")).unwrap()
    };
    hand(&|disk| plant(disk, "orders-3/partition.metadata", "x"), "has 4 partitions, but this one has 3");
    hand(&|disk| plant(disk, "orders-5/partition.metadata", "x"), "partition 3 is missing");
    hand(&|disk| plant(disk, "orders-1/00000000000000000000.log", &batch), "orders-1 has or had records");
    hand(&|disk| plant(disk, "orders-1/00000000000000000042.log", ""), "orders-1 has or had records");
    hand(&|disk| plant(disk, "orders-1/00000000000000000000.log.swap", &batch), "has or had records");
    hand(&|disk| plant(disk, "meta.properties", "version=1\n"), "is not a broker's log.dir");
    hand(
        &|disk| disk.rot(Path::new(STORE).join("orders-0/00000000000000000000.log"), 900, 1).unwrap(),
        "damaged",
    );
    hand(
        &|disk| disk.rot(Path::new(STORE).join("orders-1/00000000000000000000.log"), 7, 1).unwrap(),
        "is damaged at byte 0: the base offset is invalid",
    );

    let disk = SimDisk::new(5);
    let store = written(&disk, 5, Durability::Disk);
    refused(&disk, || store.hand_to_broker("orders", BROKER), "the directory does not exist");
    refused(&disk, || store.hand_to_broker("orders", STORE), "the directory is the store itself");
    plant(&disk, "meta.properties", "cluster.id=x\n");
    refused(&disk, || store.hand_to_broker("orders", BROKER), "create the topic with 3 partitions");
    plant(&disk, "orders-0/00000000000000000000.log", "");
    plant(&disk, "orders-1/00000000000000000000.log", "");
    plant(&disk, "orders-2/00000000000000000000.log", "");
    refused(&disk, || store.hand_to_broker("orders", BROKER), "orders-0 has no partition.metadata");

    // Kafka does not allow both names in one cluster, so the topic cannot have been created on this broker.
    store.create_topic("a_b.c", TopicConfig::default()).unwrap();
    plant(&disk, "a.b_c-0/partition.metadata", "x");
    refused(&disk, || store.hand_to_broker("a_b.c", BROKER), "the broker has a topic \"a.b_c\"");

    let error = store.hand_to_broker("nothing", BROKER).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UnknownTopic { .. }), "{error}");
    // Another store has the directory open. A running broker holds the same lock.
    let other = SimDisk::new(6);
    plant_broker(&other, 3);
    let store = written(&other, 6, Durability::Disk);
    let there = open(&other, BROKER);
    let error = store.hand_to_broker("orders", BROKER).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "{error}");
    there.close().unwrap();
}

#[test]
fn incomplete_topics_are_refused_and_nothing_changes() {
    let take = |change: &dyn Fn(&SimDisk), reason: &str| {
        let disk = SimDisk::new(6);
        plant_broker(&disk, 3);
        let first = written(&disk, 6, Durability::Disk);
        first.hand_to_broker("orders", BROKER).unwrap();
        first.close().unwrap();
        plant(&disk, ".kafka_cleanshutdown", "");
        change(&disk);
        let store = open(&disk, "/t/data");
        refused(&disk, || store.take_from_broker(BROKER, "orders", TopicConfig::default()), reason);
        let error = store.topic("orders").unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::UnknownTopic { .. }), "{error}");
    };
    take(&|disk| plant(disk, "orders-4/00000000000000000000.log", ""), "partition 3 is missing");
    take(&|disk| plant(disk, "orders-1/00000000000000000000.log.swap", ""), "start the broker once");
    take(&|disk| plant(disk, "meta.properties", ""), "is not a broker's log.dir");

    let disk = SimDisk::new(7);
    plant_broker(&disk, 1);
    let store = written(&disk, 7, Durability::Disk);
    let error = store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TopicExists { .. }), "{error}");
    refused(
        &disk,
        || store.take_from_broker(BROKER, "others", TopicConfig::default()),
        "the broker does not have the topic",
    );
    refused(
        &disk,
        || store.take_from_broker(BROKER, "__consumer_offsets", TopicConfig::default()),
        "it is an internal topic",
    );
    store.delete_topic("orders").unwrap();
    store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap();
    assert_eq!(rows(&store), [Rows::new()]);

    // A batch is damaged: the copy is refused, and what was copied before it is deleted.
    let disk = SimDisk::new(8);
    plant_broker(&disk, 3);
    let store = written(&disk, 8, Durability::Disk);
    store.hand_to_broker("orders", BROKER).unwrap();
    plant(&disk, ".kafka_cleanshutdown", "");
    disk.rot(Path::new(BROKER).join("orders-1/00000000000000000000.log"), 70, 1).unwrap();
    store.delete_topic("orders").unwrap();
    let error = store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap_err();
    assert!(error.to_string().contains("is damaged at byte 0"), "{error}");
    assert!(store.topic_names().is_empty());
    let left: Vec<PathBuf> = disk.files().into_iter().filter(|file| file.starts_with(STORE)).collect();
    assert!(left.iter().all(|file| !file.to_str().unwrap().contains("orders")), "{left:?}");
}

#[test]
fn after_any_crash_a_broker_has_all_of_a_partition_or_nothing() {
    let seed = seed();
    let disk = SimDisk::new(seed);
    plant_broker(&disk, 3);
    let store = written(&disk, seed, Durability::Disk);
    let expected = rows(&store);
    disk.record_states(true);
    store.hand_to_broker("orders", BROKER).unwrap();
    // Few of the points leave only some partitions, so a plain `cargo test` takes as many as `.ci/run`.
    let points = common::fixed_sample(disk.crash_points(), 3);
    disk.record_states(false);
    let limit = if soak() { 2_000 } else { common::cases(2, 12) };
    let (all, none, part) = (counter(), counter(), counter());
    in_parallel(points.len(), |i| {
        for (n, state) in points[i].states(limit, seed).enumerate() {
            let which = || format!("seed {seed}, crash after operation {}, state {n}", points[i].op());
            telling(which, || {
                let there = manual(&clock()).disk(&started(&state)).open_read_only(BROKER).unwrap();
                let found = rows(&there);
                let served =
                    found.iter().zip(&expected).filter(|(found, expected)| found == expected).count();
                let whole = |(found, expected): (&Rows, &Rows)| found.is_empty() || found == expected;
                let files: Vec<_> =
                    state.files().into_iter().filter(|file| file.starts_with(BROKER)).collect();
                assert!(found.iter().zip(&expected).all(whole), "a part of a partition: {files:?}");
                let kind = if served == 3 {
                    &all
                } else if served == 1 {
                    &none
                } else {
                    &part
                };
                kind.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                // The store is unchanged. A second attempt leads to the same result, or is refused because
                // the first one already copied the records.
                let store = open(&state, STORE);
                assert_eq!(rows(&store), expected);
                match store.hand_to_broker("orders", BROKER) {
                    Ok(_) => {
                        let there = manual(&clock()).disk(&started(&state)).open_read_only(BROKER).unwrap();
                        assert_eq!(rows(&there), expected);
                    }
                    Err(error) => assert!(error.to_string().contains("had records on the broker"), "{error}"),
                }
            });
        }
    });
    let (all, none, part) = (all.into_inner(), none.into_inner(), part.into_inner());
    eprintln!("{all} states with all partitions, {none} with none, {part} with some");
    assert!(all > 0 && none > 0 && part > 0, "{all} {none} {part}");
}

fn counter() -> std::sync::atomic::AtomicUsize {
    std::sync::atomic::AtomicUsize::new(0)
}

#[test]
fn after_any_crash_the_store_has_the_whole_topic_or_nothing() {
    let seed = seed();
    let disk = SimDisk::new(seed);
    plant_broker(&disk, 3);
    let first = written(&disk, seed, Durability::Disk);
    first.hand_to_broker("orders", BROKER).unwrap();
    let expected = rows(&first);
    first.close().unwrap();
    plant(&disk, ".kafka_cleanshutdown", "");
    plant(&disk, "log-start-offset-checkpoint", "0\n1\norders 0 4\n");
    let mut trimmed = expected.clone();
    trimmed[0].drain(..4);

    let store = open(&disk, "/t/data");
    disk.record_states(true);
    store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap();
    let points = common::sample(disk.crash_points(), 3);
    disk.record_states(false);
    assert_eq!(rows(&store), trimmed, "the log's start comes along");
    let limit = if soak() { 2_000 } else { common::cases(2, 12) };
    let (taken, not) = (counter(), counter());
    in_parallel(points.len(), |i| {
        for (n, state) in points[i].states(limit, seed).enumerate() {
            let which = || format!("seed {seed}, crash after operation {}, state {n}", points[i].op());
            telling(which, || {
                let store = open(&state, "/t/data");
                if store.topic("orders").is_err() {
                    not.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap();
                } else {
                    taken.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                }
                assert_eq!(rows(&store), trimmed);
            });
        }
    });
    let (taken, not) = (taken.into_inner(), not.into_inner());
    eprintln!("{taken} states with the topic, {not} without");
    assert!(taken > 0 && not > 0, "{taken} {not}");
}

#[test]
fn any_failure_is_reported_and_can_be_retried() {
    for (nth, kind) in (1..)
        .step_by(common::stride().into())
        .flat_map(|nth| [(nth, FaultKind::Io), (nth, FaultKind::NoSpace)])
    {
        let disk = SimDisk::new(nth);
        plant_broker(&disk, 3);
        let store = written(&disk, nth, Durability::PageCache);
        let expected = rows(&store);
        store.topic("orders").unwrap();
        disk.fail_nth(FaultOp::Any, nth, kind, false);
        let done = store.hand_to_broker("orders", BROKER);
        disk.clear_faults();
        let there = manual(&clock()).disk(&started(&disk)).open_read_only(BROKER).unwrap();
        let whole =
            rows(&there).iter().zip(&expected).all(|(found, expected)| found.is_empty() || found == expected);
        assert!(whole, "failure {nth}: a part of a partition");
        if done.is_ok() {
            assert_eq!(rows(&there), expected);
            if nth > 40 {
                break;
            }
        }
    }
    for nth in (1..).step_by(common::stride().into()) {
        let disk = SimDisk::new(nth);
        plant_broker(&disk, 3);
        let store = written(&disk, nth, Durability::Disk);
        store.hand_to_broker("orders", BROKER).unwrap();
        let expected = rows(&store);
        plant(&disk, ".kafka_cleanshutdown", "");
        store.delete_topic("orders").unwrap();
        disk.fail_nth(FaultOp::Any, nth, FaultKind::Io, false);
        let done = store.take_from_broker(BROKER, "orders", TopicConfig::default());
        disk.clear_faults();
        if done.is_err() {
            store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap();
        }
        assert_eq!(rows(&store), expected, "failure {nth}");
        store.close().unwrap();
        assert_eq!(rows(&open(&disk, STORE)), expected, "failure {nth}");
        if done.is_ok() && nth > 40 {
            break;
        }
    }
}

/// A disk with the directory of a stopped broker that has the topic.
fn with_broker(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    plant_broker(&disk, 3);
    let first = written(&disk, seed, Durability::Disk);
    first.hand_to_broker("orders", BROKER).unwrap();
    first.close().unwrap();
    plant(&disk, ".kafka_cleanshutdown", "");
    disk
}

#[test]
fn a_taken_topic_has_no_committed_offsets_of_a_deleted_one() {
    let disk = with_broker(1);
    let mut left = 0;
    for nth in 1..20 {
        let store = open(&disk, &format!("/t{nth}/data"));
        let topic = store.create_topic("orders", TopicConfig::default()).unwrap();
        let records = [Record::to(&topic).value("v"), Record::to(&topic).value("v")];
        topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
        store.group("g").commit_offsets([("orders", 0, 2)]).unwrap();
        disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, false);
        let _ = store.delete_topic("orders");
        disk.clear_faults();
        if store.topic("orders").is_ok() {
            store.delete_topic("orders").unwrap();
        }
        left += store.group("g").committed().unwrap().len();
        store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap();
        assert_eq!(store.group("g").committed().unwrap(), [], "operation {nth}");
        store.close().unwrap();
    }
    assert!(left > 0, "no deletion left an offset");
}

#[test]
fn a_task_that_waits_for_a_topic_is_woken_when_it_is_taken() {
    let disk = with_broker(2);
    let store = open(&disk, "/t/data");
    let mut consumer = store.group("g").consumer().unwrap();
    consumer.subscribe(["orders"]).unwrap();
    let mut task = Task::pending(consumer.recv_async());
    store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap();
    assert!(task.is_woken());
}

#[test]
fn taken_records_count_towards_max_store_bytes() {
    let disk = with_broker(3);
    let store = manual(&clock()).disk(&disk).max_store_bytes(12_000).open("/t/data").unwrap();
    let other = store.create_topic("other", TopicConfig::default().retention(None)).unwrap();
    let append =
        || other.partition(0).unwrap().append([Record::to(&other).value(&[7; 4_000])], None, Acks::All);
    store.take_from_broker(BROKER, "orders", TopicConfig::default().retention(None)).unwrap();
    let full = append().unwrap_err();
    assert!(matches!(full.kind(), ErrorKind::StoreFull { used_bytes: 12_001.., .. }), "{full}");
    store.delete_topic("orders").unwrap();
    append().unwrap();
    append().unwrap();
    let full = append().unwrap_err();
    assert!(matches!(full.kind(), ErrorKind::StoreFull { used_bytes: 8_000..9_000, .. }), "{full}");
}

/// The id of another topic with the same name.
const OTHER_ID: &str = "AAAAAAAAAAAAAAAAAAAABw";
const ID_BITS: u128 = 0x4b8e_0c3a_9f1d_4e27_8a56_1c2d_3e4f_5a6b;

/// Returns the records with which a cluster creates a topic.
fn creation(name: &str, id: u128, partitions: i32) -> Vec<Vec<u8>> {
    let id = id.to_be_bytes();
    let len: &[u8] = if name.len() < 127 { &[name.len() as u8 + 1] } else { &[name.len() as u8 + 1, 1] };
    let topic = [&[1, 2, 0], len, name.as_bytes(), &id, &[0]].concat();
    let partition = |number: i32| [&[1, 3, 2][..], &number.to_be_bytes(), &id, &[0; 9]].concat();
    [topic].into_iter().chain((0..partitions).map(partition)).collect()
}

fn deletion(id: u128) -> Vec<Vec<u8>> {
    vec![[&[1, 9, 0][..], &id.to_be_bytes(), &[0]].concat()]
}

/// Writes a file of the cluster's metadata, with one batch for each record from `first` on.
fn plant_metadata(disk: &SimDisk, name: &str, first: usize, records: &[Vec<u8>]) {
    let own = SimDisk::in_memory();
    let store = open(&own, STORE);
    let topic = store.create_topic("m", TopicConfig::default()).unwrap();
    for record in records {
        topic.partition(0).unwrap().append([Record::to(&topic).value(record)], None, Acks::All).unwrap();
    }
    store.close().unwrap();
    let log = own.read_file(Path::new(STORE).join("m-0/00000000000000000000.log")).unwrap();
    let size = |at: usize| 12 + u32::from_be_bytes(log[at + 8..at + 12].try_into().unwrap()) as usize;
    let start = (0..first).fold(0, |at, _| at + size(at));
    plant(disk, &format!("__cluster_metadata-0/{name}"), &log[start..]);
}

const FIRST_LOG: &str = "00000000000000000000.log";

/// Copies in both directions, with a broker's directory that has three partitions and this change. The result is the
/// reason of the refusal, or else whether the report says that partitions may be missing.
#[track_caller]
fn both_ways(change: impl Fn(&SimDisk), expected: Result<bool, &str>) {
    let disk = SimDisk::in_memory();
    plant_broker(&disk, 3);
    change(&disk);
    let (target, source) = (open(&disk, "/t/data"), open(&disk, STORE));
    source.create_topic("orders", TopicConfig::default().partitions(3)).unwrap();
    let take = || target.take_from_broker(BROKER, "orders", TopicConfig::default());
    let hand = || source.hand_to_broker("orders", BROKER);
    for copy in [&take as &dyn Fn() -> _, &hand] {
        match expected {
            Ok(may_lack) => assert_eq!(copy().unwrap().may_lack_partitions, may_lack),
            Err(reason) => refused(&disk, copy, reason),
        }
    }
}

#[test]
fn the_first_partitions_of_a_larger_topic_are_refused() {
    let with =
        |partitions| [creation("order", 1, 9), creation("orders", ID_BITS, partitions), creation("o", 2, 9)];
    both_ways(|disk| plant_metadata(disk, FIRST_LOG, 0, &with(3).concat()), Ok(false));
    both_ways(
        |disk| plant_metadata(disk, FIRST_LOG, 0, &with(5).concat()),
        Err("partition 3 is missing, because the topic has 5 partitions"),
    );
    for name in ["recovery-point-offset-checkpoint", "replication-offset-checkpoint"] {
        let names_more = |disk: &SimDisk| plant(disk, name, "0\n2\norders 0 0\norders 3 0\n");
        both_ways(names_more, Err("names partition 3"));
        // The line is left from an earlier topic.
        both_ways(
            |disk| (names_more(disk), plant_metadata(disk, FIRST_LOG, 0, &with(3).concat())).0,
            Ok(false),
        );
    }
}

#[test]
fn the_metadata_of_a_cluster_is_its_newest_snapshot_and_the_log_after_it() {
    let all = [creation("orders", 7, 1), deletion(7), creation("orders", ID_BITS, 4)].concat();
    for first in [0, 5, 7] {
        let change = |disk: &SimDisk| {
            plant_metadata(disk, "00000000000000000002-0000000001.checkpoint", 0, &all[..2]);
            plant_metadata(disk, "00000000000000000007-0000000001.checkpoint", 0, &all[3..7]);
            plant_metadata(disk, &format!("{first:020}.log"), first, &all);
        };
        both_ways(change, Err("the topic has 4 partitions"));
    }
}

#[test]
fn a_topic_with_a_long_name_is_found_in_the_metadata_of_a_cluster() {
    for name in [126, 127, 249].map(|len| "n".repeat(len)) {
        let disk = SimDisk::in_memory();
        plant_broker(&disk, 0);
        plant(&disk, &format!("{name}-0/{FIRST_LOG}"), "");
        plant_metadata(&disk, FIRST_LOG, 0, &creation(&name, ID_BITS, 1));
        let store = open(&disk, STORE);
        assert!(!store.take_from_broker(BROKER, &name, TopicConfig::default()).unwrap().may_lack_partitions);
        assert_eq!(store.topic(&name).unwrap().id().as_deref(), Some(ID));
    }
}

#[test]
fn the_report_says_if_the_directory_cannot_tell_the_number_of_partitions() {
    let records = creation("orders", ID_BITS, 3);
    both_ways(|_| {}, Ok(true));
    both_ways(|disk| plant(disk, &format!("__cluster_metadata-0/{FIRST_LOG}"), ""), Ok(true));
    both_ways(|disk| plant_metadata(disk, "00000000000000000001.log", 1, &records), Ok(true));
    let damage = |disk: &SimDisk| {
        plant_metadata(disk, FIRST_LOG, 0, &records);
        disk.rot(Path::new(BROKER).join("__cluster_metadata-0").join(FIRST_LOG), 200, 1).unwrap();
    };
    both_ways(damage, Ok(true));

    // A store knows its own topics, also in the directory of a cluster that does not.
    let disk = SimDisk::in_memory();
    plant_broker(&disk, 0);
    plant_metadata(&disk, FIRST_LOG, 0, &creation("other", 1, 1));
    let there = open(&disk, BROKER);
    there.create_topic("own", TopicConfig::default().partitions(2)).unwrap();
    there.close().unwrap();
    let copied = open(&disk, STORE).take_from_broker(BROKER, "own", TopicConfig::default()).unwrap();
    assert_eq!((copied.partitions, copied.may_lack_partitions), (2, false));
}

#[test]
fn partitions_of_a_deleted_topic_are_refused() {
    both_ways(
        |disk| plant(disk, "orders-2/partition.metadata", format!("version: 0\ntopic_id: {OTHER_ID}")),
        Err(&format!("partition 0 has the topic id {ID} and partition 2 has {OTHER_ID}")),
    );
    for later in [Vec::new(), creation("orders", 7, 3)] {
        let records = [creation("orders", ID_BITS, 3), deletion(ID_BITS), later].concat();
        both_ways(
            |disk| plant_metadata(disk, FIRST_LOG, 0, &records),
            Err("the cluster does not have any more"),
        );
    }
}

#[test]
fn a_broker_with_a_damaged_offset_file_is_left_as_it_is() {
    let disk = SimDisk::new(4);
    plant_broker(&disk, 3);
    let store = written(&disk, 4, Durability::Disk);
    plant(&disk, "cleaner-offset-checkpoint", "0\n1\nno offset\n");
    let before = disk.content_hash();
    assert!(store.hand_to_broker("orders", BROKER).unwrap_err().to_string().contains("cleaner-offset"));
    assert_eq!(disk.content_hash(), before);
}

#[test]
fn a_topic_that_has_lost_its_last_segments_is_not_taken() {
    let disk = SimDisk::new(6);
    plant_broker(&disk, 3);
    written(&disk, 6, Durability::Disk).hand_to_broker("orders", BROKER).unwrap();
    plant(&disk, ".kafka_cleanshutdown", "");
    plant(&disk, "recovery-point-offset-checkpoint", "0\n1\norders 1 999999\n");
    let store = open(&disk, "/t/data");
    let error = store.take_from_broker(BROKER, "orders", TopicConfig::default()).unwrap_err();
    assert!(
        error.to_string().contains("orders-1 lacks the offsets") && store.topic("orders").is_err(),
        "{error}"
    );
}

#[test]
fn a_compacted_segment_whose_last_batch_is_zeroed_is_not_handed_over() {
    const BATCH_BYTES: usize = 70;
    let disk = SimDisk::new(7);
    plant_broker(&disk, 1);
    let store = open(&disk, STORE);
    let config = TopicConfig::default().cleanup_policy(logstead::CleanupPolicy::COMPACT);
    let partition = store.create_topic("orders", config).unwrap().partition(0).unwrap();
    let append =
        |key| partition.append([Record::without_topic().key(key).value("x")], None, Acks::All).unwrap();
    for key in ["a", "a", "b", "c"] {
        append(key);
    }
    store.compact_now("orders").unwrap();
    append("d");
    store.close().unwrap();
    let log = Path::new(STORE).join("orders-0/00000000000000000000.log");
    let mut bytes = disk.read_file(&log).unwrap();
    let last_batch = bytes.len() - BATCH_BYTES;
    bytes[last_batch..].fill(0);
    disk.write_file(&log, bytes).unwrap();
    let error = open(&disk, STORE).hand_to_broker("orders", BROKER).unwrap_err();
    assert!(error.to_string().contains("00000000000000000000.log"), "{error}");
}
