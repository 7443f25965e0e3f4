//! Fills the holes of a compacted segment from a backup that was made before the compaction.
//!
//! The compaction is repeated on each batch of the backup, with each plausible set of parameters, and the results are
//! compared with the digest of the segment.
//!
//! Invariant: a batch is used only if the digest has its length and its checksum. So it is the batch that the segment
//! had, and no erased, deleted or compacted record reappears.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use super::survey::{PartitionFacts, PlannedSegment, ScanItem};
use crate::base::error::Result;
use crate::base::limits::BATCH_HEADER_BYTES;
use crate::base::types::Offset;
use crate::disk::File;
use crate::format::record::{
    BatchBuilder, BatchFields, BatchHeader, Compression, RawRecord, RecordIter, check_records, decompress,
    empty_batch,
};
use crate::format::segment::{digest_entries, digest_sum};

/// The limit on the bytes of the backup that are held in memory for one segment.
const EARLIER_BYTES_MAX: usize = 256 << 20;

/// How many ends of a compaction, and how many delete horizons, are tried.
const GUESSES_MAX: usize = 8;

/// The byte ranges of the missing batches, by the checksum that the digest has for them.
type MissingBatches = HashMap<u32, Range<u64>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchSource {
    Backup,
    Store,
}

/// Candidates for the parameters of the compaction that wrote the segment.
#[derive(Default)]
struct Guesses {
    /// For each key in the backup's batches, the known offsets of its records, unordered.
    offsets: HashMap<Vec<u8>, Vec<Offset>>,
    /// Candidates for the end offset of the compaction. A record was removed if its key occurred again before that end.
    ends: Vec<Offset>,
    horizons: Vec<i64>,
}

/// Fills as many holes (damaged or missing ranges) of the compacted `segments[index]` as possible, from a backup that
/// is older than the compaction. The batches of the backup are compacted again with guessed parameters. A result is
/// used if the segment's digest has its checksum and its length.
pub(super) fn fill(
    facts: &PartitionFacts<'_>,
    segments: &mut [PlannedSegment<'_>],
    index: usize,
    sparse_below: Offset,
) -> Result<()> {
    let Some(segment) = segments.get(index) else { return Ok(()) };
    let mut missing = missing_batches(facts, segment)?;
    if missing.is_empty() {
        return Ok(());
    }
    let backup_batches = earlier_batches(facts, segment)?;
    let mut guesses = Guesses::default();
    // A compaction ends at the base of the segment that was active at the time.
    let later = segments.iter().skip(index + 1).map(|later| later.base).filter(|base| *base > sparse_below);
    guesses.ends.extend([sparse_below].into_iter().chain(later).take(GUESSES_MAX));
    let mut base_timestamps = Vec::new();
    for bytes in missing.values() {
        // The header of a damaged batch may be intact, and then has its delete horizon.
        let mut header = [0; BATCH_HEADER_BYTES];
        segment.file.read_at(&mut header, bytes.start)?;
        if let Ok(header) = BatchHeader::parse(&header) {
            guesses.note_horizon(&header);
        }
        base_timestamps.push(BatchHeader::unchecked_base_timestamp(&header));
    }
    // Collect the offsets of each key: from the backup's batches, and then from this and all later segments of the
    // store.
    for (header, batch) in &backup_batches {
        guesses.note(header, batch, BatchSource::Backup);
    }
    if !backup_batches.is_empty() {
        for later in segments.iter_mut().skip(index) {
            later.scan(facts, |item| {
                if let ScanItem::Batch(_, header, batch) = item {
                    guesses.note(header, batch, BatchSource::Store);
                }
                Ok(())
            })?;
        }
    }
    // A header that is damaged in another field has the horizon too. These guesses can be garbage, so they do not
    // take the places of the others.
    base_timestamps.retain(|timestamp| !guesses.horizons.contains(timestamp));
    guesses.horizons.extend(base_timestamps.into_iter().take(GUESSES_MAX));
    let Some(segment) = segments.get_mut(index) else { return Ok(()) };
    // Try the compacted forms of each batch. One is used if a missing batch has its checksum and its length.
    for (header, batch) in &backup_batches {
        guesses.try_versions(header, batch, &mut |version| {
            let sum = digest_sum(version);
            let Some(bytes) = missing.get(&sum) else { return false };
            if bytes.end - bytes.start != version.len() as u64 {
                return false;
            }
            let position = bytes.start;
            missing.remove(&sum);
            segment.file.add_rebuilt(position, version);
            true
        });
    }
    // Scan again, to update the segment's holes.
    segment.scan(facts, |_| Ok(()))
}

/// Returns the checksum and the byte range of each batch in the holes of a compacted segment, from its digest. The
/// result is empty if the segment has no digest, or if the backup has the same version of the segment.
fn missing_batches(facts: &PartitionFacts<'_>, segment: &PlannedSegment<'_>) -> Result<MissingBatches> {
    // If the backup has the same version, its bytes fill the holes directly.
    let is_needed = !segment.holes.is_empty() && segment.file.backup.is_none();
    if !is_needed || !segment.has_digest {
        return Ok(MissingBatches::new());
    }
    let Some(len) = segment.compacted_len else { return Ok(MissingBatches::new()) };
    let mut entries = digest_entries(facts.storage, facts.dir, segment.base, len)?;
    entries.retain(|(_, bytes)| segment.holes.iter().any(|hole| hole.bytes.contains(&bytes.start)));
    Ok(entries.into_iter().collect())
}

/// Returns the batches of the backup whose offsets overlap a hole of `segment`, up to a total of `EARLIER_BYTES_MAX`.
fn earlier_batches(
    facts: &PartitionFacts<'_>,
    segment: &PlannedSegment<'_>,
) -> Result<Vec<(BatchHeader, Vec<u8>)>> {
    let mut batches = Vec::new();
    let mut total_bytes = 0;
    let Some(backup) = facts.backup else { return Ok(batches) };
    let is_in_hole = |offsets: Range<Offset>| {
        segment.holes.iter().any(|hole| hole.offsets.start < offsets.end && offsets.start < hole.offsets.end)
    };
    // Each segment of the backup ends at the base of the next one, and the last at the end of the log.
    let ends = backup.segments.keys().skip(1).chain([&backup.summary.end]);
    for ((&base, backup_segment), &end) in
        backup.segments.iter().zip(ends).filter(|((base, _), end)| is_in_hole(**base..**end))
    {
        PlannedSegment::of_backup(base..end, backup_segment).scan(facts, |item| {
            if let ScanItem::Batch(_, header, batch) = item
                && is_in_hole(header.base_offset..header.next_offset())
                && total_bytes + batch.len() <= EARLIER_BYTES_MAX
            {
                total_bytes += batch.len();
                batches.push((*header, batch.to_vec()));
            }
            Ok(())
        })?;
    }
    Ok(batches)
}

/// Returns the decompressed records of a batch, or `None` if they are invalid or have a legacy format.
fn record_section<'b>(header: &BatchHeader, batch: &'b [u8]) -> Option<Cow<'b, [u8]>> {
    let section = match header.compression() {
        _ if header.is_legacy() => return None,
        Compression::None => Cow::Borrowed(batch.get(BATCH_HEADER_BYTES..)?),
        _ => Cow::Owned(decompress(header, batch).ok()?),
    };
    check_records(header, &section).ok()?;
    Some(section)
}

/// Returns whether a batch has the record at `offset`. One whose records cannot be read counts as having it.
pub(super) fn has_record_at(header: &BatchHeader, batch: &[u8], offset: Offset) -> bool {
    let has_it =
        |section: Cow<'_, [u8]>| RecordIter::new(&section).any(|record| offset_of(header, &record) == offset);
    (header.base_offset..header.next_offset()).contains(&offset)
        && record_section(header, batch).is_none_or(has_it)
}

fn offset_of(header: &BatchHeader, record: &RawRecord<'_>) -> Offset {
    header.base_offset + Offset::from(record.offset_delta)
}

impl Guesses {
    fn note_horizon(&mut self, header: &BatchHeader) {
        let is_new = |horizon: &i64| self.horizons.len() < GUESSES_MAX && !self.horizons.contains(horizon);
        self.horizons.extend(header.delete_horizon().filter(is_new));
    }

    /// Records in `self.offsets` at which offsets the keys of a batch occur. For a batch of the backup, all keys are
    /// recorded. For a batch of the store, only the keys that are already known are recorded, and its delete horizon
    /// becomes one of the guesses.
    fn note(&mut self, header: &BatchHeader, batch: &[u8], source: BatchSource) {
        if source == BatchSource::Store {
            self.note_horizon(header);
        }
        if header.is_control() {
            return;
        }
        let Some(section) = record_section(header, batch) else { return };
        for record in RecordIter::new(&section) {
            let Some(key) = record.key else { continue };
            let offset = offset_of(header, &record);
            match self.offsets.get_mut(key) {
                // Of the offsets between two guessed ends of the compaction, `note_offset` keeps only the last, which
                // alone decides which records survive.
                Some(offsets) => note_offset(offsets, offset, &self.ends),
                None if source == BatchSource::Backup => {
                    self.offsets.insert(key.to_vec(), vec![offset]);
                }
                None => {}
            }
        }
    }

    /// Calls `is_match` with each form that a compaction can have given a batch, until it returns `true`: unchanged,
    /// empty, or filtered for each candidate end and delete horizon, with and without tombstones.
    fn try_versions(&self, header: &BatchHeader, batch: &[u8], is_match: &mut dyn FnMut(&[u8]) -> bool) {
        if is_match(batch) || header.is_legacy() || is_match(&empty_batch(header)) {
            return;
        }
        let Some(section) = record_section(header, batch) else { return };
        let mut tried_selections = Vec::new();
        for (&end, keeps_tombstones) in self.ends.iter().flat_map(|end| [(end, true), (end, false)]) {
            let is_kept: Vec<bool> = RecordIter::new(&section)
                .map(|record| self.survives(header, &record, end, keeps_tombstones))
                .collect();
            // The empty batch was tried above, and another guess may already have given this selection.
            if !is_kept.contains(&true) || tried_selections.contains(&is_kept) {
                continue;
            }
            // A compaction can have set a delete horizon in a batch with tombstones or a marker.
            let has_tombstones =
                header.is_control() || RecordIter::new(&section).any(|record| record.value.is_none());
            let new_horizons = if has_tombstones { self.horizons.as_slice() } else { &[] };
            let new_horizons = new_horizons.iter().copied().map(Some);
            for horizon in [header.delete_horizon()].into_iter().chain(new_horizons) {
                if rewritten(header, &section, &is_kept, horizon).is_some_and(|version| is_match(&version)) {
                    return;
                }
            }
            tried_selections.push(is_kept);
        }
    }

    /// Returns whether a compaction up to the offset `end` keeps a record of the batch with this header. Control
    /// records stay. Any other stays if its key does not occur again before `end`, unless it is a dropped tombstone.
    fn survives(
        &self,
        header: &BatchHeader,
        record: &RawRecord<'_>,
        end: Offset,
        keeps_tombstones: bool,
    ) -> bool {
        if header.is_control() {
            return true;
        }
        let Some(key_offsets) = record.key.and_then(|key| self.offsets.get(key)) else { return false };
        let later_offsets = offset_of(header, record) + 1..end;
        let is_superseded = key_offsets.iter().any(|offset| later_offsets.contains(offset));
        !is_superseded && (keeps_tombstones || record.value.is_some())
    }
}

/// Adds an offset of a key. Only the last one between two consecutive `ends` is kept, because it alone decides which
/// records survive.
fn note_offset(offsets: &mut Vec<Offset>, offset: Offset, ends: &[Offset]) {
    let interval = |offset: Offset| ends.partition_point(|end| *end <= offset);
    match offsets.iter_mut().find(|other| interval(**other) == interval(offset)) {
        Some(other) => *other = offset.max(*other),
        None => offsets.push(offset),
    }
}

/// Rebuilds a batch with the records for which `is_kept` is set, as a compaction writes it. `section` has the
/// uncompressed records of the batch, and `horizon` is the delete horizon of the result.
fn rewritten(
    header: &BatchHeader,
    section: &[u8],
    is_kept: &[bool],
    horizon: Option<i64>,
) -> Option<Vec<u8>> {
    let mut builder = BatchBuilder::from_buffer(Vec::new());
    builder.set_fields(BatchFields { delete_horizon: horizon, ..BatchFields::of(header) });
    for (record, _) in RecordIter::new(section).zip(is_kept).filter(|(_, is_kept)| **is_kept) {
        builder.push_stored(header.timestamp(record.timestamp_delta), &record).ok()?;
    }
    let default_level = None;
    let mut scratch = Vec::new();
    let mut sealed = builder.seal(header.compression(), default_level, &mut scratch).ok()?;
    sealed.place(header.base_offset, header.leader_epoch);
    Some(sealed.bytes().to_vec())
}
