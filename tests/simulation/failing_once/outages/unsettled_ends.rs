//! The program appends and stops while an offset of a group is still beyond the end that its partition had at the open.

use std::path::PathBuf;

use logstead::admin::RecoveryEvent;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Durability, Result, TopicConfig};

use crate::common::after_power_cut;
use crate::failing_once::site::{DIR, RETRY_PAUSE, Site, record};

const FILE: &str = "/s/t-0/logstead-unsettled";
const OFFSETS: &str = "__consumer_offsets";

/// With two partitions of the offsets topic, these groups are in partition 0 and in partition 1.
const GROUPS: [&str; 2] = ["b", "a"];

/// Returns a store after a power cut, in which `t` has kept one record of three. Both groups have committed all three.
fn with_lost_tail() -> Result<SimDisk> {
    let site = Site::with(TopicConfig::keep_all().durability(Durability::PageCache), &["kept"]);
    site.store().create_topic(OFFSETS, TopicConfig::default().partitions(2).plain())?;
    site.store().sync()?;
    site.write(&["lost", "lost"]);
    for group in GROUPS {
        site.store().group(group).commit_offsets([("t", 0, 3)])?;
    }
    Ok(after_power_cut(&site.killed()))
}

fn offsets_segment(partition: i32) -> PathBuf {
    format!("{DIR}/{OFFSETS}-{partition}/{:020}.log", 0).into()
}

/// Opens a copy of `disk` in which these partitions of the offsets topic cannot be read.
fn open_without(disk: &SimDisk, unreadable: &[i32]) -> Result<Site> {
    let mut site = Site::on(disk.kill());
    for partition in unreadable {
        site.disk.make_unreadable(offsets_segment(*partition))?;
    }
    site.store = Some(site.options().open(DIR)?);
    Ok(site)
}

/// Returns the files of `disk` on a device that can read all of them.
fn readable(disk: &SimDisk) -> Result<SimDisk> {
    let sound = SimDisk::new(1);
    for file in disk.files() {
        sound.write_file(&file, disk.read_file(&file)?)?;
    }
    Ok(sound)
}

fn restart(disk: &SimDisk) -> Result<Site> {
    open_without(&readable(disk)?, &[])
}

fn append_new(site: &Site) -> Result<()> {
    site.partition()?.append(["new"; 3].map(record), None, Acks::All)?;
    site.store().topic("t")?.sync()
}

fn committed(site: &Site, group: &str) -> Result<Option<i64>> {
    Ok(site.store().group(group).lag_of(["t"])?.partitions[0].committed)
}

fn has_file(disk: &SimDisk) -> bool {
    disk.files().contains(&FILE.into())
}

/// Returns a store that has recovered `t` after the loss of two records, and could not write the move of the group `g`.
fn with_unwritten_move() -> Result<Site> {
    let site = Site::with(TopicConfig::keep_all().durability(Durability::PageCache), &["kept"]);
    site.store().sync()?;
    site.write(&["lost", "lost"]);
    site.store().group("g").commit_offsets([("t", 0, 3)])?;
    let (once, sticky) = (false, true);
    site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, once);
    site.store().topic("t")?.sync().unwrap_err();
    site.disk.fail_nth(FaultOp::Write, 1, FaultKind::Io, sticky);
    site.store().recover("t", 0)?;
    site.disk.clear_faults();
    Ok(site)
}

#[test]
fn groups_whose_offsets_were_unreadable_get_the_records_of_several_runs() -> Result<()> {
    let mut disk = with_lost_tail()?;
    let mut contents = Vec::new();
    for _ in 0..3 {
        let site = open_without(&disk, &[0, 1])?;
        append_new(&site)?;
        disk = after_power_cut(&site.killed());
        contents.push(disk.read_file(FILE)?);
    }
    assert!(contents.iter().all(|content| *content == contents[0]));
    let site = restart(&disk)?;
    assert!(!has_file(&site.disk));
    for group in GROUPS {
        assert_eq!(committed(&site, group)?, Some(1), "{group}");
    }
    Ok(())
}

#[test]
fn a_group_with_readable_offsets_keeps_its_commit_of_new_records() -> Result<()> {
    let site = open_without(&with_lost_tail()?, &[1])?;
    append_new(&site)?;
    site.store().group(GROUPS[0]).commit_offsets([("t", 0, 4)])?;
    let site = restart(&site.killed())?;
    assert_eq!([committed(&site, GROUPS[0])?, committed(&site, GROUPS[1])?], [Some(4), Some(1)]);
    Ok(())
}

#[test]
fn no_crash_in_an_append_or_a_commit_skips_records_or_undoes_the_commit() -> Result<()> {
    let site = with_unwritten_move()?;
    site.disk.record_states(true);
    append_new(&site)?;
    site.store().group("g").commit_offsets([("t", 0, 4)])?;
    let committed_at = site.disk.op_count();
    site.clock.advance(RETRY_PAUSE);
    site.store().maintain()?;
    assert!(!has_file(&site.disk));
    for point in site.disk.crash_points() {
        for disk in point.states(4, 1).chain([point.killed(1)]) {
            let found = committed(&open_without(&disk, &[])?, "g")?;
            let may_lack_commit = point.op() < committed_at;
            assert!(found == Some(4) || may_lack_commit && found == Some(1), "{}: {found:?}", point.op());
        }
    }
    Ok(())
}

#[test]
fn an_append_fails_while_the_end_cannot_be_persisted() -> Result<()> {
    let is_sticky = false;
    for op in [FaultOp::Create, FaultOp::Write, FaultOp::SyncData, FaultOp::Rename, FaultOp::SyncDir] {
        let site = with_unwritten_move()?;
        site.disk.fail_nth(op, 1, FaultKind::Io, is_sticky);
        append_new(&site).unwrap_err();
        assert_eq!(site.partition()?.try_log_end_offset()?, 1, "{op:?}");
        append_new(&site)?;
        let restarted = open_without(&after_power_cut(&site.killed()), &[])?;
        assert_eq!(committed(&restarted, "g")?, Some(1), "{op:?}");
    }
    Ok(())
}

#[test]
fn only_the_move_to_the_lowest_end_is_reported() -> Result<()> {
    let site = with_unwritten_move()?;
    site.write(&["new"]);
    let site = open_without(&site.killed(), &[])?;
    let report = site.store().recovery_report();
    let events = Vec::from_iter(report.partitions.iter().flat_map(|partition| &partition.events));
    assert!(matches!(events[..], [RecoveryEvent::OffsetMovedBack { from: 3, to: 1, .. }]), "{events:?}");
    Ok(())
}

#[test]
fn a_close_leaves_no_file_if_it_can_move_the_offsets() -> Result<()> {
    let site = with_unwritten_move()?;
    append_new(&site)?;
    assert!(has_file(&site.disk));
    assert!(!has_file(&site.closed()));
    Ok(())
}

#[test]
fn an_open_that_moves_the_offsets_writes_no_file() -> Result<()> {
    let site = open_without(&with_lost_tail()?, &[])?;
    append_new(&site)?;
    assert!(!has_file(&site.disk));
    Ok(())
}

#[test]
fn a_corrupt_file_does_not_take_the_partition_out_of_service() -> Result<()> {
    let site = open_without(&with_lost_tail()?, &[0, 1])?;
    append_new(&site)?;
    let disk = readable(&site.killed())?;
    disk.rot(FILE, 22, 1)?;
    let site = open_without(&disk, &[])?;
    assert!(!has_file(&site.disk));
    append_new(&site)?;
    assert_eq!(site.partition()?.try_log_end_offset()?, 7);
    Ok(())
}
