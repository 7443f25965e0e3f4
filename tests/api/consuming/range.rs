//! `Partition::range`. The model in `tests/simulation/range_model.rs` compares it with a scan.

use std::ops::{Bound, RangeBounds};

use logstead::clock::ManualClock;
use logstead::encryption::Key;
use logstead::reading::SharedRecord;
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, Compression, ErrorKind, IsolationLevel, Partition, Record, Result, Store,
    TopicConfig,
};

use crate::common::manual;

fn filled(store: &Store, config: TopicConfig, batches: usize) -> Result<Partition> {
    let partition = store.open_topic("t", config)?.partition(0)?;
    for _ in 0..batches {
        partition.append([Record::to("t").key("k").value(&[7; 1_000]); 4], None, Acks::All)?;
    }
    Ok(partition)
}

fn offsets(records: impl Iterator<Item = Result<SharedRecord>>) -> Vec<i64> {
    records.map(|record| record.unwrap().offset()).collect()
}

fn is_out_of_range<T>(result: Result<T>) -> bool {
    result.is_err_and(|error| matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }))
}

#[test]
fn a_range_has_the_records_at_its_offsets_that_existed_at_the_call() -> Result<()> {
    let store = Store::in_memory()?;
    assert_eq!(filled(&store, TopicConfig::keep_all(), 0)?.range(..)?.count(), 0);
    let partition = filled(&store, TopicConfig::keep_all(), 2)?;
    assert_eq!(offsets(partition.range(..)?), [0, 1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(offsets(partition.range(2..6)?.rev()), [5, 4, 3, 2]);
    assert_eq!(offsets(partition.range(6..=i64::MAX)?), [6, 7]);
    assert_eq!(offsets(partition.range((Bound::Excluded(0), Bound::Included(2)))?), [1, 2]);
    assert_eq!(partition.range(..)?.last().unwrap()?.offset(), 7);
    for (start, end) in [(6, 2), (3, 3), (8, 20), (100, 200), (-5, i64::MIN)] {
        assert_eq!(partition.range(start..end)?.count() + partition.range(start..end)?.rev().count(), 0);
    }
    assert!(is_out_of_range(partition.range(-1..)));

    // The iterator borrows nothing, and can move to another thread.
    let earlier = store.topic("t")?.partition(0)?.range(6..)?;
    filled(&store, TopicConfig::keep_all(), 1)?;
    assert_eq!(std::thread::spawn(|| offsets(earlier.rev())).join().unwrap(), [7, 6]);
    Ok(())
}

#[test]
fn a_range_leaves_out_aborted_and_open_transactions_unless_its_handle_has_another_level() -> Result<()> {
    let store = Store::in_memory()?;
    let topic = store.create_topic("t", TopicConfig::keep_all())?;
    let producer = store.producer()?;
    let begin = || {
        let transaction = producer.begin()?;
        transaction.send(Record::to("t").value("v"))?.wait()?;
        Ok::<_, logstead::Error>(transaction)
    };
    begin()?.commit()?;
    begin()?.abort()?;
    let _open = begin()?;
    assert_eq!(offsets(topic.partition(0)?.range(..)?), [0]);
    let all = IsolationLevel::ReadUncommitted;
    assert_eq!(offsets(topic.partition(0)?.isolation_level(all).range(..)?), [0, 2, 4]);
    assert_eq!(offsets(topic.isolation_level(all).partition(0)?.range(..)?.rev()), [4, 2, 0]);
    Ok(())
}

#[test]
fn a_deletion_is_an_error_unless_the_start_is_open() -> Result<()> {
    let store = Store::in_memory()?;
    let partition = filled(&store, TopicConfig::keep_all(), 2)?;
    let not_begun = partition.range(..)?;
    let mut forwards = partition.range(..)?;
    let mut backwards = partition.range(..)?.rev();
    let mut backwards_to_zero = partition.range(0..)?.rev();
    assert_eq!(forwards.next().unwrap()?.offset(), 0);
    assert_eq!(backwards.next().unwrap()?.offset(), 7);
    store.delete_records("t", 0, 5)?;

    assert_eq!(offsets(not_begun), [5, 6, 7]);
    assert!(is_out_of_range(forwards.next().unwrap()) && forwards.next().is_none());
    assert_eq!(offsets(backwards), [6, 5]);
    assert_eq!(offsets(backwards_to_zero.by_ref().take(3)), [7, 6, 5]);
    assert!(is_out_of_range(backwards_to_zero.next().unwrap()) && backwards_to_zero.next().is_none());
    assert!(is_out_of_range(partition.range(0..)) && is_out_of_range(partition.range(2..6)));
    assert_eq!(offsets(partition.range(..6)?), [5]);
    Ok(())
}

#[test]
fn a_range_ends_with_an_error_when_its_topic_or_its_store_is_gone() -> Result<()> {
    let store = Store::in_memory()?;
    let mut range = filled(&store, TopicConfig::keep_all(), 1)?.range(..)?;
    range.next().unwrap()?;
    store.delete_topic("t")?;
    assert!(matches!(range.next().unwrap().unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    assert!(range.next().is_none());

    let partition = filled(&store, TopicConfig::keep_all(), 1)?;
    let mut range = partition.range(..)?;
    assert!(partition.try_size_bytes()? > 4_000);
    store.close()?;
    assert!(matches!(range.next_back().unwrap().unwrap_err().kind(), ErrorKind::Closed));
    assert!(matches!(partition.range(..).unwrap_err().kind(), ErrorKind::Closed));
    assert!(matches!(partition.try_size_bytes().unwrap_err().kind(), ErrorKind::Closed));
    Ok(())
}

#[test]
fn the_newest_records_are_returned_before_the_error_of_older_ones_whose_key_is_missing() -> Result<()> {
    let options = manual(&ManualClock::new(0)).disk(&SimDisk::new(1));
    let [old, new] = [1, 2].map(|byte| Key::from_bytes([byte; 32]));
    for keys in [vec![old.clone()], vec![new.clone(), old]] {
        let store = options.clone().keyring(keys).open("/data")?;
        let partition = store.open_topic("t", TopicConfig::keep_all().encrypted())?.partition(0)?;
        partition.append([Record::to("t").value("v"); 3], None, Acks::All)?;
        store.close()?;
    }
    let store = options.keyring(new).open_read_only("/data")?;
    let mut newest = store.topic("t")?.partition(0)?.range(..)?.rev();
    assert_eq!(offsets(newest.by_ref().take(3)), [5, 4, 3]);
    assert!(matches!(newest.next().unwrap().unwrap_err().kind(), ErrorKind::KeyNotFound { .. }));
    assert!(newest.next().is_none());
    Ok(())
}

/// Reopens a store after flipping a bit at these positions of the first segment.
fn damaged(store: Store, disk: &SimDisk, positions: &[u64]) -> Result<Partition> {
    store.close()?;
    for position in positions {
        disk.rot("/data/t-0/00000000000000000000.log", *position, 0x10)?;
    }
    manual(&ManualClock::new(0)).disk(disk).open("/data")?.topic("t")?.partition(0)
}

/// The position of the number of records in a batch. If that is damaged, a search cannot step over the batch.
const COUNT: u64 = 57;

#[test]
fn the_records_between_a_damaged_header_and_a_transaction_in_doubt_are_returned() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = manual(&ManualClock::new(0)).disk(&disk).open("/data")?;
    let partition = store.create_topic("t", TopicConfig::keep_all())?.partition(0)?;
    let append = || partition.append([Record::to("t").value("v")], None, Acks::All);
    append()?;
    append()?;
    let transaction = store.producer()?.begin()?;
    transaction.send(Record::to("t").value("v"))?.wait()?;
    let marker = partition.try_size_bytes()?;
    transaction.commit()?;
    append()?;

    let partition = damaged(store, &disk, &[COUNT, marker + COUNT])?;
    let expected = [None, Some(1), None, None, Some(4)];
    let offset_of = |record: Result<SharedRecord>| record.ok().map(|record| record.offset());
    assert_eq!(Vec::from_iter(partition.range(..)?.map(offset_of)), expected);
    assert!(partition.range(..)?.rev().map(offset_of).eq(expected.into_iter().rev()));
    assert_eq!(partition.isolation_level(IsolationLevel::ReadCommitted).read(1, 1 << 20)?.len(), 1);
    Ok(())
}

#[test]
fn a_gap_of_a_compaction_after_a_damaged_header_is_no_damage() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = manual(&ManualClock::new(0)).disk(&disk).open("/data")?;
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT);
    let partition = store.create_topic("t", config)?.partition(0)?;
    for key in ["a", "b", "c", "c", "d"] {
        partition.append([Record::to("t").key(key).value("v")], None, Acks::All)?;
    }
    store.compact_now("t")?;
    assert_eq!(offsets(damaged(store, &disk, &[COUNT])?.range(2..)?), [3, 4]);
    Ok(())
}

/// Returns how many bytes of batches are read for `count` records from the back.
fn bytes_read(
    config: TopicConfig,
    batches: usize,
    range: impl RangeBounds<i64>,
    count: usize,
) -> Result<u64> {
    let store = manual(&ManualClock::new(0)).disk(&SimDisk::new(1)).open("/data")?;
    let partition = filled(&store, config, batches)?;
    assert_eq!(offsets(partition.range(range)?.rev().take(count)).len(), count);
    Ok(store.stats().topics[0].partitions[0].figures.read.bytes)
}

#[test]
fn the_newest_ten_cost_the_same_in_a_log_of_ten_times_the_size() -> Result<()> {
    let small = bytes_read(TopicConfig::keep_all(), 50, .., 10)?;
    assert!((10_000..40_000).contains(&small), "{small}");
    assert_eq!(bytes_read(TopicConfig::keep_all(), 500, .., 10)?, small);
    assert_eq!(bytes_read(TopicConfig::keep_all(), 500, ..1_000, 10)?, small);
    Ok(())
}

#[test]
fn a_walk_back_reads_each_batch_at_most_twice_also_without_an_index() -> Result<()> {
    const BATCHES: usize = 500;
    let stored = (BATCHES * 4_120) as u64;
    let with_index = bytes_read(TopicConfig::keep_all(), BATCHES, .., 4 * BATCHES)?;
    assert!(with_index <= stored, "{with_index}");
    let without =
        bytes_read(TopicConfig::keep_all().index_interval_bytes(1 << 30), BATCHES, .., 4 * BATCHES)?;
    assert!(without <= 2 * stored, "{without}");
    Ok(())
}

#[test]
fn a_range_holds_few_records_in_both_directions_however_well_they_compress() -> Result<()> {
    let store = manual(&ManualClock::new(0)).disk(&SimDisk::new(1)).open("/data")?;
    let partition = filled(&store, TopicConfig::keep_all().compression(Compression::Lz4), 1_000)?;
    let mut range = partition.range(..)?;
    for _ in 0..20 {
        assert_eq!(
            offsets(range.by_ref().take(90)).len() + offsets(range.by_ref().rev().take(90)).len(),
            180
        );
        let pinned = store.stats().topics[0].partitions[0].figures.pinned_bytes;
        assert!((1..600_000).contains(&pinned), "{pinned}");
    }
    Ok(())
}
