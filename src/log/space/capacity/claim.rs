//! The one entrance to the size limits: [`Space::claim`].
//!
//! If the capacity is not free, the sender joins the waiters of the log where that can help, space is freed, and the
//! sender tries again. [`Remedy::of`] says who frees the space, and whether the oldest job of a pool may then exceed
//! the limit.

use std::time::Duration;

use super::wait::CapacityWait;
use super::{Allowance, CapacityClaim, QueueAllowance, Shortage, Space};
use crate::base::error::{Error, Result};
use crate::base::sync::{Arc, callback};
use crate::format::record::Sealed;
use crate::log::Log;
use crate::log::env::hooks::Need;
use crate::log::space::purpose::{Handling, Purpose};
use crate::log::space::quota::Exceptions;

/// How often a sender appends the lingering batches of all producers, if other senders claim the space that this frees.
const LINGERING_PASSES_MAX: usize = 16;

/// The size of batches before their encryption.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSize {
    pub(crate) bytes: usize,
    pub(crate) records: u32,
}

impl BatchSize {
    pub(crate) fn of(batches: &[Sealed]) -> BatchSize {
        BatchSize {
            bytes: batches.iter().map(|batch| batch.bytes().len()).sum(),
            records: batches.iter().map(|batch| batch.header().count.unsigned_abs()).sum(),
        }
    }
}

/// How a sender waits for capacity.
pub(crate) enum Patience<'s> {
    /// It frees space, and does not wait.
    None,
    /// If the capacity is not free at once, it calls `before_waiting`, frees space, and blocks for up to `timeout`.
    Thread { timeout: Duration, before_waiting: &'s mut dyn FnMut() -> Result<()> },
    /// It makes one attempt, and the caller repeats that as long as `wait` says. Without a wait it takes only free
    /// capacity.
    Producer { producer: &'s dyn Sender, wait: Option<&'s CapacityWait> },
}

/// A producer that asks for capacity.
pub(crate) trait Sender {
    /// Appends lingering batches. Until then they claim more capacity than they need, and consumers cannot read them.
    fn append_lingering(&self, which: Lingering);

    /// Has a maintenance thread free space in a tight store.
    fn free_space_in_background(&self);

    /// Returns an error if it is pointless to wait for `bytes` of capacity.
    fn check_may_wait(&self, log: &Arc<Log>, bytes: u64) -> Result<()>;
}

/// A selection of the batches that linger in the producers of a store.
#[derive(Clone, Copy)]
pub(crate) enum Lingering {
    Own,
    All,
    /// Those that can replace rows of a compacted topic.
    Rows,
}

/// The kind of a sender that has not got its capacity.
#[derive(Clone, Copy)]
enum Caller {
    Thread,
    /// An async task that has not waited yet.
    NewTask,
    WaitingTask,
}

/// The commits for which a sender waits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Nothing,
    /// Those of the groups that read the queue.
    Readers,
    /// The one that the pool of the sender's job is about to make.
    OwnPool,
    OwnPoolAndReaders,
}

/// The way in which a refused sender can still get its capacity.
#[derive(Clone, Copy)]
struct Remedy {
    /// An async task must not block. Maintenance frees the space of a queue while it waits, and that of the store after
    /// its refusal.
    is_left_to_maintenance: bool,
    /// No space is freed until the oldest unfinished job of a pool finishes. So it may exceed the limit, unless a
    /// commit or maintenance is about to free space for it.
    admits_oldest_job: bool,
}

impl Remedy {
    fn of(caller: Caller, awaited: Awaited) -> Remedy {
        use Awaited::{Nothing, OwnPool, OwnPoolAndReaders, Readers};
        use Caller::{NewTask, Thread, WaitingTask};
        let (is_left_to_maintenance, admits_oldest_job) = match (caller, awaited) {
            (Thread, Nothing | Readers) => (false, true),
            (Thread, OwnPool | OwnPoolAndReaders) | (NewTask | WaitingTask, OwnPool) => (false, false),
            (NewTask | WaitingTask, Nothing) | (WaitingTask, Readers) => (true, true),
            (NewTask | WaitingTask, OwnPoolAndReaders) | (NewTask, Readers) => (true, false),
        };
        Remedy { is_left_to_maintenance, admits_oldest_job }
    }
}

impl Shortage {
    /// Frees space as the sender would, if it could block. Returns true if its write fits now.
    pub(crate) fn free_space(&self, append_lingering: &dyn Fn()) -> bool {
        let wait = CapacityWait::of_thread(Duration::ZERO);
        self.log.space().attempt(self.bytes, self.purpose, &wait, append_lingering).is_ok()
    }
}

impl Space<'_> {
    /// Claims capacity for batches until they are appended. Returns `None` if no limit applies. No lock may be held.
    #[inline]
    pub(crate) fn claim(
        &self,
        size: BatchSize,
        purpose: Purpose<'_>,
        patience: Patience<'_>,
    ) -> Result<Option<CapacityClaim>> {
        if !self.is_limited() {
            return Ok(None);
        }
        self.claim_limited(self.stored_bound(size), purpose, patience).map(Some)
    }

    fn claim_limited(
        &self,
        bytes: u64,
        purpose: Purpose<'_>,
        patience: Patience<'_>,
    ) -> Result<CapacityClaim> {
        let timeout = match patience {
            Patience::None => Duration::ZERO,
            Patience::Thread { timeout, before_waiting } => {
                if let Some(claim) = self.try_claim(bytes, purpose, None) {
                    return Ok(claim);
                }
                before_waiting()?;
                timeout
            }
            Patience::Producer { producer, wait } => {
                return self.claim_for_producer(bytes, purpose, producer, wait);
            }
        };
        let wait = CapacityWait::of_thread(timeout);
        // Appending the batches of producers calls their hooks, and this caller may hold the lock of an event store.
        wait.repeat(|| self.attempt(bytes, purpose, &wait, &|| {}))
    }

    fn claim_for_producer(
        &self,
        bytes: u64,
        purpose: Purpose<'_>,
        producer: &dyn Sender,
        wait: Option<&CapacityWait>,
    ) -> Result<CapacityClaim> {
        self.check_fits_queue(bytes)?;
        let quota = &self.log.env.space.quota;
        let is_queue = || self.log.queue_bytes().is_some();
        // An async task must not block, so maintenance frees space for it: for a queue, only after a refusal.
        if !wait.is_some_and(CapacityWait::is_of_task) {
            self.log.env.free_space_if_tight();
        } else if !is_queue() && quota.is_tight() {
            producer.free_space_in_background();
        }
        if let Some(claim) = self.try_claim(bytes, purpose, wait) {
            return Ok(claim);
        }
        let Some(wait) = wait else { return Err(self.refuse(bytes)) };
        let append_lingering = |which| {
            if callback::may_wait() {
                producer.append_lingering(which);
            }
        };
        append_lingering(Lingering::Own);
        // The store may lack the bytes only because of the claims of other batches. These count with their size before
        // compression, which can be many times the stored one.
        for _ in 0..LINGERING_PASSES_MAX {
            if let Some(claim) = self.try_claim(bytes, purpose, Some(wait)) {
                return Ok(claim);
            }
            let fits_without_claims = quota.remaining_capacity().is_some_and(|remaining| bytes <= remaining);
            let is_refused_by_queue = is_queue() && quota.has_capacity(bytes);
            if !fits_without_claims || is_refused_by_queue || !callback::may_wait() {
                break;
            }
            append_lingering(Lingering::All);
        }
        let claimed = self.attempt(bytes, purpose, wait, &|| append_lingering(Lingering::Rows));
        if claimed.as_ref().is_err_and(Error::is_full) {
            producer.check_may_wait(self.log, bytes).inspect_err(|_| wait.leave(self.log))?;
        }
        claimed
    }

    /// Makes one attempt to claim `bytes`. After a refusal, `wait` records whether the sender should wait and retry.
    /// `append_rows` appends the rows that wait in the producers of the store.
    fn attempt(
        &self,
        bytes: u64,
        purpose: Purpose<'_>,
        wait: &CapacityWait,
        append_rows: &dyn Fn(),
    ) -> Result<CapacityClaim> {
        self.check_fits_queue(bytes)?;
        let try_claim = || self.try_claim(bytes, purpose, Some(wait));
        if let Some(claim) = try_claim() {
            return Ok(claim);
        }
        let job = Handling::of(purpose);
        let caller = match (wait.is_of_task(), wait.has_begun()) {
            (false, _) => Caller::Thread,
            (true, false) => Caller::NewTask,
            (true, true) => Caller::WaitingTask,
        };
        // The sender joins before space is freed: in the other order, both steps would miss a commit between them.
        let awaited = self.join_waiters(bytes, job.as_ref(), wait);
        let remedy = Remedy::of(caller, awaited);
        let mut claim = None;
        if !remedy.is_left_to_maintenance {
            let leads_to_deletion = matches!(purpose, Purpose::Tombstones | Purpose::FiredTimer);
            let need = if leads_to_deletion { Need::Urgent } else { Need::Now };
            self.free_space(bytes, awaited != Awaited::Nothing, need, append_rows, &mut || {
                claim = try_claim();
                claim.is_some()
            });
        }
        self.log.check_writable()?;
        if let Some(claim) = claim.or_else(try_claim) {
            return Ok(claim);
        }
        if let Some(job) = &job
            && remedy.admits_oldest_job
            && let Some(claim) = self.try_claim_for_oldest(bytes, job, wait)
        {
            return Ok(claim);
        }
        let refusal = self.refuse(bytes);
        if remedy.is_left_to_maintenance {
            wait.note_shortage(Shortage { log: Arc::clone(self.log), bytes, purpose: purpose.without_job() });
        } else {
            self.log.env.report_refusal(bytes, &refusal);
        }
        Err(refusal)
    }

    /// Makes `wait` a waiter of the log if a commit can free space for it, and otherwise takes it out of the waiters.
    fn join_waiters(&self, bytes: u64, job: Option<&Handling>, wait: &CapacityWait) -> Awaited {
        let readers_can_free_space =
            self.log.queue_bytes().is_some() && !self.lacks_only_disk_space(bytes, wait);
        let awaited = match (job.is_some_and(|job| self.awaits_commit_of(job)), readers_can_free_space) {
            (false, false) => Awaited::Nothing,
            (false, true) => Awaited::Readers,
            (true, false) => Awaited::OwnPool,
            (true, true) => Awaited::OwnPoolAndReaders,
        };
        let is_pool_stopping = job.is_some_and(|job| job.ends_at_stop && job.pool.is_stop_asked());
        let may_wait = awaited != Awaited::Nothing && !is_pool_stopping && !callback::is_inside();
        if may_wait && wait.join(self.log, bytes) {
            return awaited;
        }
        wait.leave(self.log);
        Awaited::Nothing
    }

    /// Measures the store's size and free space if that is due, and returns true if records need a [`CapacityClaim`].
    /// No lock may be held.
    #[inline]
    fn is_limited(&self) -> bool {
        self.log.env.measure_if_due();
        if self.log.env.space.quota.is_disk_tight() {
            self.review_exemption();
        }
        self.log.queue_bytes().is_some() || self.log.env.space.quota.is_limited()
    }

    /// Claims `bytes` if the capacity is free now. It neither waits nor frees space. No lock may be held.
    fn try_claim(
        &self,
        bytes: u64,
        purpose: Purpose<'_>,
        wait: Option<&CapacityWait>,
    ) -> Option<CapacityClaim> {
        let exceptions = self.exceptions_for(bytes, purpose, wait);
        let mut claim = CapacityClaim { log: Arc::clone(self.log), bytes: 0, exceptions };
        claim.add_for(bytes, purpose, wait).then_some(claim)
    }

    /// Claims `bytes` with the larger allowance of the oldest unfinished job, if `job` is that one.
    fn try_claim_for_oldest(&self, bytes: u64, job: &Handling, wait: &CapacityWait) -> Option<CapacityClaim> {
        if !job.pool.has_oldest(job.worker) {
            return None;
        }
        let mut claim =
            CapacityClaim { log: Arc::clone(self.log), bytes: 0, exceptions: Exceptions::default() };
        let allowance = Allowance::of_job(job, self.log, QueueAllowance::OldestJob);
        claim.add(bytes, allowance, Some(wait)).then_some(claim)
    }

    /// Returns true if only the disk's headroom refuses these bytes. A sender to a queue does not wait in that case,
    /// because the queue's readers may be unable to free disk space.
    fn lacks_only_disk_space(&self, bytes: u64, wait: &CapacityWait) -> bool {
        let quota = &self.log.env.space.quota;
        !self.store_has_capacity(bytes)
            && quota.store_has_capacity(bytes)
            && self.queue_has_capacity(bytes, bytes, QueueAllowance::Limit, Some(wait))
    }

    /// Returns true if the pool of a job is about to commit records of a queue, which can free space.
    fn awaits_commit_of(&self, job: &Handling) -> bool {
        self.log.env.space.has_queue_for(job.pool.group()) && job.pool.will_commit()
    }
}
