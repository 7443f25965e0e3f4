//! The indexes of a segment. They are built in memory while it grows, then written to files, and rebuilt from
//! the log if the files do not match it.
//!
//! Invariants:
//! - Time entries are synced before the offset entries that belong to them are written. So after a crash the
//!   offset index never covers more than the time index.
//! - When a segment is opened for writing, index entries that the log does not confirm are removed from the
//!   files.
//! - A file that has not changed since it was synced, in this run or before a clean stop, is not synced again.
//! - An index that was built from a damaged log is marked as incomplete.

use super::batches::Found;
use super::offset_index::{self, OffsetIndex};
use super::scan::Step;
use super::time_index::{self, TimeIndex};
use super::{Fault, NOT_ASKED, Segment, SegmentConfig, name};
use crate::error::Result;
use crate::record::BatchHeader;
use crate::storage::{self, File, Open, Region};
use crate::sync::{Arc, Ordering};
use crate::types::Offset;

/// Writing the index takes a sync. So a bulk load, which syncs much at once, writes it only once in this many syncs.
const SYNCS_PER_INDEX_WRITE: u64 = 3;

/// However large its syncs are, a bulk load writes the index after this many bytes of records.
const UNINDEXED_BYTES_MAX: u64 = 20 << 20;

/// The indexes of a segment, depending on its state.
#[derive(Debug)]
pub(super) enum Index {
    Growing(GrowingIndex),
    Sealed { offsets: Region, times: Region },
    NotLoaded,
}

/// The indexes of a segment that is being written, and what decides when the next entry is added.
#[derive(Debug)]
pub(super) struct GrowingIndex {
    pub(super) offsets: OffsetIndex,
    pub(super) times: TimeIndex,
    interval_bytes: u64,
    pub(super) bytes_since_entry: u64,
    pub(super) max_timestamp: i64,
    pub(super) max_timestamp_offset: Offset,
    pub(super) first_timestamp: Option<i64>,
    /// The number of bytes of each index that are already in the files.
    pub(super) flushed: PerFile<usize>,
    /// The same when each file was last synced.
    synced: PerFile<Option<usize>>,
    /// The only time entry of a small segment, which a clean stop has written. It stays until the index is written.
    closing_entry: Option<[u8; time_index::ENTRY_BYTES]>,
}

/// A value for each of the two index files.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PerFile<T> {
    offsets: T,
    times: T,
}

impl GrowingIndex {
    pub(super) fn new(base: Offset, config: &SegmentConfig) -> Self {
        GrowingIndex {
            offsets: OffsetIndex::new(base, config.segment_index_bytes),
            times: TimeIndex::new(base, config.segment_index_bytes),
            interval_bytes: config.index_interval_bytes,
            bytes_since_entry: 0,
            max_timestamp: -1,
            max_timestamp_offset: base,
            first_timestamp: None,
            flushed: PerFile::default(),
            synced: PerFile::default(),
            closing_entry: None,
        }
    }

    /// Counts a batch and, after enough bytes, adds index entries, like Kafka's `LogSegment.append`.
    pub(super) fn note(&mut self, position: u64, header: &BatchHeader) {
        self.first_timestamp.get_or_insert(header.max_timestamp);
        if header.max_timestamp > self.max_timestamp {
            self.max_timestamp = header.max_timestamp;
            self.max_timestamp_offset = header.last_offset();
        }
        if self.bytes_since_entry > self.interval_bytes {
            // The log starts a new segment before positions exceed 31 bits.
            self.offsets.append(header.last_offset(), u32::try_from(position).unwrap_or(u32::MAX));
            self.times.append(self.max_timestamp, self.max_timestamp_offset);
            self.bytes_since_entry = 0;
        }
        self.bytes_since_entry += header.size() as u64;
    }

    /// Returns for each file whether it has all entries durably.
    fn is_synced(&self) -> PerFile<bool> {
        let offsets = self.offsets.bytes();
        let times = self.times.bytes();
        let is_closing_entry = self.closing_entry.is_some_and(|entry| entry == times);
        PerFile {
            offsets: self.synced.offsets == Some(offsets.len()),
            times: self.synced.times == Some(times.len()) || is_closing_entry,
        }
    }
}

/// The indexes of a segment that is written without a [`Segment`], for example by a compaction.
#[derive(Debug)]
pub(crate) struct IndexDraft(GrowingIndex);

impl IndexDraft {
    pub(crate) fn new(base: Offset, config: SegmentConfig) -> Self {
        IndexDraft(GrowingIndex::new(base, &config))
    }

    pub(crate) fn note(&mut self, position: u64, header: &BatchHeader) {
        self.0.note(position, header);
    }

    /// Returns the content of the index files for the closed segment.
    pub(crate) fn end(mut self) -> IndexBytes {
        let growing = &mut self.0;
        growing.times.append_last(growing.max_timestamp, growing.max_timestamp_offset);
        IndexBytes { offsets: growing.offsets.bytes().to_vec(), times: growing.times.bytes().to_vec() }
    }
}

/// The encoded entries of a segment's two indexes.
#[derive(Debug, Default)]
pub(crate) struct IndexBytes {
    pub(crate) offsets: Vec<u8>,
    pub(crate) times: Vec<u8>,
}

/// How full the active segment's indexes are, which helps to decide when to start a new segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fill {
    pub(crate) first_timestamp: Option<i64>,
    /// The largest timestamp, or -1 if no record has one.
    pub(crate) max_timestamp: i64,
    offset_slots: usize,
    time_slots: usize,
}

impl Fill {
    /// Returns true if an index may be full after `pending` more batches.
    pub(crate) fn is_full_with(&self, pending: usize) -> bool {
        self.offset_slots.min(self.time_slots) <= pending
    }
}

impl Index {
    pub(super) fn fill(&self) -> Fill {
        match self {
            Index::Growing(growing) => Fill {
                first_timestamp: growing.first_timestamp,
                max_timestamp: growing.max_timestamp,
                offset_slots: growing.offsets.slots_free(),
                time_slots: growing.times.slots_free(),
            },
            _ => Fill {
                first_timestamp: None,
                max_timestamp: -1,
                offset_slots: usize::MAX,
                time_slots: usize::MAX,
            },
        }
    }
}

impl Segment {
    pub(crate) fn fill(&self) -> Fill {
        self.index.entries.read().fill()
    }

    /// Changes the index settings of an active segment. With the old ones, its index files could become
    /// larger than a broker with the new settings accepts.
    pub(crate) fn set_index_settings(&self, interval_bytes: u64, index_bytes_max: u64) {
        if let Index::Growing(growing) = &mut *self.index.entries.write() {
            growing.interval_bytes = interval_bytes;
            growing.offsets.set_limit(index_bytes_max);
            growing.times.set_limit(index_bytes_max);
        }
    }

    /// Starts empty indexes for a segment without files, which a read-only log may have.
    pub(crate) fn begin_index(&self) {
        *self.index.entries.write() = Index::Growing(GrowingIndex::new(self.base, &self.config));
    }

    /// Adds the last time entry: the record with the largest timestamp.
    pub(crate) fn end_index(&self) {
        if let Index::Growing(growing) = &mut *self.index.entries.write() {
            growing.times.append_last(growing.max_timestamp, growing.max_timestamp_offset);
        }
    }

    /// Removes the index of a sealed segment from memory. It is loaded again when it is needed.
    pub(crate) fn forget_index(&self) {
        if self.is_sealed() {
            *self.index.entries.write() = Index::NotLoaded;
            self.forget_aborted();
        }
    }

    /// Writes the index of a sealed segment to its files and removes it from memory.
    pub(crate) fn close_index(&self) {
        if self.settle_index() {
            *self.index.entries.write() = Index::NotLoaded;
        }
    }

    /// Like [`Segment::close_index`], after recovery has rebuilt the index. Files that already have the same
    /// content are only synced.
    pub(crate) fn close_recovered_index(&self) {
        self.end_index();
        if self.sync_equal_index().unwrap_or(false) {
            *self.index.entries.write() = Index::NotLoaded;
        } else {
            self.close_index();
        }
    }

    /// Syncs the index files if they have the same content as the index in memory. Returns `false` if they
    /// must be written.
    fn sync_equal_index(&self) -> Result<bool> {
        let index = self.index.entries.read();
        let Index::Growing(growing) = &*index else { return Ok(false) };
        let files = [
            (name::time_index(self.base), growing.times.bytes()),
            (name::offset_index(self.base), growing.offsets.bytes()),
        ];
        for (name, bytes) in files {
            let path = self.dir.join(name);
            if storage::read_small(self.storage.as_ref(), &path)?.as_deref() != Some(bytes) {
                return Ok(false);
            }
            self.storage.open(&path, Open::Read)?.sync_data()?;
        }
        Ok(true)
    }

    /// Makes the index files complete and durable, including the last time entry. If that fails, they are
    /// removed: a missing index is rebuilt, but an incomplete one would be trusted.
    pub(crate) fn settle_index(&self) -> bool {
        self.end_index();
        let is_written = self.sync_index().is_ok();
        if !is_written {
            self.remove_index_files();
        }
        is_written
    }

    /// Removes the index files. [`Segment::complete_index`] and [`Segment::sync_index`] write them again.
    pub(crate) fn remove_index_files(&self) {
        self.index.lacks_files.store(true, Ordering::Release);
        match &mut *self.index.entries.write() {
            Index::Growing(growing) => {
                growing.flushed = PerFile::default();
                growing.synced = PerFile::default();
                growing.closing_entry = None;
            }
            // A map would keep the space of its file.
            other => *other = Index::NotLoaded,
        }
        for name in [name::offset_index(self.base), name::time_index(self.base)] {
            let _ = self.storage.remove_file(&self.dir.join(name));
        }
        let _ = self.storage.sync_dir(&self.dir);
    }

    /// Writes the index files of a sealed segment if an earlier attempt has failed. Returns false if they are still
    /// missing.
    pub(crate) fn complete_index(&self) -> bool {
        let is_missing = || self.is_sealed() && self.index.lacks_files.load(Ordering::Acquire);
        !is_missing() || self.repair_index().is_ok() && !is_missing()
    }

    /// Returns true if the index files of the active segment should be written, after a sync of `synced_bytes`. A
    /// recovery reads the records that these files lack, and `interval_bytes` of them are tolerated.
    pub(crate) fn is_index_due(&self, interval_bytes: u64, synced_bytes: u64) -> bool {
        let bulk_bytes = synced_bytes.saturating_mul(SYNCS_PER_INDEX_WRITE).min(UNINDEXED_BYTES_MAX);
        let tolerated_bytes = interval_bytes.max(bulk_bytes);
        let written = self.written();
        let is_too_far = |position: u64| written.saturating_sub(position) >= tolerated_bytes;
        if self.is_sealed() || !is_too_far(self.index.flushed_to.load(Ordering::Relaxed)) {
            return false;
        }
        let flushed_to = self.first_unflushed_position().unwrap_or(written);
        self.index.flushed_to.store(flushed_to, Ordering::Relaxed);
        is_too_far(flushed_to)
    }

    /// Returns the position in the first entry of the offset index that is only in memory.
    fn first_unflushed_position(&self) -> Option<u64> {
        let Index::Growing(growing) = &*self.index.entries.read() else { return None };
        let flushed_entries = growing.flushed.offsets / offset_index::ENTRY_BYTES;
        let entry = offset_index::entry(growing.offsets.bytes(), self.base, flushed_entries)?;
        Some(u64::from(entry.position))
    }

    /// Writes the index entries that are only in memory to the files.
    pub(crate) fn flush_index(&self) -> Result<()> {
        let (offsets, times, flushed, is_synced) = match &*self.index.entries.read() {
            Index::Growing(growing) => (
                growing.offsets.bytes().get(growing.flushed.offsets..).unwrap_or_default().to_vec(),
                growing.times.bytes().get(growing.flushed.times..).unwrap_or_default().to_vec(),
                growing.flushed,
                growing.is_synced(),
            ),
            _ => return Ok(()),
        };
        if !is_synced.times {
            let file = self.write_index(&name::time_index(self.base), &times, flushed.times)?;
            storage::sync_or_forget(file.as_ref())?;
        }
        if !is_synced.offsets {
            self.write_index(&name::offset_index(self.base), &offsets, flushed.offsets)?;
        }
        if let Index::Growing(growing) = &mut *self.index.entries.write() {
            growing.flushed.offsets = flushed.offsets + offsets.len();
            growing.flushed.times = flushed.times + times.len();
            growing.synced.times = Some(growing.flushed.times);
            growing.closing_entry = None;
        }
        Ok(())
    }

    /// Completes the time index of a sealed segment in its file, without a sync.
    pub(crate) fn write_time_index(&self) -> Result<()> {
        let (times, at) = match &*self.index.entries.read() {
            Index::Growing(growing) if !growing.is_synced().times => (
                growing.times.bytes().get(growing.flushed.times..).unwrap_or_default().to_vec(),
                growing.flushed.times,
            ),
            _ => return Ok(()),
        };
        self.write_index(&name::time_index(self.base), &times, at)?;
        if let Index::Growing(growing) = &mut *self.index.entries.write() {
            growing.flushed.times = at + times.len();
            growing.synced.times = None;
            growing.closing_entry = None;
        }
        Ok(())
    }

    /// Makes the index files complete and durable.
    pub(crate) fn sync_index(&self) -> Result<()> {
        self.flush_index()?;
        self.sync_offset_index()?;
        if self.index.lacks_files.load(Ordering::Acquire) {
            // The files were removed and have been created again, so their names are new.
            self.storage.sync_dir(&self.dir)?;
            self.index.lacks_files.store(false, Ordering::Release);
        }
        Ok(())
    }

    fn sync_offset_index(&self) -> Result<()> {
        if matches!(&*self.index.entries.read(), Index::Growing(growing) if growing.is_synced().offsets) {
            return Ok(());
        }
        let file = self.storage.open(&self.dir.join(name::offset_index(self.base)), Open::Write)?;
        storage::sync_or_forget(file.as_ref())?;
        if let Index::Growing(growing) = &mut *self.index.entries.write() {
            growing.synced.offsets = Some(growing.flushed.offsets);
        }
        Ok(())
    }

    pub(super) fn write_index(&self, name: &str, bytes: &[u8], at: usize) -> Result<Arc<dyn File>> {
        let path = self.dir.join(name);
        // If nothing was written yet, the file can only be left over from an earlier segment with this base.
        let file = match at {
            // Each run of a small log replaces its one entry. Emptying the file would free its block each time.
            0 if bytes.len() == time_index::ENTRY_BYTES => match self.storage.open(&path, Open::Write) {
                Ok(file) if file.len()? <= bytes.len() as u64 => file,
                _ => self.storage.open(&path, Open::Truncate)?,
            },
            0 => self.storage.open(&path, Open::Truncate)?,
            _ => self.storage.open(&path, Open::Write)?,
        };
        if !bytes.is_empty() {
            file.write_at(bytes, at as u64)?;
        }
        Ok(file)
    }

    /// Returns the largest timestamp of the segment, or -1 if no record has one. In a damaged segment it is
    /// not known, so the result is `i64::MAX`.
    pub(crate) fn max_timestamp(&self) -> Result<i64, Fault> {
        if self.index.damaged.load(Ordering::Acquire) {
            return Ok(i64::MAX);
        }
        if let Index::Growing(growing) = &*self.index.entries.read() {
            return Ok(growing.max_timestamp);
        }
        let last = self.with_index(|_, times| time_index::last(times, self.base))?;
        match last {
            Some(last) if self.entry_holds(last)? => Ok(last.timestamp),
            None if self.visible() == 0 => Ok(-1),
            _ => {
                self.rebuild_index()?;
                if self.index.damaged.load(Ordering::Acquire) {
                    return Ok(i64::MAX);
                }
                Ok(self
                    .with_index(|_, times| time_index::last(times, self.base))?
                    .map_or(-1, |l| l.timestamp))
            }
        }
    }

    /// Like [`Segment::max_timestamp`], for repeated calls: the result for a closed segment is remembered,
    /// and its index does not stay in memory.
    pub(crate) fn youngest(&self) -> Result<i64, Fault> {
        let known = self.age.youngest.load(Ordering::Relaxed);
        if known != NOT_ASKED {
            return Ok(known);
        }
        let is_loaded = self.has_index_in_memory();
        let youngest = self.max_timestamp()?;
        if self.is_sealed() && !self.index.damaged.load(Ordering::Acquire) {
            self.age.youngest.store(youngest, Ordering::Relaxed);
        }
        if !is_loaded {
            self.forget_index();
        }
        Ok(youngest)
    }

    /// Notes that the last record was found where it should be.
    pub(crate) fn set_complete(&self) {
        self.age.complete.store(true, Ordering::Relaxed);
    }

    /// Returns the largest timestamp if it is known and no records are missing. Never reads from the disk.
    pub(crate) fn known_youngest(&self) -> Option<i64> {
        let youngest = self.age.youngest.load(Ordering::Relaxed);
        if youngest != NOT_ASKED && self.age.complete.load(Ordering::Relaxed) { Some(youngest) } else { None }
    }

    pub(crate) fn has_index_in_memory(&self) -> bool {
        !matches!(&*self.index.entries.read(), Index::NotLoaded)
    }

    /// Returns true if damaged bytes were found, so that not all timestamps are known.
    pub(crate) fn is_damaged(&self) -> bool {
        self.index.damaged.load(Ordering::Acquire)
    }

    /// Returns where a search for `timestamp` can start: earlier batches have smaller timestamps.
    pub(crate) fn offset_before(&self, timestamp: i64) -> Result<Offset, Fault> {
        if self.index.damaged.load(Ordering::Acquire) {
            return Ok(self.base);
        }
        let hint = self.with_index(|_, times| time_index::lookup(times, self.base, timestamp))?;
        match hint {
            None => Ok(self.base),
            Some(entry) if self.entry_holds(entry)? => Ok(entry.offset),
            // This index is still being written, so it is not rebuilt.
            Some(_) if !self.is_sealed() => Ok(self.base),
            Some(_) => {
                self.rebuild_index()?;
                if self.index.damaged.load(Ordering::Acquire) {
                    return Ok(self.base);
                }
                let again = self.with_index(|_, times| time_index::lookup(times, self.base, timestamp))?;
                Ok(again.map_or(self.base, |entry| entry.offset))
            }
        }
    }

    /// Returns true if a batch ends at the entry's offset and has the entry's timestamp.
    pub(super) fn entry_holds(&self, entry: time_index::TimestampOffset) -> Result<bool, Fault> {
        Ok(self.find(entry.offset)?.is_some_and(|found| {
            found.header.last_offset() == entry.offset && found.header.max_timestamp == entry.timestamp
        }))
    }

    pub(super) fn with_index<T>(&self, ask: impl Fn(&[u8], &[u8]) -> T) -> Result<T, Fault> {
        if let Some(answer) = self.with_loaded_index(&ask) {
            return Ok(answer);
        }
        self.load_index()?;
        Ok(self.with_loaded_index(&ask).unwrap_or_else(|| ask(&[], &[])))
    }

    /// Like [`Segment::with_index`], but returns `None` if the index is not in memory.
    pub(super) fn with_loaded_index<T>(&self, ask: impl Fn(&[u8], &[u8]) -> T) -> Option<T> {
        match &*self.index.entries.read() {
            Index::Growing(growing) => Some(ask(growing.offsets.bytes(), growing.times.bytes())),
            Index::Sealed { offsets, times } => Some(ask(offsets.bytes(), times.bytes())),
            Index::NotLoaded => None,
        }
    }

    /// Loads the index files of a sealed segment. If they cannot be right, the index is rebuilt.
    pub(super) fn load_index(&self) -> Result<(), Fault> {
        let offsets = self.index_region(&name::offset_index(self.base))?;
        let times = self.index_region(&name::time_index(self.base))?;
        match (offsets, times) {
            (Some(offsets), Some(times))
                if offset_index::is_sane(offsets.bytes(), self.visible())
                    && time_index::is_sane(times.bytes(), self.base)
                    && self.times_reach_the_end(offsets.bytes(), times.bytes())? =>
            {
                *self.index.entries.write() = Index::Sealed { offsets, times };
                Ok(())
            }
            _ => self.rebuild_index(),
        }
    }

    pub(super) fn index_region(&self, name: &str) -> Result<Option<Region>> {
        let file = match self.storage.open(&self.dir.join(name), Open::Read) {
            Ok(file) => file,
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => return Err(error),
        };
        let len = file.len()?;
        if len == 0 {
            return Ok(Some(Region::heap(Vec::new())));
        }
        let map = if self.config.maps { file.map(len, len)? } else { None };
        if let Some(map) = map {
            map.publish(len);
            return Ok(Region::map(map, 0..len));
        }
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
        let read = file.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        Ok(Some(Region::heap(bytes)))
    }

    /// Rebuilds the index of a sealed segment in memory from its batches, skipping damage.
    pub(super) fn rebuild_index(&self) -> Result<(), Fault> {
        let growing = self.made_anew()?;
        *self.index.entries.write() = Index::Sealed {
            offsets: Region::heap(growing.offsets.bytes().to_vec()),
            times: Region::heap(growing.times.bytes().to_vec()),
        };
        Ok(())
    }

    /// Rewrites the index files of a closed segment if a crash has damaged them. This crate would notice the
    /// damage when it uses them, but a broker trusts them after a clean stop.
    pub(crate) fn repair_index(&self) -> Result<()> {
        let offsets = self.index_region(&name::offset_index(self.base))?;
        let times = self.index_region(&name::time_index(self.base))?;
        if let (Some(offsets), Some(times)) = (offsets, times)
            && offset_index::is_sane(offsets.bytes(), self.visible())
            && time_index::is_sane(times.bytes(), self.base)
            && self.times_reach_the_end(offsets.bytes(), times.bytes())?
        {
            return Ok(());
        }
        self.renew_index()
    }

    /// Builds the indexes of a closed segment from its batches, and makes their files durable.
    pub(crate) fn renew_index(&self) -> Result<()> {
        let growing = self.made_anew()?;
        // An incomplete index is not written, because the files cannot say that it is incomplete.
        if !self.index.damaged.load(Ordering::Acquire) {
            *self.index.entries.write() = Index::Growing(growing);
            if self.sync_equal_index().unwrap_or(false) {
                self.index.lacks_files.store(false, Ordering::Release);
                self.forget_index();
            } else {
                // A reader in another process may have maps of the old files.
                self.remove_index_files();
                self.close_index();
                self.storage.sync_dir(&self.dir)?;
            }
        }
        Ok(())
    }

    pub(super) fn made_anew(&self) -> Result<GrowingIndex> {
        let file = self.file(Open::Read)?;
        let mut growing = GrowingIndex::new(self.base, &self.config);
        // Checksums are verified, because a wrong length would hide batches from all later searches.
        let mut batches = self.batches(file.as_ref(), 0..self.visible(), self.base, true)?;
        loop {
            match batches.next()? {
                Found::Batch { position, header } => growing.note(position, &header),
                Found::Damage { .. } => self.set_damaged(),
                Found::End => break,
            }
        }
        growing.times.append_last(growing.max_timestamp, growing.max_timestamp_offset);
        Ok(growing)
    }

    /// Returns true if no batch after the last offset entry has a larger timestamp than the last time entry.
    /// Otherwise the time index was cut, and a search would miss these batches.
    pub(super) fn times_reach_the_end(&self, offsets: &[u8], times: &[u8]) -> Result<bool> {
        let youngest = time_index::last(times, self.base).map_or(-1, |last| last.timestamp);
        let from = offset_index::last(offsets, self.base).map_or(0, |last| u64::from(last.position));
        let mut scan = self.scan(self.file(Open::Read)?.as_ref(), from, self.visible());
        loop {
            match scan.next(false)? {
                Step::Batch { header, .. } if header.max_timestamp <= youngest => {}
                Step::End => return Ok(true),
                Step::Batch { .. } | Step::Bad { .. } => return Ok(false),
            }
        }
    }

    /// Loads the index files of a segment that grows again after a restart. Entries below the offset `proven`
    /// are kept if the log confirms the last one of each index; the rest is removed from the files. Returns
    /// the position and the offset from which the caller must add batches with [`Segment::note`].
    pub(crate) fn resume_index(
        &self,
        proven: Offset,
        len: u64,
        clean: bool,
        read_only: bool,
    ) -> Result<(u64, Offset)> {
        let read = |name: String| match storage::read_small(self.storage.as_ref(), &self.dir.join(name)) {
            Err(error) if error.is_unreadable() => Ok(None),
            bytes => bytes,
        };
        let offsets = read(name::offset_index(self.base))?;
        let times = read(name::time_index(self.base))?;
        if !read_only {
            for (name, found) in
                [(name::offset_index(self.base), &offsets), (name::time_index(self.base), &times)]
            {
                if found.is_none() {
                    self.write_index(&name, &[], 0)?;
                }
            }
        }
        let offsets_len = offsets.as_ref().map_or(0, Vec::len);
        let times_len = times.as_ref().map_or(0, Vec::len);
        let is_durable = clean && offsets.is_some() && times.is_some();
        let closing_entry = match times.as_deref() {
            Some(times) if is_durable && offsets_len == 0 => times.try_into().ok(),
            _ => None,
        };
        let resumed = match (offsets, times) {
            (Some(offsets), Some(times)) => self.confirmed(&offsets, &times, proven, len, clean)?,
            // If one file is missing, the other one alone is not enough.
            _ => None,
        };
        let (mut growing, resume) =
            resumed.unwrap_or_else(|| (GrowingIndex::new(self.base, &self.config), (0, self.base)));
        growing.flushed =
            PerFile { offsets: growing.offsets.bytes().len(), times: growing.times.bytes().len() };
        if is_durable {
            growing.synced.offsets = Some(growing.flushed.offsets);
            growing.synced.times = if closing_entry.is_none() { Some(growing.flushed.times) } else { None };
            growing.closing_entry = closing_entry;
        }
        // Without offset entries, no recovery uses the time index.
        let has_only_one_time = offsets_len == 0 && times_len == time_index::ENTRY_BYTES;
        if !read_only && !has_only_one_time {
            // This order preserves the first invariant of this module.
            self.cut_index(&name::offset_index(self.base), offsets_len, growing.flushed.offsets)?;
            self.cut_index(&name::time_index(self.base), times_len, growing.flushed.times)?;
        }
        *self.index.entries.write() = Index::Growing(growing);
        Ok(resume)
    }

    pub(super) fn cut_index(&self, name: &str, len: usize, to: usize) -> Result<()> {
        if len <= to {
            return Ok(());
        }
        storage::cut(self.storage.as_ref(), &self.dir.join(name), to as u64)
    }

    /// Returns the part of the indexes that the log confirms, and the position and offset where it ends.
    /// Returns `None` if it confirms nothing.
    pub(super) fn confirmed(
        &self,
        offsets: &[u8],
        times: &[u8],
        proven: Offset,
        len: u64,
        clean: bool,
    ) -> Result<Option<(GrowingIndex, (u64, Offset))>> {
        let index_bytes_max = self.config.segment_index_bytes;
        // An index that a broker has preallocated ends in zeros after a crash, so the entries end where they
        // stop increasing.
        let offsets = offset_index::sane_prefix(offsets, len).to_vec();
        let mut offsets = OffsetIndex::from_bytes(self.base, offsets, index_bytes_max);
        let times = time_index::sane_prefix(times, self.base).to_vec();
        let mut times = TimeIndex::from_bytes(self.base, times, index_bytes_max);
        offsets.truncate_to(proven);
        let Some(last) = offsets.last() else { return Ok(None) };
        // Verify the checksum, because the caller's scan starts at the end of this batch and its length may be damaged.
        let header =
            match self.scan(self.file(Open::Read)?.as_ref(), u64::from(last.position), len).next(true)? {
                Step::Batch { header, .. } if header.last_offset() == last.offset => header,
                Step::Batch { .. } | Step::Bad { .. } | Step::End => return Ok(None),
            };
        // The last time entry of a closed log may come after the last offset entry.
        times.truncate_to(if clean { proven } else { last.offset + 1 });
        let mut growing = GrowingIndex::new(self.base, &self.config);
        growing.first_timestamp = self.header_if(0, len)?.map(|first| first.max_timestamp);
        if let Some(youngest) = times.last() {
            growing.max_timestamp = youngest.timestamp;
            growing.max_timestamp_offset = youngest.offset;
            let from = offset_index::lookup(offsets.bytes(), self.base, youngest.offset);
            let mut position = from.map_or(0, |entry| u64::from(entry.position));
            let mut at = self.header_if(position, len)?;
            while let Some(header) = at.filter(|header| header.last_offset() < youngest.offset) {
                position += header.size() as u64;
                at = self.header_if(position, len)?;
            }
            if at.is_none_or(|h| (h.last_offset(), h.max_timestamp) != (youngest.offset, youngest.timestamp))
            {
                return Ok(None);
            }
        }
        if header.max_timestamp > growing.max_timestamp {
            return Ok(None);
        }
        growing.offsets = offsets;
        growing.times = times;
        growing.bytes_since_entry = header.size() as u64;
        Ok(Some((growing, (u64::from(last.position) + header.size() as u64, header.next_offset()))))
    }

    /// Returns the header at `position`, or `None` if there is no valid one.
    pub(super) fn header_if(&self, position: u64, len: u64) -> Result<Option<BatchHeader>> {
        if position >= len {
            return Ok(None);
        }
        match self.header_at(None, position, len) {
            Ok(header) => Ok(Some(header)),
            Err(Fault::Bytes { .. }) => Ok(None),
            Err(Fault::Disk(error)) => Err(error),
        }
    }

    /// Notes that the index was built without some of the batches.
    pub(crate) fn set_damaged(&self) {
        self.index.damaged.store(true, Ordering::Release);
    }

    /// Counts a batch that recovery has found.
    pub(crate) fn note(&self, position: u64, header: &BatchHeader) {
        self.ends_before(header.next_offset());
        if let Index::Growing(growing) = &mut *self.index.entries.write() {
            growing.note(position, header);
        }
    }
}
