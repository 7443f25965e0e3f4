//! A piece is an order whose cheque is stored with it. Two reactions make it paid, and the first needs the bank. Its
//! deadline is overdue long before that, and must come only afterwards.

use std::sync::Arc;
use std::time::Duration;

use logstead::events::{Event, EventType, Events, ProcessManager, Query, TypedAggregate};
use logstead::pool::WorkerPool;
use serde::{Deserialize, Serialize};

use super::days::HOUR;
use super::site::{Outcome, Program, Site, Started, Trouble, piece_of, unreachable_server};

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Step {
    Placed,
    Cheque,
    Cashed,
    Bounced,
    Paid,
    Closed,
    Expired,
}

impl EventType for Step {}

#[derive(Clone, Default)]
struct Order(Vec<Step>);

impl TypedAggregate for Order {
    type Event = Step;

    fn apply(&mut self, step: &Step) {
        self.0.push(*step);
    }
}

struct Checkout {
    events: Events,
    pool: WorkerPool,
}

pub(super) fn start(site: &Site) -> Started {
    let events = Events::open(&site.store, "shop")?;
    let pool = manager(site, &events)?.start()?;
    Ok(Box::new(Checkout { events, pool }))
}

pub(super) fn start_concurrent(site: &Site) -> Started {
    let events = Events::open(&site.store, "shop")?;
    let pool = manager(site, &events)?.concurrent(4, |event| Ok(event.stream().to_owned())).start()?;
    Ok(Box::new(Checkout { events, pool }))
}

fn manager(site: &Site, events: &Events) -> logstead::Result<ProcessManager> {
    let (work, orders) = (Arc::clone(&site.work), events.aggregates::<Order>());
    let manager = events.process_manager("checkout", Query::all(), move |event, reaction| {
        let next = match event.decode()? {
            Step::Placed => return Ok(reaction.set_deadline_after_event(Duration::ZERO)?),
            Step::Cheque => match work.perform(piece_of(event.stream())) {
                Ok(()) => Step::Cashed,
                Err(Trouble::Invalid) => Step::Bounced,
                Err(Trouble::Down) => return Err(unreachable_server().into()),
            },
            Step::Cashed => Step::Paid,
            _ => return Ok(()),
        };
        Ok(reaction.execute(&orders, event.stream(), |_| [next])?)
    });
    let orders = events.aggregates::<Order>();
    manager.on_deadline(move |event, reaction| {
        let end = |order: &Order| [if order.0.contains(&Step::Paid) { Step::Closed } else { Step::Expired }];
        Ok(reaction.execute(&orders, event.stream(), end)?)
    })
}

impl Checkout {
    /// Returns the pieces that have this step.
    fn with(&self, kind: &str) -> Outcome<Vec<u32>> {
        let events = self.events.read(&Query::kinds([kind]), ..)?;
        events.map(|event| Ok(piece_of(event?.stream()))).collect()
    }
}

impl Program for Checkout {
    fn submit(&mut self, _: &Site, pieces: &[u32]) -> Outcome {
        for piece in pieces {
            let steps = [Step::Placed, Step::Cheque].map(|step| Event::encode(&step));
            self.events.append(format!("order-{piece}"), 0, steps)?;
        }
        Ok(())
    }

    fn step(&mut self, site: &Site) -> Outcome {
        self.pool.wait_caught_up(Duration::from_millis(5))?;
        site.work.clock.advance(HOUR);
        Ok(())
    }

    fn stop(self: Box<Self>) -> Outcome {
        Ok(self.pool.stop()?)
    }

    /// An order whose deadline has found it paid counts as often as the bank has cashed its cheque.
    fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
        let closed = self.with("Closed")?;
        let mut cashed = site.work.state().done.clone();
        cashed.retain(|piece| closed.contains(piece));
        Ok(cashed)
    }

    fn given_up(&self, site: &Site) -> Outcome<Vec<u32>> {
        let expired = self.with("Expired")?;
        assert!(
            expired.iter().all(|piece| site.work.is_bad(*piece)),
            "a paid order has expired: {expired:?}"
        );
        Ok(expired)
    }
}
