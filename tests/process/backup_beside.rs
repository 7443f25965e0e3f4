//! A read-only store copies the directory while another store writes to it, compacts it and deletes from it, and
//! after the process of that store was killed.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, Durability, ErrorKind, Partition, Record, Store, StoreOptions, TopicConfig,
};

use crate::common::{CHILD_BEGINS, Random, prove, run_and_kill, seed, soak, value};

const DATA: &str = "/s/data";
const COPY: &str = "/b/copy";

/// The number of different keys in the compacted topic. Each of as many consecutive records has another one.
const KEYS: i64 = 9;

const DIR: &str = "LOGSTEAD_BACKUP_DIR";
const SEED: &str = "LOGSTEAD_BACKUP_SEED";

fn config(durability: Durability) -> TopicConfig {
    TopicConfig::keep_all().durability(durability).segment_bytes(4_000).index_interval_bytes(300)
}

fn append(partition: &Partition, seed: u64) -> i64 {
    let seq = partition.try_log_end_offset().unwrap();
    let (key, value) = ((seq % KEYS).to_string(), value(seed, seq as u64, 150));
    let record = Record::to(partition.topic()).key(&key).value(&value);
    partition.append([record], None, Acks::All).unwrap().offsets.end
}

/// Checks that every record is the one that was sent for its offset, that the newest record of each key exists,
/// and that the partition ends at `least` or later. Returns the end.
fn check(partition: &Partition, seed: u64, least: i64) -> i64 {
    let (start, end) = (partition.try_log_start_offset().unwrap(), partition.try_high_watermark().unwrap());
    assert!(end >= least, "it ends at {end}, but {least} was committed before");
    let mut found = Vec::new();
    for records in partition.scan(start) {
        for record in &records.unwrap() {
            assert_eq!(prove(seed, record.value().unwrap()), record.offset() as u64);
            assert!(found.last().is_none_or(|last| *last < record.offset()));
            found.push(record.offset());
        }
    }
    let newest: Vec<i64> = ((end - KEYS).max(start)..end).collect();
    assert!(found.ends_with(&newest), "{newest:?} of {found:?}");
    end
}

/// Copies a store again and again while it is in use, and checks each copy.
fn copy_in_use(seed: u64, hard_links: bool, rounds: u64) {
    let disk = SimDisk::in_memory();
    disk.set_hard_links(hard_links);
    // Without this, threads that write all the time would hardly let others use the simulated disk.
    disk.set_sync_time(Duration::from_micros(100));
    let options = || StoreOptions::default().disk(&disk);
    let writer = options().open(DATA).unwrap();
    let names = ["keys", "keys-fast", "log"];
    for (name, durability) in names.iter().zip([Durability::Disk, Durability::PageCache, Durability::Disk]) {
        let config = config(durability);
        let config = if *name == "log" { config } else { config.cleanup_policy(CleanupPolicy::COMPACT) };
        writer.create_topic(name, config).unwrap();
    }
    let (stop, ends) = (AtomicBool::new(false), [const { AtomicI64::new(0) }; 3]);
    let is_stopped = || stop.load(Ordering::Relaxed);
    std::thread::scope(|scope| {
        for (name, end) in names.iter().zip(&ends) {
            let (writer, is_stopped) = (&writer, &is_stopped);
            scope.spawn(move || {
                let partition = writer.topic(name).unwrap().partition(0).unwrap();
                let mut random = Random(seed);
                while !is_stopped() {
                    (0..=random.below(30))
                        .for_each(|_| end.store(append(&partition, seed), Ordering::SeqCst));
                    if *name != "log" {
                        writer.compact_now(name).unwrap();
                        continue;
                    }
                    let before = (partition.try_high_watermark().unwrap() - 200).max(0);
                    writer.delete_records(name, 0, before).unwrap();
                    writer.create_topic("comes", config(Durability::Disk)).unwrap();
                    append(&writer.topic("comes").unwrap().partition(0).unwrap(), seed);
                    writer.delete_topic("comes").unwrap();
                }
            });
        }
        scope.spawn(|| {
            let mut consumer = writer.group("g").from_beginning().consumer().unwrap();
            consumer.subscribe(["keys"]).unwrap();
            while !is_stopped() {
                consumer.poll(Duration::from_millis(5)).unwrap();
                consumer.commit().unwrap();
            }
        });
        // Stops the other threads if a check fails, too.
        let stopping = Stop(&stop);
        let began = Instant::now();
        while ends.iter().any(|end| end.load(Ordering::SeqCst) == 0) {
            assert!(began.elapsed() < Duration::from_secs(60), "a writer has not begun");
            std::thread::yield_now();
        }
        let reader = options().open_read_only(DATA).unwrap();
        for _ in 0..rounds {
            let least: Vec<i64> = ends.iter().map(|end| end.load(Ordering::SeqCst)).collect();
            reader.checkpoint(COPY).unwrap();
            let report = options().verify(COPY).unwrap();
            assert!(report.is_sound(), "{report}");
            let copy = options().open_read_only(COPY).unwrap();
            assert!(copy.recovery_report().clean);
            for (name, least) in names.iter().zip(least) {
                let partition = copy.topic(name).unwrap().partition(0).unwrap();
                let end = check(&partition, seed, least);
                if *name == "keys" {
                    let committed = copy.group("g").committed().unwrap();
                    assert!(
                        committed.iter().all(|(_, committed)| committed.offset <= end),
                        "{committed:?}, {end}"
                    );
                }
            }
            if let Ok(partition) = copy.topic("comes").and_then(|topic| topic.partition(0)) {
                check(&partition, seed, 0);
            }
        }
        drop(stopping);
    });
    // The writer continues the copy that the reader has made, and the other way round.
    writer.checkpoint(COPY).unwrap();
    writer.close().unwrap();
    let reader = options().open_read_only(DATA).unwrap();
    reader.checkpoint(COPY).unwrap();
    // A copy can be copied, too.
    options().open_read_only(COPY).unwrap().checkpoint("/c/copy").unwrap();
    let report = options().verify("/c/copy").unwrap();
    assert!(report.is_sound() && report.records > 0, "{report}");
    let copy = options().open(COPY).unwrap();
    for (name, end) in names.iter().zip(&ends) {
        let end = end.load(Ordering::SeqCst);
        let partition = copy.topic(name).unwrap().partition(0).unwrap();
        assert_eq!(check(&partition, seed, end), end);
        assert_eq!(append(&partition, seed), end + 1);
    }
    let refused = reader.checkpoint(COPY).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::NotACheckpoint { .. }), "{refused}");
}

struct Stop<'s>(&'s AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_read_only_store_copies_a_store_that_is_written_and_compacted_all_the_time() {
    copy_in_use(seed(), true, if soak() { 500 } else { crate::common::fewer(10) });
}

#[test]
fn a_read_only_store_copies_a_store_in_use_without_hard_links() {
    copy_in_use(seed(), false, if soak() { 500 } else { crate::common::fewer(10) });
}

/// This is not a test. It is the writer process, which runs until it is killed.
#[test]
#[ignore = "the child process of the other tests"]
fn writer() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let seed = std::env::var(SEED).unwrap().parse().unwrap();
    let store = Store::open(&dir).unwrap();
    let topic = store.topic("keys").or_else(|_| {
        store.create_topic("keys", config(Durability::Disk).cleanup_policy(CleanupPolicy::COMPACT))
    });
    let partition = topic.unwrap().partition(0).unwrap();
    let compacted = store.clone();
    std::thread::spawn(move || {
        loop {
            compacted.compact_now("keys").unwrap();
        }
    });
    let mut out = std::io::stdout().lock();
    out.write_all(CHILD_BEGINS).unwrap();
    loop {
        out.write_all(&append(&partition, seed).to_be_bytes()).unwrap();
        out.flush().unwrap();
    }
}

fn copy_and_check(reader: &Store, copy: &Path, seed: u64, least: i64) {
    reader.checkpoint(copy).unwrap();
    let report = Store::verify(copy).unwrap();
    assert!(report.is_sound(), "{report}");
    let copy = Store::open_read_only(copy).unwrap();
    check(&copy.topic("keys").unwrap().partition(0).unwrap(), seed, least);
}

#[test]
fn a_second_process_copies_a_store_whose_writer_runs_or_was_killed() {
    let seed = seed();
    let home = tempfile::tempdir().unwrap();
    let (dir, copy) = (home.path().join("data"), home.path().join("copy"));
    let variables = [(DIR, dir.display().to_string()), (SEED, seed.to_string())];
    let mut random = Random(seed);
    let run = |records: u64, more| {
        let said = run_and_kill(writer, &variables, records as usize * 8, Duration::from_micros(more));
        assert!(!said.ended, "the writer goes on until it is killed");
        said.words.as_chunks::<8>().0.last().map_or(0, |end| i64::from_be_bytes(*end))
    };
    let mut end = run(1, 0);
    let reader = Store::open_read_only(&dir).unwrap();
    for _ in 0..if soak() { 100 } else { crate::common::fewer(3) } {
        let (records, more) = (100 + random.below(300), random.below(3_000));
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| run(records, more));
            while !writing.is_finished() {
                copy_and_check(&reader, &copy, seed, end);
            }
            end = writing.join().unwrap();
        });
        copy_and_check(&reader, &copy, seed, end);
    }
}

#[test]
fn a_copy_by_a_second_process_names_the_damaged_partition_and_has_all_others() {
    let home = tempfile::tempdir().unwrap();
    let (dir, backup) = (home.path().join("data"), home.path().join("copy"));
    let writer = Store::open(&dir).unwrap();
    let mut ends = BTreeMap::new();
    for name in ["a", "b", "c"] {
        let topic = writer.create_topic(name, config(Durability::Disk)).unwrap();
        let partition = topic.partition(0).unwrap();
        for _ in 0..20 {
            ends.insert(name, append(&partition, 7));
        }
    }
    let reader = Store::open_read_only(&dir).unwrap();
    reader.checkpoint(&backup).unwrap();
    std::fs::rename(dir.join("b-0"), home.path().join("away")).unwrap();
    append(&writer.topic("c").unwrap().partition(0).unwrap(), 7);
    let error = reader.checkpoint(&backup).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Damaged { topic, .. } if topic == "b"), "{error}");
    let copy = Store::open_read_only(&backup).unwrap();
    for (name, end) in ends {
        let end = end + i64::from(name == "c");
        assert_eq!(check(&copy.topic(name).unwrap().partition(0).unwrap(), 7, end), end);
    }
}
