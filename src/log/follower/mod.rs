//! Follows a log that another process writes, in a store that was opened read-only.
//!
//! If the writer publishes a committed end (`logstead-committed`, in `Disk` topics created by this crate), a
//! check takes it over: the bytes below it are there, durable and final. Otherwise (`PageCache` topics, a
//! broker's directory), or if the reader wants all that was written, a check takes every whole batch after
//! the last one, with a valid checksum. For a new segment, and for anything else that is not a simple
//! continuation, the files are opened again.
//!
//! Invariants:
//! - No file is written or renamed, and no lock makes the writer wait.
//! - Records of a later topic with the same name are never taken for those of this one.
//! - If a committed end is published, the high watermark never passes it and never moves back.
//! - If not, a writer may cut its log after a crash, and then the high watermark moves back with the log.
//! - If the files are replaced by a copy that lacks the last known batch, every later check returns an error.
//! - Only files that no recovery can cut are mapped: closed ones below a published committed end.
//! - While there are readers, the names in the directory and the log's start are checked at least once a
//!   second.
//! - In a checkpoint, files are replaced under their names, so each check opens them by name. While a refresh
//!   replaces segments by compacted ones, a reader keeps the segments that it has.

mod last_batch;
pub(super) mod snapshot;
pub(super) mod watcher;

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::flush::committed_file::{Committed, FILE_NAME, FileContent};
use super::offset_files::{LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS, read_epochs, read_offsets};
use super::recovery::marks::{Listing, Marks};
use super::recovery::open::Opening;
use super::recovery::start;
use super::{Log, LogEnv, OpenHints, checkpoint, compact};
use crate::error::{Error, ErrorKind, Result};
use crate::record::BatchHeader;
use crate::segment::name::{self, SegmentFile};
use crate::segment::{Fault, Segment, Step};
use crate::storage::{Entry, File, Open, read_small};
use crate::sync::{Arc, AtomicBool, Mutex, Ordering, Rank};
use crate::types::{Durability, Offset, ReadVisibility};
use last_batch::LastBatch;

/// How long the names in a directory are not checked again while a reader is active.
pub(super) const NAMES_AGE: Duration = Duration::from_secs(1);

/// The same while readers only wait, and the system should report every change.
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
    /// The closed segments that were read last, whose indexes may be in memory.
    recent: Mutex<VecDeque<Arc<Segment>>>,
}

impl Default for FollowerState {
    fn default() -> Self {
        FollowerState {
            state: Mutex::ranked(Rank::Follow, FollowerProgress::default()),
            announced: AtomicBool::new(false),
            recent: Mutex::ranked(Rank::RecentSegments, VecDeque::new()),
        }
    }
}

#[derive(Debug, Default)]
struct FollowerProgress {
    slot: Option<Arc<dyn File>>,
    /// Whether a committed end was published at the last check.
    has_committed_end: bool,
    /// Whether there are records but no committed end, although there should be one.
    lacks_committed_end: bool,
    last: Option<LastBatch>,
    /// When the names in the directory were last compared, on the monotonic clock.
    compared_at: Duration,
    /// The content of `partition.metadata`. It is different for a later topic with the same name.
    identity: Option<Vec<u8>>,
    /// That file and the time of its last write. They are different in a copy.
    identity_file: Option<((u64, u64), i64)>,
    /// The leader epoch file (file and time of its last write) from which the log's start was read.
    start_of: Option<((u64, u64), i64)>,
    /// Whether the store is a checkpoint, whose files are replaced under their names.
    is_copy: bool,
    /// Whether the directory no longer belongs to this topic.
    gone: bool,
    /// Whether the directory was replaced by one that lacks known records.
    is_replaced: bool,
    /// How often the files were opened again.
    reloads: u64,
}

/// How far new batches were read.
struct NewBatches {
    end: u64,
    next_offset: Offset,
    last: Option<LastBatch>,
}

/// Why the files must be opened again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reload {
    /// There are other segments. What is known about the remaining ones is still true.
    Names,
    /// The name of an open file now leads to another file.
    Moved,
    /// The log was cut, so records that were read may be gone.
    Cut,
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

    /// Prepares a log that was just opened.
    pub(super) fn begin(&self) -> Result<()> {
        let env = &self.log.env;
        let _frozen = env.freeze_clock();
        let mut state = self.follow.state.lock();
        state.compared_at = env.clock.monotonic();
        state.is_copy = checkpoint::is_finished(env.storage.as_ref(), &env.root)?.is_some();
        state.identity = self.identity()?;
        state.identity_file = self.identity_file();
        // The start that the store read when it was opened may be outdated.
        self.take_start()?;
        self.remember_last(&mut state)
    }

    /// Called after a read has failed. Returns true if it should be repeated, because the writer has moved, replaced
    /// or cut files meanwhile. If a checkpoint is being refreshed, this waits for a moment.
    #[cold]
    pub(super) fn reload_after(&self, error: &Error, is_last_attempt: bool) -> Result<bool> {
        let env = &self.log.env;
        if !error.is_moved() && !matches!(error.kind(), ErrorKind::Corrupt { .. }) {
            return Ok(false);
        }
        let _frozen = env.freeze_clock();
        let mut state = self.follow.state.lock();
        let reloads = state.reloads;
        if error.is_moved() {
            self.reload(&mut state, Reload::Moved)?;
        } else {
            self.refresh_locked(&mut state, Duration::ZERO)?;
        }
        if state.reloads != reloads {
            return Ok(true);
        }
        if !(error.is_moved() && state.is_copy && checkpoint::is_unfinished(env)) {
            return Ok(false);
        }
        if is_last_attempt {
            return Err(checkpoint::unfinished(&env.root));
        }
        drop(state);
        std::thread::sleep(PAUSE);
        Ok(true)
    }

    /// Takes over what the writer has done since the last check.
    pub(super) fn refresh(&self) -> Result<()> {
        self.refresh_within(NAMES_AGE)
    }

    /// Returns an error if the files no longer have the records that were read, so that no position may be committed.
    pub(crate) fn check_not_replaced(&self) -> Result<()> {
        self.refresh_within(Duration::ZERO)
    }

    /// Like [`Follower::refresh`]. Compares the names in the directory if the last comparison is `names_age` old.
    fn refresh_within(&self, names_age: Duration) -> Result<()> {
        let before = self.log.high_watermark();
        let looked = {
            let _frozen = self.log.env.freeze_clock();
            self.refresh_locked(&mut self.follow.state.lock(), names_age)
        };
        if self.log.high_watermark() != before || looked.is_err() {
            self.log.waiters.notify();
        }
        looked
    }

    /// Takes over the writer's changes if it has deleted or replaced a file that is open here. Otherwise nothing is
    /// read.
    pub(crate) fn release_deleted(&self) -> Result<()> {
        let has_lost_name = |segment: &Arc<Segment>| segment.check_name().is_err();
        let segments = self.log.segments.all();
        if segments.iter().any(has_lost_name) {
            self.refresh_within(Duration::ZERO)?;
        }
        Ok(())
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

    fn refresh_locked(&self, state: &mut FollowerProgress, names_age: Duration) -> Result<()> {
        if state.gone {
            return Err(self.deleted());
        }
        if state.is_replaced {
            return Err(self.replaced());
        }
        let compares = self.log.env.clock.monotonic().saturating_sub(state.compared_at) >= names_age;
        if compares || state.is_copy {
            // The name may now lead to another file.
            state.slot = None;
        }
        let reload = match self.take_new_batches(state) {
            Ok(None) if compares => self.compare_names(state),
            other => other,
        };
        match reload {
            Ok(None) => Ok(()),
            Ok(Some(why)) => self.reload(state, why),
            Err(error) if error.is_moved() => self.reload(state, Reload::Moved),
            Err(error) => Err(error),
        }
    }

    /// Adds what comes after the known end, or returns why the files must be opened again.
    fn take_new_batches(&self, state: &mut FollowerProgress) -> Result<Option<Reload>> {
        state.has_committed_end = false;
        state.lacks_committed_end = false;
        if !self.log.is_created_here || self.log.env.shows(ReadVisibility::Written) {
            return self.take_written(state);
        }
        let is_by_name = state.slot.is_none() && !state.is_copy;
        let slot = self.read_slot(state)?;
        state.has_committed_end = matches!(slot, FileContent::At(_));
        match slot {
            // This end may be that of another directory than the one with the open segment.
            FileContent::At(_) if is_by_name && self.has_lost_active() => Ok(Some(Reload::Moved)),
            FileContent::At(committed) => self.take_committed(state, committed),
            FileContent::Absent if self.log.config().durability == Durability::Disk => {
                // The writer creates this file before the first record, unless that failed.
                let active = self.log.segments.last();
                state.lacks_committed_end =
                    active.is_some_and(|active| active.is_outgrown().unwrap_or(false));
                Ok(None)
            }
            FileContent::Unreadable => Ok(None),
            FileContent::Absent | FileContent::Empty => self.take_written(state),
        }
    }

    fn has_lost_active(&self) -> bool {
        self.log.segments.last().is_some_and(|active| active.check_name().is_err())
    }

    /// Returns true if the open file of the active segment has other bytes in the place of the last known batch.
    fn is_overwritten(&self, state: &FollowerProgress) -> Result<bool> {
        state
            .last
            .zip(self.log.segments.last())
            .map_or(Ok(false), |(last, active)| last.is_overwritten(&active))
    }

    fn read_slot(&self, state: &mut FollowerProgress) -> Result<FileContent> {
        let file = match &state.slot {
            Some(file) => file,
            None => match self.log.env.storage.open(&self.log.dir.join(FILE_NAME), Open::Read) {
                Ok(file) => state.slot.insert(file),
                Err(error) if error.is_not_found() => return Ok(FileContent::Absent),
                Err(error) => return Err(error),
            },
        };
        let slot = FileContent::read(file.as_ref());
        if slot.is_err() {
            state.slot = None;
        }
        slot
    }

    fn take_committed(&self, state: &mut FollowerProgress, committed: Committed) -> Result<Option<Reload>> {
        if committed.end_offset <= self.log.high_watermark() {
            return Ok(None);
        }
        let Some(active) = self.log.segments.last() else { return Ok(Some(Reload::Names)) };
        let from = active.written();
        let to = u64::from(committed.position);
        // A file that is too short for its committed end was replaced by another one.
        if committed.segment_base != active.base() || to <= from || active.file(Open::Read)?.len()? < to {
            return Ok(Some(Reload::Names));
        }
        if self.is_overwritten(state)? {
            return Ok(Some(Reload::Moved));
        }
        if from == 0 {
            // The file may have been opened only now.
            self.check_identity(state)?;
        }
        // Checksums are not verified here, because every read verifies them.
        let noted = self.add_batches(&active, from..to, false)?;
        if (noted.end, noted.next_offset) != (to, committed.end_offset) {
            // These batches are committed but damaged. Reads report them and continue after them.
            active.set_damaged();
        }
        state.last = noted.last.or(state.last);
        active.set_end(to);
        active.ends_before(committed.end_offset);
        self.publish(committed.end_offset);
        Ok(None)
    }

    fn take_written(&self, state: &mut FollowerProgress) -> Result<Option<Reload>> {
        let Some(active) = self.log.segments.last() else { return Ok(Some(Reload::Names)) };
        let file = match active.file(Open::Read) {
            // If there is no file, nothing was ever written.
            Err(error) if error.is_not_found() && active.written() == 0 => return Ok(None),
            file => file?,
        };
        let from = active.written();
        let len = file.len()?;
        if len < from || (len > from && self.is_overwritten(state)?) {
            return Ok(Some(Reload::Cut));
        }
        if len > from {
            if from == 0 {
                // The file may have been opened only now.
                self.check_identity(state)?;
            }
            let noted = self.add_batches(&active, from..len, true)?;
            if let Some(last) = noted.last {
                state.last = Some(last);
                active.set_end(noted.end);
                self.publish(noted.next_offset);
            }
        }
        if state.is_copy && len == from && self.is_longer_by_name(&active, len)? {
            return Ok(Some(Reload::Names));
        }
        let end = self.log.high_watermark();
        // Bytes after the last whole batch are still being written, or damaged, and the log ends there.
        if end == active.base() || active.written() < len {
            return Ok(None);
        }
        // The next segment begins where this one ends.
        match self.log.env.storage.open(&self.log.dir.join(name::log(end)), Open::Read) {
            Ok(_) => Ok(Some(Reload::Names)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns true if the name of a segment leads to a longer file than the open one.
    fn is_longer_by_name(&self, segment: &Segment, len: u64) -> Result<bool> {
        Ok(self.log.env.storage.open(&segment.path(), Open::Read)?.len()? > len)
    }

    /// Counts the batches in `bytes`, up to the first one that is not whole or not in its place.
    fn add_batches(&self, active: &Segment, bytes: Range<u64>, checked: bool) -> Result<NewBatches> {
        let mut noted = NewBatches { end: bytes.start, next_offset: self.log.high_watermark(), last: None };
        let mut scan = active.scan(active.file(Open::Read)?.as_ref(), bytes.start, bytes.end);
        loop {
            match scan.next(checked)? {
                Step::Batch { position, header } if self.follows(active, &header, noted.next_offset) => {
                    active.note(position, &header);
                    noted = NewBatches {
                        end: scan.position(),
                        next_offset: header.next_offset(),
                        last: Some(LastBatch::new(active, position, &header)),
                    };
                }
                _ => return Ok(noted),
            }
        }
    }

    fn follows(&self, active: &Segment, header: &BatchHeader, next: Offset) -> bool {
        let in_reach = header.last_offset() - active.base() <= Offset::from(i32::MAX);
        let behind =
            if self.log.is_created_here { header.base_offset == next } else { header.base_offset >= next };
        in_reach && behind
    }

    /// Remembers the last batch, to detect later if the log was cut or replaced.
    fn remember_last(&self, state: &mut FollowerProgress) -> Result<()> {
        let Some(segment) = self.log.segments.all().into_iter().rfind(|segment| segment.written() > 0) else {
            state.last = None;
            return Ok(());
        };
        state.last = match segment.find(self.log.high_watermark() - 1) {
            Ok(Some(found)) => Some(LastBatch::new(&segment, found.position, &found.header)),
            // The writer may have deleted or compacted it. Other errors are returned to its readers.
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

    /// Checks whether the directory has other segments than the known ones.
    fn compare_names(&self, state: &mut FollowerProgress) -> Result<Option<Reload>> {
        state.compared_at = self.log.env.clock.monotonic();
        // This comes first, because the files of a deleted topic would look like those of another compaction.
        self.check_identity(state)?;
        let now = compact::readable(self.log.env.storage.as_ref(), &self.log.dir)?;
        let known = self.log.compaction.cleaned();
        // The other fields are not known if the file is lost.
        if (now.exchanges, now.swap) != (known.exchanges, known.swap) {
            return Ok(Some(Reload::Moved));
        }
        let entries = self.list(state)?;
        if self.has_lost_active() {
            return Ok(Some(Reload::Moved));
        }
        if self.is_overwritten(state)? {
            return Ok(Some(if state.has_committed_end { Reload::Moved } else { Reload::Cut }));
        }
        if entries.iter().any(|entry| entry.name == start::FILE_NAME) {
            let own = unreadable_is_none(start::read_start(self.log.env.storage.as_ref(), &self.log.dir))?;
            self.log
                .ends
                .log_start
                .fetch_max(own.unwrap_or(0).min(self.log.high_watermark()), Ordering::AcqRel);
        }
        // Of Kafka's two files, this one changes first when the start moves.
        let epochs = entries.iter().find(|entry| entry.name == LEADER_EPOCHS);
        let epochs = epochs.map(|entry| (entry.file, entry.modified_ms));
        if epochs != state.start_of && self.take_start()? {
            state.start_of = epochs;
        }
        let mut listed = Vec::new();
        for entry in entries {
            if let Some(SegmentFile::Log(base)) = SegmentFile::parse(&entry.name) {
                listed.push((base, entry.len));
            }
        }
        listed.sort_unstable();
        let known = self.log.segments.all();
        let last = known.last().map_or(-1, |last| last.base());
        // If a committed end is published, later segments do not count yet.
        let is_longer = !state.has_committed_end && listed.last().is_some_and(|(base, _)| *base > last);
        for segment in &known {
            let found = listed.binary_search_by_key(&segment.base(), |(base, _)| *base).ok();
            let is_as_known = match found.and_then(|found| listed.get(found)) {
                Some((_, len)) if segment.is_sealed() => *len >= segment.written(),
                // The length of the open file is read after that of the name, so it is at least as long,
                // unless it is another file.
                Some((_, len)) => *len <= segment.written() || segment.file(Open::Read)?.len()? >= *len,
                // The file does not exist. That is correct if nothing was written to it.
                None => segment.written() == 0,
            };
            if !is_as_known {
                return Ok(Some(Reload::Names));
            }
        }
        Ok(if is_longer { Some(Reload::Names) } else { None })
    }

    /// Takes over the log's start from the writer's files. Returns false if they disagree, because the writer
    /// may be changing them.
    fn take_start(&self) -> Result<bool> {
        let epochs = unreadable_is_none(
            read_epochs(self.log.env.storage.as_ref(), &self.log.dir.join(LEADER_EPOCHS)).map(Some),
        )?;
        let first = epochs.as_ref().and_then(|epochs| epochs.first()).map_or(0, |(_, start)| *start);
        if first <= self.log.log_start() {
            return Ok(true);
        }
        let saved = self.saved_offset(LOG_STARTS)?;
        let hints =
            OpenHints { log_start: saved, is_created_here: self.log.is_created_here, ..OpenHints::default() };
        let marks = Marks::read(self.log.env.storage.as_ref(), &self.log.dir, &hints, Listing::Once)?;
        let start = marks.start.unwrap_or(0);
        // The new start may be after the last record that is known here.
        self.log.ends.log_start.fetch_max(start.min(self.log.high_watermark()), Ordering::AcqRel);
        Ok(self.log.log_start() >= start && saved.unwrap_or(0) >= first)
    }

    /// Returns what one of the store's offset files says about this partition.
    fn saved_offset(&self, file: &str) -> Result<Option<Offset>> {
        let offsets = read_offsets(self.log.env.storage.as_ref(), &self.log.env.root.join(file));
        let key = (self.log.topic.to_string(), self.log.partition);
        unreadable_is_none(offsets.map(|offsets| offsets.get(&key).copied()))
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

    /// Returns true if a recovery or a broker may have cut off known records: they need not have been durable, and the
    /// directory is still the same.
    fn may_be_cut(&self, state: &FollowerProgress) -> bool {
        let log = self.log;
        let shows_durable =
            log.config().durability == Durability::Disk && log.env.shows(ReadVisibility::Committed);
        !log.is_created_here
            || (!shows_durable || state.is_copy) && state.identity_file == self.identity_file()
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

    /// Opens the files again and continues with their content. While another process moves them, nothing
    /// changes here, and the next check comes soon.
    fn reload(&self, state: &mut FollowerProgress, why: Reload) -> Result<()> {
        for _ in 0..ATTEMPTS {
            if state.is_copy && checkpoint::is_unfinished(&self.log.env) {
                return Ok(());
            }
            let hints = self.hints(why)?;
            let config = self.log.config();
            let found = Opening::new(
                &self.log.env,
                &self.log.topic,
                self.log.partition,
                &config,
                hints,
                &self.log.source.pins,
            )
            .and_then(|mut opening| Ok((opening.segments()?, opening)));
            let ((segments, next), mut opening) = match found {
                Ok((_, opening)) if opening.is_in_flux() => {
                    std::thread::sleep(PAUSE);
                    continue;
                }
                Ok(found) => found,
                Err(error) if error.is_moved() => {
                    self.list(state)?;
                    std::thread::sleep(PAUSE);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let is_shorter = next < self.log.high_watermark();
            let has_lost =
                state.last.map_or(Ok(false), |last| last.is_lost(&opening, &segments, is_shorter))?;
            if state.is_copy && checkpoint::is_unfinished(&self.log.env) {
                // A refresh has started meanwhile, so the segments that were found may be incomplete.
                return Ok(());
            }
            self.check_identity(state)?;
            state.is_replaced |= has_lost && !self.may_be_cut(state);
            if state.is_replaced {
                return Err(self.replaced());
            }
            if opening.is_limited() && is_shorter {
                return Ok(());
            }
            let log_start = opening.log_start(&segments);
            // The old state of the producers refers to segments that may be gone.
            self.log.producers.replace(opening.producers(&segments, log_start, next)?);
            if why == Reload::Cut || has_lost {
                self.log.key_index.distrust();
            }
            // A segment may have the same length as the one that it has replaced.
            let is_exchanged = opening.marks.cleaned.exchanges != self.log.compaction.cleaned().exchanges;
            self.replace_segments(segments, why == Reload::Names && !is_exchanged);
            self.log.compaction.set_cleaned(opening.marks.cleaned);
            self.log.ends.log_start.fetch_max(log_start, Ordering::AcqRel);
            self.publish(next);
            state.reloads += 1;
            state.slot = None;
            // The hints are older than the listing, which may lack only some of the segments that are being deleted.
            self.take_start()?;
            return self.remember_last(state);
        }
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

    /// What is known already: all that was read so far or, after a cut, what the offset files prove.
    fn hints(&self, why: Reload) -> Result<OpenHints> {
        Ok(OpenHints {
            recovery_point: match why {
                // Up to the last record and not after it, so that the end of its segment is checked again.
                Reload::Names | Reload::Moved => Some(self.log.high_watermark().saturating_sub(1)),
                Reload::Cut => self.saved_offset(RECOVERY_POINTS)?,
            },
            log_start: self.saved_offset(LOG_STARTS)?,
            clean: false,
            is_created_here: self.log.is_created_here,
            cleaned_to: self.log.compaction.cleaned_to(),
        })
    }

    fn replace_segments(&self, segments: Vec<Arc<Segment>>, keeps_known: bool) {
        if let Some(last) = segments.last() {
            self.log.writer.set_active(last);
            // These segments would keep removed files open.
            self.follow.recent.lock().clear();
        }
        self.log.segments.take_over(segments, keeps_known);
    }

    /// Notes that a segment is read. If indexes cannot be mapped, that of the segment which was not read for
    /// longest is dropped from memory.
    pub(super) fn record_read(&self, segment: &Arc<Segment>) {
        if !segment.is_sealed() || segment.maps() {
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
            oldest.forget_index();
        }
    }
}

/// Opens a log. In a read-only store, this is repeated while a writer in another process moves the files.
pub(super) fn while_moving<T>(env: &LogEnv, open: impl Fn() -> Result<T>) -> Result<T> {
    if !env.is_read_only() {
        return open();
    }
    let mut left = ATTEMPTS;
    loop {
        left -= 1;
        let was_unfinished = checkpoint::is_unfinished(env);
        let opened = open();
        // Checked again afterwards: if a refresh has started meanwhile, the log may be incomplete.
        let is_unfinished = was_unfinished || checkpoint::is_unfinished(env);
        if !is_unfinished && !opened.as_ref().is_err_and(Error::is_moved) {
            return opened;
        }
        if left == 0 {
            return if is_unfinished { Err(checkpoint::unfinished(&env.root)) } else { opened };
        }
        std::thread::sleep(PAUSE);
    }
}

/// A small file that is damaged counts as missing.
fn unreadable_is_none<T>(result: Result<Option<T>>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_corrupt() => Ok(None),
        other => other,
    }
}
