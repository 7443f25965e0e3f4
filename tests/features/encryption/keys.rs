//! Wrong keys, lost keys, and the change of keys.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::encryption::{Key, KeyId, KeyLookup, Keyring, KeyringError, LostKeys, SubjectKeys};
use logstead::events::{Event, Events, Query, RecordedEvent, Rows};
use logstead::stream::Builder;
use logstead::testing::SimDisk;
use logstead::{Acks, ErrorKind, Record, Result, Store, TopicConfig};

const DIR: &str = "/data";

fn key(number: u8) -> Key {
    Key::from_bytes([number; 32])
}

fn open(disk: &SimDisk, keyring: impl Keyring) -> Store {
    Store::options().disk(disk).keyring(keyring).open(DIR).unwrap()
}

fn notes(store: &Store) {
    store.open_topic("notes", TopicConfig::keep_all().partitions(2).encrypted()).unwrap();
}

fn write(store: &Store, partition: i32) -> Result<()> {
    let record = Record::to("notes").key("k").value("a note");
    store.topic("notes")?.partition(partition)?.append([record], None, Acks::All).map(drop)
}

#[test]
fn a_wrong_key_writes_nothing_whatever_the_topic_has() {
    for case in ["new", "written", "emptied", "without its file", "with a damaged file", "restored"] {
        let disk = SimDisk::new(1);
        let store = open(&disk, key(1));
        notes(&store);
        if !["new", "restored"].contains(&case) {
            write(&store, 1).unwrap();
        }
        if case == "emptied" {
            store.delete_records("notes", 1, -1).unwrap();
        }
        store.checkpoint("/copy").unwrap();
        store.close().unwrap();
        match case {
            "without its file" => disk.write_file("/data/notes-0/logstead-keys", "").unwrap(),
            "with a damaged file" => disk.rot("/data/notes-0/logstead-keys", 20, 1).unwrap(),
            _ => {}
        }
        let dir = if case == "restored" { "/copy" } else { DIR };
        let store = Store::options().disk(&disk).keyring(key(2)).open(dir).unwrap();
        let producer = store.producer().unwrap();
        let sent = producer.send(Record::to("notes").partition(0).value("v")).unwrap().wait().map(drop);
        for refused in [write(&store, 0), write(&store, 1), sent] {
            let error = refused.unwrap_err();
            let ErrorKind::WrongKey { key: named, .. } = error.kind() else { panic!("{case}: {error}") };
            assert_eq!(*named, key(1).id().to_string());
        }
        store.reencrypt_all().unwrap_err();
        assert!(!store.keys_in_use().unwrap().contains_key(&key(2).id()), "{case}");
        drop((producer, store));
        write(&Store::options().disk(&disk).keyring(key(1)).open(dir).unwrap(), 0).unwrap();
    }
}

#[test]
fn a_wrong_vault_gets_no_keys_and_writes_no_events() {
    let disk = SimDisk::new(1);
    let append = |vault: &str| {
        let keys =
            SubjectKeys::open(&Store::options().disk(&disk).keyring(key(1)).open(vault).unwrap()).unwrap();
        let events =
            Events::open_with(&open(&disk, keys.clone()), "shop", TopicConfig::default().encrypted());
        (events.unwrap().append(vault, 0, [Event::new("came", "")]), keys.contains(vault).unwrap())
    };
    append("/vault").0.unwrap();
    let (refused, has_key) = append("/another");
    assert!(matches!(refused.unwrap_err().kind(), ErrorKind::WrongKey { .. }) && !has_key);
}

#[test]
fn a_topic_accepts_its_new_key_alone_and_after_reencrypt_no_longer_the_old_one() {
    let disk = SimDisk::new(1);
    notes(&open(&disk, key(1)));
    write(&open(&disk, key(1)), 0).unwrap();
    write(&open(&disk, vec![key(2), key(1)]), 1).unwrap();
    write(&open(&disk, key(2)), 0).unwrap();
    open(&disk, vec![key(3), key(2), key(1)]).reencrypt("notes").unwrap();
    assert!(matches!(write(&open(&disk, key(2)), 0).unwrap_err().kind(), ErrorKind::WrongKey { .. }));
    write(&open(&disk, key(3)), 0).unwrap();
}

#[test]
fn readers_continue_after_the_records_of_a_lost_key() {
    let disk = SimDisk::new(1);
    notes(&open(&disk, key(1)));
    for keys in [vec![key(1)], vec![key(2), key(1)], vec![key(1)]] {
        write(&open(&disk, keys), 0).unwrap();
    }
    let erased = |store: Store| -> Result<Vec<bool>> {
        let mut erased = Vec::new();
        for records in store.topic("notes")?.partition(0)?.scan(0) {
            erased.extend(records?.iter().map(|record| record.is_erased()));
        }
        Ok(erased)
    };
    assert!(matches!(
        erased(open(&disk, key(1))).unwrap_err().kind(),
        ErrorKind::KeyNotFound { offset: 1, .. }
    ));
    assert_eq!(erased(open(&disk, LostKeys::new(key(1), [key(2).id()]))).unwrap(), [false, true, false]);
    assert_eq!(erased(open(&disk, LostKeys::new(vec![key(1), key(2)], [key(2).id()]))).unwrap(), [false; 3]);
}

#[test]
fn a_new_key_reaches_views_and_changelogs_and_the_keys_in_use_show_it() {
    let disk = SimDisk::new(1);
    let run = |store: &Store| {
        let events = Events::open_with(store, "shop", TopicConfig::default().encrypted()).unwrap();
        events.append("order", logstead::events::Expected::Any, [Event::new("placed", "")]).unwrap();
        let apply = |event: &RecordedEvent, rows: &mut Rows| {
            rows.put(event.stream(), event.kind());
            Ok(())
        };
        assert_eq!(events.view("last", Query::all(), apply).unwrap().all().unwrap().len(), 1);
        let app = Builder::new("post");
        app.stream::<String, String>("notes").group_by_key().count().named("counts");
        let running = app.start(store).unwrap();
        assert!(running.wait_caught_up(Duration::from_secs(60)).unwrap());
        assert_eq!(running.table::<String, u64>("counts").unwrap().get(&"k".to_owned()).unwrap(), Some(1));
        running.stop().unwrap();
    };
    let store = open(&disk, key(1));
    notes(&store);
    write(&store, store.topic("notes").unwrap().partition_for_key("k")).unwrap();
    run(&store);
    store.checkpoint("/copy").unwrap();
    store.close().unwrap();
    let in_use = |dir: &str| Store::options().disk(&disk).open_read_only(dir).unwrap().keys_in_use().unwrap();
    let topics = in_use(DIR).remove(&key(1).id()).unwrap();
    for name in ["notes", "post-counts-changelog", "shop", "shop.view.last"] {
        assert!(topics.contains(&name.to_owned()), "{name} in {topics:?}");
    }

    let store = open(&disk, vec![key(2), key(1)]);
    store.reencrypt("shop").unwrap();
    assert_eq!(store.keys_in_use().unwrap()[&key(1).id()], ["notes"]);
    store.close().unwrap();
    let store = open(&disk, vec![key(3), key(2), key(1)]);
    store.reencrypt_all().unwrap();
    store.checkpoint("/copy").unwrap();
    store.close().unwrap();
    for dir in [DIR, "/copy"] {
        assert_eq!(in_use(dir).into_iter().collect::<Vec<_>>(), [(key(3).id(), topics.clone())]);
    }
    run(&open(&disk, key(3)));
    disk.rot("/data/shop-0/00000000000000000000.log", 80, 1).unwrap();
    assert!(open(&disk, key(3)).keys_in_use().unwrap_err().is_corrupt());
}

#[test]
fn a_kill_during_reencrypt_leaves_every_record_readable_without_a_recovery() {
    let disk = SimDisk::new(1);
    let keys = |newest: u8| (1..=newest).rev().map(key).collect::<Vec<_>>();
    let store = open(&disk, keys(1));
    notes(&store);
    write(&store, 0).unwrap();
    let producer = store.producer().unwrap();
    let aborted = producer.begin().unwrap();
    aborted.send(Record::to("notes").partition(0).value("aborted")).unwrap().wait().unwrap();
    drop((aborted, producer));
    store.close().unwrap();
    // From now on the segment has a digest, and each new version of it has the same length.
    open(&disk, keys(2)).reencrypt("notes").unwrap();
    let store = open(&disk, keys(3));
    disk.record_states(true);
    store.reencrypt("notes").unwrap();
    for point in disk.crash_points() {
        let killed = point.killed(1);
        let options = || Store::options().disk(&killed).keyring(keys(3));
        options().open_read_only(DIR).unwrap().checkpoint("/copy").unwrap();
        for dir in [DIR, "/copy"] {
            let partition =
                options().open_read_only(dir).unwrap().topic("notes").unwrap().partition(0).unwrap();
            let committed = partition.isolation_level(logstead::IsolationLevel::ReadCommitted);
            let records: Result<usize> = committed.scan(0).map(|records| Ok(records?.len())).sum();
            assert_eq!(
                records.map_err(|error| error.to_string()),
                Ok(1),
                "{dir} after operation {}",
                point.op()
            );
        }
    }
}

#[test]
fn timers_and_named_producers_accept_exactly_the_records_that_fit_after_their_encryption() {
    let clock = logstead::clock::ManualClock::new(1_800_000_000_000);
    let options = Store::options().disk(&SimDisk::in_memory()).clock(clock.clone());
    let store = options.keyring(key(1)).open(DIR).unwrap();
    store.open_topic("t", TopicConfig::keep_all().max_message_bytes(2_000).encrypted()).unwrap();
    let timers = store.timers_with("later", TopicConfig::default().encrypted()).unwrap();
    let named = store.producer_with(logstead::ProducerConfig::default().producer_name("n")).unwrap();
    let mut fitting = 0;
    for size in 1_870..1_910 {
        let value = vec![7; size];
        let record = || Record::to("t").value(&value);
        let fits = store.producer().unwrap().send_all([record()]).is_ok();
        assert_eq!(named.send(record()).is_ok(), fits, "{size} bytes");
        let set = timers.send_after(&size.to_string(), Duration::from_secs(60), record());
        assert_eq!(set.is_ok(), fits, "{size} bytes");
        fitting += i64::from(fits);
    }
    assert!((1..40).contains(&fitting));
    named.flush().unwrap();
    clock.advance(Duration::from_secs(60));
    timers.fire_due().unwrap();
    let status = timers.status().unwrap();
    assert_eq!((status.fired as i64, status.failing), (fitting, 0));
}

#[test]
fn a_view_whose_position_has_a_lost_key_is_built_again_from_the_events_that_are_left() {
    let disk = SimDisk::new(1);
    let rows_after = |store: Store, stream: &str| {
        let events = Events::open_with(&store, "shop", TopicConfig::default().encrypted()).unwrap();
        events.append(stream, 0, [Event::new("placed", "")]).unwrap();
        let config = logstead::events::ViewConfig::<String, u64>::new(logstead::codec::Json);
        let view =
            events.view_with("v", Query::all(), config, |event, rows| Ok(rows.put(event.stream(), &1)?));
        let rows = view.unwrap().rows().take(9).unwrap();
        store.close().unwrap();
        rows
    };
    assert_eq!(rows_after(open(&disk, key(1)), "old"), [("old".to_owned(), 1)]);
    assert_eq!(rows_after(open(&disk, LostKeys::new(key(2), [key(1).id()])), "new"), [("new".to_owned(), 1)]);
    assert_eq!(rows_after(open(&disk, vec![key(2), key(1)]), "found").len(), 3, "the key was found again");
}

#[test]
fn a_snapshot_that_was_saved_without_a_key_is_not_used_when_the_key_is_found() {
    let disk = SimDisk::new(1);
    let is_loaded = |store: Store| {
        let events = Events::open_with(&store, "shop", TopicConfig::default().encrypted()).unwrap();
        let snapshots = events.snapshots("s").unwrap();
        !snapshots.save("order", 1, b"state").unwrap()
    };
    let without = || open(&disk, LostKeys::new(key(2), [key(1).id()]));
    assert_eq!([is_loaded(without()), is_loaded(without())], [false, true]);
    assert!(!is_loaded(open(&disk, vec![key(2), key(1)])));
}

#[test]
fn a_start_with_a_wrong_key_leaves_no_view_or_snapshots_that_refuse_the_right_one() {
    let disk = SimDisk::new(1);
    let events =
        |number| Events::open_with(&open(&disk, key(number)), "shop", TopicConfig::default().encrypted());
    events(1).unwrap().append("order", 0, [Event::new("placed", "")]).unwrap();
    for number in [2, 1] {
        let view = events(number).and_then(|events| events.view("v", Query::all(), |_, _| Ok(()))?.update());
        let saved = events(number).and_then(|events| events.snapshots("s")?.save("order", 1, b"state"));
        assert_eq!([view.is_ok(), saved.is_ok()], [number == 1; 2]);
    }
}

#[test]
fn a_pool_goes_on_after_its_keyring_has_failed() {
    struct FailsOnce(AtomicBool);
    impl Keyring for FailsOnce {
        fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
            Ok(key(1))
        }
        fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
            if self.0.swap(false, Ordering::SeqCst) { Err("no answer".into()) } else { key(1).find(id) }
        }
    }
    let disk = SimDisk::new(1);
    notes(&open(&disk, key(1)));
    write(&open(&disk, key(1)), 0).unwrap();
    let group = open(&disk, FailsOnce(AtomicBool::new(true))).group("g").from_beginning();
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["notes"]).unwrap();
    let pool = group.run_with(consumer, Default::default(), |_| Ok(())).unwrap();
    assert!(pool.wait_caught_up(Duration::from_secs(60)).unwrap());
    assert!(pool.progress().handled == 1 && pool.progress().last_error.unwrap().contains("no answer"));
}

#[test]
fn several_threads_can_change_to_the_new_key_at_once() {
    let disk = SimDisk::new(1);
    notes(&open(&disk, key(1)));
    let store = open(&disk, vec![key(2), key(1)]);
    disk.set_sync_time(Duration::from_millis(2));
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(|| store.reencrypt_all().unwrap()))));
    store.close().unwrap();
    write(&open(&disk, key(2)), 0).unwrap();
}
