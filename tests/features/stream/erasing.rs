//! Erased records and forgotten subjects leave the tables of applications.

use std::time::Duration;

use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Event, Events};
use logstead::state::StateStorage;
use logstead::stream::{AppConfig, Builder, RunningApp, Tumbling};
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, ErrorKind, Result, Store, TopicConfig};

use super::{DIR, caught_up, once, run, send, values};

const NAMES: [(&str, &str, i64); 2] = [("7", "Ada", 1), ("8", "Bob", 1)];

/// Has the name of each customer, and all names in one row. It copies the names to the topic `out`.
fn start(store: &Store, config: AppConfig) -> RunningApp {
    let app = Builder::new("app");
    app.table::<String, String>("in").named("names").to_stream().to("out");
    let names = app.stream::<String, String>("in").group_by(|_, _| "all".to_owned());
    names.reduce(|all, one| format!("{all}{one}")).named("list");
    run(app, store, config)
}

fn rows(running: &RunningApp, table: &str) -> Vec<String> {
    Vec::from_iter(
        running.table::<String, String>(table).unwrap().rows().unwrap().into_iter().map(|row| row.value),
    )
}

/// Returns the files of the application that have this text.
fn files_with(disk: &SimDisk, text: &str) -> Vec<String> {
    let mut files = crate::common::search::files_with(disk, text);
    files.retain(|file| file.contains("app-"));
    files
}

fn store_with(disk: &SimDisk, input: TopicConfig) -> Result<Store> {
    let store = Store::options().disk(disk).open(DIR)?;
    store.create_topic("in", input)?;
    store.create_topic("out", TopicConfig::keep_all())?;
    Ok(store)
}

fn erase_7(store: &Store) -> Result<u64> {
    store.erase_records("in", |record| record.key() == Some(b"7"))
}

#[track_caller]
fn assert_names_list<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.unwrap_err();
    let ErrorKind::CopiesRemain { topics, .. } = error.kind() else { panic!("{error}") };
    assert_eq!(topics, &["app-list-changelog"]);
}

#[test]
fn tables_are_built_again_without_erased_records_and_repeat_no_result() -> Result<()> {
    for (is_running, storage) in [(false, StateStorage::memory()), (true, StateStorage::database(1 << 20))] {
        let disk = SimDisk::new(1);
        let store = store_with(&disk, TopicConfig::keep_all().partitions(2))?;
        send(&store, "in", &NAMES);
        let start = || start(&store, once().storage(storage.clone()));
        let running = Some(start()).filter(|_| is_running);
        assert_eq!(erase_7(&store)?, 1);
        assert_eq!(files_with(&disk, "Ada"), [""; 0]);
        let running = running.unwrap_or_else(start);
        assert_eq!([rows(&running, "names"), rows(&running, "list")], [["Bob"]; 2]);
        send(&store, "in", &[("9", "Eve", 2)]);
        caught_up(&running);
        assert_eq!(rows(&running, "list"), ["BobEve"]);
        running.stop()?;
        assert_eq!(Vec::from_iter(values(&store, "out").into_values()), [["Ada"], ["Bob"], ["Eve"]]);
    }
    Ok(())
}

#[test]
fn an_application_outlives_many_erasures_in_a_row() -> Result<()> {
    let store = store_with(&SimDisk::new(1), TopicConfig::keep_all())?;
    let keys = Vec::from_iter((0..12).map(|number| number.to_string()));
    send(&store, "in", &Vec::from_iter(keys.iter().map(|key| (key.as_str(), "x", 1))));
    let running = start(&store, once());
    for key in &keys[2..] {
        store.erase_records("in", |record| record.key() == Some(key.as_bytes()))?;
    }
    assert_eq!(rows(&running, "list"), ["xx"]);
    running.stop()
}

#[test]
fn a_table_that_cannot_be_built_again_loses_the_erased_keys_or_is_named() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = store_with(&disk, TopicConfig::default().retention(Duration::MAX))?;
    send(&store, "in", &[("6", "Tom", 1)]);
    send(&store, "in", &NAMES);
    let running = start(&store, once().storage(StateStorage::database(1 << 20)));
    store.delete_records("in", 0, 1)?;
    assert_names_list(erase_7(&store));
    assert_eq!([rows(&running, "names"), rows(&running, "list")], [&["Tom", "Bob"][..], &["TomAdaBob"]]);
    assert!(files_with(&disk, "Ada").iter().all(|file| file.contains("app-list-")));

    // Only the tables have what is left of this customer.
    let error = store.erase_records("in", |record| record.key() == Some(b"6")).unwrap_err();
    assert!(error.to_string().contains("app-names-changelog"), "{error}");
    running.stop()
}

#[test]
fn windows_that_an_erased_record_has_closed_are_not_emitted_again() -> Result<()> {
    const MINUTE: i64 = 60_000;
    for is_suppressed in [false, true] {
        let store = store_with(&SimDisk::new(1), TopicConfig::keep_all())?;
        let app = Builder::new("app");
        let hours = app.stream::<String, String>("in").group_by_key().windowed_by(Tumbling::of_minutes(60));
        let counts = if is_suppressed {
            hours.count().named("counts").suppress_until_window_closes()
        } else {
            hours.emit_on_window_close().count().named("counts")
        };
        counts.to_stream().flatten().map(|window, count| (window.key.clone(), count.to_string())).to("out");
        send(&store, "in", &[("8", "Bob", MINUTE), ("7", "Ada", 70 * MINUTE)]);
        let running = run(app, &store, once());
        assert_eq!(erase_7(&store)?, 1);
        send(&store, "in", &[("9", "Eve", 80 * MINUTE)]);
        caught_up(&running);
        running.stop()?;
        assert_eq!(Vec::from_iter(values(&store, "out").into_values()), [["1"]]);
    }
    Ok(())
}

#[test]
fn an_application_that_erases_in_its_own_input_gets_past_the_request() -> Result<()> {
    let store = store_with(&SimDisk::new(1), TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))?;
    store.create_topic("requests", TopicConfig::keep_all())?;
    send(&store, "in", &NAMES);
    let app = Builder::new("app");
    app.table::<String, String>("in").named("names");
    let erasing = store.clone();
    app.stream::<String, String>("requests").for_each(move |_, _| {
        erase_7(&erasing).unwrap();
    });
    let running = run(app, &store, once());
    send(&store, "requests", &[("7", "erase", 2)]);
    caught_up(&running);
    assert_eq!(rows(&running, "names"), ["Bob"]);
    running.stop()
}

#[test]
fn the_tables_of_a_topic_that_was_created_again_are_named_and_keep_the_other_rows() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = store_with(&disk, TopicConfig::keep_all())?;
    send(&store, "in", &NAMES);
    start(&store, once()).stop()?;
    store.delete_topic("in")?;
    store.create_topic("in", TopicConfig::keep_all())?;
    send(&store, "in", &[("9", "Eve", 2)]);
    for key in ["7", "9"] {
        let error = store.erase_records("in", |record| record.key() == Some(key.as_bytes())).unwrap_err();
        assert!(error.to_string().contains("app-names-changelog"), "{error}");
    }
    assert!(files_with(&disk, "Bob").iter().any(|file| file.contains("app-names-")));
    Ok(())
}

#[test]
fn erased_events_leave_the_tables_that_follow_an_event_store() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open(DIR)?;
    store.create_topic("out", TopicConfig::keep_all())?;
    let events = Events::open(&store, "in")?;
    for (stream, name) in [("7", "Ada"), ("8", "Bob"), ("8", "Eve")] {
        events.append(stream, logstead::events::Expected::Any, [Event::new("named", name).tag(name)])?;
    }
    let running = start(&store, once());
    events.erase(["7"])?;
    events.erase_tagged(["Eve"])?;
    assert_eq!([rows(&running, "names"), rows(&running, "list")], [["Bob"]; 2]);
    assert_eq!([files_with(&disk, "Ada"), files_with(&disk, "Eve")], [[""; 0]; 2]);
    running.stop()
}

fn encrypted_store(input: TopicConfig) -> Result<(SubjectKeys, logstead::StoreOptions, Store)> {
    let options = Store::options().disk(&SimDisk::new(1));
    let keys = SubjectKeys::open(&options.clone().keyring(Key::from_bytes([7; 32])).open("/vault")?)?;
    let options = options.keyring(keys.clone());
    let store = options.clone().open(DIR)?;
    store.create_topic("in", input.encrypted())?;
    store.create_topic("out", TopicConfig::keep_all().encrypted())?;
    send(&store, "in", &NAMES);
    Ok((keys, options, store))
}

#[test]
fn a_forgotten_subject_leaves_the_rows_of_other_keys() -> Result<()> {
    for closed in ["nothing", "the application", "the store"] {
        let (keys, options, mut store) = encrypted_store(TopicConfig::keep_all())?;
        let running = Some(start(&store, once())).filter(|_| closed == "nothing");
        if closed == "the store" {
            store.close()?;
            keys.forget("7")?;
            store = options.clone().open(DIR)?;
        } else {
            keys.forget("7")?;
        }
        assert!(running.is_some() || store.topic("app-list-changelog").is_err());
        let running = running.unwrap_or_else(|| start(&store, once()));
        assert_eq!([rows(&running, "names"), rows(&running, "list")], [["Bob"]; 2], "with {closed} closed");
        running.stop()?;

        // The new table is as new as the deletion.
        store.close()?;
        options.open(DIR)?.topic("app-list-changelog")?;
    }
    Ok(())
}

#[test]
fn the_row_of_a_forgotten_subject_does_not_return_from_the_records_of_others() -> Result<()> {
    let (keys, _, store) = encrypted_store(TopicConfig::keep_all())?;
    let running = start(&store, once());
    keys.forget("all")?;
    assert_eq!(rows(&running, "list"), [""; 0]);
    running.stop()?;
    assert!(!keys.contains("all")?);
    Ok(())
}

#[test]
fn forget_names_a_regrouped_table_that_cannot_be_built_again() -> Result<()> {
    let (keys, _, store) = encrypted_store(TopicConfig::default().retention(Duration::MAX))?;
    let running = start(&store, once());
    assert_names_list(keys.forget("7"));
    assert!(!keys.contains("7")?);
    assert_eq!([rows(&running, "names"), rows(&running, "list")], [["Bob"], ["AdaBob"]]);
    running.stop()
}
