//! Tables in the database have the rows of tables in memory, whatever has happened to the file.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use logstead::clock::ManualClock;
use logstead::codec::Plain;
use logstead::encryption::Key;
use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig};
use logstead::pool::{HandlerError, OnError};
use logstead::state::StateStorage;
use logstead::stream::{
    self, AppConfig, Builder, Every, Output, Processor, RunningApp, StateStore, Tumbling, Windowed,
};
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Store, TopicConfig};

use super::{DIR, PATIENCE, count, counter, next_failure, once, run, send, with_topics};
use crate::common::{cases, manual, sample, seed, telling, used};

const CHANGELOG: &str = "app-counts-changelog";
const FILE: &str = "/data/app-counts-changelog-0/logstead-state";

fn database() -> AppConfig {
    once().storage(StateStorage::database(1 << 20))
}

fn open(disk: &SimDisk, dir: &str) -> Store {
    let options = manual(&ManualClock::new(1_700_000_000_000)).keyring(Key::from_bytes([1; 32]));
    options.disk(disk).open(dir).unwrap()
}

fn send_keys(store: &Store, keys: impl IntoIterator<Item = String>) {
    let keys: Vec<String> = keys.into_iter().collect();
    send(store, "in", &keys.iter().map(|key| (key.as_str(), "", 0)).collect::<Vec<_>>());
}

fn counts(running: &RunningApp) -> Vec<(String, u64)> {
    let rows = running.table::<String, u64>("counts").unwrap().rows().unwrap();
    rows.into_iter().map(|row| (row.key, row.value)).collect()
}

fn check(store: &Store, config: AppConfig) {
    let mut expected = BTreeMap::new();
    expected.extend(super::values(store, "in").into_iter().map(|(key, values)| (key, values.len() as u64)));
    let running = run(counter(), store, config);
    assert_eq!(counts(&running), Vec::from_iter(expected));
    running.stop().unwrap();
}

#[test]
fn an_application_refuses_two_places_for_its_rows() {
    let own = |config: AppConfig| config.state_store(|_, _| Ok(OwnStore::default()));
    let storage = || StateStorage::memory().allow_plain_values();
    for config in [own(AppConfig::default().storage(storage())), own(AppConfig::default()).storage(storage())]
    {
        let app = Builder::new("app");
        app.stream::<String, String>("in").to("out");
        let error = app.start_with(&super::store(&[("in", 1), ("out", 1)]), config).err().unwrap();
        assert!(error.to_string().contains("AppConfig::state_store"), "{error}");
    }
}

#[test]
fn a_table_larger_than_its_memory_continues_without_reading_its_changelog() {
    let disk = SimDisk::new(1);
    let store = with_topics(open(&disk, DIR), &[("in", 1)]);
    send_keys(&store, (0..1_500).map(|n| format!("{:1000}", n % 1_200)));
    check(&store, database());
    let read_by_start = || {
        let read = || store.stats().topic(CHANGELOG).unwrap().total().read.records;
        let before = read();
        check(&store, database());
        read() - before
    };
    assert!(read_by_start() < 10);
    disk.write_file(FILE, b"damaged").unwrap();
    assert!(read_by_start() >= 1_200);
}

#[test]
fn a_database_follows_runs_in_memory_resets_and_restores() {
    let disk = SimDisk::new(1);
    let store = with_topics(open(&disk, DIR), &[("in", 1)]);
    let step = |store: &Store, key: &str, config: AppConfig| {
        send_keys(store, [key.to_owned(), "all".to_owned()]);
        check(store, config);
    };
    step(&store, "a", database());
    store.checkpoint("/copy").unwrap();
    step(&store, "b", database());
    let newer = disk.read_file(FILE).unwrap();
    step(&store, "c", once());
    step(&store, "d", database());
    stream::reset(&store, "app").unwrap();
    step(&store, "e", database());

    // The copy grows beyond the position of the source's database, with other records.
    let copy = open(&disk, "/copy");
    step(&copy, "x", once());
    step(&copy, "y", once());
    disk.write_file(FILE.replace(DIR, "/copy"), newer).unwrap();
    step(&copy, "z", database());
}

#[test]
fn windows_in_several_partitions_have_the_rows_that_they_have_in_memory() {
    let rows = [once(), database()].map(|config| {
        let (store, mut rows) = (super::store(&[("in", 2)]), Vec::new());
        for start in [0, 100_000, 200_000] {
            let times = (start..start + 100_000).step_by(5_000);
            send(
                &store,
                "in",
                &times.map(|time| (["a", "b", "d"][time as usize % 3], "", time)).collect::<Vec<_>>(),
            );
            let app = Builder::new("app");
            let grouped = app.stream::<String, String>("in").group_by_key();
            let _ = grouped.windowed_by(Tumbling::of_minutes(1).grace_ms(0)).count().named("counts");
            let running = run(app, &store, config.clone());
            rows.push(running.table::<Windowed<String>, u64>("counts").unwrap().rows().unwrap());
            running.stop().unwrap();
        }
        rows
    });
    assert!(!rows[0][2].is_empty());
    assert_eq!(rows[0], rows[1]);
}

#[test]
fn after_a_kill_or_a_power_cut_at_any_operation_each_record_counts_once() {
    let disk = SimDisk::new(seed());
    let store = with_topics(open(&disk, DIR), &[("in", 1)]);
    disk.record_states(true);
    for key in ["a", "b"] {
        send_keys(&store, [key.to_owned(), "all".to_owned()]);
        check(&store, database());
    }
    let points = disk.crash_points();
    for point in sample(&points, 16) {
        for disk in point.states(cases(1, 5), seed()).chain([point.killed(1)]) {
            telling(|| format!("operation {}", point.op()), || check(&open(&disk, DIR), database()));
        }
    }
}

#[test]
fn without_space_for_its_database_an_application_waits_and_loses_nothing() {
    let disk = SimDisk::new(1);
    let store = with_topics(open(&disk, DIR), &[("in", 1)]);
    send_keys(&store, ["a".to_owned()]);
    check(&store, once());
    disk.set_capacity(Some(used(&disk) + 10_000));
    let running = counter().start_with(&store, database()).unwrap();
    let error = next_failure(&store);
    assert!(matches!(error.kind(), ErrorKind::Full { .. }), "{error}");
    disk.set_capacity(None);
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    running.stop().unwrap();
    check(&store, database());
}

#[test]
fn the_tables_of_an_encrypted_input_reach_a_database_only_if_allowed_and_only_while_it_runs() {
    let disk = SimDisk::new(1);
    let store = open(&disk, DIR);
    store.create_topic("in", TopicConfig::keep_all().encrypted()).unwrap();
    send_keys(&store, ["a".to_owned()]);
    let refused = counter().start_with(&store, database()).err().unwrap();
    assert!(refused.to_string().contains("allow_plain_values"), "{refused}");
    for _ in 0..2 {
        assert!(disk.read_file(FILE).is_err());
        let running = run(counter(), &store, once().storage(StateStorage::database(0).allow_plain_values()));
        assert_eq!(count(&running, "counts", "a"), Some(1));
        assert!(disk.read_file(FILE).is_ok());
        running.stop().unwrap();
    }
}

/// A table and a view have counted the keys `k000` to `k199`, and in a second run `k199` again.
#[test]
fn databases_of_3196f112_continue_or_are_built_again_if_a_compaction_has_removed_their_position() {
    const VIEW: &str = "e.view.v";
    for (folder, is_compacted) in [("closed", false), ("killed", false), ("closed", true), ("killed", true)] {
        let store = open(&super::old::disk_of_3196f112(folder), DIR);
        let events = Events::open(&store, "e").unwrap();
        // After a kill the index by key reads this topic too, which is not to be counted.
        store.topic(VIEW).unwrap().partition(0).unwrap().of_key("k000", ..).unwrap().for_each(drop);
        let read = || [CHANGELOG, VIEW].map(|topic| store.stats().topic(topic).unwrap().total().read.records);
        // Returns how many records were read of the two topics.
        let step = |storage: fn() -> StateStorage| {
            let before = read();
            send_keys(&store, ["k199".to_owned()]);
            check(&store, once().storage(storage()));
            events.append("k199", Expected::Any, [Event::new("said", "")]).unwrap();
            let view: TypedView<String, u64> = events
                .view_with("v", Query::all(), ViewConfig::new(Plain).storage(storage()), |event, rows| {
                    let count = rows.get(event.stream())?.unwrap_or(0);
                    Ok(rows.put(event.stream(), &(count + 1))?)
                })
                .unwrap();
            view.update().unwrap();
            let rows = view.rows().take(300).unwrap();
            assert_eq!(rows.len(), 200);
            assert!(rows.iter().all(|(stream, count)| events.version(stream).unwrap() == *count));
            [0, 1].map(|topic| read()[topic] - before[topic])
        };
        let database = || StateStorage::database(1 << 20);
        if is_compacted {
            step(StateStorage::memory);
            [CHANGELOG, VIEW].iter().for_each(|topic| drop(store.compact_now(topic).unwrap()));
            step(database);
        }
        // The view names no version, so the first run of this build computes it again.
        let [of_table, _] = step(database);
        assert!(of_table < 100, "{folder}, {is_compacted}: {of_table}");
        // This run finds the position in the large batch of that rebuild, and so reads all of it.
        step(database);
        let read = step(database);
        assert!(read.iter().all(|records| *records < 100), "{folder}, {is_compacted}: {read:?}");
    }
}

/// A database of the program that outlasts an application, and has only the methods that are required.
#[derive(Clone, Default)]
struct OwnStore(Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>);

const UNREADABLE_KEY: &str = "unreadable";

impl StateStore for OwnStore {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool, HandlerError> {
        if key == UNREADABLE_KEY.as_bytes() {
            return Err("a bad sector".into());
        }
        Ok(self.0.lock().unwrap().get(key).map(|row| value.extend(row)).is_some())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), HandlerError> {
        self.0.lock().unwrap().insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), HandlerError> {
        self.0.lock().unwrap().remove(key);
        Ok(())
    }

    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), HandlerError> {
        let _ = self.0.lock().unwrap().range(from.to_vec()..).all(|(key, value)| visit(key, value));
        Ok(())
    }
}

#[test]
fn a_store_of_the_program_without_a_position_is_emptied_and_filled_from_the_changelog() {
    let store = super::store(&[("in", 1)]);
    let own = OwnStore::default();
    let rows = Arc::clone(&own.0);
    let config = once().state_store(move |_, _| Ok(own.clone()));
    send_keys(&store, ["a", "b", "a"].map(str::to_owned));
    check(&store, config.clone());
    let row = rows.lock().unwrap().remove(&b"a"[..]).unwrap();
    rows.lock().unwrap().insert(b"stale".to_vec(), row);
    check(&store, config);
}

#[test]
fn a_row_that_a_timer_cannot_read_stops_even_an_application_that_skips_failures() {
    struct Reads;
    impl Processor<String, String> for Reads {
        type Key = String;
        type Value = u64;

        fn process(&mut self, _: &String, _: &String, _: i64, _: &mut Output<'_, String, u64>) {}

        fn punctuate(&mut self, now_ms: i64, output: &mut Output<'_, String, u64>) {
            let total = output.get(&UNREADABLE_KEY.to_owned()).unwrap_or(0);
            output.send("total".to_owned(), total, now_ms);
        }
    }
    let store = super::store(&[("in", 1), ("out", 1)]);
    send(&store, "in", &[("a", "v", 1)]);
    let app = Builder::new("app");
    app.stream("in").process(Every::stream_ms(10), || Reads).to("out");
    let config = AppConfig::default().on_error(OnError::Skip).state_store(|_, _| Ok(OwnStore::default()));
    let error = app.start_with(&store, config).unwrap().wait_caught_up(PATIENCE).unwrap_err().to_string();
    assert!(error.contains("a timer") && error.contains("cannot be used: a bad sector"), "{error}");
    assert!(super::values(&store, "out").is_empty(), "the row was taken for a missing one");
}
