//! The exchange of segments after a compaction. A broker that finds it interrupted goes only by the names of the files,
//! so no power cut may show a step before the previous one is complete.

use logstead::admin::RecoveryEvent;
use logstead::testing::{CrashPoint, SimDisk};
use logstead::{Result, TopicConfig};

use super::{
    DIR, Logs, check_order, check_states, compacted, fill, options, points_of, read_logs, segment_file,
    store_with,
};

/// The `.log`, the two indexes and the digest.
const NEW_FILES: usize = 4;

/// The base of the second old segment.
const SECOND: i64 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Manifest {
    NotBegun,
    Begun,
    Done,
}

fn manifest(disk: &SimDisk) -> Manifest {
    let text = String::from_utf8(disk.read_file("/data/t-0/logstead-cleaned").unwrap_or_default()).unwrap();
    if text.contains("\nswap ") {
        Manifest::Begun
    } else if text.contains("\nexchanges 1\n") {
        Manifest::Done
    } else {
        Manifest::NotBegun
    }
}

fn count(disk: &SimDisk, suffix: &str) -> usize {
    disk.files().iter().filter(|file| file.extension().is_some_and(|found| found == suffix)).count()
}

fn has(disk: &SimDisk, base: i64, suffix: &str) -> bool {
    disk.read_file(segment_file(base, suffix)).is_ok()
}

/// Merges two segments into one. Returns the logs from before, and the moments of the compaction.
fn merge() -> Result<(Logs, Vec<CrashPoint>)> {
    let (disk, store) = store_with(compacted())?;
    fill(&store, 5)?;
    store.update_topic("t", TopicConfig::default().segment_bytes(10_000))?;
    let logs = read_logs(&store)?;
    let points = points_of(&disk, || store.compact_now("t"))?;
    assert!(manifest(&disk) == Manifest::Done && !has(&disk, SECOND, "log"), "{:?}", disk.files());
    Ok((logs, points))
}

/// Checks the steps that `src/log/compact/swap.rs` lists.
fn check_steps(points: &[CrashPoint]) {
    let has_deleted = |disk: &SimDisk| count(disk, "deleted") > 0;
    let has_no_old = |disk: &SimDisk| {
        ["log", "index", "timeindex"].iter().all(|suffix| !has(disk, 0, suffix) && !has(disk, SECOND, suffix))
    };
    let has_new_log = |disk: &SimDisk| has(disk, 0, "log.deleted") && has(disk, 0, "log");
    let is_done = |disk: &SimDisk| manifest(disk) == Manifest::Done;
    check_order(points, |disk| manifest(disk) == Manifest::Begun, |disk| count(disk, "swap") > 0);
    check_order(points, |disk| count(disk, "swap") == NEW_FILES, has_deleted);
    check_order(points, has_no_old, has_new_log);
    check_order(points, has_new_log, |disk| has_new_log(disk) && count(disk, "swap") < NEW_FILES - 1);
    check_order(points, |disk| has_new_log(disk) && count(disk, "swap") == 0, is_done);
    check_order(points, is_done, |disk| !has(disk, SECOND, "log") && !has(disk, SECOND, "log.deleted"));
}

#[test]
fn no_power_cut_shows_the_steps_of_an_exchange_out_of_order() -> Result<()> {
    let (_, points) = merge()?;
    check_steps(&points);
    // This run is killed before the name of its manifest is synced, and the next one does the steps.
    let mut kills = points.iter().map(|point| point.killed(1));
    let disk = kills.find(|disk| manifest(disk) == Manifest::Begun).unwrap();
    check_steps(&points_of(&disk, || options(&disk).open(DIR))?);
    Ok(())
}

#[test]
fn the_old_segments_come_back_through_a_power_cut_if_the_new_one_is_damaged() -> Result<()> {
    let (logs, points) = merge()?;
    let mut kills = points.iter().map(|point| point.killed(1));
    let disk = kills.rfind(|disk| has(disk, 0, "log.swap")).unwrap();
    disk.rot(segment_file(0, "log.swap"), 100, 1)?;
    let points = points_of(&disk, || {
        let store = options(&disk).open(DIR)?;
        let report = store.recovery_report();
        let mut events = report.partitions.iter().flat_map(|partition| &partition.events);
        assert!(events.any(|event| matches!(event, RecoveryEvent::SwapUndone { .. })), "{report}");
        Ok(store)
    })?;
    // A broker removes `.deleted` files, and would put a `.swap` index in the place of an old one.
    check_order(&points, |disk| count(disk, "deleted") == 0, |disk| count(disk, "swap") < NEW_FILES);
    check_order(&points, |disk| count(disk, "swap") == 0, |disk| manifest(disk) == Manifest::Done);
    check_states(&points, 4, |disk| {
        assert_eq!(read_logs(&options(disk).open(DIR).unwrap()).unwrap(), logs);
    });
    Ok(())
}
