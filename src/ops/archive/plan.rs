//! Compares a cut with the last round of an archive, and decides what the next round has to send.
//!
//! Invariants:
//! - Extents are reused only if the store's partition contains the last archived batch of that partition.

use super::capture::{Capture, CapturedPartition, CapturedSegment};
use super::format::FULL;
use super::sent::{SegmentId, SentObjects};
use super::state::{ArchivedSegment, Partition, PartitionId, RoundState, Version};
use super::upload::UploadJob;
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::disk::Buffer;
use crate::store::METADATA;

/// A cut that was compared with the last round.
pub(super) struct ComparedCut {
    pub(super) capture: Capture,
    /// The partitions of the last round that the store continues, so that their extents can be reused.
    pub(super) reusable: RoundState,
    /// Whether the cut differs from the last round.
    pub(super) is_changed: bool,
    /// Why the store has diverged from the last round, if it has.
    pub(super) difference: Option<String>,
}

/// Compares a cut with `last`, the state of the last round. A partition has diverged if it does not continue its
/// archived copy, for example because it ends earlier or has other records. The archived bytes of such a partition are
/// not reused.
///
/// `was_compared` says that the store is known to have had the state `last`. Unchanged partitions are then not read to
/// check for divergence.
pub(super) fn compare(capture: Capture, last: &RoundState, was_compared: bool) -> Result<ComparedCut> {
    let mut is_changed = capture.files != last.files || capture.partitions.len() != last.partitions.len();
    let mut reusable = RoundState::default();
    let mut difference = None;
    for (id, captured) in &capture.partitions {
        // A partition that is new, or belongs to a recreated topic, has nothing to reuse and cannot diverge.
        let Some(archived) = last.partitions.get(id).filter(|archived| is_same_topic(captured, archived))
        else {
            is_changed = true;
            continue;
        };
        let is_same = is_archived(captured, archived);
        is_changed |= !is_same;
        let divergence =
            if is_same && was_compared { None } else { find_divergence(id, captured, archived)? };
        if divergence.is_none() {
            reusable.partitions.insert(id.clone(), Arc::clone(archived));
        } else if difference.is_none() {
            difference = divergence;
        }
    }
    Ok(ComparedCut { capture, reusable, is_changed, difference })
}

/// Returns whether two partitions belong to the same topic, and not merely to topics of the same name.
fn is_same_topic(captured: &CapturedPartition, archived: &Partition) -> bool {
    // A topic that was restored and imported again keeps its id, but counts as a broker's topic.
    let is_reimported = archived.summary.is_ours && !captured.summary.is_ours && captured.has_settings;
    !is_reimported && archived.summary.files.get(METADATA) == captured.summary.files.get(METADATA)
}

/// Plans a round from the data that the archive already has.
pub(super) struct Planner<'p> {
    pub(super) reusable: &'p RoundState,
    pub(super) parent: &'p RoundState,
    pub(super) sent: &'p SentObjects,
    pub(super) level: u8,
    /// Whether the round uses only new objects.
    pub(super) resends: bool,
}

impl Planner<'_> {
    /// Returns the state of the next round, and an upload job for each segment that has bytes to send. The state lacks
    /// those segments until the caller has uploaded them.
    ///
    /// `self.reusable` has the partitions of the last round, whose uploaded bytes can be reused. `self.parent` is the
    /// round against which the next round stores its changes, which can be older than the last round.
    pub(super) fn plan<'c>(&self, capture: &'c Capture) -> Result<(RoundState, Vec<UploadJob<'c>>)> {
        let mut state = RoundState { files: capture.files.clone(), ..RoundState::default() };
        let mut jobs = Vec::new();
        for (id, captured) in &capture.partitions {
            let reusable = self.reusable.partitions.get(id);
            let parent = self.parent.partitions.get(id);
            // The partition is the same in the store, in the last round and in the parent, so it is shared as it is.
            if let Some(reusable) = reusable
                && parent == Some(reusable)
                && is_archived(captured, reusable)
            {
                state.partitions.insert(id.clone(), Arc::clone(reusable));
                continue;
            }
            let mut partition = Partition { summary: captured.summary.clone(), ..Partition::default() };
            for (base, captured) in &captured.segments {
                let reusable = reusable.and_then(|reusable| reusable.segments.get(base));
                let parent = parent.and_then(|parent| parent.segments.get(base));
                let job = self.job((id.clone(), *base), captured, reusable, parent)?;
                // Nothing needs uploading if the job keeps all extents, the extents have all batches of the segment,
                // and no records are missing at the end of the segment.
                let is_done = |reusable: &&Arc<ArchivedSegment>| {
                    let next_offset = reusable.last().map_or(*base, |last| last.next_offset);
                    job.kept == reusable.extents.len()
                        && captured.is_in(reusable)
                        && !captured.lacks_end(next_offset)
                };
                match job.reusable.as_ref().filter(is_done) {
                    Some(reusable) => {
                        partition.segments.insert(*base, Arc::clone(reusable));
                    }
                    None => jobs.push(job),
                }
            }
            state.partitions.insert(id.clone(), Arc::new(partition));
        }
        Ok((state, jobs))
    }

    /// Decides which archived bytes of a segment the round keeps, so that only the rest is uploaded.
    ///
    /// The first extents of an archived segment are pieces. The remaining ones are the tail, which shares its objects
    /// with other segments.
    ///
    /// The extents can come from `archived`, the segment in the last round, or from interrupted attempts at this round.
    /// `parent` is the segment in the round against which this round stores its changes, which can be older than the
    /// last round.
    fn job<'c>(
        &self,
        id: SegmentId,
        captured: &'c CapturedSegment,
        archived: Option<&Arc<ArchivedSegment>>,
        parent: Option<&Arc<ArchivedSegment>>,
    ) -> Result<UploadJob<'c>> {
        let archived = if_prefix(captured, archived, Provenance::SameTopic)?;
        // Find the pieces that interrupted attempts have uploaded. A round that resends everything accepts them only if
        // no committed round has referenced them (`are_new`). They are used only if they have more bytes than the
        // pieces of `archived`.
        let sent_pieces = self.sent.pieces.get(&id).filter(|pieces| pieces.are_new || !self.resends);
        let adds_pieces = |sent: &&Arc<ArchivedSegment>| {
            archived.is_none_or(|archived| archived.piece_bytes() < sent.len())
        };
        let sent = if_prefix(
            captured,
            sent_pieces.map(|pieces| &pieces.segment).filter(adds_pieces),
            Provenance::Unverified,
        )?;
        // Whether all extents of the result will be in newly uploaded objects.
        let are_new = match sent_pieces {
            Some(sent_pieces) if sent.is_some() => sent_pieces.are_new,
            _ => archived.is_none(),
        };
        // A full round puts the tail of a segment into a piece too, unless an earlier attempt has already done so.
        let ends_in_piece = self.level == FULL && !sent_pieces.is_some_and(|pieces| pieces.has_end);
        // An interrupted attempt may have uploaded the whole segment, with the tail in extra objects, which take what
        // does not fit into the object of the round. That upload is reused unless the tail is now large enough for a
        // piece.
        let packed = if_prefix(captured, self.sent.packed.get(&id), Provenance::Unverified)?;
        let packed = packed.filter(|packed| !fills_piece(captured, packed));
        let (reusable, kept_extents) = if let Some(packed) = packed {
            (Some(packed), packed.extents.len())
        } else if let Some(reusable) = sent.or(archived) {
            (Some(reusable), extents_to_keep(captured, reusable, parent))
        } else {
            (None, 0)
        };
        // Pieces must come first in the list, so the tail can become a piece only if all kept extents are pieces.
        let ends_in_piece =
            ends_in_piece && reusable.is_none_or(|reusable| kept_extents == reusable.pieces());
        Ok(UploadJob {
            id,
            captured,
            reusable: reusable.cloned(),
            kept: kept_extents,
            are_new,
            ends_in_piece,
        })
    }
}

/// Returns how many leading extents of `reusable` need not be uploaded again.
///
/// All pieces are kept. The extents after the pieces are kept as far as the `parent` round has them, unless the bytes
/// after the pieces are now enough for a new piece.
fn extents_to_keep(
    captured: &CapturedSegment,
    reusable: &ArchivedSegment,
    parent: Option<&Arc<ArchivedSegment>>,
) -> usize {
    match parent {
        Some(parent) if !fills_piece(captured, reusable) && reusable.extents.starts_with(&parent.extents) => {
            parent.extents.len().max(reusable.pieces())
        }
        _ => reusable.pieces(),
    }
}

/// Returns whether the bytes of a segment after its archived pieces are enough for another piece.
fn fills_piece(captured: &CapturedSegment, reusable: &ArchivedSegment) -> bool {
    captured.len.saturating_sub(reusable.piece_bytes()) > Buffer::usual_bytes() as u64
}

fn is_archived(captured: &CapturedPartition, archived: &Partition) -> bool {
    let mut segments = captured.segments.values().zip(archived.segments.values());
    captured.summary == archived.summary
        && captured.segments.keys().eq(archived.segments.keys())
        && segments.all(|(captured, archived)| captured.is_in(archived))
}

/// Returns why a partition of the store has diverged from the archived one, or `None` if it continues it.
fn find_divergence(
    id: &PartitionId,
    captured: &CapturedPartition,
    archived: &Partition,
) -> Result<Option<String>> {
    let now = &captured.summary;
    let before = &archived.summary;
    if now.end < before.end {
        return Ok(Some(format!("{id} ends at offset {}, but at {} in the archive", now.end, before.end)));
    }
    if before.is_ours && !now.is_ours {
        return Ok(Some(format!("the store has lost the settings of {id}")));
    }
    // Compare the newest batch that both the store and the archive have. Segments that the store has deleted or
    // rewritten are skipped, because none of their extents is reused.
    for (base, archived) in archived.segments.iter().rev().filter(|(_, segment)| !segment.extents.is_empty())
    {
        // Take the store's segment that has the offset `base`.
        let is_same = match captured.segments.range(..=base).next_back() {
            Some((captured_base, captured))
                if captured_base == base && captured.version == archived.version =>
            {
                captured.continues(archived)?
            }
            // The store's segment is contiguous, so it was never rewritten. It covers this base and yet is not the
            // archived segment, so the histories differ.
            Some((_, covering)) if covering.version == Version::Contiguous => false,
            _ => continue,
        };
        if is_same {
            return Ok(None);
        }
        return Ok(Some(format!("{id} has other records than the archive from offset {base} on")));
    }
    Ok(None)
}

/// Whether archived extents are known to come from the store's partition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Provenance {
    /// They are from a partition that the store is known to continue.
    SameTopic,
    /// They can be from another topic of the same name, so their last batch must be compared.
    Unverified,
}

/// Returns `archived` if its bytes are a prefix of the captured segment. The two must have the same `version`, which
/// changes when this crate rewrites a segment.
fn if_prefix<'a>(
    captured: &CapturedSegment,
    archived: Option<&'a Arc<ArchivedSegment>>,
    provenance: Provenance,
) -> Result<Option<&'a Arc<ArchivedSegment>>> {
    let Some(archived) = archived.filter(|archived| archived.version == captured.version) else {
        return Ok(None);
    };
    // The file need not be read if the store is known to continue the archived partition (`SameTopic`). A `Sparse`
    // segment is compared even then: it can be a broker's, and a broker rewrites segments without changing their
    // version.
    let is_known_prefix = provenance == Provenance::SameTopic
        && archived.version != Version::Sparse
        && archived.len() <= captured.len;
    Ok((is_known_prefix || captured.continues(archived)?).then_some(archived))
}
