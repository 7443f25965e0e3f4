//! The stream time of a step, and how far its windows are closed. Each state has a clock, which is committed with its
//! rows.

use super::fault::{Fault, StepResult};

/// The stream time before the first record.
pub(super) const UNKNOWN: i64 = -1;

/// The greatest timestamp that windows and joins take. Their lengths can be added to it without an overflow.
pub(super) const TIME_MAX: i64 = i64::MAX / 2;

/// The value of [`Clock::emitted_to`] in a state that was stored without a clock. [`Clock::advance`] replaces it,
/// because only the step knows how long its windows stay open.
const NOT_STORED: i64 = i64::MIN;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clock {
    /// The stream time: the greatest timestamp that the step has seen.
    pub(super) now: i64,
    /// The time up to which windows are closed. It is stored, so that a longer grace period opens none of them again.
    pub(super) closed_to: i64,
    /// The time up to which closed windows have been emitted, or [`UNKNOWN`] before the first emission.
    pub(super) emitted_to: i64,
    /// In a join of streams, the timestamp of the unmatched record at which the last search for expired ones stopped.
    pub(super) oldest: Option<i64>,
    /// When the timer of a processor fires next.
    pub(super) due: Option<i64>,
}

/// When the windows of a step close, or how long a join keeps its records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Closing {
    /// The longest time from the timestamp of a record to the end of a window that contains it, or to the timestamp of
    /// a record that it can be combined with.
    pub(super) length: i64,
    /// How much later than a record another one can be in a window with it, if that is less than `length`.
    pub(super) shared_within: Option<i64>,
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
        Clock { now: UNKNOWN, closed_to: i64::MIN, emitted_to: UNKNOWN, oldest: None, due: None }
    }
}

impl Clock {
    /// The clock of a state that was stored without one. `latest` is the greatest timestamp of its rows.
    pub(super) fn of_rows(latest: i64) -> Self {
        match latest {
            0..=TIME_MAX => Clock { now: latest, emitted_to: NOT_STORED, ..Clock::default() },
            _ => Clock::default(),
        }
    }

    /// Advances the stream time to the timestamp `time` of a record, unless it is later already. Returns the time up to
    /// which windows are closed, given that they close `wait` milliseconds after their end.
    pub(super) fn advance(&mut self, time: i64, wait: i64) -> StepResult<i64> {
        if !(0..=TIME_MAX).contains(&time) {
            let why = format!("windows and joins take timestamps from 0 to {TIME_MAX}, not {time}");
            return Err(Box::new(Fault::Record(why.into())));
        }
        // In a state that was stored without a clock, `now` is the greatest timestamp of its rows. The windows that
        // were closed at that time count as already emitted.
        if self.emitted_to == NOT_STORED {
            self.emitted_to = (self.now - wait).max(UNKNOWN);
        }
        self.now = self.now.max(time);
        self.closed_to = self.closed_to.max(self.now - wait);
        Ok(self.closed_to)
    }
}
