//! Process managers on durable events of 60 bytes, each of which was an append of its own.
//!
//! - `foreign/scan`, `foreign/index`: passing over events that the query does not match, without and with an index for
//!   it. A started manager and `catch_up` stand beside a subscription. Each joins its group and stores its position.
//! - `reactions`: each event is answered with a command.
//! - `orders/sequential`, `orders/concurrent`: the orders that a started manager completes. Each takes three commands,
//!   of which one is on the stream of an article, and a deadline.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

mod support;

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use logstead::events::{
    Event, EventType, Events, Expected, ProcessManager, Query, RecordedEvent, TypedAggregate,
};
use logstead::pool::HandlerError;
use logstead::{Durability, Store, TopicConfig};
use serde::{Deserialize, Serialize};
use support::{iterate, size};
use tempfile::TempDir;

const NAME: &str = "billing";
const STREAMS: u64 = 100;
/// One in so many events has the tag that `foreign/index` asks for.
const EVENTS_PER_TAG: u64 = 1_000;
const EVENT_BYTES: usize = 60;
const PATIENCE: Duration = Duration::from_secs(600);
const ARTICLES: u64 = 1_000;
const THREADS: usize = 64;
const TIME_TO_PAY: Duration = Duration::from_secs(15 * 60);

type Runner = fn(ProcessManager);

const RUNNERS: [(&str, Runner); 2] = [("start", run_in_pool), ("catch-up", catch_up)];

#[derive(Serialize, Deserialize)]
struct Billed {
    position: i64,
}

impl EventType for Billed {}

#[derive(Clone, Default)]
struct Invoices;

impl TypedAggregate for Invoices {
    type Event = Billed;

    fn apply(&mut self, _: &Billed) {}
}

/// The steps of an order, each with its number.
#[derive(Serialize, Deserialize)]
enum Step {
    Placed(u64),
    Reserved(u64),
    Confirmed(u64),
    Completed(u64),
}

impl EventType for Step {}

/// The state of an order or an article.
#[derive(Clone, Default)]
struct Steps;

impl TypedAggregate for Steps {
    type Event = Step;

    fn apply(&mut self, _: &Step) {}
}

struct Shop {
    events: Events,
    _dir: TempDir,
}

impl Shop {
    fn filled(count: u64) -> Shop {
        Shop::with((0..count).map(|number| {
            let placed = Event::new("Placed", [b'x'; EVENT_BYTES]);
            let placed = if number % EVENTS_PER_TAG == 0 { placed.tag("urgent") } else { placed };
            (order_stream(number % STREAMS), placed)
        }))
    }

    /// The topic becomes durable after the appends, so that they need no sync each.
    fn with(streams_and_events: impl Iterator<Item = (String, Event)>) -> Shop {
        let dir = support::temp_dir();
        let store = Store::open(dir.path()).unwrap();
        let events = Events::open_with(&store, "shop", support::page_cache()).unwrap();
        for (stream, event) in streams_and_events {
            events.append(stream, Expected::Any, [event]).unwrap();
        }
        store.update_topic("shop", TopicConfig::default().durability(Durability::Disk)).unwrap();
        store.sync().unwrap();
        Shop { events, _dir: dir }
    }

    /// Returns the time in which `work` takes the position from the first event to the last.
    fn time_of(&self, work: impl FnOnce(&Events)) -> Duration {
        self.events.set_subscription_position(NAME, None).unwrap();
        let last = self.events.last_position().unwrap();
        let start = Instant::now();
        work(&self.events);
        let time = start.elapsed();
        assert!(self.events.subscription_position(NAME).unwrap() >= last);
        time
    }
}

fn order_stream(number: u64) -> String {
    format!("order-{number}")
}

fn run_in_pool(manager: ProcessManager) {
    let pool = manager.start().unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();
}

fn catch_up(manager: ProcessManager) {
    manager.catch_up().unwrap();
}

fn foreign(criterion: &mut Criterion) {
    let count = size(2_000, 200_000);
    let shop = LazyCell::new(|| Shop::filled(count));
    let mut group = support::long_group(criterion, "process", Duration::from_secs(2));
    group.throughput(Throughput::Elements(count));
    for (access, query) in [("scan", Query::stream_prefix("stock-")), ("index", Query::tags(["urgent"]))] {
        let mut measure = |name: &str, work: &dyn Fn(&Events)| {
            group.bench_function(format!("foreign/{access}/{name}"), |bencher| {
                let shop = LazyCell::force(&shop);
                iterate(bencher, || shop.time_of(work));
            });
        };
        measure("subscription", &|events| {
            let mut subscription = events.subscribe(NAME, query.clone()).unwrap();
            while subscription.next_within(Duration::ZERO).unwrap().is_some() {}
            subscription.commit().unwrap();
        });
        for (name, run) in RUNNERS {
            measure(name, &|events| run(events.process_manager(NAME, query.clone(), |_, _| Ok(()))));
        }
    }
    group.finish();
}

fn billing(events: &Events) -> ProcessManager {
    let invoices = events.aggregates::<Invoices>();
    events.process_manager(NAME, Query::stream_prefix("order-"), move |event, reaction| {
        Ok(reaction.execute(&invoices, "invoices", |_| [Billed { position: event.position() }])?)
    })
}

fn reactions(criterion: &mut Criterion) {
    let count = size(5, 200);
    let mut group = support::long_group(criterion, "process", Duration::from_secs(5));
    group.throughput(Throughput::Elements(count));
    for (name, run) in RUNNERS {
        group.bench_function(format!("reactions/{name}"), |bencher| {
            iterate(bencher, || {
                let shop = Shop::filled(count);
                let time = shop.time_of(|events| run(billing(events)));
                assert_eq!(shop.events.version("invoices").unwrap(), count);
                time
            });
        });
    }
    group.finish();
}

fn fulfilment(events: &Events) -> ProcessManager {
    let streams = events.aggregates::<Steps>();
    let manager = events.process_manager(NAME, Query::all(), move |event, reaction| {
        match event.decode()? {
            Step::Placed(order) => {
                let article = format!("stock-{}", order % ARTICLES);
                reaction.execute(&streams, &article, |_| [Step::Reserved(order)])?;
            }
            Step::Reserved(order) => {
                reaction.execute(&streams, &order_stream(order), |_| [Step::Confirmed(order)])?;
            }
            Step::Confirmed(order) => {
                reaction.execute(&streams, &order_stream(order), |_| [Step::Completed(order)])?;
                reaction.set_deadline_after_event(TIME_TO_PAY)?;
            }
            Step::Completed(_) => {}
        }
        Ok(())
    });
    manager.on_deadline(|_, _| Ok(())).unwrap()
}

fn order_of(event: &RecordedEvent) -> Result<String, HandlerError> {
    let (Step::Placed(order) | Step::Reserved(order) | Step::Confirmed(order) | Step::Completed(order)) =
        event.decode()?;
    Ok(order_stream(order))
}

fn orders(criterion: &mut Criterion) {
    const EVENTS_PER_ORDER: u64 = 4;
    let count = size(5, 1_000);
    let mut group = support::long_group(criterion, "process", Duration::from_secs(5));
    group.throughput(Throughput::Elements(count));
    for (name, is_concurrent) in [("sequential", false), ("concurrent", true)] {
        group.bench_function(format!("orders/{name}"), |bencher| {
            iterate(bencher, || {
                let placed = |order| (order_stream(order), Event::encode(&Step::Placed(order)));
                let shop = Shop::with((0..count).map(placed));
                let manager = fulfilment(&shop.events);
                let manager = if is_concurrent { manager.concurrent(THREADS, order_of) } else { manager };
                shop.time_of(|_| {
                    let pool = manager.start().unwrap();
                    // Each wait leaves out the events that its reactions append.
                    while pool.progress().handled < count * EVENTS_PER_ORDER {
                        assert!(pool.wait_caught_up(PATIENCE).unwrap());
                    }
                    pool.stop().unwrap();
                })
            });
        });
    }
    group.finish();
}

fn main() {
    let mut criterion = support::criterion();
    foreign(&mut criterion);
    reactions(&mut criterion);
    orders(&mut criterion);
    support::finish(criterion);
}
