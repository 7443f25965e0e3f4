//! Tests the syncs of an archive in a directory, of a restore, and of a repair.

use logstead::archive::{Objects, Repair, Restore};
use logstead::testing::{CrashPoint, SimDisk};
use logstead::{Acks, Record, Result};

use super::files::{check_all_durable, paths_of};
use super::{
    DIR, append, check_order, check_states, now, options, padded, points_of, segment_file, small, store_with,
};
use crate::archive::support::{Site, directory, on_request};
use crate::common::{crash_disk, seed};

/// Returns the disk that a kill leaves right after the file `path` was created.
fn killed_at_creation(points: &[CrashPoint], path: &str) -> SimDisk {
    let seed = seed();
    let has_file = |disk: &SimDisk| disk.read_file(path).is_ok();
    let disks = points.iter().map(|point| point.killed(seed));
    disks.skip_while(has_file).find(has_file).expect("the file is created")
}

/// Restores to `target`, and returns the disk that a kill leaves just before the store can be opened.
fn almost_restored(site: &Site, target: &SimDisk, what: Restore) -> Result<SimDisk> {
    let points = points_of(target, || site.archive().restore(DIR, what.options(options(target))))?;
    Ok(killed_at_creation(&points, "/data/.kafka_cleanshutdown"))
}

#[test]
fn no_power_cut_brings_back_a_deleted_object_under_any_name() {
    let disk = crash_disk(seed());
    let objects = directory(&disk);
    objects.put_new("rounds/1", b"deleted").unwrap();
    objects.delete("rounds/1").unwrap();
    check_states(&[now(&disk)], 16, |disk| assert_eq!(paths_of(disk, "/archive/"), [""; 0]));
}

/// The next archiver finds the piece, and refers to it without sending it again.
#[test]
fn an_object_of_a_killed_archiver_is_durable_after_the_next_put() {
    const PIECE: &str = "/archive/pieces/1";
    let disk = crash_disk(seed());
    disk.record_states(true);
    directory(&disk).put_new("pieces/1", b"records").unwrap();
    let disk = killed_at_creation(&disk.crash_points(), PIECE);
    directory(&disk).put_new("rounds/1", b"a list of pieces").unwrap();
    check_all_durable(&disk, PIECE);
}

#[test]
fn a_restore_durably_empties_a_segment_that_an_interrupted_one_of_a_later_round_has_filled() -> Result<()> {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    archiver.wait()?;
    let empty_round = site.rounds()[0];
    append(&store, "a", "later")?;
    store.close()?;
    let target = almost_restored(&site, &crash_disk(seed()), Restore::latest())?;
    assert!(!target.read_file(segment_file(0, "log"))?.is_empty());
    let target = almost_restored(&site, &target, Restore::round(empty_round))?;
    assert!(target.read_file(segment_file(0, "log"))?.is_empty());
    check_all_durable(&target, &segment_file(0, "log"));
    Ok(())
}

#[test]
fn the_filler_for_a_lost_piece_is_durable_before_the_restored_store_can_be_opened() -> Result<()> {
    let site = Site::new();
    let store = site.open();
    append(&store, "a", &padded("in the lost piece"))?;
    append(&store, "a", &padded("kept"))?;
    store.archive_to(directory(&site.disk), on_request())?.wait()?;
    store.close()?;
    let (piece, _) = site.find("/archive/pieces", "in the lost piece").unwrap();
    site.disk.delete_file(piece)?;
    let target = almost_restored(&site, &crash_disk(seed()), Restore::latest().accept_loss(true))?;
    check_all_durable(&target, &segment_file(0, "log"));
    Ok(())
}

#[test]
fn a_repair_commits_the_batches_of_a_killed_writer_only_after_they_are_durable() -> Result<()> {
    const COMMITTED: &str = "/data/t-0/logstead-committed";
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    append(&store, "a", &padded("damaged later"))?;
    append(&store, "a", &padded("kept"))?;
    archiver.stop()?;
    store.topic("t")?.partition(0)?.append([Record::to("t").value("not synced")], None, Acks::Leader)?;
    let site = site.with(site.disk.kill());
    site.rot("damaged later");
    let old_end = site.disk.read_file(COMMITTED)?;
    let batches = site.disk.read_file(segment_file(1, "log"))?;
    let points = points_of(&site.disk, || site.repair().execute(DIR))?;
    let has_batches = |disk: &SimDisk| disk.read_file(segment_file(1, "log")).unwrap() == batches;
    check_order(&points, has_batches, |disk| disk.read_file(COMMITTED).is_ok_and(|end| end != old_end));
    Ok(())
}

#[test]
fn a_repair_shortens_a_segment_only_after_its_quarantine_file_is_durable() -> Result<()> {
    let (disk, store) = store_with(small())?;
    append(&store, "a", &padded("first"))?;
    append(&store, "a", &padded("second"))?;
    store.close()?;
    let log = segment_file(0, "log");
    let mut damaged = disk.read_file(&log)?;
    damaged.extend(b"no batch");
    disk.write_file(&log, &damaged)?;
    let points = points_of(&disk, || Repair::default().options(options(&disk)).execute(DIR))?;
    let is_kept = |disk: &SimDisk| {
        paths_of(disk, "/data/t-0/quarantine-").iter().any(|path| disk.read_file(path).unwrap() == damaged)
    };
    check_order(&points, is_kept, |disk| !disk.read_file(&log).is_ok_and(|bytes| bytes == damaged));
    Ok(())
}
