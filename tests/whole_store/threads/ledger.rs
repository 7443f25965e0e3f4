//! Says how sure each record, timer or command is. Each has a number, its *id*, which is also its value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use logstead::RecordRef;

pub(super) type Id = u64;

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(super) enum Certainty {
    /// It was refused, aborted or cancelled.
    Never,
    /// Its call has not ended, or has left the outcome open.
    Maybe,
    /// It was acknowledged without a sync, or the last life has found it.
    Written,
    Durable,
}

/// How often a result may have an id.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Times {
    Once,
    AtLeastOnce,
}

#[derive(Default)]
pub(super) struct Ledger(Mutex<BTreeMap<Id, Certainty>>);

impl Ledger {
    pub(super) fn set(&self, id: Id, certainty: Certainty) {
        self.0.lock().unwrap().insert(id, certainty);
    }

    pub(super) fn get(&self, id: Id) -> Certainty {
        self.0.lock().unwrap().get(&id).copied().unwrap_or(Certainty::Never)
    }

    /// Returns the ids that are at least this sure, in ascending order.
    pub(super) fn at_least(&self, least: Certainty) -> Vec<Id> {
        let entries = self.0.lock().unwrap();
        entries.iter().filter(|(_, certainty)| **certainty >= least).map(|(id, _)| *id).collect()
    }

    /// Notes what has become of all that was not synced.
    pub(super) fn change_written(&self, to: Certainty) {
        let mut entries = self.0.lock().unwrap();
        entries
            .values_mut()
            .filter(|certainty| **certainty == Certainty::Written)
            .for_each(|written| *written = to);
    }

    /// Ends the doubt about the ids that the log has, so that all other results must have them too.
    pub(super) fn confirm(&self, stored: &[Id]) {
        let doubted = stored.iter().filter(|id| self.get(**id) == Certainty::Maybe);
        doubted.for_each(|id| self.set(*id, Certainty::Written));
    }

    /// Ends the doubt about all others, so that no result may have them.
    pub(super) fn rule_out_the_rest(&self) {
        let mut entries = self.0.lock().unwrap();
        entries.retain(|_, certainty| *certainty != Certainty::Maybe);
    }

    /// Panics unless `found` has all that is sure, and nothing that is ruled out.
    #[track_caller]
    pub(super) fn check(&self, result: &str, found: &[Id], times: Times) {
        let mut lost = self.at_least(Certainty::Written);
        lost.retain(|id| !found.contains(id));
        assert!(lost.is_empty(), "missing in {result}: {lost:?}");
        let ruled_out = Vec::from_iter(found.iter().filter(|id| self.get(**id) == Certainty::Never));
        assert!(ruled_out.is_empty(), "not stored, but in {result}: {ruled_out:?}");
        let repeated = repeated(found);
        assert!(times == Times::AtLeastOnce || repeated.is_empty(), "twice in {result}: {repeated:?}");
    }
}

pub(super) fn repeated(ids: &[Id]) -> Vec<Id> {
    let mut seen = BTreeSet::new();
    ids.iter().copied().filter(|id| !seen.insert(*id)).collect()
}

/// Parses a value or a row, in which spaces separate the ids.
pub(super) fn ids_in(text: impl AsRef<[u8]>) -> Vec<Id> {
    let text = str::from_utf8(text.as_ref()).unwrap();
    text.split_whitespace().map(|id| id.parse().unwrap()).collect()
}

pub(super) fn id_of(record: RecordRef<'_>) -> Id {
    ids_in(record.value().unwrap())[0]
}
