//! The rate limit of a pool. An attempt begins at once, and delays the next one by the time that its records take at
//! the allowed rate.

use std::time::Duration;

use super::config::PoolConfig;
use super::task::{Item, Task};

/// A thread that wakes up at most this late does not lower the rate. Clocks and sleeps are not more exact.
const LATENESS_MAX: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct RateLimit {
    records_per_second: Option<u64>,
    bytes_per_second: Option<u64>,
    due: Option<Duration>,
    /// The number of the last attempt that has begun.
    last: u64,
}

impl RateLimit {
    pub(super) fn new(config: &PoolConfig) -> Self {
        RateLimit {
            records_per_second: config.records_per_second,
            bytes_per_second: config.bytes_per_second,
            due: None,
            last: 0,
        }
    }

    /// Returns when the next attempt may begin, if there is a limit.
    pub(super) fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Charges an attempt that begins at `now`: postpones the next one, and gives the task its number.
    pub(super) fn count(&mut self, task: &mut Task, now: Duration) {
        let Some(time) = self.time_of(&task.items) else { return };
        // An attempt that is only slightly late counts from its due time. After a longer gap the lost time is not made
        // up for.
        let begin = self.due.filter(|due| now.saturating_sub(*due) <= LATENESS_MAX).unwrap_or(now);
        self.due = Some(begin.saturating_add(time));
        self.last += 1;
        task.number = self.last;
    }

    /// Refunds the time for the records of an attempt that the handler has not got. It got the first `handed`. Nothing
    /// is refunded if a later attempt has begun, because that time has passed already.
    pub(super) fn correct(&mut self, task: &Task, handed: usize) {
        if task.number == self.last
            && handed < task.items.len()
            && let Some((all, used)) = self.time_of(&task.items).zip(self.time_of(&task.items[..handed]))
        {
            self.due = self.due.map(|due| due.saturating_sub(all - used));
        }
    }

    /// Returns how long these records take at the stricter of the two rates. `None` if there is no limit.
    fn time_of(&self, items: &[Item]) -> Option<Duration> {
        let time = |amount: usize, rate: u64| {
            let nanos = (amount as u128 * 1_000_000_000).div_ceil(rate.into());
            Duration::from_nanos(nanos.try_into().unwrap_or(u64::MAX))
        };
        let of_records = self.records_per_second.map(|rate| time(items.len(), rate));
        let of_bytes =
            self.bytes_per_second.map(|rate| time(items.iter().map(|item| item.bytes).sum(), rate));
        of_records.max(of_bytes)
    }
}
