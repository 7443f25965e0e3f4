//! Fills the holes of a compacted segment from a backup that was made before the compaction.
//!
//! Each batch of the backup is compacted again in the few ways in which that can have happened, and the results are
//! compared with the digest of the segment.
//!
//! Invariant: a batch is used only if the digest has its length and its checksum. So it is the batch that the segment
//! had, and nothing comes back that was erased, deleted or compacted.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

use super::survey::{Facts, PlannedSegment, Seen};
use crate::error::Result;
use crate::limits::BATCH_HEADER_BYTES;
use crate::record::{
    BatchBuilder, BatchFields, BatchHeader, Compression, RawRecord, RecordIter, check_records, decompress,
    empty_batch,
};
use crate::segment::{digest_entries, digest_sum};
use crate::storage::File;
use crate::types::Offset;

/// How many bytes of the backup are used for one segment. They are in memory.
const EARLIER_BYTES_MAX: usize = 256 << 20;

/// How many ends of a compaction, and how many delete horizons, are tried.
const GUESSES_MAX: usize = 8;

/// The batches that are missing, by the checksum of their headers.
type Wanted = HashMap<u32, Range<u64>>;

/// What may have decided how a compaction has changed the batches.
#[derive(Default)]
struct Guesses {
    /// For each key of these batches, the known offsets of its records, in no order.
    offsets: HashMap<Vec<u8>, Vec<Offset>>,
    /// A record was removed if its key came again before the end of the compaction.
    ends: Vec<Offset>,
    horizons: Vec<i64>,
}

/// Fills what it can of the holes in `segments[at]`. Nothing is compacted from `sparse_below` on.
pub(super) fn fill(
    facts: &Facts<'_>,
    segments: &mut [PlannedSegment<'_>],
    at: usize,
    sparse_below: Offset,
) -> Result<()> {
    let Some(segment) = segments.get(at) else { return Ok(()) };
    let mut wanted = missing_batches(facts, segment)?;
    if wanted.is_empty() {
        return Ok(());
    }
    let earlier = earlier_batches(facts, segment)?;
    let mut guesses = Guesses::default();
    // A compaction ends where the segment began that was active then.
    let later = segments.iter().skip(at + 1).map(|later| later.base).filter(|base| *base > sparse_below);
    guesses.ends.extend([sparse_below].into_iter().chain(later).take(GUESSES_MAX));
    for bytes in wanted.values() {
        // The damage may have spared the header.
        let mut header = [0; BATCH_HEADER_BYTES];
        segment.file.read_at(&mut header, bytes.start)?;
        if let Ok(header) = BatchHeader::parse(&header) {
            guesses.note_horizon(&header);
        }
    }
    for (header, batch) in &earlier {
        guesses.note(header, batch, true);
    }
    if !earlier.is_empty() {
        for later in segments.iter_mut().skip(at) {
            later.scan(facts, |seen| {
                if let Seen::Batch(_, header, batch) = seen {
                    guesses.note(header, batch, false);
                }
                Ok(())
            })?;
        }
    }
    let Some(segment) = segments.get_mut(at) else { return Ok(()) };
    for (header, batch) in &earlier {
        guesses.try_versions(header, batch, &mut |version| {
            let sum = digest_sum(version);
            let place = wanted.get(&sum).filter(|bytes| bytes.end - bytes.start == version.len() as u64);
            let Some(position) = place.map(|bytes| bytes.start) else { return false };
            wanted.remove(&sum);
            segment.file.add_rebuilt(position, version);
            true
        });
    }
    segment.scan(facts, |_| Ok(()))
}

fn missing_batches(facts: &Facts<'_>, segment: &PlannedSegment<'_>) -> Result<Wanted> {
    let is_needed = !segment.holes.is_empty() && segment.file.backup.is_none();
    if !is_needed || !segment.has_digest {
        return Ok(Wanted::new());
    }
    let Some(len) = segment.compacted_len else { return Ok(Wanted::new()) };
    let mut entries = digest_entries(facts.storage, facts.dir, segment.base, len)?;
    entries.retain(|(_, bytes)| segment.holes.iter().any(|hole| hole.bytes.contains(&bytes.start)));
    Ok(entries.into_iter().collect())
}

/// Returns the batches of the backup that begin in a hole.
fn earlier_batches(facts: &Facts<'_>, segment: &PlannedSegment<'_>) -> Result<Vec<(BatchHeader, Vec<u8>)>> {
    let mut batches = Vec::new();
    let mut bytes = 0;
    let Some(backup) = facts.backup else { return Ok(batches) };
    let is_in_hole = |offsets: Range<Offset>| {
        segment.holes.iter().any(|hole| hole.offsets.start < offsets.end && offsets.start < hole.offsets.end)
    };
    let ends = backup.segments.keys().skip(1).chain([&backup.summary.end]);
    for ((&base, saved), &end) in
        backup.segments.iter().zip(ends).filter(|((base, _), end)| is_in_hole(**base..**end))
    {
        PlannedSegment::of_backup(base..end, saved).scan(facts, |seen| {
            if let Seen::Batch(_, header, batch) = seen
                && is_in_hole(header.base_offset..header.next_offset())
                && bytes + batch.len() <= EARLIER_BYTES_MAX
            {
                bytes += batch.len();
                batches.push((*header, batch.to_vec()));
            }
            Ok(())
        })?;
    }
    Ok(batches)
}

/// Returns the records of a batch, or `None` if they cannot be read.
fn section<'b>(header: &BatchHeader, batch: &'b [u8]) -> Option<Cow<'b, [u8]>> {
    let section = match header.compression() {
        _ if header.is_legacy() => return None,
        Compression::None => Cow::Borrowed(batch.get(BATCH_HEADER_BYTES..)?),
        _ => Cow::Owned(decompress(header, batch).ok()?),
    };
    check_records(header, &section).ok()?;
    Some(section)
}

fn offset_of(header: &BatchHeader, record: &RawRecord<'_>) -> Offset {
    header.base_offset + Offset::from(record.offset_delta)
}

impl Guesses {
    fn note_horizon(&mut self, header: &BatchHeader) {
        let is_new = |horizon: &i64| self.horizons.len() < GUESSES_MAX && !self.horizons.contains(horizon);
        self.horizons.extend(header.delete_horizon().filter(is_new));
    }

    /// Notes the keys of a batch: all of an earlier one, and otherwise those that are known.
    fn note(&mut self, header: &BatchHeader, batch: &[u8], is_earlier: bool) {
        if !is_earlier {
            self.note_horizon(header);
        }
        if header.is_control() {
            return;
        }
        let Some(section) = section(header, batch) else { return };
        for record in RecordIter::new(&section) {
            let Some(key) = record.key else { continue };
            let offset = offset_of(header, &record);
            match self.offsets.get_mut(key) {
                Some(offsets) => note_offset(offsets, offset, &self.ends),
                None if is_earlier => {
                    self.offsets.insert(key.to_vec(), vec![offset]);
                }
                None => {}
            }
        }
    }

    /// Calls `is_it` with what a compaction can have made of a batch, until it returns true.
    fn try_versions(&self, header: &BatchHeader, batch: &[u8], is_it: &mut dyn FnMut(&[u8]) -> bool) {
        if is_it(batch) || header.is_legacy() || is_it(&empty_batch(header)) {
            return;
        }
        let Some(section) = section(header, batch) else { return };
        let mut tried = Vec::new();
        for (&end, keeps_tombstones) in self.ends.iter().flat_map(|end| [(end, true), (end, false)]) {
            let stays = |record: RawRecord<'_>| {
                let offset = offset_of(header, &record);
                let is_last =
                    |known: &Vec<Offset>| !known.iter().any(|other| (offset + 1..end).contains(other));
                header.is_control()
                    || record.key.and_then(|key| self.offsets.get(key)).is_some_and(is_last)
                        && (keeps_tombstones || record.value.is_some())
            };
            let stays: Vec<bool> = RecordIter::new(&section).map(stays).collect();
            if !stays.contains(&true) || tried.contains(&stays) {
                continue;
            }
            let has_tombstones =
                header.is_control() || RecordIter::new(&section).any(|record| record.value.is_none());
            let new_horizons = if has_tombstones { Some(&self.horizons) } else { None };
            let new_horizons = new_horizons.into_iter().flatten().map(|horizon| Some(*horizon));
            for horizon in [header.delete_horizon()].into_iter().chain(new_horizons) {
                if rewritten(header, &section, &stays, horizon).is_some_and(|version| is_it(&version)) {
                    return;
                }
            }
            tried.push(stays);
        }
    }
}

/// Keeps only the last offset of a key between two of the `ends`, because the others decide nothing.
fn note_offset(offsets: &mut Vec<Offset>, offset: Offset, ends: &[Offset]) {
    let part = |offset: Offset| ends.partition_point(|end| *end <= offset);
    match offsets.iter_mut().find(|other| part(**other) == part(offset)) {
        Some(other) => *other = offset.max(*other),
        None => offsets.push(offset),
    }
}

/// Returns a batch with some of its records, as a compaction writes it.
fn rewritten(header: &BatchHeader, section: &[u8], stays: &[bool], horizon: Option<i64>) -> Option<Vec<u8>> {
    let mut builder = BatchBuilder::from_buffer(Vec::new());
    builder.set_fields(BatchFields { delete_horizon: horizon, ..BatchFields::of(header) });
    for (record, _) in RecordIter::new(section).zip(stays).filter(|(_, stays)| **stays) {
        builder.push_stored(header.timestamp(record.timestamp_delta), &record).ok()?;
    }
    let mut sealed = builder.seal(header.compression(), None, &mut Vec::new()).ok()?;
    sealed.place(header.base_offset, header.leader_epoch);
    Some(sealed.bytes().to_vec())
}
