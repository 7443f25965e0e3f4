//! Follows a log that another process writes, in a store that was opened read-only.
//!
//! If the writer publishes a committed end (`logstead-committed`, in `Disk` topics created by this crate), a refresh
//! adopts it: the bytes below it exist, and are durable and final. Without one (`PageCache` topics, a broker's
//! directory), or if the reader wants all that was written, a refresh accepts every further complete batch with a valid
//! checksum. For a new segment, and for anything else that is not a simple continuation, the files are opened again.
//!
//! A read-only store skips work only on evidence that nothing has changed. For the catalog that is the same inode,
//! time, length and checksum line (`disk/ledger.rs`). For the listing of a directory it is the same stamp
//! (`disk/dir_stamp.rs`), and for a whole partition that its log is quiet (`quiet`).
//!
//! Invariants:
//! - No file is written or renamed, and no lock makes the writer wait.
//! - Records of a later topic with the same name are never taken for those of this one.
//! - If a committed end is published, the high watermark never passes it and never moves back.
//! - If not, a writer may truncate its log after a crash, and then the high watermark moves back with the log.
//! - If the files are replaced by a copy that lacks the last known batch, every later check returns an error.
//! - Only files that no recovery can truncate are mapped: closed ones below a published committed end.
//! - While there are readers, the names in the directory and the log's start are checked at least once a
//!   second, unless the log is [quiet](Log::is_quiet). The directory is listed for that unless it has the stamp of the
//!   last listing.
//! - In a checkpoint, files are replaced under their names, so each check opens them by name. While a refresh
//!   replaces segments by compacted ones, a reader keeps the segments that it has.

mod last_batch;
mod quiet;
pub(super) mod snapshot;
pub(super) mod watcher;

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::flush::committed_file::{Committed, FILE_NAME, FileContent};
use super::offset_files::{LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS, read_epochs, read_offsets};
use super::recovery::bounds::{Listing, SavedBounds};
use super::recovery::open::Opening;
use super::recovery::start;
use super::{Log, LogEnv, OpenHints, checkpoint};
use crate::base::error::{Error, ErrorKind, Result, if_found};
use crate::base::limits::BATCH_HEADER_BYTES;
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering, Rank};
use crate::base::types::{Durability, Offset, ReadVisibility};
use crate::disk::{DirStamp, Entry, File, Open, read_small};
use crate::format::record::BatchHeader;
use crate::format::segment::name::{self};
use crate::format::segment::{Fault, ScanStep, Segment};
use last_batch::LastBatch;
use quiet::QuietState;

/// How often the names in the directory are checked while a reader is active.
pub(super) const NAMES_AGE: Duration = Duration::from_secs(1);

/// How often they are checked while readers only wait, and the OS should report every change.
pub(super) const NAMES_AGE_ASLEEP: Duration = Duration::from_secs(10);

/// How often files are opened again while another process moves them.
const ATTEMPTS: usize = 100;

/// The pause between two attempts. An exchange of segments takes several syncs.
const PAUSE: Duration = Duration::from_millis(1);

/// How many indexes of closed segments are kept in memory if they cannot be mapped.
const INDEXES_MAX: usize = 8;

/// The state of a log that follows its writer.
#[derive(Debug)]
pub(super) struct FollowerState {
    state: Mutex<FollowerProgress>,
    /// Whether the [`Watcher`](watcher::Watcher) knows that readers wait for this log.
    announced: AtomicBool,
    quiet: QuietState,
    /// The closed segments that were read last, whose indexes may be in memory.
    recent: Mutex<VecDeque<Arc<Segment>>>,
}

impl Default for FollowerState {
    fn default() -> Self {
        FollowerState {
            state: Mutex::ranked(Rank::Follow, FollowerProgress::default()),
            announced: AtomicBool::new(false),
            quiet: QuietState::default(),
            recent: Mutex::ranked(Rank::RecentSegments, VecDeque::new()),
        }
    }
}

#[derive(Debug, Default)]
struct FollowerProgress {
    /// The open `logstead-committed`, or `None` if it must be opened by name again.
    committed_file: Option<Arc<dyn File>>,
    /// Whether a committed end was published at the last check.
    has_committed_end: bool,
    /// Whether there are records but no committed end, although there should be one.
    lacks_committed_end: bool,
    last: Option<LastBatch>,
    /// When the names in the directory were last compared, on the monotonic clock.
    compared_at: Duration,
    /// Set if that comparison found nothing left to adopt, and the files were not opened again since.
    agreement: Option<Agreement>,
    /// The content of `partition.metadata`. It is different for a later topic with the same name.
    identity: Option<Vec<u8>>,
    /// The file id and the modification time of `partition.metadata`. They are different in a copy.
    identity_file: Option<((u64, u64), i64)>,
    /// The file id and the modification time of the leader epoch file from which the log start was read.
    epoch_file_version: Option<((u64, u64), i64)>,
    /// Whether the store is a checkpoint, whose files are replaced under their names.
    is_checkpoint: bool,
    /// Whether the directory no longer belongs to this topic.
    gone: bool,
    /// Whether the directory was replaced by one that lacks known records.
    is_replaced: bool,
    /// How often the files were opened again.
    reloads: u64,
}

/// The circumstances in which a listing has agreed with the known segments and the known start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Agreement {
    stamp: Option<DirStamp>,
    has_committed_end: bool,
}

/// How far a scan of new batches has got: the byte position, the offset and the last batch.
struct NewBatches {
    end: u64,
    next_offset: Offset,
    last: Option<LastBatch>,
}

/// Why the files must be opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reload {
    /// The set of segments has changed. The cached state of the remaining ones is still valid.
    Names,
    /// The name of an open file now leads to another file.
    Moved,
    /// The log was truncated, so records that were read may be gone.
    Truncated,
}

/// Keeps a log up to date with the process that writes it.
pub(crate) struct Follower<'l> {
    log: &'l Log,
    follow: &'l FollowerState,
}

impl<'l> Follower<'l> {
    pub(super) fn of(log: &'l Log, follow: &'l FollowerState) -> Self {
        Follower { log, follow }
    }

    /// Prepares a log that was just opened for following its writer: remembers the facts with which later checks
    /// compare the files.
    pub(super) fn begin(&self) -> Result<()> {
        let env = &self.log.env;
        let _frozen = env.freeze_clock();
        let mut state = self.follow.state.lock();
        state.compared_at = env.clock.monotonic();
        // A store that is a checkpoint (a backup) needs further checks, because an update replaces its files under
        // their names.
        state.is_checkpoint = checkpoint::is_finished(env.storage.as_ref(), &env.root)?.is_some();
        // Both come from `partition.metadata`. Its content differs in a later topic with the same name, and its file id
        // and modification time differ in a copy of the directory.
        state.identity = self.identity()?;
        state.identity_file = self.identity_file();
        // The start that the store read when it was opened may be outdated.
        self.adopt_log_start()?;
        self.remember_last(&mut state)
    }

    /// Handles a failed read. Returns true if the read should be retried, because the writer has moved, replaced or
    /// truncated files meanwhile. If the store is a checkpoint that another process is updating, this sleeps briefly
    /// before it returns true.
    #[cold]
    pub(super) fn reload_after(&self, error: &Error, is_last_attempt: bool) -> Result<bool> {
        let env = &self.log.env;
        if !error.is_moved() && !matches!(error.kind(), ErrorKind::Corrupt { .. }) {
            return Ok(false);
        }
        let _frozen = env.freeze_clock();
        // Look at the files again, and retry the read if they were reopened, which `reloads` counts.
        let mut state = self.follow.state.lock();
        let reloads_before = state.reloads;
        if error.is_moved() {
            self.reload(&mut state, Reload::Moved)?;
        } else {
            // Force a listing. A file that was truncated does not change the stamp of its directory.
            state.agreement = None;
            self.refresh_locked(&mut state, Duration::ZERO)?;
        }
        if state.reloads != reloads_before {
            return Ok(true);
        }
        // The files were not reopened. A retry helps only if the store is a checkpoint, and a file is missing because
        // another process is updating that checkpoint.
        let is_checkpoint_refreshing =
            error.is_moved() && state.is_checkpoint && checkpoint::is_unfinished(env);
        if !is_checkpoint_refreshing {
            return Ok(false);
        }
        if is_last_attempt {
            return Err(checkpoint::unfinished(&env.root));
        }
        drop(state);
        std::thread::sleep(PAUSE);
        Ok(true)
    }

    /// The reports belong to the process that opened the store, so no log is quiet in a forked one.
    pub(super) fn is_quiet(&self) -> bool {
        self.follow.quiet.is_quiet() && self.log.env.check_process().is_ok()
    }

    /// Catches up with the writer's changes since the last refresh.
    pub(super) fn refresh(&self) -> Result<()> {
        self.refresh_within(NAMES_AGE)
    }

    /// Returns an error if the files no longer have the records that were read, so that no position may be committed.
    pub(crate) fn check_not_replaced(&self) -> Result<()> {
        self.refresh_within(Duration::ZERO)
    }

    /// Catches up with the writer's changes, and wakes the waiting readers if the high watermark has moved or the
    /// attempt has failed. If the last check of the names in the directory is at least `names_age` old, this also
    /// looks for deleted and replaced files.
    fn refresh_within(&self, names_age: Duration) -> Result<()> {
        let old_high_watermark = self.log.high_watermark();
        let refreshed = {
            let _frozen = self.log.env.freeze_clock();
            self.refresh_locked(&mut self.follow.state.lock(), names_age)
        };
        if self.log.high_watermark() != old_high_watermark || refreshed.is_err() {
            self.log.waiters.notify();
        }
        refreshed
    }

    /// Refreshes the log if the writer has deleted or replaced a segment file that is open here, so that the file is
    /// closed.
    pub(crate) fn release_deleted(&self) -> Result<()> {
        if self.has_agreed_stamp() {
            return Ok(());
        }
        let has_lost_name = |segment: &Arc<Segment>| segment.check_name().is_err();
        let segments = self.log.segments.all();
        if segments.iter().any(has_lost_name) {
            self.refresh_within(Duration::ZERO)?;
        }
        Ok(())
    }

    fn has_agreed_stamp(&self) -> bool {
        let agreed = self.follow.state.lock().agreement.and_then(|agreement| agreement.stamp);
        agreed.is_some() && agreed == self.log.env.storage.dir_stamp(&self.log.dir)
    }

    /// Returns true if the last refresh has left nothing for a later one, so that only a further write to the directory
    /// can bring news.
    ///
    /// Records that are written but not committed are such a rest. Their commit may reach `logstead-committed` through
    /// a map, or only the journal, and the system reports neither.
    fn is_settled(&self) -> bool {
        let state = self.follow.state.lock();
        state.agreement.is_some() && self.has_bytes_after_end().is_ok_and(|has_bytes| !has_bytes)
    }

    /// Returns true if a batch follows the known ones, in the active segment or in the next one.
    fn has_bytes_after_end(&self) -> Result<bool> {
        let Some(active) = self.log.segments.last() else { return Ok(true) };
        let end = self.log.high_watermark();
        let next = || self.log.env.storage.open(&self.log.dir.join(name::log(end)), Open::Read);
        Ok(has_batch_at(active.file(Open::Read).cloned(), active.written())?
            || end != active.base() && has_batch_at(next(), 0)?)
    }

    /// Makes all known records durable.
    pub(super) fn sync(&self) -> Result<()> {
        snapshot::sync_unproven(self.log, self.saved_offset(RECOVERY_POINTS)?.unwrap_or(0))
    }

    /// Returns true if there are records after the known end but no committed end, although these settings
    /// require one. The settings may have changed.
    pub(crate) fn lacks_committed_end(&self) -> bool {
        self.follow.state.lock().lacks_committed_end
    }

    /// Picks up new batches, checks the names if their last check is `names_age` old, and reopens the files if
    /// either finds that necessary. Returns an error once the topic was deleted, or replaced by an older copy.
    fn refresh_locked(&self, state: &mut FollowerProgress, names_age: Duration) -> Result<()> {
        // An earlier check has found that the directory no longer belongs to this topic.
        if state.gone {
            return Err(self.deleted());
        }
        if state.is_replaced {
            return Err(self.replaced());
        }
        let is_listing_due = self.log.env.clock.monotonic().saturating_sub(state.compared_at) >= names_age;
        if is_listing_due || state.is_checkpoint {
            // Close `logstead-committed`, so that it is opened again: the name may now lead to another file. A
            // checkpoint needs this every time, because an update of it replaces files under their names.
            state.committed_file = None;
        }
        let reload = match self.take_new_batches(state) {
            Ok(None) if is_listing_due => self.compare_names(state),
            other => other,
        };
        let refreshed = match reload {
            Ok(None) => Ok(()),
            Ok(Some(why)) => self.reload(state, why),
            Err(error) if error.is_moved() => self.reload(state, Reload::Moved),
            Err(error) => Err(error),
        };
        // The files of a topic that is being deleted or created again can look damaged.
        if refreshed.as_ref().is_err_and(|error| !error.is_passing()) {
            self.check_identity(state)?;
        }
        refreshed
    }

    /// Publishes the batches after the known end, or returns why the files must be opened again.
    fn take_new_batches(&self, state: &mut FollowerProgress) -> Result<Option<Reload>> {
        // Both flags are determined anew below.
        state.has_committed_end = false;
        state.lacks_committed_end = false;
        // A broker publishes no committed end, and `ReadVisibility::Written` ignores it. So take all complete batches
        // in the file.
        if !self.log.is_created_here || self.log.env.has_visibility(ReadVisibility::Written) {
            return self.take_written(state);
        }
        // A checkpoint is left out, because its `logstead-committed` is opened by name at every check.
        let opens_by_name = state.committed_file.is_none() && !state.is_checkpoint;
        let content = self.read_committed_file(state)?;
        state.has_committed_end = matches!(content, FileContent::At(_));
        match content {
            // `logstead-committed` was just opened by name, so its end may belong to a directory that has replaced the
            // one of the open segment.
            FileContent::At(_) if opens_by_name && self.has_lost_active() => Ok(Some(Reload::Moved)),
            FileContent::At(committed) => self.take_committed(state, committed),
            FileContent::Absent if self.log.config().durability == Durability::Disk => {
                // The writer creates this file before the first record, unless that failed.
                let active = self.log.segments.last();
                state.lacks_committed_end =
                    active.is_some_and(|active| active.is_outgrown().unwrap_or(false));
                Ok(None)
            }
            // The end is torn or damaged, so nothing new is known to be committed.
            FileContent::Unreadable => Ok(None),
            FileContent::Absent | FileContent::Empty => self.take_written(state),
        }
    }

    fn has_lost_active(&self) -> bool {
        self.log.segments.last().is_some_and(|active| active.check_name().is_err())
    }

    /// Returns true if the last known batch was overwritten in the open file of the active segment.
    fn is_overwritten(&self, state: &FollowerProgress) -> Result<bool> {
        let (Some(last_batch), Some(active)) = (state.last, self.log.segments.last()) else {
            return Ok(false);
        };
        last_batch.is_overwritten(&active)
    }

    /// Reads `logstead-committed`, and keeps it open for the next call unless the read fails.
    fn read_committed_file(&self, state: &mut FollowerProgress) -> Result<FileContent> {
        let file = match &state.committed_file {
            Some(file) => file,
            None => match self.log.env.storage.open(&self.log.dir.join(FILE_NAME), Open::Read) {
                Ok(file) => state.committed_file.insert(file),
                Err(error) if error.is_not_found() => return Ok(FileContent::Absent),
                Err(error) => return Err(error),
            },
        };
        let content = FileContent::read(file.as_ref());
        if content.is_err() {
            state.committed_file = None;
        }
        content
    }

    /// Publishes the batches up to the writer's committed end. Returns why the files must be opened again if that end
    /// does not continue the active segment.
    fn take_committed(&self, state: &mut FollowerProgress, committed: Committed) -> Result<Option<Reload>> {
        if committed.end_offset <= self.log.high_watermark() {
            return Ok(None);
        }
        let Some(active) = self.log.segments.last() else { return Ok(Some(Reload::Names)) };
        let known_bytes = active.written();
        let committed_bytes = u64::from(committed.position);
        // Reopen if the end is in another segment, or the offset has advanced without the position. A file that is too
        // short for its committed end was replaced by another one.
        if committed.segment_base != active.base()
            || committed_bytes <= known_bytes
            || active.file(Open::Read)?.len()? < committed_bytes
        {
            return Ok(Some(Reload::Names));
        }
        if self.is_overwritten(state)? {
            return Ok(Some(Reload::Moved));
        }
        if known_bytes == 0 {
            // An empty segment's file may have been opened by name only now, so it could belong to a later topic.
            self.check_identity(state)?;
        }
        // Checksums are not verified here, because every read verifies them.
        let verify_crcs = false;
        let scanned = self.add_batches(&active, known_bytes..committed_bytes, verify_crcs)?;
        if (scanned.end, scanned.next_offset) != (committed_bytes, committed.end_offset) {
            // These batches are committed but damaged. Reads report them and continue after them.
            active.set_damaged();
        }
        state.last = scanned.last.or(state.last);
        active.set_end(committed_bytes);
        active.set_next_offset(committed.end_offset);
        self.publish(committed.end_offset);
        Ok(None)
    }

    /// Without a committed end: verifies and publishes all complete batches after the known end. Returns why the files
    /// must be opened again if the segment was truncated or replaced, or a next one exists.
    fn take_written(&self, state: &mut FollowerProgress) -> Result<Option<Reload>> {
        let Some(active) = self.log.segments.last() else { return Ok(Some(Reload::Names)) };
        let file = match active.file(Open::Read) {
            // If there is no file, nothing was ever written.
            Err(error) if error.is_not_found() && active.written() == 0 => return Ok(None),
            file => file?,
        };
        let known_bytes = active.written();
        let file_len = file.len()?;
        // A file that has shrunk was truncated. One that has grown may have been truncated and written again.
        if file_len < known_bytes || (file_len > known_bytes && self.is_overwritten(state)?) {
            return Ok(Some(Reload::Truncated));
        }
        if file_len > known_bytes {
            if known_bytes == 0 {
                // An empty segment's file may have been opened by name only now, so it could belong to a later topic.
                self.check_identity(state)?;
            }
            let verify_crcs = true;
            let scanned = self.add_batches(&active, known_bytes..file_len, verify_crcs)?;
            if let Some(last) = scanned.last {
                state.last = Some(last);
                active.set_end(scanned.end);
                self.publish(scanned.next_offset);
            }
        }
        // When another process updates a checkpoint, it replaces files under their names. So the open file does not
        // grow, and new records show only in the file that now has its name.
        if state.is_checkpoint && file_len == known_bytes && self.is_longer_by_name(&active, file_len)? {
            return Ok(Some(Reload::Names));
        }
        let end = self.log.high_watermark();
        // Bytes after the last whole batch are still being written, or damaged, and the log ends there.
        if end == active.base() || active.written() < file_len {
            return Ok(None);
        }
        // If the writer has rolled, the next segment is named after the end of this one.
        let next = if_found(self.log.env.storage.open(&self.log.dir.join(name::log(end)), Open::Read))?;
        Ok(next.map(|_| Reload::Names))
    }

    /// Returns true if the name of a segment leads to a longer file than the open one.
    fn is_longer_by_name(&self, segment: &Segment, len: u64) -> Result<bool> {
        Ok(self.log.env.storage.open(&segment.path(), Open::Read)?.len()? > len)
    }

    /// Scans and indexes the batches in `bytes`, up to the first one that is incomplete or has wrong offsets. Verifies
    /// their checksums if `verify_crcs` is set.
    fn add_batches(&self, active: &Segment, bytes: Range<u64>, verify_crcs: bool) -> Result<NewBatches> {
        let mut scanned = NewBatches { end: bytes.start, next_offset: self.log.high_watermark(), last: None };
        let mut scan = active.scan(active.file(Open::Read)?.as_ref(), bytes.start, bytes.end);
        loop {
            let step = if verify_crcs { scan.next()? } else { scan.next_header()? };
            match step {
                ScanStep::Batch { position, header }
                    if self.follows(active, &header, scanned.next_offset) =>
                {
                    active.note(position, &header);
                    scanned = NewBatches {
                        end: scan.position(),
                        next_offset: header.next_offset(),
                        last: Some(LastBatch::new(active, position, &header)),
                    };
                }
                _ => return Ok(scanned),
            }
        }
    }

    /// Returns true if a batch may come at the offset `next` in the active segment. A broker's log may have gaps.
    fn follows(&self, active: &Segment, header: &BatchHeader, next: Offset) -> bool {
        let in_reach = header.last_offset() - active.base() <= Offset::from(i32::MAX);
        let is_next =
            if self.log.is_created_here { header.base_offset == next } else { header.base_offset >= next };
        in_reach && is_next
    }

    /// Remembers the last batch, to detect later if the log was truncated or replaced.
    fn remember_last(&self, state: &mut FollowerProgress) -> Result<()> {
        let Some(segment) = self.log.segments.all().into_iter().rfind(|segment| segment.written() > 0) else {
            state.last = None;
            return Ok(());
        };
        let last_offset = self.log.high_watermark() - 1;
        state.last = match segment.find(last_offset) {
            // A damaged header claims offsets that the writer will give to another batch.
            Ok(Some(found)) if found.header.last_offset() > last_offset => None,
            Ok(Some(found)) => Some(LastBatch::new(&segment, found.position, &found.header)),
            // The writer may have deleted or compacted a sealed segment. If the error has another cause, a read of that
            // segment reports it.
            Err(_) if segment.is_sealed() => None,
            Err(Fault::Disk(error)) => return Err(error),
            Ok(None) | Err(Fault::Bytes { .. }) => None,
        };
        Ok(())
    }

    fn publish(&self, end: Offset) {
        self.log.ends.log_end.store(end, Ordering::SeqCst);
        self.log.ends.high_watermark.store(end, Ordering::SeqCst);
    }

    /// Returns why the files must be opened again if those in the directory differ from the known segments, or `None`
    /// if they match. Also adopts a new log start.
    fn compare_names(&self, state: &mut FollowerProgress) -> Result<Option<Reload>> {
        state.compared_at = self.log.env.clock.monotonic();
        let earlier_agreement = state.agreement.take();
        // Check first that the topic was not deleted, because its changed files would be taken for the result of a
        // compaction below.
        self.check_identity(state)?;
        // The manifest is `logstead-cleaned`. It counts the exchanges of segments, and names the one that is under way
        // (`swap`).
        let storage = self.log.env.storage.as_ref();
        let known_manifest = self.log.compaction.cleaned();
        let manifest = known_manifest.reread(storage, &self.log.dir)?;
        // Only these two fields are compared, because the others are unknown if the manifest is lost.
        if (manifest.exchanges, manifest.swap) != (known_manifest.exchanges, known_manifest.swap) {
            return Ok(Some(Reload::Moved));
        }
        let agreement =
            Agreement { stamp: storage.dir_stamp(&self.log.dir), has_committed_end: state.has_committed_end };
        let has_same_names = agreement.stamp.is_some() && earlier_agreement == Some(agreement);
        if has_same_names && self.has_last_batch(state) {
            state.agreement = earlier_agreement;
            return Ok(None);
        }
        let entries = self.list(state)?;
        if self.has_lost_active() {
            return Ok(Some(Reload::Moved));
        }
        if self.is_overwritten(state)? {
            // Batches below a committed end are final, so in that case the files were replaced. Without a committed
            // end, the writer may have truncated its log and written it again.
            return Ok(Some(if state.has_committed_end { Reload::Moved } else { Reload::Truncated }));
        }
        let has_whole_start = self.adopt_changed_log_start(state, &entries)?;
        if self.differs_from_listing(state, entries)? {
            return Ok(Some(Reload::Names));
        }
        state.agreement = has_whole_start.then_some(agreement);
        Ok(None)
    }

    /// Returns true if the last known batch is still in its file. A copy over the files changes no name.
    fn has_last_batch(&self, state: &FollowerProgress) -> bool {
        let Some(last_batch) = state.last else { return true };
        let located = self.log.segments.of(last_batch.segment_base);
        located.is_some_and(|located| matches!(last_batch.is_overwritten(&located.segment), Ok(false)))
    }

    /// Adopts a new log start from the writer's files in `entries`, but not beyond the records that are known here.
    /// Returns false if a later check has to adopt more.
    fn adopt_changed_log_start(&self, state: &mut FollowerProgress, entries: &[Entry]) -> Result<bool> {
        let mut stored_start = 0;
        if entries.iter().any(|entry| entry.name == start::FILE_NAME) {
            let read = start::read_start(self.log.env.storage.as_ref(), &self.log.dir);
            stored_start = corrupt_is_none(read)?.unwrap_or(0);
            let new_start = stored_start.min(self.log.high_watermark());
            self.log.ends.log_start.fetch_max(new_start, Ordering::AcqRel);
        }
        // When the log start moves, the writer changes `leader-epoch-checkpoint` before `log-start-offset-checkpoint`.
        // So a new version of the epoch file triggers `adopt_log_start`. The version is remembered only if both files
        // agree, so that the next check tries again if they do not.
        let epoch_file = entries.iter().find(|entry| entry.name == LEADER_EPOCHS);
        let epoch_file_version = epoch_file.map(|entry| (entry.file, entry.modified_ms));
        if epoch_file_version != state.epoch_file_version && self.adopt_log_start()? {
            state.epoch_file_version = epoch_file_version;
        }
        Ok(self.log.log_start() >= stored_start && state.epoch_file_version == epoch_file_version)
    }

    /// Returns true if the `.log` files in `entries` do not match the known segments: one is missing, shorter or
    /// replaced, or a later one exists.
    fn differs_from_listing(&self, state: &FollowerProgress, entries: Vec<Entry>) -> Result<bool> {
        let listed =
            Vec::from_iter(name::logs_among(&entries).into_iter().map(|(base, log)| (base, log.len)));
        let segments = self.log.segments.all();
        let last_base = segments.last().map_or(-1, |last| last.base());
        // If the writer publishes its end in `logstead-committed`, a later segment counts only when that end reaches
        // it, so it is ignored here.
        let has_later_segment =
            !state.has_committed_end && listed.last().is_some_and(|(base, _)| *base > last_base);
        for segment in &segments {
            let index = listed.binary_search_by_key(&segment.base(), |(base, _)| *base).ok();
            let is_as_known = match index.and_then(|index| listed.get(index)) {
                Some((_, len)) if segment.is_sealed() => *len >= segment.written(),
                // The open file's length is read after the listing, so it is at least the listed one, unless the name
                // now belongs to another file.
                Some((_, len)) => *len <= segment.written() || segment.file(Open::Read)?.len()? >= *len,
                // The file does not exist. That is correct if nothing was written to it.
                None => segment.written() == 0,
            };
            if !is_as_known {
                return Ok(true);
            }
        }
        Ok(has_later_segment)
    }

    /// Adopts the log start from the writer's files. Returns false if they disagree, which they do while the writer is
    /// changing them.
    fn adopt_log_start(&self) -> Result<bool> {
        let epochs = corrupt_is_none(
            read_epochs(self.log.env.storage.as_ref(), &self.log.dir.join(LEADER_EPOCHS)).map(Some),
        )?;
        // The first leader epoch begins at the log start. Only if that has advanced are the other files read.
        let first_epoch_start =
            epochs.as_ref().and_then(|epochs| epochs.first()).map_or(0, |(_, start)| *start);
        if first_epoch_start <= self.log.log_start() {
            return Ok(true);
        }
        let saved_start = self.saved_offset(LOG_STARTS)?;
        let hints = OpenHints {
            log_start: saved_start,
            is_created_here: self.log.is_created_here,
            ..OpenHints::default()
        };
        let bounds = SavedBounds::read(self.log.env.storage.as_ref(), &self.log.dir, &hints, Listing::Once)?;
        let start = bounds.start.unwrap_or(0);
        // The new start may be after the last record that is known here.
        self.log.ends.log_start.fetch_max(start.min(self.log.high_watermark()), Ordering::AcqRel);
        // The files agree if the whole new start was adopted, and the store's offset file has caught up with the
        // epochs.
        Ok(self.log.log_start() >= start && saved_start.unwrap_or(0) >= first_epoch_start)
    }

    /// Returns what one of the store's offset files says about this partition.
    fn saved_offset(&self, file: &str) -> Result<Option<Offset>> {
        let offsets = read_offsets(self.log.env.storage.as_ref(), &self.log.env.root.join(file));
        let key = (self.log.topic.to_string(), self.log.partition);
        corrupt_is_none(offsets.map(|offsets| offsets.get(&key).copied()))
    }

    fn identity(&self) -> Result<Option<Vec<u8>>> {
        read_small(self.log.env.storage.as_ref(), &self.log.dir.join("partition.metadata"))
    }

    /// Returns an error if the directory belongs to another topic with the same name. Must be called after
    /// opening files by name, and before using their content.
    fn check_identity(&self, state: &mut FollowerProgress) -> Result<()> {
        if state.identity.is_none() || state.identity == self.identity()? {
            return Ok(());
        }
        state.gone = true;
        Err(self.deleted())
    }

    fn identity_file(&self) -> Option<((u64, u64), i64)> {
        let file = self.log.env.storage.open(&self.log.dir.join("partition.metadata"), Open::Read).ok()?;
        Some((file.id(), file.modified_ms().ok()?))
    }

    /// Returns true if a truncation can explain that known records are missing. That is always so in a broker's log. In
    /// other logs it is so if a recovery may have truncated records that were not durable yet, and the directory is
    /// still the same. If this returns false, missing records mean that the directory was replaced.
    fn may_be_truncated(&self, state: &FollowerProgress) -> bool {
        let log = self.log;
        let reads_only_durable =
            log.config().durability == Durability::Disk && log.env.has_visibility(ReadVisibility::Committed);
        if !log.is_created_here {
            return true;
        }
        let may_lose_records = !reads_only_durable || state.is_checkpoint;
        may_lose_records && state.identity_file == self.identity_file()
    }

    #[cold]
    fn replaced(&self) -> Error {
        let why = format!(
            "{}-{} was replaced by an older copy, which lacks records that this reader has seen; open the store again",
            self.log.topic, self.log.partition
        );
        ErrorKind::NotAStore { path: self.log.env.root.clone(), why }.into()
    }

    fn deleted(&self) -> Error {
        ErrorKind::TopicDeleted { topic: self.log.topic.to_string() }.into()
    }

    /// Returns true if the directory no longer belongs to this topic.
    pub(crate) fn is_gone(&self) -> bool {
        self.follow.state.lock().gone
    }

    /// Reopens the files, and replaces the segments, the producer state and the offsets of the log. Retries while the
    /// writer is moving files. If that lasts too long, the log stays unchanged, and the next check lists the directory
    /// again.
    fn reload(&self, state: &mut FollowerProgress, why: Reload) -> Result<()> {
        state.agreement = None;
        for _ in 0..ATTEMPTS {
            // A checkpoint is incomplete while another process updates it, so the known segments are kept.
            if state.is_checkpoint && checkpoint::is_unfinished(&self.log.env) {
                return Ok(());
            }
            let hints = self.hints(why)?;
            let config = self.log.config();
            let opened = Opening::new(
                &self.log.env,
                &self.log.topic,
                self.log.partition,
                &config,
                hints,
                &self.log.source.pins,
            )
            .and_then(|mut opening| Ok((opening.segments()?, opening)));
            let ((segments, log_end), mut opening) = match opened {
                // The writer is exchanging segments, so those that were found are not the whole log.
                Ok((_, opening)) if opening.is_in_flux() => {
                    std::thread::sleep(PAUSE);
                    continue;
                }
                Ok(opened) => opened,
                Err(error) if error.is_moved() => {
                    // The listing is not used. `list` returns an error if the directory is gone, because the topic was
                    // deleted.
                    self.list(state)?;
                    std::thread::sleep(PAUSE);
                    continue;
                }
                Err(error) => return Err(error),
            };
            // Check that the files still have the last batch that was seen.
            let is_shorter = log_end < self.log.high_watermark();
            let has_lost = match state.last {
                Some(last_batch) => last_batch.is_lost(&opening, &segments, is_shorter)?,
                None => false,
            };
            if state.is_checkpoint && checkpoint::is_unfinished(&self.log.env) {
                // An update of the checkpoint has started meanwhile, so the segments that were found may be incomplete.
                return Ok(());
            }
            self.check_identity(state)?;
            state.is_replaced |= has_lost && !self.may_be_truncated(state);
            if state.is_replaced {
                return Err(self.replaced());
            }
            // If the end that the writer has published is before the known end, keep the known segments, because the
            // high watermark must not move back.
            if opening.is_limited() && is_shorter {
                return Ok(());
            }
            // Adopt what was found.
            let log_start = opening.log_start(&segments)?;
            // The old state of the producers refers to segments that may be gone.
            self.log.producers.replace(opening.producers(&segments, log_start, log_end)?);
            let is_truncated = why == Reload::Truncated || has_lost;
            if is_truncated {
                self.log.key_index.distrust();
            }
            // After a swap or a truncation no segment is reused, because a new one may have the same base and length as
            // the one that it replaces.
            let is_exchanged = opening.bounds.cleaned.exchanges != self.log.compaction.cleaned().exchanges;
            let reuses_unchanged = why == Reload::Names && !is_exchanged && !is_truncated;
            self.log.compaction.set_cleaned(opening.bounds.cleaned);
            self.replace_segments(segments, reuses_unchanged, is_exchanged);
            self.log.ends.log_start.fetch_max(log_start, Ordering::AcqRel);
            self.publish(log_end);
            if is_truncated {
                self.log.renew_id();
            }
            state.reloads += 1;
            state.committed_file = None;
            // Read the log start again: the hints are older than the listing, which may have caught a deletion halfway.
            self.adopt_log_start()?;
            return self.remember_last(state);
        }
        // All attempts have failed. This makes a listing of the directory due.
        state.compared_at = Duration::ZERO;
        Ok(())
    }

    /// Lists the directory. If it is gone, so is the topic.
    fn list(&self, state: &mut FollowerProgress) -> Result<Vec<Entry>> {
        match self.log.env.storage.list(&self.log.dir) {
            Err(error) if error.is_not_found() => {
                state.gone = true;
                Err(self.deleted())
            }
            entries => entries,
        }
    }

    /// Returns the hints for reopening. Their recovery point says up to where the batches need no new check: up to the
    /// records that were read so far, or after a truncation only up to the offset in
    /// `recovery-point-offset-checkpoint`.
    fn hints(&self, why: Reload) -> Result<OpenHints> {
        Ok(OpenHints {
            recovery_point: match why {
                // Use the offset of the last record, not the offset after it, so that the end of that record's segment
                // is checked again.
                Reload::Names | Reload::Moved => Some(self.log.high_watermark().saturating_sub(1)),
                Reload::Truncated => self.saved_offset(RECOVERY_POINTS)?,
            },
            log_start: self.saved_offset(LOG_STARTS)?,
            clean: false,
            is_created_here: self.log.is_created_here,
            cleaned_to: self.log.compaction.cleaned_to(),
        })
    }

    fn replace_segments(&self, segments: Vec<Arc<Segment>>, reuses_unchanged: bool, is_exchanged: bool) {
        if let Some(last) = segments.last() {
            self.log.writer.set_active(last);
            // These segments would keep removed files open.
            self.follow.recent.lock().clear();
        }
        self.log.segments.take_over(segments, reuses_unchanged, || {
            if is_exchanged {
                self.log.compaction.note_rewrite();
            }
        });
    }

    /// Notes that a segment was read, to limit the memory of indexes. The index of a sealed segment that uses no memory
    /// maps is held in memory. At most `INDEXES_MAX` such segments are listed in `recent`, and when there are more, the
    /// one that was added first drops its index.
    pub(super) fn record_read(&self, segment: &Arc<Segment>) {
        let is_mapped = segment.maps() && self.log.env.memory_maps;
        if !segment.is_sealed() || is_mapped {
            return;
        }
        let mut recent = self.follow.recent.lock();
        if recent.iter().any(|other| Arc::ptr_eq(other, segment)) {
            return;
        }
        recent.push_back(Arc::clone(segment));
        if recent.len() > INDEXES_MAX
            && let Some(oldest) = recent.pop_front()
        {
            oldest.evict_index();
        }
    }
}

/// Opens a log by calling `open`. In a read-only store, the call is repeated while another process moves the files
/// within the directory of the partition, or updates the checkpoint that this store is.
pub(super) fn while_moving<T>(
    env: &LogEnv,
    (topic, partition): (&str, i32),
    open: impl Fn() -> Result<T>,
) -> Result<T> {
    if !env.is_read_only() {
        return open();
    }
    let dir = env.root.join(format!("{topic}-{partition}"));
    // Waiting does not bring back the directory of a deleted topic.
    let is_gone = || env.storage.list(&dir).is_err_and(|error| error.is_not_found());
    let mut attempts_left = ATTEMPTS;
    loop {
        attempts_left -= 1;
        let was_unfinished = checkpoint::is_unfinished(env);
        let opened = open();
        // A checkpoint is unfinished during its update. Check that before and after the open, because an update that
        // has started meanwhile can make the opened log incomplete.
        let is_unfinished = was_unfinished || checkpoint::is_unfinished(env);
        let may_succeed_later = is_unfinished || opened.as_ref().is_err_and(Error::is_moved) && !is_gone();
        if !may_succeed_later {
            return opened;
        }
        if attempts_left == 0 {
            return if is_unfinished { Err(checkpoint::unfinished(&env.root)) } else { opened };
        }
        std::thread::sleep(PAUSE);
    }
}

/// Returns true if the file exists, and has more than preallocated zeros at `position`.
fn has_batch_at(file: Result<Arc<dyn File>>, position: u64) -> Result<bool> {
    let mut header = [0; BATCH_HEADER_BYTES];
    let Some(file) = if_found(file)? else { return Ok(false) };
    file.read_at(&mut header, position).map(|_| header.iter().any(|byte| *byte != 0))
}

/// A small file that is damaged counts as missing.
fn corrupt_is_none<T>(result: Result<Option<T>>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_corrupt() => Ok(None),
        other => other,
    }
}
