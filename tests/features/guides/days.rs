//! The bad days, and the check of what a program has done after each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use logstead::clock::Clock;
use logstead::pool::OrderBy;

use super::site::{Fault, Outcome, Program, Server, Site, Started};
use crate::common::{cases, telling};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const PATIENCE: Duration = Duration::from_secs(120);
/// After so many checks without progress, the program is taken to wait for the clock.
const IDLE_CHECKS: u32 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Day {
    SecondStart,
    Backlog,
    SlowWork,
    BadRecord,
    Outage,
    FullDisk,
    TwoMonthsOff,
    Kills,
    Restore,
    ClockJumps,
    /// One piece always fails, and the handler does not say that this is permanent.
    FailingRecord(Fault, Runs),
    NineOfTenFail,
    HourOfRefusals,
}

/// How a program runs while a piece fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Runs {
    Steadily,
    WithNightlyRestarts,
    /// For a moment in each hour.
    Briefly,
    AfterOutage,
}

/// Returns the days of a row.
pub(super) fn of(row: &Row<'_>) -> Vec<Day> {
    use Day::{Backlog, BadRecord, FullDisk, Kills, Outage, Restore, SecondStart, SlowWork, TwoMonthsOff};
    let mut days =
        vec![SecondStart, Backlog, SlowWork, BadRecord, Outage, FullDisk, TwoMonthsOff, Kills, Restore];
    days.push(Day::ClockJumps);
    if row.order.is_some() {
        days.extend([Day::NineOfTenFail, Day::HourOfRefusals]);
        let all_runs = [Runs::Steadily, Runs::WithNightlyRestarts, Runs::Briefly, Runs::AfterOutage];
        let faults = [Fault::Error, Fault::Panic];
        for (number, runs) in all_runs.into_iter().enumerate() {
            // Except in a full run, the two faults take turns.
            let faults = cases(&faults[number % 2..][..1], &faults[..]);
            days.extend(faults.iter().map(|fault| Day::FailingRecord(*fault, runs)));
        }
    }
    days.retain(|day| !row.skipped.contains(day));
    days
}

/// When a piece may take effect twice.
#[derive(Clone, Copy)]
pub(super) enum Repeats {
    Never,
    /// After a kill, a restore, or a write that has failed.
    AfterTrouble,
    /// The handler writes to the store after its work, which fails if the test moves the clock in that moment.
    Anytime,
}

pub(super) struct Row<'r> {
    pub(super) start: fn(&Site) -> Started,
    pub(super) repeats: Repeats,
    /// The number of pieces in a backlog, of 3 kB each.
    pub(super) backlog: u32,
    /// The order of the program's pool, if each piece is a record of it.
    pub(super) order: Option<OrderBy>,
    pub(super) skipped: &'r [Day],
}

/// A program through all of its runs.
struct Life<'r> {
    row: &'r Row<'r>,
    program: Box<dyn Program>,
    site: Site,
    next_piece: u32,
    /// The dead letters that an operator has sent back.
    sent_back: Vec<u32>,
}

pub(super) fn live(row: &Row<'_>, day: Day) {
    telling(
        || format!("on the day {day:?}"),
        || {
            let mut life = Life::begin(row, Site::new(), 0).through(day);
            life.finish_work();
            life.check(day);
            life.program.end_day(life.site).unwrap();
        },
    );
}

/// Returns `None` if the disk is full, which can also have made a handler fail. Panics after any other error.
#[track_caller]
fn unless_full<T>(outcome: Outcome<T>) -> Option<T> {
    let is_full = |error: &(dyn std::error::Error + 'static)| {
        let mut causes = std::iter::successors(Some(error), |error| error.source());
        causes.any(|cause| cause.downcast_ref().is_some_and(logstead::Error::is_full))
    };
    outcome.inspect_err(|error| assert!(is_full(&**error), "{error}")).ok()
}

impl<'r> Life<'r> {
    fn begin(row: &'r Row<'r>, site: Site, next_piece: u32) -> Self {
        Life { row, program: (row.start)(&site).unwrap(), site, next_piece, sent_back: Vec::new() }
    }

    fn through(mut self, day: Day) -> Self {
        let work = Arc::clone(&self.site.work);
        self.submit(3);
        self.finish_work();
        match day {
            Day::SecondStart => self = self.restart("/data", MINUTE),
            Day::Backlog => {
                work.state().piece_bytes = 3_000;
                self.submit(self.row.backlog);
            }
            Day::SlowWork => {
                work.state().time_for_piece = MINUTE;
                self.submit(10);
            }
            Day::BadRecord => {
                work.state().bad_piece = Some(self.next_piece + 1);
                self.submit(3);
                self.finish_work();
                self = self.restart("/data", MINUTE);
            }
            Day::Outage => self.pass_outage(),
            Day::FullDisk => self.fill_disk_for(HOUR),
            Day::TwoMonthsOff => self = self.kill_with_work_left(60 * DAY),
            Day::Kills => {
                for _ in 0..2 {
                    self = self.kill_with_work_left(MINUTE);
                    self.finish_work();
                    self = self.kill_with_work_left(MINUTE);
                }
            }
            Day::Restore => {
                self.site.store.checkpoint("/backup").unwrap();
                let before = work.state().submitted.clone();
                self.submit(3);
                self.finish_work();
                // The backup has not got these pieces.
                work.state().submitted = before;
                self = self.restart("/backup", MINUTE);
            }
            Day::ClockJumps => self.jump_clock(),
            Day::FailingRecord(fault, runs) => self = self.give_up_failing_piece(fault, runs),
            Day::NineOfTenFail => self.pass_with_few_successes(),
            Day::HourOfRefusals => self.pass_refusals(),
        }
        self.submit(3);
        self
    }

    fn pass_outage(&mut self) {
        self.site.work.state().server = Server::Down;
        self.submit(3);
        self.pass(DAY);
        self.site.work.state().server = Server::Up;
    }

    /// The clock jumps ahead by more than a year, and then to the day before, while pieces wait for a retry.
    fn jump_clock(&mut self) {
        if !self.row.skipped.contains(&Day::Outage) {
            self.site.work.state().server = Server::Down;
        }
        self.submit(3);
        for days in [400, -401] {
            self.site.work.clock.jump(days * DAY.as_millis() as i64);
            self.pass(MINUTE);
            // If the thread of the timers is late, a deadline of the wrong year would rightly wait for that year.
            self.site.store.maintain().unwrap();
        }
        self.site.work.state().server = Server::Up;
    }

    /// Submits a piece that always fails, and then one other piece in each round, until the first is given up.
    fn give_up_failing_piece(mut self, fault: Fault, runs: Runs) -> Self {
        let work = Arc::clone(&self.site.work);
        let is_by_key = self.row.order == Some(OrderBy::Key);
        // The limits leave a few rounds for attempts that end after the clock has moved on.
        let (round, time_max) = match (runs, is_by_key) {
            (Runs::WithNightlyRestarts, _) => (DAY, 4 * DAY),
            (Runs::Briefly, true) => (HOUR, 8 * HOUR),
            (Runs::Briefly, false) => (HOUR, 40 * HOUR),
            (_, true) => (HOUR / 2, 4 * HOUR),
            (_, false) => (4 * HOUR, 48 * HOUR),
        };
        work.state().failing_piece = Some((self.next_piece, fault));
        if runs == Runs::AfterOutage {
            self.pass_outage()
        } else {
            self.submit(1)
        }
        let mut failures = 0;
        let mut time = Duration::ZERO;
        loop {
            let is_given_up = |life: &Self| !life.given_up().unwrap().is_empty();
            self.wait_until(|life| is_given_up(life) || work.state().failures_of_piece > failures);
            if is_given_up(&self) {
                return self;
            }
            assert!(time < time_max, "the piece is not given up after {time:?}");
            self.submit(1);
            if is_by_key {
                self.wait_until(|life| life.pieces_left().unwrap() <= 1);
            }
            failures = work.state().failures_of_piece;
            time += round;
            if runs == Runs::Briefly {
                // A retry just before the stop must not pass for the attempt of the next run.
                self = self.restart_after("/data", round, || failures = work.state().failures_of_piece);
            } else {
                work.clock.advance(round);
            }
            if runs == Runs::WithNightlyRestarts {
                self = self.restart("/data", MINUTE);
            }
        }
    }

    /// The clock waits for the attempts here, because an hour without any would prove nothing about the server.
    fn pass_with_few_successes(&mut self) {
        let work = Arc::clone(&self.site.work);
        work.state().server = Server::FailsNineOfTen;
        let end = work.clock.monotonic() + cases(2 * HOUR, DAY);
        while work.clock.monotonic() < end {
            self.submit(1);
            for _ in 0..5 {
                let attempts = work.state().attempts;
                work.clock.advance(2 * MINUTE);
                self.wait_until(|life| work.state().attempts > attempts || life.pieces_left().unwrap() == 0);
            }
        }
        work.state().server = Server::Up;
        self.wait_until(|life| life.pieces_left().unwrap() == 0);
    }

    /// Afterwards an operator sends the dead letters back, and each piece must be done.
    fn pass_refusals(&mut self) {
        self.site.work.state().server = Server::Refuses;
        self.submit(10);
        self.pass(HOUR);
        self.site.work.state().server = Server::Up;
        self.finish_work();
        self.sent_back = self.program.given_up(&self.site).unwrap();
        for topic in self.site.store.topic_names().iter().filter(|name| name.ends_with(".dead")) {
            assert!(self.site.store.dead_letters(topic).unwrap().send_back().unwrap().refused.is_empty());
        }
    }

    /// Lets seconds pass until `is_so` returns `true`.
    #[track_caller]
    fn wait_until(&mut self, is_so: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !is_so(self) {
            assert!(Instant::now() < deadline, "it did not happen: {:?}", self.site.store.stats().failures);
            self.program.step(&self.site).unwrap();
            std::thread::park_timeout(Duration::from_millis(1));
            self.site.work.clock.advance(SECOND);
        }
    }

    fn given_up(&self) -> Outcome<BTreeSet<u32>> {
        let pieces = self.program.given_up(&self.site)?;
        Ok(pieces.into_iter().filter(|piece| !self.sent_back.contains(piece)).collect())
    }

    /// Submits new pieces. None of them begins before the program has accepted all.
    fn submit(&mut self, count: u32) {
        let work = Arc::clone(&self.site.work);
        let _closed = work.gate.write().unwrap();
        self.try_submit(count).unwrap();
    }

    fn try_submit(&mut self, count: u32) -> Outcome {
        let pieces = Vec::from_iter(self.next_piece..self.next_piece + count);
        self.next_piece += count;
        self.program.submit(&self.site, &pieces)?;
        self.site.work.state().submitted.extend(pieces);
        Ok(())
    }

    fn restart(self, dir: &str, time_off: Duration) -> Self {
        self.restart_after(dir, time_off, || ())
    }

    fn restart_after(self, dir: &str, time_off: Duration, while_off: impl FnOnce()) -> Self {
        let Site { disk, store, work, .. } = self.site;
        self.program.stop().unwrap();
        store.close().unwrap();
        while_off();
        work.clock.advance(time_off);
        Life::begin(self.row, Site::open(disk, dir, work), self.next_piece)
    }

    fn kill_with_work_left(mut self, time_off: Duration) -> Self {
        let work = Arc::clone(&self.site.work);
        let closed = work.gate.write().unwrap();
        self.try_submit(3).unwrap();
        let disk = self.site.disk.kill();
        let done = work.state().done.len();
        drop(closed);
        // What the threads of the killed program still do does not count.
        drop((self.program, self.site));
        work.state().done.truncate(done);
        work.clock.advance(time_off);
        let site = Site::open(disk, "/data", work);
        site.store.maintain().unwrap();
        Life::begin(self.row, site, self.next_piece)
    }

    /// Lets another program fill the disk while pieces wait. One of them is invalid, if the program can have such.
    fn fill_disk_for(&mut self, time: Duration) {
        let work = Arc::clone(&self.site.work);
        let closed = work.gate.write().unwrap();
        if !self.row.skipped.contains(&Day::BadRecord) {
            work.state().bad_piece = Some(self.next_piece + 1);
        }
        self.try_submit(3).unwrap();
        self.site.disk.set_capacity(Some(self.site.disk.used_bytes()));
        unless_full(self.try_submit(1));
        drop(closed);
        self.pass(time);
        self.site.disk.set_capacity(None);
    }

    /// Moves the clock in steps, and leaves the program a moment for each. A program that is too slow for that makes
    /// fewer attempts, so the test then demands less of it, and never more.
    fn pass(&mut self, time: Duration) {
        const STEPS: u32 = 48;
        let clock = self.site.work.clock.clone();
        let end = clock.monotonic() + time;
        while clock.monotonic() < end {
            unless_full(self.program.step(&self.site));
            std::thread::park_timeout(Duration::from_millis(2));
            clock.advance(time / STEPS);
        }
    }

    /// Returns how many of the submitted pieces are neither done nor given up.
    fn pieces_left(&self) -> Outcome<usize> {
        let mut ended = BTreeSet::from_iter(self.program.done(&self.site)?);
        ended.extend(self.given_up()?);
        Ok(self.site.work.state().submitted.iter().filter(|piece| !ended.contains(piece)).count())
    }

    fn finish_work(&mut self) {
        let deadline = Instant::now() + PATIENCE;
        let (mut last_progress, mut idle_checks) = (None, 0);
        loop {
            unless_full(self.program.step(&self.site));
            let left = unless_full(self.pieces_left());
            if left == Some(0) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "{left:?} pieces are left: {:?}",
                self.site.store.stats().failures
            );
            let progress = Some((left, self.site.work.state().attempts));
            idle_checks = if progress == last_progress { idle_checks + 1 } else { 1 };
            last_progress = progress;
            let step = if idle_checks % IDLE_CHECKS == 0 { 2 * HOUR } else { Duration::from_millis(20) };
            self.site.work.clock.advance(step);
            std::thread::park_timeout(Duration::from_millis(1));
        }
    }

    fn check(&self, day: Day) {
        let done = self.program.done(&self.site).unwrap();
        let given_up = self.given_up().unwrap();
        let failing_piece = self.site.work.state().failing_piece.map(|(piece, _)| piece);
        let bad_piece = self.site.work.state().bad_piece.or(failing_piece);
        assert_eq!(given_up, BTreeSet::from_iter(bad_piece), "only the bad piece is given up");
        let may_repeat = match self.row.repeats {
            Repeats::Never => false,
            Repeats::AfterTrouble => {
                matches!(day, Day::FullDisk | Day::TwoMonthsOff | Day::Kills | Day::Restore)
            }
            Repeats::Anytime => true,
        };
        assert!(
            may_repeat || BTreeSet::from_iter(&done).len() == done.len(),
            "a piece was repeated: {done:?}"
        );
    }
}
