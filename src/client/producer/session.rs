//! Sessions: a transactional id with the producer queues that write under it. Later transactions reuse a session.
//!
//! After a commit, an id waits for two syncs ([`Awaits`]). The next two transactions usually do these syncs anyway, so
//! a thread that commits one transaction after another uses three sessions in turn.

use std::collections::VecDeque;

use super::{Producer, ProducerShared};
use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, Mutex};
use crate::client::txn::{Awaits, TxnSlot};
use crate::log::Identity;

/// How many idle sessions a producer may have. Beyond that it waits until an id is ready.
const IDLE_MAX: usize = 256;

/// Each new transaction checks the markers of at most this many idle sessions. It checks more than one, so that the
/// queue becomes shorter again after a slow sync.
const TRIED_MAX: usize = 4;

/// A transactional id, and a producer that writes with it.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) slot: Arc<TxnSlot>,
    producer: Producer,
}

/// The sessions that no transaction uses.
#[derive(Debug, Default)]
pub(super) struct IdleSessions(Mutex<Queues>);

#[derive(Debug, Default)]
struct Queues {
    /// These sessions wait for the sync of their markers. Logs are synced in any order, so each one is checked in turn.
    committed: VecDeque<Session>,
    /// These sessions wait for the sync of `CompleteCommit`, or are ready. The records are in one log, so only the
    /// first session is checked.
    complete: VecDeque<Session>,
}

impl IdleSessions {
    /// Writes `CompleteCommit` for some idle sessions whose markers are synced.
    fn complete_some(&self) -> Result<()> {
        let count = self.0.lock().committed.len();
        for _ in 0..count.min(TRIED_MAX) {
            let Some(session) = self.0.lock().committed.pop_front() else { break };
            // `prepare_next` writes the record if it can, and returns the sync that the session still waits for. A
            // session that is ready goes to the front, where it is taken first.
            match session.slot.prepare_next()? {
                Awaits::Markers => self.0.lock().committed.push_back(session),
                Awaits::Completion => self.0.lock().complete.push_back(session),
                Awaits::Nothing => self.0.lock().complete.push_front(session),
            }
        }
        Ok(())
    }

    /// Takes the first idle session if its transactional id is ready for a new transaction, and otherwise puts it back.
    /// An id waits for the sync of its markers (in `committed`), and then for the sync of `CompleteCommit` (in
    /// `complete`). With `IDLE_MAX` or more idle sessions, these syncs are done here instead of being waited for.
    fn take_first(&self) -> Result<Option<Session>> {
        let mut queues = self.0.lock();
        let has_too_many_idle = queues.committed.len() + queues.complete.len() >= IDLE_MAX;
        let first = queues.complete.pop_front().or_else(|| queues.committed.pop_front());
        drop(queues);
        let Some(session) = first else { return Ok(None) };
        if has_too_many_idle {
            session.slot.sync_for_reuse()?;
        }
        match session.slot.prepare_next()? {
            Awaits::Markers => self.0.lock().committed.push_back(session),
            Awaits::Completion => self.0.lock().complete.push_front(session),
            Awaits::Nothing => return Ok(Some(session)),
        }
        Ok(None)
    }
}

impl Session {
    pub(crate) fn new(slot: Arc<TxnSlot>, producer: Producer) -> Self {
        Session { slot, producer }
    }

    pub(crate) fn producer(&self) -> &Producer {
        &self.producer
    }

    /// Appends everything that was sent. It is not synced yet.
    pub(crate) fn write(&self) -> Result<()> {
        let mut queues = self.producer.0.by_topic.queues();
        queues.retain(|queue| queue.needs_flush());
        // Add all partitions to the transaction at once, so that one `Ongoing` record lists them.
        let logs = queues.iter().map(|queue| queue.log()).collect::<Result<Vec<_>>>()?;
        self.slot.enlist(&logs)?;
        for queue in &queues {
            queue.drain_all(None)?;
            queue.take_failure()?;
        }
        // The partitions do not know whose transaction this is, and `Producer::last_offset` must not overlook it.
        let Some((name, _)) = &self.slot.owner else { return Ok(()) };
        let env = &self.producer.0.shared.env;
        let queues = self.producer.0.by_topic.queues();
        let topics = queues.iter().map(|queue| &queue.topic).filter(|topic| !topic.is_deleted());
        let topics = topics.map(|topic| topic.name.as_str());
        env.producers.names.note_transaction(env.storage.as_ref(), &env.root, name, topics)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.producer.0.shared.env.check_process().is_ok() {
            self.slot.release();
        }
    }
}

impl Producer {
    /// Returns an idle session whose id can take its next transaction.
    pub(crate) fn take_session(&self) -> Result<Option<Session>> {
        // This is done even if a session is ready, so that there is one for the next transaction, too.
        self.0.idle.complete_some()?;
        self.0.idle.take_first()
    }

    /// Keeps a session for the next transaction.
    pub(crate) fn keep_session(&self, session: Session) {
        self.0.idle.0.lock().committed.push_back(session);
    }

    /// Returns the error of all calls, if the producer is closed or fenced, or if the process was forked.
    pub(crate) fn check_open(&self) -> Result<()> {
        let shared = &self.0.shared;
        if shared.is_closed() { Err(shared.closed_error()) } else { shared.env.check_process() }
    }

    /// Returns the settings, and the identity of a producer with a name.
    pub(crate) fn origin(&self) -> (&crate::base::config::ProducerConfig, Option<&Identity>) {
        let shared = &self.0.shared;
        let identity = if shared.config.name.is_some() { shared.identity.as_ref() } else { None };
        (&shared.config, identity)
    }

    /// The value that keeps the store open.
    pub(crate) fn store_handle(&self) -> Arc<dyn std::any::Any + Send + Sync> {
        Arc::clone(&self.0._store)
    }
}

impl ProducerShared {
    /// Returns the reason if the records belong to a transaction that was aborted.
    pub(super) fn aborted(&self) -> Option<Error> {
        self.slot.as_ref()?.aborted().cloned()
    }
}
