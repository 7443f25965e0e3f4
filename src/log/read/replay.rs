//! Folds the records of a compacted log into a state, and keeps that state up to date.
//!
//! **A replay clears its state and begins again** in three cases:
//!
//! 1. The log was opened again, so it may have lost records that were applied.
//! 2. The log ends before the position of the replay.
//! 3. The next read has passed offsets without records, a compaction or a deletion can have removed these records since
//!    the replay began, and one of them may have been a tombstone. A replay that resumes a stored state assumes that a
//!    compaction has run.
//!
//! A read can call the program's keyring. So a state behind a lock reads with a copy of its [`Replay`], and takes the
//! lock only to apply the [`Step`].

use std::ops::Range;

use super::cursor::{Cursor, CursorItem};
use crate::base::config::IsolationLevel;
use crate::base::error::{Error, Result};
use crate::base::types::Offset;
use crate::format::record::ControlType;
use crate::log::{Log, LogVersion, ReadOptions, Records};

/// A state that follows from the records of a log. `E` is the error of its methods.
pub(crate) trait Replayable<E: From<Error> = Error> {
    fn replay(&mut self) -> &mut Replay;

    /// Forgets what was applied.
    fn clear(&mut self) -> Result<(), E>;

    fn apply(&mut self, records: &Records) -> Result<(), E>;

    /// Handles offsets that cannot be read. The replay goes on after them unless this returns an error.
    fn damaged(&mut self, _offsets: Range<Offset>, error: Error) -> Result<(), E> {
        Err(error.into())
    }

    /// Notes offsets without records that no compaction can have removed.
    fn lost(&mut self, _offsets: Range<Offset>) {}

    /// Returns false if it is certain that the state needs no tombstone from this offset on.
    fn may_need_tombstone_from(&self, _offset: Offset) -> Result<bool, E> {
        Ok(true)
    }
}

/// How far the records of a log are applied to a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Replay {
    /// The offset from which records count.
    start: Offset,
    next: Offset,
    level: IsolationLevel,
    /// The version before the first read. `None` until the state is cleared.
    version: Option<LogVersion>,
    /// Whether the state was stored, so that it can be older than `version`.
    is_resumed: bool,
}

/// The result of [`Replay::read`].
pub(crate) struct Step {
    /// The replay that has read it.
    of: Replay,
    /// The version of the log before the read.
    version: LogVersion,
    /// `None` if the replay has to begin again.
    item: Option<CursorItem>,
    next: Offset,
    /// See [`Replayable::lost`].
    lost: Option<Range<Offset>>,
    may_lack_tombstone: bool,
}

impl Default for Replay {
    /// Returns a replay of all records, whose first step clears the state.
    fn default() -> Replay {
        Replay::new(0, IsolationLevel::ReadUncommitted)
    }
}

impl Replay {
    /// Returns a replay whose first step clears the state.
    pub(crate) fn new(start: Offset, level: IsolationLevel) -> Replay {
        Replay { start, next: start, level, version: None, is_resumed: false }
    }

    /// Continues with a state that has the records before `stored_to`, or is empty. `version` is that of the log with
    /// which the caller has compared the state.
    pub(crate) fn resume(self, version: LogVersion, stored_to: Option<Offset>) -> Replay {
        let next = stored_to.unwrap_or(self.start).max(self.start);
        Replay { next, version: Some(version), is_resumed: stored_to.is_some(), ..self }
    }

    /// Returns the offset up to which the records are applied.
    pub(crate) fn next(self) -> Offset {
        self.next
    }

    /// Returns true if the state has the records of the log with this version, and not those of an earlier log.
    pub(crate) fn has_same_log(self, version: LogVersion) -> bool {
        self.version.is_some_and(|own| own.has_same_log(version))
    }

    /// Applies all new records of `log` to `state`. Returns true if it was cleared.
    pub(crate) fn catch_up(log: &Log, state: &mut impl Replayable) -> Result<bool> {
        let mut was_cleared = false;
        while let Some(step) = state.replay().read(log, Offset::MAX)? {
            was_cleared |= step.apply_to(state)?;
        }
        Ok(was_cleared)
    }

    /// Reads the next step. Returns `None` if the replay has reached `goal`, or the end for its isolation level.
    pub(crate) fn read(self, log: &Log, goal: Offset) -> Result<Option<Step>> {
        let version = LogVersion::of(log);
        let restart =
            Step { of: self, version, item: None, next: self.start, lost: None, may_lack_tombstone: false };
        if !self.has_same_log(version) || self.next > log.high_watermark().max(self.start) {
            return Ok(Some(restart));
        }
        if self.next >= goal {
            return Ok(None);
        }
        let mut cursor = Cursor::at(self.next);
        let options = ReadOptions { isolation_level: self.level, ..ReadOptions::for_replay() };
        let Some(item) = cursor.advance(log, options)? else { return Ok(None) };
        debug_assert!(cursor.next > self.next);
        let (first_found, record_count) = match &item {
            CursorItem::Records(records) => {
                let first_found = records.batches().next().map_or(self.next, |batch| batch.base_offset());
                (first_found, records.len() + marker_count(records))
            }
            CursorItem::Gap(offsets) => (offsets.end, 0),
            CursorItem::Damage(offsets, _) => (offsets.start, 0),
        };
        let is_lost = first_found > self.next && log.is_lost(self.next);
        let has_gap = usize::try_from(cursor.next - self.next) != Ok(record_count);
        Ok(Some(Step {
            item: Some(item),
            next: cursor.next,
            lost: if is_lost { Some(self.next..first_found) } else { None },
            may_lack_tombstone: has_gap && self.may_be_overtaken(log),
            ..restart
        }))
    }

    /// Returns true if records from `next` on may have been removed since the state got earlier ones. Call it after the
    /// read, which can have seen the result of a compaction that was not finished before it.
    fn may_be_overtaken(self, log: &Log) -> bool {
        let is_empty = self.next == self.start && !self.is_resumed;
        let is_rewritten = self.is_resumed || self.version != Some(LogVersion::of(log));
        let is_compacted = is_rewritten && self.next < log.compaction.rewritten_to();
        !is_empty && (is_compacted || self.next < log.log_start())
    }
}

/// Counts the markers of transactions, which have offsets too. An emptied batch of a marker has none of these types.
fn marker_count(records: &Records) -> usize {
    let types = records.batches().filter_map(|batch| batch.control_type());
    types.filter(|kind| matches!(kind, ControlType::Commit | ControlType::Abort)).count()
}

impl Step {
    /// Returns true if this step clears each state, whichever tombstones it needs.
    #[cfg(feature = "encryption")]
    pub(crate) fn is_restart(&self) -> bool {
        self.item.is_none()
    }

    /// Applies the step, unless the state has changed since it was read. Returns true if it has cleared the state.
    /// After an error the position of the replay is unchanged.
    pub(crate) fn apply_to<E: From<Error>>(self, state: &mut impl Replayable<E>) -> Result<bool, E> {
        if *state.replay() != self.of {
            return Ok(false);
        }
        let may_miss_deletion = self.may_lack_tombstone && state.may_need_tombstone_from(self.of.next)?;
        let (Some(item), false) = (self.item, may_miss_deletion) else {
            state.clear()?;
            *state.replay() = self.of.resume(self.version, None);
            return Ok(true);
        };
        if let Some(offsets) = self.lost {
            state.lost(offsets);
        }
        match item {
            CursorItem::Records(records) => state.apply(&records)?,
            CursorItem::Damage(offsets, error) => state.damaged(offsets, error)?,
            CursorItem::Gap(_) => {}
        }
        state.replay().next = self.next;
        Ok(false)
    }
}
