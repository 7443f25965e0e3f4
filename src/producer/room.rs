//! How the senders of a producer get room in a queue, or in a store with a size limit. The rules are in `log::room`.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Instant;

use super::delivery::Delivery;
use super::queue::{Batches, PartitionQueue, TaskWaiter};
use super::{Producer, ProducerShared};
use crate::error::Result;
use crate::log::{Log, Room, Waiter, room_pause};
use crate::record::BatchHeader;
use crate::sync::{Arc, Notify, Ordering, callback};
use crate::topic::Record;

impl Producer {
    /// Like [`Producer::send`], but awaits room in a full [queue](crate::TopicConfig::queue_for) without blocking the
    /// thread. If the future is dropped before it is ready, the record is not sent.
    ///
    /// The store's threads make the room and wake the task. With [`Maintenance::Manual`](crate::Maintenance::Manual),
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
    /// Returns the errors of [`Producer::send`], also if there is still no room after `max.block.ms`.
    pub async fn send_async(&self, record: Record<'_>) -> Result<Delivery> {
        let (shared, waiter) = (&self.0.shared, TaskWaiter::default());
        let mut waiting: Option<(Instant, Arc<Notify>)> = None;
        poll_fn(|cx| {
            let full = match self.send_as(record, Some(&waiter)) {
                Err(full) if full.is_full() => full,
                sent => return Poll::Ready(sent),
            };
            // Even with no time to wait, the store gets one chance to delete what was read.
            let is_late =
                waiting.as_ref().is_some_and(|(start, _)| start.elapsed() >= shared.config.room_wait());
            let wanted = waiter.lock().as_ref().map(|waiter| (Arc::clone(&waiter.log), waiter.bytes));
            let Some((log, bytes)) = wanted.filter(|_| !is_late) else { return Poll::Ready(Err(full)) };
            let (start, notify) = waiting.get_or_insert_with(|| (Instant::now(), Arc::default()));
            notify.wake_task(cx.waker());
            shared.env.queues.add_task(&log, bytes, notify, room_pause(start.elapsed()));
            // A store that was closed before the task was added does not wake it.
            if shared.is_closed() { Poll::Ready(Err(shared.closed_error())) } else { Poll::Pending }
        })
        .await
    }
}

impl PartitionQueue {
    /// Reserves space for a batch of one record. A `task` does not wait here. It gets the error, and a waiter if it may
    /// try again.
    pub(super) fn take_room(&self, log: &Arc<Log>, bytes: usize, task: Option<&TaskWaiter>) -> Result<Room> {
        let (shared, bytes) = (&self.shared, log.space().stored_bound(bytes, 1));
        let waiter = task.and_then(|task| task.lock().take()).filter(|waiter| Arc::ptr_eq(&waiter.log, log));
        let task = task.filter(|_| log.queue_bytes().is_some());
        log.space().check_fits_queue(bytes)?;
        match task {
            Some(_) => shared.env.measure_if_due(),
            None => _ = shared.env.prepare_room(0),
        }
        let try_room = || log.space().try_room(bytes, waiter.as_ref());
        if let Some(room) = try_room() {
            return Ok(room);
        }
        shared.append_accepted();
        let check = || self.check_may_wait(log, bytes);
        let Some(task) = task else { return log.space().take_room(bytes, shared.config.room_wait(), &check) };
        if let Some(room) = try_room() {
            return Ok(room);
        }
        check()?;
        let waiter = waiter.unwrap_or_else(|| Waiter::new(log, bytes));
        *task.lock() = Some(waiter);
        Err(log.space().refuse(bytes))
    }

    fn check_may_wait(&self, log: &Arc<Log>, bytes: u64) -> Result<()> {
        if self.shared.is_closed() {
            return Err(self.shared.closed_error());
        }
        let Some(slot) = &self.shared.slot else { return Ok(()) };
        slot.aborted().cloned().map_or(Ok(()), Err)?;
        log.space().check_transaction_fits(
            slot.identity.id,
            self.transaction_bytes.load(Ordering::Relaxed),
            bytes,
        )
    }

    /// Counts a batch that a transaction has appended to a queue.
    pub(super) fn count_for_transaction(&self, log: &Arc<Log>, batch: &BatchHeader) {
        if batch.is_transactional() && log.queue_bytes().is_some() {
            if log
                .producers
                .first_of_transaction(batch.producer_id)
                .is_ok_and(|it| it == Some(batch.base_offset))
            {
                self.transaction_bytes.store(0, Ordering::Relaxed);
            }
            let bytes = log.space().stored_bound(batch.size(), batch.count.unsigned_abs());
            self.transaction_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

impl ProducerShared {
    /// Appends the batches that wait, without a sync. They have reserved more than they need, and readers cannot get
    /// them yet.
    fn append_accepted(&self) {
        let queues = if callback::may_wait() { self.lingering.lock().clone() } else { Vec::new() };
        // A batch that cannot be appended now stays in its queue.
        queues.iter().for_each(|queue| drop(queue.try_drain(Batches::All(None))));
    }
}
