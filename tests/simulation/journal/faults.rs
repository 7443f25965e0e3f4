//! Damage to the journal is reported by every route. A full disk and a failed later sync only delay its records.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use logstead::archive::{ArchiveConfig, Directory, Repair};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{ErrorKind, Record, Store, TopicConfig};

use super::{DIR, JOURNAL, PARTITIONS, Site, assert_has_all, contains, eager, has_journal, numbers, plain};
use crate::common::{after_power_cut, cases, is_poisoned, sample, seed, telling, used};

/// Returns the new content of a file of the journal, or `None` if it is lost.
type Damage = fn(&str, Vec<u8>) -> Option<Vec<u8>>;

fn zeroed(name: &str, mut bytes: Vec<u8>, at: usize) -> Option<Vec<u8>> {
    if name == "frames-0" {
        bytes[at..at + 512].fill(0);
    }
    Some(bytes)
}

const DAMAGES: [(&str, Damage); 9] = [
    ("no directory", |_, _| None),
    ("no file", |name, bytes| (name != "frames-0").then_some(bytes)),
    ("an empty file", |name, bytes| Some(if name == "frames-0" { Vec::new() } else { bytes })),
    ("two empty files", |_, _| Some(Vec::new())),
    ("only headers", |_, bytes| Some(bytes[..4096].to_vec())),
    ("cut after a frame", |_, bytes| Some(bytes[..4096 + 512].to_vec())),
    ("no header", |name, bytes| zeroed(name, bytes, 0)),
    ("no first frame", |name, bytes| zeroed(name, bytes, 4096)),
    ("no second frame", |name, bytes| zeroed(name, bytes, 4096 + 512)),
];

/// Returns a copy without the file of the lock.
fn damaged(disk: &SimDisk, damage: Damage) -> SimDisk {
    let copy = SimDisk::new(seed());
    for file in disk.files().iter().filter(|file| !file.ends_with(".lock")) {
        let (name, bytes) = (file.file_name().unwrap().to_str().unwrap(), disk.read_file(file).unwrap());
        let bytes = if file.starts_with(JOURNAL) { damage(name, bytes) } else { Some(bytes) };
        bytes.into_iter().for_each(|bytes| copy.write_file(file, bytes).unwrap());
    }
    copy.crash(seed())
}

fn names_journal(store: &Store) -> bool {
    let journal = std::path::absolute(JOURNAL).unwrap();
    store.recovery_report().unreadable_files.iter().any(|file| file.starts_with(&journal))
}

/// Asks everyone who can judge the journal.
fn assert_reported(disk: &SimDisk, expected: bool) {
    let (disk, is_journal) = (disk.kill(), |file: &Path| file.ends_with("logstead-journal"));
    let options = || plain().disk(&disk);
    assert_eq!(options().verify(DIR).unwrap().damaged.iter().any(|found| is_journal(&found.file)), expected);
    let reader = options().open_read_only(DIR).unwrap();
    assert_eq!(names_journal(&reader), expected);
    let place = Directory::with_options("/archive", options());
    let archived = reader.archive_to(place, ArchiveConfig::default()).and_then(|it| it.stop());
    for backup in [reader.checkpoint("/copy").map(drop), archived.map(drop)] {
        assert_eq!(backup.is_err_and(|error| error.to_string().contains("logstead-journal")), expected);
    }
    let repair = Repair::default().options(options());
    for report in [repair.plan(DIR).unwrap(), repair.execute(DIR).unwrap()] {
        assert_eq!(report.remaining.iter().any(|found| is_journal(&found.file)), expected, "{report:?}");
    }
    assert_eq!(names_journal(&options().open(DIR).unwrap()), expected);
}

#[test]
fn damage_to_the_journal_is_reported_to_everyone_until_a_writer_was_told() {
    let cut = after_power_cut(&Site::journaled().disk);
    assert_reported(&damaged(&cut, |_, bytes| Some(bytes)), false);
    for (number, (what, damage)) in DAMAGES.into_iter().enumerate() {
        let check = || {
            let disk = damaged(&cut, damage);
            assert_reported(&disk, true);
            // This program does not look at the report.
            disk.set_capacity((number % 2 == 1).then(|| used(&disk)));
            disk.record_states(true);
            plain().disk(&disk).open(DIR).unwrap().close().unwrap();
            for point in sample(disk.crash_points(), 12) {
                for disk in point.states(2, seed()).chain([point.killed(1)]) {
                    assert!(names_journal(&plain().disk(&disk).open_read_only(DIR).unwrap()));
                    assert!(names_journal(&plain().disk(&disk).open(DIR).unwrap()));
                }
            }
            disk.record_states(false);
            disk.set_capacity(None);
            assert_reported(&disk, true);
            match number % 3 {
                0 => drop(
                    Repair::default().accept_loss(true).options(plain().disk(&disk)).execute(DIR).unwrap(),
                ),
                _ => assert!(names_journal(&plain().disk(&disk).open(DIR).unwrap())),
            }
            assert_reported(&disk, false);
        };
        telling(|| what.to_owned(), check);
    }
}

#[test]
fn no_crash_makes_a_journal_look_damaged() {
    let mut site = Site::new(plain());
    site.store.close().unwrap();
    site.disk.record_states(true);
    site.store = eager().clock(site.clock.clone()).disk(&site.disk).open(DIR).unwrap();
    site.producer = site.store.producer().unwrap();
    for _ in 0..2 {
        (0..4).for_each(|_| site.flush().unwrap());
        site.wait(5_000);
    }
    site.store.close().unwrap();
    for disk in sample(site.disk.crash_points(), 2).iter().flat_map(|point| point.states(3, seed())) {
        assert!(!names_journal(&plain().disk(&disk).open_read_only(DIR).unwrap()));
        assert!(!names_journal(&plain().disk(&disk).open(DIR).unwrap()));
    }
}

/// Returns the disks that a power cut can leave during `work`, as far as they differ in the journal.
fn journals_during(site: &mut Site, work: impl FnOnce(&mut Site)) -> Vec<SimDisk> {
    site.disk.record_states(true);
    work(site);
    let mut seen = HashSet::new();
    let frames = |disk: &SimDisk| [0, 1].map(|n| disk.read_file(format!("{JOURNAL}/frames-{n}")).unwrap());
    let mut disks = Vec::new();
    for point in site.disk.crash_points() {
        let states = (0..crate::common::plain_or(2, cases(4, 64)))
            .map(|salt| seed() + salt)
            .flat_map(|seed| point.states(40, seed));
        disks.extend(states.filter(|disk| seen.insert(frames(disk))));
    }
    disks
}

fn assert_recovers_without_damage(disk: &SimDisk, committed: usize) {
    let report = plain().disk(disk).verify(DIR).unwrap();
    assert!(report.is_sound(), "{report}");
    let store = plain().disk(disk).open(DIR).unwrap();
    assert!(!names_journal(&store));
    for partition in 0..PARTITIONS {
        assert!(numbers(&store, "t", partition).unwrap().starts_with(&Vec::from_iter(0..committed)));
    }
}

#[test]
fn a_power_cut_that_garbles_a_write_of_a_turnover_is_no_damage() {
    let mut site = Site::journaled();
    let disks = journals_during(&mut site, |site| site.wait(5_000));
    assert!(disks.len() > 10, "{} states", disks.len());
    disks.iter().for_each(|disk| assert_recovers_without_damage(disk, site.written));
}

#[test]
fn a_copy_of_an_earlier_frame_in_the_place_of_an_interrupted_one_is_no_damage() {
    let site = Site::journaled();
    let copy_of_the_first_frame: Damage = |name, mut bytes| {
        if name == "frames-0" {
            bytes.copy_within(4096..4096 + 512, 16 * 1024);
        }
        Some(bytes)
    };
    let disk = damaged(&after_power_cut(&site.disk), copy_of_the_first_frame);
    assert_recovers_without_damage(&disk, site.written);
}

#[test]
fn a_file_that_an_earlier_version_was_emptying_is_no_damage() {
    let site = Site::journaled();
    let being_emptied: Damage = |name, mut bytes| {
        if name == "frames-0" {
            bytes[4096..][..13].copy_from_slice(b"being emptied");
        }
        Some(bytes)
    };
    assert_recovers_without_damage(&damaged(&site.disk.kill(), being_emptied), site.written);
}

#[test]
fn on_a_full_disk_only_the_partitions_that_need_space_wait_for_it() {
    // The records of `big` fill both files of the journal, so these have little to give.
    let mut site = Site::journaled();
    site.store.create_topic("big", TopicConfig::keep_all().partitions(4)).unwrap();
    let count = 9;
    for number in 0..count {
        let value = format!("{number} {:1270}", "");
        site.producer.send_all((0..4).map(|to| Record::to("big").partition(to).value(&value))).unwrap();
    }
    site.transact().unwrap();
    let (cut, mut waited) = (after_power_cut(&site.disk), 0);
    for room in sample((0..60_000).step_by(3_000), 1) {
        let disk = cut.kill();
        disk.set_capacity(Some(used(&disk) + room));
        disk.record_states(true);
        let store = plain().clock(site.clock.clone()).disk(&disk).open(DIR).unwrap();
        let check = |store: &Store, may_wait: bool| {
            assert!(!names_journal(store), "{room}");
            let found = (0..4).map(|partition| match numbers(store, "big", partition) {
                Err(error) if may_wait && matches!(error.kind(), ErrorKind::Full { .. }) => 1,
                found => usize::from(found.unwrap() != Vec::from_iter(0..count)) * 100,
            });
            let waiting: usize = found.sum();
            assert!(waiting <= 4, "{room}");
            waiting
        };
        let waiting = check(&store, true);
        waited += usize::from((1..4).contains(&waiting));
        for point in sample(disk.crash_points(), 40) {
            let disk = point.killed(1).crash(seed());
            disk.set_capacity(None);
            let store = plain().disk(&disk).open(DIR).unwrap();
            check(&store, false);
            assert_has_all(&store, site.written);
        }
        disk.record_states(false);
        // Nobody uses the partitions, and the store completes them nevertheless.
        disk.set_capacity(None);
        site.clock.advance(Duration::from_secs(60));
        store.maintain().unwrap();
        assert!(!has_journal(&disk), "{room}");
        check(&store, false);
        assert_has_all(&store, site.written);
    }
    assert!(waited > 0);
}

#[test]
fn a_topic_that_waits_for_space_can_be_deleted() {
    let mut site = Site::new(eager());
    for number in 0..8 {
        let value = format!("{number} secret {:1270}", "");
        site.producer.send_all(Site::records(&value)).unwrap();
    }
    site.disk = after_power_cut(&site.disk);
    site.disk.set_capacity(Some(used(&site.disk)));
    let store = plain().disk(&site.disk).open(DIR).unwrap();
    assert!((0..PARTITIONS).any(|partition| numbers(&store, "t", partition).is_err()));
    site.disk.set_capacity(Some(used(&site.disk) + 1_000));
    store.delete_topic("t").unwrap();
    assert!(!contains(&site.disk, "secret"));
}

#[test]
fn records_whose_later_sync_fails_are_written_again_and_are_poisoned_until_then() {
    let mut site = Site::new(eager());
    site.flush().unwrap();
    site.wait(5_000);
    (0..2).for_each(|_| site.flush().unwrap());
    site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
    for _ in 0..3 {
        site.clock.advance(Duration::from_secs(60));
        let _ = site.store.maintain();
        for partition in 0..PARTITIONS {
            let partition = site.store.topic("t").unwrap().partition(partition).unwrap();
            let mut scan = partition.scan(0);
            assert_eq!(scan.next().unwrap().unwrap().len(), 1);
            assert!(is_poisoned(&scan.next().unwrap().unwrap_err()));
            assert!(is_poisoned(&partition.get(2).unwrap_err()));
            assert!(is_poisoned(&partition.offset_for_time(i64::MAX).unwrap_err()));
        }
        assert_has_all(&plain().disk(&after_power_cut(&site.disk)).open(DIR).unwrap(), site.written);
    }
    site.disk.clear_faults();
    site.wait(60_000);
    assert!(!has_journal(&site.disk));
    assert_has_all(&site.store, site.written);
    let store = plain().disk(&after_power_cut(&site.disk)).open(DIR).unwrap();
    assert!(!names_journal(&store));
    assert_has_all(&store, site.written);
    // As after any failed sync.
    let send = |partition| site.producer.send(Record::to("t").partition(partition).value("3"))?.wait();
    for partition in 0..PARTITIONS {
        assert!(is_poisoned(&send(partition).unwrap_err()));
        assert_eq!(site.store.recover("t", partition).unwrap(), None);
        send(partition).unwrap();
    }
    assert_has_all(&site.store, 4);
}

#[test]
fn the_failed_sync_of_a_commit_to_one_partition_has_its_earlier_records_written_again_at_once() {
    let site = Site::journaled();
    site.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
    let sent = site.producer.send(Record::to("t").partition(1).value("99")).unwrap();
    assert!(is_poisoned(&sent.wait().unwrap_err()));
    assert!(is_poisoned(&numbers(&site.store, "t", 1).unwrap_err()));
    site.wait(0);
    assert!(!has_journal(&site.disk));
    assert_has_all(&site.store, site.written);
    assert_has_all(&plain().disk(&after_power_cut(&site.disk)).open(DIR).unwrap(), site.written);
}
