//! A shop of which `.ci/platforms releases` builds two releases. The second counts each event twice, and has a deadline
//! that the first lacks. Prints the count, the calls of the view, the expired orders, and the warnings about the id.

use std::sync::atomic::{AtomicU32, Ordering};

use logstead::codec::{CodecError, Plain};
use logstead::events::{Aggregate, Event, Events, Query, RecordedEvent, ViewConfig};
use logstead::{Result, Store};

static CALLS: AtomicU32 = AtomicU32::new(0);
static WARNINGS: AtomicU32 = AtomicU32::new(0);

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        WARNINGS.fetch_add(record.args().to_string().contains("--build-id").into(), Ordering::SeqCst);
    }

    fn flush(&self) {}
}

#[derive(Clone, Default)]
struct Order {
    is_open: bool,
}

impl Aggregate for Order {
    type Event = String;

    fn apply(&mut self, kind: &String) {
        self.is_open = kind == "placed";
    }

    fn encode(kind: &String) -> Event {
        Event::new(kind, "")
    }

    fn decode(event: &RecordedEvent) -> Result<String, CodecError> {
        Ok(event.kind().to_owned())
    }
}

fn main() -> Result<()> {
    log::set_logger(&Logger).expect("there is no other logger");
    log::set_max_level(log::LevelFilter::Warn);
    let release: u64 = env!("RELEASE").parse().expect("a number");
    let store = Store::open(std::env::args().nth(1).expect("a directory"))?;
    let events = Events::open(&store, "shop")?;
    if events.version("order-1")? == 0 {
        events.append("order-1", 0, [Event::new("placed", "")])?;
    }
    let next = move |order: &Order| (order.is_open && release == 2).then(|| (0_i64, "expired".to_owned()));
    let expiry = events.aggregates().deadlines("expiry", Query::all(), next)?;
    while expiry.catch_up()? > 0 {}
    let config = ViewConfig::<String, u64>::new(Plain);
    let counts = events.view_with("counts", Query::all(), config, move |event, rows| {
        CALLS.fetch_add(1, Ordering::SeqCst);
        let before = rows.get(event.stream())?.unwrap_or(0);
        Ok(rows.put(event.stream(), &(before + release))?)
    })?;
    let count = counts.get("order-1")?.unwrap_or(0);
    let expired = events.read(&Query::kinds(["expired"]), ..)?.count();
    store.close()?;
    println!("{count} {} {expired} {}", CALLS.load(Ordering::SeqCst), WARNINGS.load(Ordering::SeqCst));
    Ok(())
}
