//! Stream applications on a store.

mod apps;
mod backlog;
mod changes;
mod closing;
mod commits;
mod counts;
mod database;
mod defaults;
mod erasing;
mod expiry;
mod failing_once;
mod failures;
mod foreign_keys;
mod forgetting;
mod full;
mod future;
mod growing;
mod headers;
mod identity;
mod laws;
mod layout_model;
mod nexmark;
mod old;
mod placement;
mod ranges;
mod regrouping;
mod resume;
mod space;
mod stopping;
mod top;
mod upgrade;
mod waiting;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use logstead::stats::Work;
use logstead::stream::{AppConfig, Builder, RunningApp};
use logstead::{IsolationLevel, Record, Store, TopicConfig};

const PATIENCE: Duration = Duration::from_secs(60);
const DIR: &str = "/data";

fn store(topics: &[(&str, u32)]) -> Store {
    with_topics(Store::in_memory().unwrap(), topics)
}

fn with_topics(store: Store, topics: &[(&str, u32)]) -> Store {
    for (topic, partitions) in topics {
        store.create_topic(topic, TopicConfig::keep_all().partitions(*partitions).plain()).unwrap();
    }
    store
}

fn send(store: &Store, topic: &str, records: &[(&str, &str, i64)]) {
    let records = records
        .iter()
        .map(|(key, value, time)| Record::to(topic).key(*key).value(*value).timestamp_ms(*time));
    store.producer().unwrap().send_all(records).unwrap();
}

/// The committed values of a topic, by key. The values of a key are in their order.
fn values(store: &Store, topic: &str) -> BTreeMap<String, Vec<String>> {
    let text = |bytes: Option<&[u8]>| String::from_utf8(bytes.unwrap_or(b"null").to_vec()).unwrap();
    let topic = store.topic(topic).unwrap();
    let mut values: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for number in 0..topic.partitions() as i32 {
        for records in topic.partition(number).unwrap().isolation_level(IsolationLevel::ReadCommitted).scan(0)
        {
            for record in &records.unwrap() {
                values.entry(text(record.key())).or_default().push(text(record.value()));
            }
        }
    }
    values
}

fn caught_up(running: &RunningApp) {
    assert!(running.wait_caught_up(PATIENCE).unwrap(), "the application was too slow");
}

/// Polls until `find` returns something.
#[track_caller]
fn until<T>(find: impl Fn() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < deadline, "it did not happen");
        std::thread::park_timeout(Duration::from_millis(1));
    }
}

/// Waits until the store lists a failure of an application, and returns its error.
fn next_failure(store: &Store) -> logstead::Error {
    until(|| store.stats().failures.into_iter().find(|failure| failure.work == Work::Stream)).error
}

/// Starts an application, and waits until it has processed everything.
fn run(app: Builder, store: &Store, config: AppConfig) -> RunningApp {
    let running = app.start_with(store, config).unwrap();
    caught_up(&running);
    running
}

fn once() -> AppConfig {
    AppConfig::default().exactly_once(true)
}

/// The application `app`, which counts the records of `in` by key in the table `counts`.
fn counter() -> Builder {
    let app = Builder::new("app");
    app.stream::<String, String>("in").group_by_key().count().named("counts");
    app
}

fn count(running: &RunningApp, table: &str, key: &str) -> Option<u64> {
    running.table::<String, u64>(table).unwrap().get(&key.to_owned()).unwrap()
}
