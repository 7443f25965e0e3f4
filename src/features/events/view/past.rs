//! Lets an iteration show the rows of the moment at which it began, while later events change them.
//!
//! Before the replica replaces a row, it gives the old value to each running iteration. A page is then read from the
//! replica, overlaid with these values. So an iteration takes memory only for the rows that change under it.

use super::position::invalid_view;
use super::{Moment, StoredCuts, View};
use crate::base::sync::Arc;
use crate::features::state::Overlay;
use crate::wall::LogVersion;
use crate::{Error, Result};

/// The values that an iteration sees in place of those of the replica. `None` if one could not be kept.
pub(super) struct PastRows(parking_lot::Mutex<Option<Overlay>>);

impl PastRows {
    pub(super) fn new(rows: &Overlay) -> PastRows {
        PastRows(Some(Overlay(rows.0.clone())).into())
    }

    pub(super) fn to_overlay(&self) -> Option<Overlay> {
        self.0.lock().as_ref().map(|rows| Overlay(rows.0.clone()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.lock().as_ref().map_or(0, |rows| rows.0.len())
    }

    pub(super) fn lacks(&self, key: &[u8]) -> bool {
        self.0.lock().as_ref().is_some_and(|rows| !rows.0.contains_key(key))
    }

    pub(super) fn keep(&self, key: &[u8], value: Option<&[u8]>) {
        if let Some(rows) = &mut *self.0.lock() {
            rows.0.entry(key.to_vec()).or_insert_with(|| value.map(<[u8]>::to_vec));
        }
    }

    pub(super) fn give_up(&self) {
        *self.0.lock() = None;
    }
}

/// The moment of an iteration.
pub(super) struct Past {
    pub(super) rows: Arc<PastRows>,
    pub(super) erasures: Erasures,
}

/// Changes when rows may have been erased or forgotten. No iteration may return them then, so it goes on with the
/// present rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Erasures {
    cut_edges: u64,
    of_writer: Option<(StoredCuts, LogVersion)>,
    deleted_keys: Option<u64>,
}

impl View {
    pub(super) fn erasures(&self, moment: Moment) -> Result<Erasures> {
        let events = &self.inner.events;
        // A read-only store also has rows of events that the writer's view has not applied.
        let of_writer = match moment.of_writer {
            Some(cuts) => Some((cuts, events.inner.partition.version()?)),
            None => None,
        };
        Ok(Erasures { cut_edges: moment.cut_edges, of_writer, deleted_keys: events.key_deletions()? })
    }

    pub(super) fn lost_past(&self) -> Error {
        let why =
            "its rows were loaded again during an iteration, which would mix two moments; iterate again";
        invalid_view(&self.inner.partition, why)
    }
}
