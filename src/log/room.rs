//! Decides whether a queue and its store have room for records, before these are accepted.
//!
//! Invariants:
//! - A [`Room`] counts for both limits until its batch is appended. Neither limit refuses that batch later.
//! - Senders that wait for a queue keep their order: room is left for all earlier ones.
//! - The oldest unfinished job of a partition gets room in its group's queues, because all other room depends on it.
//! - A sender that does not wait causes a sync only if records are deleted or compacted after it.

mod stall;
pub(super) mod wait;

use std::time::Duration;

use super::Log;
use super::env::cleaner::CleanerWork;
use super::purpose::{Handling, Purpose};
use super::sizes::queue_segment_bytes;
use crate::config::TopicConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::record::Sealed;
use crate::sync::{Arc, AtomicU64, Mutex, Ordering, callback};
use stall::Stall;
use wait::{Claims, RoomWait};

/// Encryption adds at most this much to a record.
const ENCRYPTION_BYTES: u64 = 64;

/// How much more than the results of jobs tombstones may exceed the limit of a store.
const TOMBSTONES_BYTES: u64 = 64 * 1024;

/// The oldest job may fill a queue up to this many times its limit. Other jobs can reach twice the limit with one large
/// batch, and its own batch can be as large.
const OLDEST_JOB_TIMES: u64 = 3;

/// The bytes that senders have reserved in a log, wait for, or did not get.
#[derive(Debug, Default)]
pub(super) struct Demand {
    reserved: AtomicU64,
    claims: Claims,
    /// What the last refused sender wanted, until there is room for it.
    refused: AtomicU64,
    stall: Mutex<Stall>,
}

/// How far a sender may go beyond the limits.
#[derive(Clone, Copy, Debug, Default)]
struct Allowance {
    in_queue: InQueue,
    in_store: InStore,
}

#[derive(Clone, Copy, Debug, Default)]
enum InQueue {
    #[default]
    Limit,
    /// Readers have to finish a whole segment before there is room, so their jobs may add a little more than one.
    OneSegmentMore,
    OldestJob,
}

#[derive(Clone, Copy, Debug, Default)]
enum InStore {
    #[default]
    Limit,
    /// The margin of the store's limit, and so many bytes more.
    Margin(u64),
    Unlimited,
}

impl Allowance {
    fn of(purpose: Purpose<'_>) -> Allowance {
        let in_store = match purpose {
            Purpose::Records | Purpose::ResultOf(_) => InStore::Limit,
            Purpose::Tombstones => InStore::Margin(TOMBSTONES_BYTES),
            Purpose::Commit | Purpose::Deletion => InStore::Unlimited,
        };
        Allowance { in_queue: InQueue::Limit, in_store }
    }

    /// `in_own_queue` applies if the log is a queue of the job's group.
    fn of_job(job: &Handling, log: &Log, in_own_queue: InQueue) -> Allowance {
        let group = job.pool.group();
        let mut allowance = Allowance::default();
        if log.is_held_for(group) {
            allowance.in_queue = in_own_queue;
        }
        if log.env.queues.is_read_by(group) {
            allowance.in_store = InStore::Margin(0);
        }
        allowance
    }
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
    pub(crate) fn grow_to(&mut self, bytes: usize, records: u32, purpose: Purpose<'_>) -> bool {
        self.holds(bytes, records) || self.grow(self.log.space().stored_bound(bytes, records), purpose)
    }

    #[cold]
    fn grow(&mut self, bytes: u64, purpose: Purpose<'_>) -> bool {
        // A queue frees whole segments, and a segment is at least one batch.
        if self.log.queue_bytes().is_some_and(|limit| bytes > queue_segment_bytes(limit)) {
            return false;
        }
        let missing = bytes - self.bytes;
        let for_next_records = bytes / 4;
        self.add_for(missing + for_next_records, purpose, None) || self.add_for(missing, purpose, None)
    }

    /// Reserves more, as far as the purpose allows that without a look at the pool of a job.
    fn add_for(&mut self, bytes: u64, purpose: Purpose<'_>, wait: Option<&RoomWait>) -> bool {
        if self.add(bytes, Allowance::of(purpose), wait) {
            return true;
        }
        let Some(job) = Handling::of(purpose) else { return false };
        self.add(bytes, Allowance::of_job(&job, &self.log, InQueue::OneSegmentMore), wait)
    }

    fn add(&mut self, bytes: u64, allowance: Allowance, wait: Option<&RoomWait>) -> bool {
        let space = self.log.space();
        let batch = self.bytes + bytes;
        if !space.takes(bytes, batch, allowance, wait) {
            return false;
        }
        space.reserve(bytes);
        // Another sender may have taken the same space.
        if !space.takes(0, batch, allowance, wait) {
            space.release(bytes);
            return false;
        }
        self.bytes = batch;
        true
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.log.space().release(self.bytes);
            // A batch can need less than it has reserved.
            self.log.space().wake_first_if_it_fits();
        }
    }
}

/// Gives out the room of a log.
pub(crate) struct Space<'l> {
    pub(super) log: &'l Arc<Log>,
}

impl Space<'_> {
    /// Brings the limits up to date, and returns true if records need a [`Room`]. No lock may be held.
    #[inline]
    pub(crate) fn is_limited(&self) -> bool {
        self.log.env.measure_if_due();
        self.log.queue_bytes().is_some() || self.log.env.quota.is_limited()
    }

    /// Returns the room that a batch of this size needs.
    #[inline]
    pub(crate) fn stored_bound(&self, bytes: usize, records: u32) -> u64 {
        bytes as u64 + if self.log.is_encrypted() { u64::from(records) * ENCRYPTION_BYTES } else { 0 }
    }

    // ───────── the limits

    fn taken_bytes(&self) -> u64 {
        // In this order, a batch that is appended meanwhile is not missed.
        self.log.demand.reserved.load(Ordering::SeqCst) + self.log.size_bytes()
    }

    fn reserve(&self, bytes: u64) {
        self.log.demand.reserved.fetch_add(bytes, Ordering::SeqCst);
        self.log.env.quota.reserve(bytes);
    }

    fn release(&self, bytes: u64) {
        self.log.demand.reserved.fetch_sub(bytes, Ordering::SeqCst);
        self.log.env.quota.unreserve(bytes);
    }

    /// Returns true if there is room for `bytes` more, which belong to a batch of `batch` bytes.
    fn takes(&self, bytes: u64, batch: u64, allowance: Allowance, wait: Option<&RoomWait>) -> bool {
        self.queue_takes(bytes, batch, allowance.in_queue, wait)
            && self.store_takes(bytes, allowance.in_store)
    }

    fn queue_takes(&self, bytes: u64, batch: u64, allowed: InQueue, wait: Option<&RoomWait>) -> bool {
        let Some(limit) = self.log.queue_bytes() else { return true };
        let total = self.taken_bytes() + bytes;
        match allowed {
            InQueue::Limit => total + self.log.demand.claims.bytes_before(wait) <= limit,
            InQueue::OneSegmentMore => total <= limit + batch.max(queue_segment_bytes(limit) / 4 * 5),
            InQueue::OldestJob => total <= limit.saturating_mul(OLDEST_JOB_TIMES),
        }
    }

    fn store_takes(&self, bytes: u64, allowed: InStore) -> bool {
        let quota = &self.log.env.quota;
        match allowed {
            InStore::Limit => quota.has_room(bytes),
            InStore::Margin(more) => quota.has_margin(bytes, more),
            InStore::Unlimited => true,
        }
    }

    /// Returns true if this is a queue whose senders wait for commits, or soon will.
    pub(super) fn is_tight_queue(&self) -> bool {
        let Some(limit) = self.log.queue_bytes() else { return false };
        self.log.env.quota.is_tight() || self.taken_bytes() > limit / 2 || self.lacks_room_for_refused()
    }

    fn lacks_room_for_refused(&self) -> bool {
        let refused = self.log.demand.refused.load(Ordering::Relaxed);
        refused > 0 && self.would_exceed_queue(refused)
    }

    /// Returns true if this is a queue, and so many more bytes would exceed its limit. Waiting senders do not count.
    fn would_exceed_queue(&self, bytes: u64) -> bool {
        self.log.queue_bytes().is_some_and(|limit| self.taken_bytes() + bytes > limit)
    }

    /// Returns an error if this is a queue that cannot take so much even when it is empty.
    pub(crate) fn check_fits_queue(&self, bytes: u64) -> Result<()> {
        let Some(of_queue) = self.log.queue_bytes() else { return Ok(()) };
        let (limit, setting) = match self.log.env.quota.limit() {
            Some(of_store) if of_store < of_queue => (of_store, "max_store_bytes"),
            _ => (of_queue, TopicConfig::QUEUE_MAX_BYTES),
        };
        if bytes > limit {
            return Err(
                ErrorKind::RecordTooLarge { bytes: bytes as usize, limit: limit as usize, setting }.into()
            );
        }
        Ok(())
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

    // ───────── taking room

    /// Reserves room if it is free now.
    pub(crate) fn try_room(&self, bytes: u64, purpose: Purpose<'_>, wait: Option<&RoomWait>) -> Option<Room> {
        let mut room = Room { log: Arc::clone(self.log), bytes: 0 };
        if room.add_for(bytes, purpose, wait) { Some(room) } else { None }
    }

    fn try_room_for_oldest(&self, bytes: u64, job: &Handling, wait: &RoomWait) -> Option<Room> {
        if !job.pool.has_oldest(job.worker) {
            return None;
        }
        let mut room = Room { log: Arc::clone(self.log), bytes: 0 };
        let allowance = Allowance::of_job(job, self.log, InQueue::OldestJob);
        if room.add(bytes, allowance, Some(wait)) { Some(room) } else { None }
    }

    /// Makes one attempt to reserve room, and frees space for it if the sender is a thread. After a refusal, `wait`
    /// knows whether waiting can help.
    pub(crate) fn attempt(&self, bytes: u64, purpose: Purpose<'_>, wait: &RoomWait) -> Result<Room> {
        self.check_fits_queue(bytes)?;
        if let Some(room) = self.try_room(bytes, purpose, Some(wait)) {
            return Ok(room);
        }
        let job = Handling::of(purpose);
        let is_queue = self.log.queue_bytes().is_some() && !self.lacks_only_disk_space(bytes, wait);
        // These come before the space is freed, so that no commit is missed.
        let awaits_own_commit = job.as_ref().is_some_and(|job| self.awaits_commit_of(job));
        let is_stopped = job.as_ref().is_some_and(|job| job.ends_at_stop && job.pool.is_stop_asked());
        let may_wait = (is_queue || awaits_own_commit) && !is_stopped && !callback::is_inside();
        let was_waiting = wait.has_begun();
        let waits = may_wait && wait.join(self.log, bytes);
        if !waits {
            wait.leave(self.log);
        }

        // Maintenance frees the space of a queue for a task that waits.
        let is_left_to_maintenance = is_queue && wait.is_of_task();
        if !is_left_to_maintenance {
            self.make_room(bytes, waits);
        }
        self.log.check_writable()?;
        if let Some(room) = self.try_room(bytes, purpose, Some(wait)) {
            return Ok(room);
        }
        let has_made_room = !is_left_to_maintenance || was_waiting;
        let can_get_usual_room = waits && (awaits_own_commit || !has_made_room);
        if let Some(job) = &job
            && !can_get_usual_room
            && let Some(room) = self.try_room_for_oldest(bytes, job, wait)
        {
            return Ok(room);
        }
        Err(self.refuse(bytes))
    }

    /// Returns true if nothing but the headroom refuses these bytes. A sender to a queue does not wait for that,
    /// because no reader of the queue may be able to change it.
    fn lacks_only_disk_space(&self, bytes: u64, wait: &RoomWait) -> bool {
        let quota = &self.log.env.quota;
        !quota.disk_has_room(bytes)
            && quota.store_has_room(bytes)
            && self.queue_takes(bytes, bytes, InQueue::Limit, Some(wait))
    }

    /// Returns true if the pool of a job is about to commit records of a queue, which can free space.
    fn awaits_commit_of(&self, job: &Handling) -> bool {
        self.log.env.queues.is_read_by(job.pool.group()) && job.pool.will_commit()
    }

    /// Reserves room, and frees space for that if necessary. Waits for up to `patience` if that can help.
    pub(crate) fn take_room(&self, bytes: u64, purpose: Purpose<'_>, patience: Duration) -> Result<Room> {
        let wait = RoomWait::of_thread(patience);
        wait.repeat(|| self.attempt(bytes, purpose, &wait))
    }

    /// Reserves room for sealed batches, if they need any. It does not wait.
    pub(crate) fn take_room_for(&self, batches: &[Sealed], purpose: Purpose<'_>) -> Result<Option<Room>> {
        if batches.is_empty() || !self.is_limited() {
            return Ok(None);
        }
        let bound =
            |batch: &Sealed| self.stored_bound(batch.bytes().len(), batch.header().count.unsigned_abs());
        let bytes = batches.iter().map(bound).sum();
        self.take_room(bytes, purpose, Duration::ZERO).map(Some)
    }

    /// Deletes what the groups of a queue have committed, and what a full store may delete. For a sender that `waits`,
    /// the records of the queue are synced if that is not enough, because only then can they be read and deleted.
    fn make_room(&self, bytes: u64, waits: bool) {
        let env = &self.log.env;
        if callback::is_inside() {
            env.cleaner.request_check(self.log.key(), Duration::ZERO);
            env.confirm_lack_of_space(bytes);
            if !env.quota.has_room(bytes) {
                env.cleaner.request(CleanerWork::FreeSpace);
            }
            return;
        }
        if self.log.queue_bytes().is_some()
            && let Some(store) = env.hooks()
        {
            let is_enough = || self.takes(bytes, bytes, Allowance::default(), None);
            let trim = || store.trim_queue(self.log.topic(), self.log.partition, &is_enough);
            trim();
            let end = self.log.log_end();
            if waits && !is_enough() && self.log.high_watermark() < end {
                // The users of the partition get the error of its sync.
                let _ = self.log.wait_committed(end, None);
                trim();
            }
        }
        while !env.quota.has_room(bytes) && env.prepare_room(bytes) {}
    }

    /// Returns the error for records that have got no room, and has the readers of a queue commit early.
    #[cold]
    pub(crate) fn refuse(&self, bytes: u64) -> Error {
        let quota = &self.log.env.quota;
        let Some(max_bytes) = self.log.queue_bytes() else { return quota.full(bytes) };
        self.note_refusal(bytes);
        if quota.has_room(bytes) { self.queue_full(max_bytes) } else { quota.full(bytes) }
    }
}
