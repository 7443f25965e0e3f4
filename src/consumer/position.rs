//! An assigned partition: the consumer's position in it, and the records that were fetched ahead.

use std::ops::Range;

use super::gaps::{Gap, Gaps};
use crate::config::{AutoOffsetReset, ConsumerConfig};
use crate::error::{ErrorKind, Result};
use crate::group::LostPartition;
use crate::log::compact::ReadMark;
use crate::log::{Log, ReadCursor, ReadOptions, Records, deleted_records_end, read_up_to};
use crate::sync::{Arc, AtomicI64, ChangeFlags, Ordering};
use crate::topic::internal::ReadOrigin;
use crate::topic::{TopicInner, Topics};
use crate::types::{Offset, TopicPartition};

#[derive(Debug)]
pub(super) struct Assigned {
    pub(super) topic: Arc<TopicInner>,
    pub(super) partition: i32,
    pub(super) paused: bool,
    /// The partition counts the consumer as a sleeper.
    pub(super) is_armed: bool,
    /// In a read-only store: there was nothing to read when the consumer last asked the watcher.
    pub(super) is_quiet: bool,
    /// The end of the log, if it was among the quiet ones then.
    pub(super) quiet_end: Option<Offset>,
    /// See `start.rs`.
    pub(super) is_started: bool,
    /// The partition was added to a topic that the consumer was reading as a whole.
    pub(super) was_added: bool,
    /// The offset of the next record. `None` if `auto.offset.reset` decides.
    position: Option<Offset>,
    /// The position after the last record that was returned.
    returned_to: Option<Offset>,
    /// The position at the last call of [`Assigned::take_moved`].
    reported: Option<Offset>,
    /// Records that were fetched and not returned yet. They begin at `position`.
    fetched: Records,
    /// The state of the log before that fetch.
    mark: ReadMark,
    /// The same for the first records that were returned since [`Assigned::take_origin`].
    returned_since: Option<ReadMark>,
    /// Where in the segment's file the last fetch ended.
    place: Option<ReadCursor>,
    /// Passes the position on to the group, for partitions in which the group has not committed an offset.
    shown: Option<Arc<AtomicI64>>,
    /// The log to which the position refers. `None` in a read-only store, where every read may find new records.
    read_from: Option<Arc<Log>>,
    /// The start of the group, if it had no committed offset.
    pub(super) began_at: Option<Offset>,
    /// The committed offset of the group at the start, or after the last commit through an inbox.
    pub(super) committed: Option<Offset>,
    /// Where the current poll stops, so that it reads all partitions up to one moment.
    pub(super) up_to: Option<Offset>,
}

impl Assigned {
    pub(super) fn new(topic: Arc<TopicInner>, partition: i32) -> Self {
        Assigned {
            topic,
            partition,
            paused: false,
            is_armed: false,
            is_quiet: false,
            quiet_end: None,
            is_started: false,
            was_added: false,
            position: None,
            returned_to: None,
            reported: None,
            fetched: Records::default(),
            mark: ReadMark::default(),
            returned_since: None,
            place: None,
            shown: None,
            read_from: None,
            began_at: None,
            committed: None,
            up_to: None,
        }
    }

    pub(super) fn start_at(&mut self, offset: Offset) {
        if self.position != Some(offset) {
            self.seek(offset);
        }
        self.is_started = true;
    }

    /// Returns the position for a reader that wants the oldest record, and is owed all from `owed` on. It gets a gap if
    /// some of those were deleted.
    pub(super) fn first_from(
        &self,
        owed: Offset,
        log: &Log,
        config: &ConsumerConfig,
        gaps: &mut Gaps,
    ) -> Offset {
        let start = log.log_start();
        if config.auto_offset_reset.is_none() {
            // The next read finds the gap, also that of a later run.
            return owed;
        }
        if owed < start && read_up_to(log, owed, config.get_isolation_level()) < start {
            self.record_gap(log, owed..start, gaps);
        }
        start
    }

    /// Returns a value that has the position after each poll, for the lag of the group.
    pub(super) fn show(&mut self) -> Arc<AtomicI64> {
        let shown = Arc::new(AtomicI64::new(-1));
        self.shown = Some(Arc::clone(&shown));
        shown
    }

    /// Updates the value that `show` returned, if it was called.
    pub(super) fn publish_position(&self) {
        if let (Some(shown), Some(position)) = (&self.shown, self.position) {
            shown.store(position, Ordering::Relaxed);
        }
    }

    /// Returns whether there is no readable record from the position on.
    pub(super) fn is_caught_up(&mut self, config: &ConsumerConfig) -> Result<bool> {
        let log = self.log()?;
        let level = config.get_isolation_level();
        let end = log.read_end(level)?;
        let position = self.position(&log, config)?;
        Ok(self.fetched.is_empty() && read_up_to(&log, position, level) >= end)
    }

    pub(super) fn known_position(&self) -> Option<Offset> {
        self.position
    }

    /// Returns the position if it is known, also if the log was reopened since the last read.
    pub(super) fn valid_position(&self) -> Option<Offset> {
        let newer = self.read_from.as_ref().filter(|log| !log.is_in_use()).and_then(|_| self.log().ok());
        newer.and_then(|log| self.moved_back_in(&log)).or(self.position)
    }

    /// Returns `true` if the topic has not been deleted.
    pub(super) fn is_in(&self, topics: &Topics) -> bool {
        topics.known(self.topic.name.as_str()).is_ok_and(|known| Arc::ptr_eq(&known, &self.topic))
    }

    pub(super) fn log(&self) -> Result<Arc<Log>> {
        self.topic.log(self.partition)
    }

    /// Returns `true` if records are written to the partition through this store.
    pub(super) fn is_written_here(&self) -> bool {
        !self.topic.env.is_read_only()
    }

    pub(super) fn name(&self) -> TopicPartition {
        TopicPartition { topic: self.topic.name.shared(), partition: self.partition }
    }

    pub(super) fn is(&self, topic: &str, partition: i32) -> bool {
        self.partition == partition && self.topic.name.as_str() == topic
    }

    /// Sets the position and discards what was fetched.
    pub(super) fn seek(&mut self, offset: Offset) {
        self.position = Some(offset);
        self.fetched = Records::default();
        self.read_from = if self.is_written_here() { self.topic.opened_log(self.partition) } else { None };
    }

    /// Discards the position. Nothing is read or committed until the committed offset is known.
    pub(super) fn await_committed(&mut self) {
        (self.position, self.is_started) = (None, false);
        self.discard_fetched();
    }

    /// Describes the partition for the group, which takes it away.
    pub(super) fn as_lost(&self) -> LostPartition {
        // After a seek back, the records from the position on count as not returned.
        LostPartition {
            at: self.name(),
            returned_to: self.returned_to.min(self.position),
            began_at: self.began_at,
        }
    }

    /// Returns `true` if everything that was written to the partition has been returned. Every poll calls
    /// this for each active partition, so it takes no lock. A read returns the error of a failed log.
    #[inline]
    pub(super) fn is_at_end(&self) -> bool {
        let is_at_end = |log: &Arc<Log>| {
            Some(log.log_end()) == self.position
                && Some(log.high_watermark()) == self.position
                && !log.is_closed()
                && log.failure().is_none()
        };
        self.fetched.is_empty() && self.read_from.as_ref().is_some_and(is_at_end)
    }

    /// Drops what keeps the files of the topic open, if it was deleted.
    pub(super) fn let_go_if_deleted(&mut self) {
        if self.topic.check_not_deleted().is_err() {
            self.read_from = None;
            self.fetched = Records::default();
        }
    }

    /// Returns `true` if the partition is at its end, and the flag with this index is set when that changes.
    pub(super) fn try_become_idle(&self, flags: &Arc<ChangeFlags>, index: usize) -> bool {
        let (Some(log), Some(position)) = (&self.read_from, self.position) else { return false };
        self.publish_position();
        self.is_at_end() && log.flag_next_change(position, flags.flag(index))
    }

    /// Makes the current poll return nothing from this partition.
    pub(super) fn stop_at_position(&mut self) {
        self.up_to = self.position;
    }

    /// Returns where a log ended when it was reopened, if the position is older and beyond that end. The records there
    /// are new.
    fn moved_back_in(&self, log: &Arc<Log>) -> Option<Offset> {
        self.read_from.as_ref().filter(|before| !Arc::ptr_eq(before, log))?;
        let end = self.topic.env.opened.end_of(self.topic.name.as_str(), self.partition)?;
        if self.position? > end { Some(end) } else { None }
    }

    /// Makes the position refer to this log, which may have been reopened since the last read.
    fn follow(&mut self, log: &Arc<Log>) {
        if self.read_from.as_ref().is_some_and(|before| Arc::ptr_eq(before, log)) {
            return;
        }
        if let Some(end) = self.moved_back_in(log) {
            self.seek(end);
            self.began_at = self.began_at.map(|began_at| began_at.min(end));
        }
        self.read_from = if self.is_written_here() { Some(Arc::clone(log)) } else { None };
    }

    /// Returns `true` if a poll would return records, or move the position.
    pub(super) fn has_more(&self, config: &ConsumerConfig) -> bool {
        !self.paused && self.is_behind(config)
    }

    /// Returns the position if it has changed since the last call.
    pub(super) fn take_moved(&mut self) -> Option<Offset> {
        if self.reported == self.position {
            return None;
        }
        self.reported = self.position;
        self.valid_position()
    }

    /// Has the records that were fetched and not returned read again.
    pub(super) fn discard_fetched(&mut self) {
        (self.fetched, self.place) = (Records::default(), None);
    }

    /// Returns where the records came from that were returned since the last call, if there were any.
    pub(super) fn take_origin(&mut self) -> Option<ReadOrigin> {
        let mark = self.returned_since.take()?;
        Some(ReadOrigin::new(&self.topic, mark))
    }

    /// Discards what was fetched if some of it may have been removed from the log.
    #[inline]
    pub(super) fn discard_deleted(&mut self) {
        let is_unchanged = |log: Arc<Log>| self.position.is_some_and(|at| self.mark.holds_from(&log, at));
        if !self.fetched.is_empty() && !self.log().is_ok_and(is_unchanged) {
            self.discard_fetched();
        }
    }

    /// Returns `true` if readable records follow the position.
    pub(super) fn is_behind(&self, config: &ConsumerConfig) -> bool {
        let end = self.log().and_then(|log| log.read_end(config.get_isolation_level()));
        end.is_ok_and(|end| self.position.is_some_and(|position| end > position))
    }

    /// Returns up to `records_max` records. Fetches more if nothing is left of the last fetch.
    pub(super) fn take(
        &mut self,
        records_max: usize,
        bytes_max: usize,
        config: &ConsumerConfig,
        gaps: &mut Gaps,
    ) -> Result<Records> {
        self.discard_deleted();
        if self.fetched.may_be_forgotten(&self.topic.env.keyring)? {
            self.discard_fetched();
        }
        if self.fetched.is_empty() {
            self.fetch(bytes_max, config, gaps)?;
        }
        let records = self.fetched.take_front(records_max);
        if let Some(next) = records.next_offset() {
            self.position = Some(next);
        }
        if !records.is_empty() {
            self.returned_to = self.position;
            self.returned_since.get_or_insert(self.mark);
        }
        Ok(records)
    }

    /// Returns `true` if everything that was fetched has been returned. Then it is the next partition's turn.
    pub(super) fn is_drained(&self) -> bool {
        self.fetched.is_empty()
    }

    fn fetch(&mut self, bytes_max: usize, config: &ConsumerConfig, gaps: &mut Gaps) -> Result<()> {
        let log = self.log()?;
        let mut position = self.position(&log, config)?;
        if log.high_watermark() < position && position <= log.log_end() {
            // The record at this offset is written but not committed yet, so there is nothing to read for
            // now.
            return Ok(());
        }
        self.mark = ReadMark::of(&log);
        let options = ReadOptions {
            records_at_once: config.max_poll_records,
            check_crcs: config.check_crcs,
            isolation_level: config.get_isolation_level(),
            up_to: self.up_to.unwrap_or(Offset::MAX),
            counts_unpacked: config.counts_unpacked,
            ..ReadOptions::max_bytes(bytes_max.min(config.max_partition_fetch_bytes))
        };
        loop {
            let next = match log.read_on(&mut self.place, position, options) {
                Ok(records) if !records.is_empty() => {
                    self.fetched = records;
                    return Ok(());
                }
                // There were only markers, aborted records and compacted offsets, or nothing at all.
                Ok(records) => records
                    .next_offset()
                    .unwrap_or_else(|| read_up_to(&log, position, options.isolation_level)),
                Err(error) if matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => {
                    self.reset(&log, position, config, gaps).ok_or(error)?
                }
                Err(error) => return Err(error),
            };
            if next == position {
                return Ok(());
            }
            (position, self.position) = (next, Some(next));
        }
    }

    /// Returns where reading continues if the position does not exist.
    #[cold]
    fn reset(&self, log: &Log, position: Offset, config: &ConsumerConfig, gaps: &mut Gaps) -> Option<Offset> {
        let start = log.log_start();
        let is_deleted = position < start;
        if is_deleted && read_up_to(log, position, config.get_isolation_level()) >= start {
            return Some(start);
        }
        let reset = config.auto_offset_reset.or(is_deleted.then_some(AutoOffsetReset::Earliest));
        let next = self
            .reset_offset(log, reset.unwrap_or_default(), config)
            .ok()
            .filter(|next| *next != position)?;
        if is_deleted {
            self.record_gap(log, position..next, gaps);
        }
        Some(next)
    }

    fn record_gap(&self, log: &Log, offsets: Range<Offset>, gaps: &mut Gaps) {
        let start = log.log_start();
        let records_end = deleted_records_end(log, start).max(offsets.start);
        let without_records = u64::try_from(start.min(offsets.end) - records_end).unwrap_or(0);
        let gap = Gap { partition: self.name(), offsets, without_records };
        log.record_missed(gap.count());
        gaps.push(gap);
    }

    /// Returns the position in `log`. If none could be chosen before, this tries again and returns the error.
    pub(super) fn position(&mut self, log: &Arc<Log>, config: &ConsumerConfig) -> Result<Offset> {
        self.follow(log);
        if let Some(position) = self.position {
            return Ok(position);
        }
        let position = self.reset_offset(log, config.auto_offset_reset.unwrap_or_default(), config)?;
        Ok(*self.position.insert(position))
    }

    /// Returns the offset that a value of `auto.offset.reset` stands for now.
    pub(super) fn reset_offset(
        &self,
        log: &Log,
        reset: AutoOffsetReset,
        config: &ConsumerConfig,
    ) -> Result<Offset> {
        match reset {
            AutoOffsetReset::Earliest => Ok(log.log_start()),
            AutoOffsetReset::Latest => log.read_end(config.get_isolation_level()),
            AutoOffsetReset::ByDuration(age) => {
                let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
                let since = self.topic.env.clock.now_ms().saturating_sub(age);
                log.position_for_time(since, config.get_isolation_level())
            }
            AutoOffsetReset::None => {
                let topic = self.topic.name.to_string();
                Err(ErrorKind::NoPosition { topic, partition: self.partition }.into())
            }
        }
    }
}
