//! Pins the segments of the cut that an archiver is uploading. They stay readable if the store deletes them, until the
//! store needs their space. The round then continues with the segments that the store still has, or takes a new cut.
//!
//! Invariants:
//! - During a request, these are the archiver's only strong references to segments.
//! - While any are pinned, deleted segments still count for `max_store_bytes`.

use std::collections::HashSet;

use crate::base::limits::ARCHIVE_OBJECT_BYTES;
use crate::base::sync::{Arc, Mutex};
use crate::disk::Open;
use crate::format::segment::Segment;
use crate::log::LogEnv;

/// `None` while no cut is held.
#[derive(Default)]
pub(super) struct HeldSegments(Mutex<Option<Vec<Arc<Segment>>>>);

impl HeldSegments {
    /// Begins to hold a new cut, and releases the previous one. Call this before the cut is taken.
    pub(super) fn begin(&self, env: &LogEnv) {
        self.release(env);
        env.space.hold_deleted();
        *self.0.lock() = Some(Vec::new());
    }

    /// Pins the segments of the cut, unless the store has reclaimed space since [`HeldSegments::begin`].
    pub(super) fn keep(&self, mut segments: Vec<Arc<Segment>>) {
        if let Some(held) = &mut *self.0.lock() {
            std::mem::swap(held, &mut segments);
        }
    }

    /// Releases all segments that are not in `needed`.
    pub(super) fn retain(&self, needed: &HashSet<*const Segment>) {
        let is_unneeded = |segment: &mut Arc<Segment>| !needed.contains(&Arc::as_ptr(segment));
        // Freeing a segment can close a file, so that happens without the lock.
        let unneeded: Vec<_> =
            self.0.lock().iter_mut().flat_map(|held| held.extract_if(.., is_unneeded)).collect();
        drop(unneeded);
    }

    /// Releases all segments. Returns true if that has freed space.
    pub(super) fn release(&self, env: &LogEnv) -> bool {
        let Some(segments) = self.0.lock().take() else { return false };
        let is_freed = exclusively_held_bytes(&segments) > 0;
        drop(segments);
        env.space.release_deleted() || is_freed
    }

    /// Returns the size of the pinned segments that a writable store has deleted.
    pub(super) fn bytes(&self) -> u64 {
        self.0.lock().as_deref().map_or(0, exclusively_held_bytes)
    }

    /// Releases all pinned segments if those that the writer has deleted or compacted have more bytes than one object
    /// of the archive. It is meant for a read-only store, where the writer cannot ask the archiver to release them.
    pub(super) fn release_if_deleted(&self, env: &LogEnv) {
        let segments = self.0.lock().clone().unwrap_or_default();
        // A segment was deleted if its file is missing, and compacted if a shorter file has its name.
        let is_gone = |segment: &&Arc<Segment>| {
            let len = env.storage.open(&segment.path(), Open::Read).and_then(|file| file.len());
            len.map_or_else(|error| error.is_not_found(), |len| len < segment.written())
        };
        let gone_bytes: u64 = segments.iter().filter(is_gone).map(|segment| segment.written()).sum();
        if gone_bytes > ARCHIVE_OBJECT_BYTES as u64 {
            self.release(env);
        }
    }
}

/// Returns the size of the segments that have no other reference, which means that the store has deleted them.
fn exclusively_held_bytes(segments: &[Arc<Segment>]) -> u64 {
    segments.iter().filter(|segment| Arc::strong_count(segment) == 1).map(|segment| segment.written()).sum()
}
