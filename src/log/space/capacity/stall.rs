//! Tracks which group keeps a queue full, and reports a stalled queue.
//!
//! A queue is stalled if it has refused a sender, and its slowest group has not advanced for [`STALL_TIME`] since.

use std::time::Duration;

use super::Space;
use crate::base::error::{Error, ErrorKind, QueueHolder};
use crate::base::failures::Work;
use crate::base::sync::Ordering;
use crate::log::retention::Held;

const STALL_TIME: Duration = Duration::from_secs(10);

/// How often maintenance checks a queue that has refused a sender.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The slowest group and its position. `None` until retention has checked the queue.
    holder: Option<QueueHolder>,
    /// The first refusal since the holder has moved, on the monotonic clock.
    since: Option<Duration>,
}

impl Space<'_> {
    /// Records that the queue has refused a sender that needs `bytes`. The first refusal wakes the readers, schedules a
    /// check, and starts the stall timer: the queue is reported as stalled if its slowest group does not advance within
    /// `STALL_TIME`.
    pub(super) fn note_refusal(&self, bytes: u64) {
        let now = self.log.env.clock.monotonic();
        self.log.demand.refused.store(bytes, Ordering::Relaxed);
        let mut stall = self.log.demand.stall.lock();
        if stall.since.is_some() {
            return;
        }
        stall.since = Some(now);
        drop(stall);
        // Wake the consumers that wait for records, so that they shorten the time until their next automatic commit.
        self.log.waiters.notify();
        self.log.env.cleaner.request_check(self.log.key(), CHECK_INTERVAL);
    }

    pub(super) fn queue_full(&self, max_bytes: u64) -> Error {
        let (topic, partition) = self.log.key();
        let groups = self.log.config().get_hold_for().to_vec();
        let holder = self.log.demand.stall.lock().holder.clone();
        ErrorKind::QueueFull { topic, partition, max_bytes, groups, holder }.into()
    }

    /// Records `held`, the slowest group of a queue, after retention has deleted what it can. Reports a stall if the
    /// queue has lacked capacity for a refused sender for `STALL_TIME` while that group has not advanced, and clears
    /// the report if not. Returns the time until the next check, if the queue still lacks that capacity.
    pub(crate) fn note_holder(&self, held: Option<&Held>) -> Option<Duration> {
        let (Some(max_bytes), Some(held)) = (self.log.queue_bytes(), held) else {
            // The log is no queue, or no group holds it. Reporting `Ok` clears an earlier stall.
            self.log.report(Work::Queue, &Ok(()));
            return None;
        };
        let now = self.log.env.clock.monotonic();
        let holder =
            QueueHolder { group: held.group.clone(), offset: held.position.max(self.log.log_start()) };
        let lacks_capacity = self.lacks_capacity_for_refused();
        if !lacks_capacity {
            self.log.demand.refused.store(0, Ordering::Relaxed);
        }

        let mut stall = self.log.demand.stall.lock();
        // The stall timer stops when there is capacity again, and restarts when the slowest group or its offset has
        // changed.
        let has_moved = stall.holder.as_ref().is_some_and(|previous_holder| *previous_holder != holder);
        if !lacks_capacity {
            stall.since = None;
        } else if has_moved {
            stall.since = Some(now);
        }
        stall.holder = Some(holder);
        let is_stalled = stall.since.is_some_and(|since| now.saturating_sub(since) >= STALL_TIME);
        drop(stall);

        let state = if is_stalled { Err(self.queue_full(max_bytes)) } else { Ok(()) };
        self.log.report(Work::Queue, &state);
        lacks_capacity.then_some(CHECK_INTERVAL)
    }
}
