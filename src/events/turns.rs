//! Lets commands that read the same events take turns, in the order of their arrival, so that each is decided once.
//!
//! A turn only saves work: each append still has its condition. So a thread can take the turn from a command that has
//! had it for too long. That command may be waiting for this very thread, as a task on it.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::Query;
use super::wait::Wait;
use crate::sync::{Arc, Mutex, Oneshot};

/// How long a command can have the turn before a waiting thread takes it.
const TURN_MAX: Duration = Duration::from_secs(1);

/// Identifies a command, and tells it when it has the turn.
type Ticket = Arc<Oneshot<()>>;

#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<Arc<Query>, Queue>>);

#[derive(Debug)]
struct Queue {
    holder: Ticket,
    since: Instant,
    waiting: VecDeque<Ticket>,
}

/// The place of a command in its queue. Dropping it gives up the place or the turn.
pub(super) struct CommandTurn<'t> {
    turns: &'t Turns,
    query: Arc<Query>,
    ticket: Ticket,
}

impl Turns {
    pub(super) async fn take(&self, query: Arc<Query>, wait: Wait) -> CommandTurn<'_> {
        let turn = CommandTurn { turns: self, query, ticket: Ticket::default() };
        match wait {
            _ if turn.join() => {}
            Wait::Task => turn.ticket.receive().await,
            Wait::Thread => {
                while turn.ticket.receive_until(Instant::now() + TURN_MAX).is_none() && !turn.take_over() {}
            }
        }
        turn
    }
}

impl CommandTurn<'_> {
    /// Returns `true` if no other command has the turn.
    fn join(&self) -> bool {
        let (mut queues, ticket) = (self.turns.0.lock(), Arc::clone(&self.ticket));
        if let Some(queue) = queues.get_mut(&self.query) {
            queue.waiting.push_back(ticket);
            return false;
        }
        queues.insert(
            Arc::clone(&self.query),
            Queue { holder: ticket, since: Instant::now(), waiting: VecDeque::new() },
        );
        true
    }

    /// Takes the turn if its holder has had it for too long.
    fn take_over(&self) -> bool {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.query) else { return true };
        let is_overdue = queue.since.elapsed() >= TURN_MAX;
        if is_overdue {
            queue.waiting.retain(|other| !Arc::ptr_eq(other, &self.ticket));
            (queue.holder, queue.since) = (Arc::clone(&self.ticket), Instant::now());
        }
        is_overdue
    }
}

impl Drop for CommandTurn<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.get_mut(&self.query) else { return };
        if !Arc::ptr_eq(&queue.holder, &self.ticket) {
            return queue.waiting.retain(|other| !Arc::ptr_eq(other, &self.ticket));
        }
        let Some(next) = queue.waiting.pop_front() else { return drop(queues.remove(&self.query)) };
        (queue.holder, queue.since) = (Arc::clone(&next), Instant::now());
        drop(queues);
        next.set(());
    }
}
