//! The memory and the punctuality of timers.
//!
//! - `waiting`: the memory of a million waiting timers, and how much longer opening takes with them.
//! - `firing`: how long after its time a reader has the record of a timer on an idle store, and how fast overdue timers
//!   fire.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

#[path = "support/heap.rs"]
mod heap;
mod support;

use std::time::{Duration, Instant, SystemTime};

use heap::{Counting, held};
use logstead::admin::Maintenance;
use logstead::timers::Timers;
use logstead::{ConsumerConfig, IsolationLevel, Record, Store, TopicConfig};
use support::{Random, is_quick, rate, temp_dir, wants};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const PATIENCE: Duration = Duration::from_secs(600);
const MIB: f64 = (1 << 20) as f64;

fn scaled(count: u64) -> u64 {
    if is_quick() { count / 20 } else { count }
}

/// Sets timers at random times within a day after `from`.
fn set_many(store: &Store, timers: &Timers, count: u64, from: SystemTime) {
    let (producer, mut random) = (store.producer().unwrap(), Random::new(1));
    for first in (0..count).step_by(10_000) {
        let txn = producer.begin().unwrap();
        for number in first..count.min(first + 10_000) {
            let (id, due) =
                (format!("order-{number}"), from + Duration::from_millis(random.below(86_400_000)));
            timers
                .within(&txn)
                .send_at(&id, due, Record::to("due").key(&id).value("not paid in time"))
                .unwrap();
        }
        txn.commit().unwrap();
    }
}

fn waiting() {
    let (dir, count) = (temp_dir(), scaled(1_000_000));
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("due", TopicConfig::keep_all()).unwrap();
    let start = Instant::now();
    set_many(&store, &store.timers("d").unwrap(), count, SystemTime::now() + PATIENCE);
    println!("waiting: {count} timers set in transactions, {:.0} a second", rate(count, start.elapsed()));
    store.close().unwrap();

    let store = Store::open(dir.path()).unwrap();
    let (before, start) = (held(), Instant::now());
    let timers = store.timers("d").unwrap();
    let (opening, memory) = (start.elapsed(), held().saturating_sub(before) as f64 / MIB);
    assert_eq!(timers.status().unwrap().waiting as u64, count);
    println!("waiting: {memory:.1} MiB (goal for a million: 64), opened in {opening:.2?} (goal: 1 s)");
}

fn firing() {
    let dir = temp_dir();
    let store = Store::open(dir.path().join("idle")).unwrap();
    store.create_topic("due", TopicConfig::keep_all()).unwrap();
    let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
    let (timers, mut consumer) = (store.timers("d").unwrap(), store.consumer_with(config).unwrap());
    consumer.assign_all(["due"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let delay = |_| {
        let due = SystemTime::now() + Duration::from_millis(30);
        timers.send_at("id", due, Record::to("due").value("now")).unwrap();
        assert_eq!(consumer.poll(PATIENCE).unwrap().len(), 1);
        due.elapsed().unwrap()
    };
    let mut delays = Vec::from_iter((0..scaled(200)).map(delay));
    delays.sort();
    let [median, most, all] = [50, 99, 100].map(|percent| delays[(delays.len() - 1) * percent / 100]);
    println!("firing: late by {median:.2?} (median), {most:.2?} (99 %), {all:.2?} (all); goal: 10 ms");

    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path().join("overdue")).unwrap();
    store.create_topic("due", TopicConfig::keep_all()).unwrap();
    let (timers, count) = (store.timers("d").unwrap(), scaled(200_000));
    set_many(&store, &timers, count, SystemTime::UNIX_EPOCH);
    let start = Instant::now();
    assert_eq!(timers.fire_due().unwrap() as u64, count);
    println!("firing: {:.0} overdue timers a second", rate(count, start.elapsed()));
}

fn main() {
    if wants("waiting") {
        waiting();
    }
    if wants("firing") {
        firing();
    }
}
