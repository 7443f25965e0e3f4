//! One table: calls and background work, beside threads that never let the store come to rest.
//!
//! A load repeats an operation, and counts how often it has succeeded. The call must end before the load has done
//! [`OPERATIONS_MAX`] more on each of its threads. A call that waits only for earlier work needs a small part of that.
//! One that waits until nothing is left reaches every limit. A slow machine slows the load too, so no time is measured.

mod calls;
mod hooks;
mod loads;
mod priority;
mod single;
mod waking;

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use logstead::testing::{FaultOp, SimDisk};
use logstead::{CleanupPolicy, Durability, Partition, Producer, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{cases, options, telling};
use calls::CALLS;
use loads::LOADS;

const OPERATIONS_MAX: u64 = 5_000;

/// The operations of each thread before the call, which build up the backlog of a load.
const OPERATIONS_BEFORE: u64 = 40;

/// The least time for an operation. It keeps a load from using up its operations while the caller has no processor.
const OPERATION_TIME: Duration = Duration::from_millis(1);

/// Longer than any cell takes.
const LONG: Duration = Duration::from_secs(600);

/// The cells of a plain `cargo test`, as a load and its calls.
const SHORT_TABLE: [(&str, &[&str]); 8] = [
    ("one queue", &["flush", "flush async", "delivery", "linger", "catch up", "close"]),
    ("slow hook", &["append", "retention", "close"]),
    ("full buffer memory", &["large record"]),
    ("durable appends", &["checkpoint", "caught up", "range", "consume", "catch up"]),
    ("overwrites", &["compact now", "overdue compaction"]),
    ("turnover", &["archive"]),
    ("events", &["command", "process manager", "concurrent manager"]),
    ("timers", &["fire due"]),
];

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Stands for slow devices and slow functions of the program. They take no time once the cell has ended.
#[derive(Default)]
struct Pace {
    has_ended: Mutex<bool>,
    ended: Condvar,
}

impl Pace {
    /// Returns false if the cell has ended.
    fn take(&self, time: Duration) -> bool {
        let has_ended = self.has_ended.lock().unwrap();
        !*self.ended.wait_timeout_while(has_ended, time, |has_ended| !*has_ended).unwrap().0
    }

    fn end(&self) {
        *self.has_ended.lock().unwrap() = true;
        self.ended.notify_all();
    }
}

/// What a load and a call share. Loads write to the topics `busy`, `wide` and `table`, and none to `quiet`.
struct World {
    disk: SimDisk,
    store: Store,
    producer: Producer,
    pace: Arc<Pace>,
}

impl World {
    fn new() -> Outcome<World> {
        let disk = SimDisk::new(1);
        let store = options().disk(&disk).open("/store")?;
        let bounded = TopicConfig::keep_all()
            .segment_bytes(1 << 20)
            .retention_bytes(2 << 20)
            .flush_interval(Duration::from_millis(20));
        store.create_topic("busy", bounded.clone())?;
        store.create_topic("wide", bounded.partitions(8).durability(Durability::PageCache))?;
        store.create_topic("quiet", TopicConfig::keep_all())?;
        let table = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(20_000);
        store.create_topic("table", table.partitions(4).max_compaction_lag(Duration::from_millis(50)))?;
        let producer = store.producer_with(ProducerConfig::default().buffer_memory(1 << 20))?;
        Ok(World { disk, store, producer, pace: Arc::default() })
    }

    fn partition(&self, topic: &str, number: i32) -> Outcome<Partition> {
        Ok(self.store.topic(topic)?.partition(number)?)
    }

    fn append(&self, topic: &str, number: i32, value: &[u8]) -> Outcome<i64> {
        let record = Record::without_topic().key("key").value(value);
        Ok(self.partition(topic, number)?.append([record], None, logstead::Acks::All)?.offsets.start)
    }

    fn slow_down_writes(&self, time: Duration) {
        let pace = Arc::clone(&self.pace);
        self.disk.observe(move |operation| {
            if operation == FaultOp::Write {
                pace.take(time);
            }
        });
    }

    /// Polls for the effect of background work, until the cell ends.
    fn until(&self, is_done: impl Fn() -> Outcome<bool>) -> Outcome {
        while !is_done()? && self.pace.take(OPERATION_TIME) {}
        Ok(())
    }
}

/// Ends the cell also after a panic, so that its threads can be joined.
struct EndOfCell<'w>(&'w Pace);

impl Drop for EndOfCell<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Makes a call beside a load. Returns false if the load has used up its operations first.
fn ends_beside(load: &loads::Load, call: &calls::Call) -> Outcome<bool> {
    let world = &World::new()?;
    let operation = &(load.prepare)(world)?;
    world.disk.set_sync_time(Duration::from_millis(2));
    let operations = &AtomicU64::new(0);
    let first_error = &Mutex::new(None);
    std::thread::scope(|scope| {
        let _end = EndOfCell(&world.pace);
        for thread in 0..load.threads {
            scope.spawn(move || {
                for step in (0..).take_while(|_| world.pace.take(OPERATION_TIME)) {
                    match operation(thread, step) {
                        Ok(()) => drop(operations.fetch_add(1, SeqCst)),
                        Err(error) => drop(first_error.lock().unwrap().get_or_insert(error)),
                    }
                }
            });
        }
        let done_per_thread = || operations.load(SeqCst) / load.threads;
        world.until(|| match first_error.lock().unwrap().take() {
            Some(error) => Err(error),
            None => Ok(done_per_thread() >= OPERATIONS_BEFORE),
        })?;
        let limit = done_per_thread() + OPERATIONS_MAX;
        let caller = scope.spawn(|| (call.make)(world));
        world.until(|| Ok(caller.is_finished() || done_per_thread() >= limit))?;
        let has_ended = caller.is_finished();
        world.pace.end();
        caller.join().unwrap()?;
        match first_error.lock().unwrap().take() {
            Some(error) if call.name != "close" => Err(error),
            _ => Ok(has_ended),
        }
    })
}

#[test]
fn every_call_ends_before_a_steady_load_does() {
    let is_in_short_table = |load: &str, call: &str| {
        SHORT_TABLE.iter().any(|(of_row, calls)| *of_row == load && calls.contains(&call))
    };
    let all = LOADS.iter().flat_map(|load| CALLS.iter().map(move |call| (load, call)));
    let cells =
        Vec::from_iter(all.filter(|(load, call)| cases(is_in_short_table(load.name, call.name), true)));
    let short_cells = SHORT_TABLE.iter().map(|(_, calls)| calls.len()).sum();
    assert_eq!(cells.len(), cases(short_cells, LOADS.len() * CALLS.len()));
    let mut starved = Vec::new();
    for (load, call) in crate::common::every_nth(cells, 7, 0) {
        let cell = format!("{} beside {}", call.name, load.name);
        if !telling(|| cell.clone(), || ends_beside(load, call).unwrap()) {
            starved.push(cell);
        }
    }
    assert!(starved.is_empty(), "these calls have outlasted their load: {starved:#?}");
}
