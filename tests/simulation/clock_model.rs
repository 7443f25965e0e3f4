//! Runs a store on machines that are mostly off, paused, moved, without a battery, or have a wrong clock. The model
//! knows the real time of each write, and checks both sides of the clock's promise:
//!
//! - No record goes early.
//! - With a right clock, each goes within the retention, the span of its segment, and the longest gap since its write.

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

/// A gap can begin this much earlier, because the store does not save each reading of its clock.
const UNSAVED_MS: i64 = HOUR_MS;

struct Write {
    real_ms: i64,
    longest_gap_ms: i64,
}

struct Machine {
    random: Random,
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    real_ms: i64,
    retention_ms: i64,
    /// How far the writes of one segment can be apart.
    span_ms: i64,
    writes: Vec<Write>,
    /// Whether a deletion has to be on time.
    is_punctual: bool,
    story: Vec<String>,
}

fn millis(ms: i64) -> Duration {
    Duration::from_millis(ms as u64)
}

fn open(disk: &SimDisk, wall_ms: i64, uptime_ms: i64) -> (ManualClock, Store) {
    let clock = ManualClock::new(uptime_ms as u64);
    clock.jump(wall_ms - uptime_ms);
    disk.set_time_ms(wall_ms);
    let store = manual(&clock).disk(disk).open(DIR).unwrap();
    (clock, store)
}

impl Machine {
    fn new(seed: u64) -> Machine {
        let mut random = Random(seed);
        let disk = SimDisk::new(seed);
        let (clock, store) = open(&disk, START_MS, 0);
        let retention_ms = (1 + random.below(5) as i64) * DAY_MS;
        let policy = if random.one_in(3) { CleanupPolicy::COMPACT_DELETE } else { CleanupPolicy::DELETE };
        let config = TopicConfig::default().retention(millis(retention_ms)).cleanup_policy(policy);
        store.create_topic("t", config).unwrap();
        let story = vec![format!("seed {seed}, retention {retention_ms} ms, {policy}")];
        // A compaction merges the segments whose last writes are within one span.
        let span_ms = retention_ms / if policy == CleanupPolicy::DELETE { 4 } else { 2 };
        Machine {
            random,
            disk,
            clock,
            store,
            real_ms: START_MS,
            retention_ms,
            span_ms,
            writes: Vec::new(),
            is_punctual: true,
            story,
        }
    }

    fn tell(&mut self, what: &str) {
        let hours = |ms: i64| ms as f64 / HOUR_MS as f64;
        let (real, error) = (hours(self.real_ms - START_MS), hours(self.error_ms()));
        self.story.push(format!("hour {real:.2}, wrong by {error:.2}: {what}"));
    }

    fn error_ms(&self) -> i64 {
        self.clock.now_ms() - self.real_ms
    }

    fn partition(&self) -> Partition {
        self.store.topic("t").unwrap().partition(0).unwrap()
    }

    fn start(&self) -> usize {
        self.partition().try_log_start_offset().unwrap() as usize
    }

    fn write(&mut self) {
        let key = self.writes.len().to_string();
        let mut record = Record::to("t").key(&key).value("v");
        if self.random.one_in(3) {
            record = record.timestamp_ms(START_MS - 400 * DAY_MS);
        }
        self.partition().append([record], None, Acks::All).unwrap();
        self.tell(&format!("offset {key} is written"));
        self.writes.push(Write { real_ms: self.real_ms, longest_gap_ms: 0 });
    }

    fn clean(&mut self) {
        self.store.maintain().unwrap();
        self.store.run_retention_now().unwrap();
        let start = self.start();
        let story = || format!("{}\nhour {}", self.story.join("\n"), (self.real_ms - START_MS) / HOUR_MS);
        if let Some(deleted) = self.writes[..start].last() {
            let age_ms = self.real_ms - deleted.real_ms;
            assert!(age_ms >= self.retention_ms - TOLERANCE_MS, "{}: all below {start} are gone", story());
        }
        if let Some(kept) = self.writes.get(start).filter(|_| self.is_punctual && self.error_ms() == 0) {
            let longest_ms =
                self.retention_ms + self.span_ms + kept.longest_gap_ms + UNSAVED_MS + TOLERANCE_MS;
            assert!(self.real_ms - kept.real_ms <= longest_ms, "{}: {start} is still there", story());
        }
    }

    fn pass(&mut self, ms: i64) {
        self.real_ms += ms;
        self.clock.advance(millis(ms));
        self.disk.set_time_ms(self.clock.now_ms());
    }

    /// Writes and cleans up to `most` times, with `pause_ms` after each.
    fn work(&mut self, most: u64, pause_ms: i64) {
        for _ in 0..=self.random.below(most) {
            if self.random.one_in(2) {
                self.write();
            }
            self.clean();
            self.pass(pause_ms);
        }
        self.clean();
    }

    fn set_error(&mut self, error_ms: i64) {
        self.clock.jump(error_ms - self.error_ms());
        self.pass(0);
        self.tell("the clock is set");
    }

    /// Lets a night or some days pass, which no clock of the machine measures.
    fn rest(&mut self) {
        let most_ms = if self.random.one_in(8) { 9 * DAY_MS } else { DAY_MS };
        let gap_ms = HOUR_MS + self.random.below(most_ms as u64) as i64;
        self.real_ms += gap_ms;
        for write in &mut self.writes {
            write.longest_gap_ms = write.longest_gap_ms.max(gap_ms);
        }
    }

    /// Ends the program by a close or a kill.
    fn stop(&mut self) {
        // The store knows only the changes of the clock that it has seen.
        self.clean();
        if self.random.one_in(2) {
            self.store.clone().close().unwrap();
        }
        self.disk = self.disk.kill();
    }

    fn begin(&mut self, error_ms: i64, uptime_ms: i64) {
        (self.clock, self.store) = open(&self.disk, self.real_ms + error_ms, uptime_ms);
        self.tell("the store is opened");
        self.clean();
    }

    /// Changes the error of the clock, by a jump or with a move. The file of the clock may get lost with the move.
    fn change_error(&mut self, error_ms: i64, may_lose_file: bool) {
        if self.random.one_in(2) {
            return self.set_error(error_ms);
        }
        self.stop();
        let harm = self.random.below(4);
        match if may_lose_file { harm } else { 0 } {
            1 => self.disk.delete_file(CLOCK_FILE).unwrap(),
            2 => self.disk.rot(CLOCK_FILE, 20, 1).unwrap(),
            _ => {}
        }
        self.rest();
        let uptime_ms = self.random.below(2) as i64 * 1_000 * DAY_MS;
        self.begin(error_ms, uptime_ms);
    }
}

/// Runs a story on several machines, each of which must have deleted something.
fn for_each_machine(story: impl Fn(&mut Machine)) {
    let first_seed = seed() * 1_000;
    for case in 0..cases(12, 200) as u64 {
        let mut machine = Machine::new(first_seed + case);
        machine.write();
        story(&mut machine);
        assert!(machine.start() > 0, "{}", machine.story.join("\n"));
    }
}

#[test]
fn a_machine_that_is_mostly_off_deletes_on_time() {
    for_each_machine(|machine| {
        for _ in 0..30 {
            machine.work(4, HOUR_MS / 4);
            machine.stop();
            machine.rest();
            machine.begin(0, 0);
        }
    });
}

#[test]
fn a_machine_that_is_mostly_paused_deletes_on_time() {
    for_each_machine(|machine| {
        for _ in 0..30 {
            machine.work(4, HOUR_MS);
            machine.rest();
            machine.set_error(0);
        }
    });
}

#[test]
fn a_store_that_moves_between_hosts_with_any_uptime_deletes_on_time() {
    for_each_machine(|machine| {
        for _ in 0..15 {
            machine.work(8, 4 * HOUR_MS);
            machine.stop();
            if machine.random.one_in(2) {
                machine.rest();
            }
            let uptime_ms = machine.random.below(400) as i64 * DAY_MS / 2;
            machine.begin(0, uptime_ms);
        }
    });
}

#[test]
fn a_machine_without_a_battery_deletes_on_time() {
    for_each_machine(|machine| {
        let boot_ms = if machine.random.one_in(2) { 20_000 } else { START_MS - 200 * DAY_MS };
        for _ in 0..30 {
            machine.stop();
            machine.rest();
            machine.begin(boot_ms - machine.real_ms, 0);
            machine.work(2, 10_000);
            machine.set_error(0);
            machine.write();
            machine.work(4, HOUR_MS);
        }
    });
}

#[test]
fn one_error_of_the_clock_deletes_nothing_early_and_all_goes_after_its_correction() {
    const ERRORS_IN_HOURS: [i64; 9] = [-480_000, -21_600, -720, -48, -3, 3, 48, 720, 21_600];
    for_each_machine(|machine| {
        machine.is_punctual = false;
        let mut errors = ERRORS_IN_HOURS.to_vec();
        for round in 0..3 {
            machine.work(12, 6 * HOUR_MS);
            let error_ms = errors.remove(machine.random.below(errors.len() as u64) as usize) * HOUR_MS;
            // The times of files stand in for a lost state, and after the first error they can be wrong too.
            machine.change_error(error_ms, round == 0);
            machine.work(12, 6 * HOUR_MS);
            machine.change_error(0, false);
            machine.work(4, 6 * HOUR_MS);
            // A time from the future counts once more if the clock reaches it while its segment is still there.
            let end_ms = machine.real_ms + 2 * machine.retention_ms + 3 * DAY_MS;
            while machine.start() < machine.writes.len() {
                assert!(machine.real_ms < end_ms, "{}", machine.story.join("\n"));
                machine.pass(DAY_MS / 2);
                machine.clean();
            }
        }
    });
}
