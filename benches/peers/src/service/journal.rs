//! Measures pools, subscriptions, timers, streams and the opening of a killed store, with and without the journal.

use std::time::{Duration, Instant, SystemTime};

use logstead::events::{Event, Events, Query};
use logstead::pool::PoolConfig;
use logstead::stream::Builder;
use logstead::{ConsumerConfig, IsolationLevel, Record, Store, Topic, TopicConfig};

use super::commits::{VALUE, lacks_journal, open, send};
use crate::step::{Cache, Group, Step, Workload, rate_in_threads, rate_of, report};

pub const USERS: Group =
    Group::of(&[Workload { id: "commits-of-features", sides, run: features }]).with(Cache::AsIs);

pub const OPEN: Group = Group::of(&[Workload { id: "commits-open-killed", sides, run: open_killed }])
    .after(write_until_killed)
    .with(Cache::AsIs);

const PATIENCE: Duration = Duration::from_secs(60);

fn sides() -> Vec<&'static str> {
    vec!["logstead", "logstead-no-journal"]
}

fn create(store: &Store, name: &str, partitions: u32) -> Topic {
    store.create_topic(name, TopicConfig::keep_all().partitions(partitions)).unwrap()
}

fn features(step: &Step<'_>) {
    let store = open(step.side, step.dir);
    let (producer, input) = (store.producer().unwrap(), create(&store, "in", 1));
    let (one, sixteen) = (create(&store, "one", 1), create(&store, "sixteen", 16));
    let records = step.size.records / 5;
    send(&producer, &input, 0..records);
    while lacks_journal(step.side, step.dir) {
        send(&producer, &sixteen, 0..100);
    }
    report("commits-pool-1", pool(&store, &one, records));
    report("commits-pool-16", pool(&store, &sixteen, records));
    report("commits-subscription", subscription(&store, &one));
    report("commits-timers", timers(&store, step.size.time));
    report("commits-stream", stream(&store, step.size.time));
}

/// Copies the input exactly once, in transactions of 100 records.
fn pool(store: &Store, output: &Topic, records: u64) -> f64 {
    let (group, output) = (store.group(output.name()).from_beginning(), output.clone());
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["in"]).unwrap();
    rate_of(records, || {
        let config = PoolConfig::default().batch_records(100);
        let pool = group.run_transactional_with(consumer, config, move |record, txn| {
            txn.send(Record::to(&output).key(record.key().unwrap()).value(record.value().unwrap()))?;
            Ok(())
        });
        assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
    })
}

/// Sends one record for each event, in a transaction of its own.
fn subscription(store: &Store, output: &Topic) -> f64 {
    const EVENTS: u64 = 1_000;
    let events = Events::open(store, "events").unwrap();
    events.append("order", 0, (0..EVENTS).map(|_| Event::new("placed", VALUE))).unwrap();
    let mut placed = events.subscribe("emails", Query::kinds(["placed"])).unwrap();
    rate_of(EVENTS, || {
        for _ in 0..EVENTS {
            let handled = placed
                .next_transactional(PATIENCE, |_, txn| txn.send(Record::to(output).value(VALUE)).map(drop));
            assert!(handled.unwrap());
        }
    })
}

/// Sets a timer that is due, and waits for its record.
fn timers(store: &Store, time: Duration) -> f64 {
    let (timers, due) = (&store.timers("timers").unwrap(), &create(store, "due", 1));
    rate_in_threads(1, time, |_| {
        let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
        let mut consumer = store.consumer_with(config).unwrap();
        consumer.assign_all(["due"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        move |_| {
            timers.send_at("id", SystemTime::UNIX_EPOCH, Record::to(due).value(VALUE)).unwrap();
            assert_eq!(consumer.poll(PATIENCE).unwrap().len(), 1);
        }
    })
}

/// Sends 100 records to four partitions, and waits until an application has committed their counts.
fn stream(store: &Store, time: Duration) -> f64 {
    let (producer, input) = (store.producer().unwrap(), create(store, "clicks", 4));
    let app = Builder::new("counts");
    app.stream::<u64, String>("clicks").group_by_key().count().named("counts");
    let running = app.start(store).unwrap();
    rate_in_threads(1, time, |_| {
        |_| {
            send(&producer, &input, 0..100);
            assert!(running.wait_caught_up(PATIENCE).unwrap());
        }
    })
}

/// Leaves 1,000 partitions, all of which have had commits just before the kill.
fn write_until_killed(step: &Step<'_>) {
    let store = open(step.side, step.dir);
    let (producer, topic) = (store.producer().unwrap(), create(&store, "many", 1_000));
    let mut commit = (0..).map(|number| send(&producer, &topic, number * 100..(number + 1) * 100));
    while lacks_journal(step.side, step.dir) {
        commit.next();
    }
    commit.nth(200);
    std::process::abort();
}

fn open_killed(step: &Step<'_>) {
    let start = Instant::now();
    let store = open(step.side, step.dir);
    report("commits-open-killed", start.elapsed().as_secs_f64() * 1e3);
    let mut records = 0;
    super::scan(&store.topic("many").unwrap(), |_| records += 1);
    assert!(records > 20_000);
}
