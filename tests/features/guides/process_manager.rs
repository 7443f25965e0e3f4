//! The process managers of the recipe. A piece is an order for an article of its own, so its two streams have a known
//! history.

include_guide::recipe!(order_saga);

use std::sync::Arc;

use logstead::pool::WorkerPool;

use super::days::HOUR;
use super::site::{Outcome, Program, Server, Site, Started, Trouble, piece_of, unreachable_server};
use crate::common::{cases, seed, telling};
use crate::waiting::until;

/// The event types that the streams of a piece must get.
#[derive(Clone, Copy, PartialEq)]
struct History {
    order: &'static [&'static str],
    stock: &'static [&'static str],
}

const EXPIRED: History =
    History { order: &["Placed", "Confirmed", "Expired"], stock: &["Received", "Reserved", "Released"] };
const SHIPPED: History =
    History { order: &["Placed", "Confirmed", "Paid", "Shipped"], stock: &["Received", "Reserved", "Sent"] };
const SOLD_OUT: History = History { order: &["Placed", "SoldOut"], stock: &["Declined"] };
const UNDELIVERABLE: History =
    History { order: &["Placed", "Confirmed", "Paid", "Undeliverable"], ..EXPIRED };

/// The pieces take turns at these.
const USUAL: [History; 3] = [EXPIRED, SHIPPED, SOLD_OUT];
const ONE_OF_EACH: [u32; 3] = [0, 1, 2];

fn history(site: &Site, piece: u32) -> History {
    if site.work.is_bad(piece) { UNDELIVERABLE } else { USUAL[piece as usize % USUAL.len()] }
}

/// The test decides when `fulfilment` runs, so that no payment races with its deadline.
struct Service {
    shop: Shop,
    fulfilment: ProcessManager,
    /// Without a pool, each step lets that manager catch up.
    shipping: Option<WorkerPool>,
    /// Whether each step runs `fulfilment` in a concurrent pool, instead of letting it catch up.
    is_concurrent: bool,
}

pub(super) fn start(site: &Site) -> Started {
    Ok(Box::new(Service::open_without_positions(site)?))
}

pub(super) fn start_with_pool(site: &Site) -> Started {
    let mut service = Service::open_without_positions(site)?;
    service.shipping = Some(service.shop.shipping_at(site).start()?);
    Ok(Box::new(service))
}

/// The managers keep their positions here, because these have the lists of the events that are done.
pub(super) fn start_concurrent(site: &Site) -> Started {
    let mut service = Service::open(site)?;
    service.shipping = Some(service.shop.shipping_at(site).concurrent(THREADS, order_of).start()?);
    service.is_concurrent = true;
    Ok(Box::new(service))
}

/// Takes an error of the store out of its wrapper, so that the days recognize a full disk.
fn outcome(result: Result<(), ShopError>) -> Outcome {
    match result {
        Ok(()) => Ok(()),
        Err(ShopError::Store(error)) => Err(error.into()),
        Err(ShopError::Refused(refusal)) => Err(refusal.into()),
    }
}

/// Returns the calls of a round. A handler may fail for an outage, and the days recognize its other errors.
fn round_of(manager: &ProcessManager) -> Outcome<usize> {
    manager.catch_up().or_else(|error| {
        if error.to_string().contains("no answer for") {
            return Ok(0);
        }
        let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref());
        Err(cause.unwrap_or(&error).clone().into())
    })
}

impl Shop {
    fn shipping_at(&self, site: &Site) -> ProcessManager {
        let work = Arc::clone(&site.work);
        self.shipping(move |order| match work.perform(piece_of(order)) {
            Ok(()) => Ok(Answer::Accepted),
            Err(Trouble::Invalid) => Ok(Answer::Rejected),
            Err(Trouble::Down) => Err(unreachable_server()),
        })
    }

    fn order(&self, id: u64) -> Order {
        Order::clone(&self.orders.load(&order_stream(id)).unwrap())
    }

    /// Returns whether the stream has all the expected events, and panics if it has any other.
    fn is_complete(&self, stream: &str, expected: &[&str]) -> Outcome<bool> {
        let events: Vec<_> = self.events.read_stream(stream, ..)?.collect::<Result<_, _>>()?;
        let kinds = Vec::from_iter(events.iter().map(RecordedEvent::kind));
        assert!(expected.starts_with(&kinds), "{stream} has {kinds:?}, not {expected:?}");
        Ok(kinds == expected)
    }

    fn ended(&self, site: &Site) -> Outcome<Vec<u32>> {
        let submitted = site.work.state().submitted.clone();
        let mut ended = Vec::new();
        for piece in submitted {
            let expected = history(site, piece);
            let has_order = self.is_complete(&order_stream(piece.into()), expected.order)?;
            let has_stock = self.is_complete(&stock_stream(piece.into()), expected.stock)?;
            if has_order && has_stock {
                ended.push(piece);
            }
        }
        Ok(ended)
    }
}

impl Service {
    fn open(site: &Site) -> Outcome<Service> {
        let shop = Shop::open(&site.store)?;
        Ok(Service { fulfilment: shop.fulfilment()?, shop, shipping: None, is_concurrent: false })
    }

    /// Starts as after the worst crash: the managers get all events again.
    fn open_without_positions(site: &Site) -> Outcome<Service> {
        let service = Service::open(site)?;
        for name in ["fulfilment", "shipping"] {
            service.shop.events.set_subscription_position(name, None)?;
        }
        Ok(service)
    }

    fn settle(&self, site: &Site) -> Outcome {
        if self.shipping.is_none() {
            round_of(&self.shop.shipping_at(site))?;
        }
        if self.is_concurrent {
            return self.fulfil_in_pool(site);
        }
        while round_of(&self.fulfilment)? > 0 {}
        Ok(())
    }

    /// Runs the pool until no reaction causes another one, or until something fails, as on a full disk.
    fn fulfil_in_pool(&self, site: &Site) -> Outcome {
        let pool = self.shop.fulfilment()?.concurrent(THREADS, order_of).start()?;
        loop {
            let end = self.shop.events.last_position()?;
            let has_caught_up = pool.wait_caught_up(Duration::from_millis(20))?;
            let is_idle = has_caught_up && end == self.shop.events.last_position()?;
            let has_failed = site.store.stats().failures.iter().any(|failure| failure.error.is_full());
            if is_idle || has_failed || pool.progress().failures > 0 {
                return Ok(pool.stop()?);
            }
        }
    }

    /// The first step confirms the orders, and the second ships them or lets them expire.
    fn finish(&mut self, site: &Site) {
        self.step(site).unwrap();
        self.step(site).unwrap();
        assert_eq!(self.shop.ended(site).unwrap(), ONE_OF_EACH);
    }
}

impl Program for Service {
    fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
        for &piece in pieces {
            let goods = Goods { article: piece.into(), count: 1 };
            if history(site, piece) != SOLD_OUT {
                outcome(self.shop.receive("note", goods))?;
            }
            outcome(self.shop.place(piece.into(), goods))?;
        }
        Ok(())
    }

    /// The customers pay before the deadlines are read, so it does not matter when the thread of the timers runs.
    fn step(&mut self, site: &Site) -> Outcome {
        let submitted = site.work.state().submitted.clone();
        for piece in submitted {
            let order = self.shop.orders.load(&order_stream(piece.into()))?;
            if matches!(*order, Order::Unpaid(_)) && history(site, piece) != EXPIRED {
                outcome(self.shop.pay(piece.into(), "payment"))?;
            }
        }
        self.settle(site)?;
        site.work.clock.advance(HOUR);
        assert_eq!(self.shipping.as_ref().and_then(|pool| pool.progress().ended), None);
        Ok(())
    }

    fn stop(self: Box<Self>) -> Outcome {
        Ok(self.shipping.map_or(Ok(()), WorkerPool::stop)?)
    }

    /// A shipped order counts as often as the carrier has accepted it.
    fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
        let accepted = site.work.state().done.clone();
        let mut done = Vec::new();
        for piece in self.shop.ended(site)? {
            match history(site, piece) {
                SHIPPED => done.extend(accepted.iter().filter(|it| **it == piece)),
                UNDELIVERABLE => {}
                _ => done.push(piece),
            }
        }
        Ok(done)
    }

    fn given_up(&self, _: &Site) -> Outcome<Vec<u32>> {
        let rejected = self.shop.events.read(&Query::kinds(["Undeliverable"]), ..)?;
        rejected.map(|event| Ok(piece_of(event?.stream()))).collect()
    }
}

fn service_with_orders(site: &Site) -> Service {
    let mut service = Service::open(site).unwrap();
    service.submit(site, &ONE_OF_EACH).unwrap();
    site.work.state().submitted.extend(ONE_OF_EACH);
    service
}

/// The kills of the days come between two calls of the program, and these come within them.
#[test]
fn each_reaction_happens_once_after_a_kill_or_a_power_loss_in_the_middle() {
    let site = Site::new();
    let mut service = service_with_orders(&site);
    site.disk.record_states(true);
    service.finish(&site);
    let points = site.disk.crash_points();
    drop(service);
    site.store.close().unwrap();

    let stride = points.len().div_ceil(cases(12, points.len()));
    let first = seed() as usize % stride;
    for (number, point) in points.iter().enumerate().skip(first).step_by(stride) {
        let killed = point.killed(seed());
        let without_power = killed.crash(seed());
        for (crash, disk) in [("kill", killed), ("power loss", without_power)] {
            let site = Site::open(disk, "/data", Arc::clone(&site.work));
            let mut service = Service::open(&site).unwrap();
            telling(|| format!("after a {crash} at point {number}"), || service.finish(&site));
        }
    }
}

#[test]
fn a_declined_order_takes_no_later_goods_when_its_events_come_again() {
    let site = Site::new();
    let mut service = service_with_orders(&site);
    service.finish(&site);
    for piece in ONE_OF_EACH {
        service.shop.receive("later", Goods { article: piece.into(), count: 1 }).unwrap();
    }
    let end = service.shop.events.last_position().unwrap();
    Service::open_without_positions(&site).unwrap().settle(&site).unwrap();
    assert_eq!(site.work.state().attempts, 1, "no order is shipped again");
    assert_eq!(service.shop.events.last_position().unwrap(), end);
}

#[test]
fn each_event_of_a_process_names_the_one_before_as_its_cause() {
    let site = Site::new();
    let mut service = service_with_orders(&site);
    service.finish(&site);
    let all = service.shop.events.read(&Query::all(), ..).unwrap().map(Result::unwrap);
    let process = Vec::from_iter(all.filter(|event| event.header("correlation-id") == Some(b"order-0")));
    let kinds = Vec::from_iter(process.iter().map(RecordedEvent::kind));
    assert_eq!(kinds, ["Placed", "Reserved", "Confirmed", "Expired", "Released"]);
    for (cause, reaction) in process.iter().zip(&process[1..]) {
        assert_eq!(reaction.header("causation-id"), Some(cause.bookmark().to_string().as_bytes()));
    }
}

#[test]
fn an_order_with_the_name_of_an_erased_one_is_confirmed_and_has_its_own_deadline() {
    let site = Site::new();
    let service = Service::open(&site).unwrap();
    let shop = &service.shop;
    shop.receive("note", TWO_APPLES).unwrap();
    for _ in 0..2 {
        shop.place(1, TWO_APPLES).unwrap();
        service.settle(&site).unwrap();
        assert_eq!(shop.order(1), Order::Unpaid(TWO_APPLES));
        site.work.clock.advance(TIME_TO_PAY);
        service.settle(&site).unwrap();
        assert_eq!(shop.order(1), Order::Expired);
        shop.events.erase(["order-1"]).unwrap();
    }
}

#[test]
fn orders_expire_while_the_carrier_is_down_for_six_hours_and_a_rejected_parcel_frees_its_goods() {
    let site = Site::new();
    let shop = Shop::open(&site.store).unwrap();
    let available = || shop.stocks.load(&stock_stream(APPLES)).unwrap().available;
    let _pools = [shop.fulfilment().unwrap().start().unwrap(), shop.shipping_at(&site).start().unwrap()];
    let place = |id| {
        shop.place(id, TWO_APPLES).unwrap();
        until(|| shop.order(id) == Order::Unpaid(TWO_APPLES));
    };
    shop.receive("note", Goods { article: APPLES, count: 6 }).unwrap();
    site.work.state().server = Server::Down;
    site.work.state().bad_piece = Some(2);
    for id in [1, 2] {
        place(id);
        shop.pay(id, "payment").unwrap();
    }
    until(|| !site.store.stats().failures.is_empty());
    for id in (3..).take(6) {
        place(id);
        site.work.clock.advance(HOUR);
        until(|| available() == 2);
        assert_eq!(site.store.stats().failures[0].place, "shipping: handling shop");
    }

    site.work.state().server = Server::Up;
    until(|| {
        site.work.clock.advance(Duration::from_secs(1));
        available() == 4
    });
    assert_eq!([shop.order(1), shop.order(2)], [Order::Shipped, Order::Undeliverable]);
    assert!(site.store.stats().failures.is_empty());
}

#[test]
fn an_order_costs_the_same_after_a_hundred_times_the_orders() {
    const FEW: u64 = 2;
    let site = Site::new();
    // Without threads, only the orders use the disk.
    let disk = logstead::testing::SimDisk::new(1);
    let store = crate::common::manual(&site.work.clock).disk(&disk).open("/data").unwrap();
    let site = Site { disk, store, ..site };
    let service = Service::open(&site).unwrap();
    service.shop.receive("note", Goods { article: APPLES, count: u32::MAX }).unwrap();
    let mut next_id = 0;
    let mut cost_of = |orders: u64| {
        let ids = next_id..next_id + orders;
        next_id = ids.end;
        let before = site.disk.counts();
        ids.clone().for_each(|id| service.shop.place(id, TWO_APPLES).unwrap());
        service.settle(&site).unwrap();
        ids.step_by(2).for_each(|id| service.shop.pay(id, "payment").unwrap());
        site.work.clock.advance(TIME_TO_PAY);
        service.settle(&site).unwrap();
        let after = site.disk.counts();
        [after.syncs - before.syncs, after.bytes_read - before.bytes_read]
    };
    cost_of(FEW);
    let early = cost_of(FEW);
    cost_of(100 * FEW);
    // The next search still has to index the last events of those orders.
    cost_of(FEW);
    let late = cost_of(FEW);
    // The numbers in names and ids have more digits.
    let is_same = early.iter().zip(late).all(|(early, late)| late <= early + early / 4);
    assert!(is_same, "syncs and read bytes: {early:?}, then {late:?}");
}

#[test]
fn an_order_that_was_paid_in_time_is_shipped_beside_one_whose_stock_cannot_be_read() {
    let site = Site::new();
    let shop = Shop::open(&site.store).unwrap();
    let broken = Goods { article: 7, count: 1 };
    shop.receive("note", TWO_APPLES).unwrap();
    shop.events
        .append(stock_stream(broken.article), 0, [logstead::events::Event::new("Received", "?")])
        .unwrap();
    shop.events.set_subscription_position("fulfilment", shop.events.last_position().unwrap()).unwrap();
    shop.place(1, broken).unwrap();
    shop.place(2, TWO_APPLES).unwrap();
    let managers = [shop.fulfilment().unwrap(), shop.shipping_at(&site)];
    let _pools = managers.map(|manager| manager.concurrent(THREADS, order_of).start().unwrap());
    until(|| shop.order(2) == Order::Unpaid(TWO_APPLES));
    shop.pay(2, "payment").unwrap();
    until(|| shop.order(2) == Order::Shipped && !site.store.stats().failures.is_empty());
    assert_eq!(shop.order(1), Order::Placed);
}
