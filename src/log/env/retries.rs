//! A queue of partitions for which maintenance repeats a step that has failed. Each kind of step has its own queue, so
//! that a lasting failure of one does not lengthen the backoff of another.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::sync::Mutex;

/// The pause between attempts doubles, because each can read a whole segment.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct RetryQueue(Mutex<RetryState>);

#[derive(Debug, Default)]
struct RetryState {
    partitions: BTreeSet<(String, i32)>,
    /// When the last attempt began, on the monotonic clock.
    tried_at: Duration,
    pause: Duration,
}

impl RetryQueue {
    pub(crate) fn add(&self, partition: (String, i32)) {
        self.0.lock().partitions.insert(partition);
    }

    /// Returns the time of the next attempt on the monotonic clock, or `None` if no partition waits.
    pub(crate) fn due(&self) -> Option<Duration> {
        let state = self.0.lock();
        if state.partitions.is_empty() { None } else { Some(state.tried_at + state.pause) }
    }

    /// Takes the partitions to retry now, and doubles the backoff, or resets it after a long time without attempts.
    pub(crate) fn take(&self, now: Duration) -> BTreeSet<(String, i32)> {
        let mut state = self.0.lock();
        let is_repeat = now < state.tried_at + 2 * PAUSE_MAX;
        state.pause = if is_repeat { (2 * state.pause).clamp(PAUSE_MIN, PAUSE_MAX) } else { PAUSE_MIN };
        state.tried_at = now;
        std::mem::take(&mut state.partitions)
    }
}
