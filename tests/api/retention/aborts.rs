//! Each way to rewrite a segment keeps its aborted records aborted, wherever the log starts and whatever holds the
//! segment back.

use std::path::PathBuf;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, IsolationLevel, Record, Result, Store, StoreOptions, TopicConfig};

use crate::common::manual;

const DIR: &str = "/s";
const HOUR: Duration = Duration::from_secs(3_600);

fn row<'r>(key: &'r str, value: &'r str) -> Record<'r> {
    Record::to("t").key(key).value(value)
}

fn table() -> TopicConfig {
    TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT_DELETE).segment_duration(HOUR)
}

fn committed_values(store: &Store, key: &str) -> Result<Vec<String>> {
    let records = store.topic("t")?.partition(0)?.isolation_level(IsolationLevel::ReadCommitted).last(100)?;
    let of_key = records.iter().filter(|record| record.key() == Some(key.as_bytes()));
    Ok(of_key.filter_map(|record| Some(String::from_utf8_lossy(record.value()?).into_owned())).collect())
}

fn assert_sound(options: StoreOptions) -> Result<()> {
    let report = options.verify(DIR)?;
    assert!(report.is_sound(), "{report}");
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeldBy {
    Lag,
    OpenTransaction,
}

/// An expired tombstone starts a pass although nothing new can be compacted.
#[test]
fn a_segment_that_is_held_back_keeps_its_aborts_if_the_log_starts_inside_it() -> Result<()> {
    for held_by in [HeldBy::Lag, HeldBy::OpenTransaction] {
        for has_expired_tombstone in [false, true] {
            let case = format!("{held_by:?}, expired tombstone: {has_expired_tombstone}");
            let clock = ManualClock::new(1_800_000_000_000);
            let options = manual(&clock).disk(&SimDisk::new(1));
            let store = options.clone().open(DIR)?;
            store.create_topic("t", table().delete_retention(HOUR))?;
            let producer = store.producer()?;
            if has_expired_tombstone {
                producer.send_all([Record::to("t").key("gone")])?;
                store.compact_now("t")?;
                clock.advance(2 * HOUR);
            }
            if held_by == HeldBy::Lag {
                store.update_topic("t", TopicConfig::default().min_compaction_lag(10 * HOUR))?;
            }

            let deleted = producer.send(row("bob", "deleted"))?.wait()?;
            producer.send_all([row("ada", "committed")])?;
            let aborted = producer.begin()?;
            aborted.send(row("ada", "aborted"))?.wait()?;
            aborted.abort()?;
            let open = producer.begin()?;
            if held_by == HeldBy::OpenTransaction {
                open.send(row("eve", "open"))?.wait()?;
            }
            store.delete_records("t", 0, deleted.offset + 1)?;
            clock.advance(2 * HOUR);
            producer.send_all([row("zed", "in the next segment")])?;

            store.compact_now("t")?;
            assert_eq!(committed_values(&store, "ada")?, ["committed"], "{case}");
            open.commit()?;
            clock.advance(20 * HOUR);
            store.compact_now("t")?;
            assert_eq!(committed_values(&store, "ada")?, ["committed"], "{case}");
            store.close()?;
            assert_sound(options)?;
        }
    }
    Ok(())
}

/// Otherwise its records would stay without their marker, and join the next transaction of their producer.
#[test]
fn a_compaction_removes_an_aborted_transaction_below_the_log_start_with_its_marker() -> Result<()> {
    let clock = ManualClock::new(1_800_000_000_000);
    let options = manual(&clock).disk(&SimDisk::new(1));
    let store = options.clone().open(DIR)?;
    store.create_topic("t", table())?;
    let producer = store.producer()?;
    let aborted = producer.begin()?;
    aborted.send(row("ada", "aborted"))?.wait()?;
    aborted.abort()?;
    let committed = producer.begin()?;
    let first = committed.send(row("bob", "committed"))?.wait()?;
    committed.commit()?;
    store.delete_records("t", 0, first.offset)?;

    let reports = store.compact_now("t")?;
    // The committed record stays, and so do both markers until their horizon.
    assert_eq!((reports[0].records_before, reports[0].records_after), (4, 3));
    store.close()?;
    assert_sound(options)
}

/// A broker searches the index by the offsets of the markers, and does not check it.
#[test]
fn a_new_encryption_lists_overlapping_aborts_in_the_order_of_their_markers() -> Result<()> {
    use logstead::encryption::Key;

    let disk = SimDisk::new(1);
    let options = manual(&ManualClock::new(1_800_000_000_000)).disk(&disk);
    let old_key = || Key::from_bytes([1; 32]);
    let store = options.clone().keyring(old_key()).open(DIR)?;
    store.create_topic("t", TopicConfig::keep_all().encrypted())?;
    let producer = store.producer()?;
    let outer = producer.begin()?;
    outer.send(row("ada", "aborted"))?.wait()?;
    let inner = producer.begin()?;
    inner.send(row("bob", "aborted"))?.wait()?;
    inner.abort()?;
    outer.abort()?;
    store.close()?;
    let index = || disk.read_file("/s/t-0/00000000000000000000.txnindex").unwrap();
    let before = index();

    let store = options.keyring(vec![Key::from_bytes([2; 32]), old_key()]).open(DIR)?;
    store.reencrypt("t")?;
    assert_eq!(index(), before);
    Ok(())
}

/// Aborts a transaction that is open in the first snapshot, and replaces its record. Returns that snapshot.
fn abort_after_snapshot(store: &Store, disk: &SimDisk) -> Result<(PathBuf, Vec<u8>)> {
    store.create_topic("t", table().delete_retention(HOUR).segment_bytes(1_000))?;
    let producer = store.producer()?;
    // Two segments with such a value are not merged, so the snapshot between them stays in use.
    let large = "x".repeat(600);
    producer.send_all([row("first", &large)])?;
    let aborted = producer.begin()?;
    aborted.send(row("ada", "aborted"))?.wait()?;
    store.compact_now("t")?;
    let with_open_transaction = snapshots(disk).remove(0);
    let content = disk.read_file(&with_open_transaction)?;
    aborted.abort()?;
    producer.send_all([row("ada", "committed"), row("second", &large)])?;
    Ok((with_open_transaction, content))
}

fn snapshots(disk: &SimDisk) -> Vec<PathBuf> {
    let is_snapshot = |file: &PathBuf| file.extension().is_some_and(|end| end == "snapshot");
    disk.files().into_iter().filter(|file| file.starts_with("/s/t-0") && is_snapshot(file)).collect()
}

/// A power cut can take the snapshots that were written after the transaction had ended.
fn keep_only_snapshot(disk: &SimDisk, (path, content): (PathBuf, Vec<u8>)) -> Result<()> {
    for file in snapshots(disk) {
        disk.delete_file(file)?;
    }
    disk.write_file(path, content)
}

fn assert_that_a_reader_passes_the_transaction(options: StoreOptions) -> Result<()> {
    let reader = options.open_read_only(DIR)?;
    let partition = reader.topic("t")?.partition(0)?;
    assert_eq!(partition.last_stable_offset()?, partition.try_high_watermark()?);
    assert_eq!(committed_values(&reader, "ada")?, ["committed"]);
    Ok(())
}

#[test]
fn a_transaction_that_is_open_in_a_snapshot_ends_at_the_marker_that_a_compaction_has_emptied() -> Result<()> {
    let clock = ManualClock::new(1_800_000_000_000);
    let disk = SimDisk::new(1);
    let store = manual(&clock).disk(&disk).open(DIR)?;
    let snapshot = abort_after_snapshot(&store, &disk)?;
    for _ in 0..3 {
        store.producer()?.send_all([row("bob", "starts a pass")])?;
        store.compact_now("t")?;
        clock.advance(2 * HOUR);
    }

    keep_only_snapshot(&disk, snapshot)?;
    assert_that_a_reader_passes_the_transaction(manual(&clock).disk(&disk))
}

#[test]
fn a_compaction_keeps_the_header_of_a_marker_while_the_newest_snapshot_is_lost() -> Result<()> {
    let clock = ManualClock::new(1_800_000_000_000);
    let disk = SimDisk::new(1);
    let store = manual(&clock).disk(&disk).open(DIR)?;
    let snapshot = abort_after_snapshot(&store, &disk)?;
    // These passes remove the aborted record, give its marker a delete horizon, and empty the marker.
    for _ in 0..3 {
        clock.advance(2 * HOUR);
        store.producer()?.send_all([Record::to("t").key("bob")])?;
        store.compact_now("t")?;
    }
    let disk = disk.kill();
    keep_only_snapshot(&disk, snapshot)?;

    let store = manual(&clock).disk(&disk).open(DIR)?;
    clock.advance(2 * HOUR);
    // The expired tombstone starts this pass, so no segment is rolled.
    assert_eq!(store.compact_now("t")?.len(), 1);
    assert_that_a_reader_passes_the_transaction(manual(&clock).disk(&disk))
}

#[test]
fn a_deleted_transaction_in_doubt_does_not_keep_the_old_value_of_a_moved_key_in_a_later_segment() -> Result<()>
{
    const FIRST_SEGMENT: &str = "/s/t-0/00000000000000000000.log";
    const IN_MARKER: u64 = 146;
    let disk = SimDisk::new(1);
    let options = manual(&ManualClock::new(1_800_000_000_000)).disk(&disk);
    let store = options.clone().open(DIR)?;
    let partition = store.create_topic("t", table().segment_bytes(40_000))?.partition(0)?;
    let transaction = store.producer()?.begin()?;
    transaction.send(row("a", "tx"))?;
    transaction.commit()?;
    let keys = Vec::from_iter((0..30).map(|number| format!("k{number}")));
    for key in &keys {
        partition.append([row(key, &"v".repeat(5_000))], None, logstead::Acks::All)?;
    }
    store.update_topic("t", TopicConfig::default().partitions(2))?;
    store.close()?;
    disk.rot(FIRST_SEGMENT, IN_MARKER, 0xff)?;

    let store = options.open(DIR)?;
    store.delete_records("t", 0, 2)?;
    let topic = store.topic("t")?;
    let moved = keys.iter().rfind(|key| topic.partition_for_key(key) == 1).unwrap();
    store.producer()?.send_all([Record::to("t").key(moved)])?;
    assert!(store.compact_now("t").is_err(), "the corrupt segment is still reported");
    store.delete_records("t", 1, 1)?;
    for record in topic.partition(0)?.range(..)? {
        assert_ne!(record?.key(), Some(moved.as_bytes()));
    }
    Ok(())
}
