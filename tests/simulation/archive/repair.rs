//! A repair puts back what a backup has, keeps what is newer, and gives up records only on request.

use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::archive::{Repair, RepairReport, Restore};
use logstead::encryption::Key;
use logstead::testing::{FaultKind, FaultOp};
use logstead::{Acks, CleanupPolicy, ErrorKind, ProducerConfig, Record, TopicConfig};

use super::support::{DATA, Site, append, append_numbered, assert_same, directory, numbered, on_request};
use crate::common::{Random, cases, codecs, sample, seed};

/// A closed store with 40 records in four segments. The archive and the checkpoint have the first 25.
fn partly_saved() -> Site {
    let site = Site::new();
    site.disk.set_hard_links(false);
    let (store, archiver) = site.archived(on_request());
    append_numbered(&store, 0..25);
    store.checkpoint("/copy").unwrap();
    archiver.stop().unwrap();
    append_numbered(&store, 25..40);
    store.close().unwrap();
    site
}

fn lost(report: &RepairReport) -> Vec<(i64, i64)> {
    report.lost.iter().map(|loss| (loss.offsets.start, loss.offsets.end)).collect()
}

#[test]
fn damaged_bytes_come_back_from_an_archive_or_a_checkpoint_and_newer_records_stay() {
    let sound = partly_saved();
    for from_archive in [true, false] {
        let first = sound.files(DATA, ".log").remove(0);
        let site = sound.without(|path| *path == first);
        site.rot("record number 023");
        site.disk.make_unreadable(&site.files(DATA, ".log")[0]).unwrap();
        let repair = if from_archive {
            site.repair()
        } else {
            Repair::from_checkpoint("/copy").options(site.options())
        };
        let report = repair.execute(DATA).unwrap();
        assert!(report.is_complete() && report.repaired.len() == 3, "{report:?}");
        assert_same(&site.contents(), &sound.contents());
        assert_eq!(repair.execute(DATA).unwrap(), RepairReport::default());
    }
}

#[test]
fn what_no_source_has_is_listed_and_given_up_only_on_request() {
    for (damaged, kept) in [(&[3, 31][..], [0..31, 32..40]), (&[39], [0..39, 0..0])] {
        let site = partly_saved();
        damaged.iter().for_each(|n| site.rot(&format!("record number {n:03}")));
        let offsets = [(kept[0].end.into(), i64::from(kept[0].end) + 1)];
        for report in [site.repair().plan(DATA).unwrap(), site.repair().execute(DATA).unwrap()] {
            assert!(lost(&report) == offsets && !report.remaining.is_empty(), "{report:?}");
        }
        let report = site.repair().accept_loss(true).execute(DATA).unwrap();
        assert!(lost(&report) == offsets && report.remaining.is_empty(), "{report:?}");
        assert_eq!(site.values(), kept.map(numbered).concat());
        assert_eq!(site.files(DATA, "-0").len(), 1, "the damaged file is kept");
        let (store, archiver) = site.archived(on_request());
        append(&store, "t", "later");
        assert_eq!(store.topic("t").unwrap().partition(0).unwrap().try_log_end_offset().unwrap(), 41);
        archiver.wait().unwrap();
        assert_same(&site.restore(Restore::latest()).unwrap().contents(), &site.contents());
    }
}

#[test]
fn a_lost_directory_comes_back_as_far_as_the_backup_reaches_and_no_offset_is_used_again() {
    let sound = partly_saved();
    let site = sound.without(|path| path.starts_with("/data/t-0"));
    assert_eq!(lost(&site.repair().accept_loss(true).execute(DATA).unwrap()), [(25, 40)]);
    assert_eq!(site.values(), numbered(0..25));
    assert_eq!(site.open().topic("t").unwrap().partition(0).unwrap().try_log_end_offset().unwrap(), 40);

    // After a crash, the partition may have been longer than any other file says.
    let site = sound.without(|path| path.starts_with("/data/t-0") || path.ends_with(".kafka_cleanshutdown"));
    assert_eq!(lost(&site.repair().execute(DATA).unwrap()), [(25, i64::MAX)]);
    assert!(site.files("/data/t-0", "").is_empty());
}

#[test]
fn the_settings_of_topics_come_back() {
    let sound = partly_saved();
    let site = sound
        .without(|path| path.ends_with("data/logstead-topics") || path.ends_with("data/logstead-settings"));
    assert!(Repair::default().options(site.options()).execute(DATA).unwrap_err().is_corrupt());
    assert!(site.repair().execute(DATA).unwrap().is_complete());
    assert_same(&site.contents(), &sound.contents());
}

#[test]
fn a_backup_with_another_history_is_not_used() {
    let site = Site::new();
    site.open().close().unwrap();
    let other = site.with(site.disk.kill());
    let (store, _) = other.archived(on_request());
    append_numbered(&store, 100..105);
    store.close().unwrap();
    append_numbered(&site.open(), 0..5);
    site.rot("record number 002");
    let report = other.repair().options(site.options()).execute(DATA).unwrap();
    assert!(lost(&report) == [(2, 3)] && report.remaining[0].why.contains("other records"), "{report:?}");
}

#[test]
fn an_open_store_is_not_repaired() {
    let site = partly_saved();
    let _store = site.open();
    assert!(matches!(site.repair().execute(DATA).unwrap_err().kind(), ErrorKind::Locked { .. }));
    assert!(matches!(site.repair().execute("/nowhere").unwrap_err().kind(), ErrorKind::NotAStore { .. }));
}

#[test]
fn a_repair_that_a_crash_or_a_full_disk_has_interrupted_can_be_repeated() {
    let (site, seed) = (partly_saved(), seed());
    ["record number 003", "record number 031"].iter().for_each(|value| site.rot(value));
    let mut interrupted = Vec::new();
    for nth in sample(1..12, 4) {
        let full = site.with(site.disk.kill());
        full.disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        let _ = full.repair().accept_loss(true).execute(DATA);
        interrupted.push(full.disk.kill());
    }
    site.disk.record_states(true);
    site.repair().accept_loss(true).execute(DATA).unwrap();
    interrupted.extend(
        sample(site.disk.crash_points(), 15).iter().flat_map(|moment| moment.states(cases(1, 3), seed)),
    );
    for site in interrupted.into_iter().map(|disk| site.with(disk)) {
        let report = site.repair().accept_loss(true).execute(DATA).unwrap();
        assert!(report.remaining.is_empty(), "{report:?}");
        assert_eq!(site.values(), [0..31, 32..40].map(numbered).concat());
    }
}

#[test]
fn each_lost_segment_of_a_compacted_topic_comes_back() {
    let sound = Site::new();
    let (store, _) = sound.archived(on_request());
    store
        .create_topic("c", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(500))
        .unwrap();
    for (n, value) in numbered(0..24).iter().enumerate() {
        append(&store, "c", value);
        if n == 10 {
            store.compact_now("c").unwrap();
        }
    }
    store.close().unwrap();
    for log in sound.files("/data/c-0", ".log") {
        let site = sound.without(|path| *path == log);
        assert!(site.repair().execute(DATA).unwrap().is_complete(), "{log:?}");
        assert_same(&site.contents(), &sound.contents());
    }
}

#[test]
fn a_backup_of_another_store_is_refused_before_anything_is_given_up() {
    let (site, other) = (partly_saved(), partly_saved());
    site.rot("record number 003");
    let error = other.repair().accept_loss(true).options(site.options()).execute(DATA).unwrap_err();
    assert!(error.to_string().contains("a backup of another store"), "{error}");
    assert!(site.repair().execute(DATA).unwrap().is_complete());
}

#[test]
fn each_small_file_of_a_partition_is_verified_and_repaired() {
    let sound = Site::new();
    let store = sound.options().keyring(Key::from_bytes([7; 32])).open(DATA).unwrap();
    store.create_topic("t", TopicConfig::default().segment_bytes(1_000).encrypted()).unwrap();
    let named = store.producer_with(ProducerConfig::default().producer_name("import")).unwrap();
    named.send(Record::to("t").value("named")).unwrap();
    named.close().unwrap();
    append_numbered(&store, 0..20);
    store.erase_records("t", |record| record.offset() == 3).unwrap();
    store.delete_records("t", 0, 2).unwrap();
    store.update_topic("t", store.topic("t").unwrap().config().partitions(2)).unwrap();
    store.archive_to(directory(&sound.disk), on_request()).unwrap().stop().unwrap();
    store.close().unwrap();
    // The others belong to a segment, or are hints.
    let is_small = |name: &str| {
        !name.contains("00000")
            && !["logstead-committed", "logstead-progress", "logstead-restart", "logstead-start.copy"]
                .contains(&name)
    };
    let mut files = sound.files("/data/t-0", "");
    files.retain(|file| is_small(file.file_name().unwrap().to_str().unwrap()));
    assert_eq!(files.len(), 6, "{files:?}");
    for file in files {
        let damaged = || {
            let site = sound.without(|_| false);
            site.disk.rot(&file, 0, 1).unwrap();
            site
        };
        let site = damaged();
        let found = site.options().verify(DATA).unwrap().damaged;
        assert_eq!(found.iter().filter(|finding| finding.file == file).count(), 1, "{file:?}: {found:?}");
        let report = site.repair().execute(DATA).unwrap();
        assert!(report.is_complete() && site.options().verify(DATA).unwrap().is_sound(), "{report:?}");
        if file.ends_with("logstead-keys") {
            assert_eq!(site.disk.read_file(&file).unwrap(), sound.disk.read_file(&file).unwrap());
            let site = damaged();
            let report = Repair::default().options(site.options()).execute(DATA).unwrap();
            assert!(report.is_complete() && site.options().verify(DATA).unwrap().is_sound(), "{report:?}");
        }
    }
}

#[test]
fn the_last_round_has_the_segments_that_closing_the_store_has_compacted() {
    let site = Site::new();
    let store = site.options().maintenance(Maintenance::Threads).open(DATA).unwrap();
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(1_000);
    store.create_topic("t", config).unwrap();
    let _archiver = store.archive_to(directory(&site.disk), on_request()).unwrap();
    append_numbered(&store, 0..40);
    store.close().unwrap();
    assert!(site.values().len() < 40, "closing has compacted nothing");
    assert_same(&site.restore(Restore::latest()).unwrap().contents(), &site.contents());
}

#[test]
fn a_segment_that_was_compacted_after_the_last_round_is_repaired_with_the_same_bytes() {
    let mut random = Random(seed());
    for case in 0..cases(6, 300) {
        let site = Site::new();
        let (store, archiver) = site.archived(on_request());
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
        store.update_topic("t", config.compression(codecs()[case % codecs().len()])).unwrap();
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        for step in 0..30 {
            let keys = Vec::from_iter(
                (0..=random.below(4)).map(|_| (random.below(40).to_string(), random.one_in(8))),
            );
            let records = keys.iter().map(|(key, is_deleted)| match is_deleted {
                true => Record::to("t").key(key),
                false => Record::to("t").key(key).value("a value"),
            });
            partition.append(records, None, Acks::All).unwrap();
            if step == 15 && random.one_in(2) {
                store.compact_now("t").unwrap();
            }
        }
        archiver.stop().unwrap();
        store.compact_now("t").unwrap();
        let sound = site.with(site.disk.kill());
        let (damaged, logs) = (site.with(site.disk.kill()), site.files(DATA, ".log"));
        let log = &logs[random.below(logs.len() as u64 - 1) as usize];
        let bytes = site.disk.read_file(log).unwrap();
        // Only this field of a batch has the time at which its tombstones are removed.
        const BASE_TIMESTAMP: std::ops::Range<usize> = 27..35;
        let length = |at: &usize| Some(u32::from_be_bytes(*bytes.get(at + 8..)?.first_chunk()?) as usize);
        let starts = Vec::from_iter(std::iter::successors(Some(0), |at| Some(at + 12 + length(at)?)));
        let is_in_horizon = |at: &usize| {
            starts.iter().any(|start| at.checked_sub(*start).is_some_and(|at| BASE_TIMESTAMP.contains(&at)))
        };
        let places = Vec::from_iter((0..bytes.len()).filter(|at| !is_in_horizon(at)));
        let Some(at) = places.get(random.below(places.len() as u64) as usize) else { continue };
        damaged.disk.rot(log, *at as u64, 1).unwrap();
        let report = damaged.repair().execute(DATA).unwrap();
        assert!(report.is_complete(), "case {case}: {report:?}");
        assert_same(&damaged.contents(), &sound.contents());
    }
}

#[test]
fn a_tombstone_with_a_damaged_header_is_repaired_after_many_compactions() {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    let delete =
        |key: u32| partition.append([Record::to("t").key(&key.to_string())], None, Acks::All).unwrap();
    delete(0);
    archiver.stop().unwrap();
    // Each compaction gives its tombstone another time of removal.
    for key in 1..=10 {
        store.compact_now("t").unwrap();
        site.clock.advance(Duration::from_secs(60));
        delete(key);
    }
    let (sound, damaged) = (site.with(site.disk.kill()), site.with(site.disk.kill()));
    const HIGH_BYTE_OF_COUNT: u64 = 57;
    damaged.disk.rot(&site.files(DATA, ".log")[0], HIGH_BYTE_OF_COUNT, 0x80).unwrap();
    let report = damaged.repair().execute(DATA).unwrap();
    assert!(report.is_complete(), "{report:?}");
    assert_same(&damaged.contents(), &sound.contents());
}

#[test]
fn a_backup_from_before_an_erasure_brings_back_only_what_was_not_erased() {
    use logstead::events::{Event, Events, Expected};
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    let events = Events::open(&store, "e").unwrap();
    for (stream, data) in [("a", "first to keep"), ("b", "the secret"), ("a", "second to keep")] {
        events.append(stream, Expected::Any, [Event::new("noted", data)]).unwrap();
    }
    archiver.stop().unwrap();
    events.erase(["b"]).unwrap();
    store.close().unwrap();
    let (log, _) = site.find(DATA, "first to keep").unwrap();
    let damaged = site.without(|path| *path == log);
    assert!(damaged.repair().execute(DATA).unwrap().is_complete());
    assert_eq!(damaged.find(DATA, "the secret"), None);
    assert_same(&damaged.contents(), &site.contents());
}

#[test]
fn settings_from_a_backup_keep_the_partitions_that_were_added_since() {
    let sound = partly_saved();
    let store = sound.open();
    store.update_topic("t", TopicConfig::default().partitions(3)).unwrap();
    store.close().unwrap();
    let site = sound
        .without(|path| path.ends_with("data/logstead-topics") || path.ends_with("data/logstead-settings"));
    assert!(site.repair().execute(DATA).unwrap().is_complete());
    assert_same(&site.contents(), &sound.contents());
}

#[test]
fn no_record_is_given_up_before_its_damaged_file_is_kept() {
    let damaged = Site::new();
    append_numbered(&damaged.open(), 0..3);
    damaged.rot("record number 001");
    for nth in 1..=8 {
        let site = damaged.with(damaged.disk.kill());
        site.disk.fail_nth(FaultOp::Write, nth, FaultKind::Io, false);
        let outcome = Repair::default().options(site.options()).accept_loss(true).execute(DATA);
        assert!(site.find(DATA, "number 001").is_some(), "write {nth}: {outcome:?}");
    }
}

#[test]
fn a_marker_replaces_no_record_with_the_same_key_when_a_compaction_is_repeated() {
    const KEY_OF_COMMIT_MARKER: [u8; 4] = 1_u32.to_be_bytes();
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    store.update_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let kept = Record::to("t").key(&KEY_OF_COMMIT_MARKER).value("to keep");
    let other = Record::to("t").key("other").value("to replace");
    store.topic("t").unwrap().partition(0).unwrap().append([kept, other], None, Acks::All).unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    txn.send(other).unwrap();
    txn.commit().unwrap();
    store.sync().unwrap();
    archiver.stop().unwrap();
    store.compact_now("t").unwrap();
    store.close().unwrap();
    site.rot("to keep");
    let report = site.repair().execute(DATA).unwrap();
    assert!(report.is_complete(), "{report:?}");
    assert_eq!(site.values(), ["to keep", "to replace"]);
}
