//! The segments of the cut that an archiver is sending. They stay readable if the store deletes them, until the store
//! needs their space. Then the round goes on with those that the store still has, or takes a new cut.
//!
//! Invariants:
//! - During a request, an archiver holds segments only here.
//! - While it holds any, what the store deletes still counts for `max_store_bytes`.

use std::collections::HashSet;

use crate::limits::ARCHIVE_OBJECT_BYTES;
use crate::log::LogEnv;
use crate::segment::Segment;
use crate::storage::Open;
use crate::sync::{Arc, Mutex};

/// `None` while no cut is held.
#[derive(Default)]
pub(super) struct Held(Mutex<Option<Vec<Arc<Segment>>>>);

impl Held {
    /// Call this before the cut is taken.
    pub(super) fn begin(&self, env: &LogEnv) {
        self.release(env);
        env.quota.hold();
        *self.0.lock() = Some(Vec::new());
    }

    /// Holds the segments of the cut, unless the store has needed space since it began.
    pub(super) fn keep(&self, mut segments: Vec<Arc<Segment>>) {
        if let Some(held) = &mut *self.0.lock() {
            std::mem::swap(held, &mut segments);
        }
    }

    /// Releases all segments but these.
    pub(super) fn retain(&self, needed: &HashSet<*const Segment>) {
        let is_other = |segment: &mut Arc<Segment>| !needed.contains(&Arc::as_ptr(segment));
        // Freeing a segment can close a file, so that happens without the lock.
        let others: Vec<_> =
            self.0.lock().iter_mut().flat_map(|held| held.extract_if(.., is_other)).collect();
        drop(others);
    }

    /// Releases all segments. Returns true if that has freed space.
    pub(super) fn release(&self, env: &LogEnv) -> bool {
        let Some(segments) = self.0.lock().take() else { return false };
        let is_freed = only_held_bytes(&segments) > 0;
        drop(segments);
        env.quota.release() || is_freed
    }

    /// Returns the size of the segments that a writable store has deleted.
    pub(super) fn bytes(&self) -> u64 {
        self.0.lock().as_deref().map_or(0, only_held_bytes)
    }

    /// In a read-only store, whose writer cannot ask for space: releases all segments if the writer has deleted or
    /// compacted more of them than one object has.
    pub(super) fn release_if_deleted(&self, env: &LogEnv) {
        let segments = self.0.lock().clone().unwrap_or_default();
        let is_gone = |segment: &&Arc<Segment>| {
            let len = env.storage.open(&segment.path(), Open::Read).and_then(|file| file.len());
            len.map_or_else(|error| error.is_not_found(), |len| len < segment.written())
        };
        let gone: u64 = segments.iter().filter(is_gone).map(|segment| segment.written()).sum();
        if gone > ARCHIVE_OBJECT_BYTES as u64 {
            self.release(env);
        }
    }
}

fn only_held_bytes(segments: &[Arc<Segment>]) -> u64 {
    segments.iter().filter(|segment| Arc::strong_count(segment) == 1).map(|segment| segment.written()).sum()
}
