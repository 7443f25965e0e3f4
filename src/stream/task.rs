//! A task: the steps of a topology at work on one partition of each of its topics.

use std::any::Any;
use std::marker::PhantomData;

use super::clock::Clock;
use super::fault::{Refusal, StepResult};
use super::ids::{StateId, TopicId};
use super::messages::Messages;
use super::serde::{Data, publish};
use super::state::{LocalState, SharedState, StateLookup};
use crate::Headers;

pub(super) struct Task {
    memories: Vec<Option<Box<dyn Any + Send>>>,
    /// The states of this task. Those of other parts of the topology are missing.
    states: Vec<Option<SharedState>>,
    /// The clock of each state.
    clocks: Vec<Clock>,
    /// The records that the steps have sent to topics. The owner of the task takes them away.
    pub(super) sent: Messages,
    /// How often a step has dropped a record because it came too late. The owner of the task resets this.
    pub(super) late: u64,
    /// The headers that results get: those of the record that is being processed.
    headers: Vec<u8>,
    is_rebuilding: bool,
}

/// The place in a task where a step keeps what it remembers until the application stops.
pub(super) struct Memory<T>(usize, PhantomData<fn() -> T>);

impl<T> Memory<T> {
    pub(super) fn new(index: usize) -> Self {
        Memory(index, PhantomData)
    }
}

impl Task {
    /// `memories` is the number of steps that remember something.
    pub(super) fn new(memories: usize, states: Vec<Option<SharedState>>) -> Self {
        Task {
            memories: (0..memories).map(|_| None).collect(),
            clocks: vec![Clock::default(); states.len()],
            states,
            sent: Messages::default(),
            late: 0,
            headers: Vec::new(),
            is_rebuilding: false,
        }
    }

    /// Makes this a task that processes old records again, only to fill its states.
    pub(super) fn rebuilding(self) -> Self {
        Task { is_rebuilding: true, ..self }
    }

    /// If this is `true`, steps must have no effects outside of the application.
    pub(super) fn is_rebuilding(&self) -> bool {
        self.is_rebuilding
    }

    pub(super) fn memory<T: Default + Send + 'static>(&mut self, place: &Memory<T>) -> &mut T {
        let memory = self.memories[place.0].get_or_insert_with(|| Box::new(T::default()));
        memory.downcast_mut().expect("each place has one type")
    }

    #[inline]
    pub(super) fn clock(&mut self, state: StateId) -> &mut Clock {
        &mut self.clocks[state.0]
    }

    pub(super) fn has_state(&self, state: StateId) -> bool {
        self.states[state.0].is_some()
    }

    /// When the timer of a state fires next.
    pub(super) fn timer_due(&self, state: StateId) -> Option<i64> {
        self.clocks[state.0].due
    }

    pub(super) fn headers(&self) -> Headers<'_> {
        Headers::from_appended(&self.headers)
    }

    #[inline]
    pub(super) fn set_headers(&mut self, headers: Headers<'_>) {
        self.headers.clear();
        headers.append_to(&mut self.headers);
    }

    /// Calls `send` for results that follow from earlier records. The headers of the current one are not theirs.
    pub(super) fn without_headers(&mut self, send: impl FnOnce(&mut Task) -> StepResult) -> StepResult {
        let headers = std::mem::take(&mut self.headers);
        let done = send(self);
        self.headers = headers;
        done
    }

    pub(super) fn count_late(&mut self) {
        self.late += 1;
    }

    /// Sends a record to a topic of the user, in the bytes of Kafka's serializers.
    pub(super) fn publish<K: Data, V: Data>(
        &mut self,
        to: TopicId,
        key: &K,
        value: &V,
        time: i64,
    ) -> StepResult {
        self.send(to, |out| publish(key, out), |out| publish(value, out), time)
    }

    /// Sends a record whose key and value are written by these functions. They return `false` if there is no
    /// key or no value.
    pub(super) fn send(
        &mut self,
        to: TopicId,
        key: impl FnOnce(&mut Vec<u8>) -> Result<bool, Refusal>,
        value: impl FnOnce(&mut Vec<u8>) -> Result<bool, Refusal>,
        time: i64,
    ) -> StepResult {
        Ok(self.sent.write(to, key, value, Headers::from_appended(&self.headers), time)?)
    }
}

impl StateLookup for Task {
    #[inline]
    fn state(&self, state: StateId) -> parking_lot::MutexGuard<'_, LocalState> {
        let state = self.states[state.0].as_ref();
        state.expect("a task has the states of its steps").lock()
    }
}
