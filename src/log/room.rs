//! Decides whether a queue and its store have room for records, before these are accepted.
//!
//! Invariants:
//! - A [`Room`] counts for both limits until its batch is appended. No limit refuses that batch later.
//! - Senders that wait for a queue keep their order: room is left for all earlier ones.
//! - Every wait has a time limit. Positions can come from the program, which does not say when they move, so a sender
//!   looks again at growing intervals.
//! - A sender that does not wait causes syncs only by deleting or compacting, and in a full store for offsets that
//!   were committed without a sync.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use super::Log;
use super::sizes::queue_segment_bytes;
use crate::config::TopicConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::record::Sealed;
use crate::sync::{Arc, AtomicBool, AtomicI64, AtomicU64, Mutex, Ordering, callback, thread_local};
use crate::types::TopicRole;

/// Encryption adds at most this much to a record.
const ENCRYPTION_BYTES: u64 = 64;

/// How much more than handlers the tombstones of timers may exceed the limit of a store.
const TIMERS_RESERVE: u64 = 64 * 1024;

thread_local! {
    /// The group whose records this thread handles.
    static GROUP: RefCell<Option<Arc<str>>> = const { RefCell::new(None) };
}

type IsOver = Box<dyn Fn() -> bool>;

thread_local! {
    /// See [`wait_for_room_until`].
    static IS_OVER: RefCell<Option<IsOver>> = const { RefCell::new(None) };
}

/// Ends this thread's waits for room once `is_over` returns true, until the result is dropped.
#[must_use]
pub(crate) fn wait_for_room_until(is_over: IsOver) -> impl Sized {
    struct Before(Option<IsOver>);
    impl Drop for Before {
        fn drop(&mut self) {
            let _ = IS_OVER.try_with(|own| own.replace(self.0.take()));
        }
    }
    Before(IS_OVER.try_with(|own| own.replace(Some(is_over))).ok().flatten())
}

fn is_wait_over() -> bool {
    IS_OVER.try_with(|own| own.borrow().as_ref().is_some_and(|is_over| is_over())).unwrap_or(false)
}

/// Lets this thread use the reserves for the readers of a queue, until the result is dropped. Their commits, which make
/// room, follow their sends.
#[must_use]
pub(crate) fn handle_records_of(group: Arc<str>) -> impl Sized {
    struct Before(Option<Arc<str>>);
    impl Drop for Before {
        fn drop(&mut self) {
            let _ = GROUP.try_with(|own| own.replace(self.0.take()));
        }
    }
    Before(GROUP.try_with(|own| own.replace(Some(group))).ok().flatten())
}

/// Returns when to look again, after waiting this long for room.
pub(crate) fn room_pause(waited: Duration) -> Duration {
    (waited / 8).clamp(Duration::from_millis(1), Duration::from_millis(100))
}

/// The bytes that senders have reserved in a log, or wait for.
#[derive(Debug, Default)]
pub(super) struct Demand {
    reserved: AtomicU64,
    /// The number and the bytes of each [`Waiter`], in their order.
    waiting: Mutex<Vec<(u64, u64)>>,
    /// One more than the start of the log at the last refusal.
    refused_at: AtomicI64,
    /// Whether the store lists the log among its tight queues.
    pub(super) is_listed: AtomicBool,
}

/// Space that is reserved for a batch, until this is dropped.
#[derive(Debug)]
pub(crate) struct Room {
    log: Arc<Log>,
    bytes: u64,
}

impl Room {
    /// Returns true if this is enough for a batch of this size before compression and encryption.
    #[inline]
    pub(crate) fn holds(&self, bytes: usize, records: u32) -> bool {
        self.log.space().stored_bound(bytes, records) <= self.bytes
    }

    /// Like [`Room::holds`], but reserves more if that is possible at once.
    #[inline]
    pub(crate) fn grow_to(&mut self, bytes: usize, records: u32) -> bool {
        self.holds(bytes, records) || self.grow(self.log.space().stored_bound(bytes, records))
    }

    #[cold]
    fn grow(&mut self, bytes: u64) -> bool {
        // A queue frees whole segments, and a segment is at least one batch.
        self.log.queue_bytes().is_none_or(|limit| bytes <= queue_segment_bytes(limit))
            && [bytes + bytes / 4, bytes].into_iter().any(|to| self.add(to - self.bytes, None))
    }

    fn add(&mut self, bytes: u64, waiter: Option<&Waiter>) -> bool {
        let batch = self.bytes + bytes;
        let fits =
            |log: &Arc<Log>, more| log.space().queue_takes(more, batch, waiter) && store_takes(log, more);
        if !fits(&self.log, bytes) {
            return false;
        }
        self.bytes += bytes;
        self.log.demand.reserved.fetch_add(bytes, Ordering::SeqCst);
        self.log.env.quota.reserve(bytes);
        self.log.space().list_if_tight();
        // Another sender may have taken the same space.
        let is_added = fits(&self.log, 0);
        if !is_added {
            self.release(bytes);
        }
        is_added
    }

    fn release(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.log.demand.reserved.fetch_sub(bytes, Ordering::SeqCst);
        self.log.env.quota.unreserve(bytes);
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

/// A sender that waits for room in a queue.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) log: Arc<Log>,
    pub(crate) bytes: u64,
    number: u64,
}

impl Waiter {
    pub(crate) fn new(log: &Arc<Log>, bytes: u64) -> Waiter {
        let mut waiting = log.demand.waiting.lock();
        let number = waiting.last().map_or(0, |(last, _)| last + 1);
        waiting.push((number, bytes));
        Waiter { log: Arc::clone(log), bytes, number }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.log.check_process().is_ok() {
            self.log.demand.waiting.lock().retain(|(number, _)| *number != self.number);
        }
    }
}

/// Gives out the room of a log.
pub(crate) struct Space<'l> {
    pub(super) log: &'l Arc<Log>,
}

impl Space<'_> {
    /// Returns true if records need a [`Room`].
    #[inline]
    pub(crate) fn is_limited(&self) -> bool {
        self.log.queue_bytes().is_some() || self.log.env.quota.limit().is_some()
    }

    /// Returns the room that a batch of this size needs.
    #[inline]
    pub(crate) fn stored_bound(&self, bytes: usize, records: u32) -> u64 {
        bytes as u64 + if self.log.is_encrypted() { u64::from(records) * ENCRYPTION_BYTES } else { 0 }
    }

    fn taken_bytes(&self) -> u64 {
        // In this order, a batch that is appended meanwhile is not missed.
        self.log.demand.reserved.load(Ordering::SeqCst) + self.log.size_bytes()
    }

    /// Returns true if there is room for `bytes` more, which belong to a batch of `batch` bytes.
    fn queue_takes(&self, bytes: u64, batch: u64, waiter: Option<&Waiter>) -> bool {
        let Some(limit) = self.log.queue_bytes() else { return true };
        let (total, own) = (self.taken_bytes() + bytes, waiter.map_or(u64::MAX, |waiter| waiter.number));
        let earlier: u64 =
            self.log.demand.waiting.lock().iter().take_while(|it| it.0 < own).map(|it| it.1).sum();
        // Readers have to finish a whole segment before there is room, and a large batch is a segment.
        total + earlier <= limit
            || total <= limit + batch.max(queue_segment_bytes(limit) / 4 * 5)
                && is_read_by_this_thread(self.log)
    }

    /// Returns true if this is a queue whose senders wait for commits, or soon will.
    pub(super) fn is_tight_queue(&self) -> bool {
        self.log.queue_bytes().is_some_and(|limit| {
            self.log.demand.refused_at.load(Ordering::Relaxed) > self.log.log_start()
                || self.log.env.quota.is_tight()
                || self.taken_bytes() > limit / 2
        })
    }

    pub(super) fn list_if_tight(&self) {
        let is_listed = &self.log.demand.is_listed;
        if !is_listed.load(Ordering::SeqCst)
            && self.is_tight_queue()
            && !is_listed.swap(true, Ordering::SeqCst)
        {
            self.log.env.queues.add_tight(self.log);
        }
    }

    /// Returns an error if this is a queue that cannot take so much even when it is empty.
    pub(crate) fn check_fits_queue(&self, bytes: u64) -> Result<()> {
        let Some(of_queue) = self.log.queue_bytes() else { return Ok(()) };
        let of_store = (self.log.env.quota.limit().unwrap_or(u64::MAX), "max_store_bytes");
        let (limit, setting) = of_store.min((of_queue, TopicConfig::QUEUE_MAX_BYTES));
        match bytes <= limit {
            true => Ok(()),
            false => {
                Err(ErrorKind::RecordTooLarge { bytes: bytes as usize, limit: limit as usize, setting }
                    .into())
            }
        }
    }

    /// Returns an error if no room can become free before the transaction of this producer has ended, because readers
    /// stop at its first record. `own_bytes` is what it has appended.
    pub(crate) fn check_transaction_fits(&self, producer_id: i64, own_bytes: u64, bytes: u64) -> Result<()> {
        let first = self.log.producers.first_of_transaction(producer_id)?;
        let Some((limit, first)) = self.log.queue_bytes().zip(first) else { return Ok(()) };
        let kept = self.log.segments.overlapping(first..self.log.log_end(), |_| true);
        if kept.iter().map(|kept| kept.segment.written()).sum::<u64>() + bytes <= limit {
            Ok(())
        } else if own_bytes + bytes + queue_segment_bytes(limit) <= limit {
            Err(self.refuse(bytes))
        } else {
            let why = "its transaction is too large for the queue (logstead.queue.max.bytes); commit it, and send the \
                       rest in the next one";
            Err(ErrorKind::InvalidRecord { why }.into())
        }
    }

    /// Reserves room if it is free now.
    pub(crate) fn try_room(&self, bytes: u64, waiter: Option<&Waiter>) -> Option<Room> {
        let mut room = Room { log: Arc::clone(self.log), bytes: 0 };
        room.add(bytes, waiter).then_some(room)
    }

    /// Returns the error for records that have got no room, and has the readers of a queue commit early.
    #[cold]
    pub(crate) fn refuse(&self, bytes: u64) -> Error {
        let Some(max_bytes) = self.log.queue_bytes() else { return self.log.env.quota.full() };
        let before = self.log.demand.refused_at.swap(self.log.log_start() + 1, Ordering::Relaxed);
        self.list_if_tight();
        if before <= self.log.log_start() {
            self.log.waiters.notify();
        }
        if !store_takes(self.log, bytes) {
            return self.log.env.quota.full();
        }
        let ((topic, partition), groups) = (self.log.key(), self.log.config().get_hold_for().to_vec());
        ErrorKind::QueueFull { topic, partition, max_bytes, groups }.into()
    }

    /// Deletes what the groups of a queue have committed, and what a full store may delete. For a sender that `waits`,
    /// records and offsets are synced first, because only then do they count.
    pub(crate) fn make_room(&self, bytes: u64, waits: bool) {
        if callback::is_inside() {
            return self.log.env.cleaner.request_check(self.log.key(), Duration::ZERO);
        }
        if let Some(store) = self.log.env.hooks().filter(|_| self.log.queue_bytes().is_some()) {
            store.trim_queue(self.log.topic(), self.log.partition, waits);
        }
        while !store_takes(self.log, bytes) && self.log.env.prepare_room(bytes) {}
    }

    /// Reserves room, and frees space for that if necessary. In a queue this waits for up to `wait`, unless `check`
    /// returns an error.
    pub(crate) fn take_room(
        &self,
        bytes: u64,
        wait: Duration,
        check: &dyn Fn() -> Result<()>,
    ) -> Result<Room> {
        self.check_fits_queue(bytes)?;
        if let Some(room) = self.try_room(bytes, None) {
            return Ok(room);
        }
        let waits = !wait.is_zero() && self.log.queue_bytes().is_some() && !callback::is_inside();
        let (waiter, start) = (waits.then(|| Waiter::new(self.log, bytes)), Instant::now());
        loop {
            self.make_room(bytes, waits);
            self.log.check_writable()?;
            if let Some(room) = self.try_room(bytes, waiter.as_ref()) {
                return Ok(room);
            }
            check()?;
            let (full, waited) = (self.refuse(bytes), start.elapsed());
            let left = wait.checked_sub(waited).filter(|_| waits && !is_wait_over()).ok_or(full)?;
            std::thread::sleep(room_pause(waited).min(left));
        }
    }

    /// Reserves room for those of the batches that have none. It does not wait.
    pub(crate) fn take_room_for(&self, batches: &[Sealed]) -> Result<Option<Room>> {
        let bound =
            |batch: &Sealed| self.stored_bound(batch.bytes().len(), batch.header().count.unsigned_abs());
        let bytes = batches.iter().filter(|batch| !batch.has_room).map(bound).sum();
        (bytes > 0 && self.is_limited())
            .then(|| self.take_room(bytes, Duration::ZERO, &|| Ok(())))
            .transpose()
    }
}

fn is_read_by_this_thread(log: &Log) -> bool {
    GROUP
        .try_with(|group| group.borrow().as_ref().is_some_and(|group| log.is_held_for(group)))
        .unwrap_or(false)
}

/// Returns true if the store has room for this many more bytes in this log.
#[inline]
pub(super) fn store_takes(log: &Log, bytes: u64) -> bool {
    log.env.quota.has_room(bytes) || may_exceed_store(log, bytes)
}

/// The writes by which a full store becomes smaller may exceed its limit.
#[cold]
fn may_exceed_store(log: &Log, bytes: u64) -> bool {
    let (quota, queues) = (&log.env.quota, &log.env.queues);
    if log.has_commits() {
        quota.add_excess(bytes);
        true
    } else if TopicRole::Timers.fits(log.topic()) && log.config().cleanup.compact {
        // New timers have passed a stricter check.
        quota.has_reserve(bytes, TIMERS_RESERVE)
    } else {
        quota.has_reserve(bytes, 0) && queues.is_any_tight(&is_read_by_this_thread)
    }
}
