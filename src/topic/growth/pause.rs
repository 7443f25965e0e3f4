//! Keeps producers from choosing partitions while a topic grows.
//!
//! A sender takes a [`Ticket`] before it chooses, and checks it while it holds the lock of its queue. The thread that
//! adds partitions makes all tickets invalid, and then appends what is in the queues.

use std::time::{Duration, Instant};

use crate::base::sync::{AtomicU32, Condvar, Mutex, Ordering, callback};
use crate::topic::TopicInner;

/// How long senders wait at most for a growth. The limit prevents a deadlock: a growth calls delivery hooks, which may
/// need a lock that a sender holds.
const PAUSE_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Pauses {
    /// Rises when a pause begins or ends, so it is odd during one.
    turn: AtomicU32,
    /// The number of [`Pause`]s, and until when senders wait for them.
    current: Mutex<(usize, Option<Instant>)>,
    ended: Condvar,
}

/// The value of `turn` when a sender chose a partition. It is outdated once a pause begins or ends.
#[derive(Clone, Copy)]
pub(crate) struct Ticket(u32);

/// Senders wait until this is dropped.
pub(crate) struct Pause<'t>(&'t Pauses);

impl TopicInner {
    pub(crate) fn pause_senders(&self) -> Pause<'_> {
        let pauses = &self.growth.pauses;
        let mut current = pauses.current.lock();
        let (running_pauses, _) = *current;
        // Only the first of several overlapping pauses makes `turn` odd.
        pauses.turn.fetch_add(u32::from(running_pauses == 0), Ordering::AcqRel);
        *current = (running_pauses + 1, Some(Instant::now() + PAUSE_MAX));
        Pause(pauses)
    }

    /// Returns a ticket for choosing a partition, after waiting for a running growth. If the sender cannot wait, only
    /// its timestamp orders the record among later ones of its key.
    #[inline]
    pub(crate) fn ticket(&self) -> Ticket {
        let turn = self.growth.pauses.turn.load(Ordering::Acquire);
        if turn & 1 == 0 { Ticket(turn) } else { self.growth.pauses.wait() }
    }

    #[inline]
    pub(crate) fn is_outdated(&self, ticket: Option<Ticket>) -> bool {
        ticket.is_some_and(|Ticket(turn)| turn != self.growth.pauses.turn.load(Ordering::Acquire))
    }
}

impl Pauses {
    /// Waits until no pause is running or its time limit has passed, and returns a ticket. A thread that must not block
    /// does not wait.
    #[cold]
    fn wait(&self) -> Ticket {
        let mut current = self.current.lock();
        while let (1.., until) = *current {
            if callback::is_inside() || !callback::may_wait() || !self.ended.wait_until(&mut current, until) {
                break;
            }
        }
        Ticket(self.turn.load(Ordering::Acquire))
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut current = self.0.current.lock();
        current.0 -= 1;
        self.0.turn.fetch_add(u32::from(current.0 == 0), Ordering::AcqRel);
        self.0.ended.notify_all();
    }
}
