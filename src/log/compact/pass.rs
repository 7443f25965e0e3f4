//! One pass over a log: collects the keys, writes the new segments, and puts them in place of the old ones.

use std::collections::HashMap;
use std::ops::Range;

use super::filter::{self, Filter, FilterRules, Outcome, Refused, Unpacked};
use super::map::OffsetMap;
use super::output::{self, Output};
use super::plan::{self, Cleanable, Limits, SegmentInfo};
use super::progress::{Paused, Progress};
use super::source::{self, BatchReader};
use super::swap::{self, CLEANED, Exchange, SWAP, Swap, SwapFiles};
use super::throttle::Throttle;
use super::transactions::TransactionTracker;
use super::{CompactOptions, CompactionReport};
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::log::producers::state::LastOfProducer;
use crate::log::{Log, LogCore};
use crate::record::{RawRecord, RecordIter};
use crate::segment::{AbortedTxn, Digested, Fault, Segment, SegmentConfig, name};
use crate::sorted::{SortedSet, sort};
use crate::storage::{Entry, EntryKind, Open};
use crate::sync::{Arc, Ordering};
use crate::types::Offset;

/// A pass that is stopped after it has read this many bytes for their keys is too long for the time that it gets.
const LONG_READ_BYTES: u64 = 4 * 1024 * 1024;

/// The closed segments of a log, and what is needed to decide about them.
pub(super) struct ClosedSegments {
    /// After an exchange, the new segment takes the place of each old one, so that their files are closed.
    pub(super) segments: Vec<Arc<Segment>>,
    pub(super) pieces: Vec<SegmentInfo>,
    pub(super) active_base: Offset,
    /// The names of the files of segments, with their bases, sorted.
    files: Vec<(Offset, String)>,
}

impl ClosedSegments {
    pub(super) fn new(
        segments: Vec<Arc<Segment>>,
        pieces: Vec<SegmentInfo>,
        active_base: Offset,
        files: Vec<Entry>,
    ) -> Self {
        let with_base = |file: Entry| match name::split_suffix(&file.name)? {
            // These are left from a failed pass, and must not be taken for files of a new segment.
            (_, _, CLEANED | SWAP) => None,
            (base, ..) if file.kind == EntryKind::File => Some((base, file.name)),
            _ => None,
        };
        let mut files: Vec<_> = files.into_iter().filter_map(with_base).collect();
        sort(&mut files);
        ClosedSegments { segments, pieces, active_base, files }
    }

    pub(super) fn next_base(&self, index: usize) -> Offset {
        self.pieces.get(index + 1).map_or(self.active_base, |next| next.base)
    }

    /// Returns the files that a group of segments may have now. Snapshots and indexes can be written at any time.
    fn files_of(&self, group: Range<usize>) -> SortedSet<String> {
        let end = self.next_base(group.end - 1);
        let pieces = self.pieces.get(group).unwrap_or_default();
        let first =
            self.files.partition_point(|(base, _)| pieces.first().is_none_or(|first| *base < first.base));
        let listed = self.files.iter().skip(first).take_while(|(base, _)| *base < end);
        let mut names = SortedSet::new();
        names.extend(listed.map(|(_, name)| name.clone()));
        names.extend(pieces.iter().flat_map(|piece| name::files_of(piece.base)));
        names
    }

    /// Leaves out segments whose files are not final and durable yet.
    pub(super) fn keep_synced(&mut self, log: &Log) {
        let unfinished = log.flush.unsynced.first_unfinished();
        let mut dirty =
            self.segments.iter().enumerate().filter(|(_, it)| it.is_dirty() || unfinished == Some(it.base()));
        let Some((first, base)) = dirty.next().map(|(i, segment)| (i, segment.base())) else { return };
        self.active_base = base;
        self.segments.truncate(first);
        self.pieces.truncate(first);
    }
}

/// One pass over a log, after it was planned.
pub(super) struct CompactionPass<'p> {
    log: &'p Arc<Log>,
    options: &'p CompactOptions<'p>,
    config: Arc<TopicConfig>,
    pub(super) closed: ClosedSegments,
    now_ms: i64,
    throttle: Throttle,
    /// The base of the first segment that the pass still has to replace.
    needs_from: Offset,
    /// See [`Filter::is_needed`].
    pub(super) is_needed: &'p dyn Fn(Offset) -> bool,
}

/// Why a pass has ended early: it was told to, its segments are no longer available, or it failed.
pub(super) enum Stopped {
    Cancelled,
    /// Retention has removed some segments, the settings have changed, or the log is being closed.
    Overtaken,
    Failed(Error),
}

impl From<Error> for Stopped {
    fn from(error: Error) -> Self {
        Stopped::Failed(error)
    }
}

impl<'p> CompactionPass<'p> {
    pub(super) fn new(
        log: &'p Arc<Log>,
        options: &'p CompactOptions<'p>,
        config: Arc<TopicConfig>,
        closed: ClosedSegments,
        now_ms: i64,
    ) -> Self {
        let throttle = Throttle::new(options.bytes_per_second);
        let needs_from = Offset::MAX;
        CompactionPass { log, options, config, closed, now_ms, throttle, needs_from, is_needed: &|_| false }
    }

    /// Returns which of these closed segments are merged. `end` is the offset after the last one.
    pub(super) fn groups(&self, segments: Range<usize>, end: Offset, bytes_max: u64) -> Vec<Range<usize>> {
        let limits = Limits {
            segment_bytes: self.log.merged_bytes(&self.config).min(bytes_max),
            index_bytes: self.config.segment_index_bytes,
            segments: self.group_segments_max(),
        };
        let groups = plan::groups(self.closed.pieces.get(segments.clone()).unwrap_or_default(), limits, end);
        groups.into_iter().map(|group| segments.start + group.start..segments.start + group.end).collect()
    }

    fn group_segments_max(&self) -> usize {
        (self.log.env.max_open_files() / 4).max(2)
    }

    /// Returns true if a pass would merge an empty segment of the compacted part with another one.
    pub(super) fn can_merge_empty_segments(&self, what: &Cleanable) -> bool {
        let pieces = &self.closed.pieces;
        let clean = pieces.partition_point(|piece| piece.base < what.first_dirty);
        let has_empty = |group: &Range<usize>| {
            pieces.get(group.clone()).is_some_and(|merged| merged.iter().any(|piece| piece.bytes == 0))
        };
        let groups = self.groups(0..clean, what.first_uncleanable, u64::MAX);
        groups.iter().any(|group| group.len() > 1 && has_empty(group))
    }

    /// Counts bytes that were read or written. Returns an error if the pass must end, because it was told to,
    /// because retention has removed its segments, or because the log is closed or has failed.
    pub(super) fn check_progress(&mut self, bytes: u64) -> Result<(), Stopped> {
        let log = self.log;
        let stop = self.options.stop;
        if stop() {
            return Err(Stopped::Cancelled);
        }
        log.check_writable()?;
        if log.log_start() > self.needs_from && log.segments.first_base() > Some(self.needs_from) {
            return Err(Stopped::Overtaken);
        }
        self.throttle.take(bytes, &|| stop() || log.check_writable().is_err());
        Ok(())
    }

    /// Notes when the first tombstone can be removed that a broker's compaction has left. This writes no segment.
    pub(super) fn find_horizon(&mut self, what: &Cleanable) -> Result<(), Stopped> {
        let mut first_horizon = i64::MAX;
        for index in 0..self.closed.pieces.partition_point(|piece| piece.base < what.first_dirty) {
            let Some(segment) = self.closed.segments.get(index).map(Arc::clone) else { break };
            let mut source = BatchReader::open(&segment, self.closed.next_base(index), segment.base())?;
            while let Some(batch) = source.next()? {
                if !batch.header.is_control()
                    && let Some(horizon) = batch.header.delete_horizon()
                {
                    first_horizon = first_horizon.min(horizon);
                }
                self.check_progress(batch.bytes.len() as u64)?;
            }
        }
        self.save(what.first_dirty, first_horizon, None);
        Ok(())
    }

    /// Returns the last offset of each key in the uncompacted part, and whether the memory was too small for
    /// it.
    pub(super) fn gather(
        &mut self,
        what: &Cleanable,
        aborted: &[AbortedTxn],
    ) -> Result<(OffsetMap, bool), Stopped> {
        let dirty = what.first_dirty..what.paused.map_or(what.first_uncleanable, |paused| paused.end);
        let map_bytes = self.options.map_bytes.min(crate::sys::memory_share(8));
        let mut map = OffsetMap::for_offsets(map_bytes, dirty.clone());
        self.needs_from =
            self.closed.pieces.get(self.first_to_rewrite(what)).map_or(Offset::MAX, |piece| piece.base);
        let mut read_bytes = 0;
        let gathered = self.fill(&mut map, dirty.clone(), aborted, &mut read_bytes);
        if matches!(gathered, Err(Stopped::Cancelled)) && read_bytes >= LONG_READ_BYTES {
            // The next pass takes half as many keys, so that it has time left to rewrite segments.
            let end = dirty.start.midpoint(map.latest()) + 1;
            let begun = what.paused.unwrap_or(Paused { end, rewritten_to: 0, first_horizon: i64::MAX });
            self.pause(what, Paused { end, ..begun });
        }
        let is_full = gathered?;
        if is_full && map.len() == 0 {
            // Further passes would not get any further.
            return Err(Error::io(&self.log.dir, "compact", &std::io::ErrorKind::OutOfMemory.into()).into());
        }
        Ok((map, is_full))
    }

    /// Puts the keys of these offsets into the map. Returns true if it is full.
    fn fill(
        &mut self,
        map: &mut OffsetMap,
        dirty: Range<Offset>,
        aborted: &[AbortedTxn],
        read_bytes: &mut u64,
    ) -> Result<bool, Stopped> {
        let first = self.closed.pieces.partition_point(|piece| piece.base <= dirty.start).saturating_sub(1);
        let mut walked = TransactionTracker::new(aborted);
        for index in first..self.closed.segments.len() {
            let Some(segment) = self.closed.segments.get(index).filter(|s| s.base() < dirty.end) else {
                break;
            };
            let segment = Arc::clone(segment);
            let next_base = self.closed.next_base(index);
            let mut source = BatchReader::open(&segment, next_base, dirty.start)?;
            while let Some(batch) = source.next()?.filter(|batch| batch.header.base_offset < dirty.end) {
                let header = batch.header;
                let size = batch.bytes.len() as u64;
                let marker = if header.is_control() {
                    RecordIter::new(&batch.section).next().map(|record| filter::marker_of(&record))
                } else {
                    None
                };
                let may_go = walked.may_go(&header, marker);
                if !header.is_control() && !may_go {
                    let keys = RecordIter::new(&batch.section).filter_map(|record| {
                        let offset = header.base_offset + Offset::from(record.offset_delta);
                        if dirty.contains(&offset) { Some((record.key?, offset)) } else { None }
                    });
                    if !map.put_all(keys) {
                        return Ok(true);
                    }
                }
                if header.last_offset() >= dirty.start {
                    map.set_latest(header.last_offset().min(dirty.end - 1));
                }
                *read_bytes += size;
                self.check_progress(size)?;
            }
            // There may be a gap after its last batch.
            map.set_latest(next_base.min(dirty.end) - 1);
        }
        Ok(false)
    }

    /// Returns the first segment that an interrupted pass has not rewritten.
    fn first_to_rewrite(&self, what: &Cleanable) -> usize {
        let rewritten_to = what.paused.map_or(0, |paused| paused.rewritten_to);
        // An erasure may have merged it with the one before.
        self.closed.pieces.partition_point(|piece| piece.base <= rewritten_to).saturating_sub(1)
    }

    /// Filters the segments up to the end of the map, group by group.
    pub(super) fn rewrite(
        &mut self,
        what: &Cleanable,
        map: &OffsetMap,
        aborted: &[AbortedTxn],
        producers: &HashMap<i64, LastOfProducer>,
        report: &mut CompactionReport,
    ) -> Result<(), Stopped> {
        let first = self.first_to_rewrite(what);
        let end = map.latest() + 1;
        let mut filter = Filter::new(FilterRules {
            map,
            change: None,
            producers,
            now_ms: self.now_ms,
            delete_retention_ms: i64::try_from(self.config.delete_retention_ms).unwrap_or(i64::MAX),
            drops_commits: self.config.delete_retention_ms == TopicConfig::DELETE_RETENTION_MS,
            high_watermark: self.log.high_watermark(),
        });
        filter.is_needed = self.is_needed;
        filter.first_horizon = what.paused.map_or(i64::MAX, |paused| paused.first_horizon);
        let old_horizon = self.old_horizon(what)?;
        let before = self.log.compaction.progress();
        let mut walked = if first == 0 {
            TransactionTracker::new(aborted)
        } else {
            TransactionTracker::continuing(aborted)
        };
        let count_below_end =
            |closed: &ClosedSegments| closed.pieces.partition_point(|piece| piece.base < end);
        if self.is_space_short(first..count_below_end(&self.closed), what) {
            self.empty_replaced_segments(first, map, &mut filter, report)?;
        }
        let count = count_below_end(&self.closed);
        for group in self.groups(first..count, what.first_uncleanable, u64::MAX) {
            let base = self.closed.pieces.get(group.start).map_or(0, |piece| piece.base);
            let made = self.rewrite_group(group.clone(), &mut filter, &mut walked, old_horizon);
            let exchanged = made.and_then(|made| self.exchange(group.clone(), made, end));
            let new = exchanged.inspect_err(|_| self.discard(base))?;
            self.needs_from = self.closed.next_base(group.end - 1);
            if group.end < count {
                self.pause(
                    what,
                    Paused { end, rewritten_to: self.needs_from, first_horizon: filter.first_horizon },
                );
            }
            let old = self.closed.pieces.get(group).unwrap_or_default();
            report.segments_before += old.len() as u64;
            report.bytes_before += old.iter().map(|piece| piece.bytes).sum::<u64>();
            report.segments_after += 1;
            report.bytes_after += new.written();
            report.records_before = filter.counted.read;
            report.records_after = filter.counted.kept;
        }
        // The rest of the log can have tombstones that an earlier pass has seen.
        let is_partial = end < what.first_uncleanable.min(self.log.compaction.cleaned().sparse_below);
        let of_rest = if is_partial { before.first_horizon } else { i64::MAX };
        let first_horizon = filter.first_horizon.min(of_rest);
        let record_bytes = report.bytes_after.checked_div(report.records_after);
        let done = Progress {
            cleaned_to: end,
            first_horizon,
            paused: None,
            record_bytes,
            ..self.log.compaction.progress()
        };
        self.log.compaction.save(self.log, done);
        Ok(())
    }

    /// Returns true if the copy of a group of these segments may not fit on the disk.
    fn is_space_short(&self, segments: Range<usize>, what: &Cleanable) -> bool {
        let groups = self.groups(segments, what.first_uncleanable, u64::MAX);
        let bytes_of = |group: &Range<usize>| -> u64 {
            self.closed.pieces.get(group.clone()).unwrap_or_default().iter().map(|piece| piece.bytes).sum()
        };
        let largest = groups.iter().map(bytes_of).max().unwrap_or(0);
        let free_bytes = self.log.env.storage.free_bytes(&self.log.dir);
        self.options.is_disk_full || free_bytes.is_some_and(|free_bytes| free_bytes < largest)
    }

    /// Empties the segments from `first` on whose records are all replaced, which needs no space for a copy. Later
    /// records replace them, so their order does not matter. Neighbours become one segment, which frees their inodes.
    fn empty_replaced_segments(
        &mut self,
        first: usize,
        map: &OffsetMap,
        filter: &mut Filter<'_>,
        report: &mut CompactionReport,
    ) -> Result<(), Stopped> {
        let mut index = first;
        while self.closed.pieces.get(index).is_some_and(|piece| piece.base <= map.latest()) {
            let group = self.replaced_group(index, map)?;
            index += 1;
            let old = self.closed.pieces.get(group.clone()).unwrap_or_default();
            let Some(base) = old.first().map(|piece| piece.base) else { continue };
            let old_bytes: u64 = old.iter().map(|piece| piece.bytes).sum();
            let made = self.rewrite_group(group.clone(), filter, &mut TransactionTracker::default(), 0);
            let exchanged = made.and_then(|made| self.exchange(group.clone(), made, map.latest() + 1));
            let new = exchanged.inspect_err(|_| self.discard(base))?;
            // The rest of the pass counts the new segment.
            report.segments_before += group.len() as u64 - 1;
            report.bytes_before += old_bytes.saturating_sub(new.written());
            let piece = SegmentInfo { base, bytes: new.written(), ..SegmentInfo::default() };
            self.closed.pieces.splice(group.clone(), [piece]);
            self.closed.segments.splice(group, [new]);
        }
        Ok(())
    }

    /// Returns the segments from `first` on whose records are all replaced, as far as they can become one.
    fn replaced_group(&mut self, first: usize, map: &OffsetMap) -> Result<Range<usize>, Stopped> {
        let base = self.closed.pieces.get(first).map_or(0, |piece| piece.base);
        let mut end = first;
        while end - first < self.group_segments_max()
            && self.closed.next_base(end) - base <= Offset::from(i32::MAX)
            && self.is_all_replaced(end, map)?
        {
            end += 1;
        }
        Ok(first..end)
    }

    /// Returns true if a closed segment has records, and the map has a later one for each. The fate of a marker depends
    /// on earlier segments, so a segment with one does not count.
    fn is_all_replaced(&mut self, index: usize, map: &OffsetMap) -> Result<bool, Stopped> {
        let Some(segment) = self.closed.segments.get(index).map(Arc::clone) else { return Ok(false) };
        let mut source = BatchReader::open(&segment, self.closed.next_base(index), segment.base())?;
        let mut has_records = false;
        while let Some(batch) = source.next()? {
            let header = batch.header;
            let is_replaced = |record: RawRecord<'_>| {
                let offset = header.base_offset + Offset::from(record.offset_delta);
                offset <= map.latest() && record.key.is_some_and(|key| map.is_replaced(key, offset))
            };
            if header.is_control() || !RecordIter::new(&batch.section).all(is_replaced) {
                return Ok(false);
            }
            has_records |= header.count != 0;
            self.check_progress(batch.bytes.len() as u64)?;
        }
        Ok(has_records)
    }

    /// Notes where the next pass continues if this one does not end.
    fn pause(&self, what: &Cleanable, paused: Paused) {
        let first_horizon = self.log.compaction.progress().first_horizon.min(paused.first_horizon);
        self.save(what.first_dirty, first_horizon, Some(paused));
    }

    fn save(&self, cleaned_to: Offset, first_horizon: i64, paused: Option<Paused>) {
        let before = self.log.compaction.progress();
        self.log.compaction.save(self.log, Progress { cleaned_to, first_horizon, paused, ..before });
    }

    /// Removes the files that were written for a group. If the log has failed, the next open does this,
    /// because it knows whether an exchange was started.
    pub(super) fn discard(&self, base: Offset) {
        let _names = self.log.file_names.lock();
        if self.log.failure().is_none() {
            swap::discard(self.log.env.storage.as_ref(), &self.log.dir, base);
        }
    }

    /// Tombstones of the old formats have no delete horizon. They are removed from segments that were last
    /// written before the returned time, which depends on the last compacted segment.
    fn old_horizon(&self, what: &Cleanable) -> Result<i64> {
        let clean = self.closed.pieces.partition_point(|piece| piece.base < what.first_dirty);
        let Some(last) = clean.checked_sub(1).and_then(|last| self.closed.segments.get(last)) else {
            return Ok(0);
        };
        let retention = i64::try_from(self.config.delete_retention_ms).unwrap_or(i64::MAX);
        Ok(last.file(Open::Read)?.modified_ms()?.saturating_sub(retention))
    }

    /// Writes the remaining records of a group of segments.
    pub(super) fn rewrite_group(
        &mut self,
        group: Range<usize>,
        filter: &mut Filter<'_>,
        walked: &mut TransactionTracker,
        old_horizon: i64,
    ) -> Result<output::NewSegment, Stopped> {
        let log = Arc::clone(self.log);
        let base = self.closed.pieces.get(group.start).map_or(0, |piece| piece.base);
        let mut output = Output::create(log.env.storage.as_ref(), &log.dir, base, self.segment_config())?;
        let mut modified_ms = 0;
        for index in group {
            let Some(segment) = self.closed.segments.get(index).map(Arc::clone) else { break };
            modified_ms = segment.file(Open::Read)?.modified_ms()?;
            let mut source = BatchReader::open(&segment, self.closed.next_base(index), segment.base())?;
            loop {
                let position = source.position();
                let Some(batch) = source.next()? else { break };
                let header = batch.header;
                let unpacked = Unpacked {
                    header: &header,
                    section: &batch.section,
                    keeps_old_tombstones: modified_ms > old_horizon,
                };
                let outcome = filter.filter(unpacked, walked).map_err(|refused| {
                    let fault = match refused {
                        Refused::Invalid(why) => Fault::Bytes { position, why },
                        #[cfg(feature = "encryption")]
                        Refused::NotEncrypted(error) => Fault::Disk(error),
                    };
                    source::damage(&segment, header.base_offset..header.next_offset(), fault)
                })?;
                let mut written = 0;
                match outcome {
                    Outcome::Dropped => {}
                    Outcome::Copied => {
                        written = batch.bytes.len();
                        output.push(&header, batch.bytes)?;
                    }
                    Outcome::Rewritten(sealed) => {
                        written = sealed.bytes().len();
                        output.push(sealed.header(), sealed.bytes())?;
                        filter.recycle(sealed);
                    }
                    Outcome::Emptied(empty) => {
                        written = empty.len();
                        output.push(&header, &empty)?;
                    }
                }
                let bytes = batch.bytes.len() + written;
                self.check_progress(bytes as u64)?;
            }
        }
        Ok(output.end(&walked.take_kept(), modified_ms)?)
    }

    fn segment_config(&self) -> SegmentConfig {
        let config = LogCore::segment_config(&self.config, self.log.is_created_here);
        config.with_gaps()
    }

    /// Writes down which of the first `count` segments the compacted part is going to include although they have no
    /// gaps, and which are lost. Otherwise missing records would count as removed there.
    fn mark_skipped(&self, count: usize) -> Result<()> {
        let log = self.log;
        let sparse_below = self.log.compaction.cleaned().sparse_below;
        for segment in self.closed.segments.iter().take(count) {
            let base = segment.base_to_note();
            if let Some(base) =
                base.filter(|base| *base >= sparse_below && *base >= log.segments.first_base().unwrap_or(0))
            {
                Digested::write_without_gaps(log.env.storage.as_ref(), &log.dir, base)?;
            }
        }
        Ok(())
    }

    /// Returns false if a setting has changed that says which records the pass may remove.
    fn has_current_settings(&self) -> bool {
        let rules = |of: &TopicConfig| (of.cleanup.compact, of.min_compaction_lag_ms, of.delete_retention_ms);
        rules(&self.config) == rules(&self.log.config())
    }

    /// Replaces the segments of a group by the new one.
    pub(super) fn exchange(
        &mut self,
        group: Range<usize>,
        made: output::NewSegment,
        needed_to: Offset,
    ) -> Result<Arc<Segment>, Stopped> {
        let log = self.log;
        let old = self.closed.segments.get(group.clone()).unwrap_or_default();
        let Some(first) = old.first() else { return Err(Stopped::Overtaken) };
        let end = self.closed.next_base(group.end - 1);
        let swap = Swap { base: first.base(), end, bytes: made.bytes, sum: made.sum };
        log.env.journal.release_segments(log, end)?;
        let _names = log.file_names.lock();
        log.check_writable()?;
        if !self.has_current_settings() || !log.segments.hold(old) {
            return Err(Stopped::Overtaken);
        }
        old.iter().try_for_each(|segment| segment.hold_files())?;
        self.mark_skipped(group.start)?;
        let mut cleaned = log.compaction.cleaned();
        let mut names = self.closed.files_of(group.clone());
        names.extend(made.files.into_iter().map(|name| name + CLEANED));
        let files = SwapFiles::new(log.env.storage.as_ref(), &log.dir, names);
        let exchanged = swap::exchange(files, &mut cleaned, swap, needed_to);
        log.compaction.set_cleaned(cleaned);
        match exchanged {
            Ok(left) => log.retention().delete_later(left),
            Err(Exchange::NotBegun(error)) => return Err(error.into()),
            // The directory may have the old or the new segments. The next open decides.
            Err(Exchange::Begun(error)) => return Err(log.poison(&error).into()),
        }
        let new =
            Segment::existing(&log.env.storage, &log.dir, swap.base, self.segment_config(), &log.source.pins);
        new.set_end(made.bytes);
        new.set_compared(swap.base, None);
        new.seal();
        let new = Arc::new(new);
        for gone in old.iter().filter(|old| old.base() != new.base()) {
            log.producers.forget_snapshot(gone.base());
        }
        log.segments.replace(old, &new);
        // A read can have got the old segments after `set_cleaned`.
        log.compaction.rewrites.fetch_add(1, Ordering::AcqRel);
        log.key_index.note_exchange(swap.base..end);
        let before = old.iter().map(|old| old.written()).sum::<u64>();
        let quota = &log.env.quota;
        match before.checked_sub(made.bytes) {
            Some(less) => quota.subtract(less),
            None => quota.add(made.bytes - before),
        }
        self.closed.segments.get_mut(group).unwrap_or_default().fill(Arc::clone(&new));
        Ok(new)
    }
}
