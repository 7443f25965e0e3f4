//! Decides transactions. The partitions of a transaction are synced in rounds that all waiting threads share
//! ([`Context::sync_together`]). The transactions of a round are then decided
//! together, with one write and one sync, while the next round syncs its partitions.
//!
//! Invariants:
//! - A decision is written after everything that the transaction has written is synced, whatever the durability of
//!   its topics. Markers are written after the decision is synced.
//! - From the first decision of a round until its markers are written, `decisions` is locked for reading. So a thread
//!   that locks it for writing finds each transaction either undecided or with all its markers.

use std::collections::{BTreeMap, HashMap};

use super::slot::Slot;
use super::{Coordinator, StateValue};
use crate::error::{Error, ErrorKind, Result};
use crate::log::{Context, Goal, Log, Markers, show_commits};
use crate::record::ControlType;
use crate::sync::{Arc, Condvar, Mutex, OnceLock};
use crate::types::Offset;

#[derive(Default)]
pub(super) struct Rounds {
    /// The transactions that no thread decides yet. The partitions of some may not be synced.
    undecided: Mutex<Vec<Arc<Commit>>>,
    decided: Condvar,
}

/// A transaction that is to be committed, and the result.
struct Commit {
    slot: Arc<Slot>,
    /// All its partitions are synced.
    data: Arc<Goal>,
    outcome: OnceLock<Result<()>>,
}

impl Coordinator {
    /// Commits a transaction whose records are written. After an error it is aborted, unless the error is
    /// [`ErrorKind::TransactionInDoubt`].
    pub(crate) fn commit(&self, slot: &Arc<Slot>) -> Result<()> {
        if slot.end_if_empty() {
            return Ok(());
        }
        let (slot, data, outcome) = (Arc::clone(slot), Goal::durable(slot.logs()), OnceLock::new());
        let commit = Arc::new(Commit { slot, data, outcome });
        let Rounds { undecided, decided } = &self.rounds;
        undecided.lock().push(Arc::clone(&commit));
        self.context.sync_together(&commit.data, None);
        let mut waiting = undecided.lock();
        if waiting.iter().any(|other| Arc::ptr_eq(other, &commit)) {
            // This is the first thread of its round that comes here, so it decides for the others, too.
            let all = std::mem::take(&mut *waiting);
            let (round, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|other| other.data.is_over());
            *waiting = others;
            drop(waiting);
            self.decide(&round);
            // Dropping the last reference to a slot takes a lock.
            drop(round);
            waiting = undecided.lock();
            decided.notify_all();
        }
        loop {
            if let Some(outcome) = commit.outcome.get() {
                return outcome.clone();
            }
            decided.wait(&mut waiting);
        }
    }

    fn decide(&self, round: &[Arc<Commit>]) {
        let (lost, synced): (Vec<_>, Vec<_>) =
            round.iter().partition(|commit| commit.data.failure().is_some());
        for commit in lost {
            commit.fail(commit.data.failure().cloned().unwrap_or_else(|| ErrorKind::Closed.into()));
        }
        if !synced.is_empty() {
            self.decide_synced(&synced);
        }
    }

    fn decide_synced(&self, commits: &[&Arc<Commit>]) {
        let states = match self.states.log() {
            Ok(states) => states,
            Err(error) => return commits.iter().for_each(|commit| commit.fail(error.clone())),
        };
        let _undisturbed = self.decisions.read();
        let now_ms = self.context.clock.now_ms();
        let decisions: Vec<(&str, StateValue)> =
            commits.iter().map(|commit| (commit.slot.id.as_str(), commit.slot.decision(now_ms))).collect();
        let written = self.states.write(&states, &decisions);
        let (decided, others) = commits.split_at(written.count);
        for commit in others {
            let error = written.outcome.as_ref().err().cloned().unwrap_or_else(|| ErrorKind::Closed.into());
            match states.failure() {
                // A part of the write may have reached the device.
                Some(failure) => commit.doubt(&states, Offset::MAX, failure),
                None => commit.fail(error),
            }
        }
        if decided.is_empty() {
            return;
        }
        match states.wait_committed(written.end, None) {
            Ok(_) => mark(&self.context, decided),
            Err(error) => decided.iter().for_each(|commit| commit.doubt(&states, written.end, &error)),
        }
    }
}

/// The ids and epochs of producers.
type Producers = Vec<(i64, i16)>;

/// Writes the markers of committed transactions, with one write per partition, and shows the outcomes to readers.
fn mark(context: &Context, commits: &[&Arc<Commit>]) {
    let mut parts: BTreeMap<u64, (Arc<Log>, Producers)> = BTreeMap::new();
    for commit in commits {
        let identity = &commit.slot.identity;
        for log in commit.slot.logs().into_iter().filter(|log| log.is_in_use()) {
            let (_, producers) = parts.entry(log.instance()).or_insert_with(|| (log, Producers::new()));
            producers.push((identity.id, identity.epoch));
        }
    }
    let written = parts
        .into_values()
        .filter_map(|(log, producers)| log.write_markers(&producers, ControlType::Commit, 0).ok());
    let written: Vec<Markers> = written.collect();
    let producers = commits.iter().map(|commit| (commit.slot.identity.id, commit.slot.identity.epoch));
    show_commits(context, producers, &written);
    let mut ends: HashMap<u64, Offset> = HashMap::new();
    for Markers { log, end, .. } in &written {
        // A marker that is missing is written by `Slot::advance`.
        if let Ok(end) = end {
            ends.insert(log.instance(), *end);
            log.ask_for_sync_within(super::MARKER_SYNC);
        }
    }
    for commit in commits {
        commit.slot.committed(|log| ends.get(&log.instance()).copied());
        commit.end(Ok(()));
    }
}

impl Commit {
    fn end(&self, outcome: Result<()>) {
        // This is called once for each commit of a round.
        let _ = self.outcome.set(outcome);
    }

    /// The owner aborts the transaction.
    fn fail(&self, error: Error) {
        self.end(Err(error));
    }

    fn doubt(&self, states: &Log, end: Offset, why: &Error) {
        let (transactional_id, why) = (self.slot.id.clone(), why.to_string());
        let error: Error = ErrorKind::TransactionInDoubt { transactional_id, why }.into();
        self.slot.doubt(states, end, &error);
        self.end(Err(error));
    }
}
