//! Units: the tasks that one thread runs at a time, and the order in which they process messages.
//!
//! The results of an application are those of one thread that takes a record of the input, processes it, then the
//! messages that this has caused, then theirs, and only then takes the next record. [`Order`] is the place of a message
//! in that sequence. A unit begins when all units that send to it have finished, and sorts its messages. So each
//! task gets the same messages in the same order with any number of threads.
//!
//! The messages of one input record follow each other in a unit. If one of them fails and the application goes on, the
//! unit leaves out the rest and undoes their changes, and the engine drops their results.

use super::outbox;
use super::routes::Routes;
use crate::stream::fault::{Fault, StepResult};
use crate::stream::graph::TimerClock;
use crate::stream::messages::{Message, Messages};
use crate::stream::task::Task;

/// The bytes of `Message::order`: the number of the input record, how many messages lie between it and this one,
/// and for each of them and this one, its place among the messages with the same cause. All are big-endian.
pub(super) struct Order;

impl Order {
    const NUMBER: usize = size_of::<u32>();

    pub(super) fn of_input(number: u32) -> [u8; 2 * Order::NUMBER] {
        (u64::from(number) << u32::BITS).to_be_bytes()
    }

    fn number_at(order: &[u8], at: usize) -> u32 {
        order[at..].first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes))
    }

    /// The number of the input record that has caused a message.
    pub(super) fn input(order: &[u8]) -> usize {
        Order::number_at(order, 0) as usize
    }

    /// Changes the order of a message to that of the first message that it causes.
    fn descend(order: &mut Vec<u8>) {
        let depth = Order::number_at(order, Order::NUMBER) + 1;
        order[Order::NUMBER..2 * Order::NUMBER].copy_from_slice(&depth.to_be_bytes());
        order.extend([0; Order::NUMBER]);
    }

    /// Changes the order of a message to that of the next one with the same cause.
    fn advance(order: &mut [u8]) {
        let at = order.len() - Order::NUMBER;
        let next = Order::number_at(order, at).saturating_add(1);
        order[at..].copy_from_slice(&next.to_be_bytes());
    }
}

pub(super) struct UnitTask {
    pub(super) task: Task,
    part: usize,
    partition: i32,
    /// Its number among all tasks.
    number: u32,
    /// Whether it is in [`Unit::changed`].
    is_changed: bool,
}

/// Something that could not be processed.
pub(super) struct Failure {
    /// The number of the input record that has caused it.
    pub(super) input: usize,
    /// Whether a timer or a held-back result has failed. The input record is then processed normally.
    pub(super) is_of_timer: bool,
    pub(super) fault: Box<Fault>,
}

#[derive(Default)]
pub(super) struct Unit {
    pub(super) index: usize,
    pub(super) tasks: Vec<UnitTask>,
    /// Messages from the input and from other units.
    pub(super) inbox: Messages,
    /// Messages from tasks of this unit. They are made in their order.
    own: Messages,
    /// Messages for other units.
    pub(super) passed_on: Messages,
    /// Messages for topics of the store.
    pub(super) results: Messages,
    pub(super) failures: Vec<Failure>,
    pub(super) late: u64,
    pub(super) is_full: bool,
    /// The order of the message that is being processed, and then of the next one that it causes.
    order: Vec<u8>,
    /// The number of the input record that is being processed, and whether it has failed.
    input: usize,
    has_failed: bool,
    /// The places of the tasks that would have to undo it.
    changed: Vec<usize>,
    /// The buffer for the key that chooses a task.
    key: Vec<u8>,
}

impl Unit {
    /// Returns the units. `task` returns the task of a part and a partition.
    pub(super) fn all(routes: &Routes<'_>, mut task: impl FnMut(usize, i32) -> Task) -> Vec<Unit> {
        let mut units: Vec<Unit> = routes.stages.iter().flatten().map(|_| Unit::default()).collect();
        let mut number = 0;
        for (part, slots) in routes.slots.iter().enumerate() {
            for (partition, (unit, _)) in (0..).zip(slots) {
                let task = task(part, partition);
                let task = if routes.skips { task.skipping() } else { task };
                units[*unit].index = *unit;
                units[*unit].tasks.push(UnitTask { task, part, partition, number, is_changed: false });
                number += 1;
            }
        }
        units
    }

    pub(super) fn has_work(&self) -> bool {
        !self.inbox.is_empty() || !self.own.is_empty()
    }

    /// Processes all messages, or those up to a failure that ends the application.
    pub(super) fn run(&mut self, routes: &Routes<'_>) {
        self.inbox.sort();
        let mut next = 0;
        let mut next_own = 0;
        while !self.failures.last().is_some_and(|failure| routes.is_fatal(&failure.fault)) {
            let other = self.inbox.get(next);
            let own = self.own.get(next_own);
            let is_own = own.is_some_and(|own| other.is_none_or(|other| own.order < other.order));
            let Some(message) = (if is_own { own } else { other }) else { break };
            let input = Order::input(message.order);
            if input != self.input && !self.changed.is_empty() {
                self.settle();
                continue;
            }
            self.input = input;
            *(if is_own { &mut next_own } else { &mut next }) += 1;
            if !self.has_failed {
                self.order.clear();
                self.order.extend_from_slice(message.order);
                let (slot, done) = process(&mut self.tasks, routes, &message);
                self.finish(routes, slot, done);
            }
        }
        self.settle();
        self.inbox.clear();
        self.own.clear();
    }

    /// Processes the only input record of a round without copying it, and the messages that it causes in this unit.
    /// Returns whether the engine has anything to collect.
    #[inline]
    pub(super) fn run_alone(&mut self, routes: &Routes<'_>, message: &Message<'_>) -> bool {
        let (slot, done) = process(&mut self.tasks, routes, message);
        self.input = 0;
        self.order.clear();
        self.order.extend(Order::of_input(0));
        self.finish(routes, slot, done);
        if self.own.is_empty() {
            self.settle()
        } else {
            self.run(routes)
        }
        self.late > 0
            || self.is_full
            || !(self.results.is_empty() && self.passed_on.is_empty() && self.failures.is_empty())
    }

    /// Lets each task act without a record, as timers do. What they send is processed by [`Unit::run`].
    pub(super) fn act(&mut self, routes: &Routes<'_>, act: impl Fn(&mut Task) -> StepResult) {
        self.input = 0;
        for slot in 0..self.tasks.len() {
            let UnitTask { task, number, .. } = &mut self.tasks[slot];
            let done = act(task).map_err(|fault| (true, fault));
            self.order.clear();
            self.order.extend(Order::of_input(0).into_iter().chain(number.to_be_bytes()));
            self.finish(routes, slot, done);
        }
        self.settle();
    }

    /// Does what follows when a task has processed a message or has acted.
    #[inline(always)]
    fn finish(&mut self, routes: &Routes<'_>, slot: usize, done: Outcome) {
        if let Err((is_of_timer, fault)) = done {
            self.fail(is_of_timer, fault);
        }
        let UnitTask { task, part, .. } = &self.tasks[slot];
        let shares_time = !routes.plan.parts[*part].shared_clocks.is_empty();
        if shares_time || !task.sent.is_empty() {
            Order::descend(&mut self.order);
        }
        self.route(routes, slot);
        if shares_time
            && !self.has_failed
            && let Err(fault) = self.share_time(routes, slot)
        {
            self.fail(true, fault);
        }
    }

    #[cold]
    fn fail(&mut self, is_of_timer: bool, fault: Box<Fault>) {
        self.has_failed |= !is_of_timer;
        self.failures.push(Failure { input: self.input, is_of_timer, fault });
    }

    /// Gives all tasks of a part the stream time that one of them has reached.
    fn share_time(&mut self, routes: &Routes<'_>, slot: usize) -> StepResult {
        let UnitTask { task, part, .. } = &mut self.tasks[slot];
        task.closes_at.fill(i64::MIN);
        let slots = &routes.slots[*part];
        let clocks = &routes.plan.parts[*part].shared_clocks;
        let (_, first) = slots[0];
        let (_, other) = if first == slot { slots[1] } else { slots[0] };
        // Results that one step emits can advance the time of a later step, in any task.
        let mut has_emitted = false;
        for state in clocks {
            let mut time = |slot: usize| self.tasks[slot].task.clock(*state).now;
            if !has_emitted && time(slot) == time(other) {
                continue;
            }
            let now = slots.iter().map(|(_, slot)| time(*slot)).fold(i64::MIN, i64::max);
            for (_, slot) in slots {
                let task = &mut self.tasks[*slot].task;
                if task.clock(*state).now < now {
                    let done = routes.plan.topology.catch_up(task, *state, now);
                    self.route(routes, *slot);
                    has_emitted |= done?;
                }
            }
        }
        Ok(())
    }

    /// Ends the work on an input record: keeps its changes, or undoes them if it has failed.
    #[inline]
    fn settle(&mut self) {
        let keep = !std::mem::take(&mut self.has_failed);
        while let Some(slot) = self.changed.pop() {
            self.tasks[slot].is_changed = false;
            if let Err(fault) = self.tasks[slot].task.settle(keep) {
                self.fail(true, fault);
            }
        }
    }

    /// Takes away what a task has sent and counted.
    #[inline(always)]
    fn route(&mut self, routes: &Routes<'_>, slot: usize) {
        let UnitTask { task, partition: from, is_changed, .. } = &mut self.tasks[slot];
        self.late += std::mem::take(&mut task.late);
        self.is_full |= std::mem::take(&mut task.is_full);
        if routes.skips {
            if !*is_changed {
                *is_changed = true;
                self.changed.push(slot);
            }
            let failure = |fault| Failure { input: self.input, is_of_timer: true, fault: Box::new(fault) };
            // They come first, because the last failure tells whether the application ends.
            if !task.faults.is_empty() {
                self.failures.splice(..0, task.faults.drain(..).map(failure));
            }
        }
        if task.sent.is_empty() {
            return;
        }
        for mut message in task.sent.iter() {
            if self.has_failed {
                break;
            }
            let topic = &routes.plan.topics[message.topic.0];
            message.order = &self.order;
            if topic.is_passed_on {
                let key = topic.task_key(message.key, &mut self.key);
                message.partition =
                    topic.partition_of(if topic.stored.is_some() { message.key } else { key }, *from);
                let mut passed = message;
                if topic.stored.is_some() {
                    passed.partition = topic.task_of(key, message.partition);
                }
                let is_own = routes.reader(passed.topic, passed.partition).0 == self.index;
                if is_own { self.own.push(&passed) } else { self.passed_on.push(&passed) }
            }
            if topic.stored.is_some() {
                self.results.push(&message);
                if routes.skips
                    && !message.is_of_timer
                    && let Some(error) = outbox::refusal(routes.plan, &message)
                {
                    let fault = Box::new(Fault::Refused(error));
                    self.failures.push(Failure { input: self.input, is_of_timer: false, fault });
                    self.has_failed = true;
                }
            }
            Order::advance(&mut self.order);
        }
        task.sent.clear();
    }
}

/// The error has [`Failure::is_of_timer`] and the fault.
type Outcome = Result<(), (bool, Box<Fault>)>;

/// Passes a message to its task, and returns the place of the task.
#[inline(always)]
fn process(tasks: &mut [UnitTask], routes: &Routes<'_>, message: &Message<'_>) -> (usize, Outcome) {
    let (_, slot) = routes.reader(message.topic, message.partition);
    let task = &mut tasks[slot].task;
    let topology = &routes.plan.topology;
    let done = topology.process(task, message).map_err(|fault| (message.is_of_timer, fault));
    if message.is_of_timer {
        task.sent.detach_from(0);
    }
    let fire = |()| topology.fire(task, TimerClock::Stream, message.time).map_err(|fault| (true, fault));
    (slot, done.and_then(fire))
}
