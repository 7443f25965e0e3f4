//! One partition: an ordered list of segments, one of them active.
//!
//! Invariants:
//! - The high watermark passes a record only after it is committed: written (`PageCache`), or synced
//!   (`Disk`).
//! - Records are published after they are written. Offsets are assigned and published under one lock
//!   (`tail`).
//! - With `tail` locked, an append checks, sets offsets, writes once and publishes. It never syncs, changes a
//!   directory, compresses or computes a checksum. A roll creates its files with `tail` unlocked, while
//!   `rolling` is set.
//! - In a `Disk` topic the name of a new segment is synced before the high watermark enters it.
//! - Nothing is cut that readers of a live segment may see, and nothing below the committed end.
//! - A failed sync poisons the log; it is not retried.
//! - All segments before the one with the saved recovery point have complete indexes on disk.
//! - Files of segments are renamed, replaced or removed only with `file_names` locked and the log open, so they
//!   never belong to the next log of this directory. Closing or abandoning a log also waits for its
//!   compaction, which writes to the directory.

mod alter;
mod append;
pub(crate) mod checkpoint;
pub(crate) mod compact;
pub(crate) mod encryption;
mod ends;
pub(crate) mod env;
pub(crate) mod flush;
mod follower;
pub(crate) mod key_index;
mod maxima;
pub(crate) mod offset_files;
mod open;
pub(crate) mod origin;
pub(crate) mod producers;
mod read;
mod records;
pub(crate) mod recovery;
pub(crate) mod retention;
mod roll;
mod segments;
mod settings;
mod sizes;
mod stats;
#[cfg(test)]
mod tests;
mod unopened;
mod verify;

use std::path::Path;

use crate::config::TopicConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::metrics::{SyncCounter, TrafficCounter};
use crate::segment::name::{self, SegmentFile};
use crate::segment::{Fill, Segment, SegmentConfig};
use crate::storage::File;
use crate::sync::{Arc, AtomicBool, AtomicU64, Bells, Condvar, Mutex, OnceLock, Ordering};
use crate::time::Still;
use crate::types::{Durability, Offset, TopicName};
use ends::Ends;
use flush::unsynced::Unsynced;
use producers::Producers;
use segments::Segments;
use settings::Settings;

pub(crate) use checkpoint::{Moment, Noted};
pub use compact::CompactionReport;
pub(crate) use env::opened::OpenedLog;
pub(crate) use env::{Context, OFFSET_FILES_INTERVAL};
pub(crate) use flush::completions::Completion;
pub(crate) use flush::multi_log::Goal;
pub(crate) use follower::watcher::Lookout;
pub(crate) use key_index::{IndexMemory, Wanted};
pub(crate) use producers::Markers;
pub(crate) use producers::names::Identity;
pub(crate) use producers::stable_offset::{Decided, Decision, Decisions, show, show_commits, stable_ends};
pub(crate) use read::{Place, ReadOptions};
pub use records::{BatchRef, RecordRef, Records, RecordsIter, SharedRecord};
pub use recovery::classify::{PartitionReport, RecoveryEvent};
pub(crate) use recovery::open::OpenHints;
pub(crate) use retention::log_start::{Gone, Move};
pub use retention::{AgedBy, Fate, GroupPositions};
pub(crate) use stats::LogFigures;
pub(crate) use unopened::AtRest;
pub(crate) use verify::findings::readable;
pub use verify::findings::{Finding, VerifyReport};
pub(crate) use verify::{Claims, verify};

/// The files of a partition without records. A broker expects the indexes too after a clean stop.
pub(crate) fn first_segment_files() -> [String; 3] {
    [name::log(0), name::offset_index(0), name::time_index(0)]
}

#[derive(Debug)]
pub(crate) struct Log {
    context: Arc<Context>,
    topic: TopicName,
    partition: i32,
    dir: Arc<Path>,
    settings: Settings,
    /// Whether this crate has created the log, so that only compactions leave gaps between offsets.
    contiguous: bool,
    leader_epoch: i32,
    tail: Mutex<Tail>,
    rolled: Condvar,
    /// Locked while files of closed segments are renamed, replaced or removed. Appends and reads never take
    /// it.
    file_names: Mutex<()>,
    segments: Arc<Segments>,
    ends: Arc<Ends>,
    /// What was written since the log was opened. Changed only with the tail locked.
    written: TrafficCounter,
    /// The offsets that the log's start has passed, and the bytes of removed segments.
    deleted: TrafficCounter,
    /// The offsets that consumers have skipped, because they were deleted.
    missed: AtomicU64,
    syncs: SyncCounter,
    unsynced: Unsynced,
    flush: flush::group_commit::Flush,
    /// The file `logstead-committed`, in a `Disk` topic, if it could be opened.
    committed_file: OnceLock<Arc<dyn File>>,
    failure: OnceLock<Error>,
    closed: AtomicBool,
    /// Set if the log was closed without complete index files, because the disk was full.
    lacks_index: AtomicBool,
    /// Only in a read-only store. Others may have ten thousand logs, so it is boxed.
    follow: Option<Box<follower::Follow>>,
    pub(crate) producers: Producers,
    pub(crate) compaction: compact::State,
    pub(crate) bells: Arc<Bells>,
    source: Arc<records::Source>,
    /// Up to this offset no crash can have replaced records before the log was opened.
    durable_when_opened: Offset,
    /// Only in encrypted topics. Others may have ten thousand logs, so it is boxed.
    encryption: Option<Box<encryption::Encryption>>,
    /// Created by the first search. Others may have ten thousand logs, so it is boxed.
    keys: OnceLock<Box<key_index::Keys>>,
}

/// The end of the log, where records are appended.
#[derive(Debug)]
struct Tail {
    active: Arc<Segment>,
    next_offset: Offset,
    config: Arc<TopicConfig>,
    /// `segment.ms` minus this segment's jitter.
    segment_ms: u64,
    /// How full the active segment's indexes are.
    fill: Fill,
    rolling: bool,
}

impl Log {
    /// See [`Context::hold_clock`].
    pub(crate) fn hold_clock(&self) -> Still {
        self.context.hold_clock()
    }

    pub(crate) fn topic(&self) -> &str {
        self.topic.as_str()
    }

    pub(crate) fn partition(&self) -> i32 {
        self.partition
    }

    pub(crate) fn log_start(&self) -> Offset {
        self.ends.log_start()
    }

    pub(crate) fn log_end(&self) -> Offset {
        self.ends.log_end()
    }

    pub(crate) fn high_watermark(&self) -> Offset {
        self.ends.high_watermark()
    }

    pub(crate) fn recovery_point(&self) -> Offset {
        self.ends.recovery_point()
    }

    /// Returns the recovery point for the offset file. A broker repairs only the segment that contains it and
    /// later ones, so it stays inside a sealed segment until the length and the indexes of that one are durable.
    pub(crate) fn recovery_point_to_remember(&self) -> Offset {
        let proven = self.recovery_point();
        proven - Offset::from(self.unsynced.is_unfinished(proven))
    }

    /// Returns true if records are committed when they are synced, and not already when written.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.settings.on_disk()
    }

    /// Returns true if the log accepts appends: it has not failed, and was not closed or replaced.
    pub(crate) fn is_in_use(&self) -> bool {
        self.failure().is_none() && !self.is_closed()
    }

    pub(crate) fn config(&self) -> Arc<TopicConfig> {
        self.settings.all()
    }

    /// Returns the durability of committed records below `end`. If the topic was changed to `Disk`, older
    /// records are committed but may still wait for their sync.
    pub(crate) fn durability(&self, end: Offset) -> Durability {
        match !self.is_in_memory() && self.settings.on_disk() && self.recovery_point() >= end {
            true => Durability::Disk,
            false => Durability::PageCache,
        }
    }

    /// Returns whether the store is in memory and does not outlive the process.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.context.in_memory
    }

    /// Identifies this log among all that the store has opened. It changes when the log is recovered.
    pub(crate) fn instance(&self) -> u64 {
        self.source.instance
    }

    /// Returns true if this crate has created the log.
    pub(crate) fn is_contiguous(&self) -> bool {
        self.contiguous
    }

    /// The log start for the offset file, if anything was deleted. Kafka stores it only if it is inside a
    /// segment. Here it also tells which files of an interrupted deletion must be removed.
    pub(crate) fn log_start_to_remember(&self) -> Option<Offset> {
        Some(self.log_start()).filter(|start| *start > 0)
    }

    /// Returns the total length of the `.log` files.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.segments.size().1
    }

    /// The reason why the log accepts no more appends, if it has failed.
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.failure.get()
    }

    /// Stops the log for good after a failed sync, and wakes waiting threads. The first error is kept.
    #[cold]
    fn poison(&self, error: &Error) -> Error {
        let poisoned = self.fail(error);
        self.tell_failure();
        poisoned
    }

    /// The first half of [`Log::poison`], for callers that hold the tail. They call [`Log::tell_failure`]
    /// after releasing it.
    #[cold]
    fn fail(&self, error: &Error) -> Error {
        let poisoned = self.failure.get_or_init(|| {
            ErrorKind::Poisoned {
                topic: self.topic.to_string(),
                partition: self.partition,
                from: self.first_lost(error),
                why: error.to_string(),
            }
            .into()
        });
        poisoned.clone()
    }

    /// Returns the first offset that may be lost after an error. If the file of a segment is gone, that includes
    /// records that were committed.
    fn first_lost(&self, error: &Error) -> Offset {
        let uncommitted = self.high_watermark();
        let ErrorKind::BadFile { file, .. } = error.kind() else { return uncommitted };
        match file.file_name().and_then(|name| SegmentFile::parse(name.to_str()?)) {
            Some(SegmentFile::Log(base)) => base.min(uncommitted),
            _ => uncommitted,
        }
    }

    /// Wakes everyone who is affected by a failure. This can run user code, so no lock may be held.
    #[cold]
    fn tell_failure(&self) {
        self.flush.wake_all();
        self.bells.ring();
    }

    pub(crate) fn check_writable(&self) -> Result<()> {
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        if self.context.read_only {
            return Err(ErrorKind::ReadOnly { path: self.dir.to_path_buf() }.into());
        }
        if self.closed.load(Ordering::Acquire) { Err(ErrorKind::Closed.into()) } else { Ok(()) }
    }

    /// Commits as much as possible, and accepts no more appends.
    pub(crate) fn commit_last(self: &Arc<Self>) {
        self.closed.store(true, Ordering::Release);
        let _ = self.sync_everything();
    }

    /// The settings of a segment that was never compacted. `ours` is true if this crate has created the log.
    fn segment_config(config: &TopicConfig, ours: bool) -> SegmentConfig {
        SegmentConfig {
            ours,
            contiguous: ours,
            followed: false,
            index_interval_bytes: config.index_interval_bytes,
            segment_index_bytes: config.segment_index_bytes,
            maps: true,
        }
    }

    /// Commits everything, completes the indexes, and accepts no more appends. Reads still work.
    pub(crate) fn close(self: &Arc<Self>) -> Result<()> {
        self.keep_keys();
        if self.context.read_only || self.closed.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let active = {
            let mut tail = self.tail.lock();
            while tail.rolling {
                self.rolled.wait(&mut tail);
            }
            Arc::clone(&tail.active)
        };
        // Waits for a running compaction or removal. No other one starts, because the log is closed.
        self.compaction.wait();
        self.wait_for_keys();
        drop(self.file_names.lock());
        let synced = active.cut_zeros().and_then(|()| self.sync_everything());
        let _lead = synced?;
        active.check_name()?;
        let _ = self.note_stop(&active);
        if let (true, Some(file)) = (self.settings.on_disk(), self.committed_file.get()) {
            // After a clean stop this file is preferred to the offset file, which has no checksum.
            file.sync_data()?;
        }
        active.end_index();
        match active.flush_aborted(true).and_then(|()| active.sync_index()) {
            // All records are stored, and the next open rebuilds the index files.
            Err(full) if full.is_full() => self.lacks_index.store(true, Ordering::Release),
            written => written?,
        }
        self.producers.take_last_snapshot();
        Ok(())
    }

    /// Returns true if the next open may rely on all files of the log.
    pub(crate) fn is_whole(&self) -> bool {
        self.failure().is_none() && !self.lacks_index.load(Ordering::Acquire)
    }

    /// Stops using the files, so that another log can open them. When this returns, this log does not write
    /// to them any more. Threads that still wait get the error `why`.
    pub(crate) fn abandon(self: &Arc<Self>, why: ErrorKind) {
        // Set first, so that every call that fails from now on returns this error.
        let _ = self.failure.set(why.into());
        self.closed.store(true, Ordering::Release);
        {
            let mut tail = self.tail.lock();
            while tail.rolling {
                self.rolled.wait(&mut tail);
            }
        }
        self.compaction.wait();
        self.wait_for_keys();
        drop(self.file_names.lock());
        // Waits for a running sync, which uses the files.
        drop(self.lead_until(None));
        self.segments.all().iter().for_each(|segment| segment.unmap());
        // This list would keep the files open.
        self.context.unsynced.forget(self);
        self.tell_failure();
    }
}
