//! The index of a log, by which records are found by their keys and by chosen headers.
//!
//! It follows the log as a reader does, so appends do nothing for it. Each search first indexes what was
//! committed since the last one. The entries are in files ([`Run`]) and, for the latest records, in memory.
//!
//! Invariants:
//! - The runs and the recent entries cover all offsets from the log's start to `recent.to()`, without a gap.
//!   After a run was lost or found damaged, its range is indexed again before the next search.
//! - Only committed records are indexed, in order, by one thread at a time: the one that has locked `work`.
//!   Other threads can search in the meantime.
//! - A file is used only if the log still has the batch that its header names, and if a crash cannot have replaced the
//!   records before that batch.
//! - Files are written and removed only with `work` or `merging` locked and the log in use, so they never belong
//!   to the next log of this directory.
//! - Records that could not be read are not taken for absent: each search reads their offsets itself ([`unread`]).
//! - An index that cannot be read or written is never a reason to refuse a search or an append.

mod build;
mod erasure;
mod files;
mod find;
mod maintenance;
mod memory;
mod recent_matches;
mod secret;
mod tail;
mod unread;

use std::ops::{Deref, Range};

use super::{Log, ReadCursor, RecordRef};
use crate::base::config::IndexedBy;
use crate::base::error::{ErrorKind, Result, as_hint, unless_lost};
use crate::base::sync::{
    Arc, AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Mutex, OnceLock, Ordering, Rank, RwLock, in_parallel,
};
use crate::base::sys::MappedVec;
use crate::base::types::Offset;
use crate::format::key_runs::{Hasher, Run, range_of};
use crate::log::retry::retried;
use build::index_records;
use files::{
    ERASURE_MARK, may_write_index, merge_runs, remove_runs, remove_unused, trusted_part, write_entries,
    write_run,
};
use memory::BUILDERS;
use secret::{new_hasher, settings_checksum, stored_hasher};
use tail::RecentEntries;
use unread::UnreadRanges;

pub use find::KeyRecords;
pub(crate) use memory::IndexMemory;

/// How many entries a new file has. Smaller ones are replaced when more entries follow.
pub(crate) const RUN_ENTRIES: usize = 1 << 16;

/// A close indexes at most this many outstanding records. More would take long, and are left to the next run.
const BEHIND_MAX: Offset = 1 << 18;

/// A close does not save the index if at most this many bytes of records are unsaved. Reading them again is quicker
/// than replacing a file of the index.
const UNSAVED_BYTES_MAX: u64 = 16 << 10;

/// A record has at least this size, unless it is compressed very well.
const RECORD_BYTES_MIN: u64 = 8;

/// No high watermark has this value, so the next maintenance takes the log for grown.
const NOT_MAINTAINED: Offset = -1;

#[derive(Debug)]
struct LoadedIndex {
    /// Locked by the thread that updates the index. Holds its read position in the log.
    work: Mutex<Option<ReadCursor>>,
    /// Locked by the thread that replaces runs by others with the same records.
    merging: Mutex<()>,
    state: RwLock<IndexState>,
    /// Set if the log was truncated, so that the index has to be loaded again.
    stale: AtomicBool,
    memory: Arc<IndexMemory>,
    /// How much of `memory` is counted for this log.
    counted: AtomicUsize,
    entries: AtomicU64,
    file_bytes: AtomicU64,
    /// The offsets whose segments were replaced since they were indexed. The ranges do not touch each other.
    exchanged: Mutex<Vec<Range<Offset>>>,
    /// Set while [`ERASURE_MARK`] is needed for an erasure of this process. Changed only with `work` locked.
    is_erasing: AtomicBool,
    /// The high watermark at the last call of [`KeyIndex::maintain`], or [`NOT_MAINTAINED`].
    maintained_to: AtomicI64,
    /// Set if the files were removed because the index was switched off.
    is_discarded: AtomicBool,
    /// In a read-only store, the indexed offset at which to list the directory again for newer files of the writer.
    listed_to: AtomicI64,
}

impl Drop for LoadedIndex {
    fn drop(&mut self) {
        self.memory.count(self.counted.load(Ordering::Relaxed), 0);
    }
}

impl LoadedIndex {
    fn new(memory: &Arc<IndexMemory>) -> Self {
        LoadedIndex {
            memory: Arc::clone(memory),
            work: Mutex::ranked(Rank::KeyIndex, None),
            merging: Mutex::ranked(Rank::KeyMerge, ()),
            state: RwLock::ranked(
                Rank::KeyEntries,
                IndexState {
                    spec: None,
                    runs: Arc::default(),
                    is_whole: false,
                    tail: RecentEntries::new(0, memory.run_entries),
                },
            ),
            stale: AtomicBool::new(false),
            counted: AtomicUsize::new(0),
            entries: AtomicU64::new(0),
            file_bytes: AtomicU64::new(0),
            exchanged: Mutex::default(),
            is_erasing: AtomicBool::new(false),
            maintained_to: AtomicI64::new(NOT_MAINTAINED),
            is_discarded: AtomicBool::new(false),
            listed_to: AtomicI64::new(0),
        }
    }
}

/// The size of an index, for the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyIndexStats {
    pub(crate) entries: u64,
    /// The size of the files.
    pub(crate) bytes: u64,
    pub(crate) memory_bytes: u64,
}

#[derive(Debug)]
struct IndexState {
    /// `None` until the index is loaded.
    spec: Option<Arc<IndexSpec>>,
    /// In the order of their offsets.
    runs: Arc<Vec<Arc<Run>>>,
    /// Whether the runs have no gap between them.
    is_whole: bool,
    tail: RecentEntries,
}

/// The value that records are searched by.
#[derive(Clone, Debug)]
pub(crate) enum SearchTerm {
    Key(Vec<u8>),
    Header(String, Vec<u8>),
}

impl SearchTerm {
    fn hash(&self, spec: &IndexSpec) -> u64 {
        match self {
            SearchTerm::Key(key) => spec.hasher.key(key),
            SearchTerm::Header(name, value) => spec.hasher.header(name.as_bytes(), value),
        }
    }

    fn is_in(&self, record: &RecordRef<'_>) -> bool {
        match self {
            SearchTerm::Key(key) => record.key() == Some(key),
            SearchTerm::Header(name, value) => {
                let mut headers = record.headers().iter_bytes();
                headers.any(|(other, found)| other == name.as_bytes() && found == Some(value))
            }
        }
    }

    fn is_indexed(&self, by: &IndexedBy) -> bool {
        match self {
            SearchTerm::Key(_) => by.keys,
            SearchTerm::Header(name, _) => by.headers.contains(name),
        }
    }
}

/// The fields that are indexed, and their hash function.
#[derive(Debug)]
struct IndexSpec {
    by: IndexedBy,
    checksum: u32,
    hasher: Hasher,
    unread: UnreadRanges,
}

impl IndexState {
    /// Returns the first range of offsets from `log_start` on that is not indexed although later offsets are, in a run
    /// or in the recent entries in memory.
    fn gap(&self, log_start: Offset) -> Option<Range<Offset>> {
        let mut next = log_start;
        let ranges = self.runs.iter().map(|run| run.head.from..run.head.to);
        for range in ranges.chain(std::iter::once(self.tail.recent.from()..self.tail.recent.to())) {
            if range.start > next {
                return Some(next..range.start);
            }
            next = next.max(range.end);
        }
        None
    }

    fn add_runs(&mut self, mut new: Vec<Arc<Run>>) {
        new.extend(self.runs.iter().cloned());
        new.sort_by_key(|run| run.head.from);
        self.runs = Arc::new(new);
    }

    /// Returns true if the index is loaded for the settings `by`, has no gap, and is searchable up to `end`.
    fn is_ready(&self, by: &IndexedBy, end: Offset) -> bool {
        self.is_whole && self.is_for(by) && self.tail.recent.linked_to() >= end
    }

    fn is_for(&self, by: &IndexedBy) -> bool {
        self.spec.as_ref().is_some_and(|spec| (spec.by.keys, &spec.by.headers) == (by.keys, &by.headers))
    }

    fn stats(&self) -> KeyIndexStats {
        let in_files = self.runs.iter().map(|run| u64::from(run.head.count)).sum::<u64>();
        let files = self.runs.iter().filter(|run| run.memory_bytes() == 0);
        KeyIndexStats {
            entries: in_files + self.tail.recent.len() as u64,
            bytes: files.map(|run| run.file_bytes()).sum(),
            memory_bytes: 0,
        }
    }

    fn memory_bytes(&self) -> usize {
        self.tail.recent.bytes() + self.runs.iter().map(|run| run.memory_bytes()).sum::<usize>()
    }
}

impl LoadedIndex {
    /// Indexes everything that is committed and below `end`. `by` are the current settings, which say whether keys and
    /// which headers are indexed.
    fn update(&self, log: &Arc<Log>, by: &IndexedBy, end: Offset) -> Result<()> {
        if !self.stale.load(Ordering::Acquire) && self.state.read().is_ready(by, end) {
            return Ok(());
        }
        // Reading the log can call the user's clock, which is not allowed under the lock that is taken next. So the
        // time is fixed first.
        let _frozen = log.env.freeze_clock();
        let mut cursor = self.work.lock();
        // In a read-only store the log can be truncated. Then `stale` is set, or the index reaches beyond the high
        // watermark. Load the index from its files again in that case, and also if it was not loaded for the current
        // settings.
        let is_truncated = self.stale.swap(false, Ordering::AcqRel)
            || self.state.read().tail.recent.to() > log.high_watermark();
        if (is_truncated && log.env.is_read_only()) || !self.state.read().is_for(by) {
            *cursor = None;
            self.load(log, by)?;
        }
        // Load it again if the writer has meanwhile written files that can replace entries in this store's memory.
        if log.env.is_read_only() && self.has_newer_files(log)? {
            *cursor = None;
            self.load(log, by)?;
        }
        self.fill_gaps(log)?;
        self.follow(log, &mut cursor, end)
    }

    /// In a read-only store, returns true if the writer has written index files for records whose entries this store
    /// keeps in memory.
    ///
    /// A full run has `run_entries` entries. The directory is listed only if at least half a run is in memory, and at
    /// most once for each advance by `run_entries / 2` offsets.
    fn has_newer_files(&self, log: &Log) -> Result<bool> {
        let state = self.state.read();
        // A run that uses no memory is in a file.
        let (file_runs, memory_runs): (Vec<_>, Vec<_>) =
            state.runs.iter().partition(|run| run.memory_bytes() == 0);
        let entries_in_memory =
            memory_runs.iter().map(|run| run.head.count as usize).sum::<usize>() + state.tail.recent.len();
        let files_end = file_runs.last().map_or(0, |run| run.head.to);
        let indexed_to = state.tail.recent.to();
        drop(state);
        let half_run = self.memory.run_entries / 2;
        if entries_in_memory < half_run || indexed_to < self.listed_to.load(Ordering::Relaxed) {
            return Ok(false);
        }
        self.listed_to.store(indexed_to + half_run as Offset, Ordering::Relaxed);
        let files = retried(log, || log.env.storage.list(&log.dir))?;
        let listed_ends = files.iter().filter_map(|file| range_of(&file.name)).map(|range| range.end);
        Ok(listed_ends.filter(|end| *end <= indexed_to).max().is_some_and(|end| end > files_end))
    }

    /// Returns the end of what is indexed, or `None` if the index must be loaded, or has a gap.
    fn indexed_to(&self, by: &IndexedBy) -> Option<Offset> {
        let state = self.state.read();
        state.is_ready(by, 0).then(|| state.tail.recent.to())
    }

    /// Loads the index from the files that still match the log and the settings, and removes the others. After an
    /// interrupted erasure all files are removed. No entries are read yet.
    fn load(&self, log: &Log, by: &IndexedBy) -> Result<()> {
        self.is_discarded.store(false, Ordering::Relaxed);
        self.exchanged.lock().clear();
        let storage = log.env.storage.as_ref();
        let log_start = log.log_start();
        let checksum = settings_checksum(log, by)?;
        let mut entries = retried(log, || storage.list(&log.dir))?;
        // An erasure creates the file `ERASURE_MARK` while index files can have entries of erased records. If it
        // exists, a store that writes the index uses none of them.
        if may_write_index(log) && entries.iter().any(|entry| entry.name == ERASURE_MARK) {
            entries.clear();
            // Remove all index files (`&[]` keeps none), and then `ERASURE_MARK`, unless an erasure of this process
            // still needs it. After an error that file stays, and the next erasure retries the removal and returns the
            // error.
            let is_removed = remove_unused(log, &[]).is_ok()
                && !self.is_erasing.load(Ordering::Relaxed)
                && storage.remove_file(&log.dir.join(ERASURE_MARK)).is_ok();
            self.is_erasing.store(!is_removed, Ordering::Relaxed);
        }
        let mut files: Vec<_> =
            entries.into_iter().filter_map(|entry| Some((range_of(&entry.name)?, entry.name))).collect();
        // An interrupted merge leaves both its input files and its result, which begins at the same offset as the first
        // input. Sort longer ranges first, so that the result is chosen.
        files.sort_by_key(|(range, _)| (range.start, std::cmp::Reverse(range.end)));
        // Choose the runs in the order of their offsets. Each must come after the previous one.
        let mut runs: Vec<Arc<Run>> = Vec::new();
        let mut hasher = None;
        let unread = UnreadRanges::default();
        for (range, name) in files {
            let covered_to = runs.last().map_or(log_start, |run| run.head.to);
            let follows = range.end > covered_to && (runs.is_empty() || range.start >= covered_to);
            let opened = if follows {
                open_usable_run(log, &name, by, checksum, hasher.as_ref(), &unread)
            } else {
                Ok(None)
            };
            // The range is indexed again after any error, but the file is kept, because the error may be transient.
            let Ok(usable) = opened else { continue };
            if let Some((run, its_hasher)) = usable {
                runs.push(Arc::new(run));
                hasher = Some(its_hasher);
            }
            let is_used = runs.last().is_some_and(|run| run.head.name() == name);
            if !is_used && may_write_index(log) {
                let _ = storage.remove_file(&log.dir.join(name));
            }
        }
        let hasher = match hasher {
            Some(hasher) => hasher,
            None => new_hasher(log, by)?,
        };
        let end = runs.last().map_or(log_start, |run| run.head.to);
        let spec = Some(Arc::new(IndexSpec { by: by.clone(), checksum, hasher, unread }));
        let tail = RecentEntries::new(end, self.memory.run_entries);
        let new = IndexState { spec, runs: Arc::new(runs), is_whole: false, tail };
        // The old state is dropped after the lock is released.
        let old = std::mem::replace(&mut *self.state.write(), new);
        drop(old);
        self.count();
        Ok(())
    }

    /// Unloads the index. The files are not changed.
    fn forget(&self) {
        let tail = RecentEntries::new(0, self.memory.run_entries);
        let new = IndexState { spec: None, runs: Arc::default(), is_whole: false, tail };
        let old = std::mem::replace(&mut *self.state.write(), new);
        drop(old);
        self.count();
    }

    fn spec(&self) -> Result<Arc<IndexSpec>> {
        self.state.read().spec.clone().ok_or_else(|| ErrorKind::Closed.into())
    }

    /// Rebuilds the missing parts of the index: a lost or damaged run leaves a gap. `is_whole` says that there is no
    /// gap.
    fn fill_gaps(&self, log: &Arc<Log>) -> Result<()> {
        if self.state.read().is_whole {
            return Ok(());
        }
        let spec = self.spec()?;
        loop {
            let Some(gap) = self.state.read().gap(log.log_start()) else { break };
            let new = self.build(log, &spec, gap)?;
            self.state.write().add_runs(new);
        }
        self.state.write().is_whole = true;
        Ok(())
    }

    /// Indexes the records in `offsets`, and returns the entries as new runs.
    fn build(&self, log: &Arc<Log>, spec: &IndexSpec, offsets: Range<Offset>) -> Result<Vec<Arc<Run>>> {
        let mut tail = RecentEntries::new(offsets.start, self.memory.backlog_entries);
        let mut runs = Vec::new();
        let mut cursor = None;
        index_records(
            log,
            spec,
            &mut cursor,
            offsets.clone(),
            offsets.end,
            &mut |entries, to, last_indexed| {
                while tail.add(entries, to, last_indexed) {
                    runs.push(Arc::new(write_run(log, spec, &tail)?));
                    tail.restart();
                }
                Ok(())
            },
        )?;
        // Extend the last run to the end of the range, even if the last offsets have no entries.
        tail.recent.cover(offsets.end);
        if !tail.is_empty() {
            runs.push(Arc::new(write_run(log, spec, &tail)?));
        }
        Ok(runs)
    }

    /// Indexes the records up to `end`. If the last read also returns records beyond `end`, these are indexed too.
    fn follow(&self, log: &Arc<Log>, cursor: &mut Option<ReadCursor>, end: Offset) -> Result<()> {
        let spec = self.spec()?;
        // Index a large backlog in bulk first. That does not move the cursor, so the cursor is discarded.
        while self.catch_up(log, &spec, end)? {
            *cursor = None;
        }
        let from = self.state.read().tail.recent.to().max(log.log_start());
        // Add the rest to the recent entries in memory.
        let no_limit = Offset::MAX;
        index_records(log, &spec, cursor, from..end, no_limit, &mut |entries, to, last_indexed| {
            while self.state.write().tail.add(entries, to, last_indexed) {
                self.write_tail(log, &spec)?;
            }
            // Report the new size. If the indexes of the store now use too much memory, `bound` writes some of their
            // recent entries to files.
            self.count();
            self.memory.bound(log);
            Ok(())
        })?;
        // Make the new entries searchable.
        self.state.write().tail.recent.link();
        self.count();
        Ok(())
    }

    /// Bulk indexing: if many records below `end` are not indexed, builds runs for the first of them on several
    /// threads, and returns `true`. Returns `false`, and does nothing, if there are few such records.
    fn catch_up(&self, log: &Arc<Log>, spec: &IndexSpec, end: Offset) -> Result<bool> {
        let run_len = self.memory.backlog_entries as Offset;
        let from = self.state.read().tail.recent.to().max(log.log_start());
        let backlog = end.saturating_sub(from);
        // Do nothing if the backlog is less than half a run. Also do nothing if the log has too few bytes for that many
        // records: a compacted log can have far more offsets than records, so the real backlog is unknown then.
        if backlog < (run_len / 2).max(1) || log.size_bytes() / RECORD_BYTES_MIN < backlog as u64 {
            return Ok(false);
        }
        // The new runs must follow all earlier entries, so first turn the recent entries in memory into a run.
        self.write_tail(log, spec)?;
        // Split the beginning of the backlog into at most one part for each thread, each of at most `run_len` offsets.
        // The divisions round up.
        let threads = log.env.pool.threads_max().clamp(1, BUILDERS);
        let part_count = ((backlog - 1) / run_len + 1).min(threads as Offset);
        let part_len = ((backlog - 1) / part_count + 1).min(run_len);
        let parts =
            (0..part_count).map(|part| from + part * part_len..(from + (part + 1) * part_len).min(end));
        let new_runs = Mutex::new(Vec::new());
        in_parallel(threads, &parts.collect::<Vec<_>>(), |offsets| {
            let mut runs = self.build(log, spec, offsets.clone())?;
            new_runs.lock().append(&mut runs);
            Ok(())
        })?;
        let new_runs = std::mem::take(&mut *new_runs.lock());
        {
            let mut state = self.state.write();
            state.add_runs(new_runs);
            let to = state.runs.last().map_or(from, |run| run.head.to);
            state.tail.restart_at(to);
        }
        self.count();
        Ok(true)
    }

    /// Writes the recent entries, which are in memory, to a new run. If the previous run and the new one together fit
    /// into one run, they are joined. The caller has locked `self.work`.
    fn write_tail(&self, log: &Log, spec: &IndexSpec) -> Result<()> {
        // Copy the header and the entries, so that the file is written without the lock of `self.state`.
        let (head, entries) = {
            let state = self.state.read();
            if state.tail.is_empty() {
                return Ok(());
            }
            let head = state.tail.head(spec);
            (head, MappedVec::of(state.tail.recent.entries()))
        };
        let run = Arc::new(write_entries(log, head, entries.iter().copied())?);
        let last = self.state.read().runs.last().cloned();
        let joinable_last = last.filter(|last| {
            // A full run is not joined, because maintenance may be merging it.
            (last.head.count as usize) < self.memory.run_entries
                && last.head.to == run.head.from
                && last.head.count as usize + run.head.count as usize <= self.memory.run_entries
        });
        let joined = joinable_last.and_then(|last| {
            let sync = false;
            let joined = merge_runs(log, &[Arc::clone(&last), Arc::clone(&run)], sync)?;
            Some((last, joined))
        });
        // Publish the new run.
        let mut obsolete_runs = Vec::new();
        {
            let mut state = self.state.write();
            let mut runs = Vec::clone(&state.runs);
            match joined {
                Some((last, joined)) if runs.last().is_some_and(|run| Arc::ptr_eq(run, &last)) => {
                    runs.pop();
                    runs.push(joined);
                    obsolete_runs.extend([last, run]);
                }
                // Retention has removed the last run in the meantime.
                Some((_, joined)) => {
                    runs.push(run);
                    obsolete_runs.push(joined);
                }
                None => runs.push(run),
            }
            state.runs = Arc::new(runs);
            state.tail.restart();
        }
        remove_runs(log, &obsolete_runs);
        Ok(())
    }

    /// Removes a damaged run from the index and from the disk. That clears `is_whole`, so the next search indexes the
    /// range again.
    fn drop_run(&self, log: &Log, run: &Arc<Run>) {
        let _work = self.work.lock();
        let was_in_index = {
            let mut state = self.state.write();
            let mut runs = Vec::clone(&state.runs);
            let old_len = runs.len();
            runs.retain(|other| !Arc::ptr_eq(other, run));
            let was_in_index = runs.len() < old_len;
            state.is_whole &= !was_in_index;
            state.runs = Arc::new(runs);
            was_in_index
        };
        if was_in_index {
            remove_runs(log, &[Arc::clone(run)]);
        }
    }

    /// Writes the recent entries to a file and releases their memory. Does nothing if another thread works on
    /// the index.
    fn release(&self, log: &Log) {
        let Some(_work) = self.work.try_lock() else { return };
        self.release_tail(log);
    }

    /// Like [`LoadedIndex::release`], but waits for a thread that works on the index.
    fn save_tail(&self, log: &Log) {
        let _frozen = log.env.freeze_clock();
        let _work = self.work.lock();
        self.release_tail(log);
    }

    /// Writes the recent entries to a file and frees their memory. The caller has locked `work`.
    fn release_tail(&self, log: &Log) {
        let written = self.spec().and_then(|spec| self.write_tail(log, &spec));
        if written.is_ok() {
            let mut state = self.state.write();
            state.tail = RecentEntries::new(state.tail.recent.to(), self.memory.run_entries);
        }
        self.count();
    }

    /// Reports the current size of the index to the metrics, and to [`IndexMemory`], which limits the memory of all
    /// indexes of the store.
    fn count(&self) {
        let (bytes, stats) = {
            let state = self.state.read();
            (state.memory_bytes(), state.stats())
        };
        self.entries.store(stats.entries, Ordering::Relaxed);
        self.file_bytes.store(stats.bytes, Ordering::Relaxed);
        let counted_before = self.counted.swap(bytes, Ordering::Relaxed);
        self.memory.count(counted_before, bytes);
    }
}

/// Opens the run in the file `name`, and returns it with its hasher. Returns `None` unless the run was made with the
/// settings `by`, uses the hasher of the earlier runs, and still matches the log. If only a part does, that gets
/// another file.
///
/// A run also lists the records that could not be read when it was built. `take_over` adds these to `unread`, or
/// rejects the run if they have become readable.
fn open_usable_run(
    log: &Log,
    name: &str,
    by: &IndexedBy,
    checksum: u32,
    earlier_hasher: Option<&Hasher>,
    unread: &UnreadRanges,
) -> Result<Option<(Run, Hasher)>> {
    let opened = as_hint(Run::open(log.env.storage.as_ref(), &log.dir, name)).map(Option::flatten);
    let Some(run) = unless_lost(opened)?.flatten() else {
        return Ok(None);
    };
    let has_same_secret = earlier_hasher.is_none_or(|hasher| hasher.secret == run.head.secret);
    if run.head.settings != checksum || !has_same_secret {
        return Ok(None);
    }
    let hasher = match earlier_hasher {
        Some(hasher) => Some(hasher.clone()),
        None => stored_hasher(log, by, run.head.secret)?,
    };
    let Some(hasher) = hasher else { return Ok(None) };
    let Some(run) = trusted_part(log, run)? else { return Ok(None) };
    Ok(if unread.take_over(log, &run) { Some((run, hasher)) } else { None })
}

/// The index of a log. The first search creates it.
#[derive(Debug)]
pub(super) struct LazyKeyIndex {
    /// A store may have ten thousand logs without an index, so it is boxed.
    loaded: OnceLock<Box<LoadedIndex>>,
    /// Up to this offset no crash can have replaced records before the log was opened.
    durable_when_opened: Offset,
}

impl LazyKeyIndex {
    pub(super) fn new(durable_when_opened: Offset) -> Self {
        LazyKeyIndex { loaded: OnceLock::new(), durable_when_opened }
    }

    /// Returns the size of the index, without waiting for a thread that works on it.
    pub(super) fn stats(&self) -> KeyIndexStats {
        let Some(index) = self.loaded.get() else { return KeyIndexStats::default() };
        KeyIndexStats {
            entries: index.entries.load(Ordering::Relaxed),
            bytes: index.file_bytes.load(Ordering::Relaxed),
            memory_bytes: index.counted.load(Ordering::Relaxed) as u64,
        }
    }

    /// Waits for a thread that works on the index. If the log is closed, no other one writes files.
    pub(super) fn wait(&self) {
        if let Some(index) = self.loaded.get() {
            drop(index.merging.lock());
            drop(index.work.lock());
        }
    }

    /// Records that the segments with these offsets were swapped, so that some of their entries have no record.
    pub(super) fn note_exchange(&self, offsets: Range<Offset>) {
        if let Some(index) = self.loaded.get() {
            index.note_exchange(offsets);
        }
    }

    /// Marks the index as stale because the log was truncated, so that its entries can point to other records.
    pub(super) fn distrust(&self) {
        if let Some(index) = self.loaded.get() {
            index.stale.store(true, Ordering::Release);
        }
    }
}

/// Searches and maintains the index of a log.
pub(crate) struct KeyIndex<'l> {
    log: &'l Arc<Log>,
}

impl<'l> KeyIndex<'l> {
    pub(super) fn of(log: &'l Arc<Log>) -> Self {
        KeyIndex { log }
    }

    fn index(&self) -> &'l LoadedIndex {
        self.log.key_index.loaded.get_or_init(|| Box::new(LoadedIndex::new(&self.log.env.index_memory)))
    }

    /// Estimates the size of the index files once they cover all records of the log, and no deleted ones.
    pub(crate) fn expected_bytes(&self) -> u64 {
        /// The number of records that is indexed to estimate the entries per record.
        const SAMPLE: Offset = 1_024;
        /// An entry, and its part of the directory of its file.
        const ENTRY_BYTES: u64 = 14;
        let by = &self.log.config().index;
        if !by.is_on() || !self.log.is_in_use() {
            return 0;
        }
        let index = self.index();
        let start = self.log.log_start();
        let end = self.log.log_end();
        let sample_end = start.saturating_add(SAMPLE).min(self.log.high_watermark());
        if index.indexed_to(by).is_none_or(|to| to < sample_end) {
            // Errors are ignored: without a sample, each record is assumed to have each indexed field once.
            let _ = index.update(self.log, by, sample_end);
        }
        let state = index.state.read();
        let recent = &state.tail.recent;
        let parts = state.runs.iter().map(|run| (run.head.from..run.head.to, u64::from(run.head.count)));
        // Each run is a part, and so are the recent entries in memory. Count the entries from the log start on,
        // assuming that they are spread evenly within each part. The records that are not indexed yet are estimated at
        // the rate of the last part.
        let mut entries = 0.0;
        let mut per_record = (usize::from(by.keys) + by.headers.len()) as f64;
        for (offsets, count) in parts.chain([(recent.from()..recent.to(), recent.len() as u64)]) {
            if !offsets.is_empty() {
                per_record = count as f64 / (offsets.end - offsets.start) as f64;
                entries += per_record * (offsets.end - offsets.start.max(start)).max(0) as f64;
            }
        }
        entries += per_record * (end - recent.to().max(start)).max(0) as f64;
        (entries as u64).saturating_mul(ENTRY_BYTES)
    }

    /// Brings the index up to date, and returns its state.
    fn up_to_date(&self) -> Result<impl Deref<Target = IndexState> + use<'l>> {
        let index = self.index();
        let config = self.log.config();
        loop {
            index.update(self.log, &config.index, self.log.high_watermark())?;
            let state = index.state.read();
            // Another thread may have removed a damaged index file since the update, which leaves a gap. Then the
            // update is repeated. The end 0 makes `is_ready` ask only for an index without gaps, however far it
            // reaches.
            if state.is_ready(&config.index, 0) {
                return Ok(state);
            }
        }
    }

    /// Writes the index entries that are only in memory to a file, so that the next open does not have to index their
    /// records again. It is called for a log that is about to be closed.
    pub(super) fn save(&self) {
        let config = self.log.config();
        if !may_write_index(self.log) || !config.index.is_on() {
            return;
        }
        let Some(index) = self.log.key_index.loaded.get() else { return };
        let saved_to = index.state.read().runs.last().map(|last| last.head.to);
        // If only a few bytes of records follow the last index file, reading them again is quicker than saving their
        // entries.
        if saved_to.is_some_and(|to| super::bytes_from(self.log, to) <= UNSAVED_BYTES_MAX) {
            return;
        }
        // Index the outstanding records too, unless they are many. Only committed records can be indexed, so the log is
        // synced first. If the sync fails, closing the log returns the error. If the update fails, the records are
        // indexed after the next open.
        let backlog = self.log.log_end() - index.state.read().tail.recent.to();
        let can_update = backlog <= BEHIND_MAX && self.log.sync_all().is_ok();
        // Exempt from the lock order: no lock is held here, and the holder waits for no other close. The clock is
        // frozen, because the user's code must not run under the lock.
        let _frozen = self.log.env.freeze_clock();
        let _one_at_a_time = index.memory.saving.lock_unordered();
        if can_update {
            let _ = index.update(self.log, &config.index, self.log.high_watermark());
        }
        index.save_tail(self.log);
    }
}
