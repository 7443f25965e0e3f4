//! How the senders of a producer claim capacity in a queue topic, or in a store with a size limit. The rules are in
//! `log::capacity`.

use std::future::poll_fn;
use std::task::Poll;

use super::delivery::Delivery;
use super::queue::{Batches, Incoming, PartitionQueue};
use super::{Producer, ProducerShared};
use crate::error::{Error, Result};
use crate::log::{CapacityClaim, CapacityWait, Log};
use crate::record::BatchHeader;
use crate::sync::{Arc, Ordering, callback};
use crate::topic::Record;

impl Producer {
    /// Like [`Producer::send`], but awaits free space in a full [queue](crate::TopicConfig::queue_for) without blocking
    /// the thread. If the future is dropped before it is ready, the record is not sent.
    ///
    /// The store's threads free the space and wake the task. With [`Maintenance::Manual`](crate::Maintenance::Manual),
    /// [`Store::maintain`](crate::Store::maintain) does that.
    ///
    /// ```
    /// # use logstead::{Producer, Record};
    /// async fn add_job(producer: &Producer, job: &str) -> logstead::Result<i64> {
    ///     let delivery = producer.send_async(Record::to("jobs").value(job)).await?; // it has room
    ///     Ok(delivery.await?.offset) // it is durable
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Producer::send`], also if the queue is still full after `max.block.ms`.
    pub async fn send_async(&self, record: Record<'_>) -> Result<Delivery> {
        let shared = &self.0.shared;
        let wait = CapacityWait::of_task(shared.config.space_wait());
        let mut is_first_attempt = true;
        poll_fn(|cx| {
            // Before a later attempt, register the waker again, so that space which is freed during the attempt wakes
            // the task. At the first attempt this does nothing.
            wait.prepare_task(cx.waker());
            let full = match self.send_as(&record, Some(&wait)) {
                Err(full) if full.is_full() => full,
                sent => return Poll::Ready(sent),
            };
            // After a refusal, `park_task` has maintenance free space, and registers the waker if this was the first
            // attempt. It returns false if the task must not wait.
            let is_parked = wait.park_task(cx.waker(), is_first_attempt);
            if !is_parked {
                return Poll::Ready(Err(full));
            }
            is_first_attempt = false;
            // A store that was closed before the task was parked does not wake it.
            if shared.is_closed() { Poll::Ready(Err(shared.closed_error())) } else { Poll::Pending }
        })
        .await
    }
}

impl PartitionQueue {
    /// Claims capacity for a new batch of `bytes` that holds only `record`, without waiting. If a limit is reached and
    /// the sender is prepared to wait (`record.wait`), this appends the producer's lingering batches and tries once
    /// more. The caller does the waiting.
    pub(super) fn claim_capacity(
        &self,
        log: &Arc<Log>,
        bytes: usize,
        record: &Incoming<'_>,
    ) -> Result<CapacityClaim> {
        let space = log.space();
        // The most that a batch of 1 record can take when it is stored, including the overhead of encryption.
        let bytes = space.stored_bound(bytes, 1);
        space.check_fits_queue(bytes)?;
        // An async task must not block, so maintenance frees the space of a queue for it.
        let is_left_to_maintenance =
            log.queue_bytes().is_some() && record.wait.is_some_and(CapacityWait::is_of_task);
        if !is_left_to_maintenance {
            // With 0 bytes, this frees space only if the store or its disk is nearly full already.
            self.shared.env.free_space_before_write(0);
        }
        if let Some(claim) = space.try_claim(bytes, record.purpose, record.wait) {
            return Ok(claim);
        }
        let Some(wait) = record.wait else { return Err(space.refuse(bytes)) };
        self.shared.append_lingering();
        // Unlike `try_claim`, `attempt` also frees space, and adds the sender to the waiters of the log if waiting can
        // help.
        let claimed = space.attempt(bytes, record.purpose, wait);
        if claimed.as_ref().is_err_and(Error::is_full) {
            // The limit is still reached. If waiting is pointless, the sender stops being a waiter of the log and gets
            // that error.
            self.check_may_wait(log, bytes).inspect_err(|_| wait.leave(log))?;
        }
        claimed
    }

    /// Returns an error if waiting for `bytes` of capacity is pointless: the producer is closed, or its transaction is
    /// aborted or too large for the queue.
    fn check_may_wait(&self, log: &Arc<Log>, bytes: u64) -> Result<()> {
        if self.shared.is_closed() {
            return Err(self.shared.closed_error());
        }
        let Some(slot) = &self.shared.slot else { return Ok(()) };
        if let Some(error) = slot.aborted() {
            return Err(error.clone());
        }
        log.space().check_transaction_fits(
            slot.identity.id,
            self.transaction_bytes.load(Ordering::Relaxed),
            bytes,
        )
    }

    /// Adds an appended batch to `transaction_bytes`, if it is transactional and the topic is a queue. The first batch
    /// of a transaction resets the count.
    pub(super) fn count_for_transaction(&self, log: &Arc<Log>, batch: &BatchHeader) {
        if batch.is_transactional() && log.queue_bytes().is_some() {
            let transaction_start = log.producers.first_of_transaction(batch.producer_id);
            let begins_transaction = transaction_start.is_ok_and(|offset| offset == Some(batch.base_offset));
            if begins_transaction {
                self.transaction_bytes.store(0, Ordering::Relaxed);
            }
            let bytes = log.space().stored_bound(batch.size(), batch.count.unsigned_abs());
            self.transaction_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

impl ProducerShared {
    /// Calls `send`. If a size limit refuses the record, this frees space or waits for it, and calls `send` again. That
    /// is not done if `record.wait` is set, because the caller then does the waiting itself.
    #[inline(always)]
    pub(super) fn send_or_wait<T>(
        &self,
        record: &Incoming<'_>,
        send: impl Fn(&Incoming<'_>) -> Result<T>,
    ) -> Result<T> {
        match send(record) {
            Err(full) if full.is_full() && record.wait.is_none() => self.wait_and_send(record, &send),
            sent => sent,
        }
    }

    #[cold]
    fn wait_and_send<T>(
        &self,
        record: &Incoming<'_>,
        send: &dyn Fn(&Incoming<'_>) -> Result<T>,
    ) -> Result<T> {
        let wait = CapacityWait::of_thread(self.config.space_wait());
        wait.repeat(|| send(&Incoming { wait: Some(&wait), ..*record }))
    }

    /// Appends all lingering batches, without a sync, to help a sender that needs capacity. Until they are appended,
    /// they claim more capacity than they need, and consumers cannot read them.
    fn append_lingering(&self) {
        // Draining can wait for other threads. A thread that is itself syncing, draining or calling the user's code
        // must not do that.
        if !callback::may_wait() {
            return;
        }
        let queues = self.lingering.lock().clone();
        for queue in &queues {
            // `All(None)` selects all batches, and waits without a deadline for another thread that drains. A batch
            // that cannot be appended now stays in its queue.
            let _ = queue.try_drain(Batches::All(None));
        }
    }
}
