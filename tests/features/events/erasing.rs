//! Erasing one customer: by stream, tag or subject, and from every place to which a program has copied the data.

use std::path::PathBuf;
use std::time::Duration;

use logstead::archive::{ArchiveConfig, Directory};
use logstead::codec::{Json, Plain};
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Append, Event, EventType, Events, Query, TypedAggregate, TypedView, ViewConfig};
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::state::StateStorage;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Error, ErrorKind, Record, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use super::room::open_manual;
use crate::common::search::{files_with, real_files_with};

#[derive(Serialize, Deserialize)]
pub(super) struct Moved(pub(super) String);

impl EventType for Moved {}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Addresses(pub(super) Vec<String>);

impl TypedAggregate for Addresses {
    type Event = Moved;

    fn apply(&mut self, Moved(address): &Moved) {
        self.0.push(address.clone());
    }
}

pub(super) fn moved(address: &str) -> impl Fn(&Addresses) -> Result<[Moved; 1], Error> {
    move |_| Ok([Moved(address.to_owned())])
}

#[test]
fn the_empty_name_of_the_events_without_a_stream_erases_nothing() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let event = || [Event::new("happened", "")];
    events.commit(Append::new().to("ada", 0, event()).without_stream(event())).unwrap();
    let error = events.erase(["ada", ""]).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidConfig { name: "stream", .. }), "{error}");
    let error = store.erase_records("hotel", |_| true).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidTopic { .. }), "{error}");
    assert_eq!(events.read(&Query::all(), ..).unwrap().count(), 2);
}

#[test]
fn an_event_without_a_stream_is_forgotten_and_erased_with_its_subject() {
    let disk = SimDisk::new(1);
    let vault = Store::options().disk(&disk).keyring(Key::from_bytes([7; 32])).open("/vault").unwrap();
    let keys = SubjectKeys::open(&vault).unwrap();
    let store = Store::options().disk(&disk).keyring(keys.clone()).open("/data").unwrap();
    let events = Events::open_with(&store, "shop", TopicConfig::default().encrypted()).unwrap();
    let all = events.aggregates::<Addresses>().snapshots_with("all", 1, Json).unwrap();
    for subject in ["7", "8", "9"] {
        all.command_over(Query::all()).subject(subject).execute(moved(subject)).unwrap();
    }
    let known = || all.command_over(Query::all()).execute(|_| Ok::<_, Error>([])).unwrap().0.concat();
    let first = events.get(0).unwrap().unwrap();
    assert_eq!(
        (first.stream(), first.subject(), first.version(), first.headers().count()),
        ("", Some("7"), 0, 0)
    );
    assert_eq!((events.version("7").unwrap(), events.streams("").unwrap().count()), (0, 0));
    assert_eq!((events.read(&Query::stream(""), ..).unwrap().count(), known()), (3, "789".to_owned()));
    let in_stream = all.command("7").subject("8").execute(moved("x")).map(drop).unwrap_err();
    assert!(matches!(in_stream.kind(), ErrorKind::InvalidRecord { .. }), "{in_stream}");

    keys.forget("7").unwrap();
    assert_eq!(known(), "89");
    events.erase(["7", "8"]).unwrap();
    assert_eq!(known(), "9");
    assert!(store.topic("shop").unwrap().last_of("7").unwrap().is_none());
    assert!(store.topic("shop.snapshots.all").unwrap().partition(0).unwrap().last(1).unwrap().is_empty());
}

#[test]
fn after_the_steps_of_the_guide_no_file_has_the_address_of_the_customer() {
    const ADDRESSES: [(&str, &str); 2] = [("7", "12 Lovelace Lane"), ("8", "3 Babbage Road")];
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().join("data")).unwrap();
    let archiver =
        store.archive_to(Directory::new(dir.path().join("archive")), ArchiveConfig::default()).unwrap();
    let (events, timers) = (Events::open(&store, "shop").unwrap(), store.timers("reminders").unwrap());
    for topic in ["outbox", "dead"] {
        store.create_topic(topic, TopicConfig::keep_all().partitions(2)).unwrap();
    }
    let customers = events.aggregates::<Addresses>().snapshots_with("customers", 1, Json).unwrap();
    let config = ViewConfig::new(Plain).storage(StateStorage::database(1 << 20));
    let view: TypedView<String, String> =
        (events.view_with("addresses", Query::all(), config, |event, rows| {
            let customer = event.tags().next().unwrap();
            Ok(rows.put(customer, &event.decode::<Moved>()?.0)?)
        }))
        .unwrap();
    for (customer, address) in ADDRESSES {
        let own = customers.command(format!("customer-{customer}"));
        for command in [own, customers.command("deliveries"), customers.command_over(Query::all())] {
            command.tag(customer).execute(moved(address)).unwrap();
        }
    }
    view.update().unwrap();
    // The first transaction is aborted after its letter was written.
    let mut letters = events.subscribe("letters", Query::kinds(["Moved"])).unwrap();
    for attempt in 0..7 {
        let written = letters.next_transactional(Duration::ZERO, |event, txn| {
            let (customer, address) = (event.tags().next().unwrap(), event.data());
            let letter = Record::to("outbox").key(customer).value(address);
            txn.send(letter)?.wait()?;
            timers.within(txn).send_after(customer, Duration::from_secs(86_400), letter)?;
            if attempt == 0 { Err(Error::from(ErrorKind::Closed)) } else { Ok(()) }
        });
        assert_eq!(written.ok(), (attempt > 0).then_some(true));
    }
    let group = store.group("post").from_beginning();
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["outbox"]).unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, |_| Err(HandlerError::permanent("no stamp"))).unwrap();
    assert!(pool.wait_caught_up(Duration::from_secs(60)).unwrap());
    pool.stop().unwrap();
    archiver.wait().unwrap();
    store.checkpoint(dir.path().join("checkpoint")).unwrap();
    let places = |address| {
        let files = real_files_with(dir.path(), address).into_iter();
        String::from_iter(files.map(|file| format!("{}\n", file.strip_prefix(&dir).unwrap().display())))
    };
    let all = [
        "shop-0",
        "snapshots",
        ".view.",
        "logstead-state",
        ".timers",
        "outbox",
        "dead",
        "archive",
        "checkpoint",
    ];
    let before = places(ADDRESSES[0].1);
    assert!(all.iter().all(|place| before.contains(place)), "{before}");

    timers.cancel("7").unwrap();
    events.erase(["customer-7"]).unwrap();
    events.erase_tagged(["7"]).unwrap();
    assert!(store.erase_records("outbox", |record| record.key() == Some(b"7")).unwrap() >= 3);
    store.compact_now("reminders.timers").unwrap();
    view.update().unwrap();
    archiver.drop_history().unwrap();
    store.checkpoint(dir.path().join("checkpoint")).unwrap();

    assert_eq!(customers.load("deliveries").unwrap().0, [ADDRESSES[1].1]);
    drop((view, timers, letters));
    store.close().unwrap();
    assert_eq!(places(ADDRESSES[0].1), "");
    let other = places(ADDRESSES[1].1);
    assert!(all.iter().all(|place| other.contains(place)), "{other}");
    assert!(Store::verify(dir.path().join("data")).unwrap().damaged.is_empty());
}

#[test]
fn a_command_decides_again_if_events_are_erased_meanwhile_although_the_version_is_the_same() {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let customers = events.aggregates::<Addresses>();
    customers.execute("customer-7", moved("secret")).unwrap();
    let mut seen = Vec::new();
    let copied = customers.execute("customer-7", |state| {
        if seen.is_empty() {
            events.erase(["customer-7"])?;
            events.append("customer-7", 0, [Event::encode(&Moved("new".to_owned()))])?;
        }
        seen.push(state.0[0].clone());
        Ok::<_, Error>([Moved(state.0[0].clone())])
    });
    assert_eq!(
        (seen, &copied.unwrap().0),
        (vec!["secret".to_owned(), "new".to_owned()], &vec!["new".to_owned(); 2])
    );
}

#[test]
fn an_open_iterator_over_a_view_goes_on_without_the_rows_of_an_erased_customer() {
    let events = Events::open(&Store::in_memory().unwrap(), "shop").unwrap();
    let view = events.view("names", logstead::events::Query::all(), |event, rows| {
        match event.kind() {
            "forgotten" => rows.delete(event.stream()),
            _ => rows.put(event.stream(), event.data()),
        }
        Ok(())
    });
    let view = view.unwrap();
    for customer in ["a", "b", "c", "d", "e"] {
        events.append(customer, 0, [Event::new("registered", "name")]).unwrap();
    }
    let mut forward = view.rows().into_iter().map(|row| row.unwrap().0);
    let mut backward = view.rows().rev().into_iter().map(|row| row.unwrap().0);
    assert_eq!([forward.next().unwrap(), backward.next().unwrap()], ["a", "e"]);
    events.append("c", 1, [Event::new("forgotten", "")]).unwrap();
    view.update().unwrap();
    events.erase(["c"]).unwrap();
    assert_eq!(Vec::from_iter(forward), ["b", "d", "e"]);
    assert_eq!(Vec::from_iter(backward), ["d", "b", "a"]);
}

#[test]
fn an_open_iterator_drops_the_erased_events_that_it_has_read_ahead_and_keeps_the_others()
-> logstead::Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    let streams = ["ada", "bob", "eve"];
    for stream in streams {
        events.append(stream, 0, [Event::new("happened", "")])?;
    }
    let query = Query::stream("ada").or(Query::stream("bob")).or(Query::stream("eve"));
    let mut read = events.read(&query, ..)?.map(|event| event.unwrap().stream().to_owned());
    assert_eq!(read.next().unwrap(), "ada");
    events.erase(["bob"])?;
    assert_eq!(Vec::from_iter(read), ["eve"]);
    Ok(())
}

#[test]
fn a_subscription_does_not_continue_in_a_new_event_store_of_the_same_name() {
    let (store, events) = open_manual(&SimDisk::new(1));
    let mut all = events.subscribe("all", Query::all()).unwrap();
    assert!(all.next_within(Duration::ZERO).unwrap().is_none());
    store.delete_topic(events.name()).unwrap();
    Events::open(&store, events.name()).unwrap().append("s", 0, [Event::new("k", "")]).unwrap();
    assert!(matches!(all.next_within(Duration::ZERO).unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
}

pub(super) fn has_traces(disk: &SimDisk) -> bool {
    !files_with(disk, "SECRET").is_empty()
}

#[test]
fn an_erasure_succeeds_only_when_no_file_has_the_data_whichever_removal_fails() {
    let mut failures = 0;
    for (nth, is_lasting) in (1..=8).flat_map(|nth| [(nth, false), (nth, true)]) {
        let disk = SimDisk::new(1);
        let store = Store::options().disk(&disk).open("/s").unwrap();
        let events = Events::open(&store, "shop").unwrap();
        let customers = events.aggregates::<Addresses>().snapshots_with("customers", 1, Json).unwrap();
        customers.execute("ada", moved("SECRET")).unwrap();
        disk.fail_nth(FaultOp::Remove, nth, FaultKind::Io, is_lasting);
        let erased = events.erase(["ada"]);
        assert!(erased.is_err() || !has_traces(&disk), "removal {nth}");
        failures += usize::from(erased.is_err());
        disk.clear_faults();
        events.erase(["ada"]).unwrap();
        assert!(!has_traces(&disk), "removal {nth}, second call");
    }
    assert!(failures > 0);
}

#[test]
fn an_erased_stream_begins_at_version_1_whichever_write_of_the_erasure_fails() {
    let placed = || [Event::new("placed", "")];
    let mut failures_after_the_removal = 0;
    for nth in 1.. {
        let disk = SimDisk::new(1);
        let (store, events) = open_manual(&disk);
        events.append("ada", 0, placed()).unwrap();
        disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        let has_failed = events.erase(["ada"]).is_err();
        disk.clear_faults();
        let version = events.version("ada").unwrap();

        let other = Events::open(&store, events.name()).unwrap();
        other.append("ada", version, placed()).unwrap();
        assert_eq!(events.version("ada").unwrap(), version + 1, "write {nth}");
        if !has_failed {
            break;
        }
        failures_after_the_removal += u32::from(version == 0);
    }
    assert!(failures_after_the_removal > 0);
}

#[test]
fn an_erasure_removes_what_can_no_longer_be_read() {
    fn send(store: &Store, topic: &str, value: &str) {
        let records = [topic, "others"].map(|topic| Record::to(topic).key("7").value(value));
        store.producer().unwrap().send_all([records[0], records[1].value("")]).unwrap();
    }
    type Route = fn(&Store, &SimDisk);
    let routes: [(&str, Route); 5] = [
        ("before the start", |store, _| {
            send(store, "letters", "SECRET");
            store.delete_records("letters", 0, -1).unwrap();
        }),
        ("the journal has a deleted segment", |store, _| {
            (0..3).for_each(|_| send(store, "letters", "SECRET"));
            send(store, "letters", &"x".repeat(900));
            store.delete_records("letters", 0, 3).unwrap();
        }),
        ("a segment could not be removed", |store, disk| {
            send(store, "letters", &"SECRET".repeat(100));
            send(store, "letters", &"x".repeat(900));
            disk.fail_nth(FaultOp::Remove, 1, FaultKind::Io, true);
            store.delete_records("letters", 0, 1).unwrap_err();
        }),
        ("a topic could not be removed", |store, disk| {
            store.create_topic("old", TopicConfig::keep_all()).unwrap();
            send(store, "old", "SECRET");
            disk.fail_nth(FaultOp::Remove, 1, FaultKind::Io, true);
            store.delete_topic("old").unwrap_err();
        }),
        ("not committed", |store, _| {
            let (partition, letter) = (store.topic("letters").unwrap().partition(0), Record::to("letters"));
            partition
                .unwrap()
                .append([letter.key("7").value("SECRET")], None, logstead::Acks::Leader)
                .unwrap();
        }),
    ];
    for (name, route) in routes {
        let disk = SimDisk::new(1);
        let options = crate::common::manual(&logstead::clock::ManualClock::new(1_800_000_000_000));
        let store = options
            .restart_interval_bytes(512)
            .eager_journal(24 * 1024, true)
            .disk(&disk)
            .open("/s")
            .unwrap();
        for topic in ["letters", "others"] {
            store.create_topic(topic, TopicConfig::keep_all().segment_bytes(1024)).unwrap();
        }
        route(&store, &disk);
        disk.clear_faults();
        assert!(has_traces(&disk), "{name}");
        store.erase_records("letters", |letter| letter.value() == Some(b"SECRET")).unwrap();
        assert!(!has_traces(&disk) && !has_traces(&disk.crash(1)), "{name}");
    }
}

#[test]
fn an_erasure_does_not_wait_for_the_delay_of_deleted_segments() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let config = TopicConfig::keep_all().segment_bytes(1024).file_delete_delay(Duration::from_secs(86_400));
    store.create_topic("letters", config).unwrap();
    for value in ["SECRET".repeat(100), "others".repeat(100)] {
        store.producer().unwrap().send_all([Record::to("letters").value(&value)]).unwrap();
    }
    store.delete_records("letters", 0, 1).unwrap();
    store.run_retention_now().unwrap();
    assert_eq!(real_files_with(dir.path(), "SECRET").len(), 1);
    assert_eq!(store.erase_records("letters", |letter| letter.offset() == 0).unwrap(), 0);
    assert_eq!(real_files_with(dir.path(), "SECRET"), [] as [PathBuf; 0]);
}

#[test]
fn an_erasure_goes_on_when_records_are_deleted_during_its_search() -> logstead::Result<()> {
    let (store, _events) = open_manual(&SimDisk::new(1));
    let partition = store.create_topic("mails", TopicConfig::keep_all())?.partition(0)?;
    // The search reads each of these records by itself.
    let value = vec![7; 700_000];
    for key in ["a", "b", "c", "d"] {
        partition.append([Record::to("mails").key(key).value(&value)], None, logstead::Acks::All)?;
    }
    let erased = store.erase_records("mails", |record| {
        store.delete_records("mails", 0, 3).unwrap();
        record.key() == Some(b"d")
    })?;
    assert_eq!(erased, 1);
    assert!(partition.get(3)?.is_none());
    Ok(())
}

#[test]
fn an_erasure_succeeds_in_a_store_that_is_above_its_limit() {
    let disk = SimDisk::in_memory();
    let store = Store::options().disk(&disk).open("/s").unwrap();
    let events = Events::open(&store, "shop").unwrap();
    events.append("ada", 0, [Event::new("moved", "Elm Street")]).unwrap();
    events.append("bob", 0, [Event::new("moved", vec![7; 500_000])]).unwrap();
    store.close().unwrap();

    let store = Store::options().disk(&disk).max_store_bytes(100_000).open("/s").unwrap();
    let events = Events::open(&store, "shop").unwrap();
    events.erase(["ada"]).unwrap();
    assert_eq!((events.version("ada").unwrap(), events.version("bob").unwrap()), (0, 1));
}
