//! The speed of a windowed count on one thread, the memory of a table with many keys, and what it costs to check that
//! JSON is read back the same.
//!
//! It prints the figures next to their limits. It does not use criterion, because each figure is one run over
//! millions of records. `--quick` uses a tenth of them.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

#[path = "support/heap.rs"]
mod heap;
mod support;

use std::time::{Duration, Instant};

use heap::{Counting, held};
use logstead::codec::{self, Codec, CodecError, Plain};
use logstead::pool::HandlerError;
use logstead::stream::{Builder, Json, RunningApp, Serde, Tumbling};
use logstead::typed::TypedTopic;
use logstead::{Acks, Durability, ProducerConfig, Record, Store, TopicConfig};
use serde::{Deserialize, Serialize};
use support::Side;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const PATIENCE: Duration = Duration::from_secs(600);

/// Writes records with keys of 8 bytes and values of 92 bytes. `key` returns the key of a record.
fn write(store: &Store, topic: &str, records: u64, key: impl Fn(u64) -> u64) {
    let config = TopicConfig::keep_all().durability(Durability::PageCache);
    let topic = store.create_topic(topic, config).unwrap();
    let config =
        ProducerConfig::default().acks(Acks::Leader).batch_size(1 << 16).linger(Duration::from_secs(1));
    let producer = store.producer_with(config).unwrap();
    for at in 0..records {
        let key = key(at).to_be_bytes();
        producer
            .send(Record::to(&topic).key(&key).value(&[42; 92][..]).timestamp_ms(at as i64 / 100))
            .unwrap();
    }
    producer.close().unwrap();
}

/// Waits until the application has processed everything. Returns the time since the start.
fn caught_up(running: &RunningApp, start: Instant) -> Duration {
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    start.elapsed()
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Flight {
    origin: String,
    delay: i64,
    miles: f64,
    tail: Option<String>,
}

impl Json for Flight {}

/// JSON without the check.
#[derive(Default)]
struct Unchecked(Flight);

impl From<Flight> for Unchecked {
    fn from(flight: Flight) -> Unchecked {
        Unchecked(flight)
    }
}

impl From<Unchecked> for Flight {
    fn from(unchecked: Unchecked) -> Flight {
        unchecked.0
    }
}

impl Codec<Flight> for Unchecked {
    fn encode(&self, flight: &Flight, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(serde_json::to_writer(out, flight)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<Flight, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn checks_values(&self) -> bool {
        true
    }
}

impl Serde for Unchecked {
    const CHECKS_VALUES: bool = true;

    fn encode(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &self.0).unwrap();
    }

    fn decode(bytes: &[u8]) -> Result<Unchecked, HandlerError> {
        Ok(Unchecked(serde_json::from_slice(bytes)?))
    }
}

/// Returns the records per second with which flights are sent to a new topic.
fn send_flights(store: &Store, topic: &str, records: u64, values: impl Codec<Flight>) -> f64 {
    store.create_topic(topic, support::page_cache()).unwrap();
    let (topic, producer) = (TypedTopic::new(topic, Plain, values), store.producer().unwrap());
    let mut flight = Flight { origin: "EWR".into(), delay: 0, miles: 1_400.5, tail: Some("N14228".into()) };
    let start = Instant::now();
    for at in 0..records {
        flight.delay = at as i64 % 90;
        topic.send(&producer, &(at % 1_000), &flight).unwrap();
    }
    producer.flush().unwrap();
    support::rate(records, start.elapsed())
}

/// Returns the records per second with which a new application sums the flights, in rows of the type `R`.
fn sum_flights<R: Serde + Default + From<Flight> + Into<Flight>>(
    store: &Store,
    name: &str,
    records: u64,
) -> f64 {
    let add = |_: &u64, flight: &Flight, sum: R| {
        let sum: Flight = sum.into();
        R::from(Flight { delay: sum.delay + flight.delay, miles: sum.miles + flight.miles, ..flight.clone() })
    };
    let app = Builder::new(name);
    app.stream::<u64, Flight>("flights").group_by_key().aggregate(R::default, add).named("sums");
    let start = Instant::now();
    let running = app.start(store).unwrap();
    let took = caught_up(&running, start);
    running.stop().unwrap();
    support::rate(records, took)
}

/// Both ratios should be at least 0.85.
fn checks(store: &Store, records: u64) {
    let runs = std::cell::Cell::new(0);
    let name = || format!("check-{}", runs.replace(runs.get() + 1));
    let sides = vec![
        Side::new("checked", || send_flights(store, &name(), records, codec::Json)),
        Side::new("JSON without the check", || send_flights(store, &name(), records, Unchecked::default())),
    ];
    support::print_ratios("stream/check-typed-topic", "records/s", 1.0, sides);
    send_flights(store, "flights", records, codec::Json);
    let sides = vec![
        Side::new("checked", || sum_flights::<Flight>(store, &name(), records)),
        Side::new("JSON without the check", || sum_flights::<Unchecked>(store, &name(), records)),
    ];
    support::print_ratios("stream/check-rows", "records/s", 1.0, sides);
}

fn main() {
    let records = if support::is_quick() { 1_000_000 } else { 10_000_000 };
    let home = support::temp_dir();
    let store = Store::open(home.path().join("data")).unwrap();

    checks(&store, records / 20);

    write(&store, "clicks", records, |at| at.wrapping_mul(0x9e37_79b9_7f4a_7c15) % 10_000);
    for run in 0..5 {
        let app = Builder::new(&format!("windows-{run}"));
        app.stream::<u64, ()>("clicks")
            .group_by_key()
            .windowed_by(Tumbling::of_ms(10_000).grace_ms(0))
            .count()
            .named("counts");
        let start = Instant::now();
        let running = app.start(&store).unwrap();
        let speed = records as f64 / caught_up(&running, start).as_secs_f64();
        println!("speed stream/windowed-count: {speed:.0} records/s (at least 1,000,000)");
        running.stop().unwrap();
    }

    write(&store, "keys", records, |at| at.wrapping_mul(0x9e37_79b9_7f4a_7c15) % (records * 2));
    let app = Builder::new("keys");
    app.stream::<u64, ()>("keys").group_by_key().count().named("counts");
    let before = held();
    let start = Instant::now();
    let running = app.start(&store).unwrap();
    let took = caught_up(&running, start).as_secs_f64();
    let mib = (held() - before) as f64 / f64::from(1 << 20);
    let keys = running.table::<u64, u64>("counts").unwrap().rows().unwrap().len();
    println!(
        "memory stream/keys: {mib:.0} MiB for {keys} keys (256 MiB for 10,000,000), counted in {took:.1} s"
    );
    running.stop().unwrap();
}
