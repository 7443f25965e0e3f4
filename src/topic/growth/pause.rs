//! Keeps producers from choosing partitions while a topic grows.
//!
//! A sender takes a [`Ticket`] before it chooses, and checks it while it holds the lock of its queue. The thread that
//! adds partitions makes all tickets invalid, and then appends what is in the queues. The inbox has no queue, so it
//! holds an [`Admission`] from its check of the number of partitions to the end of its append.

use std::time::{Duration, Instant};

use crate::base::sync::{Arc, AtomicU32, Condvar, Mutex, MutexGuard, Ordering, callback};
use crate::topic::TopicInner;

/// How long senders and a growth wait at most for each other. The limit prevents a deadlock: both call delivery hooks,
/// which may need a lock that the other thread holds.
const PAUSE_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Pauses {
    /// Rises when a pause begins or ends, so it is odd during one.
    turn: AtomicU32,
    state: Mutex<PauseState>,
    /// Notified when a pause or an admission ends.
    ended: Condvar,
}

#[derive(Default)]
struct PauseState {
    pauses: usize,
    /// Until when senders wait for the pauses.
    deadline: Option<Instant>,
    admissions: usize,
}

/// The value of `turn` when a sender chose a partition. It is outdated once a pause begins or ends.
#[derive(Clone, Copy)]
pub(crate) struct Ticket(u32);

/// Senders wait until this is dropped.
pub(crate) struct Pause<'t>(&'t Pauses);

/// A growth waits until this is dropped.
pub(crate) struct Admission(Arc<TopicInner>);

impl TopicInner {
    /// Begins a pause, and waits for the appends that were admitted before it.
    pub(crate) fn pause_senders(&self) -> Pause<'_> {
        let pauses = &self.growth.pauses;
        let mut state = pauses.state.lock();
        // Only the first of several overlapping pauses makes `turn` odd.
        pauses.turn.fetch_add(u32::from(state.pauses == 0), Ordering::AcqRel);
        let deadline = Some(Instant::now() + PAUSE_MAX);
        state.pauses += 1;
        state.deadline = deadline;
        while state.admissions > 0 && pauses.ended.wait_until(&mut state, deadline) {}
        Pause(pauses)
    }

    /// Waits for a running growth, and delays the next one, for an append whose partitions are already chosen.
    pub(crate) fn admit_append(self: &Arc<Self>) -> Admission {
        self.growth.pauses.wait().admissions += 1;
        Admission(Arc::clone(self))
    }

    /// Returns a ticket for choosing a partition, after waiting for a running growth. If the sender cannot wait, only
    /// its timestamp orders the record among later ones of its key.
    #[inline]
    pub(crate) fn ticket(&self) -> Ticket {
        let turn = self.growth.pauses.turn.load(Ordering::Acquire);
        if turn & 1 == 0 { Ticket(turn) } else { self.growth.pauses.ticket_after_wait() }
    }

    #[inline]
    pub(crate) fn is_outdated(&self, ticket: Option<Ticket>) -> bool {
        ticket.is_some_and(|Ticket(turn)| turn != self.growth.pauses.turn.load(Ordering::Acquire))
    }
}

impl Pauses {
    #[cold]
    fn ticket_after_wait(&self) -> Ticket {
        let _state = self.wait();
        Ticket(self.turn.load(Ordering::Acquire))
    }

    /// Waits until no pause is running or its time limit has passed. A thread that must not block does not wait.
    fn wait(&self) -> MutexGuard<'_, PauseState> {
        let mut state = self.state.lock();
        while state.pauses > 0 {
            let deadline = state.deadline;
            if callback::is_inside() || !callback::may_wait() || !self.ended.wait_until(&mut state, deadline)
            {
                break;
            }
        }
        state
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.pauses -= 1;
        self.0.turn.fetch_add(u32::from(state.pauses == 0), Ordering::AcqRel);
        self.0.ended.notify_all();
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let pauses = &self.0.growth.pauses;
        pauses.state.lock().admissions -= 1;
        pauses.ended.notify_all();
    }
}
