//! The orders of a shop, which `events.rs` lists by customer: with a composite key, and with an index.

use std::time::{Duration, Instant};

use logstead::codec::Json;
use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig, ViewIndex};
use logstead::{Durability, Store, TopicConfig};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::support;

pub const PAGE_ROWS: usize = 20;
/// How many indexes [`Shop::derive`] derives.
pub const INDEXES: u64 = 3;
const ORDERS_PER_CUSTOMER: u64 = 50;

#[derive(Serialize, Deserialize)]
pub struct Order {
    id: u64,
    customer: u64,
    time: u64,
    status: String,
    cents: u64,
}

/// A customer, and the time of an order.
type CustomerTime = (u64, u64);

pub struct Shop {
    customers: u64,
    orders: TypedView<u64, Order>,
    by_key: TypedView<CustomerTime, Order>,
    by_index: ViewIndex<CustomerTime, u64, Order>,
    _dir: TempDir,
}

impl Shop {
    /// The customers take turns, so the orders of one are far apart.
    pub fn filled(orders: u64) -> Shop {
        let dir = support::temp_dir();
        let config = TopicConfig::keep_all().durability(Durability::PageCache);
        let events = Events::open_with(&Store::open(dir.path()).unwrap(), "shop", config).unwrap();
        let customers = orders / ORDERS_PER_CUSTOMER;
        for id in 0..orders {
            let status = if id % 10 == 0 { "open" } else { "delivered" }.to_owned();
            let order =
                Order { id, customer: id % customers, time: 1_700_000_000_000 + id, status, cents: 250 };
            let placed = Event::new("placed", serde_json::to_vec(&order).unwrap());
            events.append(format!("order-{id}"), Expected::Any, [placed]).unwrap();
        }
        let by_key = events.view_with("by-customer", Query::all(), ViewConfig::new(Json), |event, rows| {
            let order: Order = serde_json::from_slice(event.data())?;
            Ok(rows.put((order.customer, order.time), &order)?)
        });
        let by_key = by_key.unwrap();
        let orders = events.view_with("orders", Query::all(), ViewConfig::new(Json), |event, rows| {
            let order: Order = serde_json::from_slice(event.data())?;
            Ok(rows.put(order.id, &order)?)
        });
        let orders: TypedView<u64, Order> = orders.unwrap();
        let by_index = orders.index_by(|_, order| [(order.customer, order.time)]);
        by_key.update().unwrap();
        orders.update().unwrap();
        Shop { customers, orders, by_key, by_index, _dir: dir }
    }

    /// Returns customers without end. Those that follow each other are not neighbours.
    pub fn customers(&self) -> impl Iterator<Item = u64> {
        const PRIME: u64 = 7_919;
        (0..).map(|number| number * PRIME % self.customers)
    }

    pub fn page_by_key(&self, customer: u64) {
        assert_eq!(self.by_key.prefix((customer,)).rev().take(PAGE_ROWS).unwrap().len(), PAGE_ROWS);
    }

    pub fn page_by_index(&self, customer: u64) {
        assert_eq!(self.by_index.prefix((customer,)).rev().take(PAGE_ROWS).unwrap().len(), PAGE_ROWS);
    }

    pub fn derive(&self) -> Duration {
        let _by_customer = self.orders.index_by(|_, order| [(order.customer, order.time)]);
        let _by_status = self.orders.index_by(|_, order| [order.status.clone()]);
        let _by_time = self.orders.index_by(|_, order| [order.time]);
        let start = Instant::now();
        self.orders.update().unwrap();
        start.elapsed()
    }
}
