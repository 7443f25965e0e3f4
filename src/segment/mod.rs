//! One segment: the `.log` file of one base offset, and its indexes.
//!
//! Invariants:
//! - Offsets of a segment are at or above its base, and at most 2^31 - 1 above it; positions are below 2^31.
//! - Readers see only bytes below [`Segment::visible`]. It never decreases, the bytes below it never change,
//!   and the file is not cut below it.
//! - An index is only a hint: its entries are compared with the batches that they point to, and a wrong index
//!   is rebuilt from the log.
//! - The index files of a sealed segment are exact: there are no zeros at their end, and the last time entry
//!   is the record with the largest timestamp.

mod batches;
mod checkpoint;
mod digest;
mod index;
pub(crate) mod name;
pub(crate) mod offset_index;
mod point_read;
mod preallocation;
mod read;
mod scan;
#[cfg(test)]
mod tests;
pub(crate) mod time_index;
pub(crate) mod txn_index;
mod verify;

use std::path::{Path, PathBuf};

use crate::error::{Error, ErrorKind, Result};
use crate::limits::BATCH_HEADER_BYTES;
use crate::metrics::Pins;
use crate::record::{BatchHeader, Invalid, unpack, verify_crc};
use crate::storage::{File, Map, Open, Storage};
use crate::sync::{Arc, AtomicBool, AtomicI64, AtomicU64, OnceLock, Ordering, Rank, RwLock};
use crate::types::Offset;
use digest::Digest;
use index::{GrowingIndex, Index};
use point_read::Requests;
use preallocation::Preallocation;
use read::LogMap;
use txn_index::{Aborted, Findings};

pub(crate) use batches::{BatchCheck, Batches, Found, Range as OffsetRange};
pub(crate) use digest::{
    DigestDraft, Digested, entries as digest_entries, reader as digest_reader, sum_of as digest_sum,
};
pub(crate) use index::IndexBytes;
pub(crate) use index::{Fill, IndexDraft};
pub(crate) use read::{CheckedBatch, RecordStart};
pub(crate) use scan::{Scan, Step};
pub(crate) use txn_index::AbortedTxn;
pub(crate) use verify::{Disagreement, IndexCheck};

#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentConfig {
    pub(crate) origin: Origin,
    /// Another process writes the segment and may replace its files.
    pub(crate) followed: bool,
    pub(crate) index_interval_bytes: u64,
    pub(crate) segment_index_bytes: u64,
    /// Only this process cuts the files, so they may be mapped.
    pub(crate) maps: bool,
}

/// What has written a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The appends of this crate, so its offsets have no gaps.
    Appends,
    /// A compaction of this crate.
    Compaction,
    /// A broker, so it may have gaps and old message formats.
    Broker,
}

impl SegmentConfig {
    /// Returns the settings of a segment of the same log whose offsets may have gaps.
    pub(crate) fn with_gaps(self) -> Self {
        if self.origin == Origin::Broker {
            self
        } else {
            SegmentConfig { origin: Origin::Compaction, ..self }
        }
    }
}

/// Why a read failed: an error of the disk, or invalid bytes.
#[derive(Debug)]
pub(crate) enum Fault {
    Disk(Error),
    Bytes { position: u64, why: Invalid },
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Fault::Disk(error)
    }
}

/// The result of looking up an offset in an index.
#[derive(Debug)]
enum Hint {
    Nothing,
    /// A batch that begins at or before the offset. The log confirms it.
    Batch {
        position: u64,
        header: BatchHeader,
    },
    /// An entry that the log does not confirm.
    Wrong,
}

/// A batch found by a search, and the offset after the previous batch, if that one was seen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FoundBatch {
    pub(crate) position: u64,
    pub(crate) header: BatchHeader,
    pub(crate) expected_base: Option<Offset>,
}

/// Why the offsets between the last batch of a segment and the next segment cannot be read.
pub(crate) const END_IS_MISSING: Invalid =
    Invalid::Field { name: "length", why: "records at the end of the file, or the next file, are missing" };

/// A search begins where the last one has ended if it is for one of this many offsets from there. About as many small
/// batches lie between two entries of the index.
const NEAR_OFFSETS: Offset = 64;

/// The value of [`Age::youngest`] until it is needed. No record has this timestamp.
const NOT_ASKED: i64 = i64::MIN;

#[derive(Debug)]
pub(crate) struct Segment {
    base: Offset,
    dir: Arc<Path>,
    storage: Arc<dyn Storage>,
    config: SegmentConfig,
    /// The name of the `.log` if it has a temporary one, during an exchange of segments.
    stand_in: Option<Box<Path>>,
    log: OnceLock<Arc<dyn File>>,
    map: LogMap,
    requests: OnceLock<Box<Requests>>,
    index: IndexState,
    aborted: AbortedState,
    compacted: Compacted,
    ends: Ends,
    age: Age,
    sealed: AtomicBool,
    ahead: Preallocation,
    /// Whether the name of the file is durable.
    entry_synced: AtomicBool,
    /// Whether the last [`Segment::check_name`] has failed. Appends call it once a second.
    has_lost_name: AtomicBool,
    /// Counts the memory that readers keep alive.
    pins: Arc<Pins>,
}

/// The offset index and the time index.
#[derive(Debug)]
struct IndexState {
    entries: RwLock<Index>,
    /// The files of the growing index lack no entry before this position. With it, most syncs need not lock `entries`.
    flushed_to: AtomicU64,
    /// Whether the index files were removed, because they could not be written.
    lacks_files: AtomicBool,
    /// Set if the index was built from a damaged log. It lacks the timestamps of the damaged part.
    damaged: AtomicBool,
    /// The batch at which the last search in the active segment has ended: its first offset relative to the base, and
    /// its position, with 32 bits each.
    last_found: AtomicU64,
}

/// The transactions that were aborted in the segment.
#[derive(Debug)]
struct AbortedState {
    entries: RwLock<Aborted>,
    /// Whether some are not in the index file yet.
    is_due: AtomicBool,
    /// The entries for the markers from this offset on are known to agree with the log.
    compared_from: AtomicI64,
    findings: RwLock<Option<Arc<Findings>>>,
}

/// What shows a loss in a closed segment whose offsets may have gaps.
#[derive(Debug)]
struct Compacted {
    digest: OnceLock<Option<Box<Digest>>>,
    /// The length with which a compaction has written the file, if it has another one now.
    len: Option<u32>,
    /// See [`Segment::lost_from`]. -1 if nothing is lost.
    lost_from: AtomicI64,
}

/// How far the `.log` reaches.
#[derive(Debug, Default)]
struct Ends {
    /// The number of bytes written to the file. Only the holder of the append lock changes it.
    written: AtomicU64,
    visible: AtomicU64,
    /// The length of the file when the segment was opened. This process has written everything after it.
    found: AtomicU64,
    /// The number of bytes that are known to be synced in the file.
    synced: AtomicU64,
    /// The end of the segment's last entry in the journal.
    journaled: AtomicU64,
    /// The offset after the last batch, or -1 if it is not known.
    next_offset: AtomicI64,
}

#[derive(Debug)]
struct Age {
    /// When the first batch was written, by the wall clock, or [`NOT_ASKED`].
    began_ms: AtomicI64,
    /// The largest timestamp, once it was needed and can no longer change.
    youngest: AtomicI64,
    /// Set if the segment is closed and its last record was found where it should be.
    complete: AtomicBool,
}

impl Drop for Segment {
    fn drop(&mut self) {
        self.map.release(&self.pins);
    }
}

impl Segment {
    /// Creates the files of a new segment. The indexes are created too, so that all names become durable
    /// together, and a broker finds them after a clean stop. The names are not synced yet: see
    /// [`Segment::sync`].
    pub(crate) fn create(
        storage: &Arc<dyn Storage>,
        dir: &Arc<Path>,
        base: Offset,
        config: SegmentConfig,
        pins: &Arc<Pins>,
    ) -> Result<Self> {
        for index in [name::offset_index(base), name::time_index(base)] {
            storage.open(&dir.join(index), Open::Truncate)?;
        }
        // The `.log` comes last. If creating an index failed after it, an empty `.log` would remain, and the
        // previous segment would grow beyond its base offset.
        let log = storage.open(&dir.join(name::log(base)), Open::Truncate)?;
        let segment = Segment::existing(storage, dir, base, config, pins);
        *segment.index.entries.write() = Index::Growing(GrowingIndex::new(base, &config));
        *segment.aborted.entries.write() = Aborted::none();
        segment.set_compared(base, None);
        segment.entry_synced.store(false, Ordering::Release);
        // This cannot fail, because the segment was just created.
        let _ = segment.log.set(log);
        Ok(segment)
    }

    /// Creates a segment for existing files, without opening them. [`Segment::set_end`] sets its length.
    pub(crate) fn existing(
        storage: &Arc<dyn Storage>,
        dir: &Arc<Path>,
        base: Offset,
        config: SegmentConfig,
        pins: &Arc<Pins>,
    ) -> Self {
        Segment {
            base,
            dir: Arc::clone(dir),
            storage: Arc::clone(storage),
            config,
            stand_in: None,
            log: OnceLock::new(),
            map: LogMap::default(),
            requests: OnceLock::new(),
            index: IndexState {
                entries: RwLock::ranked(Rank::SegmentIndex, Index::NotLoaded),
                flushed_to: AtomicU64::new(0),
                lacks_files: false.into(),
                damaged: false.into(),
                last_found: AtomicU64::new(0),
            },
            aborted: AbortedState {
                entries: RwLock::new(Aborted::InFile),
                is_due: false.into(),
                compared_from: Offset::MAX.into(),
                findings: RwLock::new(None),
            },
            compacted: Compacted { digest: OnceLock::new(), len: None, lost_from: AtomicI64::new(-1) },
            ends: Ends { next_offset: AtomicI64::new(-1), ..Ends::default() },
            age: Age { began_ms: NOT_ASKED.into(), youngest: NOT_ASKED.into(), complete: false.into() },
            sealed: AtomicBool::new(false),
            ahead: Preallocation::default(),
            entry_synced: AtomicBool::new(true),
            has_lost_name: AtomicBool::new(false),
            pins: Arc::clone(pins),
        }
    }

    pub(crate) fn base(&self) -> Offset {
        self.base
    }

    pub(crate) fn path(&self) -> PathBuf {
        match &self.stand_in {
            Some(path) => path.to_path_buf(),
            None => self.dir.join(name::log(self.base)),
        }
    }

    /// Returns the path of another file of the segment. During an exchange it can have a temporary name, and
    /// the regular one can belong to the segment that this one replaces.
    fn current_path(&self, name: String) -> PathBuf {
        // In the order in which the file is renamed.
        let suffixes = self.stand_in.iter().flat_map(|_| [".cleaned", ".swap"]);
        let mut paths = suffixes.map(|suffix| self.dir.join(format!("{name}{suffix}")));
        paths.find(|path| self.storage.open(path, Open::Read).is_ok()).unwrap_or_else(|| self.dir.join(&name))
    }

    /// Reads the `.log` from another name, which it has during an exchange of segments.
    pub(crate) fn standing_in(mut self, log: Option<PathBuf>) -> Self {
        self.stand_in = log.map(PathBuf::into_boxed_path);
        self
    }

    /// Says that a compaction has written the file with this other length. Only the batches of that file count.
    pub(crate) fn compacted_to(mut self, len: Option<u64>) -> Self {
        self.compacted.len = len.and_then(|len| u32::try_from(len).ok());
        self
    }

    /// In a segment whose offsets may have gaps: returns an offset from which records before the next segment are lost.
    pub(crate) fn lost_from(&self) -> Option<Offset> {
        Some(self.compacted.lost_from.load(Ordering::Acquire)).filter(|from| *from >= 0)
    }

    /// Returns the base for [`Digested::write_without_gaps`] if this segment is in the compacted part of a log: its
    /// own if it has no gaps, or that of a lost segment after it.
    pub(crate) fn base_to_note(&self) -> Option<Offset> {
        if self.is_contiguous() { Some(self.base) } else { self.lost_from().filter(|from| *from > self.base) }
    }

    pub(crate) fn set_lost_from(&self, from: Offset) {
        self.compacted.lost_from.store(from, Ordering::Release);
    }

    /// Returns true if records are missing between `end`, the offset after the last batch, and the next segment.
    pub(crate) fn lacks_end(&self, end: Offset, next_base: Offset) -> bool {
        end < next_base && (self.is_contiguous() || self.lost_from().is_some())
    }

    pub(crate) fn is_contiguous(&self) -> bool {
        self.config.origin == Origin::Appends
    }

    /// Returns the number of bytes written to the file.
    pub(crate) fn written(&self) -> u64 {
        self.ends.written.load(Ordering::Acquire)
    }

    /// Returns the number of bytes that readers may see.
    pub(crate) fn visible(&self) -> u64 {
        self.ends.visible.load(Ordering::Acquire)
    }

    /// Returns true if nothing was written since the segment was opened.
    pub(crate) fn is_as_found(&self) -> bool {
        self.ends.found.load(Ordering::Acquire) == self.written()
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::Acquire)
    }

    /// Returns true if the file has become longer than this segment knows.
    pub(crate) fn is_outgrown(&self) -> Result<bool> {
        Ok(self.file(Open::Read)?.len()? > self.written())
    }

    pub(crate) fn maps(&self) -> bool {
        self.config.maps
    }

    /// Returns true if written data or the name of the file is not synced yet.
    pub(crate) fn is_dirty(&self) -> bool {
        self.ends.synced.load(Ordering::Acquire) < self.written()
            || !self.entry_synced.load(Ordering::Acquire)
            || self.ahead.has_unsynced_cut()
    }

    /// Returns true if a sync would only have to make new bytes of the `.log` durable.
    pub(crate) fn needs_only_data_sync(&self) -> bool {
        self.entry_synced.load(Ordering::Acquire)
            && !self.has_lost_name.load(Ordering::Relaxed)
            && !self.ahead.has_unsynced_cut()
            && !self.aborted.is_due.load(Ordering::Acquire)
    }

    /// Returns the number of bytes that are synced in the file or in the journal.
    pub(crate) fn durable(&self) -> u64 {
        self.ends.synced.load(Ordering::Acquire).max(self.ends.journaled.load(Ordering::Acquire))
    }

    pub(crate) fn set_journaled(&self, end: u64) {
        self.ends.journaled.fetch_max(end, Ordering::AcqRel);
    }

    /// Sets the length that recovery has found. All of it counts as synced.
    pub(crate) fn set_end(&self, end: u64) {
        self.ends.found.store(end, Ordering::Release);
        self.ends.written.store(end, Ordering::Release);
        self.ends.synced.store(end, Ordering::Release);
        self.show(end);
    }

    pub(crate) fn ends_before(&self, next_offset: Offset) {
        self.ends.next_offset.store(next_offset, Ordering::Release);
    }

    /// Lets readers see the bytes below `end`.
    pub(crate) fn show(&self, end: u64) {
        self.ends.visible.fetch_max(end, Ordering::AcqRel);
    }

    /// Returns the `.log`, which is opened on first use.
    pub(crate) fn file(&self, how: Open) -> Result<&Arc<dyn File>> {
        if let Some(file) = self.log.get() {
            return Ok(file);
        }
        let file = match self.storage.open(&self.path(), how) {
            Ok(file) => file,
            // A deletion opens the file before it removes the name.
            Err(error) => return self.log.get().ok_or(error),
        };
        if self.config.followed && self.is_sealed() && file.len()? != self.written() {
            let why = "it was replaced by another file".to_owned();
            return Err(ErrorKind::BadFile { file: self.path(), why }.into());
        }
        Ok(self.log.get_or_init(|| file))
    }

    /// Opens the `.log`, and loads the indexes and the digest. A thread that holds this segment can then read
    /// it even after its files were removed or replaced. The disk space is freed when the last one drops it.
    pub(crate) fn hold_files(&self) -> Result<()> {
        self.file(Open::Read)?;
        self.digest()?;
        self.hold_aborted()?;
        match self.with_index(|_, _| ()) {
            Err(Fault::Disk(error)) => Err(error),
            Ok(()) | Err(Fault::Bytes { .. }) => Ok(()),
        }
    }

    /// Returns the largest timestamp of the first batch, or `None` if there is no batch.
    pub(crate) fn first_timestamp(&self) -> Result<Option<i64>, Fault> {
        let visible = self.visible();
        if visible == 0 {
            Ok(None)
        } else {
            let map = self.map(visible)?;
            self.header_at(map.as_ref(), 0, visible).map(|first| Some(first.max_timestamp))
        }
    }

    /// Returns when the first batch was written, if this is known.
    pub(crate) fn began_ms(&self) -> Option<i64> {
        Some(self.age.began_ms.load(Ordering::Relaxed)).filter(|ms| *ms != NOT_ASKED)
    }

    pub(crate) fn set_began(&self, ms: i64) {
        self.age.began_ms.store(ms, Ordering::Relaxed);
    }

    /// Counts written batches: adds them to the indexes, then raises the written length. Returns how full the
    /// indexes are.
    pub(crate) fn publish<'h>(
        &self,
        position: u64,
        headers: impl IntoIterator<Item = &'h BatchHeader>,
    ) -> Fill {
        let mut at = position;
        let mut index = self.index.entries.write();
        if let Index::Growing(growing) = &mut *index {
            for header in headers {
                growing.note(at, header);
                at += header.size() as u64;
                self.ends_before(header.next_offset());
            }
        }
        self.ends.written.store(at, Ordering::Release);
        index.fill()
    }

    /// Makes the name of the file durable.
    pub(crate) fn sync_name(&self) -> Result<()> {
        if !self.entry_synced.load(Ordering::Acquire) {
            self.storage.sync_dir(&self.dir)?;
            self.entry_synced.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Returns an error if another program has deleted the `.log` while it was in use.
    pub(crate) fn check_name(&self) -> Result<()> {
        let checked = match self.log.get() {
            Some(file) => file.check_name(),
            None => Ok(()),
        };
        self.has_lost_name.store(checked.is_err(), Ordering::Relaxed);
        checked
    }

    pub(crate) fn modified_ms(&self) -> Result<i64> {
        self.file(Open::Read)?.modified_ms()
    }

    /// Cuts off bytes that are no records. The time of the file stays, because it stands for that of the last record.
    pub(crate) fn cut_keeping_time(&self, cut: impl FnOnce(&dyn File) -> Result<()>) -> Result<()> {
        let modified_ms = self.file(Open::Write)?.modified_ms()?;
        cut(self.file(Open::Write)?.as_ref())?;
        // On Windows, writes through a handle no longer change the time once it was set through that handle. If this
        // fails, records are only kept longer.
        let _ =
            self.storage.open(&self.path(), Open::Write).and_then(|file| file.set_modified_ms(modified_ms));
        Ok(())
    }

    /// Makes everything durable that was written before the call: first the name, then the content.
    pub(crate) fn sync(&self) -> Result<()> {
        self.sync_to(self.written())
    }

    /// Like [`Segment::sync`], but later bytes do not count as synced, because they may still change.
    pub(crate) fn sync_to(&self, written: u64) -> Result<()> {
        self.sync_name()?;
        match self.flush_aborted(true) {
            // Commits and deletions go on, also on a full disk. The next sync tries again.
            Err(error) if error.is_transient() && !self.is_sealed() => {}
            flushed => flushed?,
        }
        let unsynced = written.saturating_sub(self.ends.synced.load(Ordering::Acquire));
        let cuts = self.ahead.cuts();
        if unsynced > 0 || self.ahead.has_unsynced_cut() {
            self.file(Open::Write)?.sync_data()?;
            self.ends.synced.fetch_max(written, Ordering::AcqRel);
            self.ahead.record_sync(unsynced, cuts);
        }
        Ok(())
    }

    /// Closes the segment for writing.
    pub(crate) fn seal(&self) {
        self.end_index();
        self.sealed.store(true, Ordering::Release);
    }

    /// Returns the first batch that ends at or after `offset`, or `None` if no visible one does.
    pub(crate) fn find(&self, offset: Offset) -> Result<Option<FoundBatch>, Fault> {
        let visible = self.visible();
        let map = self.map(visible)?;
        let map = map.as_ref();
        let hint = match self.near_last_found(map, offset, visible) {
            Some(hint) => hint,
            None => match self.indexed(map, offset, visible)? {
                Some(landing) => return Ok(Some(landing)),
                None => match self.hint(map, offset, visible)? {
                    Hint::Wrong if self.is_sealed() => {
                        self.rebuild_index()?;
                        self.hint(map, offset, visible)?
                    }
                    hint => hint,
                },
            },
        };
        let (mut position, mut expected_base) = match hint {
            // The header of a wrapper (old message formats) does not contain its first offset.
            Hint::Batch { position, header } if header.is_legacy() => (position, None),
            Hint::Batch { position, header } => (position, Some(header.base_offset)),
            Hint::Nothing | Hint::Wrong => (0, Some(self.base)),
        };
        while position < visible {
            let header = self.header_at(map, position, visible)?;
            if header.last_offset() >= offset {
                if expected_base == Some(header.base_offset) && !self.is_sealed() {
                    let relative = header.base_offset.abs_diff(self.base);
                    self.index.last_found.store(relative << 32 | position, Ordering::Relaxed);
                }
                return Ok(Some(FoundBatch { position, header, expected_base }));
            }
            expected_base = Some(header.next_offset());
            position += header.size() as u64;
        }
        Ok(None)
    }

    /// Returns the position of the first batch that ends at or after `offset`, or the end of the segment. Unlike
    /// [`Segment::find`], this includes the batches that are not committed yet.
    pub(crate) fn written_position(&self, offset: Offset) -> Result<u64, Fault> {
        let visible = self.visible();
        if let Some(found) = self.find(offset)? {
            return Ok(found.position);
        }
        let written = self.written();
        if visible >= written {
            return Ok(written);
        }
        let mut position = match self.hint(None, offset, written)? {
            Hint::Batch { position, .. } => position.max(visible),
            Hint::Nothing | Hint::Wrong => visible,
        };
        while position < written {
            let header = self.header_at(None, position, written)?;
            if header.last_offset() >= offset {
                break;
            }
            position += header.size() as u64;
        }
        Ok(position)
    }

    /// Returns the batch of the last search if `offset` is in it or shortly after it, and if the log confirms it. So a
    /// reader at the end of a log does not pass all batches since the last entry of the index again and again.
    fn near_last_found(&self, map: Option<&Arc<Map>>, offset: Offset, visible: u64) -> Option<Hint> {
        let found = self.index.last_found.load(Ordering::Relaxed);
        let first = self.base.checked_add_unsigned(found >> 32)?;
        let position = found & u64::from(u32::MAX);
        let is_near =
            (1..visible).contains(&position) && (0..NEAR_OFFSETS).contains(&offset.checked_sub(first)?);
        if !is_near {
            return None;
        }
        let header = self.header_at(map, position, visible).ok()?;
        if header.base_offset == first { Some(Hint::Batch { position, header }) } else { None }
    }

    /// Returns the batch that contains `offset` if it has an index entry, which is the case for large batches.
    fn indexed(
        &self,
        map: Option<&Arc<Map>>,
        offset: Offset,
        visible: u64,
    ) -> Result<Option<FoundBatch>, Fault> {
        let entry = self.with_index(|offsets, _| offset_index::lookup_end(offsets, self.base, offset))?;
        let Some(entry) = entry.filter(|entry| u64::from(entry.position) < visible) else { return Ok(None) };
        let position = u64::from(entry.position);
        match self.header_at(map, position, visible) {
            Ok(header)
                if header.last_offset() == entry.offset
                    && header.base_offset <= offset
                    && !header.is_legacy() =>
            {
                Ok(Some(FoundBatch { position, header, expected_base: Some(header.base_offset) }))
            }
            Ok(_) | Err(Fault::Bytes { .. }) => Ok(None),
            Err(fault) => Err(fault),
        }
    }

    /// Returns the batch at `position`, where a previous read ended, if it starts with `offset`.
    pub(crate) fn find_at(&self, position: u64, offset: Offset) -> Result<Option<FoundBatch>> {
        Ok(self.batch_at(position)?.filter(|landing| landing.header.base_offset == offset))
    }

    /// Returns the batch at `position`, where a batch must begin. Returns `None` if its header is damaged, or if it
    /// has an old format.
    pub(crate) fn batch_at(&self, position: u64) -> Result<Option<FoundBatch>> {
        let visible = self.visible();
        if position >= visible {
            return Ok(None);
        }
        let map = self.map(visible)?;
        match self.header_at(map.as_ref(), position, visible) {
            Ok(header) if !header.is_legacy() => {
                Ok(Some(FoundBatch { position, header, expected_base: Some(header.base_offset) }))
            }
            Ok(_) | Err(Fault::Bytes { .. }) => Ok(None),
            Err(Fault::Disk(error)) => Err(error),
        }
    }

    /// Like [`Segment::find`], but verifies checksums and the order of offsets, and skips damage.
    /// `expected_base` is set only if there is no damage between the batch and the previous one.
    pub(crate) fn find_behind_damage(&self, offset: Offset) -> Result<Option<FoundBatch>, Fault> {
        let visible = self.visible();
        let map = self.map(visible)?;
        let (start, base, follows) = match self.hint(map.as_ref(), offset, visible)? {
            Hint::Batch { position, header } => (position, header.base_offset, !header.is_legacy()),
            Hint::Nothing | Hint::Wrong => (0, self.base, true),
        };
        let file = self.file(Open::Read)?;
        let mut batches = self.batches(file.as_ref(), start..visible, base, follows)?;
        loop {
            let expected_base = batches.expected();
            match batches.next()? {
                Found::Batch { position, header } if header.last_offset() >= offset => {
                    let header = self.with_base(position, header)?;
                    return Ok(Some(FoundBatch { position, header, expected_base }));
                }
                Found::Batch { .. } | Found::Damage { .. } => {}
                Found::End => return Ok(None),
            }
        }
    }

    /// Looks the offset up in the index, and compares the entry with the log.
    fn hint(&self, map: Option<&Arc<Map>>, offset: Offset, visible: u64) -> Result<Hint, Fault> {
        let Some(entry) = self.with_index(|offsets, _| offset_index::lookup(offsets, self.base, offset))?
        else {
            return Ok(Hint::Nothing);
        };
        let position = u64::from(entry.position);
        if position >= visible {
            return Ok(Hint::Wrong);
        }
        Ok(match self.header_at(map, position, visible) {
            Ok(header) if header.last_offset() == entry.offset => Hint::Batch { position, header },
            Err(Fault::Disk(error)) => return Err(error.into()),
            Ok(_) | Err(Fault::Bytes { .. }) => Hint::Wrong,
        })
    }

    /// Returns the header at `position`, which is below `end`, from the map if there is one.
    fn header_at(&self, map: Option<&Arc<Map>>, position: u64, end: u64) -> Result<BatchHeader, Fault> {
        let have = end - position;
        let fault = |why| Fault::Bytes { position, why };
        let header_bytes = have.min(BATCH_HEADER_BYTES as u64);
        let header = match map.and_then(|map| map.slice(position..position + header_bytes)) {
            Some(bytes) => BatchHeader::parse(bytes).map_err(fault)?,
            None => {
                let mut bytes = [0; BATCH_HEADER_BYTES];
                let bytes = bytes.get_mut(..usize::try_from(header_bytes).unwrap_or(0)).unwrap_or_default();
                let read = self.file(Open::Read)?.read_at(bytes, position)?;
                BatchHeader::parse(bytes.get(..read).unwrap_or_default()).map_err(fault)?
            }
        };
        if header.size() as u64 > have {
            let have = usize::try_from(have).unwrap_or(usize::MAX);
            return Err(fault(Invalid::Short { have, need: header.size() }));
        }
        if header.is_legacy() {
            self.check_legacy(position, &header)?;
        }
        self.check_header(position, &header)?;
        Ok(header)
    }

    /// Checks a message of an old format. This crate never writes them, so they are invalid in its own logs.
    /// In other logs the checksum must match, because the header has few fields that can be checked.
    #[cold]
    fn check_legacy(&self, position: u64, header: &BatchHeader) -> Result<(), Fault> {
        let checked = match self.config.origin {
            Origin::Appends | Origin::Compaction => Err(Invalid::Magic(header.magic)),
            Origin::Broker => verify_crc(self.read(position, header.size() as u64)?.bytes(), header),
        };
        checked.map_err(|why| Fault::Bytes { position, why })
    }

    /// Returns the header with its base offset, which the header of a wrapper (old message formats) does not
    /// contain. If the batch cannot be unpacked, the header is returned as it is, and reading the batch will
    /// report the reason.
    fn with_base(&self, position: u64, header: BatchHeader) -> Result<BatchHeader> {
        if !header.is_legacy() {
            return Ok(header);
        }
        let batch = self.read(position, header.size() as u64)?;
        Ok(unpack(&header, batch.bytes()).map_or(header, |(header, _)| header))
    }

    /// Scans the batches of `file`, the `.log`, that are whole and in their place. `next_offset` is the
    /// offset of the first one; if `follows` is false, it is only a lower bound.
    pub(crate) fn batches<'s>(
        &'s self,
        file: &'s dyn File,
        bytes: std::ops::Range<u64>,
        next_offset: Offset,
        follows: bool,
    ) -> Result<Batches<'s>> {
        let end = Some(self.ends.next_offset.load(Ordering::Acquire)).filter(|end| *end >= 0);
        let range = OffsetRange { base: self.base, contiguous: self.is_contiguous(), next_base: None, end };
        let digest = self.digest()?;
        let knows = digest
            .map(|digest| -> BatchCheck<'s> { Box::new(|position, batch| digest.knows(position, batch)) });
        let scan = self.scan(file, bytes.start, bytes.end);
        Ok(Batches::new(scan, range, knows, next_offset, follows))
    }

    /// Scans the batches of `file`, the `.log`, without comparing their offsets.
    pub(crate) fn scan<'f>(&self, file: &'f dyn File, position: u64, end: u64) -> Scan<'f> {
        let scan = Scan::new(file, position, end);
        if self.config.origin == Origin::Broker { scan.of_broker(self.base) } else { scan }
    }

    /// Returns the position and the first offset of the next batch after the damaged bytes at `position`.
    pub(crate) fn resync(&self, position: u64) -> Result<Option<(u64, Offset)>> {
        let file = self.file(Open::Read)?;
        let mut batches = self.batches(file.as_ref(), position..self.visible(), self.base, false)?;
        loop {
            match batches.next()? {
                // This batch is whole, but the caller has found it to be damaged.
                Found::Batch { position: at, .. } if at == position => {}
                Found::Batch { position, header } => {
                    return Ok(Some((position, self.with_base(position, header)?.base_offset)));
                }
                Found::Damage { .. } => {}
                Found::End => return Ok(None),
            }
        }
    }
}

/// A failed write. `cut_back` is true if the file has its old length again.
#[derive(Debug)]
pub(crate) struct WriteFailed {
    pub(crate) error: Error,
    pub(crate) cut_back: bool,
}
