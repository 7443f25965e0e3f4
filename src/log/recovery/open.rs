//! Opens a partition. After a clean stop its files are trusted; otherwise they are checked.
//!
//! What is proven to be synced (by the recovery point or `logstead-committed`) is not checked again, as far
//! as the index reaches. Every later batch is checked, read from the device and not from the cache, and the
//! log ends before the first invalid byte.
//!
//! Invariants:
//! - What recovery leaves is durable, including names, before it is available to readers.
//! - If a recovery is interrupted, the next one has the same result as a single one, whatever was lost.
//! - Nothing after a cut, or after a gap that a crash has left, is available to readers. It is set aside.
//! - Rot is reported and left as it is: no file with committed records is cut, emptied or removed.

use std::ops::Range;
use std::path::Path;

use crate::config::TopicConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::log::compact::{self, Unsettled};
use crate::log::flush::committed_file::{self, is_outlived, sync_unproven};
use crate::log::flush::late_index::LATE_BYTES_MAX;
use crate::log::offset_files::LEADER_EPOCHS;
use crate::log::recovery::classify::{
    RecoveryEvent, ValidBatches, Verdict, classify, crash_window, is_whole, reach_of_whole, whole_behind,
};
use crate::log::recovery::marks::{Listing, Marks, OpenHints};
use crate::log::{LogCore, LogEnv};
use crate::metrics::Pins;
use crate::record::Invalid;
use crate::segment::{Found, Segment, SegmentConfig, name};
use crate::sorted::{SortedMap, SortedSet};
use crate::storage::{Open, detach};
use crate::sync::{Arc, in_parallel};
use crate::types::{Offset, ReadVisibility, TopicName};

/// The largest number of threads that recover one partition.
const RECOVERY_THREADS_MAX: usize = 4;

/// How many closed segments are recovered before their indexes are written together.
const CLOSED_MAX: usize = 64;

/// The largest total size of these segments. Their indexes are in memory until they are written.
const CLOSED_BYTES_MAX: u64 = 64 << 20;

/// The cache drops only whole groups of pages. This is a multiple of their size.
const CACHE_UNIT_BYTES: u64 = 32 << 20;

/// The result of reading a segment.
struct ScannedSegment {
    end: u64,
    next_offset: Offset,
    /// Whether committed bytes are damaged.
    rotten: bool,
    /// Whether the log ends here, because what comes after it does not follow.
    cut: bool,
    /// The damaged bytes after the last whole batch. Empty if there are none.
    bad_end: Range<u64>,
}

/// The compacted part of a log, according to the files in its directory.
#[derive(Debug, Default)]
pub(in crate::log) struct CompactedPart {
    /// The segments in this part that were never rewritten.
    pub(super) without_gaps: SortedSet<Offset>,
    /// The segments that have another length than a compaction gave them, with that length.
    pub(super) changed: SortedMap<Offset, u64>,
    /// The bases of segments that have existed, and whose `.log` is missing.
    pub(super) missing: SortedSet<Offset>,
    /// A compaction has written the last segment, so the one after it is missing.
    pub(super) has_last: bool,
}

pub(in crate::log) struct Opening<'c> {
    pub(in crate::log) env: &'c LogEnv,
    pub(in crate::log) topic: &'c TopicName,
    pub(in crate::log) partition: i32,
    pub(in crate::log) dir: Arc<Path>,
    pub(in crate::log) config: &'c TopicConfig,
    pub(in crate::log) hints: OpenHints,
    pub(in crate::log) pins: Arc<Pins>,
    pub(in crate::log) marks: Marks,
    /// Everything below this offset was synced.
    pub(in crate::log) proven: Offset,
    /// Where readers of committed records must stop, if a writer has published that.
    pub(in crate::log) limit: Option<Offset>,
    /// See [`is_outlived`].
    is_outlived: bool,
    /// A file name that shows that segments are being exchanged.
    pub(in crate::log) in_flux: Option<String>,
    pub(in crate::log) compacted: CompactedPart,
    /// The highest leader epoch of the batches that were read.
    pub(in crate::log) seen_epoch: i32,
    /// Whether a marker of a transaction was read, or an index of aborted transactions exists.
    pub(in crate::log) has_markers: bool,
    /// The segments whose `.log` is shared with another store: a checkpoint, or the source of this one.
    pub(in crate::log) shared: SortedSet<Offset>,
    /// The offsets of the producer snapshots in the directory.
    pub(in crate::log) snapshots: SortedSet<Offset>,
    /// How many of the two index files each segment has.
    pub(in crate::log) indexes: SortedMap<Offset, u8>,
    pub(in crate::log) events: Vec<RecoveryEvent>,
}

/// Reads the marks of a partition. A writer also completes an interrupted exchange of segments.
fn read_marks(
    env: &LogEnv,
    dir: &Path,
    hints: &OpenHints,
    events: &mut Vec<RecoveryEvent>,
) -> Result<Marks, Unsettled> {
    let storage = env.storage.as_ref();
    if env.is_read_only() {
        let marks = Marks::read(storage, dir, &hints.now(env)?, Listing::BesideWriter)?;
        check_readable(&marks)?;
        return Ok(marks);
    }
    let mut marks = Marks::read(storage, dir, hints, Listing::Once)?;
    if marks.error_of(committed_file::FILE_NAME).is_some_and(Error::is_unreadable) {
        // A block that cannot be read cannot be changed in place either.
        storage.open(&dir.join(committed_file::FILE_NAME), Open::Truncate)?;
        marks = Marks::read(storage, dir, hints, Listing::Once)?;
    }
    check_readable(&marks)?;
    if marks.has_exchange() || marks.deleted_logs() > 0 {
        // Files are about to be removed on the word of a mark, whose name a killed writer may not have synced.
        storage.sync_dir(dir)?;
    }
    if marks.has_exchange() || marks.error_of(compact::FILE_NAME).is_some() {
        compact::settle(storage, dir, hints.is_created_here, events)?;
        marks = Marks::read(storage, dir, hints, Listing::Once)?;
    }
    Ok(marks)
}

/// Returns an error if a mark is out of reach that may be right, and whose content no other file has.
fn check_readable(marks: &Marks) -> Result<()> {
    for (name, error) in &marks.unreadable {
        let is_replaced = *name == LEADER_EPOCHS || error.is_corrupt() && *name != committed_file::FILE_NAME;
        if !is_replaced {
            return Err(error.clone());
        }
    }
    Ok(())
}

impl<'c> Opening<'c> {
    /// Reads the marks, and determines what is proven to be synced.
    pub(in crate::log) fn new(
        env: &'c LogEnv,
        topic: &'c TopicName,
        partition: i32,
        config: &'c TopicConfig,
        hints: OpenHints,
        pins: &Arc<Pins>,
    ) -> Result<Self> {
        let dir: Arc<Path> = env.root.join(format!("{topic}-{partition}")).into();
        // Asked first, because a recovery that ends meanwhile publishes a later end.
        let was_outlived = env.shows(ReadVisibility::Committed) && is_outlived(env.storage.as_ref(), &dir)?;
        let mut events = Vec::new();
        let marks = read_marks(env, &dir, &hints, &mut events).map_err(|unsettled| match unsettled {
            Unsettled::Disk(error) => error,
            Unsettled::Neither(why) => ErrorKind::Damaged { topic: topic.to_string(), partition, why }.into(),
        })?;
        let proven = match marks.proven_end {
            // A close syncs everything.
            None if hints.clean => Offset::MAX,
            // Everything before the start was synced before the start moved.
            end if hints.is_created_here => end.max(marks.start).unwrap_or(0),
            end => end.unwrap_or(0),
        };
        let is_told = marks.committed.is_some() && env.shows(ReadVisibility::Committed);
        let is_outlived = is_told && was_outlived;
        let mut limit = None;
        if is_told && !is_outlived {
            // The committed end that was read may be from before a crash, and so older than a compaction.
            limit = Some(proven.max(marks.cleaned.needed_to));
        }
        Ok(Opening {
            env,
            topic,
            partition,
            dir,
            config,
            hints: OpenHints { log_start: marks.start, ..hints },
            pins: Arc::clone(pins),
            marks,
            proven,
            limit,
            is_outlived,
            in_flux: None,
            compacted: CompactedPart::default(),
            seen_epoch: 0,
            has_markers: false,
            shared: SortedSet::new(),
            snapshots: SortedSet::new(),
            indexes: SortedMap::new(),
            events,
        })
    }

    /// Returns true if a writer has published where readers must stop.
    pub(in crate::log) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// Returns true if the segments that were found are not the whole log, because some are being exchanged.
    pub(in crate::log) fn is_in_flux(&self) -> bool {
        self.in_flux.is_some()
    }

    /// Returns all segments, of which the last one is active, and the next offset.
    pub(in crate::log) fn segments(&mut self) -> Result<(Vec<Arc<Segment>>, Offset)> {
        let found = self.find_segments()?;
        self.record_losses(&found.0)?;
        if self.is_outlived {
            sync_unproven(self.env.storage.as_ref(), &self.dir, (&found.0, found.1), self.proven)?;
        }
        if self.is_outlived && !is_outlived(self.env.storage.as_ref(), &self.dir)? {
            // Another process has opened the store for writing meanwhile, and may have appended records.
            self.in_flux = Some(committed_file::FILE_NAME.to_owned());
        }
        Ok(found)
    }

    fn find_segments(&mut self) -> Result<(Vec<Arc<Segment>>, Offset)> {
        self.survey()?;
        let found = self.without_deleted()?;
        let Some(last) = found.len().checked_sub(1) else {
            // Without these files a new segment would hide the loss, as if retention had deleted the records.
            let has_no_files =
                self.hints.is_created_here && self.marks.epochs.is_none() && self.marks.committed.is_none();
            if has_no_files && let Some(end @ 1..) = self.hints.recovery_point {
                return Err(self.damaged(format!(
                    "its directory has no segment, but it had records up to offset {end}; check that its disk is mounted"
                )));
            }
            return self.finish(Vec::new(), self.hints.log_start.unwrap_or(0));
        };
        let first_unproven = if self.hints.clean {
            last
        } else {
            // Compacted segments were synced, whatever the offset file says.
            let compacted = found.partition_point(|(base, _)| self.may_have_gaps(*base)).min(last);
            // A segment that ends exactly there may still have zeros after its data (`segment::preallocation`).
            found.partition_point(|(base, _)| *base < self.proven).saturating_sub(1).max(compacted)
        };
        let mut segments: Vec<Arc<Segment>> = Vec::with_capacity(found.len());
        let mut closed = Vec::new();
        let mut next_offset = 0;
        self.sync_logs(found.get(first_unproven..).unwrap_or_default())?;
        for (i, &(base, len)) in found.iter().enumerate() {
            let segment = self.segment(base);
            segments.push(Arc::clone(&segment));
            if i < first_unproven {
                let next_base = found.get(i + 1).map(|next| next.0);
                segment.set_end(len);
                if let Some(next) = next_base {
                    segment.ends_before(next);
                }
                segment.seal();
                if self.may_lack_index(base, next_base) {
                    // If this fails, it fails again when the indexes are needed, and is reported then.
                    let is_late = i + 1 == first_unproven
                        && len <= LATE_BYTES_MAX
                        && next_base > self.hints.recovery_point;
                    let _ = if is_late { segment.renew_index() } else { segment.repair_index() };
                }
                continue;
            }
            let later = found.get(i + 1..).unwrap_or_default();
            let next_base = later.first().map(|next| next.0);
            let mut walked = self.walk(&segment, len, later)?;
            next_offset = walked.next_offset;
            segment.set_end(walked.end);
            segment.ends_before(next_offset);
            if !walked.cut && next_base.is_some_and(|next| segment.is_contiguous() && next != next_offset) {
                walked.cut = self.ends_before_gap(&segment, &walked, later)?;
            }
            if next_base == Some(next_offset) && walked.end < len && !self.env.is_read_only() {
                // A crash came before the zeros ahead of the data were durably cut.
                segment.cut_keeping_time(|file| file.set_len(walked.end))?;
                segment.file(Open::Write)?.sync_data()?;
            }
            let is_last = i == last || walked.cut;
            if walked.cut {
                self.set_aside_all(later)?;
            }
            if is_last && !walked.rotten {
                if next_base.is_some() && !self.env.is_read_only() {
                    // It was read as a closed segment, and the index files of those are written later.
                    segment.sync_index()?;
                }
                break;
            }
            segment.seal();
            closed.push(segment);
            let bytes: u64 = closed.iter().map(|segment| segment.written()).sum();
            if closed.len() >= CLOSED_MAX || bytes >= CLOSED_BYTES_MAX {
                self.close_indexes(&mut closed)?;
            }
            if is_last {
                self.close_indexes(&mut closed)?;
                return self.skip_damage(segments, next_offset);
            }
        }
        self.close_indexes(&mut closed)?;
        self.finish(segments, next_offset)
    }

    /// Syncs the segments that recovery will read, several at once, because there may be thousands of small
    /// ones.
    fn sync_logs(&self, unproven: &[(Offset, u64)]) -> Result<()> {
        if self.env.is_read_only() || self.hints.clean {
            return Ok(());
        }
        let storage = &self.env.storage;
        let dir = &self.dir;
        in_parallel(self.threads(), unproven, |(base, _)| {
            // Opening a file for writing would copy it if a checkpoint shares it.
            storage.open(&dir.join(name::log(*base)), Open::Read)?.sync_data()
        })
    }

    /// Writes the indexes of closed segments to their files, durably, and removes them from memory.
    fn close_indexes(&self, closed: &mut Vec<Arc<Segment>>) -> Result<()> {
        let closed = std::mem::take(closed);
        if self.env.is_read_only() {
            return Ok(());
        }
        in_parallel(self.threads(), &closed, |segment| {
            segment.close_recovered_index();
            Ok(())
        })
    }

    /// Returns how many threads may work on this partition. Others may be recovered at the same time.
    fn threads(&self) -> usize {
        self.env.pool.threads_max().min(RECOVERY_THREADS_MAX)
    }

    /// Returns true if a crash may have come before the indexes of a closed segment were durable.
    fn may_lack_index(&self, base: Offset, next_base: Option<Offset>) -> bool {
        if self.env.is_read_only() || self.hints.clean {
            return false;
        }
        let has_both_files = self.indexes.get(&base).is_some_and(|files| *files == 2);
        let is_durable = next_base.is_some_and(|end| self.hints.has_durable_indexes(end));
        !has_both_files || !is_durable
    }

    fn finish(
        &mut self,
        segments: Vec<Arc<Segment>>,
        next_offset: Offset,
    ) -> Result<(Vec<Arc<Segment>>, Offset)> {
        if let Some(start) = self.hints.log_start.filter(|start| next_offset < *start) {
            if !self.hints.is_created_here {
                return self.all_below_start(&segments, start);
            }
            // Nothing can be deleted beyond the end, so the offset file, which has no checksum, is wrong.
            self.hints.log_start = None;
        }
        let missing = self.hints.is_created_here && next_offset < self.proven && self.proven != Offset::MAX;
        if missing {
            let (file, position) =
                segments.last().map_or((self.dir.to_path_buf(), 0), |s| (s.path(), s.written()));
            let why = format!("the committed offsets {next_offset}..{} are missing", self.proven);
            self.events.push(RecoveryEvent::Rot { file, position, why });
            if let Some(last) = segments.last() {
                last.seal();
            }
            return self.skip_damage(segments, next_offset);
        }
        if let (Some(stop), Some(last), false) = (self.marks.stop, segments.last(), self.env.is_read_only())
            && let Some((position, why)) =
                stop.compare(last.base(), last.written(), last.file(Open::Read)?.as_ref())?
        {
            self.events.push(RecoveryEvent::Rot { file: last.path(), position, why });
        }
        if segments.is_empty() {
            return self.fresh(next_offset);
        }
        if self.compacted.has_last
            && !self.env.is_read_only()
            && let Some(last) = segments.last()
        {
            // Its digest would not know new batches.
            last.seal();
            return self.skip_damage(segments, next_offset.max(self.marks.cleaned.sparse_below));
        }
        if !self.env.is_read_only()
            && let Some(active) = segments.last()
        {
            let file = active.file(Open::Write)?;
            if file.len()? > active.written() {
                // Zeros that were written ahead of the data.
                active.cut_keeping_time(|file| file.set_len(active.written()))?;
            }
            if !self.hints.clean {
                // What becomes available to readers must not be lost by a second crash.
                file.sync_data()?;
                self.env.storage.sync_dir(&self.dir)?;
            }
        }
        Ok((segments, next_offset))
    }

    fn segment(&self, base: Offset) -> Arc<Segment> {
        let has_gaps = self.may_have_gaps(base) && !self.compacted.without_gaps.contains(&base);
        let config = if has_gaps { self.segment_config().with_gaps() } else { self.segment_config() };
        let segment = Segment::existing(&self.env.storage, &self.dir, base, config, &self.pins);
        let stand_in = self.marks.stand_in.as_ref().filter(|(of, _)| *of == base);
        let segment = segment.compacted_to(self.compacted.changed.get(&base).copied());
        Arc::new(segment.standing_in(stand_in.map(|(_, log)| self.dir.join(log))))
    }

    /// Returns true if a compaction may have left gaps between the offsets of a segment. If the partition's
    /// own file is lost or older than the segments, the store's offset file still shows how far compactions
    /// went.
    fn may_have_gaps(&self, base: Offset) -> bool {
        base < self.marks.cleaned.sparse_below.max(self.hints.cleaned_to.unwrap_or(0))
    }

    fn segment_config(&self) -> SegmentConfig {
        let config = LogCore::segment_config(self.config, self.hints.is_created_here);
        // Readers only map what no recovery cuts: closed segments below the committed end.
        SegmentConfig {
            maps: !self.env.is_read_only() || self.limit.is_some(),
            followed: self.env.is_read_only(),
            ..config
        }
    }

    /// Creates a log with one empty segment.
    fn fresh(&self, base: Offset) -> Result<(Vec<Arc<Segment>>, Offset)> {
        if self.env.is_read_only() {
            let segment = self.segment(base);
            segment.begin_index();
            return Ok((vec![segment], base));
        }
        let config = self.segment_config();
        let segment = Segment::create(&self.env.storage, &self.dir, base, config, &self.pins)?;
        segment.sync()?;
        Ok((vec![Arc::new(segment)], base))
    }

    /// Reads the batches of a segment after the proven part, and decides where it ends.
    fn walk(&mut self, segment: &Segment, len: u64, later: &[(Offset, u64)]) -> Result<ScannedSegment> {
        let how = if self.env.is_read_only() { Open::Read } else { Open::Write };
        let is_recovering = !self.env.is_read_only() && !self.hints.clean;
        if how == Open::Write
            && (self.shared.remove(&segment.base()) || is_recovering && self.is_mapped(segment)?)
        {
            // The file may be cut here or grow, which must not affect its other names or the maps of readers.
            // Mapped pages also stay in the page cache, whether the device has them or not; the copy is synced.
            detach(self.env.storage.as_ref(), &segment.path(), len)?;
        }
        let file = segment.file(how)?;
        let slot = self.marks.committed.filter(|slot| slot.segment_base == segment.base());
        let proven_bytes = slot.map_or(0, |slot| u64::from(slot.position));
        if is_recovering || self.is_outlived && len > proven_bytes {
            // After a failed sync, the cache has bytes that the device lacks and that no later sync writes.
            match proven_bytes.min(len) / CACHE_UNIT_BYTES * CACHE_UNIT_BYTES {
                0 => file.drop_cache()?,
                from => file.release(from..len + CACHE_UNIT_BYTES),
            }
        }
        let next_base = later.first().map(|next| next.0);
        if let Some(end) = next_base.or_else(|| self.known_end(segment, len)) {
            segment.ends_before(end);
        }
        let (position, mut expected) =
            if is_recovering && next_base.is_some() && self.proven <= segment.base() {
                // The index files of a segment that is not proven are not trusted. Those of a closed segment are
                // compared with the new index when it is written.
                segment.begin_index();
                (0, segment.base())
            } else {
                segment.resume_index(self.proven, len, self.hints.clean, self.env.is_read_only())?
            };
        let batches = segment.batches(file.as_ref(), position..len, expected, true)?.below(next_base);
        let mut batches = if is_recovering { batches.reading_ahead() } else { batches };
        let mut rotten = false;
        // The last whole batch after the first damage.
        let mut last_whole = None;
        let mut bad_end = 0..0;
        loop {
            if self.limit.is_some_and(|limit| expected >= limit) {
                return Ok(ScannedSegment {
                    end: batches.position(),
                    next_offset: expected,
                    rotten,
                    cut: true,
                    bad_end: 0..0,
                });
            }
            match batches.next()? {
                Found::Batch { position, header } => {
                    segment.note(position, &header);
                    expected = header.next_offset();
                    bad_end = 0..0;
                    self.seen_epoch = self.seen_epoch.max(header.leader_epoch);
                    self.has_markers |= header.is_control();
                }
                Found::Damage { position, why } => {
                    if last_whole.is_none_or(|last: ValidBatches| last.end <= position) {
                        last_whole = whole_behind(segment, position..len, expected)?;
                    }
                    if self.cut_or_report(segment, expected, position..len, last_whole, later, why)? {
                        return Ok(ScannedSegment {
                            end: position,
                            next_offset: expected,
                            rotten,
                            cut: true,
                            bad_end: 0..0,
                        });
                    }
                    rotten = true;
                    bad_end = position..len;
                }
                Found::End => {
                    // A whole batch that is not known to be in its place may still have the offsets that it
                    // claims.
                    let claimed = match last_whole {
                        Some(last) if !bad_end.is_empty() => last.next_offset,
                        _ => 0,
                    };
                    let next_offset = expected.max(claimed);
                    return Ok(ScannedSegment {
                        end: batches.position(),
                        next_offset,
                        rotten,
                        cut: false,
                        bad_end,
                    });
                }
            }
        }
    }

    /// Returns whether records that were read before this recovery are still in a map of the segment's file.
    fn is_mapped(&self, segment: &Segment) -> Result<bool> {
        Ok(self.env.storage.open(&segment.path(), Open::Read)?.is_mapped())
    }

    /// Returns the offset after the last batch of the last segment, if it is known.
    fn known_end(&self, segment: &Segment, len: u64) -> Option<Offset> {
        let told = self
            .marks
            .committed
            .filter(|slot| slot.segment_base == segment.base() && u64::from(slot.position) <= len);
        let at_stop = Some(self.proven).filter(|end| self.hints.clean && *end != Offset::MAX);
        told.map(|slot| slot.end_offset).or(at_stop)
    }

    /// Decides about the bytes in `bad`, which begin with an invalid one and reach to the segment's end. If a
    /// crash has left them, cuts them off and returns true; otherwise reports them as rot. `whole` describes
    /// the whole batches among them.
    fn cut_or_report(
        &mut self,
        segment: &Segment,
        expected: Offset,
        bad: Range<u64>,
        whole: Option<ValidBatches>,
        later: &[(Offset, u64)],
        why: Invalid,
    ) -> Result<bool> {
        let behind = reach_of_whole(bad.clone(), whole, later, |base, len| self.whole_in(base, len))?;
        let mut verdict =
            classify(expected, self.proven, behind, self.window(segment, bad.clone(), expected)?);
        if self.env.is_read_only() && is_whole(segment, bad.clone(), expected)? {
            // The writer was still writing this batch when it was read before.
            verdict = Verdict::Residue;
        }
        match verdict {
            Verdict::Residue => {
                self.cut_tail(segment, bad.start, bad.end, why, behind.is_some())?;
                Ok(true)
            }
            Verdict::Rot => {
                segment.set_damaged();
                let file = segment.path();
                let why = why.to_string();
                self.events.push(RecoveryEvent::Rot { file, position: bad.start, why });
                Ok(false)
            }
        }
    }

    fn whole_in(&self, base: Offset, len: u64) -> Result<Option<ValidBatches>> {
        whole_behind(&self.segment(base), 0..len, base)
    }

    /// Returns true if the log ends with this segment, because the next one does not follow it: a crash has
    /// lost what was between them, or an earlier recovery was interrupted after a cut. If committed records
    /// are missing, this is rot, and the later segments remain available.
    fn ends_before_gap(
        &mut self,
        segment: &Segment,
        walked: &ScannedSegment,
        later: &[(Offset, u64)],
    ) -> Result<bool> {
        let next_offset = walked.next_offset;
        let behind = reach_of_whole(0..0, None, later, |base, len| self.whole_in(base, len))?;
        let window = self.window(segment, walked.bad_end.clone(), next_offset)?;
        match classify(next_offset, self.proven, behind, window) {
            Verdict::Residue => Ok(true),
            Verdict::Rot => {
                let why = format!("the records from offset {next_offset} up to the next segment are missing");
                self.events.push(RecoveryEvent::Rot {
                    file: segment.path(),
                    position: segment.written(),
                    why,
                });
                Ok(false)
            }
        }
    }

    pub(in crate::log) fn leader_epoch(&self) -> i32 {
        match self.marks.epochs.as_ref().and_then(|epochs| epochs.last()) {
            Some(last) => last.0,
            // The checksum does not cover this epoch, so it is only used if no other is known.
            None => self.seen_epoch,
        }
    }

    /// Returns the [`crash_window`] of a segment. A broker's log has no limit.
    fn window(&self, segment: &Segment, bad: Range<u64>, expected: Offset) -> Result<Option<u64>> {
        if !self.hints.is_created_here {
            return Ok(None);
        }
        let file = segment.file(Open::Read)?;
        crash_window(self.env.storage.as_ref(), self.config.unsynced_window(), file.as_ref(), bad, expected)
    }

    /// Leaves a damaged last segment as it is, and starts a new one after everything that was committed.
    fn skip_damage(
        &mut self,
        mut segments: Vec<Arc<Segment>>,
        next_offset: Offset,
    ) -> Result<(Vec<Arc<Segment>>, Offset)> {
        let committed =
            if self.hints.is_created_here && self.proven != Offset::MAX { self.proven } else { 0 };
        // Never the base of the damaged segment, because creating that again would empty it.
        let base = next_offset.max(committed).max(segments.last().map_or(0, |last| last.base() + 1));
        let (fresh, next_offset) = self.fresh(base)?;
        segments.extend(fresh);
        Ok((segments, next_offset))
    }

    /// Handles a log that is completely below its start, after a broker's delete-records: its segments count
    /// as deleted.
    fn all_below_start(
        &mut self,
        segments: &[Arc<Segment>],
        start: Offset,
    ) -> Result<(Vec<Arc<Segment>>, Offset)> {
        let all: Vec<_> = segments.iter().map(|segment| (segment.base(), segment.written())).collect();
        self.set_aside_all(&all)?;
        self.fresh(start)
    }

    pub(in crate::log) fn interrupted(&self, name: &str) -> Error {
        let why = "is left from an interrupted compaction; start the broker that wrote it once";
        self.damaged(format!("{name} {why}"))
    }

    /// The error for readers while segments are being exchanged. If this crate is exchanging them, that ends
    /// soon, and the reader tries again.
    pub(in crate::log) fn in_motion(&self, name: &str) -> Error {
        if [compact::FILE_NAME, committed_file::FILE_NAME].contains(&name) {
            Error::io(&self.dir.join(name), "read", &std::io::ErrorKind::NotFound.into())
        } else {
            self.interrupted(name)
        }
    }

    pub(in crate::log) fn damaged(&self, why: String) -> Error {
        ErrorKind::Damaged { topic: self.topic.to_string(), partition: self.partition, why }.into()
    }
}
