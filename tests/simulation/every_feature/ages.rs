//! The stores in which 0.2.0 has left things that wait for a time, with the times of their files.
//!
//! Each has run for ten days with a right clock. The topic `readings` keeps 7 days, and has got a record at the start
//! of each day. Then the machine was booted with a clock that was `right`, a year `ahead`, or 200 days `behind`. It has
//! stored one more reading, and has run for two hours.
//!
//! The compacted topic `prices` has the default settings. Its records are `a`, `b`, `c`, the tombstone of `a`, `d`, the
//! tombstone of `b`, and `e`. The first tombstone is removed. The second is a week old, and waits for the group `slow`,
//! which is at offset 2. The group `current` is at the end, and `report.position` has the position 2.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{Offset, Store};

use super::program::options;
use super::upgrade::OF_AA24DA0A;
use crate::common::telling;

const DIR: &str = "/home/data";
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
const FIRST_DAY_MS: i64 = 1_900_000_000_000;
/// The real time at which the stores were left.
const LEFT_MS: i64 = FIRST_DAY_MS + 10 * DAY_MS + 2 * HOUR_MS;
const RETENTION_MS: i64 = 7 * DAY_MS;
const CLOCK_ERRORS: [(&str, i64); 3] = [("right", 0), ("ahead", 365 * DAY_MS), ("behind", -200 * DAY_MS)];

/// The first run after the upgrade, on a machine that has just booted.
struct Run {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
}

impl Run {
    fn begin(folder: &str, error_ms: i64) -> Run {
        let disk = SimDisk::new(7);
        let bytes = zstd::decode_all(OF_AA24DA0A).unwrap();
        for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
            let mut entry = entry.unwrap();
            let path = entry.path().unwrap().into_owned();
            let Ok(name) = path.strip_prefix(folder) else { continue };
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            disk.set_time_ms(entry.header().mtime().unwrap() as i64 * 1_000);
            disk.write_file(Path::new("/home").join(name), content).unwrap();
        }
        let clock = ManualClock::new(0);
        clock.jump(LEFT_MS + error_ms);
        disk.set_time_ms(clock.now_ms());
        assert!(options(&disk).verify(DIR).unwrap().is_sound());
        let store = options(&disk).clock(clock.clone()).open(DIR).unwrap();
        Run { disk, clock, store }
    }

    fn pass(&self, ms: i64) {
        self.clock.advance(Duration::from_millis(ms as u64));
        self.disk.set_time_ms(self.clock.now_ms());
        self.store.maintain().unwrap();
        self.store.run_retention_now().unwrap();
    }

    fn offsets(&self, topic: &str) -> Vec<Offset> {
        let records = self.store.topic(topic).unwrap().partition(0).unwrap().last(20).unwrap();
        records.iter().map(|record| record.offset()).collect()
    }
}

/// Checks each store, closed and killed, with the clock as it was left and with a right one.
fn check_each(check: impl Fn(Run)) {
    for (clock, left_error_ms) in CLOCK_ERRORS {
        for state in ["closed", "killed"] {
            let folder = format!("ages/{clock}/{state}");
            for error_ms in std::collections::BTreeSet::from([left_error_ms, 0]) {
                telling(
                    || format!("{folder}, wrong by {error_ms} ms"),
                    || check(Run::begin(&folder, error_ms)),
                );
            }
        }
    }
}

#[test]
fn the_upgrade_from_aa24da0a_deletes_no_record_early_and_all_in_the_end() {
    check_each(|run| {
        let mut real_ms = LEFT_MS;
        for step_ms in [0].into_iter().chain([DAY_MS / 2; 13]) {
            run.pass(step_ms);
            real_ms += step_ms;
            let offsets = run.offsets("readings");
            let mut young = (0..=10).filter(|day| real_ms - (FIRST_DAY_MS + day * DAY_MS) <= RETENTION_MS);
            assert!(young.all(|day| offsets.contains(&day)), "{offsets:?} after {} ms", real_ms - LEFT_MS);
        }
        run.pass(DAY_MS / 2 + RETENTION_MS / 4);
        assert_eq!(run.offsets("readings"), [0; 0]);
    });
}

#[test]
fn groups_of_aa24da0a_keep_their_offsets_and_the_tombstone_that_waits_for_one() {
    check_each(|run| {
        run.pass(2 * DAY_MS);
        run.store.compact_now("prices").unwrap();
        assert_eq!(run.offsets("prices"), [2, 4, 5, 6]);
        for (group, offset) in [("slow", 2), ("current", 7)] {
            assert_eq!(run.store.group(group).committed().unwrap()[0].1.offset, offset);
        }
    });
}

#[test]
fn a_group_and_saved_positions_of_aa24da0a_read_on_behind_a_removed_tombstone() {
    for folder in ["ages/right/closed", "ages/right/killed"] {
        let run = Run::begin(folder, 0);
        run.pass(HOUR_MS);
        run.store.compact_now("prices").unwrap();
        let mut member = run.store.group("slow").consumer().unwrap();
        member.subscribe(["prices"]).unwrap();
        let mut report = run.store.consumer().unwrap();
        report.assign_all(["prices"]).unwrap();
        assert!(report.load_positions("/home/report.position").unwrap());
        for mut consumer in [member, report] {
            let mut offsets = Vec::new();
            for _ in 0..10 {
                offsets.extend(consumer.poll(Duration::ZERO).unwrap().iter().map(|record| record.offset()));
            }
            assert_eq!(offsets, [2, 4, 5, 6]);
        }
    }
}
