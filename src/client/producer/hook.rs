//! The delivery hook: a function of the user's that a producer calls for each batch.
//!
//! The thread that completed the batch calls it, with no lock held and in the order of the partition. The
//! hook may send records, but must not wait for deliveries, because it would wait for itself.
//!
//! Every batch has its own reference to the hook. So the producer can drop its reference when it closes, and
//! a hook that owns a clone of its producer does not keep the store open.
//!
//! With `acks=all` the calls wait in the log. Their batches count towards `buffer.memory`, and a sender opens no batch
//! while that is exceeded. Only hooks go on, because they would wait for themselves.

use std::fmt;
use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use super::ProducerShared;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Arc, AtomicBool, AtomicUsize, Mutex, Notify, Ordering, Waiters, callback};
use crate::base::types::Durability;
use crate::log::{CapacityWait, Completion, Log};
use crate::topic::BatchReceipt;

/// A waiting call takes up to this much memory, however small its batch is.
const CALL_BYTES_MIN: usize = 512;

type Function = dyn Fn(&Result<BatchReceipt>) + Send + Sync;

/// The hook of a batch, if there is one.
#[derive(Clone, Default)]
pub(super) struct Hook(Option<Arc<Function>>);

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Hook").field(&self.is_set()).finish()
    }
}

impl Hook {
    pub(super) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Calls the hook and drops it, so that each batch is reported once.
    pub(super) fn call(mut self, outcome: &Result<BatchReceipt>) {
        if let Some(function) = self.0.take() {
            callback::run(|| {
                function(outcome);
                drop(function);
            });
        }
    }
}

impl Drop for Hook {
    /// The hook may own the last handle of a store.
    fn drop(&mut self) {
        if let Some(function) = self.0.take() {
            callback::drop_user_value(function);
        }
    }
}

/// The hook that a producer's next batches will use.
#[derive(Debug, Default)]
pub(super) struct HookSlot {
    hook: Mutex<Hook>,
    is_set: AtomicBool,
    /// The size of the batches whose calls have not returned.
    waiting_bytes: AtomicUsize,
    /// The senders that wait for these calls.
    pub(super) senders: Waiters,
}

impl HookSlot {
    pub(super) fn set(&self, function: impl Fn(&Result<BatchReceipt>) + Send + Sync + 'static) -> Result<()> {
        let mut hook = self.hook.lock();
        if hook.is_set() {
            let why = "the producer already has a delivery hook, which cannot be replaced";
            return Err(Error::invalid_config("delivery hook", "another", why));
        }
        hook.0 = Some(Arc::new(function));
        self.is_set.store(true, Ordering::Release);
        Ok(())
    }

    pub(super) fn get(&self) -> Hook {
        if self.is_set.load(Ordering::Acquire) { self.hook.lock().clone() } else { Hook::default() }
    }

    pub(super) fn forget(&self) {
        let hook = std::mem::take(&mut *self.hook.lock());
        // The lock has been released, because the values that the hook owns may use this producer when they
        // are dropped.
        drop(hook);
    }
}

/// The call for an appended batch, which waits for the commit and for the earlier calls.
#[derive(Debug)]
pub(super) struct WaitingCall {
    batch: Arc<dyn Completion>,
    producer: Arc<ProducerShared>,
    bytes: usize,
}

impl WaitingCall {
    pub(super) fn new(
        batch: Arc<dyn Completion>,
        producer: &Arc<ProducerShared>,
        batch_bytes: usize,
    ) -> Self {
        let bytes = batch_bytes.max(CALL_BYTES_MIN);
        producer.hook.waiting_bytes.fetch_add(bytes, Ordering::SeqCst);
        WaitingCall { batch, producer: Arc::clone(producer), bytes }
    }
}

impl Completion for WaitingCall {
    fn complete(&self, outcome: Result<Durability>) {
        self.batch.complete(outcome);
        self.producer.hook.waiting_bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        self.producer.hook.senders.notify();
    }
}

impl ProducerShared {
    /// Returns true if this sender has to wait for calls of the hook.
    #[inline]
    pub(super) fn is_hook_behind(&self) -> bool {
        let waiting_bytes = self.hook.waiting_bytes.load(Ordering::SeqCst);
        let is_full =
            || waiting_bytes + self.buffered_bytes.load(Ordering::SeqCst) > self.config.buffer_memory;
        waiting_bytes > 0 && is_full() && !callback::is_inside() && !self.is_closed()
    }

    /// Waits until the hook is no longer behind. Returns `BufferFull` after `max.block.ms`.
    #[cold]
    pub(super) fn wait_for_calls(&self) -> Result<()> {
        let began = Instant::now();
        let deadline = began + Duration::from_millis(self.config.max_block_ms);
        let (notify, _waiting) = self.watch_calls();
        self.commit_for_hook(Some(deadline));
        while self.must_wait_for_calls(began)? {
            notify.wait_until(deadline);
        }
        Ok(())
    }

    /// Like [`ProducerShared::wait_for_calls`], for a task that has begun its send to `log` at `began`.
    pub(super) async fn await_calls(self: &Arc<Self>, log: &Arc<Log>, began: Instant) -> Result<()> {
        let (notify, _waiting) = self.watch_calls();
        for (log, _) in self.unflushed_queues().iter().filter_map(|queue| queue.appended()) {
            log.ask_for_sync_once();
        }
        let reminder = CapacityWait::of_task(Duration::MAX);
        poll_fn(|cx| {
            notify.wake_task(cx.waker());
            // Nothing else wakes this task if the hook hangs.
            reminder.remind(log, cx.waker());
            if self.must_wait_for_calls(began)? { Poll::Pending } else { Poll::Ready(Ok(())) }
        })
        .await
    }

    /// Returns what is notified after each call and by a close, until the second value is dropped.
    fn watch_calls(&self) -> (Arc<Notify>, impl Sized + Send) {
        let notify = Arc::default();
        self.hook.senders.add(&notify);
        self.hook.senders.begin_wait();
        (notify, scopeguard::guard((), |()| self.hook.senders.end_wait()))
    }

    fn must_wait_for_calls(&self, began: Instant) -> Result<bool> {
        let is_behind = self.is_hook_behind();
        let waited = began.elapsed();
        if is_behind && waited >= Duration::from_millis(self.config.max_block_ms) {
            let advice = "the delivery hook is behind; make it faster, or send more slowly";
            return Err(Error::with_advice(ErrorKind::BufferFull { waited }, advice));
        }
        Ok(is_behind)
    }
}
