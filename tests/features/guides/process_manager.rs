//! The process manager of the guide. A piece is an order for an article of its own, so its two streams have a known
//! history.

include_guide::program!("docs/process-managers.md", "struct Shop");

use std::sync::Arc;

use super::days::HOUR;
use super::site::{Outcome, Program, Site, Started, Trouble, piece_of, unreachable_server};
use crate::common::{cases, seed, telling};

/// The event types that the streams of a piece must get.
#[derive(Clone, Copy, PartialEq)]
struct History {
    order: &'static [&'static str],
    stock: &'static [&'static str],
}

const EXPIRED: History =
    History { order: &["Placed", "Confirmed", "Expired"], stock: &["Received", "Reserved", "Released"] };
const SHIPPED: History =
    History { order: &["Placed", "Confirmed", "Paid", "Shipped"], stock: &["Received", "Reserved"] };
const SOLD_OUT: History = History { order: &["Placed", "SoldOut"], stock: &["Declined"] };
const UNDELIVERABLE: History =
    History { order: &["Placed", "Confirmed", "Paid", "Undeliverable"], ..SHIPPED };

/// The pieces take turns at these.
const USUAL: [History; 3] = [EXPIRED, SHIPPED, SOLD_OUT];
const ONE_OF_EACH: [u32; 3] = [0, 1, 2];

fn history(site: &Site, piece: u32) -> History {
    if site.work.is_bad(piece) { UNDELIVERABLE } else { USUAL[piece as usize % USUAL.len()] }
}

/// Starts as after the worst crash: the subscription gets all events again.
pub(super) fn start(site: &Site) -> Started {
    let shop = Shop::open(&site.store)?;
    shop.events.set_subscription_position("fulfilment", None)?;
    Ok(Box::new(shop))
}

/// Takes an error of the store out of its wrapper, so that the days recognize a full disk. An outage is expected.
fn outcome(result: Result<(), ShopError>) -> Outcome {
    match result {
        Ok(()) | Err(ShopError::Carrier(_)) => Ok(()),
        Err(ShopError::Store(error)) => Err(error.into()),
        Err(ShopError::Refused(refusal)) => Err(refusal.into()),
    }
}

impl Shop {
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

    /// The first step confirms the orders, and the second ships them or lets them expire.
    fn finish(&mut self, site: &Site) {
        self.step(site).unwrap();
        self.step(site).unwrap();
        assert_eq!(self.ended(site).unwrap(), ONE_OF_EACH);
    }
}

impl Program for Shop {
    fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
        for &piece in pieces {
            let goods = Goods { article: piece.into(), count: 1 };
            if history(site, piece) != SOLD_OUT {
                outcome(self.receive("note", goods))?;
            }
            outcome(self.place(piece.into(), goods))?;
        }
        Ok(())
    }

    /// The customers pay before the timeouts are read, so it does not matter when the thread of the timers runs.
    fn step(&mut self, site: &Site) -> Outcome {
        let submitted = site.work.state().submitted.clone();
        for piece in submitted {
            let order = self.orders.load(&order_stream(piece.into()))?;
            if matches!(*order, Order::Unpaid(_)) && history(site, piece) != EXPIRED {
                outcome(self.pay(piece.into()))?;
            }
        }
        let carrier = |order: &str| match site.work.perform(piece_of(order)) {
            Ok(()) => Ok(Answer::Accepted),
            Err(Trouble::Invalid) => Ok(Answer::Rejected),
            Err(Trouble::Down) => Err(unreachable_server()),
        };
        outcome(self.advance(&carrier))?;
        site.work.clock.advance(HOUR);
        Ok(self.timers.fire_due().map(drop)?)
    }

    /// A shipped order counts as often as the carrier has accepted it.
    fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
        let accepted = site.work.state().done.clone();
        let mut done = Vec::new();
        for piece in self.ended(site)? {
            match history(site, piece) {
                SHIPPED => done.extend(accepted.iter().filter(|it| **it == piece)),
                UNDELIVERABLE => {}
                _ => done.push(piece),
            }
        }
        Ok(done)
    }

    fn given_up(&self, _: &Site) -> Outcome<Vec<u32>> {
        let rejected = self.events.read(&Query::kinds(["Undeliverable"]), ..)?;
        rejected.map(|event| Ok(piece_of(event?.stream()))).collect()
    }
}

fn shop_with_orders(site: &Site) -> Shop {
    let mut shop = Shop::open(&site.store).unwrap();
    shop.submit(site, &ONE_OF_EACH).unwrap();
    site.work.state().submitted.extend(ONE_OF_EACH);
    shop
}

/// The kills of the days come between two calls of the program, and these come within them.
#[test]
fn each_reaction_happens_once_after_a_kill_or_a_power_loss_in_the_middle() {
    let site = Site::new();
    let mut shop = shop_with_orders(&site);
    site.disk.record_states(true);
    shop.finish(&site);
    let points = site.disk.crash_points();
    drop(shop);
    site.store.close().unwrap();

    let stride = points.len().div_ceil(cases(12, points.len()));
    let first = seed() as usize % stride;
    for (number, point) in points.iter().enumerate().skip(first).step_by(stride) {
        let killed = point.killed(seed());
        let without_power = killed.crash(seed());
        for (crash, disk) in [("kill", killed), ("power loss", without_power)] {
            let site = Site::open(disk, "/data", Arc::clone(&site.work));
            let mut shop = Shop::open(&site.store).unwrap();
            telling(|| format!("after a {crash} at point {number}"), || shop.finish(&site));
        }
    }
}

#[test]
fn a_declined_order_takes_no_later_goods_when_its_events_come_again() {
    let site = Site::new();
    let mut shop = shop_with_orders(&site);
    shop.finish(&site);
    for piece in ONE_OF_EACH {
        shop.receive("later", Goods { article: piece.into(), count: 1 }).unwrap();
    }
    let end = shop.events.last_position().unwrap();
    shop.events.set_subscription_position("fulfilment", None).unwrap();
    shop.advance(&|order| panic!("{order} is shipped again")).unwrap();
    assert_eq!(shop.events.last_position().unwrap(), end);
}

#[test]
fn each_event_of_a_process_names_the_one_before_as_its_cause() {
    let site = Site::new();
    let mut shop = shop_with_orders(&site);
    shop.finish(&site);
    let all = shop.events.read(&Query::all(), ..).unwrap().map(Result::unwrap);
    let process = Vec::from_iter(all.filter(|event| event.header("correlation-id") == Some(b"order-0")));
    let kinds = Vec::from_iter(process.iter().map(RecordedEvent::kind));
    assert_eq!(kinds, ["Placed", "Reserved", "Confirmed", "Expired", "Released"]);
    for (cause, reaction) in process.iter().zip(&process[1..]) {
        assert_eq!(reaction.header("causation-id"), Some(Cause::of(cause).id.as_bytes()));
    }
}
