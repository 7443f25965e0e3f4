//! An event store with typed events of about 60 bytes of JSON, in streams that take turns.
//!
//! - `append`, `command`: one event with an expected version, or from `Aggregates::execute`, with and without a sync.
//! - `load`: the state of a stream of 100 events, through a handle that has not cached it.
//! - `replay`: all events are read and decoded, after the store was opened.
//! - `projection`: a view with a row for each stream is built from them, and synced.
//! - `tasks`: the ratio of durable appends from 200 tasks on two threads to those from 200 threads.
//! - `decisions`: how often `decide` is called when these writers run 1,000 commands on one stream.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

mod support;
#[path = "../tests/common/tasks.rs"]
mod tasks;

use std::cell::LazyCell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use logstead::codec::Json;
use logstead::events::{Event, EventType, Events, Expected, Query, TypedAggregate, TypedView, ViewConfig};
use logstead::{Durability, Store, TopicConfig};
use serde::{Deserialize, Serialize};
use support::{Side, iterate, rate, size};
use tempfile::TempDir;

const EVENTS_PER_STREAM: u64 = 100;
const CENTS: u64 = 250;
const WRITERS: u64 = 200;
const RUNTIME_THREADS: u64 = 2;
const COMMANDS: u64 = 1_000;

#[derive(Serialize, Deserialize)]
enum Change {
    Deposited { cents: u64, currency: String, reference: String },
}

impl EventType for Change {}

fn deposit() -> Change {
    Change::Deposited { cents: CENTS, currency: "EUR".to_owned(), reference: "invoice-2024-0001".to_owned() }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    cents: u64,
}

impl TypedAggregate for Account {
    type Event = Change;

    fn apply(&mut self, Change::Deposited { cents, .. }: &Change) {
        self.cents += cents;
    }
}

fn decide(_: &Account) -> logstead::Result<[Change; 1]> {
    Ok([deposit()])
}

/// The files of an event store.
struct Bank {
    dir: TempDir,
    durability: Durability,
    streams: Vec<String>,
}

impl Bank {
    fn new(durability: Durability, streams: u64) -> Bank {
        let streams = (0..streams).map(|number| format!("account-{number}")).collect();
        Bank { dir: support::temp_dir(), durability, streams }
    }

    /// Each event is an append of its own, as commands leave them.
    fn filled(streams: u64) -> Bank {
        let bank = Bank::new(Durability::PageCache, streams);
        bank.with_events(|_, events| bank.append(events, streams * EVENTS_PER_STREAM));
        bank
    }

    /// Opens the store for `work`, and closes it.
    fn with_events<T>(&self, work: impl FnOnce(&Store, &Events) -> T) -> T {
        let store = Store::open(self.dir.path()).unwrap();
        let config = TopicConfig::default().durability(self.durability);
        let done = work(&store, &Events::open_with(&store, "bank", config).unwrap());
        store.close().unwrap();
        done
    }

    /// Returns the time of `count` writes to the streams in turn. `write` adds an event to a stream with this version.
    fn write(&self, events: &Events, count: u64, write: impl Fn(&str, u64)) -> Duration {
        let stored = || self.streams.iter().map(|stream| events.version(stream).unwrap()).sum::<u64>();
        let streams = self.streams.len() as u64;
        let before = stored();
        let start = Instant::now();
        for number in before..before + count {
            write(&self.streams[(number % streams) as usize], number / streams);
        }
        let time = start.elapsed();
        assert_eq!(stored(), before + count);
        time
    }

    fn append(&self, events: &Events, count: u64) -> Duration {
        self.write(events, count, |stream, version| {
            events.append(stream, version, [Event::encode(&deposit())]).unwrap();
        })
    }

    fn load(&self, events: &Events) -> Duration {
        let accounts = events.aggregates::<Account>();
        // The first search after opening reads the index.
        events.version(&self.streams[0]).unwrap();
        let start = Instant::now();
        for stream in &self.streams {
            assert_eq!(accounts.load(stream).unwrap().cents, EVENTS_PER_STREAM * CENTS);
        }
        start.elapsed()
    }

    fn replay(&self, events: &Events) -> Duration {
        let mut total = Account::default();
        let start = Instant::now();
        for event in events.read(&Query::all(), ..).unwrap() {
            total.apply(&event.unwrap().decode().unwrap());
        }
        let time = start.elapsed();
        assert_eq!(total.cents, self.streams.len() as u64 * EVENTS_PER_STREAM * CENTS);
        time
    }

    /// Builds a view, and deletes it again.
    fn project(&self, store: &Store, events: &Events) -> Duration {
        let start = Instant::now();
        let view = events.view_with("accounts", Query::all(), ViewConfig::new(Json), |event, rows| {
            let mut account: Account = rows.get(event.stream())?.unwrap_or_default();
            account.apply(&event.decode()?);
            Ok(rows.put(event.stream(), &account)?)
        });
        let view: TypedView<String, Account> = view.unwrap();
        view.update().unwrap();
        store.sync().unwrap();
        let time = start.elapsed();
        for stream in &self.streams {
            assert_eq!(view.get(stream.as_str()).unwrap().unwrap().cents, EVENTS_PER_STREAM * CENTS);
        }
        drop(view);
        store.delete_topic("bank.view.accounts").unwrap();
        time
    }
}

fn writes(criterion: &mut Criterion) {
    const STREAMS: u64 = 100;
    let mut group = criterion.benchmark_group("events");
    group.throughput(Throughput::Elements(1));
    for (kind, durability) in [("page-cache", Durability::PageCache), ("durable", Durability::Disk)] {
        let bank = Bank::new(durability, STREAMS);
        bank.with_events(|_, events| {
            group.bench_function(format!("append/{kind}"), |bencher| {
                bencher.iter_custom(|count| bank.append(events, count));
            });
        });
        let bank = Bank::new(durability, STREAMS);
        bank.with_events(|_, events| {
            let accounts = events.aggregates::<Account>();
            let command = |stream: &str, version: u64| {
                assert_eq!(accounts.execute(stream, decide).unwrap().cents, (version + 1) * CENTS);
            };
            group.bench_function(format!("command/{kind}"), |bencher| {
                bencher.iter_custom(|count| bank.write(events, count, command));
            });
        });
    }
    group.finish();
}

fn reads(criterion: &mut Criterion) {
    let streams = size(5, 500);
    let bank = LazyCell::new(|| Bank::filled(streams));
    let mut group = support::long_group(criterion, "events", Duration::from_secs(5));
    group.throughput(Throughput::Elements(streams * EVENTS_PER_STREAM));
    let mut measure = |name: &str, read: fn(&Bank, &Store, &Events) -> Duration| {
        group.bench_function(name, |bencher| {
            let bank = LazyCell::force(&bank);
            iterate(bencher, || bank.with_events(|store, events| read(bank, store, events)));
        });
    };
    measure("load", |bank, _, events| bank.load(events));
    measure("replay", |bank, _, events| bank.replay(events));
    measure("projection", Bank::project);
    group.finish();
}

fn in_threads(threads: u64, work: impl Fn(u64) + Sync) -> Duration {
    let work = &work;
    let start = Instant::now();
    std::thread::scope(|scope| {
        for thread in 0..threads {
            scope.spawn(move || work(thread));
        }
    });
    start.elapsed()
}

fn in_tasks(work: impl AsyncFn(u64) + Sync) -> Duration {
    in_threads(RUNTIME_THREADS, |thread| {
        tasks::run_all((thread..WRITERS).step_by(RUNTIME_THREADS as usize).map(|writer| work(writer)));
    })
}

fn tasks_beside_threads(events: &Events) {
    let each = if support::is_quick() { 50 } else { 200 };
    let threads_max = AtomicUsize::new(0);
    let awaited = async |writer| {
        for _ in 0..each {
            events
                .append_async(format!("s{writer}"), Expected::Any, [Event::encode(&deposit())])
                .await
                .unwrap();
        }
        if let (0, Ok(threads)) = (writer, std::fs::read_dir("/proc/self/task")) {
            threads_max.fetch_max(threads.count(), Ordering::Relaxed);
        }
    };
    let blocking = |writer| {
        for _ in 0..each {
            events.append(format!("s{writer}"), Expected::Any, [Event::encode(&deposit())]).unwrap();
        }
    };
    let sides = vec![
        Side::new("200 tasks on two threads", || rate(WRITERS * each, in_tasks(awaited))),
        Side::new("200 threads", || rate(WRITERS * each, in_threads(WRITERS, blocking))),
    ];
    support::print_ratios("events/tasks", "appends/s", 1.0, sides);
    if let threads @ 1.. = threads_max.into_inner() {
        println!("events/tasks: the process had {threads} threads while the tasks ran");
    }
}

fn decisions(events: &Events) {
    let accounts = events.aggregates::<Account>();
    let decisions = AtomicU64::new(0);
    let counted = |account: &Account| {
        decisions.fetch_add(1, Ordering::Relaxed);
        decide(account)
    };
    let print = |stream: &str, time: Duration| {
        assert_eq!(accounts.load(stream).unwrap().cents, COMMANDS * CENTS);
        let decisions = decisions.swap(0, Ordering::Relaxed);
        println!(
            "events/decisions: {decisions} for {COMMANDS} commands of {WRITERS} {stream}, in {time:.2?}"
        );
    };
    let blocking = |_| {
        for _ in 0..COMMANDS / WRITERS {
            accounts.execute("threads", counted).unwrap();
        }
    };
    print("threads", in_threads(WRITERS, blocking));
    let awaited = async |_| {
        for _ in 0..COMMANDS / WRITERS {
            accounts.command("tasks").run(counted).await.unwrap();
        }
    };
    print("tasks", in_tasks(awaited));
}

fn main() {
    let mut criterion = support::criterion();
    writes(&mut criterion);
    reads(&mut criterion);
    if support::wants("events/tasks") {
        Bank::new(Durability::Disk, 0).with_events(|_, events| tasks_beside_threads(events));
    }
    if support::wants("events/decisions") {
        Bank::new(Durability::Disk, 0).with_events(|_, events| decisions(events));
    }
    support::finish(criterion);
}
