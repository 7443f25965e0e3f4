//! The state that the threads of a pool share: the schedule, behind one lock, and the means to wait for each
//! other.
//!
//! Invariants:
//! - No code of the user's (handler, clock) runs under the lock, and nothing is sent or committed under it.
//! - Once the pool stops, no thread takes another record. The reader commits when no record is being handled
//!   any more.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::breaker::CircuitBreaker;
use super::config::PoolConfig;
use super::progress::{InFlight, PartitionProgress, PoolProgress};
use super::rate::RateLimit;
use super::schedule::Schedule;
use super::task::Task;
use crate::sync::{Condvar, Mutex, MutexGuard};
use crate::workers::{DeadLetters, StopSignal, Stoppable, Turn};
use crate::{Clock, Error, ErrorKind, Gap, Group, Offset, Producer, Result, TopicPartition, Waker};

/// The longest sleep before the store's clock is read again. The clock may be one that is moved by hand.
pub(super) const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct PoolContext {
    pub(super) group: Group,
    pub(super) config: PoolConfig,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) dead_letters: Option<DeadLetters>,
    /// Begins the transactions, if the records are processed in transactions.
    pub(super) exactly_once: Option<Producer>,
    /// Taken to look up offsets and commit them outside of a transaction, so that none moves back.
    pub(super) committing: Turn,
    /// Taken while a record is handled that may have caused a crash. All pools of the store share it.
    pub(super) suspects: Arc<Turn>,
    /// Wakes the reader's consumer.
    pub(super) waker: Waker,
    signal: StopSignal,
    state: Mutex<PoolState>,
    /// Worker threads without a record wait here.
    work: Condvar,
    /// Threads that wait for progress of the pool wait here.
    moved: Condvar,
}

struct PoolState {
    schedule: Schedule,
    breaker: CircuitBreaker,
    rate: RateLimit,
    running: Vec<Option<Attempt>>,
    counts: Counts,
    random: u64,
    last_error: Option<String>,
    /// Number of threads that wait for `moved`, and a counter that increases with every change they may wait
    /// for.
    watchers: usize,
    moves: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    handled: u64,
    failures: u64,
    panics: u64,
    skipped: u64,
    dead_lettered: u64,
    missed: u64,
}

struct Attempt {
    partition: Option<TopicPartition>,
    offset: Offset,
    since: Duration,
    /// The circuit breaker waits for the outcome of this attempt.
    decisive: bool,
}

/// The outcome of one attempt.
pub(super) enum Outcome {
    Handled,
    Failed(Failure),
}

pub(super) struct Failure {
    pub(super) text: String,
    /// The handler has said what to do about the failure, so it works.
    pub(super) is_expected: bool,
    pub(super) panicked: bool,
    pub(super) next: NextAction,
}

/// The next step for records whose attempt failed.
pub(super) enum NextAction {
    /// They are tried again, after this time if the handler has named one.
    Retry(Option<Duration>),
    /// The halves of the batch are tried, to find the records that fail.
    Split,
    /// The record with this number has failed in a transaction with others. It is tried again alone.
    Isolate(usize),
    Skip,
    DeadLettered,
    /// The pool stops with this error.
    Stop(Error),
}

impl PoolContext {
    pub(super) fn new(
        group: &Group,
        config: PoolConfig,
        clock: Arc<dyn Clock>,
        dead_letters: Option<DeadLetters>,
        exactly_once: Option<Producer>,
        waker: Waker,
    ) -> Result<Self> {
        let state = PoolState {
            schedule: Schedule::new(&config),
            rate: RateLimit::new(&config),
            breaker: CircuitBreaker::new(),
            running: (0..config.threads).map(|_| None).collect(),
            counts: Counts::default(),
            random: clock.now_ms() as u64,
            last_error: None,
            watchers: 0,
            moves: 0,
        };
        Ok(PoolContext {
            group: group.clone(),
            committing: Turn::default(),
            suspects: group.store().attached(0, || Ok(Turn::default()))?,
            config,
            clock,
            dead_letters,
            exactly_once,
            waker,
            signal: StopSignal::default(),
            state: Mutex::new(state),
            work: Condvar::new(),
            moved: Condvar::new(),
        })
    }

    // ───────── for the worker threads

    /// Records the outcome of the last attempt and waits for the next record. Returns `None` when the pool
    /// stops.
    pub(super) fn next(&self, thread: usize, last: Option<(Task, Outcome)>) -> Option<Task> {
        // The clock may be the user's code, so it is read without holding the lock.
        let mut now = match catch_unwind(AssertUnwindSafe(|| self.clock.monotonic())) {
            Ok(now) => now,
            Err(panic) => {
                // The pool stops, and the reader must not wait for this record. The next pool gets it again.
                if let Some((task, _)) = last {
                    // Its transaction may be committed, so the reader must not commit its offset.
                    self.signal.set_error(ErrorKind::Panicked { work: "read the clock" }.into());
                    self.change(|schedule| schedule.put_back(task));
                    self.state.lock().running[thread] = None;
                }
                resume_unwind(panic)
            }
        };
        let mut state = self.state.lock();
        if let Some((task, outcome)) = last
            && self.apply_outcome(&mut state, thread, task, outcome, now)
        {
            drop(state);
            self.waker.wake();
            state = self.state.lock();
        }
        loop {
            if self.is_stopping() {
                return None;
            }
            let paused_until = state.rate.due().filter(|due| now < *due);
            let allowed = state.breaker.allows(now);
            if allowed
                && paused_until.is_none()
                && let Some(task) = state.take(thread, now)
            {
                return Some(task);
            }
            let due = if allowed { paused_until.or(state.schedule.next_due()) } else { state.breaker.due() };
            self.sleep(&self.work, &mut state, due.map(|due| due.saturating_sub(now)));
            drop(state);
            now = self.clock.monotonic();
            state = self.state.lock();
        }
    }

    /// Applies an outcome. Returns `true` if the reader has to be woken.
    fn apply_outcome(
        &self,
        state: &mut PoolState,
        thread: usize,
        task: Task,
        outcome: Outcome,
        now: Duration,
    ) -> bool {
        let decisive = state.running[thread].take().is_some_and(|attempt| attempt.decisive);
        // Otherwise only one record can follow, which this thread takes.
        let frees_others = matches!(outcome, Outcome::Failed(_)) || task.items.len() > 1 || task.is_suspect;
        let wake = match outcome {
            Outcome::Handled => {
                state.counts.handled += task.items.len() as u64;
                state.breaker.succeeded();
                state.schedule.finish(task)
            }
            Outcome::Failed(failure) => self.apply_failure(state, task, failure, decisive, now),
        };
        if decisive || frees_others {
            // The breaker changed, records can be taken or a retry was scheduled, or the pool stops.
            self.work.notify_all();
        }
        state.moved(&self.moved);
        wake
    }

    fn apply_failure(
        &self,
        state: &mut PoolState,
        task: Task,
        failure: Failure,
        decisive: bool,
        now: Duration,
    ) -> bool {
        state.counts.failures += 1;
        state.counts.panics += u64::from(failure.panicked);
        state.last_error = Some(failure.text);
        let is_search = matches!(failure.next, NextAction::Split | NextAction::Isolate(_));
        if failure.is_expected {
            state.breaker.succeeded();
        } else if decisive || !is_search {
            // The search for one bad record fails many times in a row, which is no sign of an outage.
            state.breaker.failed(decisive, now, &self.config);
        }
        match failure.next {
            NextAction::Retry(wait) => {
                let backoff = self.config.backoff(task.failures().saturating_add(1), state.random());
                state.schedule.retry(task, now.saturating_add(wait.unwrap_or(backoff)))
            }
            NextAction::Split => {
                state.schedule.split(task);
                false
            }
            NextAction::Isolate(number) => {
                state.schedule.isolate(task, number);
                false
            }
            NextAction::Skip => {
                state.counts.skipped += 1;
                state.schedule.finish(task)
            }
            NextAction::DeadLettered => {
                state.counts.dead_lettered += 1;
                state.schedule.finish(task)
            }
            NextAction::Stop(error) => {
                state.schedule.put_back(task);
                self.signal.set_error(error);
                true
            }
        }
    }

    // ───────── for the reader

    pub(super) fn schedule<T>(&self, work: impl FnOnce(&mut Schedule) -> T) -> T {
        work(&mut self.state.lock().schedule)
    }

    /// Like [`PoolContext::schedule`], and wakes the threads that wait for records or for progress.
    pub(super) fn change<T>(&self, work: impl FnOnce(&mut Schedule) -> T) -> T {
        let mut state = self.state.lock();
        let answer = work(&mut state.schedule);
        state.moved(&self.moved);
        self.work.notify_all();
        answer
    }

    /// Remembers an error that does not stop the pool.
    pub(super) fn set_last_error(&self, error: &Error) {
        let text = error.to_string();
        self.state.lock().last_error = Some(text);
    }

    /// Counts records that were deleted before the pool read them.
    pub(super) fn count_gap(&self, gap: &Gap) {
        self.state.lock().counts.missed += gap.count();
    }

    /// Stops handing out records of these partitions and waits until none of them is being handled, for at
    /// most `timeout` on the store's clock.
    pub(super) fn drain(&self, partitions: &[TopicPartition], timeout: Option<Duration>) {
        let begun = self.clock.monotonic();
        loop {
            let left = timeout.map(|timeout| timeout.saturating_sub(self.clock.monotonic() - begun));
            let mut state = self.state.lock();
            let in_flight: usize = partitions.iter().map(|name| state.schedule.leave(name)).sum();
            if in_flight == 0 || left == Some(Duration::ZERO) {
                return;
            }
            state.watchers += 1;
            self.sleep(&self.moved, &mut state, left);
            state.watchers -= 1;
        }
    }

    /// Sleeps until it is woken, or until `left` has passed on the store's clock. It may return earlier.
    fn sleep(&self, on: &Condvar, state: &mut MutexGuard<'_, PoolState>, left: Option<Duration>) {
        on.wait_until(state, left.map(|left| Instant::now() + left.min(CLOCK_CHECK_INTERVAL)));
    }

    // ───────── for the owner of the pool

    pub(super) fn progress(&self) -> PoolProgress {
        let now = self.clock.monotonic();
        let state = self.state.lock();
        let running = state.running.iter().enumerate().filter_map(|(thread, attempt)| {
            let attempt = attempt.as_ref()?;
            let since = now.saturating_sub(attempt.since);
            Some(InFlight { thread, partition: attempt.partition.clone()?, offset: attempt.offset, since })
        });
        let Counts { handled, failures, panics, skipped, dead_lettered, missed } = state.counts;
        let (in_hand, views) = (running.collect(), state.schedule.view());
        let (breaker, last_error) = (state.breaker.view(), state.last_error.clone());
        drop(state);
        let partitions = views.into_iter().map(|view| PartitionProgress {
            end: self.end_of(&view.name).unwrap_or_else(|_| view.done.unwrap_or(0)),
            topic: view.name.topic.to_string(),
            partition: view.name.partition,
            done: view.done,
            committed: view.committed,
            buffered: view.open,
            in_hand: view.in_flight,
            is_paused: view.paused,
        });
        let partitions = partitions.collect();
        PoolProgress {
            partitions,
            handled,
            failures,
            panics,
            skipped,
            dead_lettered,
            missed,
            breaker,
            in_hand,
            last_error,
        }
    }

    pub(super) fn end_of(&self, name: &TopicPartition) -> Result<Offset> {
        self.group.store().topic(&name.topic)?.partition(name.partition)?.try_high_watermark()
    }

    /// Waits until all records are done that were committed to the assigned partitions when this call first
    /// saw them.
    pub(super) fn wait_caught_up(&self, timeout: Duration) -> Result<bool> {
        let deadline = Instant::now().checked_add(timeout);
        let mut ends: std::collections::BTreeMap<TopicPartition, Offset> = Default::default();
        loop {
            let (views, moves) = {
                let state = self.state.lock();
                if self.is_stopping() {
                    return self.signal.result().and(Err(ErrorKind::Closed.into()));
                }
                (state.schedule.view(), state.moves)
            };
            let mut caught_up = !views.is_empty();
            for view in &views {
                let end = match ends.get(&view.name) {
                    Some(end) => *end,
                    None => *ends.entry(view.name.clone()).or_insert(self.end_of(&view.name)?),
                };
                caught_up &= view.done.is_some_and(|done| done >= end);
            }
            if caught_up {
                return Ok(true);
            }
            let mut state = self.state.lock();
            state.watchers += 1;
            let mut in_time = true;
            while in_time && state.moves == moves && !self.is_stopping() {
                in_time = self.moved.wait_until(&mut state, deadline);
            }
            state.watchers -= 1;
            if !in_time {
                return Ok(false);
            }
        }
    }
}

impl Stoppable for PoolContext {
    fn signal(&self) -> &StopSignal {
        &self.signal
    }

    fn wake_all(&self) {
        // This takes the lock, so no thread is between its look at the signal and its wait.
        self.change(|_| ());
        self.waker.wake();
    }
}

impl PoolState {
    /// Begins an attempt, if there are records for it.
    fn take(&mut self, thread: usize, now: Duration) -> Option<Task> {
        if !self.breaker.is_closed() {
            // A few records that always fail must not keep the breaker open for the others.
            self.schedule.prefer_untried();
        }
        let task = self.schedule.take(now)?;
        self.rate.count(&task, now);
        let (partition, offset) = (self.schedule.name_of(&task).cloned(), task.first().offset);
        self.running[thread] =
            Some(Attempt { partition, offset, since: now, decisive: self.breaker.begin() });
        Some(task)
    }

    fn moved(&mut self, moved: &Condvar) {
        self.moves += 1;
        if self.watchers > 0 {
            moved.notify_all();
        }
    }

    /// Returns a pseudorandom number from 0 up to, but not including, 1 (splitmix64).
    fn random(&mut self) -> f64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
}
