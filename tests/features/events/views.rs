//! Views that the store keeps. Whatever happens, such a view has the values that a plain map gets from the same events.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::Json;
use logstead::events::{Event, Events, Expected, Query, RecordedEvent, Rows, TypedView, View, ViewConfig};
use logstead::state::StateStorage;
use logstead::testing::SimDisk;
use logstead::{Durability, Error, ErrorKind, Store, TopicConfig};

use crate::common::{
    self, CHILD_BEGINS, Caller, Random, in_parallel, manual, run_and_kill, seed, soak, telling,
};

type Failure = Box<dyn StdError + Send + Sync>;

/// Where numbers are kept by name: in the rows of a view, or in a plain map.
trait Table {
    fn number(&mut self, key: &str) -> u64;
    fn set(&mut self, key: &str, number: Option<u64>);
}

impl Table for Rows {
    fn number(&mut self, key: &str) -> u64 {
        let value = self.get(key).unwrap();
        value.map_or(0, |value| std::str::from_utf8(value).unwrap().parse().unwrap())
    }

    fn set(&mut self, key: &str, number: Option<u64>) {
        match number {
            Some(number) => self.put(key, number.to_string()),
            None => self.delete(key),
        }
    }
}

impl Table for BTreeMap<String, u64> {
    fn number(&mut self, key: &str) -> u64 {
        self.get(key).copied().unwrap_or(0)
    }

    fn set(&mut self, key: &str, number: Option<u64>) {
        match number {
            Some(number) => self.insert(key.to_owned(), number),
            None => self.remove(key),
        };
    }
}

/// Applying an event twice, or not at all, gives other numbers.
fn apply(event: &RecordedEvent, table: &mut impl Table) {
    let stream = event.stream();
    let number = table.number(stream);
    match event.kind() {
        "added" => table.set(stream, Some(number * 3 % 1_000_003 + event.data().len() as u64)),
        "moved" => {
            let to = event.tags().next().unwrap();
            let sum = table.number(to) + number;
            table.set(to, Some(sum));
            table.set(stream, Some(1));
        }
        _ => table.set(stream, None),
    }
}

fn random_event(random: &mut Random) -> (String, Event) {
    let key = |random: &mut Random| format!("key-{}", random.below(5));
    let event = match random.below(8) {
        0 => Event::new("removed", ""),
        1 | 2 => Event::new("moved", "").tag(key(random)),
        _ => Event::new("added", "x".repeat(random.below(9) as usize)),
    };
    (key(random), event)
}

fn append(events: &Events, random: &mut Random) {
    let (stream, event) = random_event(random);
    events.append(stream, Expected::Any, [event]).unwrap();
}

fn open(events: &Events) -> View {
    let view = events.view("numbers", Query::all(), |event, rows| {
        apply(event, rows);
        Ok(())
    });
    view.unwrap()
}

fn check(events: &Events, view: &View) {
    let mut expected = BTreeMap::new();
    for event in events.read(&Query::all(), ..).unwrap() {
        apply(&event.unwrap(), &mut expected);
    }
    let found = view.all().unwrap().into_iter();
    let found: BTreeMap<String, u64> =
        found.map(|(key, value)| (key, String::from_utf8(value).unwrap().parse().unwrap())).collect();
    assert_eq!(found, expected);
    let got = view.get("key-1").unwrap().map(|value| String::from_utf8(value).unwrap());
    assert_eq!(got, expected.get("key-1").map(u64::to_string));
}

/// Makes the segments of the view so small that they are compacted.
fn shrink(store: &Store) {
    let topic = store.topic("events.view.numbers").unwrap();
    store.update_topic(topic.name(), topic.config().segment_bytes(700)).unwrap();
}

#[test]
fn a_view_has_what_a_map_has_after_restarts_and_compactions_and_with_several_handles() {
    let (seed, clock) = (seed(), ManualClock::new(1_700_000_000_000));
    let (mut random, disk) = (Random(seed), SimDisk::new(seed));
    for _ in 0..if soak() { 200 } else { crate::common::fewer(12) } {
        let store = manual(&clock).disk(&disk).open("/s/data").unwrap();
        let events = Events::open(&store, "events").unwrap();
        let views = [open(&events), open(&events)];
        shrink(&store);
        for _ in 0..60 {
            append(&events, &mut random);
            match random.below(6) {
                0 => views[0].update().unwrap(),
                1 => check(&events, &views[random.below(2) as usize]),
                2 => drop(store.compact_now("events.view.numbers").unwrap()),
                _ => {}
            }
        }
        if random.one_in(2) {
            check(&events, &views[1]);
        }
        store.close().unwrap();
    }
}

#[test]
fn threads_find_their_own_events_in_a_view_and_each_event_counts_once() {
    let store = Store::in_memory().unwrap();
    let events = Events::open(&store, "events").unwrap();
    let views = [open(&events), open(&events)];
    let count = if soak() { 20_000 } else { 300 };
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let (events, view) = (&events, &views[thread % 2]);
            scope.spawn(move || {
                let (key, mut expected) = (format!("thread-{thread}"), BTreeMap::new());
                for number in 0..count {
                    let data = "x".repeat(number % 7);
                    let at = events.append(&key, Expected::Any, [Event::new("added", data)]).unwrap();
                    let event = events.read(&Query::stream(&key), at).unwrap().next().unwrap().unwrap();
                    apply(&event, &mut expected);
                    let found = view.get(&key).unwrap().unwrap();
                    assert_eq!(String::from_utf8(found).unwrap(), expected[&key].to_string());
                }
            });
        }
    });
    check(&events, &views[0]);
    check(&events, &views[1]);
}

const DIR: &str = "LOGSTEAD_VIEWS_DIR";

/// This is not a test. It is the process that appends events and uses the view until it is killed.
#[test]
#[ignore = "the child process of the next test"]
fn writer() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let store = Store::open(dir).unwrap();
    let events = Events::open_with(&store, "events", TopicConfig::default().segment_bytes(50_000)).unwrap();
    let view = open(&events);
    shrink(&store);
    std::io::stdout().write_all(CHILD_BEGINS).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..3 {
            let (events, view) = (&events, &view);
            scope.spawn(move || {
                let mut random = Random(thread);
                loop {
                    append(events, &mut random);
                    view.get("key-1").unwrap();
                    std::io::stdout().write_all(b".").unwrap();
                }
            });
        }
    });
}

#[test]
fn after_a_kill_each_event_counts_once() {
    let mut random = Random(seed());
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..if soak() { 100 } else { crate::common::fewer(5) } {
        let more = Duration::from_micros(random.below(3_000));
        let variables = [(DIR, dir.path().display().to_string())];
        run_and_kill(writer, &variables, 20 + random.below(100) as usize, more);
        let store = Store::open(dir.path()).unwrap();
        let events = Events::open(&store, "events").unwrap();
        check(&events, &open(&events));
        store.close().unwrap();
    }
}

#[test]
fn after_a_power_cut_at_any_operation_each_event_counts_once() {
    let seed = seed();
    for durability in [Durability::Disk, Durability::PageCache] {
        let (disk, clock) = (SimDisk::new(seed), ManualClock::new(1_700_000_000_000));
        let open_in = |disk: &SimDisk| {
            let store = manual(&clock).disk(disk).open("/s/data").unwrap();
            let config = TopicConfig::default().durability(durability).segment_bytes(1_500);
            let events = Events::open_with(&store, "events", config).unwrap();
            let view = open(&events);
            (store, events, view)
        };
        let mut random = Random(seed);
        let (store, events, view) = open_in(&disk);
        shrink(&store);
        disk.record_states(true);
        for number in 0..if soak() { 150 } else { 25 } {
            append(&events, &mut random);
            if random.one_in(2) {
                view.update().unwrap();
            }
            if number % 10 == 9 {
                store.compact_now("events.view.numbers").unwrap();
                store.maintain().unwrap();
            }
        }
        store.close().unwrap();
        let points = disk.crash_points();
        let (every, states) = if soak() {
            (1, 20)
        } else {
            (points.len().div_ceil(crate::common::fewer(common::cases(15, 60))), 3)
        };
        let points: Vec<_> = points.iter().skip(seed as usize % every).step_by(every).collect();
        in_parallel(points.len(), |i| {
            for (n, disk) in points[i].states(states, seed).enumerate() {
                let which = || format!("LOGSTEAD_SEED={seed}, state {n} at operation {}", points[i].op());
                telling(which, || {
                    let (store, events, view) = open_in(&disk);
                    check(&events, &view);
                    append(&events, &mut Random(seed ^ n as u64));
                    check(&events, &view);
                    store.close().unwrap();
                });
            }
        });
        eprintln!("{} crash points, {durability}", points.len());
    }
}

#[test]
fn a_view_continues_where_it_was_and_is_built_from_the_first_event_under_another_name() {
    let disk = SimDisk::new(1);
    for (name, calls) in [("a", 100), ("a", 0), ("b", 100), ("a", 0)] {
        let store = Store::options().disk(&disk).open("/s/data").unwrap();
        let events = Events::open(&store, "events").unwrap();
        if events.version("s").unwrap() == 0 {
            events.append("s", 0, (0..100).map(|_| Event::new("added", "x"))).unwrap();
        }
        let called = Arc::new(AtomicUsize::new(0));
        let calls_here = Arc::clone(&called);
        let view = events.view(name, Query::stream("s"), move |event, rows| {
            calls_here.fetch_add(1, Ordering::Relaxed);
            // The values of all events together are larger than a batch.
            rows.put(format!("{:03}", event.version()), vec![b'v'; 20_000]);
            Ok(())
        });
        let view = view.unwrap();
        assert_eq!(view.all().unwrap().len(), 100);
        assert_eq!(called.load(Ordering::Relaxed), calls);
        store.close().unwrap();
    }
}

#[test]
fn a_view_that_meets_an_event_of_another_type_is_named_with_the_advice_to_narrow_its_query() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Booked {
        guest: String,
    }
    impl logstead::events::EventType for Booked {}

    let events = Events::open(&Store::in_memory().unwrap(), "events").unwrap();
    events.append("team-1", Expected::Any, [Event::new("Founded", "{}")]).unwrap();
    let view = events.view("guests", Query::all(), |event, _| Ok(event.decode::<Booked>().map(drop)?));
    let error = view.unwrap().update().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UnknownEvent { .. }), "{error}");
    assert!(error.to_string().contains("narrow the query of view \"events.view.guests\""), "{error}");
}

#[test]
fn a_view_whose_function_fails_stays_before_that_event() {
    let store = Store::in_memory().unwrap();
    let events = Events::open(&store, "events").unwrap();
    let inner = open(&events);
    let view = |fails: bool| {
        let inner = inner.clone();
        let view = events.view("v", Query::all(), move |event, rows| {
            rows.put(event.kind(), "");
            match event.kind() {
                "unknown" if fails => Err("nobody knows it".into()),
                "panic" if fails => panic!("this panic is a part of the test"),
                "nested" if fails => inner.update().map_err(Failure::from),
                _ => Ok(()),
            }
        });
        view.unwrap()
    };
    let failing = view(true);
    let append = |kind: &str| events.append("s", Expected::Any, [Event::new(kind, "")]).unwrap();
    let told = |error: Error, text: &str| {
        assert!(matches!(error.kind(), ErrorKind::ViewFailed { .. }), "{error}");
        assert!(error.to_string().contains(text), "{error}");
    };
    append("known");
    assert!(failing.get("known").unwrap().is_some());
    append("unknown");
    told(failing.get("known").unwrap_err(), "position 1: nobody knows it");
    told(failing.all().unwrap_err(), "position 1: nobody knows it");
    // Another handle, with a function that works, continues there. The first one sees what it has stored.
    assert_eq!(view(false).all().unwrap().len(), 2);
    assert_eq!(failing.all().unwrap().len(), 2);
    append("panic");
    told(failing.update().unwrap_err(), "it panicked");
    view(false).update().unwrap();
    append("nested");
    let error = failing.update().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::WouldWaitForItself { .. }), "{error}");
    view(false).update().unwrap();
    assert_eq!(failing.all().unwrap().len(), 4);
}

#[test]
fn a_read_only_store_has_the_values_that_the_writer_has_stored() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let events = Events::open(&store, "events").unwrap();
    let view = open(&events);
    events.append("a", 0, [Event::new("added", "xx")]).unwrap();
    assert_eq!(view.get("a").unwrap().unwrap(), b"2");

    let beside = Store::open_read_only(dir.path()).unwrap();
    let reader = Events::open(&beside, "events").unwrap();
    let fails = |_: &RecordedEvent, _: &mut Rows| -> Result<(), Failure> { Err("it is not called".into()) };
    let reader = reader.view("numbers", Query::all(), fails).unwrap();
    assert_eq!(reader.get("a").unwrap().unwrap(), b"2");
    assert_eq!(reader.all().unwrap().len(), 1);
    store.close().unwrap();
}

#[test]
fn threads_that_open_a_new_version_of_a_view_at_once_all_get_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    let events = Events::open(&Store::open(dir.path()).unwrap(), "shop").unwrap();
    events.append("order", 0, [Event::new("placed", "")]).unwrap();
    let together = Barrier::new(3);
    for version in 0..8 {
        let open = || {
            let storage = if version == 7 { StateStorage::database(1 << 20) } else { StateStorage::memory() };
            let config = ViewConfig::new(Json).version(version).storage(storage);
            together.wait();
            let view: TypedView<String, u32> = events
                .view_with("orders", Query::all(), config, move |event, rows| {
                    Ok(rows.put(event.stream(), &version)?)
                })
                .unwrap();
            assert_eq!(view.rows().take(9).unwrap(), [("order".to_owned(), version)]);
            view
        };
        std::thread::scope(|scope| [(); 3].map(|()| scope.spawn(open)).map(|thread| thread.join().unwrap()));
    }
}

#[test]
fn a_reader_that_waits_for_another_one_is_woken_when_the_function_of_the_view_fails() {
    let events = Events::open(&Store::in_memory().unwrap(), "e").unwrap();
    let (hold, held) = std::sync::mpsc::channel::<()>();
    // The function waits until the sender is dropped, and then fails.
    let view = events.view("v", Query::all(), move |_, _| Ok(held.recv()?)).unwrap();
    events.append("s", 0, [Event::new("added", "")]).unwrap();
    let readers = [view.clone(), view].map(|view| Caller::start(move || view.get("k")));
    drop(hold);
    assert!(readers.map(Caller::finish).iter().all(Result::is_err));
}
