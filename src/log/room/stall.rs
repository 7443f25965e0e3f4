//! Knows which group holds the room of a queue, and reports a queue that stands still.
//!
//! A queue stands still if it has refused a sender, and its slowest group has not moved for [`STALL_TIME`] since.

use std::time::Duration;

use super::Space;
use crate::error::{Error, ErrorKind, QueueHolder};
use crate::failures::Work;
use crate::log::retention::Held;
use crate::sync::Ordering;

const STALL_TIME: Duration = Duration::from_secs(10);

/// How often maintenance looks at a queue that has refused a sender.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Stall {
    /// `None` until retention has looked at the queue.
    holder: Option<QueueHolder>,
    /// The first refusal since the holder has moved, on the monotonic clock.
    since: Option<Duration>,
}

impl Space<'_> {
    pub(super) fn note_refusal(&self, bytes: u64) {
        let now = self.log.env.clock.monotonic();
        self.log.demand.refused.store(bytes, Ordering::Relaxed);
        let mut stall = self.log.demand.stall.lock();
        if stall.since.is_some() {
            return;
        }
        stall.since = Some(now);
        drop(stall);
        // A consumer that waits for records has to shorten the time until its next automatic commit.
        self.log.waiters.notify();
        self.log.env.cleaner.request_check(self.log.key(), CHECK_INTERVAL);
    }

    pub(super) fn queue_full(&self, max_bytes: u64) -> Error {
        let (topic, partition) = self.log.key();
        let groups = self.log.config().get_hold_for().to_vec();
        let holder = self.log.demand.stall.lock().holder.clone();
        ErrorKind::QueueFull { topic, partition, max_bytes, groups, holder }.into()
    }

    /// Takes the slowest group after retention has deleted what it can. Returns when to look again, if a sender was
    /// refused and there is still no room for it.
    pub(crate) fn note_holder(&self, held: Option<&Held>) -> Option<Duration> {
        let Some((max_bytes, held)) = self.log.queue_bytes().zip(held) else {
            self.log.report(Work::Queue, &Ok(()));
            return None;
        };
        let now = self.log.env.clock.monotonic();
        let holder =
            QueueHolder { group: held.group.clone(), offset: held.position.max(self.log.log_start()) };
        let lacks_room = self.lacks_room_for_refused();
        if !lacks_room {
            self.log.demand.refused.store(0, Ordering::Relaxed);
        }

        let mut stall = self.log.demand.stall.lock();
        let has_moved = stall.holder.as_ref().is_some_and(|before| *before != holder);
        if !lacks_room {
            stall.since = None;
        } else if has_moved {
            stall.since = Some(now);
        }
        stall.holder = Some(holder);
        let stands_still = stall.since.is_some_and(|since| now.saturating_sub(since) >= STALL_TIME);
        drop(stall);

        let state = if stands_still { Err(self.queue_full(max_bytes)) } else { Ok(()) };
        self.log.report(Work::Queue, &state);
        if lacks_room { Some(CHECK_INTERVAL) } else { None }
    }
}
