//! An event store on disk that 200 writers use at the same time.
//!
//! - `tasks`: durable appends of 200 tasks on two threads, compared with 200 threads. Each has a stream of its own.
//! - `decisions`: how often `decide` is called for 1,000 commands on one stream.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods, reason = "a benchmark")]

mod support;
#[path = "../tests/common/tasks.rs"]
mod tasks;

use std::error::Error;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use logstead::Store;
use logstead::events::{Aggregate, Event, Events, Expected, RecordedEvent};
use support::{Side, rate};

const WRITERS: u64 = 200;
const RUNTIME_THREADS: u64 = 2;
const COMMANDS: u64 = 1_000;

#[derive(Clone, Default)]
struct Counter(u64);

impl Aggregate for Counter {
    type Event = ();

    fn apply(&mut self, (): &()) {
        self.0 += 1;
    }

    fn encode((): &()) -> Event {
        Event::new("counted", [b'x'; 100])
    }

    fn decode(_: &RecordedEvent) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(())
    }
}

fn in_threads(threads: u64, work: impl Fn(u64) + Sync) -> Duration {
    let (start, work) = (Instant::now(), &work);
    std::thread::scope(|scope| (0..threads).for_each(|thread| drop(scope.spawn(move || work(thread)))));
    start.elapsed()
}

fn in_tasks(work: impl AsyncFn(u64) + Sync) -> Duration {
    in_threads(RUNTIME_THREADS, |thread| {
        tasks::run_all((thread..WRITERS).step_by(RUNTIME_THREADS as usize).map(|writer| work(writer)));
    })
}

fn appends(events: &Events) {
    let each = if support::is_quick() { 50 } else { 200 };
    let threads_max = AtomicUsize::new(0);
    let awaited = async |writer| {
        for _ in 0..each {
            events.append_async(format!("s{writer}"), Expected::Any, [Counter::encode(&())]).await.unwrap();
        }
        if let (0, Ok(threads)) = (writer, std::fs::read_dir("/proc/self/task")) {
            threads_max.fetch_max(threads.count(), Ordering::Relaxed);
        }
    };
    let blocking = |writer| {
        for _ in 0..each {
            events.append(format!("s{writer}"), Expected::Any, [Counter::encode(&())]).unwrap();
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
    let (counters, decisions) = (events.aggregates::<Counter>(), AtomicU64::new(0));
    let decide = |_: &Counter| {
        decisions.fetch_add(1, Ordering::Relaxed);
        Ok::<_, logstead::Error>([()])
    };
    let print = |stream: &str, time: Duration| {
        assert_eq!(counters.load(stream).unwrap().0, COMMANDS);
        let decisions = decisions.swap(0, Ordering::Relaxed);
        println!(
            "events/decisions: {decisions} for {COMMANDS} commands of {WRITERS} {stream}, in {time:.2?}"
        );
    };
    let each = 0..COMMANDS / WRITERS;
    let blocking = |_| each.clone().for_each(|_| drop(counters.execute("threads", decide).unwrap()));
    print("threads", in_threads(WRITERS, blocking));
    let awaited = async |_| {
        for _ in each.clone() {
            counters.command("tasks").run(decide).await.unwrap();
        }
    };
    print("tasks", in_tasks(awaited));
}

fn main() {
    let directory = support::temp_dir();
    let events = Events::open(&Store::open(directory.path()).unwrap(), "events").unwrap();
    appends(&events);
    if support::wants("events/decisions") {
        decisions(&events);
    }
}
