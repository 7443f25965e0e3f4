//! Process managers. The program of the guide goes through its bad days in `guides`.

mod concurrent;
mod concurrent_faults;
mod costs;
mod failures;
mod finished;
mod from_state;
mod log_lines;
mod order;
mod refusals;
mod rules_model;
mod skipping;
mod stored;
mod usual;
mod whole_commands;

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::CodecError;
use logstead::events::{Aggregate, Event, Events, Expected, ProcessManager, Query, RecordedEvent};
use logstead::pool::{HandlerError, WorkerPool};
use logstead::testing::SimDisk;
use logstead::{Store, StoreOptions, TopicConfig};

use crate::common::options;
use crate::waiting::{PATIENCE, until};

const START_MS: u64 = 1_800_000_000_000;
const MINUTE: Duration = Duration::from_secs(60);
const TIME_TO_PAY: Duration = Duration::from_secs(86_400);
const THREADS: usize = 4;
const NAME: &str = "billing";
const DEADLINES: &str = "shop.deadlines.billing";

/// The places at which the failures of the manager are listed.
const OF_EVENTS: &str = "billing: handling shop";
const OF_DEADLINES: &str = "billing: handling shop.deadlines.billing";

/// The kinds of the events of an order before and after its deadline.
const BILLED: [&str; 2] = ["placed", "billed"];
const EXPIRED: [&str; 3] = ["placed", "billed", "expired"];

/// It has no rules, so only the manager can keep a command from taking effect twice.
#[derive(Clone, Default)]
struct Kinds(Vec<String>);

impl Aggregate for Kinds {
    type Event = String;

    fn apply(&mut self, kind: &String) {
        self.0.push(kind.clone());
    }

    fn encode(kind: &String) -> Event {
        Event::new(kind, "")
    }

    fn decode(event: &RecordedEvent) -> Result<String, CodecError> {
        Ok(event.kind().to_owned())
    }
}

fn add(kind: &str) -> impl Fn(&Kinds) -> [String; 1] {
    move |_| [kind.to_owned()]
}

trait Hook: Fn(&RecordedEvent) -> Result<(), HandlerError> + Send + Sync + 'static {}

impl<H: Fn(&RecordedEvent) -> Result<(), HandlerError> + Send + Sync + 'static> Hook for H {}

struct Shop {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    events: Events,
}

impl Shop {
    fn new() -> Shop {
        Shop::on(SimDisk::new(1), "/data")
    }

    fn on(disk: SimDisk, dir: &str) -> Shop {
        Shop::with(disk, dir, options(), TopicConfig::default())
    }

    fn with(disk: SimDisk, dir: &str, options: StoreOptions, config: TopicConfig) -> Shop {
        let clock = ManualClock::new(START_MS);
        let store = options.disk(&disk).clock(clock.clone()).open(dir).unwrap();
        let events = Events::open_with(&store, "shop", crate::common::plain_by_default(config)).unwrap();
        Shop { disk, clock, store, events }
    }

    fn place(&self, order: &str) {
        let placed = Event::new("placed", "2 apples").header("correlation-id", order);
        self.events.append(order, 0, [placed]).unwrap();
    }

    fn append_many(&self, stream: &str, kind: &str, count: usize) {
        self.events.append(stream, Expected::Any, vec![Event::new(kind, ""); count]).unwrap();
    }

    /// Bills each order, and lets it expire.
    fn manager(&self) -> ProcessManager {
        self.manager_with(|_| Ok(()), |_| Ok(()))
    }

    /// The hooks are called after the work of each handler.
    fn manager_with(&self, after_event: impl Hook, after_deadline: impl Hook) -> ProcessManager {
        let orders = self.events.aggregates();
        let manager = self.events.process_manager(NAME, Query::kinds(["placed"]), move |event, reaction| {
            reaction.execute(&orders, event.stream(), add("billed"))?;
            reaction.set_deadline_after_event(TIME_TO_PAY)?;
            after_event(event)
        });
        let orders = self.events.aggregates();
        let manager = manager.on_deadline(move |event, reaction| {
            reaction.execute(&orders, event.stream(), add("expired"))?;
            after_deadline(event)
        });
        manager.unwrap()
    }

    fn kinds(&self, stream: &str) -> Vec<String> {
        self.events.aggregates::<Kinds>().load(stream).unwrap().0.clone()
    }

    /// Returns the places of the store's failures.
    fn failing(&self) -> Vec<String> {
        self.store.stats().failures.into_iter().map(|failure| failure.place).collect()
    }

    /// Returns the text of the failure at a place, or an empty one.
    fn failure_at(&self, place: &str) -> String {
        let failure = self.store.stats().failures.into_iter().find(|failure| failure.place == place);
        failure.map(|failure| failure.error.to_string()).unwrap_or_default()
    }

    fn fire_deadlines(&self) {
        self.store.timers(DEADLINES).unwrap().fire_due().unwrap();
    }

    /// Lets the pauses between attempts pass until `is_so` returns `true`.
    #[track_caller]
    fn retry_until(&self, is_so: impl Fn() -> bool) {
        until(|| {
            self.clock.advance(Duration::from_millis(100));
            is_so()
        });
    }
}

/// Makes each stream a process.
fn by_stream(manager: ProcessManager) -> ProcessManager {
    manager.concurrent(THREADS, |event| Ok(event.stream().to_owned()))
}

/// The two ways in which a manager handles all that waits.
const RUNNERS: [fn(ProcessManager); 2] = [settle, run_in_pool];

fn settle(manager: ProcessManager) {
    while manager.catch_up().unwrap() > 0 {}
}

fn run_in_pool(manager: ProcessManager) {
    let pool = manager.start().unwrap();
    wait_for(&pool);
    pool.stop().unwrap();
}

#[track_caller]
fn wait_for(pool: &WorkerPool) {
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
}

#[track_caller]
fn assert_says<T: std::fmt::Debug>(result: logstead::Result<T>, words: &str) {
    let text = result.unwrap_err().to_string();
    assert!(text.contains(words), "{text}");
}
