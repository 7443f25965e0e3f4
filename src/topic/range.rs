//! The records at a range of offsets, one by one and from both ends.
//!
//! A log can only be read forwards. So the back end asks the offset index where a step before it begins, and reads from
//! there. Each end keeps the records of one read.
//!
//! Invariants:
//! - `remaining` has the offsets that neither end has passed. Both ends may have read the same record ahead, and it is
//!   returned only while its offset is in `remaining`.
//! - Records that an earlier call has read are returned only if the log has removed nothing since.
//! - The index only chooses where a read begins. A wrong one costs time, but neither records nor memory.

use std::fmt::Debug;
use std::iter::FusedIterator;
use std::ops::{Bound, Range, RangeBounds};
use std::time::Duration;

use super::Partition;
use crate::base::config::IsolationLevel;
use crate::base::error::{Error, Result};
use crate::base::limits::FOLLOW_INTERVAL;
use crate::base::sync::Arc;
use crate::base::types::{Offset, offset_range};
use crate::log::{
    Cursor, CursorItem, Log, LogVersion, ReadAhead, ReadOptions, Records, SharedRecord, read_up_to,
};

/// The size of the first read of each end. It is small, because many callers want only a few records.
const FIRST_STEP_BYTES: usize = 8 << 10;

/// The size of a read doubles up to this.
const STEP_BYTES_MAX: usize = 256 << 10;

/// Decrypted records are copies. In small steps, each step reuses the memory of the one before.
const ENCRYPTED_STEP_BYTES_MAX: usize = 64 << 10;

impl Partition {
    /// Returns an iterator over the records at these offsets, such as `..`, `100..` or `2..6`. `rev()` returns the
    /// newest first.
    ///
    /// It passes over offsets without a record, and ends where the committed records ended at this call. It leaves out
    /// the records of aborted transactions and ends before the first open one, unless the handle has another [isolation
    /// level](Partition::isolation_level). A range without a lower bound begins at the oldest record. A range that is
    /// reversed or beyond the end is empty. Each end of the iterator holds about 256 KiB of records, or one larger
    /// batch.
    ///
    /// ```
    /// use logstead::{Acks, Record, Store, TopicConfig};
    ///
    /// let store = Store::in_memory()?;
    /// let partition = store.open_topic("orders", TopicConfig::default())?.partition(0)?;
    /// partition.append(["a", "b", "c"].map(|value| Record::to("orders").value(value)), None, Acks::All)?;
    /// assert_eq!(partition.range(..)?.count(), 3);
    ///
    /// let mut newest = Vec::new();
    /// for record in partition.range(..)?.rev().take(2) {
    ///     newest.push(record?.offset());
    /// }
    /// assert_eq!(newest, [2, 1]);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::OffsetOutOfRange`](crate::ErrorKind::OffsetOutOfRange) if the start of the range was
    /// deleted, and the errors of [`Partition::try_log_start_offset`].
    ///
    /// The iterator returns one error in the place of corrupt records, and continues after them. After any other error
    /// it ends. For example, it ends with `OffsetOutOfRange` if records are deleted before it has read them. The
    /// exception is a range without a lower bound from whose front nothing was taken yet. It then begins at the new
    /// oldest record, so `range(..)?.rev()` just ends there.
    #[doc(alias = "iter", alias = "tail")]
    pub fn range<R: RangeBounds<Offset>>(
        &self,
        offsets: R,
    ) -> Result<impl DoubleEndedIterator<Item = Result<SharedRecord>> + FusedIterator + Debug + use<R>> {
        RecordRange::new(self, offset_range(&offsets), offsets.start_bound() == Bound::Unbounded)
    }
}

#[derive(Debug)]
struct RecordRange {
    partition: Partition,
    log: Arc<Log>,
    /// In a read-only store, when `log` was last brought up to date with the writer's files.
    refreshed_at: Option<Duration>,
    level: IsolationLevel,
    remaining: Range<Offset>,
    /// The error that stands for the offsets after `remaining`, if they may never become readable.
    stall: Option<Error>,
    /// The caller has named no start and has taken nothing from the front, so a deletion only moves the start.
    is_start_open: bool,
    front: End,
    back: End,
    /// Where the reads began that have not reached the back end, in ascending order. They save reading the same bytes
    /// again and again if the index is coarser than a step.
    earlier_reads: Vec<Offset>,
}

/// One end of a range, with the records that it has read ahead.
#[derive(Debug)]
struct End {
    records: ReadAhead,
    /// The offsets that the read has covered.
    covered: Range<Offset>,
    /// The state of the log before the read.
    version: LogVersion,
    step_bytes: usize,
}

impl End {
    fn new() -> End {
        End {
            records: ReadAhead::default(),
            covered: 0..0,
            version: LogVersion::default(),
            step_bytes: FIRST_STEP_BYTES,
        }
    }

    fn fill(&mut self, records: Records, covered: Range<Offset>, version: LogVersion, log: &Log) {
        self.records.fill(records);
        self.covered = covered;
        self.version = version;
        let bytes_max = if log.is_encrypted() { ENCRYPTED_STEP_BYTES_MAX } else { STEP_BYTES_MAX };
        self.step_bytes = bytes_max.min(2 * self.step_bytes);
    }

    #[cold]
    fn discard(&mut self) {
        self.records.clear();
        self.covered = 0..0;
    }
}

/// The result of one read of a range.
enum Found {
    /// The records before this offset, which may be none.
    Records(Records, Offset),
    /// The records before this offset are damaged.
    Damage(Error, Offset),
    /// The log begins after the offset of the read.
    Deleted,
}

/// The next item of one end. The outer error ends the iteration, and the inner one stands for damaged records.
type Next = Result<Option<Result<SharedRecord>>>;

impl RecordRange {
    fn new(partition: &Partition, offsets: Range<Offset>, is_start_open: bool) -> Result<RecordRange> {
        let level = partition.isolation_level;
        let log = partition.log()?;
        let read_end = log.read_end(level)?;
        let end = read_end.min(offsets.end);
        let log_start = log.log_start();
        let start = if is_start_open { log_start } else { offsets.start };
        if start < log_start && start < end {
            return Err(log.out_of_range(start, log_start..log.high_watermark()));
        }
        let stall = if end < offsets.end { log.check_not_stalled_at(read_end, level).err() } else { None };
        let env = &partition.topic().inner.env;
        Ok(RecordRange {
            partition: partition.clone(),
            log,
            refreshed_at: env.is_read_only().then(|| env.clock.monotonic()),
            level,
            remaining: start..end,
            stall,
            is_start_open,
            front: End::new(),
            back: End::new(),
            earlier_reads: Vec::new(),
        })
    }

    /// Moves the start past the next record, and returns true, if that was read ahead and needs no further check.
    /// Otherwise [`RecordRange::take_front`] finds the next item.
    #[inline]
    fn pass_read_ahead(&mut self) -> bool {
        let is_valid = self.is_log_current()
            && !self.log.is_encrypted()
            && self.front.version.holds_from(&self.log, self.remaining.start);
        if is_valid
            && let Some(offset) = self.front.records.first_offset()
            && offset < self.remaining.end
        {
            self.pass_front(offset);
            return true;
        }
        false
    }

    #[inline]
    fn pass_front(&mut self, offset: Offset) {
        self.remaining.start = offset + 1;
        self.is_start_open = false;
    }

    #[inline(never)]
    fn take_front(&mut self) -> Next {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        self.follow_log()?;
        if !self.front.version.holds_from(&self.log, self.remaining.start) {
            self.front.discard();
        }
        loop {
            if let Some(offset) = self.front.records.first_offset()
                && let Some(record) = self.front.records.pop_front()
            {
                if offset >= self.remaining.end {
                    return Ok(None);
                }
                self.pass_front(offset);
                return self.unless_forgotten(record);
            }
            self.remaining.start = self.remaining.start.max(self.front.covered.end);
            if self.remaining.is_empty() {
                return Ok(None);
            }
            if let Some(damage) = self.read_front()? {
                self.is_start_open = false;
                return Ok(Some(Err(damage)));
            }
        }
    }

    /// Reads the first remaining offsets. If they are damaged, it passes over them and returns their error.
    fn read_front(&mut self) -> Result<Option<Error>> {
        let from = self.remaining.start;
        let version = LogVersion::of(&self.log);
        match self.read(from, self.front.step_bytes)? {
            Found::Records(records, end) => self.front.fill(records, from..end, version, &self.log),
            Found::Damage(error, end) => {
                self.remaining.start = end;
                return Ok(Some(error));
            }
            Found::Deleted => self.pass_deleted()?,
        }
        Ok(None)
    }

    fn take_back(&mut self) -> Next {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        self.follow_log()?;
        if !self.back.version.holds_from(&self.log, self.back.covered.start) {
            self.back.discard();
        }
        loop {
            while let Some((offset, record)) = self.back.records.pop_back() {
                if offset < self.remaining.start {
                    return Ok(None);
                }
                // A read returns whole batches, so its last records can be beyond the end.
                if offset < self.remaining.end {
                    self.remaining.end = offset;
                    return self.unless_forgotten(record);
                }
            }
            if !self.back.covered.is_empty() {
                self.remaining.end = self.remaining.end.min(self.back.covered.start);
            }
            if self.remaining.is_empty() {
                return Ok(None);
            }
            if let Some(damage) = self.read_back()? {
                return Ok(Some(Err(damage)));
            }
        }
    }

    /// Reads the last remaining offsets. If they are damaged, it passes over them and returns their error.
    fn read_back(&mut self) -> Result<Option<Error>> {
        let end = self.remaining.end;
        let mut from = self.earlier_reads.pop().unwrap_or_else(|| self.step_before(end));
        loop {
            let lowest = self.remaining.start.max(self.log.log_start());
            if lowest >= end {
                return self.pass_deleted().map(|()| None);
            }
            from = from.max(lowest);
            let version = LogVersion::of(&self.log);
            let next = match self.read(from, self.back.step_bytes) {
                Ok(Found::Deleted) => continue,
                Ok(Found::Records(_, next) | Found::Damage(_, next)) if next < end => next,
                Ok(Found::Records(records, _)) => {
                    self.back.fill(records, from..end, version, &self.log);
                    return Ok(None);
                }
                // The damage may begin before this read. It must still be one error.
                Ok(Found::Damage(..)) if self.earlier_reads.is_empty() && from > lowest => {
                    from = self.step_before(from);
                    continue;
                }
                Ok(Found::Damage(error, _)) => {
                    self.remaining.end = from;
                    return Ok(Some(error));
                }
                // The records after those that cannot be read, for example for lack of their key, come first.
                Err(_) if from + 1 < end => from.midpoint(end),
                Err(error) => return Err(error),
            };
            self.earlier_reads.push(from);
            from = next;
        }
    }

    /// Returns an offset from which one read is likely to reach `end`. It aims at half a step, because the entries of
    /// the index are some way apart.
    fn step_before(&self, end: Offset) -> Offset {
        self.log.offset_bytes_before(end, self.back.step_bytes as u64 / 2)
    }

    /// Reads about `bytes` of the remaining records, from the offset `from` on.
    fn read(&self, from: Offset, bytes: usize) -> Result<Found> {
        let options = ReadOptions {
            isolation_level: self.level,
            up_to: self.remaining.end,
            counts_unpacked: true,
            ..self.partition.read_options(bytes)
        };
        let mut cursor = Cursor::at(from);
        match cursor.advance(&self.log, options)? {
            Some(CursorItem::Records(records)) => Ok(Found::Records(records, cursor.next)),
            _ if from < self.log.log_start() => Ok(Found::Deleted),
            Some(CursorItem::Gap(_)) => Ok(Found::Records(Records::default(), cursor.next)),
            Some(CursorItem::Damage(_, error)) => Ok(Found::Damage(error, cursor.next)),
            // The log no longer reaches the end of the range.
            None => Err(self.log.out_of_range(from, self.log.log_start()..self.log.high_watermark())),
        }
    }

    /// Moves the start of the range to that of the log. Returns an error if the caller misses records by that.
    #[cold]
    fn pass_deleted(&mut self) -> Result<()> {
        let start = self.remaining.start;
        let log_start = self.log.log_start();
        if !self.is_start_open && read_up_to(&self.log, start, self.level) < log_start {
            return Err(self.log.out_of_range(start, log_start..self.log.high_watermark()));
        }
        self.remaining.start = log_start;
        Ok(())
    }

    /// Keeps `log` the current log of the partition, so that the versions show what was removed from it.
    #[inline]
    fn follow_log(&mut self) -> Result<()> {
        if self.is_log_current() { Ok(()) } else { self.look_up_log() }
    }

    #[inline]
    fn is_log_current(&self) -> bool {
        self.log.is_in_use() && self.refreshed_at.is_none()
    }

    fn look_up_log(&mut self) -> Result<()> {
        let topic = &self.partition.topic().inner;
        // In a read-only store a look-up reads files, which would take far longer than a record does.
        if let Some(refreshed_at) = &mut self.refreshed_at {
            let now = topic.env.clock.monotonic();
            if self.log.is_in_use() && now.saturating_sub(*refreshed_at) < FOLLOW_INTERVAL {
                return Ok(());
            }
            *refreshed_at = now;
        }
        let log = self.partition.log()?;
        // A log that was opened again may have lost records, whose offsets then go to newer ones.
        if let Some(end) = log.truncated_since(self.log.id()) {
            self.remaining.end = self.remaining.end.min(end);
            self.earlier_reads.clear();
        }
        self.log = log;
        Ok(())
    }

    /// Returns the record, as an erased one if its encryption key was deleted since it was read.
    #[inline]
    fn unless_forgotten(&self, record: SharedRecord) -> Next {
        if !self.log.is_encrypted() {
            return Ok(Some(Ok(record)));
        }
        let erased = record.forgotten(&self.partition.topic().inner.env.keyring)?;
        Ok(Some(Ok(erased.unwrap_or(record))))
    }

    /// Returns the item of `next`, and ends the iteration if there is none or it is an error other than damage.
    #[inline]
    fn item_of(&mut self, next: Next) -> Option<Result<SharedRecord>> {
        if let Ok(Some(item)) = next {
            return Some(item);
        }
        self.remaining = 0..0;
        self.front.discard();
        self.back.discard();
        next.err().map(Err)
    }
}

impl Iterator for RecordRange {
    type Item = Result<SharedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        // A record is large, and the general path moves it several times.
        if self.pass_read_ahead() {
            return self.front.records.pop_front().map(Ok);
        }
        let next = self.take_front();
        self.item_of(next).or_else(|| self.stall.take().map(Err))
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl DoubleEndedIterator for RecordRange {
    fn next_back(&mut self) -> Option<Self::Item> {
        if let Some(error) = self.stall.take() {
            return Some(Err(error));
        }
        let next = self.take_back();
        self.item_of(next)
    }
}

impl FusedIterator for RecordRange {}
