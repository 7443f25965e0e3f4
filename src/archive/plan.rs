//! Compares a cut with the last round of an archive, and decides what the next round has to send.
//!
//! Invariants:
//! - Extents are used again only in a partition that has the last batch that the archive has of it.

use super::capture::{Capture, CapturedPartition, CapturedSegment};
use super::format::FULL;
use super::sent::{SegmentId, Sent};
use super::state::{ArchivedSegment, Partition, PartitionId, State, Version};
use super::upload::Job;
use crate::error::Result;
use crate::storage::Buffer;
use crate::store::METADATA;
use crate::sync::Arc;

/// A cut that was compared with the last round.
pub(super) struct Compared {
    pub(super) capture: Capture,
    /// The partitions of the last round that the store continues.
    pub(super) known: State,
    pub(super) is_changed: bool,
    /// Why the store does not continue the round.
    pub(super) difference: Option<String>,
}

/// `was_compared`: the store is known to have had the state `last`, so unchanged partitions are not read.
pub(super) fn compare(capture: Capture, last: &State, was_compared: bool) -> Result<Compared> {
    let mut is_changed = capture.files != last.files || capture.partitions.len() != last.partitions.len();
    let mut known = State::default();
    let mut difference = None;
    for (id, captured) in &capture.partitions {
        let is_same_topic = |archived: &&Arc<Partition>| {
            // A topic that was restored and taken back in keeps its id, but counts as a broker's.
            let is_taken_in = archived.summary.is_ours && !captured.summary.is_ours && captured.has_settings;
            !is_taken_in && archived.summary.files.get(METADATA) == captured.summary.files.get(METADATA)
        };
        let Some(archived) = last.partitions.get(id).filter(is_same_topic) else {
            is_changed = true;
            continue;
        };
        let is_same = is_archived(captured, archived);
        is_changed |= !is_same;
        let why = if is_same && was_compared { None } else { difference_in(id, captured, archived)? };
        if why.is_none() {
            known.partitions.insert(id.clone(), Arc::clone(archived));
        } else if difference.is_none() {
            difference = why;
        }
    }
    Ok(Compared { capture, known, is_changed, difference })
}

/// What the next round can build on.
pub(super) struct Planner<'p> {
    pub(super) known: &'p State,
    pub(super) parent: &'p State,
    pub(super) sent: &'p Sent,
    pub(super) level: u8,
    /// Whether the round uses only new objects.
    pub(super) resends: bool,
}

impl Planner<'_> {
    /// Returns the next state without the segments of which something has to be sent, and a job for each of those.
    pub(super) fn plan<'c>(&self, capture: &'c Capture) -> Result<(State, Vec<Job<'c>>)> {
        let mut state = State { files: capture.files.clone(), ..State::default() };
        let mut jobs = Vec::new();
        for (id, captured) in &capture.partitions {
            let known = self.known.partitions.get(id);
            let parent = self.parent.partitions.get(id);
            if let Some(known) = known.filter(|known| parent == Some(known) && is_archived(captured, known)) {
                state.partitions.insert(id.clone(), Arc::clone(known));
                continue;
            }
            let mut partition = Partition { summary: captured.summary.clone(), ..Partition::default() };
            for (base, captured) in &captured.segments {
                let known = known.and_then(|known| known.segments.get(base));
                let parent = parent.and_then(|parent| parent.segments.get(base));
                let job = self.job((id.clone(), *base), captured, known, parent)?;
                let is_done = |known: &&Arc<ArchivedSegment>| {
                    let next = known.last().map_or(*base, |last| last.next_offset);
                    job.kept == known.extents.len() && captured.is_in(known) && !captured.lacks_end(next)
                };
                match job.known.as_ref().filter(is_done) {
                    Some(known) => {
                        partition.segments.insert(*base, Arc::clone(known));
                    }
                    None => jobs.push(job),
                }
            }
            state.partitions.insert(id.clone(), Arc::new(partition));
        }
        Ok((state, jobs))
    }

    fn job<'c>(
        &self,
        id: SegmentId,
        captured: &'c CapturedSegment,
        archived: Option<&Arc<ArchivedSegment>>,
        parent: Option<&Arc<ArchivedSegment>>,
    ) -> Result<Job<'c>> {
        let archived = usable(captured, archived, false)?;
        let pieces = self.sent.pieces.get(&id).filter(|pieces| pieces.are_new || !self.resends);
        let adds = |sent: &&Arc<ArchivedSegment>| {
            archived.is_none_or(|archived| archived.piece_bytes() < sent.len())
        };
        let sent = usable(captured, pieces.map(|pieces| &pieces.segment).filter(adds), true)?;
        let are_new = match pieces {
            Some(pieces) if sent.is_some() => pieces.are_new,
            _ => archived.is_none(),
        };
        let ends_in_piece = self.level == FULL && !pieces.is_some_and(|pieces| pieces.has_end);
        let packed = usable(captured, self.sent.packed.get(&id), true)?;
        let (known, kept) = match (packed.filter(|packed| !fills_piece(captured, packed)), sent.or(archived))
        {
            (Some(packed), _) => (Some(packed), packed.extents.len()),
            (None, None) => (None, 0),
            // It keeps its pieces, and the extents that its parent has too.
            (None, Some(known)) => {
                let is_kept = !fills_piece(captured, known);
                let parent = parent.filter(|parent| is_kept && known.extents.starts_with(&parent.extents));
                (Some(known), parent.map_or(0, |parent| parent.extents.len()).max(known.pieces()))
            }
        };
        let ends_in_piece = ends_in_piece && known.is_none_or(|known| kept == known.pieces());
        Ok(Job { id, captured, known: known.cloned(), kept, are_new, ends_in_piece })
    }
}

/// Returns true if the bytes of a segment after its pieces are enough for another one.
fn fills_piece(captured: &CapturedSegment, known: &ArchivedSegment) -> bool {
    captured.len.saturating_sub(known.piece_bytes()) > Buffer::usual_bytes() as u64
}

fn is_archived(captured: &CapturedPartition, archived: &Partition) -> bool {
    let mut segments = captured.segments.values().zip(archived.segments.values());
    captured.summary == archived.summary
        && captured.segments.keys().eq(archived.segments.keys())
        && segments.all(|(captured, archived)| captured.is_in(archived))
}

/// Returns why a partition of the store does not continue the one in the archive.
fn difference_in(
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
    // The newest batch that both have decides. Nothing is used again of segments that were deleted or rewritten.
    for (base, archived) in archived.segments.iter().rev().filter(|(_, segment)| !segment.extents.is_empty())
    {
        let is_same = match captured.segments.range(..=base).next_back() {
            Some((found, captured)) if found == base && captured.version == archived.version => {
                captured.continues(archived)?
            }
            Some((_, other)) if other.version == Version::Contiguous => false,
            _ => continue,
        };
        if is_same {
            return Ok(None);
        }
        return Ok(Some(format!("{id} has other records than the archive from offset {base} on")));
    }
    Ok(None)
}

/// Returns `archived` if its extents are the first bytes of the segment. `may_be_other`: it may be of another topic.
fn usable<'a>(
    captured: &CapturedSegment,
    archived: Option<&'a Arc<ArchivedSegment>>,
    may_be_other: bool,
) -> Result<Option<&'a Arc<ArchivedSegment>>> {
    let Some(archived) = archived.filter(|archived| archived.version == captured.version) else {
        return Ok(None);
    };
    // A broker rewrites segments without a trace in their version.
    let is_certain = !may_be_other && archived.version != Version::Sparse && archived.len() <= captured.len;
    if is_certain || captured.continues(archived)? { Ok(Some(archived)) } else { Ok(None) }
}
