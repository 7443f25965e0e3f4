//! A piece is an order whose cheque is stored with it. Two reactions make it paid, and the first needs the bank. Its
//! deadline is overdue long before that, and must come only afterwards.
//!
//! Each day ends with a kill and a close, which must repeat no finished reaction.

use std::sync::Arc;
use std::time::Duration;

use logstead::events::{Event, EventType, Events, ProcessManager, Query, TypedAggregate};
use logstead::pool::WorkerPool;
use logstead::testing::SimDisk;
use serde::{Deserialize, Serialize};

use super::days::HOUR;
use super::site::{Outcome, Program, Site, Started, Trouble, piece_of, unreachable_server};
use crate::common::{manual, seed};
use crate::waiting::{PATIENCE, until};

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

    /// Waits for the reactions to one more cheque. The clock stands still, so no periodic commit stores them.
    fn cash_cheque(&self, piece: u32) -> Outcome {
        self.events.append(format!("order-{piece}"), 0, [Event::encode(&Step::Cheque)])?;
        until(|| self.with("Paid").unwrap().contains(&piece));
        assert!(self.pool.wait_caught_up(PATIENCE)?);
        Ok(())
    }
}

/// Returns how many events and deadlines the manager gets after a restart on this disk.
fn calls_after_restart(site: &Site, disk: &SimDisk) -> Outcome<usize> {
    let store = manual(&site.work.clock).disk(disk).open(&site.dir)?;
    let manager = Events::open(&store, "shop")?.process_manager("checkout", Query::all(), |_, _| Ok(()));
    Ok(manager.on_deadline(|_, _| Ok(()))?.catch_up()?)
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

    fn end_day(self: Box<Self>, site: Site) -> Outcome {
        const UNUSED_PIECE: u32 = 9_000;
        self.cash_cheque(UNUSED_PIECE)?;
        // A kill may repeat the reactions that have just finished.
        until(|| calls_after_restart(&site, &site.disk.kill()).unwrap() == 0);
        self.cash_cheque(UNUSED_PIECE + 1)?;
        site.store.clone().close()?;
        assert_eq!(calls_after_restart(&site, &site.disk.crash(seed()))?, 0, "a close repeats nothing");
        Ok(())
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
