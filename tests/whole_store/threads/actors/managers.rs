//! A process manager whose handlers fail now and then. It answers each order with a command and a deadline, and each
//! deadline with another command.

use std::sync::Arc;

use logstead::events::{Aggregate, Events, Expected, ProcessManager, Query};
use logstead::pool::HandlerError;
use logstead::{ErrorKind, Result, TopicConfig};

use super::events::Ids;
use super::{Actor, DEFAULT, serve, timers, two_if_rivals};
use crate::threads::ledger::{Certainty, Times, ids_in};
use crate::threads::life::{Life, Phase};
use crate::threads::world::TICK;

pub(super) const MANAGER: Actor = Actor { name: "manager", threads: two_if_rivals, work, settle, ..DEFAULT };

const ORDERS: &str = "orders";
const ANSWERS: &str = "answers";
const EXPIRIES: &str = "expiries";
const FLAKY: &str = "the handler is flaky";

/// A manager refuses `PageCache`, so it has an event store of its own.
fn open(life: &Life) -> Result<Events> {
    Events::open_with(&life.store, "process", life.plan.topic(TopicConfig::default()))
}

/// The handlers fail after their work, so that it is repeated. The rules would append again if they were asked.
fn manager(life: &Arc<Life>, events: &Events) -> Result<ProcessManager> {
    let shared = life.clone();
    let streams = events.aggregates::<Ids>();
    let manager = events.process_manager(MANAGER.name, Query::stream(ORDERS), move |order, reaction| {
        let due_ms = order.timestamp_ms() + timers::delay(&shared).as_millis() as i64;
        let answered = reaction.execute(&streams, ANSWERS, |_| ids_in(order.data()));
        end_reaction(&shared, answered.and_then(|()| reaction.set_deadline(due_ms)))
    });
    let shared = life.clone();
    let streams = events.aggregates::<Ids>();
    manager.on_deadline(move |order, reaction| {
        end_reaction(&shared, reaction.execute(&streams, EXPIRIES, |_| ids_in(order.data())))
    })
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
    assert_eq!(streams.load(ANSWERS)?.0, orders, "each event has one reaction, in their order");
    let mut expiries = streams.load(EXPIRIES)?.0.clone();
    expiries.sort_unstable();
    orders.sort_unstable();
    assert_eq!(expiries, orders, "each deadline takes effect once");
    Ok(())
}
