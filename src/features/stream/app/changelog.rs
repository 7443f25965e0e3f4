//! The records of a changelog.
//!
//! The keys of input records are stored in plain text, also in an encrypted topic. But a key that the application has
//! computed can come from a value. So in an encrypted changelog such rows are stored under hashes of their keys.

use std::collections::HashMap;

use super::plan::Plan;
use super::progress::RECORD_OVERHEAD;
use crate::base::failures::Work;
use crate::features::hashes::HashSecret;
use crate::features::state::{RecordKey, RowHeaders, row_key};
use crate::features::stream::fault::StepResult;
use crate::features::stream::graph::{StateSpec, StepKind};
use crate::features::stream::ids::{StateId, TopicId};
use crate::features::stream::state::LocalState;
use crate::wall::{ROW, SUBJECT, is_hashed};
use crate::{IsolationLevel, Offset, Partition, Record, RecordRef, Result, Store, Transaction, header};

/// Returns whether the rows of a state can have other keys than the input of the application. Records with new keys
/// reach a state only through an internal topic, or through a processor.
pub(super) fn has_own_keys(plan: &Plan, state: StateId) -> bool {
    let topology = &plan.topology;
    let keeps_keys = |topic: TopicId| topology.topics[topic.0].keeps_row_keys;
    let brings_new_keys = |topic: TopicId| topology.topics[topic.0].internal && !keeps_keys(topic);
    topology.upstream(topology.states[state.0].step, keeps_keys).into_iter().any(|step| {
        topology.steps[step.0].kind == StepKind::Custom || topology.source(step).is_some_and(brings_new_keys)
    })
}

pub(super) fn report_plain_keys(store: &Store, changelog: &Partition, result: &Result<()>) {
    let name = changelog.topic().name();
    let number = changelog.number();
    let place = format_args!("{name}-{number} has the keys of its rows in plain text");
    store.failures().report(Work::Stream, place, result);
}

/// Frees the space of the records with hashed keys from the offset `from` on. The committed rows of the changelog must
/// have plain keys.
pub(super) fn erase_aborted_copy(changelog: &Partition, from: Offset) -> Result<()> {
    let changelog = changelog.clone().isolation_level(IsolationLevel::ReadUncommitted);
    let mut offsets = Vec::new();
    for records in changelog.scan(from.max(changelog.try_log_start_offset()?)) {
        for record in &records? {
            if record.headers().get(ROW).is_some() {
                offsets.push(record.offset());
            }
        }
    }
    #[cfg(feature = "encryption")]
    changelog.erase("Builder::start", &offsets)?;
    Ok(())
}

/// Sends the rows of one state to its changelog, in one transaction.
pub(super) struct RowSender<'s> {
    store: &'s Store,
    transaction: &'s Transaction,
    spec: &'s StateSpec,
    changelog: &'s Partition,
    secret: Option<HashSecret>,
    is_encrypted: bool,
    largest_bytes: usize,
    pub(super) has_sent: bool,
    pub(super) has_sent_tombstone: bool,
}

impl<'s> RowSender<'s> {
    pub(super) fn new(
        store: &'s Store,
        transaction: &'s Transaction,
        spec: &'s StateSpec,
        changelog: &'s Partition,
        secret: Option<HashSecret>,
    ) -> Self {
        RowSender {
            store,
            transaction,
            spec,
            changelog,
            secret,
            is_encrypted: changelog.topic().settings().get_encrypted(),
            largest_bytes: 0,
            has_sent: false,
            has_sent_tombstone: false,
        }
    }

    pub(super) fn send_all(&mut self, state: &LocalState) -> StepResult {
        let mut sent = Ok(());
        state.for_each_row(|key, row| {
            if sent.is_ok() {
                sent = self.send(key, Some(row));
            }
        })?;
        sent
    }

    /// Sends a row, or with `None` its tombstone.
    pub(super) fn send(&mut self, key: &[u8], row: Option<&[u8]>) -> StepResult {
        let topic = self.changelog.topic();
        // A subject is the owner of an encryption key, such as a customer. A computed row combines several subjects, so
        // in an encrypted changelog it is sent as a tombstone, and `compute_unstored` recomputes it.
        let row = if self.is_encrypted && self.spec.compute.is_some() { None } else { row };
        // A row is encrypted for the subject of its records, which is their record key. If the row has a different key,
        // as the row of a window does, a header names the subject.
        let subject = if self.is_encrypted {
            self.spec.record_key(key).filter(|subject| *subject != key)
        } else {
            None
        };
        let bytes = key.len() + subject.map_or(0, <[u8]>::len) + row.map_or(0, <[u8]>::len) + RECORD_OVERHEAD;
        // Raise the batch limit of the changelog if this row needs it.
        if bytes > self.largest_bytes {
            self.largest_bytes = bytes;
            self.store.accept_batches_of(topic.name(), bytes)?;
        }
        let key = RecordKey::new(key, self.secret);
        let headers = RowHeaders::new(&key, subject.map(|subject| header(SUBJECT, subject)));
        let record =
            Record::to(topic).partition(self.changelog.number()).key(&*key).headers(headers.as_slice());
        self.has_sent = true;
        self.has_sent_tombstone |= row.is_none();
        self.transaction.send(row.map_or(record, |row| record.value(row)))?;
        Ok(())
    }
}

/// Finds the key of each record's row while a changelog is replayed.
pub(super) struct ReplayedKeys {
    /// The key of the row for each hash so far. A record whose encryption key is lost must remove its row, which can
    /// have an earlier record with another key. `None` if no key is lost.
    by_hash: Option<HashMap<Vec<u8>, Vec<u8>>>,
}

impl ReplayedKeys {
    pub(super) fn new(store: &Store) -> Result<ReplayedKeys> {
        let has_lost_keys = store.keyring().sum_of_lost()? != 0;
        Ok(ReplayedKeys { by_hash: has_lost_keys.then(HashMap::new) })
    }

    /// Returns `None` for an erased record whose row was not restored.
    pub(super) fn of<'k>(&'k mut self, record: &RecordRef<'k>) -> Option<&'k [u8]> {
        let key = row_key(record);
        let Some(by_hash) = &mut self.by_hash else { return key };
        if !is_hashed(record.key()) {
            return key;
        }
        let hash = record.key()?;
        if let Some(key) = key {
            by_hash.insert(hash.to_owned(), key.to_owned());
        }
        by_hash.get(hash).map(Vec::as_slice)
    }
}
