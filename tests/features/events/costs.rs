//! Erasures, commands and restarts of views cost at most twice as much in an event store of ten times the size, and
//! what they leave alone has no erased data. `Events::erase` documents the exceptions.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::Plain;
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{
    Append, Event, EventType, Events, Expected, Query, TypedAggregate, TypedView, Upgrade, ViewConfig,
};
use logstead::state::StateStorage;
use logstead::stream::{AppConfig, Builder};
use logstead::testing::SimDisk;
use logstead::{Acks, Error, Record, Result, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::common::{Random, cases, manual, manual_on, sample, seed, telling};

const VIEW: &str = "e.view.v";

fn open(disk: &SimDisk) -> Result<(Store, Events)> {
    let store = manual_on(disk).open("/s")?;
    Events::open(&store, "e").map(|events| (store, events))
}

/// `cost` gets 1 and 10, by which it multiplies the size of its store.
#[track_caller]
fn assert_flat(budget: u64, cost: impl Fn(u64) -> Result<u64>) {
    let [small, large] = [1, 10].map(|times| cost(times).unwrap());
    assert!(large <= budget.min(2 * small), "{small} at N, {large} at 10 N, with a budget of {budget}");
}

/// Appends an event to the stream of each number.
fn fill(events: &Events, numbers: Range<u64>, bytes: usize) -> Result<()> {
    let add = |append: Append, n: &u64| append.to(format!("s{n}"), 0, [Event::new("k", vec![b'x'; bytes])]);
    Vec::from_iter(numbers)
        .chunks(10)
        .try_for_each(|some| events.commit(some.iter().fold(Append::new(), add)).map(drop))
}

fn say(events: &Events, stream: &str, text: &str) -> Result<()> {
    events.append(stream, Expected::Any, [Event::new("said", text)]).map(drop)
}

fn bytes_written<T>(disk: &SimDisk, work: impl FnOnce() -> Result<T>) -> Result<u64> {
    let before = disk.counts().bytes_written;
    work().map(|_| disk.counts().bytes_written - before)
}

pub(super) fn records_read<T>(store: &Store, topic: &str, work: impl FnOnce() -> Result<T>) -> Result<u64> {
    let read = || store.stats().topic(topic).unwrap().total().read.records;
    let before = read();
    work().map(|_| read() - before)
}

/// Returns the number of entries in the files of all indexes. The head of a file has its number.
fn index_entries(disk: &SimDisk) -> u64 {
    let files = disk.files().into_iter().filter(|file| file.to_string_lossy().contains("keys-"));
    let count = |file| u32::from_le_bytes(disk.read_file(file).unwrap()[24..28].try_into().unwrap());
    u64::from(files.map(count).sum::<u32>())
}

fn assert_no_trace(disk: &SimDisk, text: &str) {
    for file in disk.files() {
        assert!(
            !String::from_utf8_lossy(&disk.read_file(&file).unwrap()).contains(text),
            "{file:?} has {text}"
        );
    }
}

#[test]
fn erasing_new_events_rewrites_no_old_ones_and_leaves_few_segments() {
    assert_flat(50_000, |times| {
        let disk = SimDisk::new(1);
        let (_store, events) = open(&disk)?;
        fill(&events, 0..20 * times, 60_000)?;
        events.erase(["s0"])?;
        let erase = |_| say(&events, "ada", "hello").and_then(|()| events.erase(["ada"]));
        let bytes = bytes_written(&disk, || (0..5).try_for_each(erase))?;
        let is_segment = |file: &&std::path::PathBuf| file.extension().is_some_and(|end| end == "log");
        assert_eq!(disk.files().iter().filter(is_segment).count(), 3);
        Ok(bytes)
    });
}

#[test]
fn after_an_erasure_only_its_segment_is_indexed_again() {
    assert_flat(300, |times| {
        let (disk, clock, count) = (SimDisk::new(1), ManualClock::new(1_700_000_000_000), 200 * times);
        let open = || {
            let store = manual(&clock).disk(&disk).index_run_entries(64).open("/s")?;
            Events::open_with(&store, "e", TopicConfig::default().segment_bytes(32_768))
                .map(|events| (store, events))
        };
        let (store, events) = open()?;
        fill(&events, 0..count, 2_000)?;
        let maintain = || {
            (0..20).try_for_each(|_| {
                clock.advance(Duration::from_secs(1));
                store.maintain().map(drop)
            })
        };
        maintain()?;
        let erased = [3, count / 2];
        let read = records_read(&store, "e", || {
            erased.iter().try_for_each(|n| events.erase([&*format!("s{n}")]))?;
            maintain()
        })?;
        assert_eq!(index_entries(&disk), 2 * (count - 2), "each remaining event has two entries");
        store.close()?;
        let (_store, events) = open()?;
        for n in 0..count {
            assert_eq!(events.version(&format!("s{n}"))?, u64::from(!erased.contains(&n)));
        }
        Ok(read)
    });
}

#[test]
fn the_index_has_no_entry_of_an_erased_event_after_a_close_or_a_crash() -> Result<()> {
    // A close writes the entries of such events to a file, however few they are.
    const EVENT_BYTES: usize = 17 << 10;
    let open = |disk: &SimDisk| {
        let store = manual_on(disk).index_run_entries(32).open("/s")?;
        Events::open(&store, "e").map(|events| (store, events))
    };
    // Each event has an entry for its stream, and one for its kind.
    let close_and_check = |disk: &SimDisk, (store, events): (Store, Events)| {
        let left = (0..60).map(|n| events.version(&format!("s{n}"))).sum::<Result<u64>>()?;
        store.close()?;
        assert_eq!(index_entries(disk), 2 * left);
        Ok::<_, Error>(left)
    };
    let disk = SimDisk::new(seed());
    let (store, events) = open(&disk)?;
    fill(&events, 0..50, EVENT_BYTES)?;
    close_and_check(&disk, (store, events))?;
    let (store, events) = open(&disk)?;
    fill(&events, 50..60, EVENT_BYTES)?;
    disk.record_states(true);
    // Their entries are in a full file, in the last file, and in memory.
    events.erase(["s3", "s35", "s55"])?;
    let points = disk.crash_points();
    assert_eq!(close_and_check(&disk, (store, events))?, 57);
    for point in sample(&points, 3) {
        for disk in point.states(cases(1, 5), seed()).chain([point.killed(1)]) {
            telling(|| format!("operation {}", point.op()), || close_and_check(&disk, open(&disk)?))?;
        }
    }
    Ok(())
}

#[test]
fn short_runs_seldom_write_the_index_and_find_all_events() -> Result<()> {
    let disk = SimDisk::new(1);
    let mut files = BTreeSet::new();
    for run in 0..40 {
        let (store, events) = open(&disk)?;
        fill(&events, run..run + 1, 1_000)?;
        for stream in 0..=run {
            assert_eq!(events.version(&format!("s{stream}"))?, 1);
        }
        store.close()?;
        files.extend(disk.files().into_iter().filter(|file| file.to_string_lossy().contains("keys-")));
    }
    // The first run writes a file, and then each that has left more than 16 KiB unindexed.
    assert_eq!(files.len(), 3, "{files:?}");
    Ok(())
}

#[test]
fn later_erasures_find_snapshots_without_reading_all() {
    assert_flat(200, |times| {
        let disk = SimDisk::new(1);
        let (store, events) = open(&disk)?;
        let (first, second) = (events.snapshots("first")?, events.snapshots("second")?);
        say(&events, "ada", "SECRET")?;
        first.save("of the last event", 1, b"SECRET")?;
        fill(&events, 0..100 * times, 1)?;
        (0..100 * times).try_for_each(|n| first.save(&format!("s{n}"), 1, b"state").map(drop))?;
        first.save("ada", 1, b"SECRET")?;
        second.save("ada", 1, b"SECRET")?;
        events.erase(["nobody"])?;
        events.snapshots("third")?.save("ada", 1, b"SECRET")?;
        let read = records_read(&store, "e", || events.erase(["ada"]))?;
        assert_no_trace(&disk, "SECRET");
        assert!(first.load("s0").is_some());
        Ok(read)
    });
}

/// The last text of each stream. An empty one deletes the row.
fn texts(events: &Events, storage: StateStorage) -> Result<TypedView<String, Vec<u8>>> {
    events.view_with("v", Query::all(), ViewConfig::new(Plain).storage(storage), |event, rows| {
        match (event.stream(), event.data()) {
            ("unseen", _) => Ok(()),
            (stream, []) => Ok(rows.delete(stream)?),
            (stream, text) => Ok(rows.put(stream, &text.to_vec())?),
        }
    })
}

fn view(events: &Events) -> Result<TypedView<String, Vec<u8>>> {
    let view = texts(events, StateStorage::database(1 << 20))?;
    view.update().map(|()| view)
}

#[test]
fn an_erasure_keeps_a_database_that_has_no_old_rows() {
    assert_flat(150_000, |times| {
        let disk = SimDisk::new(1);
        let (_store, events) = open(&disk)?;
        fill(&events, 0..100 * times, 500)?;
        drop(view(&events)?);
        say(&events, "unseen", "hello")?;
        let open = view(&events)?;
        events.erase(["unseen"])?;
        bytes_written(&disk, || {
            open.update()?;
            drop(open);
            view(&events)
        })
    });
}

#[test]
fn an_erasure_leaves_no_old_row_in_a_database_wherever_a_crash_was() -> Result<()> {
    let disk = SimDisk::new(seed());
    let (store, events) = open(&disk)?;
    say(&events, "bob", "hello")?;
    drop(view(&events)?);
    let erase = |store: &Store, events: &Events| {
        // The database is closed meanwhile, so only its own file can tell that it had the old value.
        say(events, "ada", "anonymous")?;
        texts(events, StateStorage::database(1 << 20))?.get("ada")?;
        store.compact_now(VIEW)?;
        let view = view(events)?;
        events.erase(["ada"])?;
        view.update()
    };
    disk.record_states(true);
    say(&events, "ada", "SECRET")?;
    drop(view(&events)?);
    erase(&store, &events)?;
    for point in sample(&disk.crash_points(), 6) {
        for disk in point.states(cases(1, 5), seed()).chain([point.killed(1)]) {
            telling(
                || format!("operation {}", point.op()),
                || {
                    let (store, events) = open(&disk).unwrap();
                    erase(&store, &events).unwrap();
                    assert_no_trace(&disk, "SECRET");
                },
            );
        }
    }
    Ok(())
}

#[test]
fn the_database_of_a_view_continues_after_a_compaction_and_a_kill() {
    for text in ["new", ""] {
        assert_flat(100_000, |times| {
            let disk = SimDisk::new(1);
            let (store, events) = open(&disk)?;
            fill(&events, 0..100 * times, 500)?;
            let running = view(&events)?;
            for text in ["replaced", text] {
                say(&events, "s0", text)?;
                running.update()?;
            }
            (0..2).try_for_each(|_| store.compact_now(VIEW).map(drop))?;
            running.update()?;
            let disk = disk.kill();
            let (_store, events) = open(&disk)?;
            bytes_written(&disk, || {
                let view = view(&events)?;
                let (key, value) = view.rows().take(1)?.remove(0);
                assert!(if text.is_empty() { key == "s1" } else { value == text.as_bytes() });
                Ok(view)
            })
        });
    }
}

#[test]
fn a_database_has_the_rows_of_the_events_after_any_compactions_and_crashes() -> Result<()> {
    let (mut disk, mut random, mut rows) = (SimDisk::new(seed()), Random(seed()), BTreeMap::new());
    for run in 0..crate::common::plain_or(12, cases(60, 600)) {
        let (store, events) = open(&disk)?;
        let storage =
            if random.below(5) == 0 { StateStorage::memory() } else { StateStorage::database(1 << 20) };
        let view = texts(&events, storage)?;
        for step in 0..random.below(12) {
            let stream = format!("s{}", random.below(6));
            match random.below(8) {
                0..=2 => drop(store.compact_now(VIEW)?),
                3 => assert_eq!(view.rows().take(9)?, Vec::from_iter(rows.clone()), "run {run}"),
                choice => {
                    let text = if choice == 4 { String::new() } else { format!("{run} {step}") };
                    say(&events, &stream, &text)?;
                    view.get(&stream)?;
                    rows.insert(stream, text.into_bytes());
                    rows.retain(|_, text| !text.is_empty());
                }
            }
        }
        let _open = (random.below(3) > 0).then_some(view);
        disk = if random.below(2) == 0 { disk.kill() } else { disk.crash(random.below(1_000)) };
    }
    Ok(())
}

#[test]
fn the_database_of_a_table_continues_if_it_has_missed_a_commit() {
    const CHANGELOG: &str = "app-rows-changelog";
    for (value, is_compacted) in [(Some("new"), true), (None, false)] {
        assert_flat(50, |times| {
            let store = manual_on(&SimDisk::new(1)).open("/s")?;
            let input = store.create_topic("in", TopicConfig::keep_all())?.partition(0)?;
            let run = |storage| {
                let app = Builder::new("app");
                app.table::<String, String>("in").named("rows");
                let running = app.start_with(&store, AppConfig::default().storage(storage))?;
                assert!(running.wait_caught_up(Duration::from_secs(60))?);
                let first = running.table::<String, String>("rows")?.rows()?.remove(0);
                running.stop().map(|_| (first.key == "0").then_some(first.value))
            };
            let keys = Vec::from_iter((1..100 * times).map(|n| n.to_string()));
            input.append(keys.iter().map(|key| Record::to("in").key(key).value("v")), None, Acks::All)?;
            run(StateStorage::memory())?;
            let record = Record::to("in").key("0");
            input.append([record.value("old")], None, Acks::All)?;
            run(StateStorage::database(1 << 20))?;
            input.append([value.map_or(record, |value| record.value(value))], None, Acks::All)?;
            run(StateStorage::memory())?;
            if is_compacted {
                store.compact_now(CHANGELOG)?;
            }
            records_read(&store, CHANGELOG, || {
                run(StateStorage::database(1 << 20)).map(|found| assert_eq!(found.as_deref(), value))
            })
        });
    }
}

thread_local! {
    static COPIED: Cell<u64> = const { Cell::new(0) };
}

#[derive(Serialize, Deserialize)]
struct Booked(u64);

impl EventType for Booked {
    const CONVERTED_KINDS: Option<&'static [&'static str]> = Some(&["reserved"]);

    const UPGRADES: &[Upgrade] = &[|kind, _| {
        if kind == "reserved" {
            *kind = "Booked".to_owned();
        }
    }];
}

#[test]
fn a_conversion_of_a_kind_that_is_not_listed_is_an_error() -> Result<()> {
    #[derive(Debug, Serialize, Deserialize)]
    enum Change {
        #[serde(alias = "aliased")]
        Closed,
    }

    impl EventType for Change {
        const RENAMED: &'static [(&'static str, &'static str)] = &[("renamed", "Closed")];
        const CONVERTED_KINDS: Option<&'static [&'static str]> = Some(&["listed"]);

        const UPGRADES: &[Upgrade] = &[|kind, _| {
            if kind == "listed" || kind == "upgraded" {
                *kind = "Closed".to_owned();
            }
        }];

        fn split(kind: &str, _: &[u8]) -> Result<Option<Vec<Self>>, logstead::codec::CodecError> {
            Ok((kind == "split").then(|| vec![Change::Closed]))
        }
    }

    #[derive(Clone, Default)]
    struct Room;

    impl TypedAggregate for Room {
        type Event = Change;

        fn apply(&mut self, _: &Change) {}
    }

    let (_store, events) = open(&SimDisk::new(1))?;
    for (position, kind) in (0..).zip(["Closed", "renamed", "listed", "upgraded", "split", "aliased"]) {
        events.append(kind, 0, [Event::new(kind, "")])?;
        let (event, loaded) = (events.get(position)?.unwrap(), events.aggregates::<Room>().load(kind));
        for error in [event.decode::<Change>().err(), event.decode_all::<Change>().err(), loaded.err()] {
            let names_list = error.map(|error| error.to_string().contains("CONVERTED_KINDS"));
            assert_eq!(names_list, (position > 2).then_some(true), "{kind}");
        }
    }
    Ok(())
}

#[derive(Default)]
struct Account(Vec<u64>);

impl Clone for Account {
    fn clone(&self) -> Account {
        COPIED.set(COPIED.get() + self.0.len() as u64);
        Account(self.0.clone())
    }
}

impl TypedAggregate for Account {
    type Event = Booked;

    fn apply(&mut self, booked: &Booked) {
        self.0.push(booked.0);
    }
}

#[test]
fn commands_do_not_copy_a_large_state_and_do_not_change_one_that_is_in_use() {
    assert_flat(0, |times| {
        let (_store, events) = open(&SimDisk::new(1))?;
        events.append("a", 0, (0..300 * times).map(|n| Event::encode(&Booked(n))))?;
        let accounts = events.aggregates::<Account>();
        let next = |account: &Account| Ok::<_, Error>([Booked(account.0.len() as u64)]);
        let held = accounts.execute("a", next)?;
        accounts.command("a").unless(Query::all(), None).execute(next).map(drop).unwrap_err();
        (0..2).try_for_each(|_| accounts.execute("a", next).map(drop))?;
        COPIED.set(0);
        for _ in 0..10 {
            let version = accounts.execute("a", next)?.version();
            events.append("a", version, [Event::encode(&Booked(version))])?;
            assert_eq!(accounts.load("a")?.0, Vec::from_iter(0..=version));
        }
        assert_eq!(held.0, Vec::from_iter(0..=300 * times));
        Ok(COPIED.get())
    });
}

#[test]
fn commands_with_request_ids_do_not_each_copy_a_large_state() -> Result<()> {
    let (_store, events) = open(&SimDisk::new(1))?;
    events.append("a", 0, (0..300).map(|n| Event::encode(&Booked(n))))?;
    let accounts = events.aggregates::<Account>();
    COPIED.set(0);
    for n in 0..20 {
        let request = format!("r{n}");
        accounts.command("a").once(&request).execute(|_| Ok::<_, Error>([Booked(n)]))?;
    }
    let copies = COPIED.get() / 300;
    assert!(copies <= 4, "{copies} copies");
    Ok(())
}

#[test]
fn a_subscription_to_one_stream_catches_up_through_the_index() {
    for name in [None, Some("named")] {
        assert_flat(5_000, |times| {
            let (store, events) = open(&SimDisk::new(1))?;
            for part in 0..3 {
                for _ in 0..7 * times {
                    events.append("other", Expected::Any, (0..100).map(|_| Event::new("k", vec![0; 600])))?;
                }
                events.append("ada", part * 100, (0..100).map(|_| Event::new("k", "")))?;
            }
            events.version("ada")?;
            let mut ada = match name {
                Some(name) => events.subscribe(name, Query::stream("ada"))?,
                None => events.follow(Query::stream("ada"), None)?,
            };
            let mut next = || ada.next_within(Duration::ZERO).unwrap().map(|event| event.version());
            let read = records_read(&store, "e", || {
                assert_eq!(Vec::from_iter(std::iter::from_fn(&mut next)), Vec::from_iter(1..=300));
                Ok(())
            });
            say(&events, "ada", "")?;
            assert_eq!(next(), Some(301));
            read
        });
    }
}

#[test]
fn a_type_that_lists_its_converted_kinds_leaves_the_index_of_kinds_on() {
    assert_flat(10, |times| {
        let store = manual_on(&SimDisk::new(1)).open("/s")?;
        let events = Events::open_with(&store, "e", TopicConfig::default().index_headers(["type"]))?
            .with_type::<Booked>();
        fill(&events, 0..100 * times, 1)?;
        events.append("a", 0, [Event::new("reserved", "1"), Event::encode(&Booked(2))])?;
        say(&events, "a", "")?;
        events.version("a")?;
        let count = |kind| events.read(&Query::kinds([kind]), ..).unwrap().map(Result::unwrap).count();
        records_read(&store, "e", || {
            assert_eq!(["Booked", "said"].map(count), [2, 1]);
            Ok(())
        })
    });
}

#[test]
fn the_keys_of_new_subjects_in_one_batch_share_a_sync() {
    assert_flat(2, |times| {
        let disk = SimDisk::new(1);
        let vault = |disk: &SimDisk| {
            SubjectKeys::open(&manual_on(disk).keyring(Key::from_bytes([7; 32])).open("/vault")?)
        };
        let keys = vault(&disk)?;
        let store = manual_on(&SimDisk::new(1)).keyring(keys.clone()).open("/s")?;
        let events = Events::open_with(&store, "e", TopicConfig::default().encrypted())?;
        let letters = store.create_topic("t", TopicConfig::keep_all().encrypted())?.partition(0)?;
        say(&events, "first", "")?;
        let before = disk.counts().syncs;
        fill(&events, 0..times, 1)?;
        let names = Vec::from_iter((0..20 * times).map(|n| (n / 2).to_string()));
        let records = names.iter().map(|name| Record::to("t").key(name).value("v"));
        letters.append([Record::to("t").key("first")].into_iter().chain(records), None, Acks::All)?;
        let (syncs, crashed) = (disk.counts().syncs - before, disk.crash(1));
        let durable = vault(&crashed)?;
        assert!(names.iter().all(|name| durable.contains(name).unwrap()));
        keys.forget("3")?;
        assert!(
            letters.read(0, 1 << 20)?.iter().all(|record| record.is_erased() == (record.key() == Some(b"3")))
        );
        Ok(syncs)
    });
}
