//! Memory use depends on the configuration, not on the amount of data: writes and reads ten gigabytes with
//! the default settings. It does not depend on the lengths in damaged files either.
#![cfg(target_os = "linux")]

use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::archive::{ArchiveConfig, Directory};
use logstead::{Acks, CleanupPolicy, Durability, ProducerConfig, Record, Store, TopicConfig};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::common::ran_alone;

const GB: u64 = 1_000_000_000;
const RESIDENT_BYTES_MAX: u64 = 32 << 20;
const VALUE_BYTES: usize = 1000;

/// Resident memory that is not backed by a file: heap and stacks. Mapped files do not count, because the
/// system can reclaim their pages.
fn anonymous_bytes() -> u64 {
    status_bytes("RssAnon:")
}

fn status_bytes(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
}

fn hold_to_limit(peak: &mut u64, when: &str) {
    let now = anonymous_bytes();
    *peak = now.max(*peak);
    assert!(now < RESIDENT_BYTES_MAX, "{} MiB anonymous while {when}", now >> 20);
}

/// Writes and reads `bytes`, and returns the highest amount of anonymous memory on the way.
fn through(durability: Durability, acks: Acks, bytes: u64) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join("store")).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().durability(durability)).unwrap();
    let count = bytes / VALUE_BYTES as u64;
    let mut value: Vec<u8> = (0..VALUE_BYTES).map(|i| (i * 31 % 251) as u8).collect();
    let mut peak = 0;

    let start = Instant::now();
    let producer = store.producer_with(ProducerConfig::default().acks(acks)).unwrap();
    for i in 0..count {
        value[..8].copy_from_slice(&i.to_le_bytes());
        producer.send(Record::to(&topic).value(&value)).unwrap();
        if i % 20_000 == 0 {
            hold_to_limit(&mut peak, "writing");
        }
    }
    producer.close().unwrap();
    let written = start.elapsed();

    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let (mut next, mut polls) = (0_u64, 0_u64);
    while next < count {
        let records = consumer.poll(Duration::from_secs(5)).unwrap();
        assert!(!records.is_empty(), "nothing after {next} of {count}");
        for record in &records {
            let read = record.value().unwrap();
            assert_eq!((read.len(), &read[..8]), (VALUE_BYTES, next.to_le_bytes().as_slice()));
            next += 1;
        }
        polls += 1;
        if polls.is_multiple_of(20) {
            hold_to_limit(&mut peak, "reading");
        }
    }
    println!(
        "{durability:?}: {:.1} GB written in {:.1} s, read back by {:.1} s; at most {:.1} MiB anonymous",
        bytes as f64 / GB as f64,
        written.as_secs_f64(),
        start.elapsed().as_secs_f64(),
        peak as f64 / 1048576.0,
    );
    peak
}

#[test]
fn memory_does_not_grow_with_the_log() {
    if ran_alone(memory_does_not_grow_with_the_log) {
        return;
    }
    through(Durability::PageCache, Acks::Leader, GB / 5);
}

#[test]
#[ignore = "writes 20 GB; .ci/soak runs it"]
fn ten_gigabytes_stay_under_32_mib() {
    if ran_alone(ten_gigabytes_stay_under_32_mib) {
        return;
    }
    through(Durability::PageCache, Acks::Leader, 10 * GB);
    through(Durability::Disk, Acks::All, 10 * GB);
}

/// Calls `work` while the data of the process can grow by at most `bytes`.
fn within<T>(bytes: u64, work: impl FnOnce() -> T) -> T {
    let unlimited = getrlimit(Resource::Data);
    setrlimit(Resource::Data, Rlimit { current: Some(status_bytes("VmData:") + bytes), ..unlimited })
        .unwrap();
    let result = work();
    setrlimit(Resource::Data, unlimited).unwrap();
    result
}

#[test]
fn a_damaged_length_is_reported_and_not_allocated() {
    const LIMIT: u64 = 48 << 20;
    const RECORDS: usize = 70;
    if ran_alone(a_damaged_length_is_reported_and_not_allocated) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("store");
    let options = || Store::options().maintenance(Maintenance::Manual);
    let store = options().open(&root).unwrap();
    let config = TopicConfig::keep_all().segment_bytes(1 << 30);
    let topic = store.create_topic("t", config.max_message_bytes(8 << 20)).unwrap();
    // The first batch gets the damage. The second one is intact, and large enough to be checked in pieces too.
    let value = vec![7; 5 << 20];
    for bytes in [1, value.len()].into_iter().chain(std::iter::repeat_n(1 << 20, RECORDS - 2)) {
        let record = Record::to("t").key("k").value(&value[..bytes]);
        topic.partition(0).unwrap().append([record], None, Acks::Leader).unwrap();
    }
    store.close().unwrap();
    let segment = root.join("t-0/00000000000000000000.log");
    let file = std::fs::File::options().write(true).open(&segment).unwrap();
    assert!(file.metadata().unwrap().len() > 65 << 20);
    // The highest byte of the length. The batch now claims 64 MiB more.
    file.write_all_at(&[4], 8).unwrap();

    let read_all = |store: &Store| {
        let mut scan = store.topic("t").unwrap().partition(0).unwrap().scan(0);
        assert_eq!(scan.next().unwrap().unwrap_err().resume_at().unwrap().1, 1);
        assert_eq!(scan.map(|records| records.unwrap().len()).sum::<usize>(), RECORDS - 1);
    };
    within(LIMIT, || assert!(!Store::verify(&root).unwrap().is_sound()));
    within(LIMIT, || read_all(&Store::open_read_only(&root).unwrap()));
    // Without its index, the segment is scanned when it is opened.
    std::fs::remove_file(segment.with_extension("index")).unwrap();
    let store = within(LIMIT, || options().open(&root).unwrap());
    within(LIMIT, || read_all(&store));
    let names_checksum =
        |error: logstead::Error| assert!(error.to_string().contains("the checksum is"), "{error}");
    within(LIMIT, || names_checksum(store.checkpoint(dir.path().join("copy")).unwrap_err()));
    within(LIMIT, || {
        let archiver = store.archive_to(Directory::new(dir.path().join("archive")), ArchiveConfig::default());
        names_checksum(archiver.unwrap().stop().unwrap_err());
    });
    // A compaction copies a segment that is not in the page cache.
    store.close().unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let store = options().open(&root).unwrap();
    store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    within(LIMIT, || assert!(store.compact_now("t").unwrap_err().is_corrupt()));
    store.close().unwrap();
    let other = options().open(dir.path().join("other")).unwrap();
    within(LIMIT, || {
        names_checksum(other.take_from_broker(&root, "t", TopicConfig::keep_all()).unwrap_err())
    });
}

#[test]
fn a_close_saves_one_index_by_key_at_a_time() {
    if ran_alone(a_close_saves_one_index_by_key_at_a_time) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let producer = store.producer().unwrap();
    for number in 0..24 {
        let config = TopicConfig::default().index_keys(true);
        let topic = store.create_topic(&format!("carts-{number}"), config).unwrap();
        producer.send(Record::to(&topic).key("cart").value("")).unwrap().wait().unwrap();
        // This loads the index.
        topic.last_of("cart").unwrap();
        for key in 0..30_000_u32 {
            producer.send(Record::to(&topic).key(&key.to_be_bytes()).value("")).unwrap();
        }
        producer.flush().unwrap();
    }
    let before = status_bytes("VmHWM:");
    store.close().unwrap();
    let growth = status_bytes("VmHWM:") - before;
    assert!(growth < 8 << 20, "{growth} bytes");
}
