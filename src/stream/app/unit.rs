//! Units: the tasks that one thread runs at a time, and the order in which they process messages.
//!
//! The results of an application are those of one thread that takes a record of the input, processes it, then the
//! messages that this has caused, then theirs, and only then takes the next record. [`Order`] is the place of a message
//! in that sequence. A unit begins when all units that send to it have finished, and sorts its messages. So each
//! task gets the same messages in the same order with any number of threads.

use super::plan::{Plan, numbers};
use crate::stream::fault::{Fault, StepResult};
use crate::stream::graph::{StepKind, TimerClock};
use crate::stream::ids::TopicId;
use crate::stream::messages::{Message, Messages};
use crate::stream::task::Task;
use crate::topic::partitioner::partition_of;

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

/// Which unit has which task.
pub(super) struct Routes<'a> {
    pub(super) plan: &'a Plan,
    /// For each part and partition, the unit and the place of the task in it.
    slots: Vec<Vec<(usize, usize)>>,
    /// The units that can run at the same time. They send only to those of later stages.
    pub(super) stages: Vec<Vec<usize>>,
    /// Whether a record that cannot be processed is left out.
    skips: bool,
}

impl<'a> Routes<'a> {
    /// Each task is a unit, but tasks that send to each other in a circle share one. So do all tasks if there is only
    /// one thread.
    pub(super) fn new(plan: &'a Plan, threads: usize, skips: bool) -> Self {
        let count = plan.parts.len();
        let mut reaches = vec![vec![threads == 1; count]; count];
        for (from, part) in plan.parts.iter().enumerate() {
            for step in &part.steps {
                if let StepKind::Sink(topic) = plan.topology.steps[step.0].kind
                    && let Some(to) =
                        plan.topics[topic.0].reader.filter(|_| plan.topics[topic.0].is_passed_on)
                {
                    reaches[from][to] = true;
                }
            }
        }
        for via in 0..count {
            let onwards = reaches[via].clone();
            for row in reaches.iter_mut().filter(|row| row[via]) {
                row.iter_mut().zip(&onwards).for_each(|(known, more)| *known |= more);
            }
        }
        let (mut slots, mut stages) = (Vec::<Vec<(usize, usize)>>::new(), vec![Vec::new(); count]);
        let mut sizes: Vec<usize> = Vec::new();
        for (index, part) in plan.parts.iter().enumerate() {
            let stage = (0..count).filter(|other| reaches[*other][index] && !reaches[index][*other]).count();
            let circle = (0..index).find(|other| reaches[*other][index] && reaches[index][*other]);
            let mut shared = circle.and_then(|other| slots[other].first()).map(|(unit, _)| *unit);
            let mut slot = |_| {
                let unit = shared.unwrap_or_else(|| {
                    stages[stage].push(sizes.len());
                    sizes.push(0);
                    sizes.len() - 1
                });
                shared = reaches[index][index].then_some(unit);
                sizes[unit] += 1;
                (unit, sizes[unit] - 1)
            };
            slots.push(numbers(part.partitions).map(&mut slot).collect());
        }
        stages.retain(|units| !units.is_empty());
        Routes { plan, slots, stages, skips }
    }

    #[inline]
    pub(super) fn slot(&self, part: usize, partition: i32) -> (usize, usize) {
        let (slots, partition) = (&self.slots[part], partition.unsigned_abs() as usize);
        // A division takes longer than everything else here.
        slots.get(partition).copied().unwrap_or_else(|| slots[partition % slots.len()])
    }

    /// The place of the task that reads a partition.
    #[inline]
    pub(super) fn reader(&self, topic: TopicId, partition: i32) -> (usize, usize) {
        self.slot(
            self.plan.topics[topic.0].reader.expect("only topics that are read have messages"),
            partition,
        )
    }

    /// Whether this ends the application.
    pub(super) fn is_fatal(&self, fault: &Fault) -> bool {
        !self.skips || !fault.is_of_record()
    }

    /// Returns the units. `task` returns the task of a part and a partition.
    pub(super) fn units(&self, mut task: impl FnMut(usize, i32) -> Task) -> Vec<Unit> {
        let mut units: Vec<Unit> = self.stages.iter().flatten().map(|_| Unit::default()).collect();
        let mut number = 0;
        for (part, slots) in self.slots.iter().enumerate() {
            for (partition, (unit, _)) in (0..).zip(slots) {
                units[*unit].index = *unit;
                units[*unit].tasks.push(UnitTask { task: task(part, partition), partition, number });
                number += 1;
            }
        }
        units
    }
}

pub(super) struct UnitTask {
    pub(super) task: Task,
    partition: i32,
    /// Its number among all tasks.
    number: u32,
}

/// Something that could not be processed.
pub(super) struct Failure {
    /// The number of the input record that has caused it.
    pub(super) input: usize,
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
    /// The order of the message that is being processed.
    order: Vec<u8>,
}

impl Unit {
    pub(super) fn has_work(&self) -> bool {
        !self.inbox.is_empty() || !self.own.is_empty()
    }

    /// Processes all messages, or those up to a failure that ends the application.
    pub(super) fn run(&mut self, routes: &Routes<'_>) {
        self.inbox.sort();
        let (mut next, mut next_own) = (0, 0);
        while !self.failures.last().is_some_and(|failure| routes.is_fatal(&failure.fault)) {
            let (other, own) = (self.inbox.get(next), self.own.get(next_own));
            let is_own = own.is_some_and(|own| other.is_none_or(|other| own.order < other.order));
            let Some(message) = (if is_own { own } else { other }) else { break };
            *(if is_own { &mut next_own } else { &mut next }) += 1;

            let (slot, of_record) = process(&mut self.tasks, &mut self.failures, routes, &message);
            self.order.clear();
            self.order.extend_from_slice(message.order);
            self.route(routes, slot, of_record);
        }
        self.inbox.clear();
        self.own.clear();
    }

    /// Processes the only input record of a round without copying it, and the messages that it causes in this unit.
    /// Returns whether the engine has anything to collect.
    #[inline]
    pub(super) fn run_alone(&mut self, routes: &Routes<'_>, message: &Message<'_>) -> bool {
        let (slot, of_record) = process(&mut self.tasks, &mut self.failures, routes, message);
        self.order.clear();
        self.order.extend(Order::of_input(0));
        self.route(routes, slot, of_record);
        if !self.own.is_empty() {
            self.run(routes);
        }
        self.late > 0 || !(self.results.is_empty() && self.passed_on.is_empty() && self.failures.is_empty())
    }

    /// Lets each task act without a record, as timers do. What they send is processed by [`Unit::run`].
    pub(super) fn act(&mut self, routes: &Routes<'_>, act: impl Fn(&mut Task) -> StepResult) {
        for slot in 0..self.tasks.len() {
            let UnitTask { task, number, .. } = &mut self.tasks[slot];
            if let Err(fault) = act(task) {
                self.failures.push(Failure { input: 0, is_of_timer: true, fault });
            }
            self.order.clear();
            self.order.extend(Order::of_input(0).into_iter().chain(number.to_be_bytes()));
            self.route(routes, slot, 0);
        }
    }

    /// Takes away what a task has sent. Timers have caused the messages after the first `of_record` ones.
    #[inline(always)]
    fn route(&mut self, routes: &Routes<'_>, slot: usize, of_record: usize) {
        let UnitTask { task, partition: from, .. } = &mut self.tasks[slot];
        self.late += std::mem::take(&mut task.late);
        if task.sent.is_empty() {
            return;
        }
        Order::descend(&mut self.order);
        for (index, mut message) in task.sent.iter().enumerate() {
            let topic = &routes.plan.topics[message.topic.0];
            (message.order, message.is_of_timer) = (&self.order, message.is_of_timer || index >= of_record);
            if topic.is_passed_on {
                let keyless = || from.unsigned_abs() % topic.partitions;
                message.partition =
                    message.key.map_or_else(keyless, |key| partition_of(key, topic.partitions)) as i32;
                let is_own = routes.reader(message.topic, message.partition).0 == self.index;
                if is_own { self.own.push(&message) } else { self.passed_on.push(&message) }
            }
            if topic.stored.is_some() {
                self.results.push(&message);
            }
            Order::advance(&mut self.order);
        }
        task.sent.clear();
    }
}

/// Passes a message to its task. Returns the place of the task, and how many of the messages that it has sent follow
/// from a record and not from a timer.
#[inline(always)]
fn process(
    tasks: &mut [UnitTask],
    failures: &mut Vec<Failure>,
    routes: &Routes<'_>,
    message: &Message<'_>,
) -> (usize, usize) {
    let (_, slot) = routes.reader(message.topic, message.partition);
    let (task, topology) = (&mut tasks[slot].task, &routes.plan.topology);
    let done = topology.process(task, message).map_err(|fault| (message.is_of_timer, fault));
    let of_record = if message.is_of_timer { 0 } else { task.sent.len() };
    let fire = |()| topology.fire(task, TimerClock::Stream, message.time).map_err(|fault| (true, fault));
    if let Err((is_of_timer, fault)) = done.and_then(fire) {
        failures.push(Failure { input: Order::input(message.order), is_of_timer, fault });
    }
    (slot, of_record)
}
