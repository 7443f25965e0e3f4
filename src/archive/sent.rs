//! The objects that have arrived for a round that is not committed yet. Its next attempt does not send them again.
//!
//! Invariants:
//! - A piece is used by a later round than its name says only if no full round lies between them. Pruning deletes no
//!   piece that is newer than the last full round.
//! - No round uses an object with a higher number than its own, because such an object counts as a leftover.
//! - An extra object is used only by the round that its name says.

use super::format::RoundId;
use super::state::{ArchivedSegment, ObjectName, PartitionId};
use crate::sorted::{SortedMap, SortedSet};
use crate::sync::Arc;
use crate::types::Offset;

/// A partition, and the base of a segment.
pub(super) type SegmentId = (PartitionId, Offset);

/// The first bytes of a segment, all in pieces.
pub(super) struct SentPieces {
    pub(super) segment: Arc<ArchivedSegment>,
    /// Whether no round had named one of them when they were put.
    pub(super) are_new: bool,
    /// Whether a full round has made a piece of the segment's end. What has been added since becomes no further one.
    pub(super) has_end: bool,
}

#[derive(Default)]
pub(super) struct Sent {
    pub(super) pieces: SortedMap<SegmentId, SentPieces>,
    /// The segments that end in an extra object.
    pub(super) packed: SortedMap<SegmentId, Arc<ArchivedSegment>>,
    /// The objects for the next round that this archiver has put or found, whether they are of use or not.
    pub(super) arrived: SortedSet<ObjectName>,
    /// Whether the whole store is being sent again.
    pub(super) is_resending: bool,
    /// The last full round.
    full: RoundId,
    /// The number of the round that is being attempted.
    number: u64,
    /// The level of that round.
    level: u8,
}

impl Sent {
    /// Begins an attempt, and forgets what it may not use.
    pub(super) fn begin(&mut self, full: RoundId, number: u64, level: u8) {
        if self.full != full {
            self.full = full;
            self.forget(|_| true);
        }
        if self.number != number || self.level != level {
            self.number = number;
            self.level = level;
            self.packed.clear();
            // The archive may have lost its newest rounds.
            self.forget(|name| name.round > number);
        }
    }

    /// Forgets the segments that have one of these objects.
    pub(super) fn forget(&mut self, is_gone: impl Fn(&ObjectName) -> bool) {
        let stays = |segment: &ArchivedSegment| !segment.extents.iter().any(|extent| is_gone(&extent.object));
        self.pieces.retain(|_, pieces| stays(&pieces.segment));
        self.packed.retain(|_, segment| stays(segment));
    }

    /// Forgets the segments that the store no longer has.
    pub(super) fn retain(&mut self, stays: impl Fn(&SegmentId) -> bool) {
        self.pieces.retain(|id, _| stays(id));
        self.packed.retain(|id, _| stays(id));
    }

    pub(super) fn add_pieces(&mut self, id: SegmentId, mut pieces: SentPieces) {
        self.packed.remove(&id);
        match self.pieces.get(&id) {
            // An ordinary round must not undo the progress of sending everything again.
            Some(before) if self.is_resending && before.are_new && !pieces.are_new => {}
            before => {
                pieces.has_end |= before.is_some_and(|before| before.has_end);
                self.pieces.insert(id, pieces);
            }
        }
    }

    /// Returns the objects that have arrived for a round after `last`, and of which no segment is made.
    pub(super) fn unused(&self, last: u64) -> SortedSet<ObjectName> {
        let mut unused: SortedSet<_> =
            self.arrived.iter().filter(|name| name.round > last).copied().collect();
        if unused.is_empty() {
            return unused;
        }
        for segment in self.pieces.values().map(|pieces| &pieces.segment).chain(self.packed.values()) {
            for extent in &segment.extents {
                unused.remove(&extent.object);
            }
        }
        unused
    }
}
