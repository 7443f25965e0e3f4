//! The indexes of a segment lose no entry, because retention and searches take the times of its records from them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultOp, SimDisk};
use logstead::{Acks, Offset, Partition, Record, Result, Store, StoreOptions, TopicConfig};

use crate::common::manual;

const DIR: &str = "/s";
const NOW_MS: i64 = 1_800_000_000_000;
const DAY_MS: i64 = 86_400_000;

fn on(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(NOW_MS as u64)).disk(disk)
}

/// Appends a batch that is large enough to get its own index entry. Five such batches fill a segment.
fn append(partition: &Partition, timestamp_ms: i64, acks: Acks) -> Result<()> {
    let record = Record::without_topic().key("k").value(&[7; 5_000]).timestamp_ms(timestamp_ms);
    partition.append([record], None, acks).map(drop)
}

fn create(store: &Store) -> Result<Partition> {
    store.create_topic("t", TopicConfig::keep_all().segment_bytes(28_000).index_keys(true))?.partition(0)
}

fn first_since(partition: &Partition, timestamp_ms: i64) -> Result<Option<Offset>> {
    Ok(partition.offset_for_time(timestamp_ms)?.map(|(offset, _)| offset))
}

/// Commits a record of yesterday, and closes segments with `count` of today's records without a sync.
fn roll_unsynced(store: &Store, count: usize) -> Result<Partition> {
    let partition = create(store)?;
    append(&partition, NOW_MS - DAY_MS, Acks::All)?;
    store.group("g").commit_offsets([("t", 0, 1)])?;
    (0..count).try_for_each(|_| append(&partition, NOW_MS, Acks::Leader))?;
    assert_eq!(partition.try_high_watermark()?, 1);
    Ok(partition)
}

fn assert_times_are_known(store: Store, disk: &SimDisk) -> Result<()> {
    let partition = store.topic("t")?.partition(0)?;
    assert_eq!(first_since(&partition, NOW_MS)?, Some(1));
    store.update_topic("t", TopicConfig::default().retention(Duration::from_secs(3_600)))?;
    store.run_retention_now()?;
    assert!(partition.try_log_start_offset()? <= 1);
    store.close()?;
    let report = on(disk).verify(DIR)?;
    assert!(report.is_sound(), "{report}");
    Ok(())
}

#[test]
fn a_segment_that_is_searched_between_its_roll_and_its_sync_keeps_its_index() -> Result<()> {
    let searches: [fn(&Store, &Partition) -> Result<()>; 2] = [
        |store, _| store.group("g").unread_bytes("t").map(drop),
        |_, partition| first_since(partition, NOW_MS).map(drop),
    ];
    for search in searches {
        let disk = SimDisk::new(1);
        let store = on(&disk).open(DIR)?;
        let partition = roll_unsynced(&store, 6)?;
        search(&store, &partition)?;
        store.sync()?;
        assert_times_are_known(store, &disk)?;
    }
    Ok(())
}

/// The sync writes the index files and drops the index from memory before it commits the records.
#[test]
fn a_segment_that_is_read_during_its_sync_keeps_its_index() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = on(&disk).open(DIR)?;
    let partition = roll_unsynced(&store, 11)?;
    let has_read = Arc::new(AtomicBool::new(false));
    let noted = Arc::clone(&has_read);
    disk.observe(move |op| {
        if op == FaultOp::Write {
            let read = || assert!(partition.get(0).unwrap().is_some());
            std::thread::scope(|scope| scope.spawn(read).join().unwrap());
            noted.store(true, SeqCst);
        }
    });
    store.topic("t")?.partition(0)?.wait_committed(12, None)?;
    disk.observe(|_| ());
    assert!(has_read.load(SeqCst));
    assert_times_are_known(store, &disk)
}

#[test]
fn a_flipped_bit_in_the_last_time_index_hides_no_record() -> Result<()> {
    const FILE: &str = "/s/t-0/00000000000000000000.timeindex";
    let closed = SimDisk::new(1);
    let store = on(&closed).open(DIR)?;
    let partition = create(&store)?;
    // The newest record is not the last one.
    for age_ms in [DAY_MS, DAY_MS - 1, DAY_MS - 2, 0, DAY_MS] {
        append(&partition, NOW_MS - age_ms, Acks::All)?;
    }
    store.close()?;
    for position in 0..closed.read_file(FILE)?.len() as u64 {
        for mask in [0x02, 0x80] {
            let disk = closed.kill();
            disk.rot(FILE, position, mask)?;
            let unclean = disk.kill();
            unclean.delete_file("/s/.kafka_cleanshutdown")?;
            for store in
                [on(&disk).open_read_only(DIR)?, on(&disk.kill()).open(DIR)?, on(&unclean).open(DIR)?]
            {
                let found = first_since(&store.topic("t")?.partition(0)?, NOW_MS)?;
                assert_eq!(found, Some(3), "byte {position}, mask {mask}");
            }
        }
    }
    Ok(())
}
