//! The power fails during or after a recovery that has more to do than a kill leaves.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use logstead::clock::ManualClock;
use logstead::testing::{CrashPoint, FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, Record, Result, Store};

use super::files::{check_close_is_durable, check_durable, check_recovery_is_durable};
use super::{
    DIR, FRAMES, Logs, Model, START_MS, abort_one, append, check_states, commit_to_all, fill, indexed,
    journaled_store, now, only_synced, options, points_of, read_logs, segment_file, send_to_all, small,
    store_with, store_with_clock, turn_over,
};
use crate::common::search::files_with;
use crate::common::{crash_disk, seed, telling, used};

/// Gives `file` this content on a copy of `disk`. An open must change or remove it, and no power cut may undo that.
fn check_mended(disk: &SimDisk, file: &str, content: &[u8]) -> Result<()> {
    let disk = disk.kill();
    disk.write_file(file, content)?;
    let store = options(&disk).open(DIR)?;
    read_logs(&store)?;
    let mended = disk.read_file(file).ok();
    assert!(mended.as_deref() != Some(content), "{file} is unchanged: {}", store.recovery_report());
    assert!(only_synced(&now(&disk)).read_file(file).ok() == mended, "{file} is not synced");
    Ok(())
}

fn with_tail(disk: &SimDisk, file: &str, byte: u8) -> Result<Vec<u8>> {
    Ok([disk.read_file(file)?, vec![byte; 100]].concat())
}

#[test]
fn what_an_open_mends_in_a_closed_store_stays_mended() -> Result<()> {
    let (disk, store) = store_with(indexed())?;
    fill(&store, 7)?;
    let deleted = disk.read_file(segment_file(0, "log"))?;
    store.delete_records("t", 0, 3)?;
    store.close()?;
    // The first open removes the files that wait for `file.delete.delay.ms`.
    read_logs(&options(&disk).open(DIR)?)?;
    check_mended(&disk, &segment_file(0, "log"), &deleted)?;
    check_mended(&disk, &segment_file(0, "log.deleted"), &deleted)?;
    check_mended(&disk, &segment_file(100, "snapshot"), b"beyond the end")?;
    // A broker was stopped at the beginning or at the end of an exchange.
    for suffix in ["log", "index"] {
        let content = disk.read_file(segment_file(3, suffix))?;
        check_mended(&disk, &segment_file(3, &format!("{suffix}.swap")), &content)?;
    }
    let last = segment_file(6, "log");
    check_mended(&disk, &last, &with_tail(&disk, &last, 7)?)
}

#[test]
fn what_a_recovery_cuts_stays_cut() -> Result<()> {
    let (disk, store) = store_with(indexed().durability(Durability::PageCache))?;
    fill(&store, 1)?;
    let one_batch = disk.kill();
    fill(&store, 3)?;
    let two_segments = disk.kill();
    store.close()?;
    for base in [0, 3] {
        let log = segment_file(base, "log");
        check_mended(&two_segments, &log, &with_tail(&two_segments, &log, 0)?)?;
    }
    // The power cut has kept an index, and lost the batches to which it points.
    let index = segment_file(0, "index");
    let entries = disk.read_file(&index)?;
    check_mended(&one_batch, &index, &entries)?;
    let cut = only_synced(&now(&two_segments));
    cut.write_file(segment_file(0, "log"), one_batch.read_file(segment_file(0, "log"))?)?;
    cut.write_file(segment_file(3, "log"), b"")?;
    check_mended(&cut, &index, &entries)
}

#[test]
fn an_index_of_aborted_transactions_that_an_open_has_corrected_stays_correct() -> Result<()> {
    let (disk, store) = store_with(indexed())?;
    let before_abort = disk.kill();
    abort_one(&store)?;
    fill(&store, 6)?;
    store.close()?;
    let aborts = segment_file(0, "txnindex");
    // The index is synced before its segment, so it can have an abort that the segment has lost.
    check_mended(&before_abort, &aborts, &disk.read_file(&aborts)?)?;
    check_mended(&disk, &aborts, b"")
}

#[test]
fn batches_after_a_torn_one_are_in_the_log_or_in_quarantine_at_each_moment() -> Result<()> {
    const LAST: &[u8] = b"the last record";
    let (disk, store) = store_with(small())?;
    for value in [b"torn", LAST] {
        store.topic("t")?.partition(0)?.append([Record::to("t").value(value)], None, Acks::Leader)?;
    }
    let disk = disk.kill();
    let log = segment_file(0, "log");
    let mut torn = disk.read_file(&log)?;
    torn[65] ^= 1;
    disk.write_file(&log, torn)?;
    check_states(&points_of(&disk, || options(&disk).open(DIR))?, 16, |disk| {
        assert!(!files_with(disk, LAST).is_empty(), "{:?}", disk.files());
    });
    assert!(disk.read_file(&log)?.is_empty());
    Ok(())
}

#[test]
fn the_segment_that_a_recovery_begins_after_damage_is_durable() -> Result<()> {
    let (disk, store) = store_with(small())?;
    append(&store, "a", "lost")?;
    let disk = disk.kill();
    disk.write_file(segment_file(0, "log"), b"")?;
    let _store = options(&disk).open(DIR)?;
    assert!(disk.read_file(segment_file(1, "log")).is_ok());
    check_recovery_is_durable(&disk);
    Ok(())
}

#[test]
fn the_indexes_that_a_killed_close_has_written_are_synced_by_the_next_run() -> Result<()> {
    let (disk, store) = store_with(indexed())?;
    fill(&store, 4)?;
    for point in points_of(&disk, || store.close())? {
        let disk = point.killed(1);
        let store = options(&disk).open(DIR)?;
        read_logs(&store)?;
        store.close()?;
        telling(|| format!("kill at operation {}", point.op()), || check_close_is_durable(&disk));
    }
    Ok(())
}

#[test]
fn a_segment_that_was_shared_with_a_checkpoint_keeps_its_old_and_new_records() -> Result<()> {
    let clock = ManualClock::new(START_MS);
    let (disk, store) = store_with_clock(&clock, small().segment_duration(Duration::from_secs(1)))?;
    append(&store, "a", "old")?;
    clock.advance(Duration::from_secs(3_600));
    store.maintain()?;
    store.close()?;
    // Version 0.1 has made such links.
    disk.link_file(segment_file(0, "log"), "/shared.log")?;
    let disk = disk.kill();
    // Without the empty segment after it, the shared one takes the next records.
    for file in [segment_file(1, "log"), segment_file(1, "index"), segment_file(1, "timeindex")] {
        disk.delete_file(file)?;
    }
    disk.write_file("/data/t-0/logstead-committed", b"")?;
    let store = options(&disk).open(DIR)?;
    read_logs(&store)?;
    check_durable(&disk, |path| path.ends_with(".log"));
    append(&store, "a", "new")?;
    assert!(disk.read_file(segment_file(1, "log")).is_err());
    assert_eq!(read_logs(&options(&only_synced(&now(&disk))).open(DIR)?)?, read_logs(&store)?);
    Ok(())
}

#[test]
fn what_ends_an_interrupted_transaction_is_durable() -> Result<()> {
    let disk = crash_disk(seed());
    // A replay would mend the damage below.
    let store = options(&disk).journal(false).open(DIR)?;
    store.create_topic("t", small().durability(Durability::PageCache))?;
    commit_to_all(&store, 1)?;
    store.sync()?;
    let mut aborted_by_hand = 0;
    for point in points_of(&disk, || commit_to_all(&store, 2))? {
        let disk = point.killed(1);
        let _store = options(&disk).open(DIR)?;
        check_recovery_is_durable(&disk);
        // The decision may be in a damaged batch, so the recovery leaves the transaction open.
        let disk = point.killed(1);
        disk.rot(format!("{DIR}/__transaction_state-0/{:020}.log", 0), 70, 1)?;
        let store = options(&disk).open(DIR)?;
        for open in store.transactions()? {
            aborted_by_hand += usize::from(store.abort_transaction(&open.transactional_id)?);
            check_durable(&disk, |path| path.ends_with(".log"));
        }
    }
    assert!(aborted_by_hand > 0);
    Ok(())
}

/// Opens the store on `disk`, and returns the moments of its recovery.
fn recover(disk: &SimDisk) -> Result<Vec<CrashPoint>> {
    points_of(disk, || options(disk).flush_threads(1).open(DIR))
}

fn reader(disk: &SimDisk) -> Store {
    options(disk).open_read_only(DIR).unwrap()
}

#[test]
fn a_replay_splits_no_transaction_whose_frame_was_not_synced() -> Result<()> {
    let (disk, store) = journaled_store(&ManualClock::new(START_MS))?;
    commit_to_all(&store, 1)?;
    store.sync()?;
    let mut model = Model::default();
    model.settle(read_logs(&store)?);
    let frames = disk.read_file(FRAMES)?;
    let points = points_of(&disk, || commit_to_all(&store, 2))?;
    store.sync()?;
    model.after = read_logs(&store)?;
    let mut kills = points.iter().map(|point| point.killed(1));
    let disk = kills.find(|disk| disk.read_file(FRAMES).unwrap() != frames).unwrap();
    check_states(&recover(&disk)?, 1, |disk| model.check(&read_logs(&reader(disk)).unwrap()));
    Ok(())
}

/// Returns a disk on which only the journal has the records, and the logs with these.
fn only_in_journal() -> Result<(SimDisk, Logs)> {
    let (disk, store) = journaled_store(&ManualClock::new(START_MS))?;
    send_to_all(&store)?;
    let cut = only_synced(&now(&disk));
    assert!(cut.read_file(segment_file(0, "log"))?.is_empty());
    Ok((cut, read_logs(&store)?))
}

#[test]
fn a_lost_segment_that_a_replay_creates_again_is_durable_before_the_journal_is_emptied() -> Result<()> {
    let (disk, logs) = only_in_journal()?;
    disk.delete_file(segment_file(0, "log"))?;
    let disk = disk.kill();
    // Writing a file syncs the directory, and so the removal.
    disk.write_file("/data/t-0/note", b"")?;
    check_states(&recover(&disk)?, 1, |disk| {
        assert_eq!(read_logs(&options(disk).open(DIR).unwrap()).unwrap(), logs);
    });
    Ok(())
}

#[test]
fn a_journal_that_is_shortened_on_a_full_disk_never_looks_damaged() -> Result<()> {
    let (disk, _) = only_in_journal()?;
    disk.set_capacity(Some(used(&disk)));
    let length = |disk: &SimDisk| disk.read_file(FRAMES).map(|bytes| bytes.len()).ok();
    let is_being_cut = |point: &&CrashPoint| length(&only_synced(point)) > length(&point.killed(1));
    let points = recover(&disk)?;
    let first_cut = points.iter().find(is_being_cut).unwrap();
    check_states(std::slice::from_ref(first_cut), 16, |disk| {
        assert!(reader(disk).recovery_report().unreadable_files.is_empty());
    });
    Ok(())
}

#[test]
fn no_power_cut_in_a_replay_hides_that_the_journal_was_damaged() -> Result<()> {
    let (disk, _) = only_in_journal()?;
    disk.write_file(FRAMES, b"")?;
    check_states(&recover(&disk)?, 1, |disk| {
        assert!(!reader(disk).recovery_report().unreadable_files.is_empty(), "{:?}", disk.files());
    });
    Ok(())
}

fn wait_until(is_met: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_met() {
        assert!(Instant::now() < deadline, "the other thread does not get there");
        std::thread::yield_now();
    }
}

/// The append makes the page dirty again, so the cache keeps it although the device lacks its beginning.
#[test]
fn records_of_the_journal_are_written_again_if_an_append_has_overlapped_their_failed_sync() -> Result<()> {
    let clock = ManualClock::new(START_MS);
    let (disk, store) = journaled_store(&clock)?;
    send_to_all(&store)?;
    let logs = read_logs(&store)?;
    let partition = store.topic("t")?.partition(0)?;
    let syncs = disk.counts().syncs;
    disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    // The append starts when the sync is about to begin, and writes when it has failed.
    let is_syncing = Arc::new(AtomicBool::new(false));
    let is_writing = AtomicBool::new(false);
    let watched = disk.clone();
    let has_sync_begun = Arc::clone(&is_syncing);
    disk.observe(move |op| {
        if op == FaultOp::SyncData && !has_sync_begun.swap(true, SeqCst) {
            wait_until(|| is_writing.load(SeqCst));
        } else if op == FaultOp::Write && has_sync_begun.load(SeqCst) && !is_writing.swap(true, SeqCst) {
            wait_until(|| watched.counts().syncs > syncs);
        }
    });
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until(|| is_syncing.load(SeqCst));
            partition.append([Record::to("t").value("not acknowledged")], None, Acks::Leader)
        });
        let _may_have_failed = turn_over(&store, &clock);
    });
    disk.observe(|_| ());
    turn_over(&store, &clock)?;
    assert!(disk.read_file(FRAMES).is_err());
    assert_eq!(read_logs(&options(&only_synced(&now(&disk))).open(DIR)?)?, logs);
    Ok(())
}
