//! How far time has advanced for a step. Each state has a clock, which is committed with its rows.

use super::fault::{Fault, StepResult};

/// The time of a clock that nothing has moved yet.
pub(super) const UNKNOWN: i64 = -1;

/// The greatest timestamp that windows and joins take. Their lengths can be added to it without an overflow.
pub(super) const TIME_MAX: i64 = i64::MAX / 2;

/// Stands for [`Clock::closed`] until the step has said how long its windows stay open.
const NOT_STORED: i64 = i64::MIN;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clock {
    /// The greatest timestamp that the step has seen.
    pub(super) now: i64,
    /// The time up to which windows are closed. It is stored, so that a longer grace period opens none of them again.
    pub(super) closes: i64,
    /// The time up to which closed windows have been emitted.
    pub(super) closed: i64,
    /// In a join of streams, the timestamp of the waiting record where the last search ended.
    pub(super) oldest: Option<i64>,
    /// When the timer of a processor fires next.
    pub(super) due: Option<i64>,
}

/// When the windows of a step close, or how long a join keeps its records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Closing {
    /// How long after a record the last window can end that has it, or a record that it is combined with.
    pub(super) length: i64,
    pub(super) grace: i64,
}

impl Closing {
    /// Returns how far the stream time has to be past the timestamp of a record until all its windows are closed.
    pub(super) fn reach(self) -> i64 {
        self.length.saturating_add(self.grace).saturating_add(1)
    }
}

impl Default for Clock {
    fn default() -> Self {
        Clock { now: UNKNOWN, closes: i64::MIN, closed: UNKNOWN, oldest: None, due: None }
    }
}

impl Clock {
    /// The clock of a state that was stored without one. `latest` is the greatest timestamp of its rows.
    pub(super) fn of_rows(latest: i64) -> Self {
        match latest {
            0..=TIME_MAX => Clock { now: latest, closed: NOT_STORED, ..Clock::default() },
            _ => Clock::default(),
        }
    }

    /// Takes the timestamp of a record. Returns the time up to which windows are closed, if they close `wait`
    /// milliseconds after their end.
    pub(super) fn advance(&mut self, time: i64, wait: i64) -> StepResult<i64> {
        if !(0..=TIME_MAX).contains(&time) {
            let why = format!("windows and joins take timestamps from 0 to {TIME_MAX}, not {time}");
            return Err(Box::new(Fault::Record(why.into())));
        }
        if self.closed == NOT_STORED {
            self.closed = (self.now - wait).max(UNKNOWN);
        }
        self.now = self.now.max(time);
        self.closes = self.closes.max(self.now - wait);
        Ok(self.closes)
    }
}
