//! What an event store returns, refuses and remembers.

use std::error::Error as StdError;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::events::{Aggregate, Append, Event, Events, Expected, Query, RecordedEvent, Subscription};
use logstead::{Acks, CleanupPolicy, Error, ErrorKind, Offset, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{Random, seed, soak};

fn new() -> (Store, Events) {
    let store = Store::in_memory().unwrap();
    let events = Events::open(&store, "events").unwrap();
    (store, events)
}

fn happened(data: &str) -> [Event; 1] {
    [Event::new("happened", data)]
}

fn datas(events: impl Iterator<Item = logstead::Result<RecordedEvent>>) -> Vec<String> {
    events.map(|event| String::from_utf8(event.unwrap().data().to_vec()).unwrap()).collect()
}

/// Random events and queries, compared with a plain list.
#[test]
fn a_query_returns_what_a_filter_would_from_either_end() {
    let mut random = Random(seed());
    for headers in [vec!["tag"], vec!["tag", "type"]] {
        let store = Store::in_memory().unwrap();
        let config = TopicConfig::default().segment_bytes(5_000).index_headers(headers);
        let events = Events::open_with(&store, "events", config).unwrap();
        // Stream, kind and tags.
        let mut all: Vec<(u64, u64, Vec<u64>)> = Vec::new();
        for _ in 0..300 {
            let tags: Vec<u64> = (0..4).filter(|_| random.one_in(3)).collect();
            let event = (random.below(5), random.below(3), tags);
            let tagged = Event::new(format!("k{}", event.1), "");
            let tagged = event.2.iter().fold(tagged, |tagged, tag: &u64| tagged.tag(format!("t{tag}")));
            events.append(format!("s{}", event.0), Expected::Any, [tagged]).unwrap();
            all.push(event);
        }
        for _ in 0..if soak() { 5_000 } else { crate::common::fewer(200) } {
            let mut query: Option<Query> = None;
            let mut items: Vec<(Option<u64>, Vec<u64>, Vec<u64>)> = Vec::new();
            for _ in 0..1 + random.below(3) {
                let some = |random: &mut Random, below| {
                    (0..below).filter(|_| random.one_in(3)).collect::<Vec<u64>>()
                };
                let (more, item) = if random.one_in(3) {
                    let stream = random.below(6);
                    (Query::stream(format!("s{stream}")), (Some(stream), Vec::new(), Vec::new()))
                } else {
                    let (kinds, tags) = (some(&mut random, 3), some(&mut random, 4));
                    let kind_names: Vec<String> = kinds.iter().map(|kind| format!("k{kind}")).collect();
                    let tag_names: Vec<String> = tags.iter().map(|tag| format!("t{tag}")).collect();
                    let names = kind_names.iter().map(String::as_str);
                    (Query::matching(names, tag_names.iter().map(String::as_str)), (None, kinds, tags))
                };
                items.push(item);
                query = Some(query.map_or(more.clone(), |query| query.or(more)));
            }
            let start = random.below(320) as Offset;
            let end = start + random.below(320) as Offset;
            let matches = |event: &(u64, u64, Vec<u64>)| {
                items.iter().any(|(stream, kinds, tags)| {
                    stream.is_none_or(|stream| stream == event.0)
                        && (kinds.is_empty() || kinds.contains(&event.1))
                        && tags.iter().all(|tag| event.2.contains(tag))
                })
            };
            let expected = (start..end.min(300)).filter(|at| matches(&all[*at as usize]));
            let mut expected: std::collections::VecDeque<Offset> = expected.collect();
            let mut reading = events.read(&query.unwrap(), start..end).unwrap();
            let from_front = random.below(3);
            loop {
                let (found, expected) = match random.below(2) < from_front {
                    true => (reading.next(), expected.pop_front()),
                    false => (reading.next_back(), expected.pop_back()),
                };
                assert_eq!(
                    found.map(|event| event.unwrap().position()),
                    expected,
                    "{items:?} {start}..{end}"
                );
                if expected.is_none() {
                    break;
                }
            }
        }
    }
}

#[test]
fn a_stream_is_read_from_any_version_in_both_directions() {
    let (_store, events) = new();
    for i in 1..=20 {
        events.append("a", i - 1, happened(&i.to_string())).unwrap();
        events.append("b", Expected::Any, happened("other")).unwrap();
    }
    for first in 0..23 {
        for last in first..23 {
            let expected: Vec<String> = (first.max(1)..=last.min(20)).map(|i| i.to_string()).collect();
            assert_eq!(datas(events.read_stream("a", first..=last).unwrap()), expected, "{first}..={last}");
            let mut backwards = datas(events.read_stream("a", first..=last).unwrap().rev());
            backwards.reverse();
            assert_eq!(backwards, expected);
        }
    }
    assert_eq!(events.read_stream("nobody", 1..).unwrap().count(), 0);
    assert_eq!(events.version("nobody").unwrap(), 0);
}

#[test]
fn an_append_that_makes_no_sense_is_refused() {
    let (_store, events) = new();
    let refused = |append: Append| {
        let error = events.commit(append).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::InvalidRecord { .. }), "{error}");
    };
    refused(Append::new());
    refused(Append::new().without_stream([]));
    refused(Append::new().to("", 0, happened("")));
    refused(Append::new().to("a", 0, happened("")).to("a", 0, happened("")));
    refused(Append::new().to("a", 0, [Event::new("", "")]));
    refused(Append::new().to("a", 0, [Event::new("k", "").header("version", "7")]));
    let large = events.append("a", 0, happened(&"x".repeat(2 << 20))).unwrap_err();
    assert!(matches!(large.kind(), ErrorKind::RecordTooLarge { .. }), "{large}");
    assert_eq!(events.version("a").unwrap(), 0);
    // A part without events checks the version of its stream.
    events.append("a", 0, happened("")).unwrap();
    let checked =
        |version: u64| events.commit(Append::new().to("a", version, []).to("b", Expected::Any, happened("")));
    assert!(checked(0).unwrap_err().is_conflict());
    checked(1).unwrap();
    assert_eq!(events.version("a").unwrap(), 1);
}

#[test]
fn nothing_deletes_events() {
    let (store, events) = new();
    events.append("a", 0, happened("")).unwrap();
    let config = || store.topic("events").unwrap().config();
    assert!(store.update_topic("events", config().retention(Duration::from_millis(1))).is_err());
    assert!(store.update_topic("events", config().cleanup_policy(CleanupPolicy::COMPACT)).is_err());
    assert!(
        store.update_topic("events", TopicConfig::default().unset("logstead.append.only").unwrap()).is_err()
    );
    assert!(store.delete_records("events", 0, -1).is_err());
    assert_eq!(events.version("a").unwrap(), 1);
    // A topic that deletes records cannot become an event store by accident.
    store.create_topic("log", TopicConfig::default()).unwrap();
    assert!(matches!(Events::open(&store, "log").unwrap_err().kind(), ErrorKind::TopicDiffers { .. }));
    assert!(Events::open_with(&store, "other", TopicConfig::default().retention_bytes(1)).is_err());
    assert!(
        Events::open_with(&store, "other", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))
            .is_err()
    );
}

#[test]
fn an_event_store_opens_again_with_fewer_indexed_headers() {
    let (store, _) = new();
    let with_origins = || TopicConfig::default().index_headers(["origin"]);
    Events::open_with(&store, "origins", with_origins()).unwrap();
    Events::open(&store, "origins").unwrap();
    Events::open_with(&store, "origins", with_origins()).unwrap();
    assert!(Events::open_with(&store, "events", with_origins()).is_err(), "that header is not indexed there");
    Events::open_with(&store, "events", TopicConfig::default().index_headers(["type"])).unwrap();
}

#[test]
fn records_that_are_no_events_are_ignored() {
    let (store, events) = new();
    events.append("a", 0, happened("1")).unwrap();
    let producer = store.producer().unwrap();
    producer.send(Record::to("events").key("a").value("no event")).unwrap().wait().unwrap();
    producer.send(Record::to("events").value("no key")).unwrap().wait().unwrap();
    assert_eq!(events.version("a").unwrap(), 1);
    events.append("a", 1, happened("2")).unwrap();
    assert_eq!(datas(events.read_stream("a", ..).unwrap()), ["1", "2"]);
    assert_eq!(datas(events.read(&Query::all(), ..).unwrap().rev()), ["2", "1"]);
    let mut follower = events.follow(Query::all(), None).unwrap();
    assert_eq!(next(&mut follower).as_deref(), Some("1"));
    assert_eq!(next(&mut follower).as_deref(), Some("2"));
}

#[test]
fn a_delivery_hook_cannot_append_events() {
    let (store, events) = new();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let told = Arc::new(Mutex::new(None));
    let (own, hook) = (events.clone(), Arc::clone(&told));
    let producer = store.producer_with(ProducerConfig::default().acks(Acks::All)).unwrap();
    let tell = move |_: &_| *hook.lock().unwrap() = Some(own.append("a", 0, happened("")).unwrap_err());
    producer.on_delivery(tell).unwrap();
    producer.send(Record::to("t").value("v")).unwrap();
    producer.flush().unwrap();
    let error = told.lock().unwrap().take().unwrap();
    assert!(matches!(error.kind(), ErrorKind::WouldWaitForItself { .. }), "{error}");
    events.append("a", 0, happened("")).unwrap();
}

#[test]
fn a_read_only_store_reads_events_and_appends_none() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let events = Events::open(&store, "events").unwrap();
    events.append("a", 0, happened("1")).unwrap();
    store.close().unwrap();
    let store = Store::open_read_only(dir.path()).unwrap();
    let events = Events::open(&store, "events").unwrap();
    assert_eq!(datas(events.read_stream("a", ..).unwrap()), ["1"]);
    let refused = events.append("a", 1, happened("2")).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::ReadOnly { .. }), "{refused}");
}

fn next(subscription: &mut Subscription) -> Option<String> {
    let event = subscription.next_within(Duration::ZERO).unwrap();
    event.map(|event| String::from_utf8(event.data().to_vec()).unwrap())
}

#[test]
fn a_named_subscription_continues_after_what_was_handled() {
    let (store, events) = new();
    for i in 0..1_500 {
        let event = Event::new(if i % 500 == 499 { "rare" } else { "common" }, i.to_string());
        events.append("a", Expected::Any, [event]).unwrap();
    }
    let rare = || events.subscribe("view", Query::matching(["rare"], [])).unwrap();
    let mut first = rare();
    assert_eq!(next(&mut first).as_deref(), Some("499"));
    // Asking for the next event says that the first one is handled.
    assert_eq!(next(&mut first).as_deref(), Some("999"));
    drop(first);
    let mut second = rare();
    assert_eq!(next(&mut second).as_deref(), Some("999"));
    second.commit().unwrap();
    drop(second);
    let mut third = rare();
    assert_eq!(next(&mut third).as_deref(), Some("1499"));
    assert_eq!(next(&mut third), None);
    assert_eq!(third.progress().position(), Some(1_499));
    assert_eq!(store.group("view").lag().unwrap().total, 0);
    // Another one with the same name waits until this one is gone.
    events.append("a", Expected::Any, [Event::new("rare", "new")]).unwrap();
    let mut standby = rare();
    assert_eq!(next(&mut standby), None);
    assert_eq!(next(&mut third).as_deref(), Some("new"));
    drop(third);
    assert_eq!(next(&mut standby).as_deref(), Some("new"));
}

#[test]
fn a_sink_that_is_ahead_of_the_event_store_is_an_error() {
    let (_store, events) = new();
    events.append("a", 0, happened("1")).unwrap();
    let mut follower = events.follow(Query::all(), Some(0)).unwrap();
    assert_eq!(next(&mut follower), None);
    let mut follower = events.follow(Query::all(), Some(7)).unwrap();
    let error = follower.next_within(Duration::ZERO).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }), "{error}");
    assert!(error.to_string().contains("restored") && !error.to_string().contains("seek"), "{error}");
}

#[test]
fn waiting_for_a_view_ends_with_it() {
    let (_store, events) = new();
    events.append("a", 0, happened("1")).unwrap();
    let mut follower = events.follow(Query::matching(["other"], []), None).unwrap();
    let seen = follower.progress();
    assert_eq!(seen.position(), None);
    assert!(!seen.wait_for(0, Duration::ZERO).unwrap());
    // An event that the query does not mean counts as handled.
    assert_eq!(next(&mut follower), None);
    assert!(seen.wait_for(0, Duration::ZERO).unwrap());
    let waker = follower.waker();
    waker.wake();
    assert!(follower.next().is_none());
    let waiting = std::thread::spawn(move || seen.wait_for(5, Duration::from_secs(60)));
    drop(follower);
    assert!(matches!(waiting.join().unwrap().unwrap_err().kind(), ErrorKind::Closed));
}

/// Adds up numbers.
#[derive(Clone, Debug, Default, PartialEq)]
struct Sum {
    sum: u64,
    applied: u64,
}

impl Aggregate for Sum {
    type Event = u64;

    fn apply(&mut self, number: &u64) {
        self.sum += number;
        self.applied += 1;
    }

    fn encode(number: &u64) -> Event {
        Event::new("added", number.to_string())
    }

    fn decode(event: &RecordedEvent) -> Result<u64, Box<dyn StdError + Send + Sync>> {
        Ok(std::str::from_utf8(event.data())?.parse()?)
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.sum.to_string().into_bytes())
    }

    fn load(snapshot: &[u8]) -> Option<Sum> {
        // The number of applied events shows whether the snapshot was used.
        Some(Sum { sum: std::str::from_utf8(snapshot).ok()?.parse().ok()?, applied: 0 })
    }
}

#[test]
fn commands_on_one_aggregate_are_decided_one_after_the_other() {
    let (_store, events) = new();
    let sums = events.aggregates::<Sum>();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..50 {
                    // Each number is one more than the number of events before it.
                    sums.execute("a", |sum| Ok::<_, Error>([sum.applied + 1])).unwrap();
                }
            });
        }
    });
    let sum = events.aggregates::<Sum>().load("a").unwrap();
    assert_eq!((sum.applied, sum.sum, sum.version()), (200, 200 * 201 / 2, 200));
    // A command without events appends nothing, and a refused one changes nothing.
    assert_eq!(sums.execute("a", |_| Ok::<_, Error>([])).unwrap().version(), 200);
    let refused: Result<_, Box<dyn StdError>> = sums.execute("a", |_| Err::<[u64; 0], _>("no".into()));
    assert_eq!(refused.unwrap_err().to_string(), "no");
    assert_eq!(sums.load("a").unwrap().version(), 200);
}

#[test]
fn an_event_that_cannot_be_decoded_is_named() {
    let (_store, events) = new();
    events.append("a", 0, [Event::new("added", "1"), Event::new("added", "many")]).unwrap();
    let error = events.aggregates::<Sum>().load("a").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UnknownEvent { position: 1, .. }), "{error}");
}

#[test]
fn snapshots_are_used_and_replaced_by_the_events_where_they_cannot_be() {
    let (store, events) = new();
    let sums = || events.aggregates::<Sum>().snapshots("sum", 10).unwrap();
    let writer = sums();
    for _ in 0..25 {
        writer.execute("a", |_| Ok::<_, Error>([2])).unwrap();
    }
    let loaded = sums().load("a").unwrap();
    assert_eq!((loaded.sum, loaded.applied, loaded.version()), (50, 5, 25));
    // One that cannot be loaded.
    let snapshots = store.topic("events.snapshots").unwrap().partition(0).unwrap();
    let last = snapshots.last(1).unwrap();
    let last = last.iter().next().unwrap();
    let broken = Record::to("").key(last.key().unwrap()).value("many").copied_headers(last.headers());
    snapshots.append([broken], None, Acks::All).unwrap();
    let loaded = sums().load("a").unwrap();
    assert_eq!((loaded.sum, loaded.applied), (50, 25));
}

#[test]
fn a_read_only_store_leaves_a_snapshot_that_is_due_to_the_writer() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let events = Events::open(&store, "events").unwrap();
    let _creates_the_snapshot_topic = events.aggregates::<Sum>().snapshots("sum", 2).unwrap();
    events.aggregates::<Sum>().execute("a", |_| Ok::<_, Error>([1, 2, 3])).unwrap();

    let reader = Store::open_read_only(dir.path()).unwrap();
    let sums = Events::open(&reader, "events").unwrap().aggregates::<Sum>().snapshots("sum", 2).unwrap();
    assert_eq!(sums.load("a").unwrap().sum, 6);
    let failures = reader.stats().failures;
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn an_erased_stream_is_gone_for_every_handle_and_aggregate() {
    let (store, events) = new();
    let other = Events::open(&store, "events").unwrap();
    let sums = other.aggregates::<Sum>().snapshots("sum", 2).unwrap();
    for _ in 0..5 {
        sums.execute("secret", |_| Ok::<_, Error>([1])).unwrap();
        sums.execute("secretary", |_| Ok::<_, Error>([1])).unwrap();
    }
    events.erase(["secret"]).unwrap();
    assert_eq!(sums.load("secret").unwrap().version(), 0);
    assert!(other.append("secret", 5, happened("")).unwrap_err().is_conflict());
    assert_eq!(sums.execute("secret", |_| Ok::<_, Error>([7])).unwrap().sum, 7);
    assert_eq!(sums.execute("secretary", |_| Ok::<_, Error>([1])).unwrap().sum, 6);
    let snapshots = store.topic("events.snapshots").unwrap().partition(0).unwrap();
    let keys: Vec<Vec<u8>> =
        snapshots.last(100).unwrap().iter().map(|record| record.key().unwrap().to_vec()).collect();
    assert!(keys.iter().all(|key| key.starts_with(b"secretary\0")) && !keys.is_empty(), "{keys:?}");
    // Erasing what does not exist, or nothing, is no error.
    events.erase(["secret", "nobody"]).unwrap();
    events.erase([]).unwrap();
    assert_eq!(events.version("secret").unwrap(), 0);
}

#[test]
fn the_files_of_an_erased_stream_have_none_of_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let events = Events::open_with(&store, "events", TopicConfig::default().segment_bytes(4_000)).unwrap();
    for i in 0..100 {
        let name = if i % 7 == 0 { "customer-ada" } else { "customer-bob" };
        events.append(name, Expected::Any, happened(&format!("the data of {name}, {i}"))).unwrap();
    }
    let contains = |text: &str| {
        let files = std::fs::read_dir(dir.path().join("events-0")).unwrap().map(|file| file.unwrap().path());
        files.filter(|file| String::from_utf8_lossy(&std::fs::read(file).unwrap()).contains(text)).count()
    };
    assert!(contains("customer-ada") > 1);
    events.erase(["customer-ada"]).unwrap();
    assert_eq!(contains("customer-ada"), 0);
    assert_eq!(events.version("customer-bob").unwrap(), 85);
    assert_eq!(events.read_stream("customer-bob", ..).unwrap().count(), 85);
    store.close().unwrap();
    assert!(Store::verify(dir.path()).unwrap().damaged.is_empty());
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(Events::open(&store, "events").unwrap().version("customer-bob").unwrap(), 85);
}

#[test]
fn a_transaction_cannot_send_to_an_event_store_and_goes_on_without_the_record() {
    let (store, events) = new();
    store.create_topic("letters", TopicConfig::keep_all()).unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    let headers = [logstead::header("type", "happened"), logstead::header("version", "1")];
    let error = txn.send(Record::to("events").key("a").value("").headers(&headers)).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidTopic { .. }), "{error}");
    txn.send(Record::to("letters").value("")).unwrap();
    txn.commit().unwrap();
    assert_eq!(events.version("a").unwrap(), 0);
}
