//! Tracks the objects that were uploaded for a round that is not committed yet, so that its next attempt reuses them.
//!
//! Invariants:
//! - A piece is used by a later round than the one in its name only if no full round lies between them. Pruning deletes
//!   no piece that is newer than the last full round.
//! - No round uses an object with a higher number than its own, because such an object counts as a leftover.
//! - An extra object is used only by the round in its name.

use std::collections::{BTreeMap, BTreeSet};

use super::format::RoundId;
use super::state::{ArchivedSegment, ObjectName, PartitionId};
use crate::base::sync::Arc;
use crate::base::types::Offset;

/// A partition, and the base of a segment.
pub(super) type SegmentId = (PartitionId, Offset);

/// A prefix of a segment that was uploaded as pieces.
pub(super) struct SentPieces {
    pub(super) segment: Arc<ArchivedSegment>,
    /// Whether all of these pieces are new, which means that no committed round referenced any of them when they were
    /// put.
    pub(super) are_new: bool,
    /// Whether a full round has already uploaded the segment's tail as a piece. Bytes appended since do not become
    /// another short piece.
    pub(super) has_end: bool,
}

#[derive(Default)]
pub(super) struct SentObjects {
    pub(super) pieces: BTreeMap<SegmentId, SentPieces>,
    /// The segments that end in an extra object.
    pub(super) packed: BTreeMap<SegmentId, Arc<ArchivedSegment>>,
    /// The objects for the next round that this archiver has put or listed, including those that it cannot use.
    pub(super) uploaded: BTreeSet<ObjectName>,
    /// Whether the whole store is being sent again.
    pub(super) is_resending: bool,
    /// About how many pieces the full round still had to put when it was last interrupted.
    pub(super) pieces_left: Option<u64>,
    /// The last full round.
    last_full: RoundId,
    /// The number of the round that is being attempted.
    number: u64,
    /// The level of that round.
    level: u8,
}

impl SentObjects {
    /// Begins an attempt at the round `number`, and forgets the uploads of earlier attempts that it must not reuse.
    /// `last_full` is the last full round, which is a round without a parent. `level` determines which earlier round is
    /// the parent of the attempted one.
    pub(super) fn begin(&mut self, last_full: RoundId, number: u64, level: u8) {
        // Pruning can delete unreferenced objects from before the last full round, so a new full round invalidates all
        // uploads.
        if self.last_full != last_full {
            self.last_full = last_full;
            self.forget(|_| true);
        }
        if self.number != number || self.level != level {
            self.number = number;
            self.level = level;
            // The segments in `packed` end in extra objects, which only the round that they were uploaded for may use.
            self.packed.clear();
            // A round must not use objects that were uploaded for a round with a higher number. These exist if the
            // archive has lost its newest rounds.
            self.forget(|name| name.round > number);
        }
    }

    /// Forgets each segment that has an extent in an object for which `is_gone` returns `true`.
    pub(super) fn forget(&mut self, is_gone: impl Fn(&ObjectName) -> bool) {
        let is_kept =
            |segment: &ArchivedSegment| !segment.extents.iter().any(|extent| is_gone(&extent.object));
        self.pieces.retain(|_, pieces| is_kept(&pieces.segment));
        self.packed.retain(|_, segment| is_kept(segment));
    }

    /// Keeps only the segments for which `is_kept` returns `true`.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&SegmentId) -> bool) {
        self.pieces.retain(|id, _| is_kept(id));
        self.packed.retain(|id, _| is_kept(id));
    }

    /// Records the pieces of a segment that are uploaded so far, in place of what was recorded before.
    pub(super) fn add_pieces(&mut self, id: SegmentId, mut pieces: SentPieces) {
        // Forget an earlier upload of the segment that ended in an object shared with other segments.
        self.packed.remove(&id);
        match self.pieces.get(&id) {
            // While the whole store is being sent again, keep the recorded pieces if they are all newly uploaded and
            // `pieces` are not. An ordinary round would otherwise undo that progress.
            Some(before) if self.is_resending && before.are_new && !pieces.are_new => {}
            before => {
                pieces.has_end |= before.is_some_and(|before| before.has_end);
                self.pieces.insert(id, pieces);
            }
        }
    }

    /// Returns the objects that were uploaded for a round with a number above `last`, except those that hold bytes of a
    /// segment which the next attempt can reuse.
    pub(super) fn unused(&self, last: u64) -> BTreeSet<ObjectName> {
        let mut unused: BTreeSet<_> =
            self.uploaded.iter().filter(|name| name.round > last).copied().collect();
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
