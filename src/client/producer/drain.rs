//! *Drains* a queue: seals its batches and appends them to the log. The *goal* of a thread is the number of the last
//! batch that it wants appended. A `logstead-io` thread that takes over the rest goes on while its pool has no other
//! work.
//!
//! Invariants:
//! - Batches of a queue are appended in the order in which they were opened, by one thread at a time
//!   (`draining`).
//! - A thread fixes its [`Goal`] before it drains or waits, and returns when the goal is reached. A pass of a drain
//!   takes all batches that any thread wants. So no thread waits for more than the pass that runs and the next one,
//!   unless the log needs a sync or space. Later batches are handed on to the pool or the timer.
//! - Batches are sealed (compressed, checksummed) and appended with the queue unlocked.
//! - The thread that has set `draining` does not wait for a sync and does not free space on a full disk, because the
//!   thread that leads a sync may be waiting for the queue. A batch that needs a sync or free space stays in the queue,
//!   sealed. A thread that may block syncs or frees space after it has drained, and then drains again
//!   ([`PartitionQueue::finish_drain`]). Batches that a delivery hook or the leader of a sync left in the queue are
//!   appended by the timer, or by the next thread that waits, flushes or fills a batch.
//! - A producer with a name stores the records of a partition without gaps. After a batch has failed, all
//!   later ones fail too.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use super::appended::Appended;
use super::delivery::{BatchCell, BatchQueue, Refused};
use super::hook::WaitingCall;
use super::queue::{BatchOwner, Drained, OpenBatch, PartitionQueue, QueueState};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::failures::{FailureSite, Work};
use crate::base::sync::{Arc, MutexGuard, Task, callback};
use crate::base::types::{Acks, Durability, Offset};
use crate::format::record::Sealed;
use crate::log::{AppendOutcome, Completion, Log, LogPosition, Purpose};
use crate::topic::appender::{Appender, concerns_one};

/// The batches that a thread wants to have appended. A queue numbers its batches in the order in which it opens them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Goal {
    /// One past the number of the last batch.
    end: u64,
    drainer: Drainer,
}

/// On whose behalf a thread drains.
#[derive(Clone, Copy, Debug)]
enum Drainer {
    /// A call that needs the result. If another thread drains, it waits for that one until the deadline.
    Caller(Option<Instant>),
    /// A sender or the timer. If another thread drains, it leaves the batches to that one.
    Helper,
    /// A thread of the pool. It acts like a helper, but has no caller to return to, so it also drains later batches
    /// while the pool has no other work.
    Pool,
}

impl Goal {
    fn deadline(self) -> Option<Instant> {
        match self.drainer {
            Drainer::Caller(deadline) => deadline,
            Drainer::Helper | Drainer::Pool => None,
        }
    }
}

/// The batches and results of the thread that drains.
struct DrainState {
    appender: Appender<BatchOwner>,
    /// If set, all batches fail with this error. See `QueueState::stopped`.
    stopped: Option<Error>,
    /// If set, the batches that are already sealed fail with this error.
    sealed_error: Option<Error>,
    /// The end of the last batch that was appended before this pass. Set only for a producer with a name.
    appended_before: Option<Appended>,
    /// Set only for a producer with a name, outside of a transaction.
    known_end: Option<LogPosition>,
    /// The log that took the last batch of this pass, and the end of that batch.
    end: Option<(Arc<Log>, Offset)>,
    failed: Vec<Refused>,
}

impl PartitionQueue {
    /// Returns the goal of a call that needs everything that was sent so far, and waits for that until `deadline`.
    pub(super) fn all_sent(&self, deadline: Option<Instant>) -> Goal {
        self.state.lock().all_sent(deadline)
    }

    /// Appends everything that was sent before the call, like [`PartitionQueue::drain_to`].
    pub(super) fn drain_all(self: &Arc<Self>, deadline: Option<Instant>) -> Result<bool> {
        let (first_attempt, goal) = self.try_drain_all(deadline);
        self.finish_and_bound(first_attempt, goal)
    }

    /// Appends the batches of `goal`, and waits for a sync or frees space if that is necessary. Then it enforces the
    /// store's limit on files with unsynced data. Returns `false` on timeout. The caller must not lead a sync.
    pub(super) fn drain_to(self: &Arc<Self>, goal: Goal) -> Result<bool> {
        self.finish_and_bound(self.try_drain(goal), goal)
    }

    fn finish_and_bound(self: &Arc<Self>, first_attempt: Result<Drained>, goal: Goal) -> Result<bool> {
        let done = self.finish_drain(first_attempt, goal)?;
        if done {
            self.shared.env.bound_dirty();
        }
        Ok(done)
    }

    /// Appends the batches that are due, unless another thread drains.
    pub(super) fn drain_due(self: &Arc<Self>, now: Duration) {
        let mut state = self.state.lock();
        let mut goal = Goal { end: state.due_end(now), drainer: Drainer::Helper };
        if state.has_reached(goal) {
            return;
        }
        if state.draining {
            // The next pass takes these batches, whichever thread begins it.
            state.want(goal);
            return;
        }
        let outcome = self.drain_locked(state, &mut goal);
        // Batches that cannot be appended now stay due.
        let _ = self.finish_drain(outcome, goal);
        self.shared.env.bound_dirty();
    }

    /// Asks the pool to append the full batches, so that this thread can fill the next batches. This thread appends the
    /// batches itself if the pool has no threads, or if it was asked before and has not begun.
    #[cold]
    pub(super) fn start_drain(self: &Arc<Self>, mut state: MutexGuard<'_, QueueState>) {
        let was_asked = std::mem::take(&mut state.is_drain_queued);
        let should_ask_pool = !was_asked && self.shared.gather_bytes > 0;
        if !(should_ask_pool && self.ask_pool(&mut state)) {
            self.drain_full(state, Drainer::Helper);
        }
    }

    /// Queues a drain for a thread of the pool. Returns `false` if the pool has no threads.
    fn ask_pool(self: &Arc<Self>, state: &mut QueueState) -> bool {
        state.is_drain_queued = self.shared.env.pool.start(Arc::clone(self) as Arc<dyn Task>);
        state.is_drain_queued
    }

    /// Appends the full batches on this thread. Outside of callbacks, this waits for a sync or frees space if
    /// necessary.
    fn drain_full(self: &Arc<Self>, state: MutexGuard<'_, QueueState>, drainer: Drainer) {
        let mut goal = Goal { end: state.full_end(), drainer };
        let outcome = self.drain_locked(state, &mut goal);
        // The record was already added to a batch. So an error here is returned by its delivery, by `flush`
        // or for the next batch.
        if !callback::is_inside() {
            let _ = self.finish_drain(outcome, goal);
        }
        let _ = self.log().and_then(|log| log.bound_unsynced());
    }

    /// Appends the batches of `goal`, as far as that is possible without a sync and without freeing space.
    pub(super) fn try_drain(self: &Arc<Self>, goal: Goal) -> Result<Drained> {
        self.try_drain_from(self.state.lock(), goal)
    }

    /// Like [`PartitionQueue::try_drain`], for everything that was sent so far. Also returns that goal.
    pub(super) fn try_drain_all(self: &Arc<Self>, deadline: Option<Instant>) -> (Result<Drained>, Goal) {
        let state = self.state.lock();
        let goal = state.all_sent(deadline);
        (self.try_drain_from(state, goal), goal)
    }

    fn try_drain_from<'s>(
        self: &'s Arc<Self>,
        mut state: MutexGuard<'s, QueueState>,
        mut goal: Goal,
    ) -> Result<Drained> {
        state.want(goal);
        while !state.has_reached(goal) {
            if !state.draining {
                return self.drain_locked(state, &mut goal);
            }
            let Drainer::Caller(deadline) = goal.drainer else { return Ok(Drained::NotBegun) };
            if !self.drained.wait_until(&mut state, deadline) {
                return Ok(Drained::NotBegun);
            }
        }
        Ok(Drained::Done)
    }

    /// Completes a drain whose `first_attempt` may have left batches of `goal` in the queue: waits for a sync or frees
    /// space, and drains again until the goal is reached. If no space can be freed, the sealed batches fail. Returns
    /// `false` on timeout. On an error the batches stay in the queue.
    ///
    /// The calling thread must be allowed to block, and must not lead a sync.
    pub(super) fn finish_drain(self: &Arc<Self>, first_attempt: Result<Drained>, goal: Goal) -> Result<bool> {
        let mut first_attempt = Some(first_attempt);
        // The first call of this closure returns the result of `first_attempt`, and later calls drain again. If
        // `first_attempt` has failed for lack of space and space has been freed since, the first call drains again too.
        let mut drain = || match first_attempt.take() {
            Some(Err(full)) if !self.has_more_space() => Err(full),
            Some(Ok(outcome)) => Ok(outcome),
            Some(Err(_)) | None => self.try_drain(goal),
        };
        loop {
            match self.shared.env.retry_on_full_disk(&mut drain) {
                Ok(Drained::Done) => return Ok(true),
                Ok(Drained::NotBegun) => return Ok(false),
                Ok(Drained::MustWait) => {
                    // Sync the log, or wait for the thread that does, so that it accepts appends again. If the log
                    // cannot be opened, the next attempt fails the batches with the reason.
                    if let Ok(log) = self.log()
                        && !log.wait_until_appendable(goal.deadline())?
                    {
                        return Ok(false);
                    }
                }
                // No space could be freed. The next drain fails the sealed batches with this error, and goes on with
                // the others.
                Err(full) => self.state.lock().give_up(goal, full),
            }
        }
    }

    /// Returns true if the store has freed space since the last attempt to append began.
    #[cold]
    fn has_more_space(&self) -> bool {
        self.state.lock().removals_at_drain != self.shared.env.space.removals()
    }

    /// Appends everything that was sent, when the producer is dropped or shut down. Batches that cannot be appended
    /// fail. An error that no delivery has returned is kept for `Store::close`.
    pub(super) fn final_drain(self: &Arc<Self>) {
        let goal = self.all_sent(None);
        // After an error, the next drain fails the sealed batches with that error, so the loop ends.
        while let Err(error) = self.drain_to(goal) {
            self.state.lock().give_up(goal, error);
        }
        // Only a producer outside of a transaction keeps the error. A transaction loses records only when it is aborted
        // as a whole.
        let is_in_transaction = self.shared.slot.is_some();
        if let Some(failure) = self.state.lock().failure.unreported()
            && !is_in_transaction
        {
            self.shared.env.record_unreported(failure);
        }
    }

    /// Appends the batches of `goal` and those that other threads want, the oldest first. Returns early if a batch
    /// needs a sync or free space. No other thread may be draining. A pass takes the batches out of `state`, appends
    /// them with the queue unlocked, and stores the results back. Only a thread of the pool makes several passes, and
    /// raises `goal` for each.
    fn drain_locked<'s>(
        self: &'s Arc<Self>,
        mut state: MutexGuard<'s, QueueState>,
        goal: &mut Goal,
    ) -> Result<Drained> {
        state.draining = true;
        // Remember how often the store has freed space. If this drain finds the disk full, `finish_drain` tells by that
        // count whether space has been freed since.
        state.removals_at_drain = self.shared.env.space.removals();
        let _busy = callback::Busy::begin();
        let mut panic = None;
        let outcome = loop {
            state.want(*goal);
            let mut batches = self.take_wanted(&mut state);
            // Wake a sender that waits because this thread has fallen behind.
            if std::mem::take(&mut state.is_ahead) {
                self.drained.notify_all();
            }
            let sealed_error = state.refused.take();
            let checks_for_gaps = self.is_named() && !self.shared.is_transactional();
            let mut work = DrainState {
                appender: std::mem::take(&mut state.appender),
                stopped: state.stopped.clone().or_else(|| self.shared.aborted()),
                sealed_error,
                appended_before: if self.is_named() { Some(state.appended.clone()) } else { None },
                known_end: if checks_for_gaps { state.known_end } else { None },
                end: None,
                failed: Vec::new(),
            };
            // The log that took the last batch most likely takes these, too.
            let last_log = state.appended.last().map(|(log, _)| log).filter(|log| log.is_in_use());
            drop(state);
            let outcome = catch_unwind(AssertUnwindSafe(|| self.append(&mut batches, &mut work, last_log)));
            let outcome = outcome.unwrap_or_else(|payload| {
                panic = Some(payload);
                self.stop_after_panic(&mut batches, &mut work)
            });
            state = self.state.lock();
            if state.full.is_empty() {
                // Reuse the allocation of the emptied deque.
                state.full = batches;
            }
            state.store_drain_results(work);
            // If the topic has been deleted, drop the reference to its log again, so that the files can be closed.
            state.leave_deleted(&self.topic);
            let goes_on = matches!(goal.drainer, Drainer::Pool)
                && matches!(outcome, Ok(Drained::Done))
                && !state.full.is_empty()
                && !self.shared.env.pool.has_queued_work();
            if !goes_on {
                break outcome;
            }
            goal.end = state.full_end();
            // The pass may have reached the goals of other threads.
            self.drained.notify_all();
        };
        state.draining = false;
        let has_reached_goal = state.has_reached(*goal);
        if has_reached_goal {
            self.hand_on(&mut state);
        }
        let has_sealed_batches_left = !state.appender.is_empty();
        if has_sealed_batches_left && !state.listed {
            // The queue was removed from the linger timer's list while this thread held the batches. Add it again;
            // the times of zero wake the timer at once.
            state.listed = true;
            self.shared.list(self, Duration::ZERO, Duration::ZERO);
        }
        drop(state);
        self.drained.notify_all();
        if let Some(panic) = panic {
            resume_unwind(panic);
        }
        // A batch after the goal that needs a sync or space is not the concern of this thread.
        if has_reached_goal { Ok(Drained::Done) } else { outcome }
    }

    /// Finds another thread for the batches that a drain leaves after its goal. Their senders have started no drain,
    /// because this one was running. Full batches that are not worth a write wait for `linger.ms` as usual.
    fn hand_on(self: &Arc<Self>, state: &mut QueueState) {
        let has_sealed_batches = !state.appender.is_empty();
        if has_sealed_batches {
            // A sender that waits for memory could not see these batches while they were out of the queue.
            self.shared.notify_blocked_senders();
        }
        let needs_pool = !state.is_drain_queued && state.is_worth_a_write(self.shared.gather_bytes);
        let is_left_without_thread = needs_pool && !self.ask_pool(state);
        if has_sealed_batches || is_left_without_thread {
            self.shared.env.flush.timer.wake();
        }
    }

    /// Fails the batches of a drain that has panicked, and all later ones. It is not known which sequence numbers the
    /// log has seen, so it could take a later batch for a duplicate.
    #[cold]
    fn stop_after_panic(&self, batches: &mut VecDeque<OpenBatch>, work: &mut DrainState) -> Result<Drained> {
        let error: Error = ErrorKind::Panicked { work: "appended records of this producer" }.into();
        work.stopped = Some(error.clone());
        self.fail_sealed(&error, work);
        self.seal(batches, work);
        Ok(Drained::Done)
    }

    /// Seals `batches`, appends all sealed batches in order, and completes their deliveries. `work.appender` has the
    /// sealed batches, each with its owner: the deliveries of the batch and its claims. `last_log` is the log of the
    /// previous append, if it is still in use.
    fn append(
        &self,
        batches: &mut VecDeque<OpenBatch>,
        work: &mut DrainState,
        last_log: Option<Arc<Log>>,
    ) -> Result<Drained> {
        // An error is handled in the loop, where it fails the sealed batches.
        let log = self.log_to_append_to(work, last_log);
        // If an earlier drain has given up on the batches that it had sealed, fail those before the new ones are
        // sealed.
        if let Some(error) = work.sealed_error.take() {
            self.fail_sealed(&error, work);
        }
        self.seal(batches, work);
        while !work.appender.is_empty() {
            let purpose = common_purpose(work.appender.owners());
            let expected_end = None;
            let appended = match &log {
                Ok(log) => work
                    .appender
                    .append(|batches| Log::append(log, batches, expected_end, purpose))
                    .map(|outcome| (log, outcome)),
                Err(error) => Err(error.clone()),
            };
            match appended {
                Ok((_, AppendOutcome::MustWait)) => return Ok(Drained::MustWait),
                Ok((log, AppendOutcome::Batches(count))) => {
                    // Reporting success removes an earlier failure of a delivery from the store's list of failures.
                    log.report(Work::Delivery, &Ok(()));
                    for (batch, mut owner) in work.appender.take(count) {
                        let end = batch.header().next_offset();
                        // The batch counts as part of the log now, so its claim on the capacity is released.
                        owner.capacity_claim = None;
                        self.count_for_transaction(log, batch.header());
                        owner.cell.appended(log, batch.header());
                        self.complete(log, &owner.cell, &batch);
                        self.release(batch, &owner);
                        work.end = Some((Arc::clone(log), end));
                    }
                }
                Err(full) if full.is_full() => return Err(full),
                Err(error) => self.fail_sealed(&error, work),
            }
        }
        Ok(Drained::Done)
    }

    /// Fails batches that cannot be appended. If the error concerns only the first batch, only that one
    /// fails. Otherwise all fail, because they must not be stored without the earlier ones. A producer with a
    /// name stores nothing after its first failure.
    fn fail_sealed(&self, error: &Error, work: &mut DrainState) {
        let given_up: Vec<_> = if concerns_one(error) && !self.is_named() {
            work.appender.give_up_first().into_iter().collect()
        } else {
            work.appender.give_up_all().collect()
        };
        for (batch, owner) in given_up {
            self.fail(&owner.cell, error, work);
            self.release(batch, &owner);
        }
    }

    /// Completes the deliveries of a batch with the error, and reports it to the store's list of failures. The first
    /// failure of a named producer stops this queue.
    fn fail(&self, cell: &Arc<BatchCell>, error: &Error, work: &mut DrainState) {
        let error = work.stopped.clone().unwrap_or_else(|| self.reason_for(error));
        if self.is_named() && work.stopped.is_none() {
            work.stopped = Some(Error::caused_by(self.stopped_error(error.to_string()), &error));
        }
        // Report the error only for a producer outside of a transaction, which has no `slot`. In a transaction, the
        // commit returns the error.
        if self.shared.slot.is_none() {
            let site =
                FailureSite::Partition { topic: self.topic.name.as_str(), partition: self.partition() };
            self.shared.env.failures.report_at::<()>(Work::Delivery, site, &Err(error.clone()));
        }
        work.failed.push(cell.fail(error));
    }

    /// Returns the error for the sender of a batch that a log has refused. If another thread has aborted the
    /// transaction of the batch, the log knows only that the epoch is over.
    fn reason_for(&self, refusal: &Error) -> Error {
        let is_fenced = matches!(refusal.kind(), ErrorKind::InvalidProducerEpoch { .. });
        let aborted = if is_fenced { self.shared.aborted() } else { None };
        aborted.unwrap_or_else(|| refusal.clone())
    }

    /// Returns the error for everything that a producer with a name sends after a record that was not stored.
    fn stopped_error(&self, why: String) -> ErrorKind {
        let config = &self.shared.config;
        let ids = self.shared.identity.as_ref().map(|identity| identity.ids()).unwrap_or_default();
        ErrorKind::ProducerStopped {
            producer: config.name.as_deref().unwrap_or_default().to_owned(),
            topic: self.topic_name().to_string(),
            partition: self.partition(),
            last_offset: self.log().and_then(|log| log.producers.last_offset_of(&ids)).ok().flatten(),
            why,
        }
    }

    /// Releases the memory of a batch that was appended or has failed.
    fn release(&self, batch: Sealed, owner: &BatchOwner) {
        self.shared.recycle(batch);
        self.shared.release(owner.claimed_bytes);
    }

    /// Returns the partition's current log, ready for an append: it is enlisted in the transaction, if any, and the
    /// sequence numbers of the sealed batches are adjusted to it. `last_log` is the log of the previous append if that
    /// is still in use, which saves the lookup. Fails if an earlier error has stopped this queue.
    fn log_to_append_to(&self, work: &mut DrainState, last_log: Option<Arc<Log>>) -> Result<Arc<Log>> {
        if let Some(stopped) = &work.stopped {
            return Err(stopped.clone());
        }
        let log = last_log.map_or_else(|| self.log(), Ok)?;
        // The records of a named producer must be stored without gaps.
        if let Some(appended_before) = &mut work.appended_before {
            // Fails if the partition was reopened since, and the old log has failed before it committed that batch. The
            // batch may be lost then, and the new ones would follow a gap.
            appended_before.forget_if_reopened(&log)?;
        }
        // The recovery of a `PageCache` topic can drop committed batches too.
        if work.known_end.is_some_and(|end| end.follows_dropped(&log)) {
            let stopped = self.stopped_error("a recovery has dropped it".to_owned());
            return Err(work.stopped.insert(stopped.into()).clone());
        }
        if let Some(slot) = &self.shared.slot {
            slot.enlist(std::slice::from_ref(&log))?;
        }
        work.appender.follow(&log, self.shared.identity.as_ref())?;
        Ok(log)
    }

    /// Returns `true` if the producer has a name, so that its records must be stored without gaps.
    pub(super) fn is_named(&self) -> bool {
        self.shared.config.name.is_some()
    }

    /// Seals `batches`, and adds them to `work.appender` after the sealed batches that already wait there. A batch that
    /// cannot be sealed fails.
    fn seal(&self, batches: &mut VecDeque<OpenBatch>, work: &mut DrainState) {
        for mut batch in batches.drain(..) {
            if batch.builder.is_empty() {
                // The batch was opened for a record that was then rejected.
                self.shared.release(batch.owner.claimed_bytes);
                continue;
            }
            let seal_failure = match work.stopped.clone() {
                Some(stopped) => Some((batch.owner, stopped)),
                None => {
                    let identity = self.shared.identity.as_ref();
                    let is_in_transaction = self.shared.slot.is_some();
                    if is_in_transaction {
                        batch.builder.transactional();
                    }
                    let sealed = work.appender.seal(&mut batch.builder, batch.codec, identity, batch.owner);
                    sealed.map(|()| work.appender.accept_last(batch.limit)).err()
                }
            };
            if let Some((owner, error)) = seal_failure {
                self.fail(&owner.cell, &error, work);
                self.shared.release(owner.claimed_bytes);
            }
        }
    }

    /// Calls the delivery hook of an appended batch: at once, or with `acks=all` when the log has committed it.
    fn complete(&self, log: &Arc<Log>, cell: &Arc<BatchCell>, batch: &Sealed) {
        if !cell.has_hook() {
            return;
        }
        match self.acks() {
            Acks::All => {
                let call = WaitingCall::new(Arc::clone(cell) as _, &self.shared, batch.bytes().len());
                log.when_committed(batch.header().next_offset(), Arc::new(call));
            }
            Acks::None | Acks::Leader => cell.complete(Ok(Durability::PageCache)),
        }
    }
}

impl Task for PartitionQueue {
    fn run(self: Arc<Self>) {
        let mut state = self.state.lock();
        state.is_drain_queued = false;
        if state.is_worth_a_write(0) {
            self.drain_full(state, Drainer::Pool);
        }
    }
}

impl QueueState {
    fn all_sent(&self, deadline: Option<Instant>) -> Goal {
        Goal { end: self.opened_end, drainer: Drainer::Caller(deadline) }
    }

    /// Makes the next pass of a drain take the batches of `goal`.
    fn want(&mut self, goal: Goal) {
        self.wanted_end = self.wanted_end.max(goal.end);
    }

    fn has_reached(&self, goal: Goal) -> bool {
        self.finished_end >= goal.end
    }

    /// Makes the next pass fail the sealed batches with `error`, unless another thread has reached the goal meanwhile.
    fn give_up(&mut self, goal: Goal, error: Error) {
        if !self.has_reached(goal) {
            self.refused = Some(error);
        }
    }

    /// Takes back the sealed batches that a pass of a drain has left, and records its last append and its failures.
    fn store_drain_results(&mut self, work: DrainState) {
        self.appender = work.appender;
        let oldest = self.appender.owners().first().or(self.full.front().map(|batch| &batch.owner));
        self.finished_end = oldest.map_or(self.full_end(), |owner| owner.number);
        self.stopped = work.stopped;
        if let Some((log, end)) = work.end {
            // If the partition was reopened since the previous append, and the old log has failed before it committed
            // that append, record the old log's error.
            if let Err(lost) = self.appended.forget_if_reopened(&log) {
                self.failure.note(Refused::new(lost));
            }
            self.known_end = Some(LogPosition::new(&log, end));
            self.appended.note(log, end);
        }
        for refused in work.failed {
            self.failure.note(refused);
        }
    }
}

/// Returns the purpose of batches that are appended together. If any of them does not help to free space, all count as
/// ordinary records.
fn common_purpose(owners: &[BatchOwner]) -> Purpose<'static> {
    match owners.first() {
        Some(first) if owners.iter().all(|owner| owner.purpose.leads_to_free_space()) => first.purpose,
        _ => Purpose::Records,
    }
}
