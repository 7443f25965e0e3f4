//! Ends transactions that an earlier process has left open.
//!
//! The partitions tell which transactions are open, and `__transaction_state` tells how they end. Every step can be
//! repeated, so an interrupted recovery is done again.
//!
//! Invariants:
//! - A transaction of this crate is committed if its record says so, for this partition and this epoch. Otherwise it is
//!   aborted, even without any record: a crash can lose the record `Ongoing`, but no decision. If records of the
//!   topic are damaged, a decision may be lost, so such a transaction stays open.
//! - A broker's transaction is ended only if the broker had decided it. Others stay open until somebody aborts them.
//! - The record that a transaction is complete is written when all its markers are synced.

use std::time::Duration;

use super::codec::{StateValue, Status};
use super::states::{LatestStates, STATE_TOPIC};
use super::{Coordinator, Listed};
use crate::error::{Error, ErrorKind, Result};
use crate::log::producers::names::is_for_transactions;
use crate::log::producers::state::ProducerEntry;
use crate::log::{Log, Markers, retried, show_commits};
use crate::record::ControlType;
use crate::sorted::{SortedMap, SortedSet};
use crate::sync::{Arc, Mutex, Ordering, in_parallel};

/// Where to look for open transactions, besides the partitions that unfinished ones name.
#[derive(Clone, Copy)]
pub(super) enum RecoveryScope<'l> {
    /// In all partitions but these, which are known to have none.
    Except(&'l SortedSet<PartitionKey>),
    In(&'l Arc<Log>),
    /// In no others.
    Listed,
}

/// A transaction of an earlier process that was ended in a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ended {
    pub(crate) topic: String,
    pub(crate) partition: i32,
    pub(crate) producer_id: i64,
}

/// A partition by topic and number.
type PartitionKey = (String, i32);

impl Coordinator {
    /// Ends what earlier processes have left, as far as its outcome is known. What fails now is tried again by
    /// [`Coordinator::tick`], or when the partition is opened again.
    pub(crate) fn recover(&self, unchanged: &SortedSet<PartitionKey>) -> Result<Vec<Ended>> {
        let look = RecoveryScope::Except(unchanged);
        self.attempt(look, || self.end_left(look))
    }

    /// Like [`Coordinator::recover`], for a store whose logs were closed in order. `__transaction_state` then lists all
    /// partitions with open transactions, so no others are opened.
    pub(crate) fn recover_listed(&self) -> Result<Vec<Ended>> {
        self.attempt(RecoveryScope::Listed, || self.end_left(RecoveryScope::Listed))
    }

    /// Recovers while the store is in use. It first reserves the ids whose states it may write.
    pub(super) fn recover_again(&self, look: RecoveryScope<'_>) -> Result<()> {
        self.attempt(look, || self.reserve_incomplete().and_then(|_| self.end_left(look))).map(drop)
    }

    /// Runs a recovery, and notes whether maintenance has to repeat it.
    fn attempt(
        &self,
        look: RecoveryScope<'_>,
        recover: impl FnOnce() -> Result<Vec<Ended>>,
    ) -> Result<Vec<Ended>> {
        if !self.states.topics.contains(STATE_TOPIC) {
            return Ok(Vec::new());
        }
        self.recoveries.fetch_add(1, Ordering::SeqCst);
        if matches!(look, RecoveryScope::Except(_)) {
            self.has_left.store(false, Ordering::SeqCst);
        }
        let ended = recover();
        if ended.is_err() {
            self.has_left.store(true, Ordering::SeqCst);
            self.states.retry_later();
        }
        self.recoveries.fetch_sub(1, Ordering::SeqCst);
        ended
    }

    fn end_left(&self, look: RecoveryScope<'_>) -> Result<Vec<Ended>> {
        let outcomes = &self.env.producers.outcomes;
        let known = self.states.read().inspect_err(|error| outcomes.set_unreadable(Some(error.clone())))?;
        let unfinished = self.unfinished(&known);
        let commits = unfinished.values().map(|(_, state)| state).filter(|state| state.is_our_commit());
        show_commits(&self.env, commits.map(|state| (state.producer_id, state.epoch)), &[]);
        outcomes.set_unreadable(None);
        let mut logs: SortedMap<PartitionKey, Arc<Log>> = SortedMap::new();
        let mut missing = SortedSet::new();
        let named = unfinished.values().flat_map(|(_, state)| &state.partitions);
        let named =
            named.flat_map(|(topic, numbers)| numbers.iter().map(move |number| (topic.clone(), *number)));
        let mut places: SortedSet<PartitionKey> = named.collect();
        match look {
            RecoveryScope::Except(others) => {
                places.extend(self.all_places().filter(|place| !others.contains(place)));
            }
            RecoveryScope::In(log) => {
                places.insert((log.topic().to_owned(), log.partition()));
            }
            RecoveryScope::Listed => {}
        }
        let mut failure = None;
        for place in places {
            match self.log_of(&place) {
                Ok(Some(log)) => {
                    logs.insert(place, log);
                }
                // The topic was deleted.
                Ok(None) => {}
                Err(error) => {
                    // Maintenance retries after a temporary error. A damaged partition waits for `Store::recover`.
                    failure = failure.or(Some(error).filter(Error::is_transient));
                    missing.insert(place);
                }
            }
        }
        let (ended, failed) = self.end_all(&known, logs);
        let failure = failure.or_else(|| failed.values().next().cloned());
        missing.extend(failed.into_keys());
        self.complete(&unfinished, &missing)?;
        match failure {
            Some(error) => Err(error),
            None => Ok(ended),
        }
    }

    /// Returns the transactions of earlier processes that can be ended and are not complete.
    fn unfinished(&self, known: &LatestStates) -> SortedMap<String, (i32, StateValue)> {
        let is_unfinished = |state: &StateValue| match state.status {
            Status::Ongoing => is_for_transactions(state.producer_id) && !known.is_damaged,
            status => status.is_open(),
        };
        let unfinished = known
            .by_id
            .iter()
            .filter(|(_, (_, state))| is_unfinished(state) && !self.is_own(state.producer_id));
        unfinished.map(|(id, state)| (id.clone(), state.clone())).collect()
    }

    fn log_of(&self, (topic, partition): &PartitionKey) -> Result<Option<Arc<Log>>> {
        match self.states.topics.known(topic) {
            Ok(topic) => topic.log_as_it_is(*partition).map(Some),
            Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn all_places(&self) -> impl Iterator<Item = PartitionKey> {
        self.states.topics.sorted().into_iter().flat_map(|topic| {
            let partitions = 0..i32::try_from(topic.partitions()).unwrap_or(i32::MAX);
            partitions.map(move |partition| (topic.name.to_string(), partition))
        })
    }

    fn end_all(
        &self,
        known: &LatestStates,
        logs: SortedMap<PartitionKey, Arc<Log>>,
    ) -> (Vec<Ended>, SortedMap<PartitionKey, Error>) {
        let states = by_producer(known);
        let (ended, failed): (Mutex<Vec<Ended>>, Mutex<SortedMap<PartitionKey, Error>>) = Default::default();
        let logs: Vec<_> = logs.into_iter().collect();
        let end = |(place, log): &(PartitionKey, Arc<Log>)| {
            let verdict = |id: i64, entry: &ProducerEntry| {
                let state = states.get(&id).copied();
                if self.is_own(id) { None } else { verdict(id, entry, state, place, known.is_damaged) }
            };
            match end_in(log, verdict) {
                Ok(mut here) => ended.lock().append(&mut here),
                Err(error) => {
                    failed.lock().insert(place.clone(), error);
                }
            }
            Ok(())
        };
        // The errors are collected.
        let _ = in_parallel(self.env.pool.threads_max(), &logs, end);
        let ended = std::mem::take(&mut *ended.lock());
        let failed = std::mem::take(&mut *failed.lock());
        (ended, failed)
    }

    /// Writes which transactions are complete: those without a missing partition.
    fn complete(
        &self,
        unfinished: &SortedMap<String, (i32, StateValue)>,
        missing: &SortedSet<PartitionKey>,
    ) -> Result<()> {
        let mut by_partition: SortedMap<i32, Vec<(&str, StateValue)>> = SortedMap::new();
        let now_ms = self.env.clock.now_ms();
        for (id, (partition, state)) in unfinished {
            if missing.iter().any(|(topic, number)| state.lists(topic, *number)) {
                continue;
            }
            let records = by_partition.entry(*partition).or_default();
            let next = |status, partitions| {
                let first_offsets = Vec::new();
                StateValue { status, partitions, first_offsets, updated_ms: now_ms, ..state.clone() }
            };
            if state.status == Status::Ongoing {
                records.push((id, next(Status::PrepareAbort, state.partitions.clone())));
            }
            let is_commit = state.status == Status::PrepareCommit;
            let status = if is_commit { Status::CompleteCommit } else { Status::CompleteAbort };
            records.push((id, next(status, Vec::new())));
        }
        for (partition, records) in by_partition {
            let Some(log) = self.log_of(&(STATE_TOPIC.to_owned(), partition))? else { continue };
            self.states.write(&log, &records).outcome?;
            log.sync_all()?;
        }
        Ok(())
    }

    // ───────── by hand

    /// Returns the open transactions of earlier processes, which nobody can end any more.
    pub(crate) fn list_left(&self) -> Result<Vec<Listed>> {
        let known = self.states.read()?;
        let states = by_producer(&known);
        let ids: SortedMap<i64, &String> =
            known.by_id.iter().map(|(id, (_, state))| (state.producer_id, id)).collect();
        let now_ms = self.env.clock.now_ms();
        let mut left: SortedMap<i64, Listed> = SortedMap::new();
        for (topic, partition) in self.all_places() {
            let Ok(Some(log)) = self.log_of(&(topic.clone(), partition)) else { continue };
            let open = match retried(&log, || open_in(&log)) {
                Err(error) if matches!(error.kind(), ErrorKind::TopicDeleted { .. }) => continue,
                open => open?,
            };
            for (producer_id, entry) in open.into_iter().filter(|(id, _)| !self.is_own(*id)) {
                let known = states.get(&producer_id).filter(|state| state.status.is_open());
                let listed = left.entry(producer_id).or_insert_with(|| {
                    let started_ms = known.map_or(entry.last_timestamp, |state| state.started_ms);
                    let age =
                        u64::try_from(now_ms.saturating_sub(started_ms)).ok().map(Duration::from_millis);
                    let id =
                        ids.get(&producer_id).map_or_else(|| producer_id.to_string(), |id| (*id).clone());
                    let state = StateValue {
                        producer_id,
                        epoch: known.map_or(entry.epoch, |state| state.epoch.max(entry.epoch)),
                        timeout_ms: known.map_or(-1, |state| state.timeout_ms),
                        status: known.map_or(Status::Ongoing, |state| state.status),
                        partitions: Vec::new(),
                        first_offsets: Vec::new(),
                        updated_ms: now_ms,
                        started_ms,
                    };
                    Listed { id, state, age }
                });
                match listed.state.partitions.last_mut().filter(|(last, _)| *last == topic) {
                    Some((_, numbers)) => numbers.push(partition),
                    None => listed.state.partitions.push((topic.clone(), vec![partition])),
                }
            }
        }
        Ok(left.into_values().collect())
    }

    /// Aborts a transaction that [`Coordinator::list_left`] returns with this id, or that has this producer id.
    /// Returns false if there is none, or if it is committed.
    pub(crate) fn abort_left(&self, id: &str) -> Result<bool> {
        let mut left = self.list_left()?;
        left.retain(|listed| listed.state.status != Status::PrepareCommit);
        let by_producer = |listed: &&Listed| listed.state.producer_id.to_string() == id;
        let found = left.iter().find(|listed| listed.id == id).or_else(|| left.iter().find(by_producer));
        let Some(Listed { id, state, .. }) = found else { return Ok(false) };
        let log = match self.states.read()?.by_id.get(id) {
            Some((partition, _)) => self.log_of(&(STATE_TOPIC.to_owned(), *partition))?,
            None => None,
        };
        let note = |status, partitions| match &log {
            Some(log) => {
                let state = StateValue { status, partitions, ..state.clone() };
                self.states.write(log, &[(id, state)]).outcome?;
                log.sync_all()
            }
            None => Ok(()),
        };
        note(Status::PrepareAbort, state.partitions.clone())?;
        for (topic, numbers) in &state.partitions {
            for number in numbers {
                let Some(log) = self.log_of(&(topic.clone(), *number))? else { continue };
                end_in(&log, |id, _| {
                    if id == state.producer_id { Some((ControlType::Abort, state.epoch)) } else { None }
                })?;
            }
        }
        note(Status::CompleteAbort, Vec::new())?;
        Ok(true)
    }
}

fn by_producer(known: &LatestStates) -> SortedMap<i64, &StateValue> {
    known.by_id.values().map(|(_, state)| (state.producer_id, state)).collect()
}

fn open_in(log: &Log) -> Result<Vec<(i64, ProducerEntry)>> {
    let mut open = log.producers.describe()?;
    open.retain(|(_, entry)| entry.txn_first.is_some());
    Ok(open)
}

/// Writes and syncs markers for the open transactions for which `verdict` returns an outcome and an epoch.
fn end_in(
    log: &Arc<Log>,
    verdict: impl Fn(i64, &ProducerEntry) -> Option<(ControlType, i16)>,
) -> Result<Vec<Ended>> {
    let mut ended = Vec::new();
    for (producer_id, entry) in open_in(log)? {
        let Some((kind, epoch)) = verdict(producer_id, &entry) else { continue };
        // Partitions refuse markers of an earlier coordinator.
        Markers::append(log, &[(producer_id, epoch)], kind, entry.coordinator_epoch.max(0))?;
        ended.push(Ended { topic: log.topic().to_owned(), partition: log.partition(), producer_id });
    }
    if !ended.is_empty() {
        log.sync_all()?;
    }
    Ok(ended)
}

/// Returns how an open transaction ends in a partition, and the epoch for the marker. `None`: it stays open.
fn verdict(
    producer_id: i64,
    entry: &ProducerEntry,
    state: Option<&StateValue>,
    (topic, partition): &PartitionKey,
    is_damaged: bool,
) -> Option<(ControlType, i16)> {
    let is_ours = is_for_transactions(producer_id);
    let state = state.filter(|state| state.lists(topic, *partition));
    let epoch = state.map_or(entry.epoch, |state| state.epoch.max(entry.epoch));
    match state.map(|state| state.status) {
        // A broker raises the epoch with the decision.
        Some(Status::PrepareCommit) if !is_ours || epoch == entry.epoch => Some((ControlType::Commit, epoch)),
        Some(Status::PrepareAbort) => Some((ControlType::Abort, epoch)),
        _ if is_ours && !is_damaged => Some((ControlType::Abort, epoch)),
        _ => None,
    }
}
