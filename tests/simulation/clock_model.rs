//! Runs a store on a machine whose wall clock is wrong at a boot, jumps, and is corrected in steps. The model knows the
//! real time of each write, and checks both sides: no record goes early, and all go in the end.
//!
//! The clock is wrong by more than a day, because a smaller error is accepted sooner, and for less than a day.

use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Partition, Record, Store, TopicConfig};

use crate::common::{Random, cases, manual, seed};

const DIR: &str = "/data";
const CLOCK_FILE: &str = "/data/logstead-clock";
const START_MS: i64 = 1_900_000_000_000;
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;

/// How far the wall clock may differ from the steady one before the store notices it.
const TOLERANCE_MS: i64 = 300_000;

/// In these rare stories the file is lost while the clock is ahead, and the clock is soon wrong again.
const SEEDS_WITH_LOST_FILE: [u64; 6] = [1005, 1012, 1060, 1180, 1613, 1784];

struct Machine {
    random: Random,
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    real_ms: i64,
    retention_ms: i64,
    /// The real time at which each record was written.
    written: Vec<i64>,
    /// What the clock showed at each write, boot and jump. A segment can have any of these times.
    shown: Vec<i64>,
    story: Vec<String>,
}

fn millis(ms: i64) -> Duration {
    Duration::from_millis(ms as u64)
}

/// Starts a machine, whose steady clock begins at zero.
fn boot(disk: &SimDisk, wall_ms: i64) -> (ManualClock, Store) {
    let clock = ManualClock::new(0);
    clock.jump(wall_ms);
    disk.set_time_ms(wall_ms);
    let store = manual(&clock).disk(disk).open(DIR).unwrap();
    (clock, store)
}

impl Machine {
    fn new(seed: u64) -> Machine {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let (clock, store) = boot(&disk, START_MS);
        let retention_ms = (1 + random.below(5) as i64) * DAY_MS;
        let policy = if random.one_in(3) { CleanupPolicy::COMPACT_DELETE } else { CleanupPolicy::DELETE };
        let config = TopicConfig::default().retention(millis(retention_ms)).cleanup_policy(policy);
        store.create_topic("t", config).unwrap();
        let story = vec![format!("seed {seed}, retention {retention_ms} ms, {policy}")];
        Machine {
            random,
            disk,
            clock,
            store,
            real_ms: START_MS,
            retention_ms,
            written: Vec::new(),
            shown: Vec::new(),
            story,
        }
    }

    fn tell(&mut self, what: &str) {
        self.shown.push(self.clock.now_ms());
        let hours = |ms: i64| ms as f64 / HOUR_MS as f64;
        let (real, error) = (hours(self.real_ms - START_MS), hours(self.clock.now_ms() - self.real_ms));
        self.story.push(format!("hour {real:.2}, wrong by {error:.2}: {what}"));
    }

    fn partition(&self) -> Partition {
        self.store.topic("t").unwrap().partition(0).unwrap()
    }

    fn start(&self) -> usize {
        self.partition().try_log_start_offset().unwrap() as usize
    }

    fn write(&mut self) {
        let key = self.written.len().to_string();
        let mut record = Record::to("t").key(&key).value("v");
        if self.random.one_in(3) {
            record = record.timestamp_ms(START_MS - 400 * DAY_MS);
        }
        self.partition().append([record], None, Acks::All).unwrap();
        self.tell(&format!("offset {key} is written"));
        self.written.push(self.real_ms);
    }

    fn clean(&mut self) {
        self.store.maintain().unwrap();
        self.store.run_retention_now().unwrap();
        let Some(last_deleted) = self.start().checked_sub(1) else { return };
        let age_ms = self.real_ms - self.written[last_deleted];
        let story = self.story.join("\n");
        assert!(age_ms >= self.retention_ms - TOLERANCE_MS, "{story}\n{last_deleted} went after {age_ms} ms");
    }

    fn pass(&mut self, ms: i64) {
        self.real_ms += ms;
        self.clock.advance(millis(ms));
        self.disk.set_time_ms(self.clock.now_ms());
    }

    fn work(&mut self, hours: u64) {
        for _ in 0..hours {
            if self.random.one_in(2) {
                self.write();
            }
            self.clean();
            self.pass(HOUR_MS);
        }
    }

    fn set_error(&mut self, error_ms: i64) {
        self.clock.jump(self.real_ms + error_ms - self.clock.now_ms());
        self.pass(0);
        self.tell("the clock is set");
    }

    /// Ends the program by a close or a kill, and boots again after `downtime_ms`.
    fn reboot(&mut self, downtime_ms: i64, error_ms: i64, may_lose_file: bool) {
        // The store knows only the changes of the clock that it has seen.
        self.clean();
        if self.random.one_in(2) {
            self.store.clone().close().unwrap();
        }
        self.disk = self.disk.kill();
        let harm = self.random.below(if may_lose_file { 4 } else { 1 });
        match harm {
            1 => self.disk.delete_file(CLOCK_FILE).unwrap(),
            2 => self.disk.rot(CLOCK_FILE, 20, 1).unwrap(),
            _ => {}
        }
        self.real_ms += downtime_ms;
        (self.clock, self.store) = boot(&self.disk, self.real_ms + error_ms);
        self.tell(if matches!(harm, 1 | 2) { "a boot without the file" } else { "a boot" });
        self.clean();
    }

    /// The clock is wrong for up to 18 hours, from a boot or a jump on, and is corrected in up to three steps.
    fn have_wrong_clock(&mut self) {
        let days = [-20_000, -900, -30, -6, 6, 30, 900];
        let error_ms = days[self.random.below(days.len() as u64) as usize] * DAY_MS;
        let steps = 1 + self.random.below(3) as i64;
        for step in (0..=steps).rev() {
            if self.random.one_in(2) {
                // Where the file is lost, the store cannot know that a clock is behind.
                self.reboot(60_000, error_ms * step / steps, error_ms > 0 && step == steps);
            } else {
                self.set_error(error_ms * step / steps);
            }
            let hours = 1 + self.random.below(5);
            self.work(hours);
        }
    }
}

#[test]
fn no_record_goes_early_and_all_go_in_the_end_whatever_the_clock_does() {
    let random_seeds = (0..cases(12, 400) as u64).map(|case| seed() * 1_000 + case);
    for seed in random_seeds.chain(SEEDS_WITH_LOST_FILE) {
        let mut machine = Machine::new(seed);
        for _ in 0..4 {
            let hours = 1 + machine.random.below(30);
            machine.work(hours);
            if machine.random.one_in(3) {
                let downtime_ms = machine.random.below(3 * DAY_MS as u64) as i64;
                machine.reboot(downtime_ms, 0, true);
                machine.work(25);
            }
            machine.have_wrong_clock();
        }
        // A doubt lasts a day, and a segment is written for a quarter of the retention.
        let longest_ms = DAY_MS + machine.retention_ms * 5 / 4;
        let mut end_ms = machine.real_ms + longest_ms;
        // A time from the future counts if the clock reaches it while the segment is still there.
        machine.shown.sort_unstable();
        for shown_ms in &machine.shown {
            if *shown_ms <= end_ms + HOUR_MS {
                end_ms = end_ms.max(shown_ms + longest_ms);
            }
        }
        while machine.real_ms <= end_ms && machine.start() < machine.written.len() {
            machine.pass(3 * HOUR_MS);
            machine.clean();
        }
        assert_eq!(machine.start(), machine.written.len(), "{}", machine.story.join("\n"));
    }
}
