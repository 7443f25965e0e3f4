//! Single unreadable blocks in the journal and in segments. Only the crate itself can simulate these.

use std::path::Path;

use super::Repair;
use crate::disk::{FaultKind, FaultOp, SimDisk};
use crate::store::Maintenance;
use crate::{Record, Result, Store, StoreOptions, TopicConfig};

const DIR: &str = "/s";
const COPY: &str = "/copy";
const FRAMES: &str = "/s/logstead-journal/frames-0";
const LOG: &str = "/s/t-0/00000000000000000000.log";
const BLOCK: u64 = 4096;
const JOURNAL_BLOCKS: u64 = 16;
const COMMITS: i64 = 12;

fn options(disk: &SimDisk) -> StoreOptions {
    Store::options().disk(disk).maintenance(Maintenance::Manual)
}

/// Each commit has a record for each partition.
fn filled(options: StoreOptions, partitions: i32, value_bytes: usize) -> Store {
    let store = options.open(DIR).unwrap();
    store.create_topic("t", TopicConfig::keep_all().partitions(partitions as u32)).unwrap();
    let producer = store.producer().unwrap();
    let value = vec![b'v'; value_bytes];
    for _ in 0..COMMITS {
        producer
            .send_all((0..partitions).map(|number| Record::to("t").partition(number).value(&value)))
            .unwrap();
    }
    store
}

fn cut_off(disk: &SimDisk) -> SimDisk {
    disk.crash_points().last().unwrap().states(1, 1).next().unwrap()
}

/// The frames of this journal are in its blocks 1 and 2.
fn cut_off_with_journal() -> SimDisk {
    let disk = SimDisk::new(1);
    let _store = filled(options(&disk).eager_journal((JOURNAL_BLOCKS * BLOCK) as usize, true), 2, 1);
    cut_off(&disk)
}

fn with_bad_block(disk: &SimDisk, file: &str, block: u64) -> SimDisk {
    let disk = disk.kill();
    disk.make_bytes_unreadable(Path::new(file), block * BLOCK..(block + 1) * BLOCK).unwrap();
    disk
}

fn offsets(opened: Result<Store>) -> Result<Vec<i64>> {
    let store = opened?;
    assert!(store.recovery_report().unreadable_files.is_empty());
    store.topic("t")?.partition(0)?.range(..)?.map(|record| Ok(record?.offset())).collect()
}

#[test]
fn a_block_of_the_journal_that_can_hide_no_frame_does_no_harm() {
    let sound = cut_off_with_journal();
    for block in [0, 3, JOURNAL_BLOCKS - 1] {
        let disk = with_bad_block(&sound, FRAMES, block);
        assert!(options(&disk).verify(DIR).unwrap().is_sound());
        assert_eq!(offsets(options(&disk).open_read_only(DIR)).unwrap(), Vec::from_iter(0..COMMITS));
        assert_eq!(offsets(options(&disk).open(DIR)).unwrap(), Vec::from_iter(0..COMMITS));
    }
}

#[test]
fn a_block_that_can_hide_a_frame_stops_each_open_until_the_loss_is_accepted() {
    let sound = cut_off_with_journal();
    let after_corrupt_header = with_bad_block(&sound, FRAMES, 2);
    let last_readable_frame = 2 * BLOCK - 512;
    after_corrupt_header.rot(FRAMES, last_readable_frame, 1).unwrap();
    let cases = [
        (with_bad_block(&sound, FRAMES, 1), 0),
        (with_bad_block(&sound, FRAMES, 2), 8),
        (after_corrupt_header, 7),
    ];
    for (disk, earlier_frames) in cases {
        let frames = disk.read_file(FRAMES).unwrap();
        let repair = Repair::default().options(options(&disk));
        let errors = [
            options(&disk).open(DIR).err(),
            options(&disk).open_read_only(DIR).err(),
            repair.execute(DIR).err(),
        ];
        for error in errors {
            assert!(error.unwrap().to_string().ends_with("\"logstead repair --accept-loss --execute\""));
        }
        assert!(!options(&disk).verify(DIR).unwrap().is_sound());
        let repair = repair.accept_loss(true);
        assert!(!repair.plan(DIR).unwrap().repaired.is_empty());
        assert_eq!(disk.read_file(FRAMES).unwrap(), frames);

        let report = repair.execute(DIR).unwrap();
        assert!(report.remaining.is_empty() && !report.repaired.is_empty(), "{report:?}");
        assert!(offsets(options(&disk).open(DIR)).unwrap().starts_with(&Vec::from_iter(0..earlier_frames)));
    }
}

#[test]
fn a_block_of_a_segment_comes_from_a_backup_or_is_given_up_only_on_request() {
    // With the second size, each block begins with a batch.
    for value_bytes in [900, 954] {
        let disk = SimDisk::new(1);
        let store = filled(options(&disk), 1, value_bytes);
        let crashed = [cut_off(&disk), disk.kill()];
        store.checkpoint(COPY).unwrap();
        store.close().unwrap();
        for block in 0..3 {
            for sound in crashed.iter().chain([&disk]) {
                check_is_given_up_on_request(&with_bad_block(sound, LOG, block));
            }
            let disk = with_bad_block(&disk, LOG, block);
            assert!(
                Repair::from_checkpoint(COPY).options(options(&disk)).execute(DIR).unwrap().is_complete()
            );
            assert_eq!(offsets(options(&disk).open(DIR)).unwrap(), Vec::from_iter(0..COMMITS));
        }
    }
}

#[test]
fn a_block_that_fails_the_replay_of_the_journal_does_not_prevent_the_repair() {
    let sound = SimDisk::new(1);
    let _store = filled(options(&sound).eager_journal((JOURNAL_BLOCKS * BLOCK) as usize, true), 2, 900);
    for block in 0..3 {
        let disk = with_bad_block(&sound, LOG, block);
        let repair = |accepts_loss| {
            // A real device fails a write to a part of such a block.
            disk.fail_nth(FaultOp::Write, 1, FaultKind::Io, false);
            Repair::default().options(options(&disk).flush_threads(1)).accept_loss(accepts_loss).execute(DIR)
        };
        let error = repair(false).unwrap_err();
        assert!(error.to_string().contains("--accept-loss"), "{error}");
        assert_eq!(disk.read_file(LOG).unwrap(), sound.read_file(LOG).unwrap());
        assert!(repair(true).unwrap().is_complete());
        assert_eq!(offsets(options(&disk).open(DIR)).unwrap(), Vec::from_iter(0..COMMITS));
    }
}

fn check_is_given_up_on_request(disk: &SimDisk) {
    const BATCHES_IN_A_BLOCK_MAX: usize = 6;
    let bytes = disk.read_file(LOG).unwrap();
    let repair = Repair::default().options(options(disk));
    assert!(!repair.execute(DIR).unwrap().is_complete());
    assert!(!options(disk).verify(DIR).unwrap().is_sound());
    assert_eq!(disk.read_file(LOG).unwrap(), bytes);

    let report = repair.accept_loss(true).execute(DIR).unwrap();
    assert!(report.remaining.is_empty(), "{report:?}");
    let is_listed = |offset: &i64| report.lost.iter().any(|loss| loss.offsets.contains(offset));
    let (listed, kept): (Vec<_>, Vec<_>) = (0..COMMITS).partition(is_listed);
    assert!(listed.len() <= BATCHES_IN_A_BLOCK_MAX, "{report:?}");
    assert_eq!(offsets(options(disk).open(DIR)).unwrap(), kept);
}
