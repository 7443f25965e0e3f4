//! A task: the steps of a topology at work on one partition of each of its topics.

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::clock::Clock;
use super::fault::{Done, Fault};
use super::graph::{StateId, TimerClock, TopicId, Topology};
use super::messages::{Message, Messages};
use super::serde::{Data, publish};
use super::state::{SharedState, State};

pub(super) struct Task {
    memories: Vec<Option<Box<dyn Any + Send>>>,
    /// The states of this task. Those of other parts of the topology are missing.
    states: Vec<Option<SharedState>>,
    /// The clock of each state.
    clocks: Vec<Clock>,
    /// What the steps have sent to topics. The owner of the task takes it away.
    pub(super) sent: Messages,
    /// How often a step has dropped a record because it came too late. The owner of the task resets this.
    pub(super) late: u64,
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
    pub(super) fn new(topology: &Topology, states: Vec<Option<SharedState>>) -> Self {
        Task {
            memories: (0..topology.memories).map(|_| None).collect(),
            clocks: vec![Clock::default(); states.len()],
            states,
            sent: Messages::default(),
            late: 0,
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

    pub(super) fn state(&self, state: StateId) -> parking_lot::MutexGuard<'_, State> {
        let state = self.states[state.0].as_ref();
        state.expect("a task has the states of its steps").lock()
    }

    pub(super) fn clock(&mut self, state: StateId) -> &mut Clock {
        &mut self.clocks[state.0]
    }

    pub(super) fn count_late(&mut self) {
        self.late += 1;
    }

    /// Sends a record to a topic of the user, in the bytes of Kafka's serializers.
    pub(super) fn publish<K: Data, V: Data>(&mut self, to: TopicId, key: &K, value: &V, time: i64) -> Done {
        self.send(to, |out| publish(key, out), |out| publish(value, out), time)
    }

    /// Sends a record whose key and value are written by these functions. They return `None` if there is no
    /// key or no value.
    pub(super) fn send(
        &mut self,
        to: TopicId,
        key: impl FnOnce(&mut Vec<u8>) -> Option<()>,
        value: impl FnOnce(&mut Vec<u8>) -> Option<()>,
        time: i64,
    ) -> Done {
        self.sent.write(to, key, value, time);
        Ok(())
    }

    /// Processes a record of a topic. A panic in a function of the user becomes an error.
    pub(super) fn process(&mut self, topology: &Topology, message: &Message<'_>) -> Done {
        let Message { topic, key, value, time, erased, .. } = *message;
        if time < 0 {
            return Err(Box::new(Fault::Record(format!("the timestamp {time} is negative"))));
        }
        self.guard(|task| {
            for source in topology.sources.iter().filter(|source| source.topic == topic) {
                match (source.read)(task, key, value, time) {
                    // A table deletes the row, and a stream that needs a value leaves out the record.
                    Err(fault) if erased && matches!(*fault, Fault::Record(_)) => {}
                    done => done?,
                }
            }
            Ok(())
        })
    }

    fn guard(&mut self, work: impl FnOnce(&mut Self) -> Done) -> Done {
        // The record is given up after a panic, so nobody sees a step that has done half of its work, except
        // through the state, where each change is whole.
        catch_unwind(AssertUnwindSafe(|| work(self))).unwrap_or_else(|panic| Err(Fault::panicked(&*panic)))
    }

    /// Starts the timers that do not run yet. Stream time counts its intervals from 0, and the wall clock from `now`.
    pub(super) fn start_timers(&mut self, topology: &Topology, now: i64) {
        for timer in topology.timers.iter().filter(|timer| self.states[timer.state.0].is_some()) {
            self.clocks[timer.state.0].due.get_or_insert(match timer.clock {
                TimerClock::Stream => 0,
                TimerClock::Wall => now.saturating_add(timer.every),
            });
        }
    }

    /// When the next timer that follows the wall clock is due.
    pub(super) fn next_due(&self, topology: &Topology) -> Option<i64> {
        let timers = topology.timers.iter().filter(|timer| timer.clock == TimerClock::Wall);
        timers.filter_map(|timer| self.clocks[timer.state.0].due).min()
    }

    /// Fires the timers of a clock that are due, each once, however many intervals have passed. `time` is that of the
    /// wall clock, or the timestamp of the record that was just processed. Returns the first error.
    pub(super) fn fire(&mut self, topology: &Topology, by: TimerClock, time: i64) -> Done {
        let mut done = Ok(());
        for timer in topology.timers.iter().filter(|timer| timer.clock == by) {
            let clock = &mut self.clocks[timer.state.0];
            let Some(due) = clock.due else { continue };
            let mut now = time;
            if by == TimerClock::Stream {
                now = now.max(clock.now);
                clock.now = now;
            }
            if now < due {
                // The wall clock may have been set back, or the program may have a shorter interval now.
                clock.due = Some(due.min(now.saturating_add(timer.every)));
                continue;
            }
            let passed = now.saturating_sub(due) % timer.every;
            clock.due = Some((now - passed).saturating_add(timer.every));
            done = done.and(self.guard(|task| (timer.fire)(task, now)));
        }
        done
    }
}
