//! Checks the rule without a store. `tests/simulation/clock_model.rs` checks it through one.

use fastrand::Rng;

use super::*;
use crate::base::cases::cases;
use crate::base::time::ManualClock;

const NOW_MS: i64 = 1_900_000_000_000;
const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;

/// The time with which a machine without a battery boots.
const IMAGE_MS: i64 = NOW_MS - 900 * DAY_MS;

struct Write {
    real_ms: i64,
    dated_ms: i64,
    /// The longest gap since. `None` if the clock has been wrong, so that no deletion is promised.
    longest_gap_ms: Option<i64>,
}

struct Machine {
    clock: ManualClock,
    checked: CheckedClock,
    real_ms: i64,
    /// The real time of the last reading of a right clock.
    right_at_ms: i64,
    writes: Vec<Write>,
}

fn clock_at(wall_ms: i64, uptime_ms: i64) -> ManualClock {
    let clock = ManualClock::new(uptime_ms as u64);
    clock.jump(wall_ms - uptime_ms);
    clock
}

impl Machine {
    fn new() -> Machine {
        let clock = clock_at(NOW_MS, 0);
        let checked = CheckedClock::new(&clock);
        Machine { clock, checked, real_ms: NOW_MS, right_at_ms: NOW_MS, writes: Vec::new() }
    }

    fn now(&self) -> CheckedTime {
        self.checked.now(&self.clock)
    }

    fn age_in_hours(&self, ms: i64) -> Option<i64> {
        self.now().age_ms(ms).map(|age_ms| age_ms / HOUR_MS)
    }

    fn error_ms(&self) -> i64 {
        self.clock.now_ms() - self.real_ms
    }

    fn run(&mut self, ms: i64) {
        self.real_ms += ms;
        self.clock.advance(Duration::from_millis(ms as u64));
        if self.error_ms() == 0 {
            self.right_at_ms = self.real_ms;
        }
        self.now();
    }

    fn set_error(&mut self, error_ms: i64) {
        self.clock.jump(error_ms - self.error_ms());
        self.end_gap();
    }

    fn pause(&mut self, ms: i64) {
        self.real_ms += ms;
        self.clock.jump(ms);
        self.end_gap();
    }

    /// Opens the store after a downtime, on a machine with this uptime.
    fn reopen(&mut self, downtime_ms: i64, error_ms: i64, uptime_ms: i64) {
        let saved = self.checked.0.lock().history.to_text();
        self.real_ms += downtime_ms;
        self.clock = clock_at(self.real_ms + error_ms, uptime_ms);
        assert!(self.checked.continue_from(saved.lines(), &self.clock));
        self.end_gap();
    }

    fn boot_without_battery(&mut self, downtime_ms: i64) {
        self.reopen(downtime_ms, IMAGE_MS - self.real_ms - downtime_ms, 0);
    }

    fn end_gap(&mut self) {
        self.now();
        if self.error_ms() == 0 {
            let gap_ms = self.real_ms - std::mem::replace(&mut self.right_at_ms, self.real_ms);
            for longest_ms in self.writes.iter_mut().filter_map(|write| write.longest_gap_ms.as_mut()) {
                *longest_ms = gap_ms.max(*longest_ms);
            }
        }
    }

    fn check_and_write(&mut self, seed: u64) {
        let now = self.now();
        let is_right = self.error_ms() == 0;
        for write in &self.writes {
            let age_ms = now.age_ms(write.dated_ms).unwrap_or(0);
            let real_age_ms = self.real_ms - write.real_ms;
            assert!(age_ms <= real_age_ms + 2 * TOLERANCE_MS, "early with seed {seed}: {:?}", self.checked);
            if is_right && let Some(gap_ms) = write.longest_gap_ms {
                assert!(age_ms >= real_age_ms - gap_ms, "late with seed {seed}: {:?}", self.checked);
            }
        }
        let longest_gap_ms = is_right.then_some(0);
        self.writes.push(Write { real_ms: self.real_ms, dated_ms: now.now_ms, longest_gap_ms });
    }

    /// Lets some time pass, in which the machine runs, is paused, is off, or is replaced.
    fn live(&mut self, random: &mut Rng) {
        let ms = any_span(random);
        match random.u8(..4) {
            0 => self.run(ms),
            1 => self.pause(ms),
            2 => self.reopen(ms, self.error_ms(), 0),
            _ => self.reopen(ms, self.error_ms(), any_span(random)),
        }
    }
}

/// Returns between ten minutes and a year.
fn any_span(random: &mut Rng) -> i64 {
    let bits = random.u32(20..36);
    2 * TOLERANCE_MS + random.i64(..).rem_euclid(1 << bits)
}

fn for_each_machine(story: impl Fn(&mut Machine, &mut Rng, u64)) {
    for seed in 0..cases(500, 20_000) {
        story(&mut Machine::new(), &mut Rng::with_seed(seed), seed);
    }
}

#[test]
fn with_a_right_clock_an_age_is_short_by_at_most_the_longest_gap() {
    for_each_machine(|machine, random, seed| {
        for _ in 0..30 {
            machine.live(random);
            machine.check_and_write(seed);
        }
    });
}

#[test]
fn one_error_makes_nothing_look_old_however_long_it_lasts() {
    for_each_machine(|machine, random, seed| {
        let wrong_at = random.u32(..20);
        let right_at = random.u32(wrong_at + 1..40);
        let error_ms = any_span(random) * if random.bool() { 1 } else { -1 };
        for step in 0..30 {
            if step == wrong_at || step == right_at {
                let error_ms = if step == wrong_at { error_ms } else { 0 };
                let is_within_run = random.bool();
                if is_within_run {
                    machine.set_error(error_ms);
                } else {
                    machine.reopen(any_span(random), error_ms, 0);
                }
            } else {
                machine.live(random);
            }
            if step >= wrong_at {
                for write in &mut machine.writes {
                    write.longest_gap_ms = None;
                }
            }
            machine.check_and_write(seed);
        }
    });
}

#[test]
fn a_machine_without_a_battery_keeps_both_promises_also_if_some_boots_get_no_time() {
    for_each_machine(|machine, random, seed| {
        for _ in 0..10 {
            machine.boot_without_battery(any_span(random));
            machine.check_and_write(seed);
            machine.run(if random.bool() { 30_000 } else { any_span(random) });
            machine.check_and_write(seed);
            if random.u8(..4) > 0 {
                machine.set_error(0);
                machine.check_and_write(seed);
                machine.run(any_span(random));
                machine.check_and_write(seed);
            }
        }
    });
}

#[test]
fn a_clock_that_returns_in_steps_leaves_no_gap() {
    let mut machine = Machine::new();
    machine.set_error(30 * DAY_MS);
    for hours in 1..=3 {
        machine.run(HOUR_MS);
        machine.set_error((3 - hours) * 10 * DAY_MS);
        assert_eq!(machine.age_in_hours(NOW_MS), Some(hours));
    }
    assert_eq!(machine.checked.0.lock().history.gaps, []);
}

#[test]
fn a_jump_is_reported_for_a_day_and_a_downtime_is_not() {
    let mut machine = Machine::new();
    machine.reopen(DAY_MS, 0, 0);
    assert_eq!(machine.now().ahead_ms, 0);
    machine.set_error(100 * DAY_MS);
    machine.run(DAY_MS - 1);
    assert_eq!(machine.now().ahead_ms, 100 * DAY_MS as u64);
    machine.run(1);
    assert_eq!(machine.now().ahead_ms, 0);
}

#[test]
fn trust_lets_a_jump_count_only_for_the_runs_before_it() {
    let mut machine = Machine::new();
    machine.reopen(10 * HOUR_MS, -9 * HOUR_MS, 0);
    machine.set_error(0);
    machine.reopen(2 * HOUR_MS, 0, 0);
    machine.checked.trust(&machine.clock);
    assert_eq!([NOW_MS, NOW_MS + HOUR_MS].map(|ms| machine.age_in_hours(ms)), [Some(12), Some(2)]);
}

#[test]
fn a_time_that_the_clock_has_fallen_from_counts_from_the_fall() {
    let mut machine = Machine::new();
    machine.set_error(-30 * DAY_MS);
    machine.run(5 * HOUR_MS);
    assert_eq!([NOW_MS, NOW_MS + DAY_MS].map(|ms| machine.age_in_hours(ms)), [Some(5), None]);
}

#[test]
fn an_impossible_timestamp_has_no_age() {
    let today = CheckedTime::trusted(NOW_MS);
    assert_eq!(today.age_ms(NOW_MS + 1), Some(-1));
    for wrong in [-1, 60_000, 946_684_800_000, NOW_MS + DAY_MS] {
        assert_eq!(today.age_ms(wrong), None, "{wrong}");
    }
    let in_1970 = CheckedTime::trusted(DAY_MS);
    assert_eq!(in_1970.age_ms(60_000), Some(DAY_MS - 60_000), "both are of the same wrong clock");
}

#[test]
fn repeated_small_corrections_are_no_gap() {
    let mut machine = Machine::new();
    for _ in 0..1_000 {
        machine.clock.jump(TOLERANCE_MS);
        assert_eq!(machine.now(), CheckedTime::trusted(machine.clock.now_ms()));
        machine.run(TOLERANCE_MS);
    }
}

#[test]
fn the_state_stays_small_and_its_oldest_gap_counts_however_many_follow() {
    let mut machine = Machine::new();
    for hours in (1..100).rev() {
        machine.reopen(HOUR_MS, 0, 0);
        machine.pause(hours * HOUR_MS);
        assert!(machine.checked.0.lock().history.gaps.len() <= 2 * GAPS_MAX);
        let real_hours = (machine.real_ms - NOW_MS) / HOUR_MS;
        assert_eq!(machine.age_in_hours(NOW_MS), Some(real_hours - 99));
    }
}

#[test]
fn lines_of_version_0_2_become_gaps() {
    let left_ms = NOW_MS - HOUR_MS;
    let behind_ms = NOW_MS - 30 * DAY_MS;
    for line in [
        format!("doubt 0 {left_ms} {}", left_ms + DAY_MS),
        format!("doubt {behind_ms} {left_ms} {}", left_ms + DAY_MS),
        format!("setback {behind_ms} {behind_ms} {left_ms}"),
        format!("setback {behind_ms} {behind_ms}"),
    ] {
        let machine = Machine::new();
        assert!(
            machine.checked.continue_from(format!("latest {left_ms} 5 0\n{line}").lines(), &machine.clock)
        );
        assert!(machine.age_in_hours(behind_ms) <= Some(1), "{line}");
    }
}

#[test]
fn invalid_lines_are_refused_and_extreme_numbers_do_not_panic() {
    let machine = Machine::new();
    for invalid in ["latest 1", "gap 1 2 3 4 5", "other 1"] {
        assert!(!machine.checked.continue_from(invalid.lines(), &machine.clock), "{invalid}");
    }
    let mut random = Rng::with_seed(1);
    for _ in 0..2_000 {
        let [a, b, c, d] = [(); 4].map(|()| [i64::MIN, -1, 0, NOW_MS, i64::MAX][random.usize(..5)]);
        let text = format!("latest {a} {b}\nfallback {c} {d}\nbehind {b} {c} {d}\ngap {d} {c} {b} {a}");
        assert!(machine.checked.continue_from(text.lines(), &machine.clock));
        assert!(machine.now().counted_from(a) >= a);
    }
}
