//! A shop with two process managers. `fulfilment` reserves the goods of an order, sets a deadline for its payment, and
//! gives the goods back if the order expires or cannot be delivered. `shipping` calls the carrier, and is a manager of
//! its own so that slow calls take no thread from the first one.
//!
//! An order goes through `Placed`, `Confirmed`, `Paid` and `Shipped`, or ends with `SoldOut`, `Expired` or
//! `Undeliverable`. The stock answers with `Reserved` or `Declined`, and later with `Sent` or with the compensation
//! `Released`.
//!
//! The prefix of a stream selects its events in a query, and tells a manager which enum to decode. So no prefix may
//! begin with another. The stream of an article grows with every order, so it has snapshots.
//!
//! In a service, the requests call `place` and `pay`. One that needs the outcome of its order passes
//! `Query::stream(order)` with the kinds `Confirmed` and `SoldOut` to `Events::follow`, and waits in
//! `Subscription::next_within`. `cargo bench --bench process -- orders` compares one thread with many on your disk.

use logstead::Store;
use logstead::clock::ManualClock;
use logstead::codec::Json;
use logstead::events::{Aggregates, Command, EventType, Events, ProcessManager, Query, Reaction};
use logstead::events::{RecordedEvent, TypedAggregate, given};
use logstead::pool::HandlerError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

const TIME_TO_PAY: Duration = Duration::from_secs(15 * 60);
const THREADS: usize = 64;

// Without the prefixes, order 42 and article 42 would need the same stream.
const ORDER: &str = "order-";
const STOCK: &str = "stock-";

fn order_stream(id: u64) -> String {
    format!("{ORDER}{id}")
}
fn stock_stream(article: u64) -> String {
    format!("{STOCK}{article}")
}

#[derive(Debug, PartialEq, thiserror::Error)]
enum Refusal {
    #[error("the order exists")]
    Exists,
    #[error("the order has expired")]
    TooLate,
    #[error("the order does not wait for a payment")]
    NotPayable,
}

#[derive(Debug, thiserror::Error)]
enum ShopError {
    #[error(transparent)]
    Refused(Refusal),
    #[error(transparent)]
    Store(#[from] logstead::Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Goods {
    article: u64,
    count: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum OrderEvent {
    Placed(Goods),
    Confirmed(Goods),
    SoldOut,
    Paid(Goods),
    Expired(Goods),
    Shipped(Goods),
    Undeliverable(Goods),
}
impl EventType for OrderEvent {}

#[derive(Clone, Debug, Default, PartialEq)]
enum Order {
    #[default]
    Unknown,
    Placed,
    Unpaid(Goods),
    SoldOut,
    Paid(Goods),
    Expired,
    Shipped,
    Undeliverable,
}

impl TypedAggregate for Order {
    type Event = OrderEvent;

    fn apply(&mut self, event: &OrderEvent) {
        *self = match event {
            OrderEvent::Placed(_) => Order::Placed,
            OrderEvent::Confirmed(goods) => Order::Unpaid(*goods),
            OrderEvent::SoldOut => Order::SoldOut,
            OrderEvent::Paid(goods) => Order::Paid(*goods),
            OrderEvent::Expired(_) => Order::Expired,
            OrderEvent::Shipped(_) => Order::Shipped,
            OrderEvent::Undeliverable(_) => Order::Undeliverable,
        };
    }
}

impl Order {
    fn place(&self, goods: Goods) -> Result<[OrderEvent; 1], Refusal> {
        if *self == Order::Unknown { Ok([OrderEvent::Placed(goods)]) } else { Err(Refusal::Exists) }
    }

    fn pay(&self) -> Result<[OrderEvent; 1], Refusal> {
        match self {
            Order::Unpaid(goods) => Ok([OrderEvent::Paid(*goods)]),
            Order::Expired => Err(Refusal::TooLate),
            _ => Err(Refusal::NotPayable),
        }
    }

    fn expire(&self) -> Option<OrderEvent> {
        match self {
            Order::Unpaid(goods) => Some(OrderEvent::Expired(*goods)),
            _ => None, // the deadline of a paid order comes too
        }
    }
}

#[derive(Serialize, Deserialize)]
enum StockEvent {
    Received(Goods),
    Reserved { order: String, goods: Goods },
    Declined { order: String },
    Released { order: String },
    Sent { order: String },
}
impl EventType for StockEvent {}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Stock {
    available: u64,
    reserved: BTreeMap<String, u32>,
}

impl TypedAggregate for Stock {
    type Event = StockEvent;

    fn apply(&mut self, event: &StockEvent) {
        match event {
            StockEvent::Received(goods) => self.available += u64::from(goods.count),
            StockEvent::Reserved { order, goods } => {
                self.available -= u64::from(goods.count);
                self.reserved.insert(order.clone(), goods.count);
            }
            StockEvent::Released { order } => {
                self.available += self.reserved.remove(order).map_or(0, u64::from)
            }
            StockEvent::Sent { order } => drop(self.reserved.remove(order)),
            StockEvent::Declined { .. } => {}
        }
    }
}

impl Stock {
    fn reserve(&self, order: &str, goods: Goods) -> Option<StockEvent> {
        if self.reserved.contains_key(order) {
            return None;
        }
        let has_enough = self.available >= u64::from(goods.count);
        let order = order.to_owned();
        Some(if has_enough { StockEvent::Reserved { order, goods } } else { StockEvent::Declined { order } })
    }

    fn release(&self, order: &str) -> Option<StockEvent> {
        self.reserved.contains_key(order).then(|| StockEvent::Released { order: order.to_owned() })
    }

    fn send(&self, order: &str) -> Option<StockEvent> {
        self.reserved.contains_key(order).then(|| StockEvent::Sent { order: order.to_owned() })
    }
}

/// The carrier's answer to a call that has not failed.
#[derive(Debug)]
pub enum Answer {
    /// The carrier will deliver the parcel.
    Accepted,
    /// The carrier cannot deliver it, and a retry would not help.
    Rejected,
}

#[derive(Clone)]
struct Shop {
    events: Events,
    orders: Aggregates<Order>,
    stocks: Aggregates<Stock>,
}

impl Shop {
    fn open(store: &Store) -> logstead::Result<Shop> {
        let events = Events::open(store, "shop")?;
        let stocks = events.aggregates().snapshots_with("stock-v1", 1_000, Json)?;
        Ok(Shop { orders: events.aggregates(), stocks, events })
    }

    fn receive(&self, line_of_note: &str, goods: Goods) -> Result<(), ShopError> {
        let command = self.stocks.command(stock_stream(goods.article)).once(line_of_note);
        command.execute(|_| Ok([StockEvent::Received(goods)])).map(drop)
    }

    fn place(&self, id: u64, goods: Goods) -> Result<(), ShopError> {
        let command = self.order_command(id);
        command.execute(|order| order.place(goods).map_err(ShopError::Refused)).map(drop)
    }

    fn pay(&self, id: u64, payment: &str) -> Result<(), ShopError> {
        let command = self.order_command(id).once(payment);
        command.execute(|order| order.pay().map_err(ShopError::Refused)).map(drop)
    }

    fn order_command(&self, id: u64) -> Command<'_, Order> {
        let stream = order_stream(id);
        self.orders.command(&stream).header("correlation-id", stream)
    }

    /// Reserves the goods of an order, and gives them back if it is not paid or cannot be delivered.
    fn fulfilment(&self) -> logstead::Result<ProcessManager> {
        let shop = self.clone();
        let query = Query::stream_prefix(ORDER).or(Query::stream_prefix(STOCK));
        let manager = self.events.process_manager("fulfilment", query, move |event, reaction| {
            let is_order = event.stream().starts_with(ORDER);
            if is_order { shop.on_order(event, reaction) } else { shop.on_stock(event, reaction) }
        });
        let orders = self.orders.clone();
        manager.on_deadline(move |event, reaction| {
            Ok(reaction.execute(&orders, event.stream(), Order::expire)?)
        })
    }

    fn on_order(&self, event: &RecordedEvent, reaction: &Reaction<'_>) -> Result<(), HandlerError> {
        let order = event.stream();
        match event.decode()? {
            OrderEvent::Placed(goods) if *self.orders.load(order)? == Order::Placed => {
                reaction.execute(&self.stocks, &stock_stream(goods.article), |stock| {
                    stock.reserve(order, goods)
                })?
            }
            OrderEvent::Confirmed(_) => reaction.set_deadline_after_event(TIME_TO_PAY)?,
            OrderEvent::Expired(goods) | OrderEvent::Undeliverable(goods) => {
                reaction.execute(&self.stocks, &stock_stream(goods.article), |stock| stock.release(order))?
            }
            OrderEvent::Shipped(goods) => {
                reaction.execute(&self.stocks, &stock_stream(goods.article), |stock| stock.send(order))?
            }
            OrderEvent::Placed(_) | OrderEvent::SoldOut | OrderEvent::Paid(_) => {}
        }
        Ok(())
    }

    fn on_stock(&self, event: &RecordedEvent, reaction: &Reaction<'_>) -> Result<(), HandlerError> {
        let (order, outcome) = match event.decode()? {
            StockEvent::Reserved { order, goods } => (order, OrderEvent::Confirmed(goods)),
            StockEvent::Declined { order } => (order, OrderEvent::SoldOut),
            StockEvent::Received(_) | StockEvent::Released { .. } | StockEvent::Sent { .. } => return Ok(()),
        };
        Ok(reaction.execute(&self.orders, &order, |order| (*order == Order::Placed).then_some(outcome))?)
    }

    /// Ships paid orders. `carrier` gets the name of an order, and must ship it only once if it gets that name again.
    fn shipping(
        &self,
        carrier: impl Fn(&str) -> io::Result<Answer> + Send + Sync + 'static,
    ) -> ProcessManager {
        let orders = self.orders.clone();
        let query = Query::stream_prefix(ORDER).with_kinds(["Paid"]);
        self.events.process_manager("shipping", query, move |event, reaction| {
            let order = event.stream();
            let Order::Paid(goods) = *orders.load(order)? else {
                return Ok(()); // the answer was stored before a crash
            };
            // The call is outside of the decision, because a conflict repeats a decision.
            let outcome = match carrier(order).map_err(|error| format!("no answer for {order}: {error}"))? {
                Answer::Accepted => OrderEvent::Shipped(goods),
                Answer::Rejected => OrderEvent::Undeliverable(goods),
            };
            Ok(reaction.execute(&orders, order, |order| (*order == Order::Paid(goods)).then_some(outcome))?)
        })
    }
}

/// Names the process of an event. That is its order, also in the stream of an article.
fn order_of(event: &RecordedEvent) -> Result<String, HandlerError> {
    if event.stream().starts_with(ORDER) {
        return Ok(event.stream().to_owned());
    }
    Ok(match event.decode()? {
        StockEvent::Reserved { order, .. } | StockEvent::Declined { order } => order,
        StockEvent::Released { order } | StockEvent::Sent { order } => order,
        StockEvent::Received(_) => event.stream().to_owned(),
    })
}

const APPLES: u64 = 42;
const TWO_APPLES: Goods = Goods { article: APPLES, count: 2 };

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The test of a rule needs no store.
    let expired: Order = given([OrderEvent::Placed(TWO_APPLES), OrderEvent::Expired(TWO_APPLES)]);
    assert_eq!(expired.pay(), Err(Refusal::TooLate));

    // This clock spares the example a wait for the deadline. A service calls `Store::open`.
    const START_MS: u64 = 1_800_000_000_000;
    let clock = ManualClock::new(START_MS);
    let dir = tempfile::tempdir()?;
    let store = Store::options().clock(clock.clone()).open(dir.path())?;
    let shop = Shop::open(&store)?;
    let fulfilment = shop.fulfilment()?.concurrent(THREADS, order_of);
    let shipping = shop.shipping(|_order| Ok(Answer::Accepted)).concurrent(THREADS, order_of);
    let settle = || -> logstead::Result<()> {
        while fulfilment.catch_up()? + shipping.catch_up()? > 0 {}
        Ok(())
    };

    shop.receive("note-1/1", Goods { article: APPLES, count: 5 })?;
    for id in [1, 2, 3] {
        shop.place(id, TWO_APPLES)?;
    }
    settle()?;
    assert_eq!(*shop.orders.load("order-3")?, Order::SoldOut);

    // Order 1 is paid, and is shipped although the carrier is down at first.
    shop.pay(1, "payment-1")?;
    assert!(shop.shipping(|_| Err(io::ErrorKind::TimedOut.into())).catch_up().is_err());
    settle()?;
    assert_eq!(*shop.orders.load("order-1")?, Order::Shipped);

    // Order 2 is not paid in time, so its apples are for sale again.
    clock.advance(TIME_TO_PAY);
    settle()?;
    assert!(matches!(shop.pay(2, "payment-2"), Err(ShopError::Refused(Refusal::TooLate))));
    assert_eq!(shop.stocks.load(&stock_stream(APPLES))?.available, 3);

    // A service starts the managers instead, and keeps their pools while it takes requests.
    let pools = [fulfilment.start()?, shipping.start()?];
    pools.into_iter().try_for_each(|pool| pool.stop())?;
    Ok(store.close()?)
}
