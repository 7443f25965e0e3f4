//! Lets commands that read the same events take turns, in the order of their arrival, so that each is decided once.
//!
//! A turn only saves work: each append still has its condition. So a thread can take the turn from a command that has
//! had it for too long. That command may be waiting for this very thread, as a task on it.
//!
//! Invariants:
//! - Only the thread that has waited longest takes a turn away.
//! - A command that has lost its turn gets a longer one next. So other commands cannot outdate it for ever.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::Query;
use super::wait::Wait;
use crate::store::Attachment;
use crate::sync::{Arc, Mutex, Oneshot};

/// How long a command can have its first turn before a waiting thread takes it.
const FIRST_TURN: Duration = Duration::from_secs(1);

/// Describes how a command wants to take its turns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    wait: Wait,
    length: Duration,
    /// The command was outdated before.
    is_repeat: bool,
}

impl Claim {
    pub(super) fn first(wait: Wait) -> Claim {
        Claim { wait, length: FIRST_TURN, is_repeat: false }
    }

    /// Returns the claim after a decision that took this long and was outdated.
    pub(super) fn after(self, decision: Duration) -> Claim {
        Claim { length: self.length.max(decision.saturating_mul(2)), is_repeat: true, ..self }
    }

    pub(super) fn doubled(self) -> Claim {
        Claim { length: self.length.saturating_mul(2), ..self }
    }
}

/// Identifies a command, and tells it when it has the turn.
type Ticket = Arc<Oneshot<()>>;

/// For all handles of one event store.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<Arc<Query>, Queue>>);

impl Attachment for Turns {}

#[derive(Debug)]
struct Queue {
    holder: Ticket,
    claim: Claim,
    since: Instant,
    waiting: VecDeque<(Ticket, Claim)>,
}

/// The place of a command in its queue. Dropping it gives up the place or the turn.
pub(super) struct CommandTurn<'t> {
    turns: &'t Turns,
    query: Arc<Query>,
    ticket: Ticket,
}

impl Turns {
    pub(super) async fn take(&self, query: Arc<Query>, claim: Claim) -> CommandTurn<'_> {
        let turn = CommandTurn { turns: self, query, ticket: Ticket::default() };
        match claim.wait {
            _ if turn.join(claim) => {}
            Wait::Task => turn.ticket.receive().await,
            Wait::Thread => {
                while turn.ticket.receive_until(Instant::now() + FIRST_TURN).is_none()
                    && !turn.take_over(claim)
                {}
            }
        }
        turn
    }

    /// Returns `true` if a command has the turn that was outdated before.
    pub(super) fn has_repeat(&self, query: &Query) -> bool {
        self.0.lock().get(query).is_some_and(|queue| queue.claim.is_repeat)
    }
}

impl CommandTurn<'_> {
    /// Returns `true` if no other command has the turn.
    fn join(&self, claim: Claim) -> bool {
        let mut queues = self.turns.0.lock();
        let ticket = Arc::clone(&self.ticket);
        if let Some(queue) = queues.get_mut(&self.query) {
            queue.waiting.push_back((ticket, claim));
            return false;
        }
        queues.insert(
            Arc::clone(&self.query),
            Queue { holder: ticket, claim, since: Instant::now(), waiting: VecDeque::new() },
        );
        true
    }

    /// Takes the turn if its holder has had it for too long.
    fn take_over(&self, claim: Claim) -> bool {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.query) else { return true };
        let first = queue.waiting.iter().find(|(_, claim)| claim.wait == Wait::Thread);
        let takes =
            queue.since.elapsed() >= queue.claim.length && first.is_some_and(|(first, _)| self.is(first));
        if takes {
            queue.waiting.retain(|(other, _)| !self.is(other));
            queue.holder = Arc::clone(&self.ticket);
            queue.claim = claim;
            queue.since = Instant::now();
        }
        takes
    }

    /// Keeps the turn for another decision. Returns `false` if it was taken away.
    pub(super) fn keep(&self, claim: Claim) -> bool {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.query).filter(|queue| self.is(&queue.holder)) else {
            return false;
        };
        queue.claim = claim;
        true
    }

    fn is(&self, ticket: &Ticket) -> bool {
        Arc::ptr_eq(ticket, &self.ticket)
    }
}

impl Drop for CommandTurn<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.query) else { return };
        if !self.is(&queue.holder) {
            return queue.waiting.retain(|(other, _)| !self.is(other));
        }
        let Some((next, claim)) = queue.waiting.pop_front() else {
            queues.remove(&self.query);
            return;
        };
        queue.holder = Arc::clone(&next);
        queue.claim = claim;
        queue.since = Instant::now();
        drop(queues);
        next.set(());
    }
}
