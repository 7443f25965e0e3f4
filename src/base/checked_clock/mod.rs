//! Checks the wall clock, so that a wrong one deletes nothing.
//!
//! A *gap* is a stretch of the wall clock that the steady clock has not measured: a downtime, a pause, a move to
//! another machine, or an error. Nothing tells these apart. So there is one rule: **an age leaves out the longest gap
//! since the write.** It keeps two promises:
//!
//! - One error of the clock makes nothing look old, however large it is, and however long it lasts.
//! - With a right clock, an age is short by at most the longest gap since the write.
//!
//! Things are known only by the time that the clock has given them, so each gap names the times that were before it.
//! Those are all earlier times, unless the clock has *fallen*, which is a step back. A fall corrects a gap that is as
//! long. Otherwise the clock counts as *behind* until its next step forward, whose whole length lies only after the
//! times that it has shown meanwhile. So a machine that boots with the same date each day still deletes its records.
//!
//! `logstead-clock` carries the gaps and the last reading to the next run.

use std::fmt::Write as _;
use std::str::Lines;
use std::time::Duration;

use crate::base::limits::{CLOCK_TOLERANCE, FUTURE_MS};
use crate::base::sync::Mutex;
use crate::base::time::{Clock, between};

const TOLERANCE_MS: i64 = CLOCK_TOLERANCE.as_millis() as i64;

/// How old the saved state may become, if only time has passed.
const SAVE_INTERVAL_MS: i64 = 3_600_000;

/// How far a clock can have run beyond its saved reading before the program was killed.
const UNSAVED_MS: i64 = 2 * SAVE_INTERVAL_MS;

/// For how long a step of the clock is recent.
const RECENT_MS: i64 = 86_400_000;

/// How many general gaps are kept, and how many limited ones.
const GAPS_MAX: usize = 16;

/// The first of January 2025. An earlier time comes from a machine without a clock battery, because no store is older.
const FIRST_STORES_MS: i64 = 1_735_689_600_000;

/// Both clocks at one moment, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Reading {
    wall_ms: i64,
    steady_ms: i64,
}

impl Reading {
    fn of(clock: &dyn Clock) -> Reading {
        let steady_ms = i64::try_from(clock.steady().as_millis()).unwrap_or(i64::MAX);
        Reading { wall_ms: clock.now_ms(), steady_ms }
    }

    /// Returns a reading from which no steady clock measures anything.
    fn unmeasured(wall_ms: i64) -> Reading {
        Reading { wall_ms, steady_ms: i64::MAX }
    }
}

/// Times of the wall clock, including both ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Times {
    first_ms: i64,
    last_ms: i64,
}

impl Times {
    /// A negative time stands for a missing one.
    const ALL: Times = Times { first_ms: 0, last_ms: i64::MAX };

    fn contains(self, ms: i64) -> bool {
        (self.first_ms..=self.last_ms).contains(&ms)
    }

    fn joined(self, other: Times) -> Times {
        Times { first_ms: self.first_ms.min(other.first_ms), last_ms: self.last_ms.max(other.last_ms) }
    }
}

/// The `times` count as later by `len_ms`, but not as later than `end_ms`. The default changes no time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Gap {
    times: Times,
    len_ms: i64,
    end_ms: i64,
}

impl Gap {
    /// Returns a *general* gap, which lies after all earlier times. Any other gap is *limited*.
    fn general(from_ms: i64, end_ms: i64) -> Gap {
        Gap { times: Times::ALL, len_ms: end_ms.saturating_sub(from_ms), end_ms }
    }

    fn applied_to(&self, ms: i64) -> i64 {
        ms.saturating_add(self.len_ms).min(self.end_ms).max(ms)
    }

    fn is_limited(&self) -> bool {
        self.times != Times::ALL
    }

    /// Returns the least gap that leaves out as much as both.
    fn joined(self, other: Gap) -> Gap {
        Gap {
            times: self.times.joined(other.times),
            len_ms: self.len_ms.max(other.len_ms),
            end_ms: self.end_ms.max(other.end_ms),
        }
    }
}

/// The wall clock has stepped back from `from_ms` to `to_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fall {
    from_ms: i64,
    to_ms: i64,
}

/// The wall clock has fallen from `from_ms`, and has `shown` these times since, up to its latest fall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Behind {
    from_ms: i64,
    shown: Times,
}

/// The current time, with the gaps before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckedTime {
    pub(crate) now_ms: i64,
    /// The time for a deadline that cannot be written again: `now_ms`, or the time from which the clock has recently
    /// fallen. A machine without a battery would begin the wait anew at each boot otherwise.
    pub(crate) latest_ms: i64,
    /// The length of a recent jump within this run.
    pub(crate) ahead_ms: u64,
    gaps: [Gap; 2 * GAPS_MAX],
    fallen: Option<Fall>,
}

impl CheckedTime {
    /// Returns a time for decisions that delete nothing.
    pub(crate) fn trusted(now_ms: i64) -> CheckedTime {
        CheckedTime { now_ms, latest_ms: now_ms, ..CheckedTime::default() }
    }

    fn gaps_after(&self, ms: i64) -> impl Iterator<Item = &Gap> {
        self.gaps.iter().take_while(|gap| gap.len_ms > 0).filter(move |gap| gap.times.contains(ms))
    }

    /// Returns the time from which the age of something counts that the wall clock has dated `ms`. It is never earlier.
    pub(crate) fn counted_from(&self, ms: i64) -> i64 {
        self.gaps_after(ms).map(|gap| gap.applied_to(ms)).max().unwrap_or(ms)
    }

    /// Returns when a deadline passes that was set `length_ms` before `at_ms`.
    pub(crate) fn deadline(&self, at_ms: i64, length_ms: i64) -> i64 {
        let set_ms = at_ms.saturating_sub(length_ms);
        at_ms.saturating_add(self.counted_from(set_ms).saturating_sub(set_ms))
    }

    /// Returns true for a time from before the first stores. If the present is such a time too, as in many tests, times
    /// are only compared with each other.
    pub(crate) fn is_too_early(&self, ms: i64) -> bool {
        self.now_ms >= FIRST_STORES_MS && ms < FIRST_STORES_MS
    }

    /// Returns true if a clock that was behind can have given this time.
    pub(crate) fn was_behind(&self, ms: i64) -> bool {
        self.is_too_early(ms) || self.gaps_after(ms).any(Gap::is_limited)
    }

    /// Returns true if a time is too far ahead to be right.
    pub(crate) fn is_future(&self, ms: i64) -> bool {
        ms > self.now_ms.saturating_add(FUTURE_MS)
    }

    /// If the store's own clock can have given a time that is in the future, returns when that clock fell.
    pub(crate) fn fallback_from(&self, ms: i64) -> Option<i64> {
        self.fallen.filter(|fall| ms <= fall.from_ms.saturating_add(UNSAVED_MS)).map(|fall| fall.to_ms)
    }

    /// Returns the age of something that the wall clock has dated, or `None` if that time must be wrong.
    pub(crate) fn age_ms(&self, timestamp_ms: i64) -> Option<i64> {
        let is_too_late = self.now_ms >= FIRST_STORES_MS && self.is_future(timestamp_ms);
        let ms = if is_too_late { self.fallback_from(timestamp_ms)? } else { timestamp_ms };
        (!self.is_too_early(ms)).then(|| self.now_ms.saturating_sub(self.counted_from(ms)))
    }

    /// Returns the value by which the time of a commit must be replaced, or `None` if it can stay. It must if it has no
    /// age, or if a clock that was behind has given it: that clock can show it again, and so keep it young for ever.
    pub(crate) fn corrected(&self, ms: i64) -> Option<i64> {
        if self.age_ms(ms).is_none() {
            return Some(self.now_ms);
        }
        let general_gaps = self.gaps_after(ms).filter(|gap| !gap.is_limited());
        let usual_ms = general_gaps.map(|gap| gap.applied_to(ms)).max().unwrap_or(ms);
        Some(self.counted_from(ms)).filter(|counted_ms| *counted_ms > usual_ms)
    }

    /// Returns how long it is until a time.
    pub(crate) fn until(&self, at_ms: i64) -> Duration {
        between(self.now_ms, at_ms)
    }
}

/// The state that the store saves in `logstead-clock`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct History {
    latest: Reading,
    /// The oldest comes first. None is covered by a later one of its kind.
    gaps: Vec<Gap>,
    /// The highest time from which the clock has fallen, and where its latest fall has ended.
    fallen: Option<Fall>,
    behind: Option<Behind>,
}

impl History {
    fn add(&mut self, mut gap: Gap) {
        if gap.len_ms <= TOLERANCE_MS {
            return;
        }
        // Only general gaps are trusted, so neither kind can stand for the other.
        let is_limited = gap.is_limited();
        let is_alike = |old: &Gap| old.is_limited() == is_limited;
        self.gaps.retain(|old| !is_alike(old) || old.joined(gap) != gap);
        if let Some((at, _)) = self.gaps.iter().enumerate().filter(|(_, old)| is_alike(old)).nth(GAPS_MAX - 1)
        {
            gap = gap.joined(self.gaps.remove(at));
        }
        self.gaps.push(gap);
    }

    /// Takes a step to `ms` into account: whatever was written before it counts from no later time.
    fn end_gaps_by(gaps: &mut [Gap], ms: i64) {
        for gap in gaps {
            gap.end_ms = gap.end_ms.min(ms);
        }
    }

    /// `measured_from_ms` is the lowest time of this run, if the step was within it.
    fn step_forward(&mut self, from_ms: i64, to_ms: i64, measured_from_ms: Option<i64>) {
        History::end_gaps_by(&mut self.gaps, to_ms);
        let behind = self.behind_at(from_ms);
        self.behind = None;
        let of_run = measured_from_ms.map(|first_ms| Times { first_ms, last_ms: from_ms });
        let since_fall = behind.map(|behind| {
            let last_ms = behind.shown.last_ms.max(from_ms).saturating_add(UNSAVED_MS);
            Times { last_ms, ..behind.shown }
        });
        // `trust` drops only general gaps. This limited one remains, so the writes before the step do not look old.
        if let Some(times) = since_fall.or(of_run) {
            self.add(Gap { times, ..Gap::general(from_ms, to_ms) });
        }
        self.add(Gap::general(behind.map_or(from_ms, |behind| behind.from_ms), to_ms));
    }

    /// The clock can have shown `lowest_ms` before the fall was noticed. It corrects a gap that is at most `slack_ms`
    /// shorter.
    fn step_back(&mut self, fall: Fall, lowest_ms: i64, slack_ms: i64) {
        let len_ms = fall.from_ms.saturating_sub(fall.to_ms);
        let is_long_enough = |gap: &&Gap| !gap.is_limited() && gap.len_ms >= len_ms.saturating_sub(slack_ms);
        let was_behind = self.behind_at(fall.from_ms).is_some();
        let corrected = if was_behind { None } else { self.gaps.iter().rfind(is_long_enough) };
        let corrected_end_ms = corrected.map(|gap| gap.end_ms);
        self.fall_behind(fall, lowest_ms);
        let Some(end_ms) = corrected_end_ms else { return };
        self.behind = None;
        // A jump within a run has left a gap of each kind.
        for gap in self.gaps.iter_mut().filter(|gap| gap.end_ms == end_ms) {
            gap.len_ms = gap.len_ms.saturating_sub(len_ms);
        }
        self.gaps.retain(|gap| gap.len_ms > TOLERANCE_MS);
        History::end_gaps_by(&mut self.gaps, fall.to_ms);
    }

    fn fall_behind(&mut self, Fall { from_ms, to_ms }: Fall, lowest_ms: i64) {
        let highest_ms = self.fallen.map_or(from_ms, |earlier| earlier.from_ms.max(from_ms));
        self.fallen = Some(Fall { from_ms: highest_ms, to_ms });
        let earlier = self.behind_at(from_ms);
        let last_ms = if earlier.is_some() { from_ms.max(to_ms) } else { to_ms };
        let shown = Times { first_ms: lowest_ms, last_ms };
        let widened = earlier.map(|earlier| Behind { shown: earlier.shown.joined(shown), ..earlier });
        self.behind = widened.or(Some(Behind { from_ms, shown }));
    }

    /// A clock that has passed the time from which it fell is no longer behind.
    fn behind_at(&self, ms: i64) -> Option<Behind> {
        self.behind.filter(|behind| ms < behind.from_ms)
    }

    fn time(&self, now_ms: i64) -> CheckedTime {
        let mut gaps = std::array::from_fn(|at| self.gaps.get(at).copied().unwrap_or_default());
        // The gaps themselves stay as they are, for a clock that returns.
        if self.behind.is_some()
            && let Some(fall) = self.fallen
        {
            History::end_gaps_by(&mut gaps, fall.to_ms);
        }
        let is_recent = |behind: &Behind| now_ms.saturating_sub(behind.shown.first_ms) < RECENT_MS;
        let latest_ms = self.behind_at(now_ms).filter(is_recent).map_or(now_ms, |behind| behind.from_ms);
        CheckedTime { now_ms, latest_ms, ahead_ms: 0, gaps, fallen: self.fallen }
    }

    fn to_text(&self) -> String {
        let mut text = format!("latest {} {}\n", self.latest.wall_ms, self.latest.steady_ms);
        // Writing to a `String` cannot fail.
        if let Some(Fall { from_ms, to_ms }) = self.fallen {
            let _ = writeln!(text, "fallback {from_ms} {to_ms}");
        }
        if let Some(Behind { from_ms, shown }) = self.behind {
            let _ = writeln!(text, "behind {} {} {from_ms}", shown.first_ms, shown.last_ms);
        }
        for Gap { times, len_ms, end_ms } in &self.gaps {
            let _ = writeln!(text, "gap {} {} {len_ms} {end_ms}", times.first_ms, times.last_ms);
        }
        text
    }

    fn parse(lines: Lines<'_>) -> Option<History> {
        let mut history = History { latest: Reading::unmeasured(0), ..History::default() };
        for line in lines {
            let (kind, numbers) = line.split_once(' ')?;
            let numbers: Vec<i64> =
                numbers.splitn(4, ' ').map(|word| word.parse().ok()).collect::<Option<_>>()?;
            match (kind, numbers.as_slice()) {
                ("latest", &[wall_ms, steady_ms, ..]) => history.latest = Reading { wall_ms, steady_ms },
                ("fallback", &[from_ms, to_ms]) => history.fallen = Some(Fall { from_ms, to_ms }),
                ("behind", &[first_ms, last_ms, from_ms]) => {
                    history.behind = Some(Behind { from_ms, shown: Times { first_ms, last_ms } });
                }
                ("gap", &[first_ms, last_ms, len_ms, end_ms]) => {
                    history.add(Gap { times: Times { first_ms, last_ms }, len_ms, end_ms });
                }
                // The other lines are of version 0.2.0, whose latest time goes on while the clock is behind.
                ("doubt", &[from_ms, to_ms, _]) => history.add(Gap::general(from_ms, to_ms)),
                ("setback", &[first_ms, last_ms, end_ms]) => {
                    let times = Times { first_ms, last_ms: last_ms.saturating_add(UNSAVED_MS) };
                    history.add(Gap { times, ..Gap::general(first_ms, end_ms) });
                }
                ("setback", &[first_ms, last_ms]) => {
                    let fall = Fall { from_ms: history.latest.wall_ms, to_ms: last_ms };
                    history.fall_behind(fall, first_ms);
                    history.latest.wall_ms = last_ms;
                }
                _ => return None,
            }
        }
        Some(history)
    }
}

#[derive(Debug)]
struct State {
    history: History,
    /// The lowest time of this run. It is `None` before the first reading.
    run_from_ms: Option<i64>,
    /// The latest step, if it was a step forward within this run.
    jump: Option<Gap>,
    /// The program has said that the clock is right, and it has made no step since.
    is_trusted: bool,
    /// Counts the changes of `history` other than the passing of time.
    changes: u64,
    /// The value of `changes` and the wall-clock time that are saved.
    saved: Option<(u64, i64)>,
}

impl State {
    /// Begins a run with its first reading.
    fn new(history: History, is_saved: bool, now: Reading) -> State {
        let saved = is_saved.then_some((0, history.latest.wall_ms));
        let mut state =
            State { history, run_from_ms: None, jump: None, is_trusted: false, changes: 0, saved };
        state.note(now);
        state
    }

    fn note(&mut self, now: Reading) {
        let last = std::mem::replace(&mut self.history.latest, now);
        let is_same_run = self.run_from_ms.is_some();
        let agree = |one_ms: i64, other_ms: i64| one_ms.abs_diff(other_ms) <= TOLERANCE_MS.unsigned_abs();
        let steady_ms = now.steady_ms.saturating_sub(last.steady_ms).max(0);
        let expected_ms = last.wall_ms.saturating_add(steady_ms);
        // Between runs, the steady clock can be that of another boot or machine. So it counts only if both agree.
        let passed_ms = if is_same_run || agree(expected_ms, now.wall_ms) { steady_ms } else { 0 };
        let from_ms = last.wall_ms.saturating_add(passed_ms);
        // The clock can have been set at any moment since the last reading.
        let lowest_ms = now.wall_ms.saturating_sub(if is_same_run { passed_ms } else { 0 });
        if !agree(from_ms, now.wall_ms) {
            let is_forward = from_ms < now.wall_ms;
            if is_forward {
                self.history.step_forward(from_ms, now.wall_ms, self.run_from_ms);
            } else {
                // Between runs, the downtime makes a correction look shorter than it is, and never longer.
                let slack_ms = if is_same_run { TOLERANCE_MS } else { 0 };
                self.history.step_back(Fall { from_ms, to_ms: now.wall_ms }, lowest_ms, slack_ms);
            }
            self.jump = (is_same_run && is_forward).then(|| Gap::general(from_ms, now.wall_ms));
            self.is_trusted = false;
            self.changes += 1;
        }
        self.run_from_ms = Some(self.run_from_ms.map_or(lowest_ms, |ms| ms.min(lowest_ms)));
    }
}

/// A state that has to be saved.
pub(crate) struct Unsaved {
    pub(crate) text: String,
    /// More has happened than the passing of time.
    pub(crate) has_changed: bool,
    version: (u64, i64),
}

/// The wall clock, checked against the steady clock and against earlier runs.
#[derive(Debug)]
pub(crate) struct CheckedClock(Mutex<State>);

// The clock may be the user's code, so each method reads it before it takes the lock.
impl CheckedClock {
    /// Returns a clock that has no past.
    pub(crate) fn new(clock: &dyn Clock) -> CheckedClock {
        let now = Reading::of(clock);
        CheckedClock(Mutex::new(State::new(History { latest: now, ..History::default() }, false, now)))
    }

    /// Begins a run that follows the one which has saved these lines. Returns `false` if they are not valid.
    pub(crate) fn continue_from(&self, saved: Lines<'_>, clock: &dyn Clock) -> bool {
        let Some(history) = History::parse(saved) else { return false };
        let state = State::new(history, true, Reading::of(clock));
        *self.0.lock() = state;
        true
    }

    /// Begins a run that follows one whose state is lost, and which was still there at `last_ms`.
    pub(crate) fn continue_after(&self, last_ms: i64, clock: &dyn Clock) {
        let now = Reading::of(clock);
        let history = History {
            latest: Reading::unmeasured(last_ms),
            // The clock can have been ahead by any time.
            fallen: Some(Fall { from_ms: i64::MAX, to_ms: now.wall_ms }),
            ..History::default()
        };
        *self.0.lock() = State::new(history, false, now);
    }

    pub(crate) fn now(&self, clock: &dyn Clock) -> CheckedTime {
        let now = Reading::of(clock);
        let mut state = self.0.lock();
        // A thread that has frozen its time, or was overtaken before the lock, has an older reading than the last one.
        // That is no change of the clock.
        if now.steady_ms >= state.history.latest.steady_ms {
            state.note(now);
        }
        let recent_jump = state.jump.filter(|jump| now.wall_ms.saturating_sub(jump.end_ms) < RECENT_MS);
        let ahead_ms = recent_jump.map_or(0, |jump| jump.len_ms.unsigned_abs());
        let time = state.history.time(now.wall_ms);
        let latest_ms = if state.is_trusted { time.now_ms } else { time.latest_ms };
        CheckedTime { latest_ms, ahead_ms, ..time }
    }

    /// Takes the wall clock for right, and the general gaps for time that has passed.
    pub(crate) fn trust(&self, clock: &dyn Clock) {
        self.now(clock);
        let mut state = self.0.lock();
        state.history.gaps.retain(Gap::is_limited);
        state.jump = None;
        state.is_trusted = true;
        state.changes += 1;
    }

    /// Returns the state if it was never saved, has changed, or is an hour old.
    pub(crate) fn unsaved(&self) -> Option<Unsaved> {
        let state = self.0.lock();
        let now_ms = state.history.latest.wall_ms;
        let (saved_changes, saved_ms) = state.saved.unwrap_or((0, i64::MIN));
        let has_changed = saved_changes != state.changes;
        let is_old = now_ms.saturating_sub(saved_ms) >= SAVE_INTERVAL_MS;
        (has_changed || is_old).then(|| Unsaved {
            text: state.history.to_text(),
            has_changed,
            version: (state.changes, now_ms),
        })
    }

    pub(crate) fn note_saved(&self, saved: &Unsaved) {
        self.0.lock().saved = Some(saved.version);
    }
}

#[cfg(test)]
mod tests;
