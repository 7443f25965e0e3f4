//! This module tracks the transactional ids that are in use, and chooses free ones.
//!
//! The ids of a producer with the name `billing` are `billing`, `billing#1`, `billing#2` and so on. Producers without a
//! name share `logstead#1`, `logstead#2` and so on. No name of a producer contains `#`.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::slot::TxnSlot;
use crate::base::sync::Arc;

/// The beginning of the ids of producers without a name.
const UNNAMED: &str = "logstead";

#[derive(Default)]
pub(super) struct Ids {
    /// The ids whose transactions an earlier process has left incomplete. They are not given out. `None` until
    /// `__transaction_state` was read.
    pub(super) blocked: Option<HashSet<String>>,
    /// The ids whose tombstones are being written. They are not given out.
    expiring: HashSet<String>,
    taken: BTreeMap<String, Arc<TxnSlot>>,
    /// The ids that were given back and not taken again, each with its producer id and its last epoch.
    returned: BTreeMap<String, (i64, i16)>,
    /// The highest number that was tried after each prefix.
    numbers: HashMap<String, u64>,
    /// The producer ids that this process has created.
    own_producer_ids: HashSet<i64>,
}

impl Ids {
    /// Returns a transactional id for the producer `name` that is free and that `is_allowed` accepts. The ids of a
    /// producer are its name itself, and `name#1`, `name#2` and so on. It prefers the name itself, then an id that was
    /// given back, and only then takes a new number.
    pub(super) fn find_free(&mut self, name: Option<&str>, is_allowed: impl Fn(&str) -> bool) -> String {
        // An id is blocked while an earlier process has left its transaction incomplete, and expiring while its
        // tombstone is being written.
        let is_blocked = |id: &str| self.blocked.as_ref().is_some_and(|blocked| blocked.contains(id));
        let is_used = |id: &str| self.taken.contains_key(id) || self.expiring.contains(id);
        let is_free = |id: &str| !is_used(id) && !is_blocked(id) && is_allowed(id);
        let prefix = format!("{}#", name.unwrap_or(UNNAMED));
        // The map is sorted, so the returned ids with this prefix are adjacent.
        let returned = self.returned.range(prefix.clone()..).map(|(id, _)| id.as_str());
        let mut preferred = name.into_iter().chain(returned.take_while(|id| id.starts_with(&prefix)));
        if let Some(id) = preferred.find(|id| is_free(id)) {
            return id.to_owned();
        }
        let number = self.numbers.entry(prefix.clone()).or_default();
        loop {
            *number += 1;
            let id = format!("{prefix}{number}");
            if is_free(&id) {
                return id;
            }
        }
    }

    /// Returns the producer id and the last epoch of a free id, if this process has used it before.
    pub(super) fn last_use(&self, id: &str) -> Option<(i64, i16)> {
        self.returned.get(id).copied()
    }

    pub(super) fn take(&mut self, slot: &Arc<TxnSlot>) {
        self.returned.remove(&slot.id);
        self.own_producer_ids.insert(slot.identity.id);
        self.taken.insert(slot.id.clone(), Arc::clone(slot));
    }

    pub(super) fn give_back(&mut self, slot: &Arc<TxnSlot>) {
        if self.slot(&slot.id).is_some_and(|taken| Arc::ptr_eq(taken, slot)) {
            self.taken.remove(&slot.id);
            self.returned.insert(slot.id.clone(), (slot.identity.id, slot.epoch()));
        }
    }

    /// Returns those of these ids that are not in use, and does not give them out until [`Ids::end_expiry`].
    pub(super) fn begin_expiry<'i>(&mut self, ids: impl Iterator<Item = &'i str>) -> Vec<&'i str> {
        ids.filter(|id| !self.taken.contains_key(*id) && self.expiring.insert((*id).to_owned())).collect()
    }

    /// Forgets these transactional ids, and makes them available again. `begin_expiry` had withheld them while their
    /// tombstones were written. Their next use gets a new producer id.
    pub(super) fn end_expiry(&mut self, ids: &[&str]) {
        for id in ids {
            self.expiring.remove(*id);
            if let Some((producer_id, _)) = self.returned.remove(*id) {
                self.own_producer_ids.remove(&producer_id);
            }
            // If the id has the form `name#number`, start the numbers of this name again, so that the expired id can be
            // reused.
            if let Some(end) = id.find('#') {
                self.numbers.remove(&id[..=end]);
            }
        }
    }

    pub(super) fn slot(&self, id: &str) -> Option<&Arc<TxnSlot>> {
        self.taken.get(id)
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = &Arc<TxnSlot>> {
        self.taken.values()
    }

    pub(super) fn is_own(&self, producer_id: i64) -> bool {
        self.own_producer_ids.contains(&producer_id)
    }
}
