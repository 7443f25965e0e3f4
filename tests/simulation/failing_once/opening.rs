//! Opening a store and reading it, in each state that a program can leave.

use std::path::PathBuf;
use std::time::Duration;

use logstead::testing::{FaultOp, SimDisk};
use logstead::{Acks, CleanupPolicy, Durability, IsolationLevel, Result, TopicConfig};

use super::Sweep;
use super::site::{DIR, Facts, RETRY_PAUSE, Site, begin, check_failures, facts, record, small, stored};
use super::writing::{journaled, send_to_both};
use crate::common::after_power_cut;

fn open(site: &mut Site) -> Result<()> {
    if site.store.is_none() {
        site.open()?;
    }
    site.partition()?;
    // If the open cannot end a transaction, it leaves that to the maintenance.
    if site.store().transactions()?.is_empty() { Ok(()) } else { site.maintain_after(RETRY_PAUSE) }
}

/// Also appends, because a part of the recovery waits for the first write.
fn open_and_append(site: &mut Site) -> Result<Facts> {
    open(site)?;
    if !site.has_stored("next") {
        site.partition()?.append([record("next")], None, Acks::All)?;
    }
    facts(site.store())
}

fn read(site: &mut Site) -> Result<Facts> {
    let reader = site.options().open_read_only(DIR)?;
    let facts = facts(&reader)?;
    check_failures(&reader).map(|()| facts)
}

fn last_file(disk: &SimDisk, suffix: &str) -> Option<PathBuf> {
    disk.files()
        .into_iter()
        .rfind(|file| file.starts_with("/s/t-0") && file.to_str().unwrap().ends_with(suffix))
}

/// Returns the first state during `work` that `is_wanted` accepts, as a kill leaves it.
fn killed_when(site: &Site, work: impl FnOnce(), is_wanted: impl Fn(&SimDisk) -> bool) -> SimDisk {
    site.disk.record_states(true);
    work();
    site.disk.crash_points().iter().map(|point| point.killed(1)).find(is_wanted).unwrap()
}

#[test]
fn creating_a_store_and_a_topic() {
    Sweep::on(SimDisk::new(1)).with_optional(2).run_closed(|site| {
        site.open()?;
        site.store().open_topic("t", crate::common::plain_by_default(small()))?.partition(0).map(drop)
    });
}

#[test]
fn opening_after_a_close() {
    Sweep::on(Site::with(small(), &["a", "abort b", "commit c", "d"]).closed())
        .with_optional(2)
        .run_closed(open_and_append);
}

#[test]
fn opening_after_a_kill() {
    let config = small().durability(Durability::PageCache);
    let disk = Site::with(config, &["a", "b", "c", "d", "e"]).killed();
    // The system has written its cache meanwhile, so a failed sync loses no record.
    for file in disk.files() {
        disk.write_file(&file, disk.read_file(&file).unwrap()).unwrap();
    }
    Sweep::on(disk).with_optional(15).run_closed(open_and_append);
}

#[test]
fn opening_without_indexes_and_snapshots() {
    let disk = Site::with(small().index_keys(true), &["a", "abort b", "c", "d"]).closed();
    for suffix in ["index", ".snapshot"] {
        while let Some(file) = last_file(&disk, suffix) {
            disk.delete_file(file).unwrap();
        }
    }
    Sweep::on(disk.kill()).with_optional(13).run_closed(open_and_append);
}

#[test]
fn opening_with_a_torn_batch() {
    let site = Site::with(small(), &["a"]);
    site.partition().unwrap().append([record("torn")], None, Acks::None).unwrap();
    let disk = site.killed();
    let log = last_file(&disk, ".log").unwrap();
    let bytes = disk.read_file(&log).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    disk.write_file(log, &bytes[..end - 20]).unwrap();
    Sweep::on(after_power_cut(&disk)).with_optional(6).run_closed(open);
}

#[test]
fn opening_with_a_hole_before_later_segments() {
    let site = Site::with(small().durability(Durability::PageCache), &["a", "b", "c", "d", "e"]);
    let disk = site.killed();
    let log = "/s/t-0/00000000000000000000.log";
    let mut bytes = disk.read_file(log).unwrap();
    bytes[200..].fill(0);
    disk.write_file(log, bytes).unwrap();
    let kept_all = disk.crash_points()[0].states(2, 1).nth(1).unwrap();
    Sweep::on(kept_all).with_optional(5).run_closed(open);
}

#[test]
fn opening_with_an_abort_marker_that_is_cut_off() {
    let site = Site::with(TopicConfig::keep_all(), &["abort a", "commit b"]);
    let producer = site.store().producer().unwrap();
    let transaction = begin(&producer, "c").unwrap();
    let disk = site.disk.kill();
    transaction.abort().unwrap();
    let later = site.closed();
    let index = last_file(&later, ".txnindex").unwrap();
    disk.write_file(&index, later.read_file(&index).unwrap()).unwrap();
    Sweep::on(disk).with_optional(18).run_closed(open_and_append);
}

#[test]
fn opening_with_an_index_of_aborts_that_is_newer_than_the_log() {
    let disk = Site::with(TopicConfig::keep_all(), &["abort a", "commit b"]).closed();
    let mut site = Site::on(disk.kill());
    site.open().unwrap();
    site.write(&["abort c"]);
    let later = site.closed();
    let index = last_file(&later, ".txnindex").unwrap();
    disk.write_file(&index, later.read_file(&index).unwrap()).unwrap();
    // A restart point would have its own list of the aborts.
    disk.delete_file(last_file(&disk, "logstead-restart").unwrap()).unwrap();
    Sweep::on(disk.kill()).only(FaultOp::Open).run_closed(|site| {
        open(site)?;
        // These records get the offsets of the abort that only the index has.
        for name in ["first", "second", "third"] {
            if !site.has_stored(name) {
                site.partition()?.append([record(name)], None, Acks::All)?;
            }
        }
        // After a close, no recovery builds the index again.
        site.store.take().unwrap().close()
    });
}

#[test]
fn opening_with_a_transaction_that_is_left_open() {
    let site = Site::with(small(), &["commit a"]);
    let producer = site.store().producer().unwrap();
    let _open = begin(&producer, "b").unwrap();
    Sweep::on(site.disk.kill()).with_optional(26).run_closed(open);
}

#[test]
fn opening_with_a_commit_that_lacks_its_markers() {
    let site = Site::with(small(), &["a"]);
    let producer = site.store().producer().unwrap();
    let transaction = begin(&producer, "b").unwrap();
    let is_decided = |disk: &SimDisk| stored(&after_power_cut(disk), DIR).contains("t-0 has b = b");
    let disk = killed_when(&site, || transaction.commit().unwrap(), is_decided);
    Sweep::on(disk.kill()).with_optional(13).run_closed(open);
    Sweep::on(disk).with_optional(4).run_closed(|site| {
        let partition = site.options().open_read_only(DIR)?.topic("t")?.partition(0)?;
        let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
        let mut records = partition.read(1, 1 << 20)?;
        if records.is_empty() {
            // A reader that fails to read the decisions stops before the transaction, and tries again later.
            site.clock.advance(RETRY_PAUSE);
            records = partition.read(1, 1 << 20)?;
        }
        Ok(records.len())
    });
}

#[test]
fn opening_with_a_journal() {
    let site = journaled();
    send_to_both(&site, "c").unwrap();
    let disk = after_power_cut(&site.disk);
    Sweep::on(disk.kill()).with_optional(24).run_closed(open);
    Sweep::on(disk).run_closed(read);
}

/// Returns the disk of a compaction that was killed when a file with this suffix had appeared.
fn killed_in_exchange(suffix: &str) -> SimDisk {
    // The clock of a sweep begins before the end of this lag, so its maintenance compacts nothing.
    const LAG: Duration = Duration::from_secs(60);
    let config = small().cleanup_policy(CleanupPolicy::COMPACT).min_compaction_lag(LAG);
    let site = Site::with(config, &["a1", "a2", "b"]);
    site.clock.advance(2 * LAG);
    let compact = || drop(site.store().compact_now("t").unwrap());
    killed_when(&site, compact, |disk| last_file(disk, suffix).is_some())
}

#[test]
fn opening_with_an_interrupted_compaction() {
    Sweep::on(killed_in_exchange(".swap")).with_optional(10).run_closed(open);
}

#[test]
fn opening_with_an_interrupted_compaction_whose_new_segment_is_damaged() {
    let disk = killed_in_exchange(".log.deleted");
    disk.rot(last_file(&disk, ".log.swap").unwrap(), 100, 1).unwrap();
    Sweep::on(disk).with_optional(10).run_closed(open);
}

#[test]
fn opening_with_an_interrupted_compaction_of_a_broker() {
    for suffix in [".log.swap", ".log.deleted"] {
        let disk = killed_in_exchange(suffix);
        while let Some(file) = last_file(&disk, "logstead-cleaned").or(last_file(&disk, ".tmp")) {
            disk.delete_file(file).unwrap();
        }
        Sweep::on(disk.kill()).with_optional(10).run_closed(open);
    }
}

#[test]
fn opening_with_an_interrupted_deletion() {
    let site = Site::with(small(), &["a", "b", "c", "d", "e"]);
    let delete = || assert_eq!(site.store().delete_records("t", 0, 3).unwrap(), 3);
    let is_decided = |disk: &SimDisk| stored(disk, DIR).contains("t-0 starts at 3");
    Sweep::on(killed_when(&site, delete, is_decided)).with_optional(13).run_closed(open);
}

#[test]
fn opening_a_checkpoint_that_shares_its_files() {
    let site = Site::with(small(), &["a", "b", "c"]);
    site.store().checkpoint("/copy").unwrap();
    Sweep::on(site.closed()).writing_to("/copy").with_optional(12).run_closed(|site| {
        let copy = site.options().open("/copy")?;
        let partition = copy.topic("t")?.partition(0)?;
        if partition.try_log_end_offset()? == 3 {
            partition.append([record("d")], None, Acks::All)?;
        }
        copy.close()
    });
}

#[test]
fn reading_beside_a_writer_that_was_killed() {
    Sweep::on(Site::with(small(), &["a", "abort b", "commit c", "d"]).killed()).run_closed(read);
}

#[test]
fn opening_with_an_index_that_a_broker_has_not_renamed_yet() {
    const INDEX: &str = "/s/t-0/00000000000000000000.index";
    let disk = Site::with(small(), &["a", "b", "c"]).closed();
    let content = disk.read_file(INDEX).unwrap();
    disk.write_file(format!("{INDEX}.swap"), content).unwrap();
    disk.delete_file(INDEX).unwrap();
    Sweep::on(disk.kill()).only(FaultOp::SyncDir).run_closed(open);
}
