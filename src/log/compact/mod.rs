//! Compaction: keeps only the last record of each key, like Kafka's `Cleaner`.
//!
//! A pass first collects the last offset of each key in the part that was never compacted ([`map`]). Then it
//! filters all closed segments up to there ([`filter`]), in groups that become one segment each ([`plan`]),
//! and replaces the old segments by the new ones ([`swap`]).
//!
//! Invariants:
//! - Order and offsets never change. The active segment, open transactions and uncommitted records are not
//!   touched.
//! - The old segments are durable before they are compacted, and the new ones before any old one is removed.
//! - A pass may stop anywhere without changing the meaning of the log. It goes from low offsets to high ones,
//!   and each removed record is replaced by one in the same group or after it.
//! - Readers of an old segment keep its files open and can continue. Later readers find the new one.
//! - `file_names` is locked while files are renamed, but not while records are read or written. Only one pass runs
//!   per log.
//! - When a log is closed or abandoned, its pass ends soon, and this is waited for before the directory can
//!   be used otherwise. A pass runs no user code.

#[cfg(any(feature = "events", feature = "encryption"))]
mod change;
mod filter;
mod map;
mod output;
mod plan;
mod source;
mod swap;
mod throttle;
mod transactions;

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::producers::state::LastOfProducer;
use super::{Log, LogCore};
use crate::config::{IsolationLevel, TopicConfig};
use crate::error::{Error, ErrorKind, Result};
use crate::segment::{AbortedTxn, Digested, Fault, Segment, SegmentConfig, name};
use crate::storage::Open;
use crate::sync::{Arc, AtomicI64, AtomicUsize, Mutex, Ordering, Rank};
use crate::types::{Durability, Offset};
use filter::{Filter, FilterRules, Outcome, Refused, Unpacked};
use map::OffsetMap;
use output::Output;
pub(crate) use plan::Cleanable;
use plan::{CleanerView, Limits, SegmentInfo};
use source::BatchReader;
use swap::Exchange;
pub(crate) use swap::{
    CLEANED, Cleaned, FILE_NAME, SWAP, Swap, Unsettled, exchange_for, readable, see_exchange, settle,
};
use throttle::Throttle;
use transactions::TransactionTracker;

pub(crate) struct CompactOptions<'o> {
    /// The largest size of the map of keys.
    pub(crate) map_bytes: usize,
    pub(crate) bytes_per_second: Option<u64>,
    /// Whether to wait if another pass is running. A pass that does not wait also gives way to a [`Reservation`].
    pub(crate) wait: bool,
    /// Called between batches. If it returns `true`, the pass ends without leaving anything incomplete.
    pub(crate) stop: &'o (dyn Fn() -> bool + Sync),
}

/// The result of compacting one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionReport {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The first offset that no earlier compaction had processed.
    pub from: Offset,
    /// The first offset that is still not processed.
    pub to: Offset,
    /// The number of segments that were rewritten.
    pub segments_before: u64,
    /// The number of segments that they became.
    pub segments_after: u64,
    /// The size of the `.log` files that were rewritten.
    pub bytes_before: u64,
    /// The size of the `.log` files that they became.
    pub bytes_after: u64,
    /// The number of records that were read, including transaction markers.
    pub records_before: u64,
    /// The number of records that remain.
    pub records_after: u64,
    /// The number of different keys in the part that no earlier compaction had processed.
    pub keys: u64,
    /// Whether the memory for keys was too small for all of them. The next compaction continues at `to`.
    pub map_was_full: bool,
    /// How long it took.
    pub time: Duration,
}

/// The state of a log's compactions.
#[derive(Debug)]
pub(crate) struct CompactionState {
    running: Mutex<()>,
    /// The number of [`Reservation`]s.
    reservations: AtomicUsize,
    /// `None` if the log was never compacted, which is the usual case.
    cleaned: Mutex<Option<Box<Cleaned>>>,
    /// Where the last pass ended, or -1 if there was none.
    cleaned_to: AtomicI64,
    /// When the first tombstone that the last pass has left can be removed, or `i64::MAX` if none is known.
    first_horizon: AtomicI64,
    /// Why the log is no longer compacted.
    given_up: Mutex<Option<Error>>,
}

impl CompactionState {
    pub(crate) fn new(cleaned: Cleaned, cleaned_to: Option<Offset>) -> CompactionState {
        let state = CompactionState {
            running: Mutex::ranked(Rank::Compaction, ()),
            reservations: AtomicUsize::new(0),
            cleaned: Mutex::default(),
            cleaned_to: AtomicI64::new(cleaned_to.unwrap_or(-1)),
            first_horizon: AtomicI64::new(i64::MAX),
            given_up: Mutex::default(),
        };
        state.set_cleaned(cleaned);
        state
    }

    /// Keeps background passes away from the segments that are closed from now on.
    pub(crate) fn reserve(&self) -> Reservation<'_> {
        self.reservations.fetch_add(1, Ordering::SeqCst);
        Reservation(self)
    }

    /// Waits for a running pass. No other one starts if the log is closed.
    pub(super) fn wait(&self) {
        drop(self.running.lock());
    }

    pub(crate) fn cleaned(&self) -> Cleaned {
        self.cleaned.lock().as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn set_cleaned(&self, cleaned: Cleaned) {
        *self.cleaned.lock() = (cleaned != Cleaned::default()).then(|| Box::new(cleaned));
    }

    pub(crate) fn cleaned_to(&self) -> Option<Offset> {
        Some(self.cleaned_to.load(Ordering::Acquire)).filter(|to| *to >= 0)
    }

    /// Returns a number that changes whenever segments are replaced.
    #[cfg(feature = "events")]
    pub(crate) fn exchanges(&self) -> u64 {
        self.cleaned().exchanges
    }

    /// Returns the reason why the log is no longer compacted, if there is one.
    pub(crate) fn uncleanable(&self) -> Option<Error> {
        self.given_up.lock().clone()
    }

    /// Keeps passes from running, as a running one does.
    #[cfg(test)]
    pub(super) fn block(&self) -> impl Sized + '_ {
        self.running.lock()
    }
}

/// Held by a caller that closes the active segment in order to compact it. Closing a segment wakes the cleaner, which
/// would otherwise do the work, and the caller would have nothing to report.
pub(crate) struct Reservation<'c>(&'c CompactionState);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.reservations.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The closed segments of a log, and what is needed to decide about them.
struct ClosedSegments {
    segments: Vec<Arc<Segment>>,
    pieces: Vec<SegmentInfo>,
    active_base: Offset,
}

impl ClosedSegments {
    fn next_base(&self, index: usize) -> Offset {
        self.segments.get(index + 1).map_or(self.active_base, |next| next.base())
    }

    /// Leaves out segments that were closed after the last sync.
    fn keep_synced(&mut self) {
        let mut dirty = self.segments.iter().enumerate().filter(|(_, segment)| segment.is_dirty());
        let Some((first, base)) = dirty.next().map(|(i, segment)| (i, segment.base())) else { return };
        self.active_base = base;
        self.segments.truncate(first);
        self.pieces.truncate(first);
    }
}

/// One pass over a log, after it was planned.
struct CompactionPass<'p> {
    log: &'p Arc<Log>,
    options: &'p CompactOptions<'p>,
    config: Arc<TopicConfig>,
    closed: ClosedSegments,
    what: Cleanable,
    aborted: Vec<AbortedTxn>,
    producers: HashMap<i64, LastOfProducer>,
    now_ms: i64,
    throttle: Throttle,
}

/// Why a pass has ended early: it was told to, its segments are no longer available, or it failed.
enum Stopped {
    Cancelled,
    /// Retention has removed some segments, or the log is being closed.
    Overtaken,
    Failed(Error),
}

impl From<Error> for Stopped {
    fn from(error: Error) -> Self {
        Stopped::Failed(error)
    }
}

/// Compacts a log, and rewrites records that are erased or get another key.
pub(crate) struct Compactor<'l> {
    log: &'l Arc<Log>,
}

impl<'l> Compactor<'l> {
    pub(super) fn of(log: &'l Arc<Log>) -> Self {
        Compactor { log }
    }

    /// Returns what can be compacted, or `None` if the topic is not compacted or the log has failed.
    pub(crate) fn cleanable(&self) -> Result<Option<Cleanable>> {
        let config = self.log.config();
        if !config.cleanup.compact || self.log.env.is_read_only() || self.log.failure().is_some() {
            return Ok(None);
        }
        if self.log.compaction.given_up.lock().is_some() {
            return Ok(None);
        }
        let closed = self.closed(&config, false)?;
        Ok(Some(plan::cleanable(&self.view(&closed)?, &config, self.log.env.checked_now().now_ms)))
    }

    fn view<'v>(&self, closed: &'v ClosedSegments) -> Result<CleanerView<'v>> {
        Ok(CleanerView {
            closed: &closed.pieces,
            active_base: closed.active_base,
            log_start: self.log.log_start(),
            log_end: self.log.log_end(),
            stable_end: self.log.read_end(IsolationLevel::ReadCommitted)?,
            cleaned_to: self.log.compaction.cleaned_to(),
        })
    }

    /// Returns the closed segments. The sizes of their indexes are only set if `with_indexes` is true.
    fn closed(&self, config: &TopicConfig, with_indexes: bool) -> Result<ClosedSegments> {
        let mut segments = self.log.segments.all();
        let Some(active) = segments.pop() else {
            return Err(ErrorKind::Closed.into());
        };
        let mut index_bytes: HashMap<String, u64> = HashMap::new();
        if with_indexes {
            let entries = self.log.env.storage.list(&self.log.dir)?;
            index_bytes.extend(entries.into_iter().map(|entry| (entry.name, entry.len)));
        }
        let len = |name: String| index_bytes.get(&name).copied().unwrap_or(0);
        let mut pieces = Vec::with_capacity(segments.len());
        for segment in &segments {
            let (base, bytes) = (segment.base(), segment.written());
            let largest_timestamp = match config.min_compaction_lag_ms {
                0 => 0,
                _ => match segment.max_timestamp() {
                    Ok(-1) => segment.file(Open::Read)?.modified_ms()?,
                    Ok(timestamp) => timestamp,
                    Err(fault) => return Err(source::damage(segment, base..base + 1, fault)),
                },
            };
            let first_timestamp = match config.max_compaction_lag_ms {
                ms if ms >= i64::MAX as u64 => None,
                _ => segment
                    .first_timestamp()
                    .map_err(|fault| source::damage(segment, base..base + 1, fault))?,
            };
            pieces.push(SegmentInfo {
                base,
                bytes,
                index_bytes: len(name::offset_index(base)),
                time_index_bytes: len(name::time_index(base)),
                largest_timestamp,
                first_timestamp,
            });
        }
        Ok(ClosedSegments { segments, pieces, active_base: active.base() })
    }

    /// Compacts what can be compacted. Returns `None` if there is nothing to do, if another pass is running
    /// and is not waited for, or if it was told to stop.
    ///
    /// After an error, the log is unchanged or compacted up to some segment. A damaged log is not compacted
    /// again until it is reopened.
    pub(crate) fn compact(&self, options: &CompactOptions<'_>) -> Result<Option<CompactionReport>> {
        if !self.log.config().cleanup.compact {
            return Ok(None);
        }
        if let Some(why) = self.log.compaction.uncleanable() {
            return Err(why);
        }
        self.log.check_writable()?;
        // This can run user code, so it comes before other threads can wait for the pass.
        self.sync_closed()?;
        let _frozen = self.log.env.freeze_clock();
        let running = match options.wait {
            true => Some(self.log.compaction.running.lock()),
            false => self.log.compaction.running.try_lock(),
        };
        let Some(_running) = running else { return Ok(None) };
        match self.compact_once(options) {
            Ok(report) => Ok(report),
            Err(Stopped::Cancelled | Stopped::Overtaken) => Ok(None),
            Err(Stopped::Failed(error)) => {
                let unreadable = matches!(
                    error.kind(),
                    ErrorKind::CodecMissing { .. } | ErrorKind::UnpackedTooLarge { .. }
                );
                if error.is_corrupt() || unreadable {
                    *self.log.compaction.given_up.lock() = Some(error.clone());
                }
                Err(error)
            }
        }
    }

    fn compact_once(&self, options: &CompactOptions<'_>) -> Result<Option<CompactionReport>, Stopped> {
        // Checked after the pass has started: from now on, closing the log waits for it.
        self.log.check_writable()?;
        let (config, now_ms) = (self.log.config(), self.log.env.checked_now().now_ms);
        let mut closed = self.closed(&config, true)?;
        // Checked after the segments were listed, so that none of them was closed under a reservation.
        if !options.wait && self.log.compaction.reservations.load(Ordering::SeqCst) > 0 {
            return Ok(None);
        }
        closed.keep_synced();
        let what = plan::cleanable(&self.view(&closed)?, &config, now_ms);
        if what.reset {
            self.log.compaction.cleaned_to.store(what.first_dirty, Ordering::Release);
            self.log.env.ask_for_offset_files();
        }
        if what.cleanable_bytes == 0 && now_ms < self.log.compaction.first_horizon.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let began = Instant::now();
        let aborted = self.log.producers.aborted_in(self.log.log_start()..what.first_uncleanable)?;
        let producers = self.log.producers.last_of_each()?;
        let throttle = Throttle::new(options.bytes_per_second);
        let mut pass = CompactionPass {
            log: self.log,
            options,
            config,
            closed,
            what,
            aborted,
            producers,
            now_ms,
            throttle,
        };
        let (map, map_was_full) = pass.gather()?;
        let end = map.latest() + 1;
        let mut report = CompactionReport {
            topic: self.log.topic.to_string(),
            partition: self.log.partition,
            from: what.first_dirty,
            to: end,
            segments_before: 0,
            segments_after: 0,
            bytes_before: 0,
            bytes_after: 0,
            records_before: 0,
            records_after: 0,
            keys: map.len() as u64,
            map_was_full,
            time: Duration::ZERO,
        };
        pass.rewrite(&map, end, &mut report)?;
        self.log.compaction.cleaned_to.store(end, Ordering::Release);
        self.log.env.ask_for_offset_files();
        report.time = began.elapsed();
        Ok(Some(report))
    }

    /// Syncs closed segments and their indexes. In a `Disk` topic everything is synced, so that nothing in
    /// them is uncommitted.
    fn sync_closed(&self) -> Result<()> {
        let Some(lead) = self.log.lead_until(None) else { return Ok(()) };
        match self.log.config().durability {
            Durability::Disk => lead.commit(),
            Durability::PageCache => self.log.sync(false).map(drop),
        }
    }
}

impl CompactionPass<'_> {
    /// Counts bytes that were read or written. Returns an error if the pass must end, because it was told to
    /// or because the log is closed or has failed.
    fn check_progress(&mut self, bytes: u64) -> Result<(), Stopped> {
        let (log, stop) = (self.log, self.options.stop);
        if stop() {
            return Err(Stopped::Cancelled);
        }
        log.check_writable()?;
        self.throttle.take(bytes, &|| stop() || log.check_writable().is_err());
        Ok(())
    }

    /// Returns the last offset of each key in the uncompacted part, and whether the memory was too small for
    /// it.
    fn gather(&mut self) -> Result<(OffsetMap, bool), Stopped> {
        let dirty = self.what.first_dirty..self.what.first_uncleanable;
        let keys = u64::try_from(dirty.end - dirty.start).unwrap_or(0);
        let mut map = OffsetMap::new(self.options.map_bytes, keys);
        map.set_latest(dirty.start - 1);
        let first = self.closed.pieces.partition_point(|piece| piece.base <= dirty.start).saturating_sub(1);
        let mut walked = TransactionTracker::new(&self.aborted);
        for index in first..self.closed.segments.len() {
            let Some(segment) = self.closed.segments.get(index).filter(|s| s.base() < dirty.end) else {
                break;
            };
            let (segment, next_base) = (Arc::clone(segment), self.closed.next_base(index));
            let mut source = BatchReader::open(&segment, next_base, dirty.start)?;
            while let Some(batch) = source.next()? {
                let (header, size) = (batch.header, batch.bytes.len());
                let marker = match header.is_control() {
                    true => {
                        crate::record::RecordIter::new(&batch.section).next().map(|r| filter::marker_of(&r))
                    }
                    false => None,
                };
                let may_go = walked.may_go(&header, marker);
                if !header.is_control() && !may_go {
                    for record in crate::record::RecordIter::new(&batch.section) {
                        let offset = header.base_offset + Offset::from(record.offset_delta);
                        if let Some(key) = record.key.filter(|_| offset >= dirty.start)
                            && !map.put(key, offset)
                        {
                            return Ok((map, true));
                        }
                    }
                }
                if header.last_offset() >= dirty.start {
                    map.set_latest(header.last_offset());
                }
                self.check_progress(size as u64)?;
            }
            // There may be a gap after its last batch.
            map.set_latest(next_base.min(dirty.end) - 1);
        }
        Ok((map, false))
    }

    /// Filters all segments before `end`, group by group.
    fn rewrite(
        &mut self,
        map: &OffsetMap,
        end: Offset,
        report: &mut CompactionReport,
    ) -> Result<(), Stopped> {
        let count = self.closed.pieces.partition_point(|piece| piece.base < end);
        let limits = Limits {
            segment_bytes: self.log.merged_bytes(&self.config),
            index_bytes: self.config.segment_index_bytes,
        };
        let pieces = self.closed.pieces.get(..count).unwrap_or_default();
        let groups = plan::groups(pieces, limits, self.what.first_uncleanable);
        let producers = std::mem::take(&mut self.producers);
        let mut filter = Filter::new(FilterRules {
            map,
            #[cfg(any(feature = "events", feature = "encryption"))]
            change: None,
            producers: &producers,
            now_ms: self.now_ms,
            delete_retention_ms: i64::try_from(self.config.delete_retention_ms).unwrap_or(i64::MAX),
            drops_commits: self.config.delete_retention_ms == TopicConfig::DELETE_RETENTION_MS,
            high_watermark: self.log.high_watermark(),
        });
        let old_horizon = self.old_horizon()?;
        let mut walked = TransactionTracker::new(&self.aborted);
        for group in groups {
            let base = self.closed.pieces.get(group.start).map_or(0, |piece| piece.base);
            let made = self.rewrite_group(group.clone(), &mut filter, &mut walked, old_horizon);
            let exchanged = made.and_then(|made| self.exchange(group.clone(), made, end));
            let new = exchanged.inspect_err(|_| self.discard(base))?;
            let old = self.closed.pieces.get(group).unwrap_or_default();
            report.segments_before += old.len() as u64;
            report.bytes_before += old.iter().map(|piece| piece.bytes).sum::<u64>();
            report.segments_after += 1;
            report.bytes_after += new.written();
            report.records_before = filter.counted.read;
            report.records_after = filter.counted.kept;
        }
        self.log.compaction.first_horizon.store(filter.first_horizon, Ordering::Relaxed);
        Ok(())
    }

    /// Removes the files that were written for a group. If the log has failed, the next open does this,
    /// because it knows whether an exchange was started.
    fn discard(&self, base: Offset) {
        let _names = self.log.file_names.lock();
        if self.log.failure().is_none() {
            swap::discard(self.log.env.storage.as_ref(), &self.log.dir, base);
        }
    }

    /// Tombstones of the old formats have no delete horizon. They are removed from segments that were last
    /// written before the returned time, which depends on the last compacted segment.
    fn old_horizon(&self) -> Result<i64> {
        let clean = self.closed.pieces.partition_point(|piece| piece.base < self.what.first_dirty);
        let Some(last) = clean.checked_sub(1).and_then(|last| self.closed.segments.get(last)) else {
            return Ok(0);
        };
        let retention = i64::try_from(self.config.delete_retention_ms).unwrap_or(i64::MAX);
        Ok(last.file(Open::Read)?.modified_ms()?.saturating_sub(retention))
    }

    /// Writes the remaining records of a group of segments.
    fn rewrite_group(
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
        let config = LogCore::segment_config(&self.config, self.log.contiguous);
        SegmentConfig { contiguous: false, ..config }
    }

    /// Writes down which of the first `count` segments the compacted part is going to include although they have no
    /// gaps, and which are lost. Otherwise missing records would count as removed there.
    fn mark_skipped(&self, count: usize) -> Result<()> {
        let (log, sparse_below) = (self.log, self.log.compaction.cleaned().sparse_below);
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

    /// Replaces the segments of a group by the new one.
    fn exchange(
        &self,
        group: Range<usize>,
        made: output::NewSegment,
        needed_to: Offset,
    ) -> Result<Arc<Segment>, Stopped> {
        let log = self.log;
        let old = self.closed.segments.get(group.clone()).unwrap_or_default();
        let Some(first) = old.first() else { return Err(Stopped::Overtaken) };
        let end = self.closed.next_base(group.end - 1);
        let swap = Swap { base: first.base(), end, bytes: made.bytes, sum: made.sum };
        let _names = log.file_names.lock();
        log.check_writable()?;
        if !log.segments.hold(old) {
            return Err(Stopped::Overtaken);
        }
        old.iter().try_for_each(|segment| segment.hold_files())?;
        self.mark_skipped(group.start)?;
        let mut cleaned = log.compaction.cleaned();
        let exchanged = swap::exchange(log.env.storage.as_ref(), &log.dir, &mut cleaned, swap, needed_to);
        log.compaction.set_cleaned(cleaned);
        match exchanged {
            Ok(()) => {}
            Err(Exchange::NotBegun(error)) => return Err(error.into()),
            // The directory may have the old or the new segments. The next open decides.
            Err(Exchange::Begun(error)) => return Err(log.poison(&error).into()),
        }
        let new = Segment::existing(
            &log.env.storage,
            &log.dir,
            swap.base,
            self.segment_config(),
            &log.source.pins,
            first.created_ms,
        );
        new.set_end(made.bytes);
        new.set_compared(swap.base, None);
        new.seal();
        let new = Arc::new(new);
        for gone in old.iter().filter(|old| old.base() != new.base()) {
            log.producers.forget_snapshot(gone.base());
        }
        log.segments.replace(old, &new);
        let (before, quota) = (old.iter().map(|old| old.written()).sum::<u64>(), &log.env.quota);
        match before.checked_sub(made.bytes) {
            Some(less) => quota.subtract(less),
            None => quota.add(made.bytes - before),
        }
        Ok(new)
    }
}
