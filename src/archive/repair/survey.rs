//! Finds out which segments a partition should have, where they have holes, and what the backup has for these. Nothing
//! is written.
//!
//! The backup fills a hole if it has the same version of the segment, and the same batches before and after the hole.
//! If it is not of this very store, there must be such a batch after the hole, or a digest.

use std::ops::Range;
use std::path::Path;

use super::backup::{BackupPartition, BackupSegment, Fetched};
use super::patched::Patched;
use crate::archive::capture::compacted;
use crate::archive::state::{LastBatch, Version};
use crate::error::Result;
use crate::log::compact::{self, Cleaned};
use crate::log::offset_files::LEADER_EPOCHS;
use crate::log::recovery::marks::{Listing, Marks, OpenHints, without_log};
use crate::log::recovery::start::epochs_from;
use crate::record::BatchHeader;
use crate::segment::name;
use crate::segment::{BatchCheck, Batches, Digested, Found, OffsetRange, Scan, digest_reader};
use crate::sorted::{SortedMap, SortedSet, sort_by_key};
use crate::storage::{Entry, File, Open, Storage};
use crate::topic::catalog::TopicId;
use crate::types::Offset;

pub(super) const OTHER_HISTORY: &str =
    "the backup has other records in this partition, so it was not used for it";

/// The position of the leader epoch in a batch. The format follows it.
const EPOCH_POSITION: u64 = 12;

/// What is known about a partition before its directory is read.
#[derive(Clone, Copy)]
pub(super) struct Facts<'f> {
    pub(super) storage: &'f dyn Storage,
    pub(super) dir: &'f Path,
    /// `None` for a topic of a broker.
    pub(super) topic_id: Option<TopicId>,
    /// From the store's offset files.
    pub(super) start: Option<Offset>,
    pub(super) end: Option<Offset>,
    /// Whether the store was closed in order.
    pub(super) is_clean: bool,
    pub(super) is_same_store: bool,
    pub(super) backup: Option<&'f BackupPartition>,
}

/// Bytes that are no batches, or offsets that are missing.
#[derive(Clone, Debug)]
pub(super) struct Hole {
    /// Ends at `u64::MAX` if no batch follows in the segment.
    pub(super) bytes: Range<u64>,
    pub(super) offsets: Range<Offset>,
    /// The position of the batch before it.
    after: Option<u64>,
}

/// What a scan of a segment finds.
pub(super) enum Seen<'b> {
    Batch(u64, &'b BatchHeader, &'b [u8]),
    Hole(&'b Hole),
}

pub(super) struct PlannedSegment<'f> {
    pub(super) base: Offset,
    /// The base of the next segment, or the offset up to which the log is known to reach.
    pub(super) end: Offset,
    pub(super) is_last: bool,
    pub(super) version: Version,
    /// The length with which a compaction has written it.
    pub(super) compacted_len: Option<u64>,
    /// Whether its digest is valid, and that of this version.
    pub(super) has_digest: bool,
    pub(super) file: Patched<'f>,
    pub(super) own_len: u64,
    /// The results of the last scan: the holes, and the position and the offset after the last batch.
    pub(super) holes: Vec<Hole>,
    pub(super) data_len: u64,
    pub(super) next: Offset,
}

pub(super) struct Survey<'f> {
    pub(super) facts: Facts<'f>,
    pub(super) entries: Vec<Entry>,
    pub(super) start: Offset,
    pub(super) end: Offset,
    /// False if no file says where the partition has ended.
    pub(super) is_end_known: bool,
    pub(super) cleaned: Cleaned,
    /// Whether the backup has seen the same compactions.
    is_same_compaction: bool,
    pub(super) epochs: Vec<(i32, Offset)>,
    pub(super) segments: Vec<PlannedSegment<'f>>,
}

impl<'f> Facts<'f> {
    fn marks(&self) -> Result<Marks> {
        let hints = OpenHints {
            recovery_point: self.end,
            log_start: self.start,
            clean: self.is_clean,
            is_created_here: self.topic_id.is_some(),
            cleaned_to: None,
        };
        match Marks::read(self.storage, self.dir, &hints, Listing::Once) {
            Err(error) if error.is_not_found() => Ok(Marks::without_files(self.dir, &hints)),
            marks => marks,
        }
    }

    fn backup_end(&self) -> Option<Offset> {
        Some(self.backup_of_store()?.summary.end)
    }

    /// Returns the backup if it is known to be of this store.
    pub(super) fn backup_of_store(&self) -> Option<&'f BackupPartition> {
        if self.is_same_store { self.backup } else { None }
    }

    /// Returns true if the backup has records of which no file of the store knows.
    pub(super) fn may_lack_end(&self) -> Result<bool> {
        let Some(saved) = self.backup_end() else { return Ok(false) };
        Ok(saved > self.marks()?.proven_end.unwrap_or(0))
    }
}

impl<'f> Survey<'f> {
    /// Returns `None` if the backup has another history.
    pub(super) fn take(facts: Facts<'f>) -> Result<Option<Survey<'f>>> {
        let marks = facts.marks()?;
        let logs: SortedMap<Offset, u64> = marks.logs.iter().copied().collect();
        let mut survey = Survey {
            facts,
            entries: marks.entries.clone(),
            start: 0,
            end: marks.proven_end.max(facts.backup_end()).unwrap_or(0),
            is_end_known: !logs.is_empty()
                || marks.proven_end.is_some() && facts.is_clean
                || marks.committed.is_some(),
            cleaned: Cleaned::default(),
            is_same_compaction: false,
            epochs: marks.epochs.clone().unwrap_or_default(),
            segments: Vec::new(),
        };
        survey.find_start(&marks);
        survey.find_compactions(&marks, &logs);
        let first = logs.range(..=survey.start).next_back().map_or(0, |(base, _)| *base);
        for (&base, &len) in logs.range(first..) {
            let file = facts.storage.open(&facts.dir.join(name::log(base)), Open::Read)?;
            survey.segments.push(survey.segment(base, Patched::new(Some(file), len))?);
        }
        survey.scan_own()?;
        survey.add_missing(&marks, &logs)?;
        if survey.patch()? { Ok(Some(survey)) } else { Ok(None) }
    }

    fn is_ours(&self) -> bool {
        self.facts.topic_id.is_some()
    }

    fn find_start(&mut self, marks: &Marks) {
        let offset_file = self.facts.start;
        let first = marks.logs.first().map(|(base, _)| *base);
        // One file alone can say that segments are lost, but not that records were deleted.
        let first_epoch = self.epochs.first().map(|(_, start)| *start);
        let alone = first_epoch.or(offset_file).map(|alone| alone.min(first.unwrap_or(alone)));
        let saved = self.facts.backup_of_store().map(|backup| backup.summary.start);
        self.start = marks.start.or(alone).max(saved).or(first).unwrap_or(0);
        if !self.is_ours() {
            self.start = self.start.max(first.unwrap_or(0));
        }
        self.end = self.end.max(self.start);
    }

    fn find_compactions(&mut self, marks: &Marks, logs: &SortedMap<Offset, u64>) {
        let saved = self.facts.backup_of_store().map(|backup| {
            let file = backup.summary.files.get(compact::FILE_NAME);
            file.and_then(|bytes| Cleaned::parse(bytes).ok()).unwrap_or_default()
        });
        let is_lost = self.entries.is_empty() || marks.error_of(compact::FILE_NAME).is_some();
        let own = if is_lost { None } else { Some(marks.cleaned) };
        // An older file is of no use.
        let own = own.filter(|own| saved.is_none_or(|saved| saved.exchanges <= own.exchanges));
        self.cleaned = own.or(saved).unwrap_or_default();
        self.is_same_compaction = saved == Some(self.cleaned);
        for ((&base, &len), &next) in logs.iter().zip(logs.keys().skip(1)) {
            if base >= self.cleaned.sparse_below
                && matches!(self.digest(base, len), Some(Digested::Compacted(_)))
            {
                self.cleaned.sparse_below = next;
                self.is_same_compaction = false;
            }
        }
    }

    fn digest(&self, base: Offset, len: u64) -> Option<Digested> {
        Digested::read(self.facts.storage, self.facts.dir, base, len).unwrap_or_default()
    }

    /// Returns the version and the length that a valid digest gives a segment.
    fn digested(&self, base: Offset, len: u64) -> Result<Option<(Version, Option<u64>)>> {
        let Facts { storage, dir, .. } = self.facts;
        Ok(match self.digest(base, len) {
            Some(Digested::WithoutGaps) if self.is_ours() => Some((Version::Contiguous, None)),
            Some(Digested::Compacted(len))
                if digest_reader(storage, dir, base, len).is_ok_and(|reader| reader.is_some()) =>
            {
                let file = storage.open(&dir.join(name::digest(base)), Open::Read)?;
                let mut sum = [0; 4];
                file.read_at(&mut sum, file.len()?.saturating_sub(4))?;
                Some((compacted(&sum), Some(len)))
            }
            _ => None,
        })
    }

    /// Determines the version of a segment, and whether the backup has it.
    fn segment(&self, base: Offset, mut file: Patched<'f>) -> Result<PlannedSegment<'f>> {
        let saved = self.facts.backup.and_then(|backup| backup.segments.get(&base));
        let of_backup = saved.filter(|saved| self.is_same_compaction && saved.version != Version::Sparse);
        // A digest that names another length is itself the old file, if the backup has the length of the segment.
        let is_old = |len: Option<u64>| {
            len.is_some_and(|len| len != file.len) && of_backup.is_some_and(|saved| saved.len == file.len)
        };
        let digested = self.digested(base, file.len)?.filter(|(_, len)| !is_old(*len));
        let (version, compacted_len) = match (digested, of_backup) {
            (Some(digested), _) => digested,
            _ if self.is_ours() && base >= self.cleaned.sparse_below => (Version::Contiguous, None),
            (None, Some(saved)) if matches!(saved.version, Version::Compacted(_)) => {
                (saved.version, Some(saved.len))
            }
            (None, Some(saved)) => (saved.version, None),
            (None, None) => (Version::Sparse, None),
        };
        file.backup = saved.filter(|saved| saved.version == version);
        Ok(PlannedSegment {
            base,
            end: base,
            is_last: false,
            version,
            compacted_len,
            has_digest: digested.is_some(),
            own_len: file.len,
            file,
            holes: Vec::new(),
            data_len: 0,
            next: base,
        })
    }

    fn set_ends(&mut self) {
        let mut next = None;
        for segment in self.segments.iter_mut().rev() {
            segment.end = next.unwrap_or(self.end.max(segment.base));
            segment.is_last = next.is_none();
            next = Some(segment.base);
        }
    }

    /// Scans the store's own files. If no batch has the epoch that their file says, the batches are believed.
    fn scan_own(&mut self) -> Result<()> {
        self.set_ends();
        let mut seen = Vec::<(i32, Offset)>::new();
        let mut is_confirmed = false;
        for segment in &mut self.segments {
            segment.scan(&self.facts, |found| {
                if let Seen::Batch(_, header, _) = found {
                    is_confirmed |= epoch_at(&self.epochs, header.base_offset) == Some(header.leader_epoch);
                    if seen.last().map_or(-1, |last| last.0) < header.leader_epoch {
                        seen.push((header.leader_epoch, header.base_offset));
                    }
                }
                Ok(())
            })?;
        }
        let saved = self.facts.backup.and_then(|backup| backup.summary.files.get(LEADER_EPOCHS));
        let saved = saved.map(|text| parse_epochs(text)).unwrap_or_default();
        let last_epoch = |epochs: &[(i32, Offset)]| epochs.last().map(|(epoch, _)| *epoch);
        let is_saved = !saved.is_empty() && last_epoch(&saved) == last_epoch(&self.epochs);
        if !is_confirmed && !is_saved {
            let others = [seen, std::mem::take(&mut self.epochs), saved];
            self.epochs =
                others.into_iter().find(|epochs| !epochs.is_empty()).unwrap_or_else(|| vec![(0, 0)]);
        }
        self.epochs = epochs_from(&self.epochs, self.start);
        if let Some((_, start)) = self.epochs.first_mut() {
            *start = self.start;
        }
        Ok(())
    }

    /// Adds the segments whose `.log` is missing, as far as the other files and the backup know of them.
    fn add_missing(&mut self, marks: &Marks, logs: &SortedMap<Offset, u64>) -> Result<()> {
        if !self.is_ours() {
            return Ok(());
        }
        let bases = Vec::from_iter(logs.keys().copied());
        let sparse_below = self.cleaned.sparse_below;
        let first = self.segments.first().map(|first| first.base);
        let mut missing = without_log(&self.entries, &bases, Some(self.start), sparse_below);
        missing.extend(Some(sparse_below).filter(|base| *base > self.start));
        missing.extend(marks.committed.map(|committed| committed.segment_base));
        missing.retain(|base| *base >= self.start);
        if let Some(backup) = self.facts.backup {
            let ends = backup.segments.keys().skip(1).chain([&backup.summary.end]);
            for (&base, &end) in backup.segments.keys().zip(ends) {
                let is_there =
                    base >= sparse_below || self.is_same_compaction || self.digest(base, 0).is_some();
                let has_start = first.is_none_or(|first| first > self.start) && end > self.start;
                let is_reached = self.facts.is_same_store || base < self.end;
                if is_there && is_reached && (base >= self.start || has_start) {
                    missing.insert(base);
                }
            }
        }
        let is_covered = |base: &Offset| {
            let before = self.segments.iter().rfind(|segment| segment.base <= *base);
            before.is_some_and(|before| before.base == *base || before.next > *base)
        };
        let mut missing: SortedSet<Offset> = missing.into_iter().filter(|base| !is_covered(base)).collect();
        if first.into_iter().chain(missing.first().copied()).all(|first| first > self.start) {
            missing.insert(self.start);
        }
        for base in missing {
            self.segments.push(self.segment(base, Patched::new(None, 0))?);
        }
        sort_by_key(&mut self.segments, |segment| segment.base);
        Ok(())
    }

    /// Fills the holes from the backup. Returns false if it has another history.
    fn patch(&mut self) -> Result<bool> {
        let before = Vec::from_iter(self.segments.iter().map(|segment| (segment.end, segment.is_last)));
        self.set_ends();
        // Whether the backup has the first batch of the next segment.
        let mut has_next = None;
        for (segment, before) in self.segments.iter_mut().zip(before).rev() {
            if before != (segment.end, segment.is_last) || segment.file.own.is_none() {
                segment.scan(&self.facts, |_| Ok(()))?;
            }
            let mut is_confirmed = true;
            for hole in segment.holes.clone().iter().rev() {
                let after = match hole.bytes.end {
                    u64::MAX => has_next.map_or(Ok(None), |next: Next<'_>| next.agrees())?,
                    position => segment.agrees(position)?,
                };
                if after == Some(false)
                    || hole.after.map_or(Ok(None), |at| segment.agrees(at))? == Some(false)
                {
                    return Ok(false);
                }
                is_confirmed = self.facts.is_same_store
                    || segment.has_digest && segment.compacted_len.is_some()
                    || after.is_some();
                if let Some(saved) =
                    segment.file.backup.filter(|saved| is_confirmed && hole.bytes.start < saved.len)
                {
                    segment.file.patches.push(hole.bytes.start..hole.bytes.end.min(saved.len));
                    segment.file.len = segment.file.len.max(hole.bytes.end.min(saved.len));
                }
            }
            let begins_with_hole = segment.holes.first().is_some_and(|hole| hole.bytes.start == 0);
            has_next = match segment.file.backup {
                Some(saved) if !begins_with_hole && segment.data_len > 0 => {
                    Some(Next::Compare(segment.header(0)?, saved))
                }
                Some(_) if begins_with_hole && is_confirmed => Some(Next::Confirmed),
                _ => None,
            };
        }
        let is_ours = self.is_ours();
        let epochs = &self.epochs;
        for segment in &mut self.segments {
            let mut fields = Vec::new();
            segment.scan(&self.facts, |found| {
                if let Seen::Batch(position, header, _) = found
                    && is_ours
                    && let epoch = epoch_at(epochs, header.base_offset).unwrap_or(header.leader_epoch)
                    && (header.leader_epoch, header.magic) != (epoch, 2)
                {
                    let [e0, e1, e2, e3] = epoch.to_be_bytes();
                    fields.push((position + EPOCH_POSITION, [e0, e1, e2, e3, 2]));
                }
                Ok(())
            })?;
            // A digest has confirmed these fields.
            segment.file.fields = if segment.compacted_len.is_some() { Vec::new() } else { fields };
        }
        self.end = self.segments.last().map_or(self.end, |last| last.end.max(last.next));
        Ok(true)
    }
}

/// What the segment after a hole says about the backup.
#[derive(Clone, Copy)]
enum Next<'f> {
    /// The store's first batch there, and the segment of the backup.
    Compare([u8; LastBatch::SUMMED_BYTES], &'f BackupSegment),
    Confirmed,
}

impl Next<'_> {
    fn agrees(self) -> Result<Option<bool>> {
        match self {
            Next::Compare(header, saved) => has_header(saved, 0, header),
            Next::Confirmed => Ok(Some(true)),
        }
    }
}

/// Returns whether the backup has this batch at a position, or `None` if it ends before.
fn has_header(
    saved: &BackupSegment,
    position: u64,
    own: [u8; LastBatch::SUMMED_BYTES],
) -> Result<Option<bool>> {
    let mut header = own;
    if position + header.len() as u64 > saved.len {
        return Ok(None);
    }
    saved.read(&mut header, position, &mut Fetched::default())?;
    // The leader epoch and the format may be what is damaged.
    let covered = |header: [u8; LastBatch::SUMMED_BYTES]| {
        (header.first_chunk::<12>().copied(), header.last_chunk::<4>().copied())
    };
    Ok(Some(covered(header) == covered(own)))
}

fn epoch_at(epochs: &[(i32, Offset)], offset: Offset) -> Option<i32> {
    epochs.iter().rfind(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch)
}

/// Parses a file of epochs that this crate has written.
fn parse_epochs(text: &[u8]) -> Vec<(i32, Offset)> {
    let entry = |line: &str| {
        line.split_once(' ').and_then(|(epoch, start)| epoch.parse().ok().zip(start.parse().ok()))
    };
    String::from_utf8_lossy(text).lines().filter_map(entry).collect()
}

impl<'f> PlannedSegment<'f> {
    /// Returns a segment of the backup, so that it can be scanned.
    pub(super) fn of_backup(offsets: Range<Offset>, saved: &'f BackupSegment) -> Self {
        let mut file = Patched::new(None, saved.len);
        file.backup = Some(saved);
        file.patches.push(0..saved.len);
        PlannedSegment {
            base: offsets.start,
            end: offsets.end,
            is_last: false,
            version: saved.version,
            compacted_len: None,
            has_digest: false,
            file,
            own_len: 0,
            holes: Vec::new(),
            data_len: 0,
            next: offsets.start,
        }
    }

    fn header(&self, position: u64) -> Result<[u8; LastBatch::SUMMED_BYTES]> {
        let mut header = [0; LastBatch::SUMMED_BYTES];
        self.file.read_at(&mut header, position)?;
        Ok(header)
    }

    fn agrees(&self, position: u64) -> Result<Option<bool>> {
        let Some(saved) = self.file.backup else { return Ok(None) };
        has_header(saved, position, self.header(position)?)
    }

    /// Reads the planned bytes, calls `visit` for the batches and the holes in their order, and notes the results.
    pub(super) fn scan(
        &mut self,
        facts: &Facts<'_>,
        mut visit: impl FnMut(Seen<'_>) -> Result<()>,
    ) -> Result<()> {
        let base = self.base;
        let end = self.end;
        let contiguous = self.version == Version::Contiguous;
        let knows = match self.compacted_len {
            Some(len) if self.has_digest => digest_reader(facts.storage, facts.dir, base, len)?,
            _ => None,
        };
        let next_base = if self.is_last { None } else { Some(end) };
        let range = OffsetRange { base, contiguous, next_base, end: Some(end) };
        let scan = Scan::new(&self.file, 0, self.file.len);
        let scan = if facts.topic_id.is_some() { scan } else { scan.of_broker(base) };
        let check = knows.map(|reader| Box::new(reader) as BatchCheck<'_>);
        let mut batches = Batches::new(scan, range, check, base, true);
        let mut holes = Vec::new();
        let mut last = None;
        let mut data_len = 0;
        let mut next = base;
        let mut is_damaged = false;
        loop {
            match batches.next()? {
                // A crash has left this, and recovery decides about it.
                Found::Damage { .. } if self.is_last && next >= end => break,
                Found::Damage { .. } => is_damaged = true,
                Found::Batch { position, header } => {
                    if std::mem::take(&mut is_damaged) {
                        let hole = Hole {
                            bytes: data_len..position,
                            offsets: next..header.base_offset,
                            after: last,
                        };
                        visit(Seen::Hole(&hole))?;
                        holes.push(hole);
                    }
                    visit(Seen::Batch(position, &header, batches.batch(position, &header)?))?;
                    last = Some(position);
                    data_len = position + header.size() as u64;
                    next = header.next_offset();
                }
                Found::End => break,
            }
        }
        drop(batches);
        let is_short = match self.compacted_len {
            Some(len) => data_len != len,
            None if contiguous || self.is_last => next < end,
            None => next < end && (is_damaged || self.file.own.is_none()),
        };
        if is_short {
            let hole = Hole { bytes: data_len..u64::MAX, offsets: next..end.max(next), after: last };
            visit(Seen::Hole(&hole))?;
            holes.push(hole);
        }
        self.holes = holes;
        self.data_len = data_len;
        self.next = next;
        self.file.forget_fetched();
        Ok(())
    }
}
