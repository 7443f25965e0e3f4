//! Keeps the calls of `send_async` that wait for space in the order of their first poll.
//!
//! Invariants:
//! - Only the first call of a lane tries to send. When it ends or is dropped, it wakes the next one.
//! - A call that the program no longer polls is woken once, and then passed.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::{Duration, Instant};

use crate::base::sync::{AtomicUsize, Mutex, Ordering};
use crate::log::LogEnv;
use crate::topic::TopicIndex;

/// A call that has not been polled for this long is woken. If it is not polled for as long again, others pass it.
const PATIENCE: Duration = Duration::from_millis(500);

/// The calls that keep their order among each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) topic_index: TopicIndex,
    /// `None` if any will do.
    pub(super) partition: Option<i32>,
    /// The address of the pool and the worker whose job sends the record. A job must not wait behind other senders,
    /// because only its end frees space for them.
    pub(super) job: Option<(usize, usize)>,
}

/// The waiting calls of one producer.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// By their lanes, and the numbers that they got when they entered.
    calls: Mutex<BTreeMap<(Lane, usize), Call>>,
    len: AtomicUsize,
    next_number: AtomicUsize,
}

#[derive(Debug)]
struct Call {
    task: Waker,
    polled: Instant,
    /// When a later call has woken it.
    woken: Option<Instant>,
}

impl Line {
    pub(super) fn is_empty(&self) -> bool {
        self.len.load(Ordering::SeqCst) == 0
    }

    pub(super) fn enter<'l>(&'l self, lane: Lane, env: &'l LogEnv) -> Place<'l> {
        self.len.fetch_add(1, Ordering::SeqCst);
        Place { line: self, env, lane, number: self.next_number.fetch_add(1, Ordering::SeqCst) }
    }
}

/// The place of one call, which it leaves when this is dropped.
pub(super) struct Place<'l> {
    line: &'l Line,
    env: &'l LogEnv,
    lane: Lane,
    number: usize,
}

impl Place<'_> {
    pub(super) fn note_poll(&self, task: &Waker) {
        let call = Call { task: task.clone(), polled: Instant::now(), woken: None };
        // A waker is code of an async runtime, so the earlier one is dropped after the lock.
        let _earlier = self.line.calls.lock().insert((self.lane, self.number), call);
    }

    /// Returns `true` if no call is ahead, except those that the program no longer polls.
    pub(super) fn is_first(&self) -> bool {
        let now = Instant::now();
        let mut idle_tasks = Vec::new();
        let mut is_first = true;
        // The nearest calls are the most likely to be alive.
        for (_, call) in self.line.calls.lock().range_mut((self.lane, 0)..(self.lane, self.number)).rev() {
            if now.saturating_duration_since(call.polled) < PATIENCE {
                is_first = false;
                break;
            }
            if call.woken.is_none() {
                idle_tasks.push(call.task.clone());
            }
            let woken = *call.woken.get_or_insert(now);
            is_first &= now.saturating_duration_since(woken) >= PATIENCE;
        }
        for task in idle_tasks {
            task.wake();
        }
        is_first
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        // In a forked process, the line belongs to the parent.
        if self.env.check_process().is_err() {
            return;
        }
        let own_key = (self.lane, self.number);
        let mut calls = self.line.calls.lock();
        let _own = calls.remove(&own_key);
        let next = calls.range(own_key..=(self.lane, usize::MAX)).next().map(|(_, call)| call.task.clone());
        drop(calls);
        self.line.len.fetch_sub(1, Ordering::SeqCst);
        if let Some(task) = next {
            task.wake();
        }
    }
}
