//! Figures that do not depend on the clock: allocations per record when sending and reading, and the number
//! of disk calls for a million records. `peaks` and `churn` check how much memory is in use.
//!
//! Allocations per batch and per poll are allowed, but none per record. The allocator also sees whether secrets are
//! overwritten before their memory is freed.
#![allow(unsafe_code, reason = "a counting allocator")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[path = "allocations/churn.rs"]
mod churn;
#[path = "allocations/kept.rs"]
mod kept;
#[path = "allocations/peaks.rs"]
mod peaks;
#[path = "allocations/steps.rs"]
mod steps;
#[path = "allocations/views.rs"]
mod views;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use logstead::{Acks, Compression, Durability, ProducerConfig, Record, Store, TopicConfig};

struct Counting;

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static ALLOCATED_BYTES: AtomicU64 = AtomicU64::new(0);
static LARGEST_BYTES: AtomicU64 = AtomicU64::new(0);
static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

fn count(bytes: usize) {
    PEAK_BYTES.fetch_max(LIVE_BYTES.fetch_add(bytes, Ordering::Relaxed) + bytes, Ordering::Relaxed);
    LARGEST_BYTES.fetch_max(bytes as u64, Ordering::Relaxed);
    ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
    ALLOCATED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
}

/// A size that no other allocation of these tests has.
const ARGON2_KIB: usize = 1_744;

/// How many blocks of that size were freed with content, and how many with zeros.
static ARGON2_FREED: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

// SAFETY: every call is forwarded to the system allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller fulfils the requirements of `GlobalAlloc::alloc`, which are the same for
        // `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: as in `alloc`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        count(bytes);
        // SAFETY: as in `alloc`.
        unsafe { System.realloc(at, layout, bytes) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Ordering::Relaxed);
        if layout.size() == ARGON2_KIB * 1024 {
            // SAFETY: the block is still allocated, and Argon2 has written all of it.
            let bytes = unsafe { std::slice::from_raw_parts(at, layout.size()) };
            ARGON2_FREED[usize::from(bytes.iter().all(|byte| *byte == 0))].fetch_add(1, Ordering::Relaxed);
        }
        // SAFETY: as in `alloc`.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The counters cover the whole process, so only one test may run at a time.
static ALONE: Mutex<()> = Mutex::new(());

const VALUE: [u8; 100] = [42; 100];

/// With this `linger.ms` only full batches are written, so their number does not depend on the speed of the machine.
const LONG_LINGER_MS: u64 = 100_000;

fn allocations_of(work: impl FnOnce()) -> u64 {
    let before = ALLOCATIONS.load(Ordering::Relaxed);
    work();
    ALLOCATIONS.load(Ordering::Relaxed) - before
}

/// Returns the size of the largest allocation during `work`. glibc can keep a large block after it is freed, which
/// makes the process grow.
fn largest_allocation_of(work: impl FnOnce()) -> u64 {
    LARGEST_BYTES.store(0, Ordering::Relaxed);
    work();
    LARGEST_BYTES.load(Ordering::Relaxed)
}

fn live_bytes() -> usize {
    LIVE_BYTES.load(Ordering::Relaxed)
}

/// Returns by how much the allocated memory has grown at most during `work`.
fn peak_of(work: impl FnOnce()) -> usize {
    let before = live_bytes();
    PEAK_BYTES.store(before, Ordering::Relaxed);
    work();
    PEAK_BYTES.load(Ordering::Relaxed).saturating_sub(before)
}

/// Sends `count` records, then reads them all. Returns the allocations per sent record and per read record.
fn per_record(durability: Durability, acks: Acks, count: u64) -> (f64, f64) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join("store")).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().durability(durability)).unwrap();
    let config = ProducerConfig::default()
        .acks(acks)
        .compression(Compression::None)
        .linger(Duration::from_millis(LONG_LINGER_MS));
    let producer = store.producer_with(config).unwrap();
    let send = |count| {
        for i in 0..count {
            let delivery =
                producer.send(Record::to(&topic).key("key").value(&VALUE).timestamp_ms(i)).unwrap();
            // The receipt is read so that the allocations of the delivery are counted too.
            assert!(delivery.try_receipt().is_none_or(|receipt| receipt.is_ok()));
        }
        producer.flush().unwrap();
    };
    send(1_000);
    let sending = allocations_of(|| send(count as i64));

    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let mut found = 0;
    let reading = allocations_of(|| {
        loop {
            let records = consumer.poll(Duration::ZERO).unwrap();
            if records.is_empty() {
                break;
            }
            found += records.iter().filter(|record| record.value() == Some(&VALUE)).count() as u64;
        }
    });
    assert_eq!(found, count + 1_000);
    (sending as f64 / count as f64, reading as f64 / found as f64)
}

/// Lets a store with a keyring accept settings that may or may not ask for encryption.
fn plain_by_default(config: logstead::TopicConfig) -> logstead::TopicConfig {
    if config.get_encrypted() { config } else { config.plain() }
}

#[test]
fn no_allocation_per_record() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    for (durability, acks) in [(Durability::PageCache, Acks::Leader), (Durability::Disk, Acks::All)] {
        let (sending, reading) = per_record(durability, acks, 200_000);
        println!(
            "{durability:?}, {acks:?}: {sending:.4} allocations per record sent, {reading:.4} per record read"
        );
        // A batch holds 133 of these records, so even 5 allocations per batch stay below this limit.
        assert!(sending < 0.05, "{sending} allocations per record sent ({durability:?}, {acks:?})");
        assert!(reading < 0.05, "{reading} allocations per record read ({durability:?}, {acks:?})");
    }
}

#[test]
fn a_small_batch_gets_a_small_buffer() {
    const PARTITIONS: i32 = 64;
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(logstead::admin::Maintenance::Manual).open(dir.path()).unwrap();
    let config = TopicConfig::keep_all().partitions(PARTITIONS as u32).durability(Durability::PageCache);
    let (topic, producer) = (store.create_topic("t", config).unwrap(), store.producer().unwrap());
    let flush = || {
        for partition in 0..PARTITIONS {
            producer.send(Record::to(&topic).partition(partition).value(&VALUE)).unwrap();
        }
        producer.flush().unwrap();
    };
    flush();
    let before = ALLOCATED_BYTES.load(Ordering::Relaxed);
    let allocations = allocations_of(flush);
    let bytes = (ALLOCATED_BYTES.load(Ordering::Relaxed) - before) / PARTITIONS as u64;
    println!("{allocations} allocations for {PARTITIONS} batches, and {bytes} bytes for each");
    assert!(bytes < 4_096, "{bytes} bytes for each batch");
}

#[test]
fn an_index_by_key_takes_no_large_block_from_the_allocator() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(logstead::admin::Maintenance::Manual).open(dir.path()).unwrap();
    let config = TopicConfig::keep_all().index_keys(true).durability(Durability::PageCache);
    let (topic, producer) = (store.create_topic("t", config).unwrap(), store.producer().unwrap());
    // The first 65,536 entries are written to a file.
    for round in 0..70 {
        let keys = Vec::from_iter((0..1_000).map(|number| format!("{round}-{number}")));
        producer.send_all(keys.iter().map(|key| Record::to(&topic).key(key).value("v"))).unwrap();
        let largest = largest_allocation_of(|| assert!(topic.last_of(&keys[0]).unwrap().is_some()));
        assert!(largest < 128 << 10, "{largest} bytes in round {round}");
    }
}

#[test]
#[cfg_attr(windows, ignore = "the active segment is not mapped there")]
fn indexing_many_markers_without_records_takes_no_large_block_from_the_allocator() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(logstead::admin::Maintenance::Manual).open(dir.path()).unwrap();
    let config = TopicConfig::default().cleanup_policy(logstead::CleanupPolicy::COMPACT).index_keys(true);
    let (topic, producer) = (store.create_topic("t", config).unwrap(), store.producer().unwrap());
    for _ in 0..1_200 {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").key("k").value("v")).unwrap();
        txn.commit().unwrap();
    }
    store.compact_now("t").unwrap();
    let largest = largest_allocation_of(|| assert!(topic.last_of("k").unwrap().is_some()));
    assert!(largest < 128 << 10, "{largest} bytes");
}

#[test]
#[cfg_attr(windows, ignore = "the active segment is not mapped there")]
fn reading_many_commits_of_offsets_takes_no_large_block_from_the_allocator() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let open =
        || Store::options().maintenance(logstead::admin::Maintenance::Manual).open(dir.path()).unwrap();
    let store = open();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    store.producer().unwrap().send_all((0..2_500).map(|_| Record::to("t").value("v"))).unwrap();
    let config = logstead::ConsumerConfig::default().max_poll_records(1);
    let mut consumer = store.group("g").from_beginning().consumer_with(config).unwrap();
    consumer.subscribe(["t"]).unwrap();
    while !consumer.is_caught_up().unwrap() {
        assert!(consumer.poll(Duration::ZERO).unwrap().len() <= 1);
        consumer.commit().unwrap();
    }
    consumer.close().unwrap();
    store.close().unwrap();
    let largest = largest_allocation_of(|| {
        let store = open();
        assert_eq!(store.group("g").committed().unwrap()[0].1.offset, 2_500);
    });
    println!("the largest block has {largest} bytes");
    assert!(largest < 128 << 10);
}

#[cfg(target_os = "linux")]
#[test]
#[allow(clippy::disallowed_types, reason = "the test opens a segment from outside the store")]
fn compacting_a_segment_that_is_not_cached_takes_no_large_block_from_the_allocator() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(logstead::admin::Maintenance::Manual).open(dir.path()).unwrap();
    let config = TopicConfig::default().cleanup_policy(logstead::CleanupPolicy::COMPACT);
    let topic = store.create_topic("t", config.segment_bytes(8 << 20)).unwrap();
    let records = (0..300).map(|_| Record::to("t").key("k").value(&[7; 10_000][..]));
    store.producer().unwrap().send_all(records).unwrap();
    let log = std::fs::File::open(dir.path().join("t-0/00000000000000000000.log")).unwrap();
    rustix::fs::fadvise(&log, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let largest = largest_allocation_of(|| _ = store.compact_now("t").unwrap());
    assert!(largest < 256 << 10, "{largest} bytes");
    assert_eq!(topic.partition(0).unwrap().scan(0).map(|records| records.unwrap().len()).sum::<usize>(), 1);
}

#[test]
fn calls_to_the_disk_are_per_batch() {
    use logstead::testing::SimDisk;

    const RECORDS: u64 = 200_000;
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    for (durability, acks) in [(Durability::PageCache, Acks::Leader), (Durability::Disk, Acks::All)] {
        let disk = SimDisk::in_memory();
        let options = Store::options().disk(&disk).maintenance(logstead::admin::Maintenance::Manual);
        let store = options.open("/store").unwrap();
        let topic = store.create_topic("t", TopicConfig::default().durability(durability)).unwrap();
        let producer = store
            .producer_with(ProducerConfig::default().acks(acks).linger(Duration::from_millis(LONG_LINGER_MS)))
            .unwrap();
        let before = disk.counts();
        for _ in 0..RECORDS {
            producer.send(Record::to(&topic).value(&VALUE)).unwrap();
        }
        producer.flush().unwrap();
        let after = disk.counts();
        let batches = RECORDS * 108 / 16_384 + 1;
        let (writes, syncs) = (after.writes - before.writes, after.syncs - before.syncs);
        let million = |calls: u64| calls * 1_000_000 / RECORDS;
        // The final flush causes one sync, however many records there are, so it is not scaled up.
        let of_all = million(syncs.saturating_sub(1)) + syncs.min(1);
        println!("{durability:?}: {} writes, {of_all} syncs per million records", million(writes));
        // One write per batch, and a few for the files other than segments.
        assert!(writes <= batches + batches / 10 + 10, "{writes} writes for about {batches} batches");
        match durability {
            Durability::PageCache => assert_eq!(syncs, 0),
            // One sync per 8 MiB, and one for the flush.
            _ => assert!((1..=4).contains(&syncs), "{syncs} syncs"),
        }
        drop(producer);
        store.close().unwrap();
    }
}

#[test]
fn the_memory_of_argon2_is_overwritten_before_it_is_freed() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let key = logstead::encryption::PassphraseKey::new().cost(ARGON2_KIB as u32, 1);
    let store = Store::options()
        .keyring(key.clone())
        .disk(&logstead::testing::SimDisk::in_memory())
        .open("/data")
        .unwrap();
    key.unlock(&store, "correct horse").unwrap();
    let [with_content, with_zeros] = ARGON2_FREED.each_ref().map(|count| count.load(Ordering::Relaxed));
    assert!(with_content == 0 && with_zeros > 0, "{with_content} with content, {with_zeros} with zeros");
}

/// A listing allocates a name for each file.
#[cfg(all(target_os = "linux", not(logstead_portable)))]
#[test]
fn a_reader_lists_the_segments_of_a_partition_only_after_a_change() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    for segments in [100, 1_000] {
        // This file system is known to be local, also in a container.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let clock = logstead::clock::ManualClock::new(0);
        let options = Store::options().maintenance(logstead::admin::Maintenance::Manual).clock(clock.clone());
        let store = options.clone().open(dir.path()).unwrap();
        let topic = store.create_topic("t", TopicConfig::keep_all().segment_bytes(1_000)).unwrap();
        for _ in 0..segments {
            topic.partition(0).unwrap().append([Record::to("t").value(&[7; 700])], None, Acks::All).unwrap();
        }
        let followed = options.open_read_only(dir.path()).unwrap().topic("t").unwrap().partition(0).unwrap();
        let start_a_second_later = || {
            clock.advance(Duration::from_secs(1));
            followed.try_log_start_offset().unwrap()
        };
        for start in [0, 1] {
            // The time of the directory counts only when it is clearly in the past.
            let began = std::time::Instant::now();
            while allocations_of(|| assert_eq!(start_a_second_later(), start)) > 100 {
                assert!(
                    began.elapsed() < Duration::from_secs(60),
                    "{segments} segments are listed each time"
                );
            }
            store.delete_records("t", 0, start + 1).unwrap();
        }
    }
}

/// A visit of all groups begins with a list of them.
#[test]
fn maintenance_without_due_work_does_not_visit_the_groups() {
    let _alone = ALONE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let [few, many] = [30, 300].map(|groups| {
        let options = Store::options().maintenance(logstead::admin::Maintenance::Manual);
        let options = options
            .clock(logstead::clock::ManualClock::new(0))
            .disk(&logstead::testing::SimDisk::in_memory());
        let store = options.open("/s").unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let join = |number| {
            let mut consumer = store.group(&format!("g{number}")).consumer().unwrap();
            consumer.subscribe(["t"]).unwrap();
            consumer.poll(Duration::ZERO).unwrap();
            consumer
        };
        let mut members = Vec::from_iter((0..groups).map(join));
        store.maintain().unwrap();
        store.maintain().unwrap();
        members[0].poll(Duration::ZERO).unwrap();
        let before = ALLOCATED_BYTES.load(Ordering::Relaxed);
        store.maintain().unwrap();
        ALLOCATED_BYTES.load(Ordering::Relaxed) - before
    });
    assert!(many < few + 300, "{few} bytes, and {many} with ten times the groups");
}
