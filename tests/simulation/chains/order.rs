//! Tests the order of syncs: a state must be durable before the next step begins or a call returns.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, CleanupPolicy, Durability, Record, Result, TopicConfig};

use super::files::{check_close_is_durable, check_durable};
use super::{
    DIR, FRAMES, FRAMES_END, START_MS, abort_one, append, check_order, check_states, commit_to_all, fill,
    indexed, journaled, journaled_store, now, only_synced, options, padded, points_of, read_logs,
    segment_file, send_named, send_to_all, small, store_with, store_with_clock, turn_over,
};
use crate::common::seed;

/// The length of an entry in a `.txnindex`.
const ABORT_BYTES: usize = 34;

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn an_append_that_was_refused_stays_away_after_a_power_cut() -> Result<()> {
    let (disk, store) = store_with(small())?;
    append(&store, "a", "stored")?;
    let logs = read_logs(&store)?;
    // Each attempt fails after its last byte.
    for nth in 1..=20 {
        disk.fail_write_short(nth, FaultKind::NoSpace, usize::MAX / 2);
    }
    assert!(append(&store, "a", "refused").is_err());
    check_states(&[now(&disk)], 16, |disk| {
        assert_eq!(read_logs(&options(disk).open(DIR).unwrap()).unwrap(), logs);
    });
    Ok(())
}

#[test]
fn the_snapshot_of_a_named_producer_is_durable_before_its_records_are_deleted() -> Result<()> {
    let (disk, store) = store_with(small())?;
    send_named(&store, "t", 0)?;
    store.close()?;
    // The close has written a snapshot at the end. It is a hint while the log has the producer's batches.
    disk.delete_file(segment_file(1, "snapshot"))?;
    let store = options(&disk).open(DIR)?;
    let points = points_of(&disk, || store.delete_records("t", 0, 1))?;
    let snapshot = disk.read_file(segment_file(1, "snapshot"))?;
    let has_snapshot =
        |disk: &SimDisk| disk.read_file(segment_file(1, "snapshot")).is_ok_and(|it| it == snapshot);
    check_order(&points, has_snapshot, |disk| disk.read_file("/data/t-0/logstead-start").is_ok());
    Ok(())
}

#[test]
fn the_start_of_a_log_moves_to_a_new_segment_only_after_that_has_a_durable_name() -> Result<()> {
    const EPOCHS: &str = "/data/t-0/leader-epoch-checkpoint";
    let (disk, store) = store_with(small().durability(Durability::PageCache))?;
    append(&store, "a", &padded("deleted"))?;
    store.sync()?;
    append(&store, "a", &padded("not synced"))?;
    let old_epochs = disk.read_file(EPOCHS)?;
    let points = points_of(&disk, || store.delete_records("t", 0, 1))?;
    let has_moved = |disk: &SimDisk| disk.read_file(EPOCHS).unwrap() != old_epochs;
    check_order(&points, |disk| disk.read_file(segment_file(1, "log")).is_ok(), has_moved);
    Ok(())
}

#[test]
fn no_power_cut_brings_back_the_files_of_deleted_records() -> Result<()> {
    for delay_ms in [0, 1_000] {
        let clock = ManualClock::new(START_MS);
        let (disk, store) =
            store_with_clock(&clock, indexed().file_delete_delay(Duration::from_millis(delay_ms)))?;
        fill(&store, 4)?;
        store.delete_records("t", 0, 3)?;
        let first_segment = segment_file(0, "");
        check_durable(&disk, |path| path.starts_with(&first_segment));
        clock.advance(HOUR);
        store.maintain()?;
        assert!(disk.read_file(segment_file(0, "log.deleted")).is_err());
        check_durable(&disk, |path| path.starts_with(&first_segment));
    }
    Ok(())
}

/// A missing index is rebuilt, but an incomplete one would be trusted.
#[test]
fn an_index_that_could_not_be_completed_stays_removed_until_the_close_writes_it() -> Result<()> {
    let clock = ManualClock::new(START_MS);
    let (disk, store) = store_with_clock(&clock, indexed())?;
    fill(&store, 4)?;
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
    clock.advance(HOUR);
    let _may_have_failed = store.maintain();
    disk.clear_faults();
    assert!(disk.read_file(segment_file(0, "index")).is_err());
    check_durable(&disk, |path| path.starts_with(&segment_file(0, "")));
    store.close()?;
    assert!(disk.read_file(segment_file(0, "index")).is_ok());
    check_close_is_durable(&disk);
    Ok(())
}

#[test]
fn the_indexes_that_a_deletion_has_removed_on_a_full_disk_are_durable_after_the_close() -> Result<()> {
    let (disk, store) = store_with(indexed())?;
    fill(&store, 3)?;
    disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
    let _may_have_failed = store.delete_records("t", 0, 1);
    disk.clear_faults();
    assert!(disk.read_file(segment_file(0, "index")).is_err());
    store.close()?;
    assert!(disk.read_file(segment_file(0, "index")).is_ok());
    check_close_is_durable(&disk);
    Ok(())
}

/// The next open would trust the end that the topic had while it was a `Disk` topic.
#[test]
fn no_power_cut_brings_back_the_committed_end_of_a_topic_that_has_left_it_to_the_page_cache() -> Result<()> {
    let (disk, store) = store_with(small())?;
    append(&store, "a", "1")?;
    store.close()?;
    // The system writes everything back between the runs.
    let disk = now(&disk).states(2, seed()).last().unwrap();
    let store = options(&disk).open(DIR)?;
    store.update_topic("t", TopicConfig::default().durability(Durability::PageCache))?;
    append(&store, "a", "2")?;
    store.close()?;
    check_close_is_durable(&disk);
    Ok(())
}

fn is_aborts(path: &str) -> bool {
    path.ends_with(".txnindex")
}

#[test]
fn a_sync_covers_the_index_of_aborted_transactions() -> Result<()> {
    let (disk, store) = store_with(small())?;
    for aborts in 1..=2 {
        abort_one(&store)?;
        store.sync()?;
        assert_eq!(disk.read_file(segment_file(0, "txnindex"))?.len(), ABORT_BYTES * aborts);
        check_durable(&disk, is_aborts);
    }
    Ok(())
}

/// A sync of the active segment goes on without that index, and a broker does not rebuild it below the recovery point.
#[test]
fn a_segment_below_the_recovery_point_is_closed_only_with_its_aborted_transactions() -> Result<()> {
    for nth in 1..=4 {
        let clock = ManualClock::new(START_MS);
        let (disk, store) = store_with_clock(&clock, small())?;
        abort_one(&store)?;
        disk.fail_nth(FaultOp::Create, 1, FaultKind::TooManyFiles, false);
        store.topic("t")?.sync()?;
        clock.advance(HOUR);
        store.maintain()?;
        assert!(disk.read_file(segment_file(0, "txnindex")).is_err());
        disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, false);
        let record = Record::to("t").value(&[7; 900]);
        let _may_have_failed = store.topic("t")?.partition(0)?.append([record], None, Acks::Leader);
        if disk.read_file(segment_file(2, "log")).is_ok() {
            let synced = only_synced(&now(&disk)).read_file(segment_file(0, "txnindex"));
            assert!(synced.is_ok_and(|bytes| !bytes.is_empty()), "write {nth} has failed");
        }
    }
    Ok(())
}

#[test]
fn a_close_completes_a_transaction_whose_markers_nothing_has_synced() -> Result<()> {
    let (disk, store) = store_with(small().durability(Durability::PageCache))?;
    commit_to_all(&store, 1)?;
    store.close()?;
    // The line feed says that the next open need not look for open transactions.
    assert!(disk.read_file("/data/.kafka_cleanshutdown")?.ends_with(b"\n"));
    check_close_is_durable(&disk);
    Ok(())
}

#[test]
fn the_catalog_names_a_journal_only_while_its_files_are_durable() -> Result<()> {
    let (disk, store) = store_with(small().partitions(2))?;
    store.close()?;
    let clock = ManualClock::new(START_MS);
    let points = points_of(&disk, || journaled(&disk, &clock).open(DIR)?.close())?;
    let is_named = |disk: &SimDisk| {
        String::from_utf8_lossy(&disk.read_file("/data/logstead-topics").unwrap_or_default())
            .contains("logstead-journal")
    };
    check_order(&points, |disk| disk.read_file(FRAMES).is_ok(), is_named);
    check_close_is_durable(&disk);
    Ok(())
}

/// A gap between frames counts as damage, unless the trailer after them says that the file is being emptied.
#[test]
fn the_frames_of_the_journal_are_overwritten_only_after_its_trailer_is_durable() -> Result<()> {
    let clock = ManualClock::new(START_MS);
    let (disk, store) = journaled_store(&clock)?;
    (0..3).try_for_each(|_| send_to_all(&store))?;
    let frames = disk.read_file(FRAMES)?;
    let points = points_of(&disk, || turn_over(&store, &clock))?;
    let is_overwritten =
        |disk: &SimDisk| disk.read_file(FRAMES).unwrap()[..FRAMES_END] != frames[..FRAMES_END];
    let has_trailer =
        |disk: &SimDisk| disk.read_file(FRAMES).unwrap()[FRAMES_END..].iter().any(|byte| *byte != 0);
    check_order(&points, has_trailer, is_overwritten);
    Ok(())
}

/// The snapshot at the roll has the transaction open. So the recovery must find it too, and write its marker again.
#[test]
fn a_transaction_ends_although_its_records_are_removed_before_its_marker_is_durable() -> Result<()> {
    for is_erased in [true, false] {
        let clock = ManualClock::new(START_MS);
        let config = small().durability(Durability::PageCache).cleanup_policy(CleanupPolicy::COMPACT);
        let (disk, store) = store_with_clock(&clock, config)?;
        append(&store, "a", "first")?;
        let transaction = store.producer()?.begin()?;
        // This record leaves no space for the marker in its segment.
        transaction.send(Record::to("t").key("b").value(&[b'x'; 820]))?.wait()?;
        transaction.abort()?;
        let snapshot = disk.read_file(segment_file(2, "snapshot"))?;
        if is_erased {
            store.erase_records("t", |record| record.key() == Some(b"b"))?;
        } else {
            clock.advance(Duration::from_secs(20));
            store.maintain()?;
        }
        assert!(disk.read_file(segment_file(0, "log"))?.len() < 820, "the record is removed");

        check_states(&[now(&disk)], 16, |disk| {
            // The system may write the snapshot back at any time.
            disk.write_file(segment_file(2, "snapshot"), &snapshot).unwrap();
            let store = options(disk).open(DIR).unwrap();
            append(&store, "c", "later").unwrap();
            let reader = options(disk).open_read_only(DIR).unwrap();
            assert_eq!(read_logs(&reader).unwrap(), read_logs(&store).unwrap(), "erased: {is_erased}");
        });
    }
    Ok(())
}
