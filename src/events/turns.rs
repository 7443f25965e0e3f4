//! Serializes the commands that read the same events, in the order of their arrival, so that each is decided only once.
//!
//! A turn is an advisory lock that only saves retries: each append still has its condition. So a waiting thread can
//! take the turn away from a command that has held it for too long. That avoids a deadlock if the holder is a task that
//! needs this very thread.
//!
//! Invariants:
//! - Only the thread that has waited longest takes a turn away.
//! - A command that has lost its turn gets a longer one next, so other commands cannot starve it.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::Query;
use super::wait::Wait;
use crate::store::Attachment;
use crate::sync::{Arc, Mutex, Oneshot};

/// How long a command can have its first turn before a waiting thread takes it.
const FIRST_TURN: Duration = Duration::from_secs(1);

/// How a command waits for its turns, and how long it may hold them.
#[derive(Clone, Copy, Debug)]
pub(super) struct TurnTerms {
    wait: Wait,
    /// After this time, a waiting thread may take the turn away.
    length: Duration,
    /// The command is retrying after a conflict.
    is_retry: bool,
}

impl TurnTerms {
    pub(super) fn first(wait: Wait) -> TurnTerms {
        TurnTerms { wait, length: FIRST_TURN, is_retry: false }
    }

    /// Returns the terms for a retry after a decision that took this long. The turn lasts at least twice that time.
    pub(super) fn after(self, decision: Duration) -> TurnTerms {
        TurnTerms { length: self.length.max(decision.saturating_mul(2)), is_retry: true, ..self }
    }

    pub(super) fn doubled(self) -> TurnTerms {
        TurnTerms { length: self.length.saturating_mul(2), ..self }
    }
}

/// Identifies a command in a queue, and signals when it gets the turn.
type Ticket = Arc<Oneshot<()>>;

/// The queue of commands for each query. Shared by all handles of one event store.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<Arc<Query>, TurnQueue>>);

impl Attachment for Turns {}

#[derive(Debug)]
struct TurnQueue {
    holder: Ticket,
    terms: TurnTerms,
    since: Instant,
    waiting: VecDeque<(Ticket, TurnTerms)>,
}

/// A command's entry in a queue, as the holder or as a waiter. Dropping it leaves the queue, and passes the turn on.
pub(super) struct CommandTurn<'t> {
    turns: &'t Turns,
    query: Arc<Query>,
    ticket: Ticket,
}

impl Turns {
    /// Waits until the calling command has the turn among the commands that read the events of `query`. A blocked
    /// thread checks at intervals of `FIRST_TURN` whether it may take the turn away from a holder that has kept it too
    /// long. An async task never takes it away.
    pub(super) async fn take(&self, query: Arc<Query>, terms: TurnTerms) -> CommandTurn<'_> {
        let turn = CommandTurn { turns: self, query, ticket: Ticket::default() };
        if turn.acquire_or_enqueue(terms) {
            return turn;
        }
        // The ticket is signalled when the holder passes the turn on.
        match terms.wait {
            Wait::Task => turn.ticket.receive().await,
            Wait::Thread => {
                while turn.ticket.receive_until(Instant::now() + FIRST_TURN).is_none()
                    && !turn.take_over(terms)
                {}
            }
        }
        turn
    }

    /// Returns whether the holder of the turn on `query` is retrying after a conflict.
    pub(super) fn is_holder_retrying(&self, query: &Query) -> bool {
        self.0.lock().get(query).is_some_and(|queue| queue.terms.is_retry)
    }
}

impl CommandTurn<'_> {
    /// Takes the turn and returns `true` if it is free. Otherwise joins the queue of waiters.
    fn acquire_or_enqueue(&self, terms: TurnTerms) -> bool {
        let mut queues = self.turns.0.lock();
        let ticket = Arc::clone(&self.ticket);
        if let Some(queue) = queues.get_mut(&self.query) {
            queue.waiting.push_back((ticket, terms));
            return false;
        }
        queues.insert(
            Arc::clone(&self.query),
            TurnQueue { holder: ticket, terms, since: Instant::now(), waiting: VecDeque::new() },
        );
        true
    }

    /// Takes the turn away from its holder, if the holder has kept it longer than allowed and this command is the first
    /// in the queue that waits on a blocked thread. Returns whether this command can stop waiting.
    fn take_over(&self, terms: TurnTerms) -> bool {
        let mut queues = self.turns.0.lock();
        // Without a queue there is no holder to wait for.
        let Some(queue) = queues.get_mut(&self.query) else { return true };
        let first_thread = queue.waiting.iter().find(|(_, terms)| terms.wait == Wait::Thread);
        let is_overdue = queue.since.elapsed() >= queue.terms.length;
        let may_take = is_overdue && first_thread.is_some_and(|(ticket, _)| self.has_ticket(ticket));
        if may_take {
            queue.waiting.retain(|(other, _)| !self.has_ticket(other));
            queue.holder = Arc::clone(&self.ticket);
            queue.terms = terms;
            queue.since = Instant::now();
        }
        may_take
    }

    /// Keeps the turn for a retry, with new terms. Returns `false` if it was taken away.
    pub(super) fn keep(&self, terms: TurnTerms) -> bool {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.query).filter(|queue| self.has_ticket(&queue.holder)) else {
            return false;
        };
        queue.terms = terms;
        true
    }

    fn has_ticket(&self, ticket: &Ticket) -> bool {
        Arc::ptr_eq(ticket, &self.ticket)
    }
}

impl Drop for CommandTurn<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.query) else { return };
        // This command is a waiter, or its turn was taken away. It only leaves the queue.
        if !self.has_ticket(&queue.holder) {
            return queue.waiting.retain(|(other, _)| !self.has_ticket(other));
        }
        // This command holds the turn. Pass it to the first waiter, who is woken after the lock is released.
        let Some((next, terms)) = queue.waiting.pop_front() else {
            queues.remove(&self.query);
            return;
        };
        queue.holder = Arc::clone(&next);
        queue.terms = terms;
        queue.since = Instant::now();
        drop(queues);
        next.set(());
    }
}
