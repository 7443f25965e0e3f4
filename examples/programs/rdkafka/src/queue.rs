//! The queues from which a program takes events.
//!
//! Records are not put into a queue. A thread that polls reads them from the partitions whose queues lead to the polled
//! one, and a partition with new records only signals its queue.
//!
//! Invariants:
//! - The callback runs without the lock of the queue. After it was replaced, the old one runs on no other thread.
//! - Forwarding has no cycles.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::admin::Answer;
use crate::consumer::{Committed, Rebalance};
use crate::error::Error;
use crate::message::Message;
use crate::producer::Reports;

pub(crate) enum Event {
    Record(Message),
    /// An error that a consumer returns like a record. The message has only its partition and offset.
    ConsumerError(Error, Option<Message>),
    Error(Error),
    Reports(Reports),
    Rebalance(Rebalance),
    Committed(Committed),
    Statistics(String),
    Log {
        level: i32,
        facility: &'static str,
        text: String,
    },
    Admin(Answer),
    /// Asks the program for a token of OAuth.
    TokenWanted,
}

/// When a wait ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Deadline {
    Now,
    At(Instant),
    Never,
}

impl Deadline {
    /// A negative time means no limit.
    pub(crate) fn after_ms(ms: i32) -> Deadline {
        match u64::try_from(ms) {
            Ok(0) => Deadline::Now,
            Ok(ms) => Deadline::At(Instant::now() + Duration::from_millis(ms)),
            Err(_) => Deadline::Never,
        }
    }

    pub(crate) fn at_most_ms(self, ms: u64) -> Deadline {
        let limit = Instant::now() + Duration::from_millis(ms);
        match self {
            Deadline::Now => Deadline::Now,
            Deadline::At(at) => Deadline::At(at.min(limit)),
            Deadline::Never => Deadline::At(limit),
        }
    }

    pub(crate) fn has_passed(self) -> bool {
        match self {
            Deadline::Now => true,
            Deadline::At(at) => Instant::now() >= at,
            Deadline::Never => false,
        }
    }

    /// Waits until `is_done` returns true. Returns false if the time is up before.
    pub(crate) fn wait<T>(
        self,
        on: &Condvar,
        guard: &mut MutexGuard<'_, T>,
        is_done: impl Fn(&T) -> bool,
    ) -> bool {
        while !is_done(guard) {
            match self {
                _ if self.has_passed() => return false,
                Deadline::At(at) => drop(on.wait_until(guard, at)),
                _ => on.wait(guard),
            }
        }
        true
    }
}

/// Is called when a queue that was empty has something to return.
pub(crate) type Callback = Arc<dyn Fn() + Send + Sync>;

#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    events: VecDeque<Event>,
    /// Counts the signals.
    version: u64,
    forward: Option<Arc<Queue>>,
    callback: Option<Callback>,
    /// The threads that run a callback.
    calling: Vec<ThreadId>,
    is_interrupted: bool,
}

impl Queue {
    pub(crate) fn forwarding_to(to: &Arc<Queue>) -> Arc<Queue> {
        let state = State { forward: Some(Arc::clone(to)), ..State::default() };
        Arc::new(Queue { state: Mutex::new(state), changed: Condvar::new() })
    }

    /// Returns the queue at which the events of this one arrive.
    pub(crate) fn target(self: &Arc<Queue>) -> Arc<Queue> {
        let next = self.state.lock().forward.clone();
        next.map_or_else(|| Arc::clone(self), |next| next.target())
    }

    /// Returns whether the events of this queue reach `other`.
    pub(crate) fn leads_to(&self, other: &Queue) -> bool {
        std::ptr::eq(self, other) || {
            let next = self.state.lock().forward.clone();
            next.is_some_and(|next| next.leads_to(other))
        }
    }

    /// Passes all present and future events on to another queue, or ends that. A cycle is ignored.
    pub(crate) fn forward(&self, to: Option<&Arc<Queue>>) {
        if to.is_some_and(|to| to.leads_to(self)) {
            return;
        }
        let events = {
            let mut state = self.state.lock();
            state.forward = to.cloned();
            state.version += 1;
            if to.is_some() { std::mem::take(&mut state.events) } else { VecDeque::new() }
        };
        self.changed.notify_all();
        for event in events {
            self.push(event);
        }
        self.signal();
    }

    pub(crate) fn push(&self, event: Event) {
        self.change(|state| {
            state.events.push_back(event);
            state.events.len() == 1
        });
    }

    /// Puts back an event that was not handled completely.
    pub(crate) fn push_front(&self, event: Event) {
        self.change(|state| {
            state.events.push_front(event);
            state.events.len() == 1
        });
    }

    /// Tells those who poll that there may be records.
    pub(crate) fn signal(&self) {
        self.change(|_| true);
    }

    /// Makes the current or the next wait end.
    pub(crate) fn interrupt(&self) {
        self.change(|state| {
            state.is_interrupted = true;
            false
        });
    }

    /// Changes the queue at the end of the forwarding, and calls its callback if `change` returns true.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) {
        let mut state = self.state.lock();
        if let Some(next) = state.forward.clone() {
            drop(state);
            return next.change(change);
        }
        let calls = change(&mut state);
        state.version += 1;
        self.changed.notify_all();
        if !calls {
            return;
        }
        let Some(callback) = state.callback.clone() else { return };
        let me = thread::current().id();
        state.calling.push(me);
        MutexGuard::unlocked(&mut state, || callback());
        if let Some(at) = state.calling.iter().position(|thread| *thread == me) {
            state.calling.swap_remove(at);
        }
        self.changed.notify_all();
    }

    /// Replaces the callback. The program may free what the old one uses as soon as this returns.
    pub(crate) fn set_callback(&self, callback: Option<Callback>) {
        let me = thread::current().id();
        let mut state = self.state.lock();
        state.callback = None;
        Deadline::Never
            .wait(&self.changed, &mut state, |state| state.calling.iter().all(|thread| *thread == me));
        state.callback = callback;
    }

    /// Returns the next event, or else the version for [`Queue::wait`].
    pub(crate) fn pop(&self) -> Result<Event, u64> {
        let mut state = self.state.lock();
        state.events.pop_front().ok_or(state.version)
    }

    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Waits for a change after this version. Returns false if the time is up, or if the wait was interrupted.
    pub(crate) fn wait(&self, seen: u64, deadline: Deadline) -> bool {
        let mut state = self.state.lock();
        let has_changed = deadline.wait(&self.changed, &mut state, |s| s.version != seen || s.is_interrupted);
        !std::mem::take(&mut state.is_interrupted) && has_changed
    }

    pub(crate) fn count(&self, counts: impl Fn(&Event) -> bool) -> usize {
        self.state.lock().events.iter().filter(|event| counts(event)).count()
    }

    /// Drops the events and the callback.
    pub(crate) fn clear(&self) {
        self.set_callback(None);
        let events = std::mem::take(&mut self.state.lock().events);
        drop(events);
    }
}
