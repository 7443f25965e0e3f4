//! The state of logs at one moment, for copying them while they change; and the marker that says that a store is
//! a copy.
//!
//! Invariants:
//! - A [`LogSnapshot`] is committed, and durable in its log too. So neither a crash nor a recovery removes anything
//!   that a copy has.
//! - It does not change: all segments but the last are closed, and the last one only grows after `position`. Segments
//!   that retention or compaction remove later stay readable.
//! - In a read-only store, only a log that [`open_snapshot`](super::open_snapshot) has opened is copied, because its
//!   files do not change.

use std::ops::Range;
use std::path::Path;

use super::compact::Cleaned;
use super::flush::committed_file::Committed;
use super::offset_files::{LEADER_EPOCHS, read_epochs};
use super::producers::snapshot;
use super::producers::state::ProducerState;
use super::recovery::start::{below, epochs_from, read_records_end};
use super::store_status::is_in_use;
use super::{Log, LogEnv};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, MutexGuard, callback};
use crate::base::types::Offset;
use crate::disk::{Storage, check_sum, read_small};
use crate::format::segment::{AbortedTxn, Fault, Segment, name};

pub(crate) use super::store_status::CHECKPOINT_MARK as MARKER;

/// The second line of the marker while the directory cannot be used as a store.
pub(crate) const INCOMPLETE: &str = "incomplete";

/// Begins a line of the marker while some partitions may have a transaction that others lack.
pub(crate) const MIXED: &str = "logstead-mixed";

/// Calls `read`, which reads the ends of several partitions. Returns `None` if the store is a checkpoint that a refresh
/// changes meanwhile, because the ends may then split a transaction. Returns an error if a refresh has left it so.
pub(crate) fn between_refreshes<T>(env: &LogEnv, read: impl FnOnce() -> T) -> Result<Option<T>> {
    // A damaged marker counts as that of a finished refresh.
    let marker = || match read_small(env.storage.as_ref(), &env.root.join(MARKER)) {
        Err(error) if error.is_corrupt() => Ok(None),
        bytes => bytes,
    };
    let before = if env.is_read_only() { marker()? } else { None };
    let Some(before) = before else { return Ok(Some(read())) };
    if !check_sum(&before).is_ok_and(|text| text.lines().any(|line| line.split(' ').next() == Some(MIXED))) {
        let ends = read();
        return Ok((marker()? == Some(before)).then_some(ends));
    }
    // The marker is read again last, because a refresh writes it before it releases the lock.
    if is_in_use(env.storage.as_ref(), &env.root) || marker()? != Some(before) {
        return Ok(None);
    }
    let why = "the last refresh of the checkpoint in it did not finish, so a transaction can be there in part; \
               refresh it, or accept that and read one partition at a time";
    Err(ErrorKind::NotAStore { path: env.root.clone(), why: why.to_owned() }.into())
}

/// Returns whether the checkpoint in the directory `root` is complete. Returns `None` if the directory is not a
/// checkpoint, because it has no file `logstead-checkpoint` (`MARKER`).
pub(super) fn is_finished(storage: &dyn Storage, root: &Path) -> Result<Option<bool>> {
    match read_small(storage, &root.join(MARKER)) {
        Ok(None) => Ok(None),
        Ok(Some(bytes)) => {
            // The checkpoint is incomplete only if the file has a valid checksum and says so. A damaged file counts as
            // complete, here and in the next arm.
            let is_incomplete = check_sum(&bytes).is_ok_and(|text| text.lines().nth(1) == Some(INCOMPLETE));
            Ok(Some(!is_incomplete))
        }
        Err(error) if error.is_corrupt() => Ok(Some(true)),
        Err(error) => Err(error),
    }
}

/// Returns true if the store is a checkpoint that cannot be used until a refresh, which may have been
/// interrupted, is completed.
pub(crate) fn is_unfinished(env: &LogEnv) -> bool {
    matches!(is_finished(env.storage.as_ref(), &env.root), Ok(Some(false)))
}

/// The error for using an incomplete checkpoint.
#[cold]
pub(crate) fn unfinished(root: &Path) -> Error {
    let why = "the checkpoint in it is not finished; wait for Store::checkpoint, or call it again if it was \
               interrupted"
        .to_owned();
    ErrorKind::NotAStore { path: root.to_owned(), why }.into()
}

/// A log as it was at one moment.
#[derive(Debug)]
pub(crate) struct LogSnapshot {
    log: Arc<Log>,
    /// The closed segments, which belong to it completely.
    pub(crate) sealed: Vec<Arc<Segment>>,
    /// The last segment. Only its first `position` bytes belong to it.
    pub(crate) last: Arc<Segment>,
    pub(crate) position: u64,
    /// One past the last offset.
    pub(crate) end: Offset,
    /// The first offset.
    pub(crate) log_start: Offset,
    /// The offsets from here to `log_start` have had no records, so a reader there has missed none.
    pub(crate) records_end: Offset,
    pub(crate) cleaned: Cleaned,
    /// The leader epochs from the start on. There are none if a broker's file is missing or damaged.
    pub(crate) epochs: Vec<(i32, Offset)>,
    /// A snapshot of the producers at the end.
    pub(crate) producer_snapshot: Vec<u8>,
    /// See [`PendingSnapshot::keep_first_producers`].
    pub(crate) first_producers: Option<FirstProducers>,
}

/// The `.snapshot` file of the producers at the base of the first segment, as it was at the moment of a snapshot.
#[derive(Debug)]
pub(crate) enum FirstProducers {
    File(Vec<u8>),
    NoFile,
}

/// The state of a log that may not be durable yet. It becomes a [`LogSnapshot`] when it is synced.
#[derive(Debug)]
pub(crate) struct PendingSnapshot {
    log: Arc<Log>,
    segments: Vec<Arc<Segment>>,
    position: u64,
    end: Offset,
    log_start: Offset,
    /// The range of offsets without records just below the log start, as read by [`PendingSnapshot::begin`].
    without_records: Range<Offset>,
    cleaned: Cleaned,
    /// The leader epochs. They are read first, so they may begin before `log_start`.
    epochs: Vec<(i32, Offset)>,
    /// The producers at `end`, or at an earlier offset from which the segments have all batches.
    producers: Result<ProducerState>,
    first_producers: Option<FirstProducers>,
}

impl PendingSnapshot {
    /// Begins a snapshot of a log while appends go on. It does the slow part: reading the leader epochs and
    /// `logstead-start`, and copying the producer state. [`PendingSnapshot::at_one_instant`] later blocks appends, and
    /// then only has to update the result.
    pub(crate) fn begin(log: &Arc<Log>) -> Result<PendingSnapshot> {
        let epochs = match read_epochs(log.env.storage.as_ref(), &log.dir.join(LEADER_EPOCHS)) {
            Err(error) if error.is_corrupt() => Vec::new(),
            epochs => epochs?,
        };
        let segments = log.segments.all();
        let log_start = log.log_start();
        // The offsets from `records_end` up to the log start never had records, for example because they were skipped.
        let records_end = read_records_end(log.env.storage.as_ref(), &log.dir, log_start)?;
        Ok(PendingSnapshot {
            log: Arc::clone(log),
            position: segments.last().map_or(0, |last| last.written()),
            segments,
            end: log.high_watermark(),
            log_start,
            without_records: records_end..log_start,
            cleaned: log.compaction.cleaned(),
            epochs,
            producers: Ok(log.producers.state()?),
            first_producers: None,
        })
    }

    /// Updates the snapshots of the logs of a writable store to one consistent cut: the state in which a kill of the
    /// process would leave these logs. Appends are blocked meanwhile. Only one thread of a store at a time may call
    /// this with several logs.
    pub(crate) fn at_one_instant(mut all: Vec<&mut PendingSnapshot>) {
        let logs: Vec<Arc<Log>> = all.iter().map(|pending| Arc::clone(&pending.log)).collect();
        // No deadlock: no other thread waits for the tail lock of one log while it holds that of another.
        let paused: Vec<_> = logs.iter().map(|log| log.writer.pause()).collect();
        // Dropping a segment can close a file, so replaced lists are dropped after the tails are unlocked.
        let mut outdated = Vec::new();
        for (pending, log) in all.iter_mut().zip(&logs) {
            // Take the segment list again if a roll, retention or compaction has changed it since `begin`.
            let has_same_active_segment = log.segments.last().is_some_and(|active| {
                pending.segments.last().is_some_and(|captured| Arc::ptr_eq(captured, &active))
            });
            let is_list_current = has_same_active_segment && log.segments.contains_run(&pending.segments);
            if !is_list_current {
                outdated.push(std::mem::replace(&mut pending.segments, log.segments.all()));
            }
            // Take the last segment from the list, and not from the tail: a roll changes the list first, so the tail
            // can still have the previous segment.
            pending.position = pending.segments.last().map_or(0, |last| last.written());
            pending.end = log.log_end();
            // Read the log start and the state of compaction (`cleaned`) after the segment list. Retention and
            // compaction update them before they change the list, so they are never older than the list.
            pending.log_start = log.log_start();
            pending.cleaned = log.compaction.cleaned();
            // Batches below this offset may be gone, so an older producer state cannot be brought up to date by a
            // replay.
            let replayable_from = pending.log_start.max(pending.cleaned.sparse_below);
            if pending.producers.as_ref().is_ok_and(|producers| producers.end() < replayable_from) {
                pending.producers = log.producers.state();
            }
        }
        drop(paused);
    }

    /// Reads the `.snapshot` file at the base of the first segment now, because retention may delete it during the
    /// syncs that complete a cut. If that fails, the reader of the snapshot looks for the file itself.
    pub(crate) fn keep_first_producers(&mut self) {
        let log = &self.log;
        let bases = || self.segments.iter().map(|segment| segment.base());
        let left_out = if log.is_created_here { below(self.log_start, bases()) } else { 0 };
        let Some(base) = bases().nth(left_out) else { return };
        let file = read_small(log.env.storage.as_ref(), &log.dir.join(name::snapshot(base)));
        let is_still_in_log = log.log_start() <= self.log_start && log.compaction.cleaned() == self.cleaned;
        self.first_producers = match file {
            Ok(Some(bytes)) if snapshot::decode(&bytes, base).is_ok() => Some(FirstProducers::File(bytes)),
            Ok(None) if is_still_in_log => Some(FirstProducers::NoFile),
            _ => None,
        };
    }

    /// Commits and syncs the captured records, whatever the topic's durability, and completes the snapshot. Without the
    /// sync, a power loss could remove records that a copy has, and other records would get their offsets.
    pub(crate) fn finish(self) -> Result<LogSnapshot> {
        let PendingSnapshot {
            log,
            mut segments,
            position,
            end,
            log_start,
            without_records,
            cleaned,
            epochs,
            producers,
            first_producers,
        } = self;
        // A writable log is synced if captured records are unsynced or above the high watermark, or if a closed segment
        // is unfinished: its length and its indexes are not synced yet.
        let are_files_synced = log.is_synced(end) && log.flush.unsynced.first_unfinished().is_none();
        if !log.env.is_read_only() && (!are_files_synced || log.high_watermark() < end) {
            log.sync_all()?;
        }
        // The offsets from `records_end` up to the log start never had records. `begin` has read that range, but it
        // must be read again if the log start has moved since.
        let records_end = if without_records.end == log_start {
            without_records.start
        } else {
            read_records_end(log.env.storage.as_ref(), &log.dir, log_start)?
        };
        // Bring the producer state up to `end` by reading the captured segments. Meanwhile `_names` keeps their files
        // from being renamed or removed.
        let producer_snapshot = {
            let _frozen = log.freeze_clock();
            let _names = log.keep_file_names()?;
            log.producers.snapshot_after(producers?, &segments, end)?
        };
        if log.is_created_here {
            // Leave out the segments below the log start, which retention was about to remove.
            segments.drain(..below(log_start, segments.iter().map(|segment| segment.base())));
        }
        let mut epochs = epochs_from(&epochs, log_start);
        if log.is_created_here {
            match epochs.first_mut() {
                // Let the first epoch begin at the log start. The file can name a later offset, because retention
                // writes it before it moves the start.
                Some((_, begin)) => *begin = log_start,
                None => epochs.push((log.leader_epoch, log_start)),
            }
        }
        let last = segments.pop().ok_or(ErrorKind::Closed)?;
        Ok(LogSnapshot {
            log,
            sealed: segments,
            last,
            position,
            end,
            log_start,
            records_end,
            cleaned,
            epochs,
            producer_snapshot,
            first_producers,
        })
    }
}

impl LogSnapshot {
    /// Returns the disk from which the files of the partition are read.
    pub(crate) fn storage(&self) -> &dyn Storage {
        self.log.env.storage.as_ref()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.log.dir
    }

    pub(crate) fn partition(&self) -> i32 {
        self.log.partition()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.log.env.is_read_only()
    }

    /// Keeps the files of the log from being renamed, replaced or removed until the guard is dropped.
    pub(crate) fn keep_file_names(&self) -> Result<MutexGuard<'_, ()>> {
        self.log.keep_file_names()
    }

    /// Returns true if [`Self::save_end`] has saved this end, or a later one.
    pub(crate) fn is_end_saved(&self) -> bool {
        self.end <= self.log.flush.copied_end.get()
    }

    /// Saves in the partition of a writable store that its records up to the end of this snapshot are synced. Returns
    /// false for a broker's topic, which has no file for that.
    pub(crate) fn save_end(&self) -> Result<bool> {
        if !self.log.is_created_here {
            return Ok(false);
        }
        let _frozen = self.log.freeze_clock();
        // The directory could belong to a later topic otherwise.
        let _file_names = self.keep_file_names()?;
        self.log.flush.copied_end.save(&self.log, self.end).map(|()| true)
    }

    /// Makes the name of the last segment durable, which no sync of records has done if that segment is empty. After a
    /// power loss the one before it would grow again, and a copy would seem to be ahead of the log.
    pub(crate) fn sync_last_name(&self) -> Result<()> {
        match self.last.sync_name() {
            // A file system that has turned read-only must not prevent the rescue of its records.
            Err(error) if error.is_not_permitted() => Ok(()),
            Err(error) if !error.is_transient() => Err(self.log.poison(&error)),
            synced => synced,
        }
    }

    /// Returns true if the segment is still in the log, so that its file names still refer to its files.
    pub(crate) fn has_name(&self, segment: &Arc<Segment>) -> bool {
        self.log.segments.contains_run(std::slice::from_ref(segment))
    }

    /// Returns true if neither retention nor compaction has removed records since the snapshot was taken.
    pub(crate) fn is_still_in_log(&self) -> bool {
        self.log.log_start() <= self.log_start && self.log.compaction.cleaned() == self.cleaned
    }

    /// Returns the transactions that were aborted in one of the segments.
    pub(crate) fn aborted(&self, segment: &Segment) -> Result<Vec<AbortedTxn>> {
        let mut aborted = segment.aborted()?;
        aborted.retain(|txn| txn.last_offset < self.end);
        Ok(aborted)
    }

    /// Makes [`LogSnapshot::aborted`] agree with the batches of a segment, if the log still has it.
    pub(crate) fn correct_aborted(&self, segment: &Segment) -> Result<()> {
        let base = segment.base();
        match self.log.segments.of(base) {
            Some(now) if std::ptr::eq(now.segment.as_ref(), segment) => {
                self.log.producers.ends_in(base..base + 1).map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Returns the content of `logstead-committed` for the snapshot, or `None` for a log that a broker has created. A
    /// copy gets the file whatever the durability, so that the log end is known if its directory is restored into a
    /// store.
    pub(crate) fn committed(&self) -> Option<Vec<u8>> {
        if !self.log.is_created_here {
            return None;
        }
        let position = u32::try_from(self.position).unwrap_or(u32::MAX);
        let committed = Committed { segment_base: self.last.base(), position, end_offset: self.end };
        Some(committed.encode().to_vec())
    }

    /// Returns the error that says why the partition cannot be copied.
    #[cold]
    pub(crate) fn damaged(&self, why: String) -> Error {
        self.log.damaged(why)
    }

    /// Commits and syncs everything that was written before the call, and returns a snapshot of it.
    pub(crate) fn take(log: &Arc<Log>) -> Result<LogSnapshot> {
        callback::check_outside("copying a partition")?;
        let mut pending = PendingSnapshot::begin(log)?;
        if !log.env.is_read_only() {
            let _frozen = log.freeze_clock();
            PendingSnapshot::at_one_instant(vec![&mut pending]);
        }
        pending.finish()
    }

    /// Returns a snapshot of a read-only log as it was when it ended at `end`. Returns `None` if retention or
    /// compaction has since passed `end`, because the earlier state cannot be reconstructed then.
    pub(crate) fn at(log: &Arc<Log>, end: Offset) -> Result<Option<LogSnapshot>> {
        let mut pending = PendingSnapshot::begin(log)?;
        if end >= pending.end {
            return pending.finish().map(Some);
        }
        pending.segments.retain(|segment| segment.base() <= end);
        let Cleaned { sparse_below, needed_to, .. } = pending.cleaned;
        // The state at `end` can be reconstructed if the log still starts at or before `end`, no removed record was
        // replaced by one at or after `end`, and the segment that contains `end` is not compacted.
        let Some(last) = pending.segments.last() else { return Ok(None) };
        let can_reconstruct = pending.log_start <= end && needed_to <= end && sparse_below <= last.base();
        if !can_reconstruct {
            return Ok(None);
        }
        // The snapshot ends where the batch at `end` begins, or with the segment if there is no such batch.
        pending.position = match last.find(end) {
            Ok(batch) => batch.map_or(last.written(), |batch| batch.position),
            Err(Fault::Disk(error)) => return Err(error),
            Err(Fault::Bytes { position, why }) => {
                let why = format!("{} is damaged at byte {position}: {why}", last.path().display());
                return Err(log.damaged(why));
            }
        };
        pending.end = end;
        pending.producers = log.producers.state_at(end);
        pending.finish().map(Some)
    }
}
