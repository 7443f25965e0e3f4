//! The shared state of a pool whose records the program receives as jobs. A job has a slot, which takes the place of
//! the number of a thread.
//!
//! Invariants:
//! - A record is taken only by the call that returns it. So a receiver that stops waiting loses none.
//! - While a record could begin and receivers wait, one of them has been woken. One that stops waiting wakes the next.
//! - An async task that was woken may never be polled. So if the record is still ready a moment later, all receivers
//!   are woken.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use super::{PoolContext, PoolState};
use crate::ErrorKind;
use crate::base::sync::{MutexGuard, Notify};
use crate::features::handlers::{HandlerError, Stoppable};
use crate::features::pool::outcome::Outcome;
use crate::features::pool::scheduler::Next;
use crate::features::pool::task::Task;

/// How long a ready record is left to the one receiver that was woken for it, before all are woken.
const ANSWER_TIME: Duration = Duration::from_millis(10);

/// The slot of a job, its record, its error, and the time of its failure.
type FailedJob = (usize, Task, HandlerError, Duration);

#[derive(Default)]
pub(super) struct Receivers {
    /// The free slots, and the number of slots that were ever used.
    free_slots: Vec<usize>,
    slots_used: usize,
    waiting: VecDeque<Arc<Notify>>,
    /// When the waiting receivers are woken, on the store's clock.
    wake_at: Option<Duration>,
    /// When all are woken if a record is still ready, in real time.
    answer_due: Option<Instant>,
    /// The number of the last request to the reader to read all committed records, and of the last one that it has
    /// fulfilled.
    reads_asked: u64,
    reads_done: u64,
    /// Greater than zero while the reader may be blocked, and cannot fulfil such requests.
    reader_waits: usize,
    /// No record is handed out before this time: see [`PoolContext::put_back`].
    paused_until: Duration,
    to_give_up: VecDeque<FailedJob>,
    /// Whether the reader has made its last commit.
    has_ended: bool,
}

impl PoolContext {
    /// Hands the next record to a receiver: a thread or async task of the user that asks for a job. Returns the record
    /// with a slot, a number below `config.slots` that the job occupies until it ends. Returns `None` if the pool
    /// stops. If no record can begin, it returns `Pending`, and `waiter` is notified later.
    pub(in crate::features::pool) fn receive(
        &self,
        waiter: Option<&Arc<Notify>>,
    ) -> Poll<Option<(usize, Task)>> {
        let now = self.now_or_fail();
        let mut state = self.state.lock();
        if self.is_stopping() {
            return Poll::Ready(None);
        }
        let PoolState { receivers, scheduler, .. } = &mut *state;
        let next = if now < receivers.paused_until {
            Next::Wait(Some(receivers.paused_until))
        } else if receivers.are_all_taken(self.config.slots) {
            // `end_job` wakes the receivers when a slot is free.
            Next::Wait(None)
        } else {
            scheduler.next(now)
        };
        let received = match next {
            Next::Run(task) => {
                let slot = receivers.free_slots.pop().unwrap_or(receivers.slots_used);
                receivers.slots_used = receivers.slots_used.max(slot + 1);
                state.begin_attempt(slot, &task, now);
                Poll::Ready(Some((slot, task)))
            }
            Next::Wait(due) => {
                receivers.add(waiter);
                // The thread of `wake_receivers_in_time` sleeps on `work` until `wake_at`. Wake it if `due` is earlier.
                let is_earlier = due.is_some_and(|due| receivers.wake_at.is_none_or(|wake_at| due < wake_at));
                if is_earlier {
                    receivers.wake_at = due;
                    self.work.notify_all();
                }
                Poll::Pending
            }
        };
        // Wake 0 receivers. The call still wakes the reader, if the scheduler needs it.
        self.unlock_and_wake(state, 0);
        received
    }

    /// Returns `Ready` once the pool has ended. Until then, `waiter` is registered for a notification.
    pub(in crate::features::pool) fn poll_end(&self, waiter: Option<&Arc<Notify>>) -> Poll<()> {
        let receivers = &mut self.state.lock().receivers;
        receivers.add(waiter);
        if receivers.has_ended { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Deregisters a waiter. It may have been woken for a record, so the next waiter is woken if one is ready.
    pub(in crate::features::pool) fn stop_waiting(&self, waiter: &Arc<Notify>) {
        let mut state = self.state.lock();
        state.receivers.waiting.retain(|other| !Arc::ptr_eq(other, waiter));
        let count = usize::from(state.scheduler.schedule.has_ready());
        self.unlock_and_wake(state, count);
    }

    /// Records the outcome of a job, and frees its slot. Then wakes the receivers that can continue.
    pub(in crate::features::pool) fn end_job(&self, slot: usize, task: Task, outcome: Outcome) {
        let now = self.now_or_fail();
        let mut state = self.state.lock();
        // If all slots were taken, wake all receivers. They went to sleep without asking the scheduler, so they do not
        // know when the next retry is due.
        let was_full = state.receivers.are_all_taken(self.config.slots);
        state.receivers.free_slots.push(slot);
        let unblocks_others = self.end_attempt(&mut state, slot, task, outcome, now) || was_full;
        let receivers_to_wake =
            if unblocks_others { usize::MAX } else { usize::from(state.scheduler.schedule.has_ready()) };
        // While the pool stops, the end of each job also wakes the pool's thread that polls and commits (the reader).
        state.scheduler.schedule.needs_reader |= self.is_stopping();
        self.unlock_and_wake(state, receivers_to_wake);
    }

    /// Puts back a record that cannot be handed out yet. No record is taken during the pause.
    pub(in crate::features::pool) fn put_back(&self, slot: usize, task: Task, pause: Duration) {
        let until = self.now_or_fail().saturating_add(pause);
        self.state.lock().receivers.paused_until = until;
        self.end_job(slot, task, Outcome::Handled(0));
    }

    /// Queues a record for the thread that gives records up, because storing a dead letter waits for the disk.
    pub(in crate::features::pool) fn give_up_later(&self, slot: usize, task: Task, error: HandlerError) {
        let now = self.now_or_fail();
        self.state.lock().receivers.to_give_up.push_back((slot, task, error, now));
        self.given_up.notify_all();
    }

    /// Waits for the next failed job that is to be given up. A thread of its own calls this, because storing a dead
    /// letter waits for the disk. Returns `None` when the pool has ended.
    pub(in crate::features::pool) fn next_to_give_up(&self) -> Option<FailedJob> {
        let mut state = self.state.lock();
        while !state.receivers.has_ended {
            if let Some(next) = state.receivers.to_give_up.pop_front() {
                return Some(next);
            }
            self.given_up.wait(&mut state);
        }
        None
    }

    /// The loop of the pool's thread that wakes receivers: the user's threads or async tasks that wait for a job. It
    /// wakes all of them at `wake_at`, when a pause such as that before a retry ends. It also wakes all at
    /// `answer_due`, if a receiver that was woken has still not taken the ready record. Returns when the pool has
    /// ended.
    pub(in crate::features::pool) fn wake_receivers_in_time(&self) {
        loop {
            // Counts the changes of the clock. If it changes after `now` was read, this thread must not sleep.
            let clock_changes = self.watch.changes();
            let now = self.now_or_fail();
            let mut state = self.state.lock();
            if state.receivers.has_ended {
                return;
            }
            // Pauses follow the store's clock, and the time for a woken receiver to answer is real time.
            let is_pause_over = state.receivers.wake_at.take_if(|wake_at| *wake_at <= now).is_some();
            let is_answer_late = state.receivers.answer_due.take_if(|due| *due <= Instant::now()).is_some();
            if is_pause_over || is_answer_late && state.scheduler.schedule.has_ready() {
                self.unlock_and_wake(state, usize::MAX);
            } else if clock_changes == self.watch.changes() {
                let pause_end =
                    state.receivers.wake_at.and_then(|wake_at| self.watch.deadline(wake_at - now));
                let deadline = pause_end.into_iter().chain(state.receivers.answer_due).min();
                self.work.wait_until(&mut state, deadline);
            }
        }
    }

    // ───────── reading on request

    /// Asks the reader to read all records that are committed now. Returns the number for [`PoolContext::has_read`].
    pub(in crate::features::pool) fn request_read(&self) -> u64 {
        let mut state = self.state.lock();
        state.receivers.reads_asked += 1;
        let number = state.receivers.reads_asked;
        drop(state);
        self.waker.wake();
        number
    }

    /// Returns true if the reader has fulfilled the request with this number, or is blocked. The waiting receivers are
    /// woken when either becomes true.
    pub(in crate::features::pool) fn has_read(&self, number: u64) -> bool {
        let receivers = &self.state.lock().receivers;
        receivers.reads_done >= number || receivers.reader_waits > 0
    }

    /// For the reader: returns the number of the last request to read, unless it is fulfilled.
    pub(in crate::features::pool) fn open_read_request(&self) -> Option<u64> {
        let receivers = &self.state.lock().receivers;
        (receivers.reads_done < receivers.reads_asked).then_some(receivers.reads_asked)
    }

    /// For the reader: marks the requests up to `number` as fulfilled, and wakes all receivers.
    pub(in crate::features::pool) fn end_read(&self, number: u64) {
        let mut state = self.state.lock();
        state.receivers.reads_done = number;
        self.unlock_and_wake(state, usize::MAX);
    }

    /// Marks the reader, the pool's thread that polls the topics, as blocked until the result is dropped. Receivers
    /// must not wait for a poll meanwhile, because the reader may itself be waiting for their jobs to end. So all of
    /// them are woken.
    pub(super) fn mark_reader_blocked(&self) -> impl Sized + '_ {
        let mut state = self.state.lock();
        state.receivers.reader_waits += 1;
        self.unlock_and_wake(state, usize::MAX);
        scopeguard::guard((), |()| self.state.lock().receivers.reader_waits -= 1)
    }

    /// Marks the pool as ended and wakes all waiters. Call it when the reader has ended.
    pub(in crate::features::pool) fn end_receivers(&self) {
        self.state.lock().receivers.has_ended = true;
        self.given_up.notify_all();
        self.wake_workers();
    }

    /// Releases the lock, and then wakes up to `count` receivers. Also wakes the reader, if the scheduler needs it.
    /// Waking runs code of async runtimes, so it must not happen under the lock.
    pub(super) fn unlock_and_wake(&self, mut state: MutexGuard<'_, PoolState>, count: usize) {
        let needs_reader = std::mem::take(&mut state.scheduler.schedule.needs_reader);
        let count = count.min(state.receivers.waiting.len());
        let woken = Vec::from_iter(state.receivers.waiting.drain(..count));
        // A woken async task may never be polled. So if other receivers stay asleep, set a deadline: the thread of
        // `wake_receivers_in_time` wakes them then, if the record is still not taken.
        if count > 0 && !state.receivers.waiting.is_empty() && state.receivers.answer_due.is_none() {
            state.receivers.answer_due = Some(Instant::now() + ANSWER_TIME);
            self.work.notify_all();
        }
        drop(state);
        for waiter in &woken {
            waiter.notify();
        }
        if needs_reader {
            self.waker.wake();
        }
    }

    /// Reads the clock, which may be the user's. A panic in it stops the pool instead of unwinding, which would leave a
    /// record without an outcome.
    pub(in crate::features::pool) fn now_or_fail(&self) -> Duration {
        catch_unwind(AssertUnwindSafe(|| self.clock.monotonic())).unwrap_or_else(|_| {
            self.fail(ErrorKind::Panicked { work: "read the clock" }.into());
            Duration::ZERO
        })
    }
}

impl Receivers {
    fn are_all_taken(&self, slots: usize) -> bool {
        self.free_slots.is_empty() && self.slots_used == slots
    }

    fn add(&mut self, waiter: Option<&Arc<Notify>>) {
        let is_new = |waiter: &&Arc<Notify>| !self.waiting.iter().any(|other| Arc::ptr_eq(other, waiter));
        self.waiting.extend(waiter.filter(is_new).cloned());
    }
}
