//! The partitions that maintenance opens again, because a transient error has interrupted a change of their files.

use std::time::Duration;

use crate::sorted::SortedSet;
use crate::sync::Mutex;

const PAUSE: Duration = Duration::from_secs(1);

/// The partitions, and the earliest time for the next attempt, on the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Reopening(Mutex<(SortedSet<(String, i32)>, Duration)>);

impl Reopening {
    pub(crate) fn add(&self, partition: (String, i32)) {
        self.0.lock().0.insert(partition);
    }

    pub(crate) fn due(&self) -> Option<Duration> {
        let (partitions, at) = &*self.0.lock();
        (!partitions.is_empty()).then_some(*at)
    }

    pub(crate) fn take(&self, now: Duration) -> SortedSet<(String, i32)> {
        std::mem::replace(&mut *self.0.lock(), (SortedSet::new(), now + PAUSE)).0
    }
}
