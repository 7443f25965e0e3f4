//! Checkpoints, archives, restores and repairs.

use logstead::archive::{Archive, ArchiveConfig, Directory, Repair, Restore};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, ErrorKind};

use super::Sweep;
use super::site::{DIR, Site, record, small};

const COPY: &str = "/copy";

fn sweep_checkpoint(disk: SimDisk, has_hard_links: bool) {
    let prepare = |site: &mut Site| {
        site.disk.set_hard_links(has_hard_links);
        site.open().unwrap();
    };
    Sweep::on(disk).writing_to(COPY).run_after(prepare, |site, ()| site.store().checkpoint(COPY).map(drop));
}

#[test]
fn making_a_checkpoint() {
    sweep_checkpoint(Site::with(small(), &["a", "abort b", "c"]).closed(), true);
}

#[test]
fn making_a_checkpoint_without_hard_links() {
    sweep_checkpoint(Site::with(small(), &["a", "b", "c"]).closed(), false);
}

#[test]
fn updating_a_checkpoint() {
    let site = Site::with(small(), &["a", "b", "c"]);
    site.store().checkpoint(COPY).unwrap();
    site.write(&["d", "e"]);
    site.store().delete_records("t", 0, 2).unwrap();
    sweep_checkpoint(site.closed(), true);
}

#[test]
fn updating_a_checkpoint_after_the_deletion_of_a_topic() {
    let site = Site::with(small(), &["a"]);
    site.store().checkpoint(COPY).unwrap();
    site.store().delete_topic("t").unwrap();
    Sweep::on(site.closed()).writing_to(COPY).unsampled().run(|site| site.store().checkpoint(COPY).map(drop));
}

#[test]
fn each_removal_of_a_refresh() {
    let site = Site::with(small(), &["a-erased", "b", "c"]);
    site.store().checkpoint(COPY).unwrap();
    site.store().delete_records("t", 0, 2).unwrap();
    let sweep = Sweep::on(site.closed()).writing_to(COPY).erasing("a-erased");
    sweep.only(FaultOp::Remove).unsampled().run(|site| site.store().checkpoint(COPY).map(drop));
}

#[test]
fn a_checkpoint_of_a_read_only_store_passes_over_no_failed_sync() {
    // After a kill, the reader syncs the records that no committed end proves.
    let site = Site::with(small(), &["commit a", "abort b"]);
    site.partition().unwrap().append([record("c")], None, Acks::Leader).unwrap();
    let killed = site.killed();
    let checkpoint = |failing_sync: Option<u64>| {
        let site = Site::on(killed.kill());
        let reader = site.options().open_read_only(DIR).unwrap();
        let before = site.disk.counts().syncs;
        failing_sync.inspect(|nth| site.disk.fail_nth(FaultOp::SyncData, *nth, FaultKind::Io, false));
        reader.checkpoint(COPY).map(|_| site.disk.counts().syncs - before)
    };
    for nth in 1..=checkpoint(None).unwrap() {
        let error = checkpoint(Some(nth)).expect_err(&format!("sync {nth} has failed"));
        assert!(error.to_string().contains("could not sync"), "{error}");
    }
}

#[test]
fn restoring_a_topic_from_a_checkpoint() {
    let site = Site::with(small(), &["a", "b", "c"]);
    site.store().checkpoint(COPY).unwrap();
    site.store().delete_topic("t").unwrap();
    // The second change of the catalog repeats a failed write of its copy.
    Sweep::on(site.closed()).with_optional(6).run(|site| {
        if site.is_retry && site.store().topic("t").is_ok() {
            return Ok(());
        }
        site.store().restore_topic("t", &site.options().open_read_only(COPY)?)
    });
}

fn objects(site: &Site) -> Directory {
    Directory::with_options("/archive", site.options())
}

fn add_round(site: &Site) {
    let config = ArchiveConfig::default().interval(None).without_pauses();
    site.store().archive_to(objects(site), config).unwrap().stop().unwrap();
}

fn restore_latest(site: &mut Site) -> logstead::Result<()> {
    match Archive::new(objects(site)).restore(COPY, Restore::latest().options(site.options())) {
        // The first attempt has written the whole store, and has failed at its last steps.
        Err(error) if site.is_retry && matches!(error.kind(), ErrorKind::RestoreRefused { .. }) => {
            site.options().open(COPY)?.close()
        }
        restored => restored.map(drop),
    }
}

#[test]
fn restoring_from_an_archive() {
    // The partitions of a store are restored by several threads, so this one has no transactions.
    let site = Site::with(small(), &["a", "b", "c"]);
    add_round(&site);
    Sweep::on(site.closed()).writing_to(COPY).with_optional(8).run_closed(restore_latest);
}

#[test]
fn each_removal_of_a_restore_on_the_leftovers_of_another_round() {
    let site = Site::with(small(), &["a", "b", "c"]);
    add_round(&site);
    site.write(&["d", "e"]);
    site.store().delete_records("t", 0, 4).unwrap();
    add_round(&site);
    let archive = Archive::new(objects(&site));
    let options = site.options();
    let disk = site.closed();
    disk.record_states(true);
    archive.restore(COPY, Restore::round(1).options(options)).unwrap();
    let mut killed = disk.crash_points().into_iter().map(|point| point.killed(1));
    let interrupted = killed.find(|disk| disk.read_file("/copy/.kafka_cleanshutdown").is_ok()).unwrap();
    Sweep::on(interrupted).writing_to(COPY).only(FaultOp::Remove).unsampled().run_closed(restore_latest);
}

/// Sweeps the repair of a store whose backup has the first five of its nine records.
fn sweep_repair(optional: usize, damage: impl Fn(&SimDisk)) {
    let site = Site::with(small(), &["a", "b", "c", "d", "e"]);
    site.disk.set_hard_links(false);
    site.store().checkpoint(COPY).unwrap();
    site.write(&["f", "g", "h", "i"]);
    let disk = site.closed();
    damage(&disk);
    Sweep::on(disk).with_optional(optional).run_closed(|site| {
        let repair = Repair::from_checkpoint(COPY).options(site.options());
        let report = repair.accept_loss(true).execute(DIR)?;
        Ok(report.lost.len())
    });
}

fn segment(base: i64) -> String {
    format!("{DIR}/t-0/{base:020}.log")
}

#[test]
fn repairing_a_segment() {
    sweep_repair(8, |disk| disk.rot(segment(2), 100, 1).unwrap());
}

#[test]
fn giving_up_a_record_that_the_backup_lacks() {
    sweep_repair(10, |disk| disk.rot(segment(6), 100, 1).unwrap());
}

#[test]
fn repairing_a_partition_that_has_lost_all_files() {
    sweep_repair(7, |disk| {
        for file in disk.files().iter().filter(|file| file.starts_with("/s/t-0")) {
            disk.delete_file(file).unwrap();
        }
    });
}
