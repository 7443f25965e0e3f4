//! The warnings about calls that seldom do what their caller expects. Each test installs the logger of its own process.

use std::time::Duration;

use crossbeam_channel::Receiver;
use logstead::clock::ManualClock;
use logstead::codec::{CodecError, Json};
use logstead::events::{
    Aggregate, Aggregates, Event, EventType, Events, Query, RecordedEvent, TypedAggregate,
};
use logstead::testing::SimDisk;
use logstead::{Consumer, ConsumerConfig, Record, Store, StoreOptions, TopicConfig};
use serde::{Deserialize, Serialize};

use super::failures::install;
use crate::common::{manual, ran_alone};

const NOW_MS: i64 = 1_800_000_000_000;

struct Logged {
    options: StoreOptions,
    store: Store,
    lines: Receiver<String>,
}

impl Logged {
    fn new() -> Logged {
        let options = manual(&ManualClock::new(NOW_MS as u64)).disk(&SimDisk::new(1));
        let store = options.clone().open("/data").unwrap();
        Logged { options, store, lines: install(|_| ()) }
    }

    fn restart(&mut self) {
        self.store.clone().close().unwrap();
        self.store = self.options.clone().open("/data").unwrap();
    }

    fn read_only(&self) -> Store {
        self.options.clone().open_read_only("/data").unwrap()
    }

    /// Checks that one warning with each of these texts was logged since the last call, and nothing else.
    #[track_caller]
    fn expect(&self, texts: &[&str]) {
        self.store.maintain().unwrap();
        let lines = Vec::from_iter(self.lines.try_iter());
        assert_eq!(lines.len(), texts.len(), "{lines:#?}");
        for (line, text) in lines.iter().zip(texts) {
            assert!(line.starts_with("WARN") && line.contains(text), "{line}");
        }
        assert!(self.store.stats().failures.is_empty());
    }
}

#[derive(Serialize, Deserialize)]
struct Counted {}

impl EventType for Counted {}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Typed(u8);

impl TypedAggregate for Typed {
    type Event = Counted;

    fn apply(&mut self, _: &Counted) {
        self.0 += 1;
    }
}

#[derive(Clone, Default)]
struct WithoutSave;

impl Aggregate for WithoutSave {
    type Event = Counted;

    fn apply(&mut self, _: &Counted) {}

    fn encode(_: &Counted) -> Event {
        Event::new("Counted", "{}")
    }

    fn decode(_: &RecordedEvent) -> Result<Counted, CodecError> {
        Ok(Counted {})
    }
}

/// Saves only some states. For the others, it calls the default `save` of another type.
#[derive(Clone, Default)]
struct Selective(u8);

impl Aggregate for Selective {
    type Event = Counted;

    fn apply(&mut self, _: &Counted) {
        self.0 += 1;
    }

    fn encode(_: &Counted) -> Event {
        Event::new("Counted", "{}")
    }

    fn decode(_: &RecordedEvent) -> Result<Counted, CodecError> {
        Ok(Counted {})
    }

    fn save(&self) -> Option<Vec<u8>> {
        if self.0 == 3 { Some(vec![3]) } else { WithoutSave.save() }
    }
}

fn execute_commands<A: Aggregate<Event = Counted>>(aggregates: &Aggregates<A>, stream: &str) {
    for _ in 0..5 {
        aggregates.execute(stream, |_| Ok::<_, logstead::Error>([Counted {}])).unwrap();
    }
}

#[test]
fn snapshots_that_can_never_be_written_are_logged() {
    if ran_alone(snapshots_that_can_never_be_written_are_logged) {
        return;
    }
    let logged = Logged::new();
    let open = |name| Events::open(&logged.store, name).unwrap();
    execute_commands(&open("e").aggregates::<Typed>(), "a");
    execute_commands(&open("e").aggregates::<Typed>().snapshots_with("json", 2, Json).unwrap(), "b");
    execute_commands(&open("e").aggregates::<Selective>().snapshots("some", 2).unwrap(), "c");
    logged.expect(&[]);

    for stream in ["d", "e"] {
        execute_commands(&open("e").aggregates::<Typed>().snapshots("none", 2).unwrap(), stream);
        execute_commands(&open("f").aggregates::<WithoutSave>().snapshots("none", 2).unwrap(), stream);
    }
    logged.expect(&["Typed in event store \"e\"", "use Aggregates::snapshots_with"]);
}

/// Returns a store whose topics `t` and `u` have one record each.
fn with_records() -> Logged {
    let logged = Logged::new();
    for name in ["t", "u"] {
        logged.store.create_topic(name, TopicConfig::keep_all()).unwrap();
        logged.store.producer().unwrap().send_all([Record::to(name)]).unwrap();
    }
    logged
}

#[track_caller]
fn polled(mut consumer: Consumer) -> Consumer {
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
    consumer
}

fn member(store: &Store, group: &str, topic: &str) -> Consumer {
    store.group(group).consume([topic]).unwrap()
}

fn assigned(store: &Store, group: &str) -> Consumer {
    let mut consumer = store.group(group).from_beginning().consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer
}

#[test]
fn a_group_that_closes_without_any_commit_is_logged() {
    if ran_alone(a_group_that_closes_without_any_commit_is_logged) {
        return;
    }
    let mut logged = with_records();
    // The second run finds the stored starts of the groups, which are no commits.
    for _ in 0..2 {
        for _ in 0..2 {
            polled(member(&logged.store, "g", "t")).close().unwrap();
            polled(assigned(&logged.store, "h")).close().unwrap();
        }
        let warning = "group \"g\" has read records and closes without a committed offset, so it reads them again at \
                       its next start, unless it keeps its positions elsewhere";
        logged.expect(&[warning, "group \"h\""]);
        logged.restart();
    }
}

#[test]
fn a_group_that_commits_in_any_way_is_not_logged() {
    if ran_alone(a_group_that_commits_in_any_way_is_not_logged) {
        return;
    }
    let mut logged = with_records();
    polled(member(&logged.store, "earlier", "u")).commit().unwrap();
    logged.restart();
    let store = &logged.store;
    polled(member(store, "earlier", "t")).close().unwrap();

    let mut other = polled(member(store, "two", "u"));
    polled(member(store, "two", "t")).close().unwrap();
    other.commit_async().unwrap();
    other.close().unwrap();

    let mut other = polled(assigned(store, "by-hand"));
    assigned(store, "by-hand").close().unwrap();
    other.commit().unwrap();

    let config = ConsumerConfig::default().enable_auto_commit(true);
    let mut automatic = store.group("automatic").from_beginning().consumer_with(config).unwrap();
    automatic.subscribe(["t"]).unwrap();
    polled(automatic).close().unwrap();

    let consumer = polled(assigned(store, "transactional"));
    let producer = store.producer().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.commit_offsets_of(&consumer.group_metadata().unwrap(), [("t", 0, 1)]).unwrap();
    consumer.close().unwrap();
    transaction.commit().unwrap();
    logged.expect(&[]);
}

#[test]
fn a_consumer_that_keeps_getting_the_same_record_says_why_once() {
    if ran_alone(a_consumer_that_keeps_getting_the_same_record_says_why_once) {
        return;
    }
    let logged = with_records();
    let producer = logged.store.producer().unwrap();
    let loop_of = |group: &str, round: &dyn Fn(&mut Consumer)| {
        let mut consumer = member(&logged.store, group, "t");
        (0..30).for_each(|_| round(&mut consumer));
    };
    let take_first = |consumer: &mut Consumer| _ = consumer.poll(Duration::ZERO).unwrap().iter().next();
    loop_of("a", &|consumer| _ = consumer.poll(Duration::ZERO).unwrap().is_empty());
    logged.expect(&[
        "t-0: a consumer of group \"a\" keeps getting offset 0, because that record is dropped unread",
    ]);
    loop_of("b", &take_first);
    logged.expect(&["keeps getting offset 0, because its loop is left at that record without a commit"]);
    loop_of("c", &|consumer| {
        consumer.poll(Duration::ZERO).unwrap().iter().for_each(drop);
        producer.begin().unwrap().commit_offsets(consumer).unwrap();
    });
    logged.expect(&["keeps getting offset 0, because the transactions with its records are aborted"]);
    loop_of("d", &|consumer| {
        take_first(consumer);
        consumer.commit().unwrap();
    });
    logged.expect(&[]);
}

#[test]
fn a_group_that_has_a_reason_not_to_commit_is_not_logged() {
    if ran_alone(a_group_that_has_a_reason_not_to_commit_is_not_logged) {
        return;
    }
    let logged = with_records();
    let store = &logged.store;
    store.create_topic("empty", TopicConfig::keep_all()).unwrap();
    let mut idle = member(store, "idle", "empty");
    idle.poll(Duration::ZERO).unwrap();
    idle.close().unwrap();

    let mut seeking = member(store, "seeking", "t");
    seeking.seek("t", 0, 0).unwrap();
    polled(seeking).close().unwrap();

    let mut saving = polled(assigned(store, "saving"));
    saving.save_positions("/positions").unwrap();
    saving.close().unwrap();

    let config = ConsumerConfig::default().enable_auto_commit(true);
    let mut automatic = store.group("automatic").from_beginning().consumer_with(config).unwrap();
    automatic.subscribe(["u"]).unwrap();
    let automatic = polled(automatic);
    store.delete_topic("u").unwrap();
    automatic.close().unwrap();

    drop(polled(member(store, "dropped", "t")));
    store.group("failing").catch_up(["t"], |_| Err("refused".into())).unwrap_err();

    let events = Events::open(store, "e").unwrap();
    events.append("s", 0, [Event::new("k", "v")]).unwrap();
    events.subscribe("driven", Query::all()).unwrap().next().unwrap().unwrap();
    polled(member(store, "driven", "t")).close().unwrap();

    let reader = logged.read_only();
    polled(assigned(&reader, "reader")).close().unwrap();
    reader.close().unwrap();
    logged.expect(&[]);
}
