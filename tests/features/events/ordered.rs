//! Views in the order of their keys. In memory and in a database, each page has the rows that a plain map has.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::Ipv4Addr;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::codec::{Json, Plain};
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Event, Events, Expected, Query, RowRange, TypedView, ViewConfig};
use logstead::state::StateStorage;
use logstead::testing::SimDisk;
use logstead::{Durability, ErrorKind, Store, TopicConfig};

use crate::common::{CHILD_BEGINS, Random, cases, manual, run_and_kill, sample, seed, telling, used};

type Place = (i8, String);
type Places = TypedView<Place, u64>;

const TOPIC: &str = "e.view.v";
const FILE: &str = "/s/e.view.v-0/logstead-state";

fn database() -> StateStorage {
    StateStorage::database(1 << 20).allow_plain_values()
}

fn storages() -> [StateStorage; 2] {
    [StateStorage::memory(), database()]
}

fn open_at(disk: &SimDisk, dir: &str, config: TopicConfig) -> (Store, Events) {
    open_after(0, disk, dir, config)
}

fn open_after(ms: u64, disk: &SimDisk, dir: &str, config: TopicConfig) -> (Store, Events) {
    let options = manual(&ManualClock::new(1_700_000_000_000 + ms)).keyring(Key::from_bytes([1; 32]));
    let store = options.disk(disk).open(dir).unwrap();
    let events = Events::open_with(&store, "e", crate::common::plain_by_default(config)).unwrap();
    (store, events)
}

fn open(disk: &SimDisk) -> (Store, Events) {
    open_at(disk, "/s", TopicConfig::default())
}

/// The bytes of the floors 127 and -128 are the greatest and the smallest.
fn place(random: &mut Random) -> Place {
    let floor = [-128, -1, 0, 9, 10, 127][random.below(6) as usize];
    (floor, ["", "a", "a\0", "a\0b", "ab", "ä"][random.below(6) as usize].to_owned())
}

fn change(events: &Events, random: &mut Random, count: usize) {
    let event = |_| {
        let kind = if random.one_in(3) { "left" } else { "came" };
        Event::new(kind, serde_json::to_vec(&place(random)).unwrap())
    };
    events.append("s", Expected::Any, (0..count).map(event).collect::<Vec<_>>()).unwrap();
}

/// Counts the arrivals at each place since the last departure.
fn places(events: &Events, storage: StateStorage) -> Places {
    let view = events.view_with("v", Query::all(), ViewConfig::new(Json).storage(storage), |event, rows| {
        let place: Place = serde_json::from_slice(event.data())?;
        let count = rows.get(&place)?.unwrap_or(0) + 1;
        Ok(if event.kind() == "came" { rows.put(place, &count) } else { rows.delete(place) }?)
    });
    view.unwrap()
}

fn model(events: &Events) -> BTreeMap<Place, u64> {
    let mut model = BTreeMap::new();
    for event in events.read(&Query::all(), ..).unwrap() {
        let event = event.unwrap();
        let place: Place = serde_json::from_slice(event.data()).unwrap();
        if event.kind() == "came" {
            *model.entry(place).or_default() += 1
        } else {
            model.remove(&place);
        }
    }
    model
}

fn check(events: &Events, view: &Places) {
    assert_eq!(view.rows().take(usize::MAX).unwrap(), Vec::from_iter(model(events)));
}

/// Reads a random selection page by page.
fn check_pages(events: &Events, view: &Places, random: &mut Random) {
    let mut bound = || match random.below(3) {
        0 => Bound::Unbounded,
        1 => Bound::Included(place(random)),
        _ => Bound::Excluded(place(random)),
    };
    let bounds = (bound(), bound());
    let (floor, is_backward) = (random.one_in(2).then(|| place(random).0), random.one_in(2));
    let select = || -> RowRange<Place, u64> {
        let rows = floor.map_or_else(|| view.range(bounds.clone()), |floor| view.prefix((floor,)));
        if is_backward { rows.rev() } else { rows }
    };
    let is_selected =
        |place: &Place| floor.map_or(std::ops::RangeBounds::contains(&bounds, place), |f| f == place.0);
    let mut expected: Vec<_> = model(events).into_iter().filter(|(place, _)| is_selected(place)).collect();
    if is_backward {
        expected.reverse();
    }
    let (size, mut cursor) = (1 + random.below(6) as usize, None);
    for page in expected.chunks(size) {
        assert_eq!(select().after(cursor).take(size).unwrap(), page);
        cursor = Some(page[page.len() - 1].0.clone());
    }
    assert_eq!(select().after(cursor).take(size).unwrap(), []);
    assert_eq!(select().take(0).unwrap(), []);
}

#[test]
fn pages_have_what_a_map_has_after_restarts_compactions_and_changes_by_another_handle() {
    let mut random = Random(seed());
    for storage in storages() {
        for config in [TopicConfig::default(), TopicConfig::default().encrypted()] {
            let disk = SimDisk::new(1);
            for _ in 0..crate::common::plain_or(2, cases(3, 30)) {
                let (store, events) = open_at(&disk, "/s", config.clone());
                let (view, other) =
                    (places(&events, storage.clone()), places(&events, StateStorage::memory()));
                for _ in 0..12 {
                    change(&events, &mut random, 6);
                    if random.one_in(2) {
                        other.update().unwrap();
                    }
                    match random.below(3) {
                        // The second compaction removes the deletions.
                        0 => (0..2).for_each(|_| drop(store.compact_now(TOPIC).unwrap())),
                        _ => check_pages(&events, &view, &mut random),
                    }
                }
                check(&events, &view);
                if random.one_in(2) {
                    drop(view);
                }
                store.close().unwrap();
            }
        }
    }
}

/// A row for the data of each event, with its stream as the key.
fn texts(events: &Events, storage: StateStorage) -> TypedView<String, String> {
    let view = events.view_with("v", Query::all(), ViewConfig::new(Plain).storage(storage), |event, rows| {
        let text = String::from_utf8(event.data().to_vec())?;
        Ok(if text.is_empty() { rows.delete(event.stream()) } else { rows.put(event.stream(), &text) }?)
    });
    view.unwrap()
}

fn say(events: &Events, stream: &str, text: &str) {
    events.append(stream, Expected::Any, [Event::new("said", text)]).unwrap();
}

fn keys<V: 'static>(rows: RowRange<String, V>) -> Vec<String> {
    rows.into_iter().map(|row| row.unwrap().0).collect()
}

/// Each event writes 1,000 rows of 1 KiB.
fn large(events: &Events, storage: StateStorage) -> TypedView<u32, Vec<u8>> {
    let view = events.view_with("v", Query::all(), ViewConfig::new(Plain).storage(storage), |event, rows| {
        Ok((0..1_000).try_for_each(|key| rows.put(key, &vec![event.version() as u8; 1_024]))?)
    });
    view.unwrap()
}

fn records_read(store: &Store) -> u64 {
    store.stats().topic(TOPIC).unwrap().total().read.records
}

#[test]
fn a_page_reads_nothing_of_the_history_and_few_pages_of_a_database() {
    for storage in storages() {
        let disk = SimDisk::new(1);
        let (store, events) = open(&disk);
        let view = large(&events, storage);
        for _ in 0..3 {
            say(&events, "s", "");
            view.update().unwrap();
            store.compact_now(TOPIC).unwrap();
        }
        let (records, reads) = (records_read(&store), disk.counts().reads);
        assert!(records >= 3_000, "{records}");
        assert_eq!(view.rows().after(500).take(10).unwrap()[9], (510, vec![3; 1_024]));
        assert_eq!(view.range(..100).rev().take(10).unwrap()[9].0, 90);
        assert_eq!(records_read(&store), records);
        assert!(disk.counts().reads - reads <= 24, "{}", disk.counts().reads - reads);
        assert!(view.rows().rev().into_iter().map(|row| row.unwrap().0).eq((0..1_000).rev()));
    }
}

#[test]
fn a_view_of_bytes_has_prefixes_and_ranges_too() {
    let (_, events) = open(&SimDisk::new(1));
    let view = events.view("v", Query::all(), |event, rows| {
        rows.put(event.stream(), event.data());
        Ok(())
    });
    let view = view.unwrap();
    ["room/7/b", "room/70", "room/7/a", "hall"].iter().for_each(|key| say(&events, key, "x"));
    assert_eq!(keys(view.prefix("room/7/")), ["room/7/a", "room/7/b"]);
    assert_eq!(keys(view.prefix("room/7/").after("a")), ["room/7/a", "room/7/b"]);
    assert_eq!(keys(view.prefix("room/7/").after("z").rev()), ["room/7/b", "room/7/a"]);
    assert_eq!(keys(view.range("hall"..="room/7/a")), ["hall", "room/7/a"]);
    // The same rows, with types.
    drop(view);
    assert_eq!(texts(&events, database()).get("hall").unwrap().unwrap(), "x");
}

#[test]
fn no_key_is_taken_for_the_position_of_the_view() {
    let (_, events) = open(&SimDisk::new(1));
    let view = events.view_with("v", Query::all(), ViewConfig::new(Plain), |event, rows| {
        Ok(rows.put(event.data().to_vec(), &true)?)
    });
    let view: TypedView<Vec<u8>, bool> = view.unwrap();
    let all = [&b"\xfe"[..], b"\xff", b"\xffposition", b"\xff\xff"].map(|key| (key.to_vec(), true));
    events.append("s", 0, all.iter().map(|(key, _)| Event::new("key", key.clone()))).unwrap();
    assert_eq!(view.rows().take(9).unwrap(), all);
    assert_eq!(view.prefix(b"\xff").take(9).unwrap(), all[1..]);
}

#[test]
fn keys_can_have_the_type_of_another_crate() {
    let (_, events) = open(&SimDisk::new(1));
    let view = events.view_with("v", Query::all(), ViewConfig::with_keys(Json, Json), |event, rows| {
        Ok(rows.put(event.stream().parse::<Ipv4Addr>()?, &(true, event.version()))?)
    });
    let view: TypedView<Ipv4Addr, (bool, u64)> = view.unwrap();
    say(&events, "127.0.0.1", "");
    assert_eq!(view.rows().take(9).unwrap(), [(Ipv4Addr::LOCALHOST, (true, 1))]);
}

#[test]
fn another_version_builds_the_view_again() {
    for storage in storages() {
        let (_, events) = open(&SimDisk::new(1));
        say(&events, "s", "");
        let calls = Arc::new(AtomicUsize::new(0));
        let open = |version: u32| -> TypedView<u32, bool> {
            let (calls, config) = (Arc::clone(&calls), ViewConfig::new(Json).storage(storage.clone()));
            let view = events.view_with("v", Query::all(), config.version(version), move |_, rows| {
                calls.fetch_add(1, Ordering::Relaxed);
                Ok(rows.put(version, &true)?)
            });
            view.unwrap()
        };
        let early = open(9);
        for (version, expected_calls) in [(0, 1), (0, 1), (2, 2), (2, 2), (1, 3)] {
            let view = open(version);
            // The version that was opened last counts, also before anything is stored.
            early.rows().take(9).unwrap_err();
            assert_eq!(view.rows().take(9).unwrap(), [(version, true)]);
            assert_eq!(calls.load(Ordering::Relaxed), expected_calls);
        }
    }
}

#[test]
fn a_row_of_another_type_is_an_error_that_names_it() {
    let (_, events) = open(&SimDisk::new(1));
    say(&events, "ada", "hello");
    texts(&events, StateStorage::memory()).update().unwrap();
    let view: TypedView<String, u64> =
        events.view_with("v", Query::all(), ViewConfig::new(Json), |_, _| Ok(())).unwrap();
    for error in [view.get("ada").unwrap_err(), view.rows().take(1).unwrap_err()] {
        assert!(
            matches!(error.kind(), ErrorKind::UndecodableRow { view, key, .. } if view == TOPIC && key == "ada")
        );
    }
    assert_eq!(view.rows().into_iter().map(|row| row.is_err()).collect::<Vec<_>>(), [true]);
}

#[test]
fn pages_include_changes_for_which_there_is_no_space() {
    let mut random = Random(seed());
    for storage in storages() {
        let disk = SimDisk::new(1);
        let (_, events) = open(&disk);
        let view = places(&events, storage);
        for _ in 0..4 {
            change(&events, &mut random, 20);
            view.update().unwrap();
            change(&events, &mut random, 20);
            disk.set_capacity(Some(used(&disk)));
            (0..5).for_each(|_| check_pages(&events, &view, &mut random));
            assert!(matches!(view.update().unwrap_err().kind(), ErrorKind::Full { .. }));
            disk.set_capacity(None);
        }
    }
}

#[test]
fn a_database_without_space_says_so_and_works_when_there_is_some() {
    let disk = SimDisk::new(1);
    let (_, events) = open(&disk);
    say(&events, "s", "");
    large(&events, StateStorage::memory()).update().unwrap();
    let view = large(&events, database());
    for free in [0, 200_000] {
        disk.set_capacity(Some(used(&disk) + free));
        let error = view.rows().take(1).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
        assert!(view.get(7).unwrap().is_some());
    }
    disk.set_capacity(None);
    assert_eq!(view.rows().into_iter().map(Result::unwrap).count(), 1_000);
}

/// Changes the view, and closes the store. Returns the file of the database.
fn run_once(disk: &SimDisk, dir: &str, random: &mut Random) -> Vec<u8> {
    let (store, events) = open_at(disk, dir, TopicConfig::default());
    change(&events, random, 50);
    check(&events, &places(&events, database()));
    store.close().unwrap();
    disk.read_file(FILE.replacen("/s", dir, 1)).unwrap()
}

#[test]
fn a_database_continues_where_it_was_and_is_built_again_if_it_is_damaged() {
    let (disk, mut random) = (SimDisk::new(1), Random(seed()));
    let file = run_once(&disk, "/s", &mut random);
    let read_at_start = |file: &[u8]| {
        disk.write_file(FILE, file).unwrap();
        let (store, events) = open(&disk);
        check(&events, &places(&events, database()));
        let read = records_read(&store);
        store.close().unwrap();
        read
    };
    let (continued, rebuilt) = (read_at_start(&file), read_at_start(b""));
    assert!(continued < rebuilt, "{continued} {rebuilt}");
    assert_eq!(read_at_start(&file[..file.len() / 3]), rebuilt);
    assert_eq!(read_at_start(&vec![7; file.len()]), rebuilt);
    let written: Vec<usize> = (0..file.len()).filter(|at| file[*at] != 0).collect();
    for _ in 0..cases(15, 500) {
        let (mut damaged, at) = (file.clone(), written[random.below(written.len() as u64) as usize]);
        damaged[at] ^= 1 << random.below(8);
        telling(|| format!("byte {at}"), || read_at_start(&damaged));
    }
}

#[test]
fn a_checkpoint_has_no_database_and_does_not_accept_that_of_its_source() {
    let (disk, mut random) = (SimDisk::new(1), Random(seed()));
    run_once(&disk, "/s", &mut random);
    let (store, _) = open(&disk);
    store.checkpoint("/copy").unwrap();
    store.close().unwrap();
    let copied = FILE.replacen("/s", "/copy", 1);
    assert!(disk.read_file(&copied).is_err());
    // Both grow, with other events.
    let newer = run_once(&disk, "/s", &mut random);
    for _ in 0..3 {
        disk.write_file(&copied, &newer).unwrap();
        run_once(&disk, "/copy", &mut random);
    }
}

#[test]
fn a_reader_and_verify_leave_the_database_alone_and_it_has_one_user() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), Random(seed()));
    let store = Store::open(dir.path()).unwrap();
    let events = Events::open(&store, "e").unwrap();
    let view = places(&events, database());
    let beside = Store::open_read_only(dir.path()).unwrap();
    let of_reader = Events::open(&beside, "e").unwrap();
    let reader = places(&of_reader, database());
    for _ in 0..2 {
        change(&events, &mut random, 20);
        view.update().unwrap();
        check(&events, &reader);
    }
    let newer = ViewConfig::<Place, u64>::new(Json).version(1);
    let refused = of_reader.view_with("v", Query::all(), newer, |_, _| Ok(())).unwrap_err();
    assert!(refused.to_string().contains("another version"), "{refused}");

    let second = places(&events, database());
    change(&events, &mut random, 20);
    check(&events, &second);
    check(&events, &view);
    drop(view);
    check(&events, &second);
    store.close().unwrap();
    assert!(Store::verify(dir.path()).unwrap().is_sound());
    // A broker refuses directories that are no partitions, and ignores unknown files.
    assert!(dir.path().join("e.view.v-0/logstead-state").is_file());
}

fn has(disk: &SimDisk, text: &str) -> bool {
    disk.read_file(FILE).unwrap().windows(text.len()).any(|window| window == text.as_bytes())
}

#[test]
fn after_an_erasure_the_database_has_no_trace_of_deleted_rows() {
    let disk = SimDisk::new(1);
    let (_, events) = open(&disk);
    let view = texts(&events, database());
    say(&events, "ada", "allergic to nuts");
    say(&events, "bob", "likes pears");
    view.update().unwrap();
    assert!(has(&disk, "allergic"));
    say(&events, "ada", "");
    view.update().unwrap();
    events.erase(["ada"]).unwrap();
    assert_eq!(keys(view.rows()), ["bob"]);
    assert!(has(&disk, "pears") && !has(&disk, "allergic"));
}

#[test]
fn the_database_of_an_encrypted_view_has_no_value_and_returns_no_forgotten_row() {
    let disk = SimDisk::new(1);
    let vault = Store::options().disk(&disk).keyring(Key::from_bytes([1; 32])).open("/vault").unwrap();
    let subjects = SubjectKeys::open(&vault).unwrap();
    let store = Store::options().disk(&disk).keyring(subjects.clone()).open("/s").unwrap();
    let events = Events::open_with(&store, "e", TopicConfig::default().encrypted()).unwrap();
    let view = texts(&events, database());
    ["ada", "bob", "eve"].iter().for_each(|name| say(&events, name, "allergic to nuts"));
    assert_eq!(view.rows().take(1).unwrap(), [("ada".to_owned(), "allergic to nuts".to_owned())]);
    assert!(has(&disk, "eve") && !has(&disk, "allergic"));
    subjects.forget("ada").unwrap();
    assert_eq!(view.rows().take(2).unwrap().len(), 2);
    assert_eq!(keys(view.rows()), ["bob", "eve"]);
}

#[test]
fn after_a_power_cut_at_any_operation_a_database_has_the_rows_of_the_log() {
    let (disk, mut random) = (SimDisk::new(seed()), Random(seed()));
    let config = TopicConfig::default().durability(Durability::PageCache);
    let (_store, events) = open_at(&disk, "/s", config.clone());
    disk.record_states(true);
    for _ in 0..3 {
        change(&events, &mut random, 10);
        places(&events, database()).update().unwrap();
    }
    let points = disk.crash_points();
    for point in sample(&points, 8) {
        for disk in point.states(cases(1, 10), seed()).chain([point.killed(1)]) {
            // A restart takes time. With the old timestamp, a new event could equal the lost one at its position, and
            // the view would not notice the loss: see `Events::view`.
            let (_, events) = open_after(1_000, &disk, "/s", config.clone());
            change(&events, &mut random, 10);
            telling(|| format!("operation {}", point.op()), || check(&events, &places(&events, database())));
        }
    }
}

const DIR: &str = "LOGSTEAD_ORDERED_DIR";

/// This is not a test. It is the process that commits its database again and again until it is killed.
#[test]
#[ignore = "the child process of the next test"]
fn writer() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let events = Events::open(&Store::open(dir).unwrap(), "e").unwrap();
    let mut random = Random(u64::from(std::process::id()));
    std::io::stdout().write_all(CHILD_BEGINS).unwrap();
    loop {
        change(&events, &mut random, 5);
        places(&events, database()).update().unwrap();
        // The line break flushes the output.
        std::io::stdout().write_all(b"\n").unwrap();
    }
}

#[test]
fn after_a_kill_a_database_has_the_rows_of_the_log() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), Random(seed()));
    for _ in 0..cases(3, 100) {
        let more = Duration::from_micros(random.below(20_000));
        run_and_kill(writer, &[(DIR, dir.path().display().to_string())], 2, more);
        let store = Store::open(dir.path()).unwrap();
        let events = Events::open(&store, "e").unwrap();
        check(&events, &places(&events, database()));
        store.close().unwrap();
    }
}

#[test]
fn a_page_begins_after_a_borrowed_key_also_in_a_clone_of_the_view() -> logstead::Result<()> {
    let (_store, events) = open(&SimDisk::new(1));
    let view: TypedView<u64, String> =
        events.view_with("v", Query::all(), ViewConfig::new(Json), |event, rows| {
            Ok(rows.put(event.version(), &event.kind().to_owned())?)
        })?;
    let clone = view.clone();
    events.append("s", 0, ["a", "b", "c"].map(|kind| Event::new(kind, "")))?;
    for handle in [view, clone] {
        let first_page = handle.range(1_u64..).take(1)?;
        let (last_key, _) = &first_page[0];
        assert_eq!(handle.range(1_u64..).after(last_key).take(1)?, [(2, "b".to_owned())]);
    }
    Ok(())
}
