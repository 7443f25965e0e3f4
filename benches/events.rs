//! An event store with typed events of about 60 bytes of JSON, in streams that take turns.
//!
//! - `append`, `command`: one event with an expected version, or from `Aggregates::execute`, with and without a sync.
//! - `busy/stream`, `busy/fees`: durable commands of 8 and 64 threads on one stream, and their transfers between
//!   accounts of their own that also pay into one fee account.
//! - `load`: the state of a stream of 100 events, through a handle that has not cached it.
//! - `small-scan`: the records of all events are scanned. Each is a batch of its own.
//! - `replay`: all events are read and decoded, after the store was opened.
//! - `projection`: a view with a row for each stream is built from them, and synced.
//! - `page/by-key`, `page/by-index`: the last 20 orders of a customer, from a view whose keys begin with the customer,
//!   and from an index on a view by order.
//! - `derive`: three indexes are derived from the rows of that view.
//! - `tasks`: the ratio of durable appends from 200 tasks on two threads to those from 200 threads.
//! - `decisions`: how often `decide` is called when these writers run 1,000 commands on one stream.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

#[path = "support/bank.rs"]
mod bank;
#[path = "support/shop.rs"]
mod shop;
mod support;
#[path = "../tests/common/tasks.rs"]
mod tasks;

use std::cell::LazyCell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bank::{Account, Bank, CENTS, EVENTS_PER_STREAM, decide, deposit};
use criterion::{Criterion, Throughput};
use logstead::events::{Aggregates, Event, Events, Expected};
use logstead::{Durability, Store};
use shop::Shop;
use support::{Side, iterate, rate, size};

const WRITERS: u64 = 200;
const RUNTIME_THREADS: u64 = 2;
const COMMANDS: u64 = 1_000;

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
            group.bench_function(format!("command/{kind}"), |bencher| {
                bencher.iter_custom(|count| bank.execute(events, &accounts, count));
            });
        });
    }
    group.finish();
}

fn busy(criterion: &mut Criterion) {
    const BUSY: &str = "busy";
    let on_stream: fn(&Aggregates<Account>, u64) =
        |accounts, _| drop(accounts.execute(BUSY, decide).unwrap());
    let with_fee: fn(&Aggregates<Account>, u64) = |accounts, caller| {
        let transfer = accounts.command(BUSY).execute_across(|fees, others| {
            others.append(accounts, &format!("payer-{caller}"), [deposit()])?;
            others.append(accounts, &format!("payee-{caller}"), [deposit()])?;
            decide(fees)
        });
        transfer.unwrap();
    };
    let mut group = criterion.benchmark_group("events");
    for (name, execute) in [("stream", on_stream), ("fees", with_fee)] {
        for callers in [8, 64] {
            group.throughput(Throughput::Elements(callers));
            Bank::new(Durability::Disk, 0).with_events(|_, events| {
                let accounts = events.aggregates::<Account>();
                group.bench_function(format!("busy/{name}/{callers}"), |bencher| {
                    bencher.iter_custom(|count| {
                        let before = events.version(BUSY).unwrap();
                        let time =
                            in_threads(callers, |caller| (0..count).for_each(|_| execute(&accounts, caller)));
                        assert_eq!(events.version(BUSY).unwrap(), before + callers * count);
                        time
                    });
                });
            });
        }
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
    measure("small-scan", |bank, store, _| bank.scan(store));
    measure("replay", |bank, _, events| bank.replay(events));
    measure("projection", Bank::project);
    group.finish();
}

fn indexes(criterion: &mut Criterion) {
    let orders = size(1_000, 50_000);
    let shop = LazyCell::new(|| Shop::filled(orders));
    let mut group = criterion.benchmark_group("events");
    group.throughput(Throughput::Elements(shop::PAGE_ROWS as u64));
    group.bench_function("page/by-key", |bencher| {
        let mut customers = shop.customers();
        bencher.iter(|| shop.page_by_key(customers.next().unwrap()));
    });
    group.bench_function("page/by-index", |bencher| {
        let mut customers = shop.customers();
        bencher.iter(|| shop.page_by_index(customers.next().unwrap()));
    });
    group.finish();
    let mut group = support::long_group(criterion, "events", Duration::from_secs(5));
    group.throughput(Throughput::Elements(shop::INDEXES * orders));
    group.bench_function("derive", |bencher| iterate(bencher, || shop.derive()));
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
    busy(&mut criterion);
    reads(&mut criterion);
    indexes(&mut criterion);
    if support::wants("events/tasks") {
        Bank::new(Durability::Disk, 0).with_events(|_, events| tasks_beside_threads(events));
    }
    if support::wants("events/decisions") {
        Bank::new(Durability::Disk, 0).with_events(|_, events| decisions(events));
    }
    support::finish(criterion);
}
