//! Admission control: checks records against the size limits of their queue and of the store before they are accepted.
//!
//! Before a sender is refused, it frees space in up to 32 passes. If one gains nothing, a producer appends the batches
//! that linger for compacted topics outside of transactions, because they can replace rows. The sender gives up after a
//! pass in which no thread has freed anything, or after two such passes if records were appended meanwhile.
//!
//! Invariants:
//! - A [`CapacityClaim`] is a claim on capacity, which counts against both limits until its batch is appended. Neither
//!   limit refuses that batch later.
//! - Senders that wait for a queue are served in order: a sender must leave capacity for all earlier waiters.
//! - The oldest unfinished job of a partition may exceed the limit of its group's queues, because no space is freed
//!   until it finishes.
//! - A sender that does not wait causes a sync only of a compacted topic, or if records are deleted after it.

mod bounded;
pub(in crate::log) mod claim;
mod replaced;
mod stall;
pub(in crate::log) mod wait;

use std::time::Duration;

use super::purpose::{Handling, Purpose};
use super::quota::{Exceptions, StoreAllowance};
use crate::base::config::TopicConfig;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, AtomicU64, Mutex, Ordering, callback};
use crate::log::Log;
use crate::log::env::cleaner::CleanerWork;
use crate::log::env::hooks::{Need, Scan};
use crate::log::sizes::queue_segment_bytes;
use bounded::Exemption;
use claim::BatchSize;
pub(crate) use replaced::Credit;
use replaced::Replaced;
use stall::Stall;
use wait::{CapacityWait, PendingRequests};

/// Encryption adds at most this much to a record.
const ENCRYPTION_BYTES: u64 = 64;

/// Tombstones may exceed the limit of a store by this many bytes more than the results of jobs may.
const TOMBSTONES_BYTES: u64 = 64 * 1024;

/// The oldest job may fill a queue up to this many times its limit. Other jobs can reach twice the limit with one large
/// batch, and its own batch can be as large.
const OLDEST_JOB_TIMES: u64 = 3;

/// A sender frees space at most this often before it is refused. Beside a topic that keeps turning over, each pass
/// frees something, and the passes would never end.
const FREEING_PASSES_MAX: usize = 32;

/// The bytes that senders have claimed in a log, are waiting for, or were refused.
#[derive(Debug, Default)]
pub(in crate::log) struct Demand {
    /// The sum of all live [`CapacityClaim`]s.
    claimed: AtomicU64,
    /// The senders that wait for capacity, in order.
    requests: PendingRequests,
    /// The size of the last refused request, until the queue has capacity for it.
    refused: AtomicU64,
    stall: Mutex<Stall>,
    exemption: Exemption,
    /// `None` until a compacted log reaches a size limit.
    replaced: Mutex<Option<Box<Replaced>>>,
}

/// How far a sender may go beyond the limits.
#[derive(Clone, Copy, Debug, Default)]
struct Allowance {
    in_queue: QueueAllowance,
    in_store: StoreAllowance,
}

/// How far a sender may exceed the limit of a queue.
#[derive(Clone, Copy, Debug, Default)]
enum QueueAllowance {
    #[default]
    Limit,
    /// Space is freed only when readers have finished a whole segment, so their jobs may exceed the limit by a little
    /// more than one segment.
    OneSegmentMore,
    /// Up to [`OLDEST_JOB_TIMES`] the limit.
    OldestJob,
}

impl Allowance {
    fn of(purpose: Purpose<'_>) -> Allowance {
        let in_store = match purpose {
            Purpose::Records | Purpose::FiredTimer | Purpose::ResultOf(_) => StoreAllowance::Limit,
            Purpose::Tombstones => StoreAllowance::Margin { extra_bytes: TOMBSTONES_BYTES },
            Purpose::Commit | Purpose::Deletion => StoreAllowance::Unlimited,
        };
        Allowance { in_queue: QueueAllowance::Limit, in_store }
    }

    /// Returns how far the records that `job` writes to `log` may exceed the size limits. If `log` is a queue that the
    /// job's own consumer group reads, its limit may be exceeded as `in_own_queue` says. If that group reads any queue,
    /// the records may use the margin beyond the limit of the store.
    fn of_job(job: &Handling, log: &Log, in_own_queue: QueueAllowance) -> Allowance {
        let group = job.pool.group();
        let mut allowance = Allowance::default();
        if log.is_held_for(group) {
            allowance.in_queue = in_own_queue;
        }
        if log.env.space.has_queue_for(group) {
            allowance.in_store = StoreAllowance::Margin { extra_bytes: 0 };
        }
        allowance
    }
}

/// A claim on the capacity of a queue and its store for one batch. Dropping it releases the claim.
#[derive(Debug)]
pub(crate) struct CapacityClaim {
    log: Arc<Log>,
    bytes: u64,
    /// Those that applied when the batch began. Finding them can take locks, and the claim grows under one.
    exceptions: Exceptions,
}

impl CapacityClaim {
    /// Returns true if the claim covers a batch of this size before compression and encryption.
    #[inline]
    pub(crate) fn holds(&self, bytes: usize, records: u32) -> bool {
        self.log.space().stored_bound(BatchSize { bytes, records }) <= self.bytes
    }

    /// Like [`CapacityClaim::holds`], but enlarges the claim if that is possible without waiting.
    #[inline]
    pub(crate) fn grow_to(&mut self, bytes: usize, records: u32, purpose: Purpose<'_>) -> bool {
        self.holds(bytes, records)
            || self.grow(self.log.space().stored_bound(BatchSize { bytes, records }), purpose)
    }

    /// Enlarges the claim to `bytes`, and by a quarter more for the next records if possible. Returns false if it
    /// cannot.
    #[cold]
    fn grow(&mut self, bytes: u64, purpose: Purpose<'_>) -> bool {
        // A queue frees whole segments, and a batch cannot span segments, so a batch must not outgrow one.
        if self.log.queue_bytes().is_some_and(|limit| bytes > queue_segment_bytes(limit)) {
            return false;
        }
        let missing = bytes - self.bytes;
        let for_next_records = bytes / 4;
        self.add_for(missing + for_next_records, purpose, None) || self.add_for(missing, purpose, None)
    }

    /// Claims `bytes` more within the allowance of `purpose`, or else within that of the job that causes the write. It
    /// does not ask the pool whether that job is the oldest.
    fn add_for(&mut self, bytes: u64, purpose: Purpose<'_>, wait: Option<&CapacityWait>) -> bool {
        if self.add(bytes, Allowance::of(purpose), wait) {
            return true;
        }
        let Some(job) = Handling::of(purpose) else { return false };
        self.add(bytes, Allowance::of_job(&job, &self.log, QueueAllowance::OneSegmentMore), wait)
    }

    /// Claims `bytes` more if `allowance` permits it. Takes no lock: it checks, adds, checks again and rolls back.
    fn add(&mut self, bytes: u64, allowance: Allowance, wait: Option<&CapacityWait>) -> bool {
        let space = self.log.space();
        let batch_bytes = self.bytes + bytes;
        if !space.has_capacity(bytes, batch_bytes, allowance, self.exceptions, wait) {
            return false;
        }
        space.count_claimed(bytes);
        // A concurrent sender may have claimed the same capacity since the first check. 0 bytes are asked for, because
        // this sender's own are counted now.
        if !space.has_capacity(0, batch_bytes, allowance, self.exceptions, wait) {
            space.release(bytes);
            return false;
        }
        self.bytes = batch_bytes;
        true
    }
}

impl Drop for CapacityClaim {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.log.space().release(self.bytes);
            // The batch may have used less than was claimed, which leaves capacity for a waiter.
            self.log.space().wake_first_if_it_fits();
        }
    }
}

/// A write of an async task that was refused before any space was freed for it.
#[derive(Debug)]
pub(crate) struct Shortage {
    log: Arc<Log>,
    bytes: u64,
    purpose: Purpose<'static>,
}

/// Grants claims on the capacity of a log.
pub(crate) struct Space<'l> {
    pub(in crate::log) log: &'l Arc<Log>,
}

impl Space<'_> {
    /// Returns an upper bound for the stored size of batches, including the overhead of encryption.
    #[inline]
    pub(crate) fn stored_bound(&self, size: BatchSize) -> u64 {
        size.bytes as u64
            + if self.log.is_encrypted() { u64::from(size.records) * ENCRYPTION_BYTES } else { 0 }
    }

    // ───────── the limits

    /// Returns the size of the log plus the bytes that senders have claimed.
    fn taken_bytes(&self) -> u64 {
        // The claims are loaded first, so a batch that is appended concurrently may be counted twice, but is never
        // missed.
        self.log.demand.claimed.load(Ordering::SeqCst) + self.log.size_bytes()
    }

    fn count_claimed(&self, bytes: u64) {
        self.log.demand.claimed.fetch_add(bytes, Ordering::SeqCst);
        self.log.env.space.quota.claim(bytes);
    }

    fn release(&self, bytes: u64) {
        let claimed = self.log.demand.claimed.fetch_sub(bytes, Ordering::SeqCst);
        debug_assert!(claimed >= bytes);
        self.log.env.space.quota.release_claim(bytes);
    }

    /// Returns true if the queue and the store both have capacity for `bytes` more, which belong to a batch of
    /// `batch_bytes`.
    fn has_capacity(
        &self,
        bytes: u64,
        batch_bytes: u64,
        allowance: Allowance,
        exceptions: Exceptions,
        wait: Option<&CapacityWait>,
    ) -> bool {
        self.queue_has_capacity(bytes, batch_bytes, allowance.in_queue, wait)
            && self.store_admits(bytes, allowance.in_store, exceptions)
    }

    /// Returns true if the log is not a queue, or if the queue can take `bytes` more. `allowed` says how far this
    /// sender may exceed the limit of the queue. `batch_bytes` is the size of the whole batch to which the bytes
    /// belong.
    fn queue_has_capacity(
        &self,
        bytes: u64,
        batch_bytes: u64,
        allowed: QueueAllowance,
        wait: Option<&CapacityWait>,
    ) -> bool {
        let Some(limit) = self.log.queue_bytes() else { return true };
        let total = self.taken_bytes() + bytes;
        match allowed {
            // Leave free the capacity that the senders ahead of `wait` are waiting for.
            QueueAllowance::Limit => total + self.log.demand.requests.bytes_before(wait) <= limit,
            // The limit may be exceeded by one and a quarter segments, or by this batch if that is larger.
            QueueAllowance::OneSegmentMore => {
                total <= limit + batch_bytes.max(queue_segment_bytes(limit) / 4 * 5)
            }
            // The oldest unfinished job may exceed the limit the furthest, because no space is freed until it finishes.
            QueueAllowance::OldestJob => total <= limit.saturating_mul(OLDEST_JOB_TIMES),
        }
    }

    /// Returns true if the size limits of the store admit these bytes. The exemption depends on the size of the log, so
    /// it is checked anew.
    fn store_admits(&self, bytes: u64, allowance: StoreAllowance, exceptions: Exceptions) -> bool {
        let exceptions = Exceptions { is_exempt: self.is_exempt(), ..exceptions };
        self.log.env.space.quota.admits(bytes, allowance, exceptions)
    }

    /// Returns true if the size limits of the store admit these bytes from any sender.
    fn store_has_capacity(&self, bytes: u64) -> bool {
        self.store_admits(bytes, StoreAllowance::Limit, Exceptions::default())
    }

    /// Returns the exceptions that apply to a write which the limits of the store would refuse. The exemption is left
    /// to [`Space::store_admits`]. No lock may be held.
    fn exceptions_for(&self, bytes: u64, purpose: Purpose<'_>, wait: Option<&CapacityWait>) -> Exceptions {
        let env = &self.log.env;
        let is_admitted = || self.store_admits(bytes, Allowance::of(purpose).in_store, Exceptions::default());
        if is_admitted() {
            return Exceptions::default();
        }
        self.review_exemption();
        let Some(store) = env.reclaim.get() else { return Exceptions::default() };
        if is_admitted() {
            return Exceptions::default();
        }
        // New jobs would take the space that the results of the old ones need.
        let may_be_result = || {
            self.log.queue_bytes().is_none()
                && env.space.quota.disk_with_default_headroom().is_some()
                && store.has_backlog()
        };
        let scan = if wait.is_some_and(CapacityWait::is_of_task) { Scan::NewRecords } else { Scan::WholeLog };
        let is_compacted = self.log.config().cleanup.compact;
        Exceptions {
            has_backlog: matches!(purpose, Purpose::FiredTimer) || may_be_result(),
            credit_bytes: if is_compacted { store.credit_of(self.log.topic(), scan) } else { 0 },
            ..Exceptions::default()
        }
    }

    /// Returns true if this is a queue whose senders wait for commits or soon will: it is more than half full, it still
    /// cannot take a refused request, or the store is nearly full.
    pub(super) fn is_tight_queue(&self) -> bool {
        let Some(limit) = self.log.queue_bytes() else { return false };
        self.log.env.space.quota.is_tight()
            || self.taken_bytes() > limit / 2
            || self.lacks_capacity_for_refused()
    }

    fn lacks_capacity_for_refused(&self) -> bool {
        let refused = self.log.demand.refused.load(Ordering::Relaxed);
        refused > 0 && self.would_exceed_queue(refused)
    }

    /// Returns true if this is a queue, and so many more bytes would exceed its limit. Waiting senders do not count.
    fn would_exceed_queue(&self, bytes: u64) -> bool {
        self.log.queue_bytes().is_some_and(|limit| self.taken_bytes() + bytes > limit)
    }

    /// Returns an error if this is a queue that cannot take so much even when it is empty.
    pub(crate) fn check_fits_queue(&self, bytes: u64) -> Result<()> {
        let Some(queue_limit) = self.log.queue_bytes() else { return Ok(()) };
        let (limit, setting) = match self.log.env.space.quota.limit() {
            Some(store_limit) if store_limit < queue_limit => (store_limit, "max_store_bytes"),
            _ => (queue_limit, TopicConfig::QUEUE_MAX_BYTES),
        };
        if bytes > limit {
            return Err(
                ErrorKind::RecordTooLarge { bytes: bytes as usize, limit: limit as usize, setting }.into()
            );
        }
        Ok(())
    }

    /// Returns an error if the queue cannot get capacity for `bytes` while the transaction of this producer is open:
    /// readers stop at its first record, so no segment from there on can be deleted. `own_bytes` is the size that the
    /// transaction has appended.
    pub(crate) fn check_transaction_fits(&self, producer_id: i64, own_bytes: u64, bytes: u64) -> Result<()> {
        let first_offset = self.log.producers.first_of_transaction(producer_id)?;
        let Some(limit) = self.log.queue_bytes() else { return Ok(()) };
        let Some(first_offset) = first_offset else { return Ok(()) };
        // The segments from the transaction's first record on cannot be deleted before it ends.
        let undeletable = self.log.segments.overlapping(first_offset..self.log.log_end());
        let undeletable_bytes: u64 = undeletable.iter().map(|located| located.segment.written()).sum();
        if undeletable_bytes + bytes <= limit {
            Ok(())
        } else if own_bytes + bytes + queue_segment_bytes(limit) <= limit {
            // The transaction alone would fit. Records of other senders fill the queue, so report it as full.
            Err(self.refuse(bytes))
        } else {
            let why = "its transaction is too large for the queue (logstead.queue.max.bytes); commit it, and send the \
                       rest in the next one";
            Err(ErrorKind::InvalidRecord { why }.into())
        }
    }

    // ───────── freeing space

    /// Frees space for `bytes`. If the log is a queue, this first deletes the records that its consumer groups have
    /// finished. Then it deletes what a full store may delete. `sender_waits` says that the sender will wait for the
    /// space. Inside a callback the work is left to maintenance. `is_enough` is asked between the steps.
    fn free_space(
        &self,
        bytes: u64,
        sender_waits: bool,
        need: Need,
        append_lingering: &dyn Fn(),
        is_enough: &mut dyn FnMut() -> bool,
    ) {
        let env = &self.log.env;
        if callback::is_inside() {
            env.cleaner.request_check(self.log.key(), Duration::ZERO);
            // The cached free space of the disk may be stale, so measure it again if it seems too small.
            env.confirm_lack_of_space(bytes);
            self.review_exemption();
            if !self.store_has_capacity(bytes) {
                env.cleaner.request(CleanerWork::FreeSpace);
            }
            return;
        }
        if self.log.queue_bytes().is_some()
            && let Some(store) = env.reclaim.get()
        {
            let bytes_fit =
                || self.has_capacity(bytes, bytes, Allowance::default(), Exceptions::default(), None);
            let trim = || store.trim_queue(self.log.topic(), self.log.partition, &bytes_fit);
            trim();
            // Groups can read and finish only the records below the high watermark. So if space is still short and the
            // sender waits, sync the rest of the queue and trim again.
            let end = self.log.log_end();
            if sender_waits && !bytes_fit() && self.log.high_watermark() < end {
                // The error can be ignored here, because the log itself reports a failed sync to the other users of the
                // partition.
                let _ = self.log.wait_committed(end, None);
                trim();
            }
        }
        // Free space in the whole store until the bytes fit, or until no thread frees anything during a pass.
        let quota = &env.space.quota;
        let mut was_futile = false;
        for _ in 0..FREEING_PASSES_MAX {
            let removals_before = quota.removals();
            let added_before = quota.added();
            if is_enough() {
                return;
            }
            let is_worth_a_retry = if self.store_has_capacity(bytes) {
                // Unless the queue refuses the bytes, another sender has just freed space or released a claim.
                self.log.queue_bytes().is_none()
            } else {
                let may_fit = env.free_space_at_limit(bytes, need);
                self.review_exemption();
                if !may_fit && quota.has_claims() {
                    append_lingering();
                }
                may_fit
            };
            let is_futile = !is_worth_a_retry && quota.removals() == removals_before;
            // New records can replace rows, which only the next pass can remove. A steady writer always has some, so
            // they justify one pass.
            if is_futile && (was_futile || quota.added() == added_before) {
                return;
            }
            was_futile = is_futile;
        }
    }

    /// Returns the error for refused records. In a queue it records the refusal, which makes the readers commit early.
    #[cold]
    fn refuse(&self, bytes: u64) -> Error {
        let quota = &self.log.env.space.quota;
        let Some(max_bytes) = self.log.queue_bytes() else { return quota.full(bytes) };
        self.note_refusal(bytes);
        if self.store_has_capacity(bytes) { self.queue_full(max_bytes) } else { quota.full(bytes) }
    }
}
