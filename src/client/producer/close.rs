//! Closes a producer: by a call, with its store, for a successor with its name, or when its last clone is dropped.
//!
//! Invariant: senders check the phase with their queue locked, and the closing thread locks every queue after it has
//! set the last phase. So a record is either rejected or appended.

use std::time::{Duration, Instant};

use super::{Producer, ProducerInner, ProducerShared};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{AtomicUsize, Ordering, callback};
use crate::base::types::Acks;
use crate::log::{SyncRequest, wait_for_due_completions};

/// Whose records a producer accepts. It only advances.
#[derive(Debug, Default)]
pub(super) struct Phase(AtomicUsize);

impl Phase {
    const OPEN: usize = 0;
    /// Only delivery hooks may send.
    const CLOSING: usize = 1;
    const CLOSED: usize = 2;
}

impl Producer {
    /// Rejects further records from all clones, flushes, and waits until the [delivery hook](Producer::on_delivery) has
    /// run for the flushed records. Until then hooks may still send, and their records are flushed too. It stops
    /// waiting after a second in which no call of the hook returns.
    ///
    /// # Errors
    /// Returns the errors of [`Producer::flush`], and [`ErrorKind::WouldWaitForItself`] if a delivery hook
    /// calls this. In the latter case the producer is not closed.
    pub fn close(self) -> Result<()> {
        self.close_until(None)
    }

    /// Closes the producer like [`Producer::close`], but waits for at most `timeout`. If this call has
    /// started a sync itself, it finishes that sync even after `timeout`.
    ///
    /// # Errors
    /// Returns the errors of [`Producer::flush`], and [`ErrorKind::TimedOut`] if not all records are
    /// committed yet. The store still writes the remaining ones.
    pub fn close_timeout(self, timeout: Duration) -> Result<()> {
        self.close_until(Instant::now().checked_add(timeout))
    }

    fn close_until(self, deadline: Option<Instant>) -> Result<()> {
        callback::check_outside("Producer::close")?;
        let shared = &self.0.shared;
        shared.env.check_process()?;
        shared.enter(Phase::CLOSING);
        shared.commit_for_hook(deadline);
        let has_hook_kept_up = self.0.wait_for_hook(deadline);
        shared.enter(Phase::CLOSED);
        let flushed = self.flush_until(deadline);
        if has_hook_kept_up {
            self.0.wait_for_hook(deadline);
        }
        shared.hook.forget();
        flushed
    }
}

impl Drop for ProducerInner {
    fn drop(&mut self) {
        // A forked process must leave the queues alone. And a thread that is inside a callback must not wait, because
        // it may be draining one of these queues itself. In that case the remaining batches are appended after
        // `linger.ms`, or when the store is closed.
        let is_forked = || self.shared.env.check_process().is_err();
        if !callback::may_wait() || is_forked() {
            return;
        }
        for queue in self.by_topic.queues() {
            queue.final_drain();
        }
        // The queues refer to `shared`, and would keep it in memory.
        self.shared.lingering.lock().clear();
        if self.shared.hook.get().is_set() {
            self.end_hook();
        }
    }
}

impl ProducerInner {
    /// Waits until the last batches are committed and the delivery hook has run for them, and then drops the hook. The
    /// hook may own handles that would keep the store open.
    fn end_hook(&self) {
        let ProducerShared { config, env, hook, .. } = &*self.shared;
        if config.acks == Acks::All {
            let ends = Vec::from_iter(self.by_topic.queues().iter().filter_map(|queue| queue.appended()));
            let deadline = Instant::now().checked_add(Duration::from_millis(config.delivery_timeout_ms));
            // Errors of the sync are passed to the hook.
            env.sync_together(&SyncRequest::committed(ends), deadline);
        }
        self.wait_for_hook(None);
        hook.forget();
    }

    /// Waits until the delivery hook has run for the committed batches. Returns false if it gives up: see
    /// [`wait_for_due_completions`].
    fn wait_for_hook(&self, deadline: Option<Instant>) -> bool {
        // With fewer acks, the append itself calls the hook.
        if self.shared.config.acks != Acks::All || !self.shared.hook.get().is_set() {
            return true;
        }
        let queues = self.by_topic.queues();
        let logs = Vec::from_iter(queues.iter().filter_map(|queue| queue.appended()).map(|(log, _)| log));
        wait_for_due_completions(&logs, deadline)
    }
}

impl ProducerShared {
    /// Rejects further records, except those of delivery hooks. The producer of a transaction stays open, because its
    /// commit may still send some.
    pub(crate) fn begin_close_unless_in_transaction(&self) {
        if self.slot.is_none() {
            self.enter(Phase::CLOSING);
        }
    }

    /// Like [`ProducerShared::begin_close_unless_in_transaction`], and rejects the records of hooks too.
    pub(crate) fn close_unless_in_transaction(&self) {
        if self.slot.is_none() {
            self.enter(Phase::CLOSED);
        }
    }

    /// If the producer has a delivery hook, commits what was sent, which makes the calls of the hook due. A batch that
    /// fails keeps its error for the last flush, or for the close of the store.
    pub(crate) fn commit_for_hook(&self, deadline: Option<Instant>) {
        if self.slot.is_none() && self.hook.get().is_set() {
            Producer::commit(&self.env, &self.unflushed_queues(), deadline);
        }
    }

    /// Rejects further records, appends everything that was sent, and drops the delivery hook.
    pub(crate) fn shut(&self) {
        self.enter(Phase::CLOSED);
        for queue in self.all_queues() {
            queue.final_drain();
        }
        self.lingering.lock().clear();
        self.hook.forget();
    }

    /// Closes a producer whose name was given to another one. When this returns, it appends nothing more.
    pub(crate) fn fence(&self) {
        self.fenced.store(true, Ordering::SeqCst);
        self.shut();
    }

    #[cold]
    pub(crate) fn closed_error(&self) -> Error {
        match &self.config.name {
            Some(name) if self.fenced.load(Ordering::SeqCst) => {
                ErrorKind::ProducerFenced { producer: name.to_string() }.into()
            }
            _ => ErrorKind::Closed.into(),
        }
    }

    fn enter(&self, phase: usize) {
        self.phase.0.fetch_max(phase, Ordering::SeqCst);
        self.env.space.interrupt_senders();
        self.hook.senders.notify();
    }

    /// Returns true if the producer rejects the records of this thread.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        let phase = self.phase.0.load(Ordering::SeqCst);
        phase != Phase::OPEN && (phase == Phase::CLOSED || !callback::is_inside())
    }
}
