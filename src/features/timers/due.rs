//! The time at which a timer is due.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::base::config::to_ms;

/// When a timer is due, on the wall clock of its store. It is made from a [`SystemTime`], or from milliseconds since
/// 1970 like the timestamps of records and events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DueTime(pub(super) i64);

impl DueTime {
    /// Returns the time that is `delay` later, rounded up to a millisecond.
    pub(super) fn after(self, delay: Duration) -> DueTime {
        DueTime(self.0.saturating_add_unsigned(to_ms(delay)))
    }
}

impl From<i64> for DueTime {
    fn from(ms: i64) -> DueTime {
        DueTime(ms)
    }
}

impl From<SystemTime> for DueTime {
    /// Rounds up to a millisecond, so that the timer is not early.
    fn from(time: SystemTime) -> DueTime {
        match time.duration_since(UNIX_EPOCH) {
            Ok(since) => DueTime(0).after(since),
            Err(before) => DueTime(i64::try_from(before.duration().as_millis()).map_or(i64::MIN, |ms| -ms)),
        }
    }
}
