//! A process manager whose handlers fail now and then. It answers each order with a command and a deadline, and each
//! deadline with another command.
//!
//! In the runs whose pools order by key, most of its starts are concurrent, and the others are not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use logstead::events::{Aggregate, Aggregates, Events, Expected, ProcessManager, Query, RecordedEvent};
use logstead::pool::HandlerError;
use logstead::{ErrorKind, Result, TopicConfig};

use super::events::Ids;
use super::{Actor, DEFAULT, serve, timers, two_if_rivals};
use crate::threads::ledger::{Certainty, Id, Times, ids_in};
use crate::threads::life::{Life, Phase};
use crate::threads::world::TICK;

pub(super) const MANAGER: Actor = Actor { name: "manager", threads: two_if_rivals, work, settle, ..DEFAULT };

const ORDERS: &str = "orders";
const ANSWERS: &str = "answers";
const EXPIRIES: &str = "expiries";
const FLAKY: &str = "the handler is flaky";
const PROCESSES: Id = 3;

/// A manager refuses `PageCache`, so it has an event store of its own.
fn open(life: &Life) -> Result<Events> {
    Events::open_with(&life.store, "process", life.plan.topic(TopicConfig::default()))
}

fn process_of(order: &RecordedEvent) -> Id {
    ids_in(order.data()).into_iter().sum::<Id>() % PROCESSES
}

/// The handlers fail after their work, so that it is repeated. The rules would append again if they were asked.
fn manager(life: &Arc<Life>, events: &Events) -> Result<ProcessManager> {
    let is_concurrent = life.plan.pools_order_by_key && !life.one_in(4);
    let streams = events.aggregates::<Ids>();
    let handlers = Arc::new(Handlers {
        life: life.clone(),
        is_concurrent,
        orders_at_start: streams.load(ORDERS)?.0.len(),
        orders_before_deadline: Mutex::default(),
        streams,
        in_hand: Mutex::default(),
    });

    let shared = Arc::clone(&handlers);
    let manager = events.process_manager(MANAGER.name, Query::stream(ORDERS), move |order, reaction| {
        shared.alone_in_process(order, || {
            shared.count_orders_before_deadline(order)?;
            reaction.execute(&shared.streams, ANSWERS, |_| ids_in(order.data()))?;
            reaction.set_deadline_after_event(timers::delay(&shared.life))
        })
    });
    let manager = manager.on_deadline(move |order, reaction| {
        handlers.alone_in_process(order, || {
            handlers.check_earlier_orders(order)?;
            reaction.execute(&handlers.streams, EXPIRIES, |_| ids_in(order.data()))
        })
    })?;
    if !is_concurrent {
        return Ok(manager);
    }
    let life = life.clone();
    Ok(manager.concurrent(life.pick(&[1, 2, 8]), move |order| {
        end_reaction(&life, Ok(()))?;
        Ok(process_of(order).to_string())
    }))
}

/// What the handlers of one start share.
struct Handlers {
    life: Arc<Life>,
    streams: Aggregates<Ids>,
    is_concurrent: bool,
    orders_at_start: usize,
    /// By the position of an order, the number of orders that were stored before its deadline was set.
    orders_before_deadline: Mutex<BTreeMap<i64, usize>>,
    /// The processes for which a handler runs.
    in_hand: Mutex<BTreeSet<Id>>,
}

impl Handlers {
    fn alone_in_process(
        &self,
        order: &RecordedEvent,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<(), HandlerError> {
        let process = process_of(order);
        let is_alone = self.in_hand.lock().unwrap().insert(process);
        self.life.require(is_alone, "a process has one call at a time", process);
        let result = work();
        self.in_hand.lock().unwrap().remove(&process);
        end_reaction(&self.life, result)
    }

    /// An order without an answer has no deadline yet.
    fn count_orders_before_deadline(&self, order: &RecordedEvent) -> Result<()> {
        let count = self.streams.load(ORDERS)?.0.len();
        let answers = self.streams.load(ANSWERS)?;
        if ids_in(order.data()).into_iter().all(|id| !answers.0.contains(&id)) {
            self.orders_before_deadline.lock().unwrap().insert(order.position(), count);
        }
        Ok(())
    }

    fn check_earlier_orders(&self, expired: &RecordedEvent) -> Result<()> {
        let counted = self.orders_before_deadline.lock().unwrap().get(&expired.position()).copied();
        let orders = self.streams.load(ORDERS)?;
        let answers = self.streams.load(ANSWERS)?;
        let earlier = orders.0.iter().take(counted.unwrap_or(self.orders_at_start));
        let mut of_process =
            earlier.filter(|id| !self.is_concurrent || *id % PROCESSES == process_of(expired));
        let passed = of_process.find(|id| !answers.0.contains(id));
        self.life.require(passed.is_none(), "a deadline waits for the events of its process", passed);
        Ok(())
    }
}

fn end_reaction(life: &Life, result: Result<()>) -> Result<(), HandlerError> {
    let has_failed = life.attempt(result).is_none();
    if has_failed || life.phase() != Phase::Calm && life.one_in(8) {
        return Err(HandlerError::retry_after(2 * TICK, FLAKY));
    }
    Ok(())
}

fn place_orders(life: &Life, events: &Events) {
    while life.keeps_handles(5) {
        let id = life.new_id(&life.orders);
        if life.attempt(events.append(ORDERS, Expected::Any, [Ids::encode(&id)])).is_some() {
            life.note(&life.orders, id, Certainty::Durable);
        }
    }
}

fn work(life: &Arc<Life>) -> Result<()> {
    let events = open(life)?;
    place_orders(life, &events);
    let result = match life.below(6) {
        0 => events.set_subscription_position(MANAGER.name, None),
        1 | 2 => manager(life, &events)?.catch_up().map(drop),
        _ => run_in_pool(life, &events),
    };
    result.or_else(|error| match error.kind() {
        ErrorKind::GroupNotEmpty { .. } if life.plan.has_rivals => Ok(()),
        // `end_reaction` has checked the cause.
        ErrorKind::HandlerFailed { why, .. } if why == FLAKY => Ok(()),
        _ => Err(error),
    })
}

fn run_in_pool(life: &Arc<Life>, events: &Events) -> Result<()> {
    let pool = manager(life, events)?.start()?;
    place_orders(life, events);
    serve(life, MANAGER.name, |timeout| pool.wait_caught_up(timeout));
    pool.stop()
}

fn settle(life: &Arc<Life>) -> Result<()> {
    let events = open(life)?;
    run_in_pool(life, &events)?;
    let deadlines = life.store.timers("process.deadlines.manager")?;
    while deadlines.status()?.waiting > 0 {
        life.pause(5);
    }
    manager(life, &events)?.catch_up()?;

    let streams = events.aggregates::<Ids>();
    let mut orders = streams.load(ORDERS)?.0.clone();
    life.orders.check("the orders", &orders, Times::Once);
    let mut answers = streams.load(ANSWERS)?.0.clone();
    if life.plan.pools_order_by_key {
        // The sort is stable, so it keeps the order within each process.
        answers.sort_by_key(|id| id % PROCESSES);
        orders.sort_by_key(|id| id % PROCESSES);
    }
    assert_eq!(answers, orders, "each event has one reaction, in their order");
    let mut expiries = streams.load(EXPIRIES)?.0.clone();
    expiries.sort_unstable();
    orders.sort_unstable();
    assert_eq!(expiries, orders, "each deadline takes effect once");
    Ok(())
}
