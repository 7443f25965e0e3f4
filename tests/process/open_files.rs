//! Stores with more partitions or segments than the process may have open files. Each test runs in a process of its
//! own, because the limit applies to the whole process.
#![cfg(target_os = "linux")]

use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::{Acks, CleanupPolicy, Durability, ProducerConfig, Record, Store, TopicConfig};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::common::{cases, manual, ran_alone};

const LIMIT: u64 = 200;
const PARTITIONS: u32 = 500;

fn open_files() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

#[test]
fn many_partitions_need_few_open_files() {
    if ran_alone(many_partitions_need_few_open_files) {
        return;
    }
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: Some(LIMIT), maximum }).unwrap();
    for durability in crate::common::every_nth([Durability::Disk, Durability::PageCache], 2, 0) {
        let home = tempfile::tempdir().unwrap();
        let before = open_files();
        let store = Store::open(home.path().join("data")).unwrap();
        let config = TopicConfig::default().partitions(PARTITIONS).durability(durability);
        let topic = store.create_topic("t", config).unwrap();
        let producer = store.producer_with(ProducerConfig::default().acks(Acks::All)).unwrap();
        let rounds = crate::common::fewer(3);
        for round in 0..rounds {
            for p in 0..PARTITIONS as i32 {
                producer.send(Record::to(&topic).partition(p).value("v")).unwrap();
            }
            producer.flush().unwrap();
            let open = open_files() - before;
            // At most half of the limit is open: a quarter for files that need a sync, and the rest for
            // reads. A few files more can be in use by running calls.
            assert!(open <= LIMIT as usize / 2 + 16, "{durability}, round {round}: {open} files");
        }
        for p in 0..PARTITIONS as i32 {
            assert_eq!(topic.partition(p).unwrap().try_high_watermark().unwrap(), rounds);
            let read = topic.partition(p).unwrap().read(0, 1 << 20).unwrap();
            assert_eq!(read.len() as i64, rounds);
        }
        drop(topic);
        producer.close().unwrap();
        store.close().unwrap();
        let store = Store::open(home.path().join("data")).unwrap();
        assert!(store.recovery_report().clean, "{}", store.recovery_report());
        assert_eq!(
            store.topic("t").unwrap().partition(PARTITIONS as i32 - 1).unwrap().try_high_watermark().unwrap(),
            rounds
        );
    }

    // The producer's buffer is so small that each new batch forces it to write the oldest one, in one
    // partition after the other.
    let home = tempfile::tempdir().unwrap();
    let before = open_files();
    let store = Store::options().maintenance(Maintenance::Manual).open(home.path().join("data")).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().partitions(PARTITIONS)).unwrap();
    let config =
        ProducerConfig::default().linger(Duration::from_secs(60)).batch_size(1_000).buffer_memory(20_000);
    let producer = store.producer_with(config).unwrap();
    for p in 0..PARTITIONS as i32 {
        producer.send(Record::to(&topic).partition(p).value("v")).unwrap();
        let open = open_files() - before;
        assert!(open <= LIMIT as usize / 2 + 16, "behind partition {p}: {open} files");
    }
    producer.close().unwrap();
    store.close().unwrap();

    // Many stores in one program. Each has more partitions than its share of the file descriptors.
    let home = tempfile::tempdir().unwrap();
    let stores: Vec<Store> = (0..30)
        .map(|i| {
            let options = Store::options().maintenance(Maintenance::Manual);
            let store = options.open(home.path().join(format!("data-{i}"))).unwrap();
            for durability in [Durability::Disk, Durability::PageCache] {
                let config = TopicConfig::default().partitions(3).durability(durability);
                store.create_topic(&durability.to_string(), config).unwrap();
            }
            store
        })
        .collect();
    for round in 0..2 {
        for store in &stores {
            for topic in store.topic_names() {
                let topic = store.topic(&topic).unwrap();
                for p in 0..3 {
                    let partition = topic.partition(p).unwrap();
                    partition.append([Record::to(&topic).value("v")], None, Acks::All).unwrap();
                    assert_eq!(partition.read(0, 1 << 20).unwrap().len(), round + 1);
                }
            }
        }
    }
    stores.into_iter().for_each(|store| store.close().unwrap());

    // One partition starts a new segment every few records. Only a few closed segments may be open and wait
    // for their sync.
    let records = cases(300, 1_000);
    for (durability, acks) in [
        (Durability::PageCache, Acks::All),
        (Durability::PageCache, Acks::Leader),
        (Durability::Disk, Acks::Leader),
    ] {
        let home = tempfile::tempdir().unwrap();
        let before = open_files();
        let store = Store::options().maintenance(Maintenance::Manual).open(home.path().join("data")).unwrap();
        let config = TopicConfig::default().durability(durability).segment_bytes(400);
        let topic = store.create_topic("t", config).unwrap();
        let partition = topic.partition(0).unwrap();
        for _ in 0..records {
            partition.append([Record::to(&topic).value(&[7; 100][..])], None, acks).unwrap();
        }
        assert!(open_files() - before <= 100, "{durability}: {}", open_files() - before);
        assert_eq!(partition.try_log_end_offset().unwrap(), records);
        store.close().unwrap();
    }
}

#[test]
fn bursts_of_small_segments_are_written_compacted_and_deleted_within_the_limit_of_open_files() {
    if ran_alone(bursts_of_small_segments_are_written_compacted_and_deleted_within_the_limit_of_open_files) {
        return;
    }
    let (home, maximum) = (tempfile::tempdir().unwrap(), getrlimit(Resource::Nofile).maximum);
    let before = open_files();
    // A few descriptors are for locks and directories.
    setrlimit(Resource::Nofile, Rlimit { current: Some(before as u64 + 32 + 8), maximum }).unwrap();
    let store =
        Store::options().max_open_files(32).maintenance(Maintenance::Manual).open(home.path()).unwrap();
    let config = TopicConfig::default().partitions(2).durability(Durability::PageCache).segment_bytes(1_000);
    let producer = store.producer().unwrap();
    for name in ["deleted", "compacted"] {
        store.create_topic(name, config.clone()).unwrap();
        for number in 0..120 {
            let record = Record::to(name).partition(number % 2).key("k").value(&[0; 800]);
            producer.send(record).unwrap().wait().unwrap();
            assert!(open_files() - before <= 32 + 4, "{} files", open_files() - before);
        }
    }
    store.update_topic("deleted", config.clone().retention_bytes(0)).unwrap();
    assert_eq!(store.run_retention_now().unwrap().segments, 120);
    store
        .update_topic("compacted", config.cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(1 << 20))
        .unwrap();
    assert_eq!(
        store.compact_now("compacted").unwrap().iter().map(|report| report.records_after).sum::<u64>(),
        2
    );
}

#[test]
fn an_idle_reader_closes_the_files_that_the_writer_has_deleted() {
    if ran_alone(an_idle_reader_closes_the_files_that_the_writer_has_deleted) {
        return;
    }
    let deleted_files = || {
        let targets =
            std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fd.ok()?.path().read_link().ok());
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        let names = targets.map(|target| target.display().to_string()).chain(maps.lines().map(str::to_owned));
        names.filter(|name| name.contains(".log") && name.ends_with("(deleted)")).count()
    };
    let (home, clock) = (tempfile::tempdir().unwrap(), ManualClock::new(1_790_000_000_000));
    let writer = manual(&clock).open(home.path()).unwrap();
    let config = TopicConfig::keep_all().segment_bytes(1_000);
    let mut readers = Vec::new();
    for name in ["cut", "compacted", "dropped"] {
        let policy = if name == "compacted" { CleanupPolicy::COMPACT } else { CleanupPolicy::DELETE };
        let partition =
            writer.create_topic(name, config.clone().cleanup_policy(policy)).unwrap().partition(0).unwrap();
        (0..4).for_each(|_| {
            drop(partition.append([Record::to(name).key("k").value(&[0; 800])], None, Acks::All).unwrap())
        });
        let options = if name == "cut" { Store::options() } else { manual(&clock) };
        let reader = options.open_read_only(home.path()).unwrap();
        assert_eq!(
            reader
                .topic(name)
                .unwrap()
                .partition(0)
                .unwrap()
                .scan(0)
                .map(|read| read.unwrap().len())
                .sum::<usize>(),
            4
        );
        readers.push(reader);
    }
    writer.compact_now("compacted").unwrap();
    writer.delete_topic("dropped").unwrap();
    assert!(deleted_files() >= 8);
    clock.advance(Duration::from_secs(5));
    readers[1..].iter().for_each(|reader| _ = reader.maintain().unwrap());
    assert_eq!(deleted_files(), 0);
    // The first reader has a background thread for this.
    writer.delete_records("cut", 0, 3).unwrap();
    let began = Instant::now();
    while deleted_files() > 0 {
        assert!(began.elapsed() < Duration::from_secs(60), "the reader keeps deleted files open");
        std::thread::yield_now();
    }
}

#[test]
fn a_send_whose_sync_lacks_a_descriptor_is_not_retriable() {
    if ran_alone(a_send_whose_sync_lacks_a_descriptor_is_not_retriable) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(home.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().segment_bytes(1_000)).unwrap();
    let (partition, producer) = (topic.partition(0).unwrap(), store.producer().unwrap());
    // The second record begins a segment, so the next sync has to open the directory.
    for _ in 0..2 {
        partition.append([Record::to("t").value(&[7; 600])], None, Acks::Leader).unwrap();
    }
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
    let record = Record::to("t").value("v");
    let errors = [
        producer.send(record).unwrap().wait().unwrap_err(),
        partition.append([record], None, Acks::All).unwrap_err(),
    ];
    setrlimit(Resource::Nofile, limit).unwrap();
    store.sync().unwrap();
    assert_eq!(partition.try_high_watermark().unwrap(), 4);
    for error in errors {
        assert!(matches!(error.kind(), logstead::ErrorKind::TooManyOpenFiles { .. }), "{error}");
        assert!(!error.is_retriable());
    }
}
