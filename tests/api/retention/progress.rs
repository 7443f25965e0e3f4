//! Compactions get done beside busier partitions, beside a writer that never pauses, and in short runs.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Durability, Partition, Record, Store, TopicConfig};

use crate::common::manual;

fn table() -> TopicConfig {
    TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).durability(Durability::PageCache)
}

fn put(partition: &Partition, key: u64, value: Option<&[u8]>) {
    let key = key.to_string();
    partition.append([Record::without_topic().key(&key).optional_value(value)], None, Acks::Leader).unwrap();
}

#[test]
fn an_overdue_compaction_is_not_overtaken_by_busier_partitions_for_ever() {
    const BUSY: i32 = 3;
    let clock = ManualClock::new(1_800_000_000_000);
    let store = manual(&clock).disk(&SimDisk::in_memory()).open("/s").unwrap();
    let config = table().partitions(BUSY as u32 + 1).max_compaction_lag(Duration::from_secs(1));
    let topic = store.create_topic("t", config).unwrap();
    let quiet = topic.partition(BUSY).unwrap();
    for key in 0..20 {
        put(&quiet, key, Some(&[7; 1_000]));
    }
    store.compact_now("t").unwrap();
    put(&quiet, 0, None);

    // Each call of `maintain` compacts one partition.
    for _ in 0..3 * BUSY {
        for busy in 0..BUSY {
            for _ in 0..5 {
                put(&topic.partition(busy).unwrap(), 0, Some(&[7; 1_000]));
            }
        }
        clock.advance(Duration::from_secs(2));
        store.maintain().unwrap();
    }
    assert!(quiet.get(0).unwrap().is_none());
}

/// Appends rows with new keys each time that the store reads it, so the writer is always ahead of a compaction.
#[derive(Clone, Debug)]
struct WritingClock(Arc<WritingClockState>);

#[derive(Debug)]
struct WritingClockState {
    time: ManualClock,
    partition: OnceLock<Partition>,
    is_writing: AtomicBool,
    rows: AtomicU64,
}

const ROWS_MAX: u64 = 20_000;

impl Clock for WritingClock {
    fn now_ms(&self) -> i64 {
        let state = &self.0;
        if let Some(partition) = state.partition.get()
            && state.rows.load(Ordering::Relaxed) < ROWS_MAX
            && !state.is_writing.swap(true, Ordering::Relaxed)
        {
            let first = state.rows.fetch_add(100, Ordering::Relaxed);
            for key in first..first + 100 {
                put(partition, key, Some(b"v"));
            }
            state.is_writing.store(false, Ordering::Relaxed);
        }
        state.time.now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.0.time.monotonic()
    }
}

#[test]
fn compact_now_does_not_chase_a_writer_whose_keys_never_fit_into_its_map() {
    let clock = WritingClock(Arc::new(WritingClockState {
        time: ManualClock::new(1_800_000_000_000),
        partition: OnceLock::new(),
        is_writing: AtomicBool::new(false),
        rows: AtomicU64::new(0),
    }));
    let options = Store::options().maintenance(Maintenance::Manual).clock(clock.clone());
    let store = options.cleaner_dedupe_buffer_bytes(2_400).disk(&SimDisk::in_memory()).open("/s").unwrap();
    let partition = store.create_topic("t", table().segment_bytes(8_000)).unwrap().partition(0).unwrap();
    for key in ROWS_MAX..ROWS_MAX + 500 {
        put(&partition, key, Some(b"v"));
    }
    clock.0.partition.set(partition).unwrap();

    let reports = store.compact_now("t").unwrap();
    assert!(reports[0].map_was_full, "{reports:?}");
    assert!(clock.0.rows.swap(ROWS_MAX, Ordering::Relaxed) < ROWS_MAX, "{} passes", reports.len());
    store.close().unwrap();
}

#[test]
fn a_throttled_compaction_that_no_run_can_finish_makes_progress() {
    const RUNS_MAX: usize = 40;
    let disk = SimDisk::in_memory();
    let store = Store::options().disk(&disk).maintenance(Maintenance::Manual).open("/s").unwrap();
    let partition = store.create_topic("t", table().segment_bytes(50_000)).unwrap().partition(0).unwrap();
    for number in 0..1_000 {
        put(&partition, number % 10, Some(&[7; 1_000]));
    }
    let first_bytes = partition.try_size_bytes().unwrap();
    store.close().unwrap();

    // A close lets a compaction go on for a second, in which it cannot even read the keys.
    let has_shrunk = (0..RUNS_MAX).any(|_| {
        let store = Store::options().disk(&disk).cleaner_bytes_per_second(400_000).open("/s").unwrap();
        let bytes = store.topic("t").unwrap().partition(0).unwrap().try_size_bytes().unwrap();
        store.close().unwrap();
        bytes < first_bytes
    });
    assert!(has_shrunk);
}
