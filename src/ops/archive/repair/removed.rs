//! Decides whether the repair of a partition can bring back records that were deleted or erased on purpose.
//!
//! The partition's own files prevent that: its start, and the state of its compaction. This is for when they are lost.

use super::backup::BackupPartition;
use super::earlier::has_record_at;
use super::survey::{PartitionFacts, PlannedSegment, ScanItem, Survey};
use crate::base::error::Result;
use crate::base::types::Offset;
use crate::log::compact::erased::Erasures;

pub(super) const WOULD_COME_BACK: &str = "it has lost the files that say which records were deleted or erased, so these \
    could come back, and the partition is unchanged; name a newer backup, or accept the loss and remove them again";

pub(super) const HAVE_COME_BACK: &str = "records that were deleted or erased may be back; repeat the last deletions and erasures of this partition";

pub(super) fn may_come_back(survey: &Survey<'_>) -> Result<bool> {
    if survey.has_lost_start {
        return Ok(true);
    }
    let facts = &survey.facts;
    let (Some(erasures), Some(backup)) = (facts.erasures, facts.backup) else { return Ok(false) };
    // A digest admits only the batches that the segment had after the erasure.
    let restores_unchecked = |segment: &PlannedSegment<'_>| {
        let has_erasures = segment.base <= erasures.highest && erasures.lowest < segment.end;
        has_erasures && !segment.has_digest && !segment.file.patches.is_empty()
    };
    if !survey.has_lost_compaction || !survey.segments.iter().any(restores_unchecked) {
        return Ok(false);
    }
    is_older_than(erasures, backup, facts)
}

/// Returns true if the backup may have one of the erased records.
fn is_older_than(erasures: Erasures, backup: &BackupPartition, facts: &PartitionFacts<'_>) -> Result<bool> {
    let Erasures { lowest, latest, .. } = erasures;
    if latest >= backup.summary.end {
        return Ok(lowest < backup.summary.end);
    }
    let Some((&base, segment)) = backup.segments.range(..=latest).next_back() else { return Ok(false) };
    let next_base: Option<Offset> = backup.segments.range(latest + 1..).next().map(|(base, _)| *base);
    let mut has_latest = false;
    PlannedSegment::of_backup(base..next_base.unwrap_or(backup.summary.end), segment).scan(
        facts,
        |item| {
            has_latest |= match item {
                ScanItem::Batch(_, header, batch) => has_record_at(header, batch, latest),
                ScanItem::Hole(hole) => hole.offsets.contains(&latest),
            };
            Ok(())
        },
    )?;
    Ok(has_latest)
}
