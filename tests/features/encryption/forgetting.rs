//! What forgetting a subject costs, and what cannot undo or abuse it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use logstead::codec::Plain;
use logstead::encryption::{Key, KeyLookup, Keyring, SubjectKeys};
use logstead::events::{Append, Event, Events, Expected, Query, ViewConfig};
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::stream::{Builder, JoinWithin, Session, Sliding, Tumbling};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, ConsumerConfig, ErrorKind, Record, Result, Store, TopicConfig};

use crate::common::search::position_of;
use crate::common::start_pool;

fn vault(disk: &SimDisk, dir: &str) -> Store {
    Store::options().disk(disk).keyring(Key::from_bytes([7; 32])).open(dir).unwrap()
}

fn shop(disk: &SimDisk, keys: &SubjectKeys) -> (Store, Events) {
    let store = Store::options().disk(disk).keyring(keys.clone()).open("/data").unwrap();
    let events = Events::open_with(&store, "shop", TopicConfig::default().encrypted()).unwrap();
    (store, events)
}

fn kinds(events: &Events, query: &Query) -> Result<Vec<String>> {
    events.read(query, ..)?.map(|event| Ok(event?.kind().to_owned())).collect()
}

#[test]
fn forgetting_many_subjects_at_once_takes_the_syncs_of_one() {
    let syncs_for = |count: usize| {
        let disk = SimDisk::new(1);
        let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
        let subjects = Vec::from_iter((0..200).map(|number| format!("s{number}")));
        let ids = Vec::from_iter(
            subjects.iter().map(|name| keys.key_for("t", Some(name.as_bytes())).unwrap().id()),
        );
        let syncs = || disk.counts().syncs + disk.counts().dir_syncs;
        let before = syncs();
        let with_repeats = subjects[..count].iter().map(String::as_str).chain(["s0", "never seen"]);
        assert_eq!(keys.forget_all(with_repeats).unwrap(), count);
        let used = syncs() - before;
        let keys = SubjectKeys::open(&vault(&disk.crash(1), "/vault")).unwrap();
        for (number, id) in ids.into_iter().enumerate() {
            assert_eq!(matches!(keys.find(id).unwrap(), KeyLookup::Erased), number < count);
        }
        used
    };
    assert!(syncs_for(150) < 2 * syncs_for(1));
}

#[test]
fn a_count_of_a_view_reads_no_rows_until_a_subject_is_forgotten() -> Result<()> {
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault"))?;
    let (store, events) = shop(&disk, &keys);
    for number in 0..100_u32 {
        events.append(format!("s{number}"), 0, [Event::new("came", "")])?;
    }
    let view =
        events.view_with("all", Query::all(), ViewConfig::<String, String>::new(Plain), |event, rows| {
            Ok(rows.put(event.stream(), &event.kind().to_owned())?)
        })?;
    let by_kind = view.index_by(|_, kind| [kind.clone()]);
    let counts = || -> Result<_> { Ok((view.rows().count()?, by_kind.rows().count()?)) };
    let rows_read = || store.stats().topic("shop.view.all").unwrap().total().read.records;
    assert_eq!(counts()?, (100, 100));
    let before = rows_read();
    assert_eq!(counts()?, (100, 100));
    assert_eq!(rows_read(), before);
    keys.forget("s7")?;
    assert_eq!(counts()?, (99, 99));
    Ok(())
}

#[test]
fn a_forgotten_stream_begins_again_with_version_1() {
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (_store, events) = shop(&disk, &keys);
    let cases =
        [(Expected::Exactly(2), 0), (Expected::Exists, 0), (Expected::Any, 1), (Expected::Exactly(0), 1)];
    for (expected, version) in cases {
        let stream = format!("{expected:?}");
        events.append(&stream, 0, [Event::new("came", ""), Event::new("paid", "")]).unwrap();
        keys.forget(&stream).unwrap();
        match events.append(&stream, expected, [Event::new("moved", "")]) {
            Err(error) => {
                assert!(matches!(error.kind(), ErrorKind::VersionConflict { actual: 0, .. }), "{error}")
            }
            Ok(_) => assert_eq!(version, 1, "{stream}"),
        }
        assert_eq!(events.version(&stream).unwrap(), version, "{stream}");
    }
}

#[test]
fn a_stream_that_is_forgotten_while_it_grows_has_no_gap_in_its_versions() {
    let disk = SimDisk::in_memory();
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (_store, events) = shop(&disk, &keys);
    std::thread::scope(|scope| {
        let forgetting = scope.spawn(|| (0..20).for_each(|_| _ = keys.forget("ada").unwrap()));
        while !forgetting.is_finished() {
            events.append("ada", Expected::Any, [Event::new("came", "")]).unwrap();
            let versions: Vec<u64> =
                events.read_stream("ada", ..).unwrap().map(|e| e.unwrap().version()).collect();
            assert!(versions.iter().copied().eq(1..=versions.len() as u64), "{versions:?}");
        }
    });
}

/// Makes a vault as earlier versions did, with all keys in one segment. Long names make it large.
fn large_vault(disk: &SimDisk, subjects: u8) -> Vec<String> {
    let store = vault(disk, "/vault");
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).encrypted();
    let partition = store.create_topic("subject-keys", config).unwrap().partition(0).unwrap();
    let names: Vec<String> = (0..subjects).map(|number| format!("{number:010000}")).collect();
    for (name, number) in names.iter().zip(0u8..) {
        let (name, secret) = (format!("s{name}"), [number; 32]);
        partition.append([Record::to("subject-keys").key(&name).value(&secret)], None, Acks::All).unwrap();
    }
    names
}

#[test]
fn forgetting_writes_only_a_small_part_of_the_keys_again() {
    let disk = SimDisk::in_memory();
    let names = large_vault(&disk, 120);
    let store = vault(&disk, "/vault");
    let keys = SubjectKeys::open(&store).unwrap();
    assert!(keys.forget(&names[0]).unwrap());
    for name in &names[1..4] {
        let before = disk.counts().bytes_written;
        assert!(keys.forget(name).unwrap());
        let written = disk.counts().bytes_written - before;
        assert!(written < 350_000, "{written} bytes");
    }
    let partition = store.topic("subject-keys").unwrap().partition(0).unwrap();
    let count = |records: logstead::Records| {
        records.iter().filter(|r| r.value().is_some_and(|v| v.len() == 48)).count()
    };
    assert_eq!(partition.scan(0).map(|records| count(records.unwrap())).sum::<usize>(), 116);
    let keys = SubjectKeys::open(&store).unwrap();
    for (name, number) in names.iter().zip(0u8..) {
        let found = keys.find(Key::from_bytes([number; 32]).id()).unwrap();
        assert_eq!(
            (matches!(found, KeyLookup::Erased), keys.contains(name).unwrap()),
            (number < 4, number >= 4)
        );
    }
}

#[test]
fn the_keys_open_on_a_full_disk_and_a_later_open_completes_the_deletion() {
    let disk = SimDisk::new(1);
    let names = large_vault(&disk, 20);
    let used: usize = disk.files().iter().map(|file| disk.read_file(file).unwrap().len()).sum();
    disk.set_capacity(Some(used as u64 + 40_000));
    let open = || SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let is_stored = || {
        vault(&disk, "/vault").topic("subject-keys").unwrap().partition(0).unwrap().get(3).unwrap().is_some()
    };
    assert!(matches!(open().forget(&names[3]).unwrap_err().kind(), ErrorKind::Full { .. }));
    let keys = open();
    assert!(keys.contains(&names[4]).unwrap() && !keys.contains(&names[3]).unwrap());
    drop(keys);
    assert!(is_stored());
    disk.set_capacity(None);
    open();
    assert!(!is_stored());
}

#[test]
fn a_changed_file_cannot_make_an_event_look_forgotten_or_like_a_marker() {
    const LOG: &str = "/data/shop-0/00000000000000000000.log";
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (store, events) = shop(&disk, &keys);
    let id = |subject: &str| keys.key_for("shop", Some(subject.as_bytes())).unwrap().id().to_bytes();
    let (kept, deleted) = (id("ada"), id("bob"));
    for kind in ["first", "second"] {
        events.append("ada", Expected::Any, [Event::new(kind, "")]).unwrap();
    }
    keys.forget("bob").unwrap();
    store.close().unwrap();
    let sound = disk.read_file(LOG).unwrap();
    let len = 12 + u32::from_be_bytes(sound[8..12].try_into().unwrap()) as usize;
    let id_at = position_of(&sound, kept).unwrap();
    // The second and the third change set the attribute `control`, without and with `transactional`.
    for (at, bytes) in [(id_at, &deleted[..]), (22, &[0x20]), (22, &[0x30])] {
        let mut changed = sound.clone();
        changed[at..at + bytes.len()].copy_from_slice(bytes);
        let sum = crc32c::crc32c(&changed[21..len]);
        changed[17..21].copy_from_slice(&sum.to_be_bytes());
        let disk = disk.kill();
        disk.write_file(LOG, changed).unwrap();
        let error = kinds(&shop(&disk, &keys).1, &Query::all()).unwrap_err();
        assert!(error.is_corrupt(), "{bytes:?}: {error}");
    }
}

#[test]
fn rows_of_windows_and_joins_have_no_subjects_of_their_own_and_are_forgotten_with_their_key() {
    let disk = SimDisk::in_memory();
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (store, _) = shop(&disk, &keys);
    for topic in ["visits", "calls"] {
        store.create_topic(topic, TopicConfig::keep_all().encrypted()).unwrap();
        let record = |(name, time)| Record::to(topic).key::<str>(name).value("ada").timestamp_ms(time);
        let later = i64::from(topic == "calls") * 5_000;
        let records =
            [("ada", later), ("bob", later + 1), ("ada", later + 200), ("bob", later + 201)].map(record);
        store.topic(topic).unwrap().partition(0).unwrap().append(records, None, Acks::All).unwrap();
    }
    let app = Builder::new("shop");
    let (visits, calls) = (app.stream::<String, String>("visits"), app.stream::<String, String>("calls"));
    let by_customer = visits.group_by_key();
    by_customer
        .windowed_by(Tumbling::of_ms(100))
        .count()
        .suppress_until_window_closes()
        .to_stream()
        .for_each(|_, _| ());
    by_customer.windowed_by(Sliding::of_ms(100)).count();
    by_customer.by_session(Session::of_ms(100)).count();
    visits.left_join(&calls, JoinWithin::of_ms(100), |_, _| ()).for_each(|_, _| ());
    let (last, other) = (visits.to_table(), calls.to_table());
    last.join_foreign(&other, String::clone, |_, _| String::new()).to_stream().for_each(|_, _| ());
    let running = app.start(&store).unwrap();
    assert!(running.wait_caught_up(Duration::from_secs(60)).unwrap());
    running.stop().unwrap();
    store.reencrypt_all().unwrap();

    let id = |subject: &str| keys.key_for("", Some(subject.as_bytes())).unwrap().id();
    let mut in_use = store.keys_in_use().unwrap();
    let changelogs =
        in_use.remove(&id("ada")).unwrap().into_iter().filter(|topic| topic.ends_with("-changelog"));
    let changelogs: Vec<String> = changelogs.collect();
    in_use.remove(&id("bob"));
    assert!(in_use.values().flatten().all(|topic| topic == "shop-stream-progress"), "{in_use:?}");
    assert!(changelogs.len() >= 8, "{changelogs:?}");
    // A backup keeps the tables that the store builds again.
    store.checkpoint("/backup").unwrap();
    keys.forget("ada").unwrap();
    let backup = Store::options().disk(&disk).keyring(keys).open_read_only("/backup").unwrap();
    for topic in changelogs {
        let rows = backup.topic(&topic).unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
        assert!(rows.iter().any(|row| !row.is_erased()), "{topic}");
        for row in &rows {
            let key = row.headers().get("logstead-row").or(row.key());
            let is_bobs = key.unwrap().windows(3).any(|name| name == b"bob");
            assert_eq!(row.is_erased(), !is_bobs, "{topic}");
        }
    }
}

#[test]
fn a_customer_whose_key_is_lost_blocks_no_other_stream_and_can_be_forgotten_or_erased() {
    let disk = SimDisk::new(1);
    let keys_store = vault(&disk, "/vault");
    let keys = SubjectKeys::open(&keys_store).unwrap();
    let (store, events) = shop(&disk, &keys);
    let tagged = |kind: &str| [Event::new(kind, "").tag("sale")];
    events.append("ada", 0, tagged("came")).unwrap();
    events.append("bob", 0, tagged("came")).unwrap();
    keys_store.checkpoint("/older").unwrap();
    // One batch has events of both, and that of the customer whose key is lost comes first.
    let paid = [tagged("paid"), tagged("left")].concat();
    events.commit(Append::new().to("eve", 0, tagged("hidden")).to("bob", 1, paid)).unwrap();
    events.append("eve", 1, tagged("hidden")).unwrap();
    store.close().unwrap();

    let sales = Query::matching([], ["sale"]);
    for way in ["forget", "erase", "the key is found"] {
        let disk = disk.kill();
        let keys = SubjectKeys::open(&vault(&disk, "/older")).unwrap();
        let (store, mut events) = shop(&disk, &keys);
        assert_eq!(kinds(&events, &Query::stream("bob")).unwrap(), ["came", "paid", "left"]);
        assert_eq!(events.read_stream("bob", ..).unwrap().rev().map(Result::unwrap).count(), 3);
        events.append("bob", 3, [Event::new("returned", "")]).unwrap();
        for query in [Query::stream("eve"), sales.clone(), Query::all()] {
            let error = kinds(&events, &query).unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::KeyNotFound { offset: 2, .. }), "{error}");
        }
        match way {
            "forget" => assert!(!keys.forget("eve").unwrap()),
            "erase" => events.erase(["eve"]).unwrap(),
            _ => {
                store.close().unwrap();
                events = shop(&disk, &SubjectKeys::open(&vault(&disk, "/vault")).unwrap()).1;
            }
        }
        let of_eve = if way == "the key is found" { 2 } else { 0 };
        assert_eq!(kinds(&events, &sales).unwrap().len(), 4 + of_eve, "{way}");
        assert_eq!(kinds(&events, &Query::all()).unwrap().len(), 5 + of_eve, "{way}");
        events.append("eve", of_eve as u64, [Event::new("came", "")]).unwrap();
    }
}

#[test]
fn a_table_of_a_plain_topic_keeps_the_row_with_the_key_of_a_forgotten_subject() {
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (store, _) = shop(&disk, &keys);
    let topics = ["customers", "products"];
    store.create_topic("customers", TopicConfig::keep_all().encrypted()).unwrap();
    store.create_topic("products", TopicConfig::keep_all().plain()).unwrap();
    store.producer().unwrap().send_all(topics.map(|topic| Record::to(topic).key("7").value("v"))).unwrap();
    let rows = || {
        let app = Builder::new("app");
        topics.iter().for_each(|topic| drop(app.table::<String, String>(topic).named(topic)));
        let running = app.start(&store).unwrap();
        assert!(running.wait_caught_up(Duration::from_secs(60)).unwrap());
        topics.map(|topic| running.table::<String, String>(topic).unwrap().rows().unwrap().len())
    };
    assert_eq!(rows(), [1, 1]);
    keys.forget("7").unwrap();
    assert_eq!(rows(), [0, 1]);
}

#[test]
fn no_reader_gets_the_value_of_a_forgotten_subject_that_it_has_read_ahead() {
    const PATIENCE: Duration = Duration::from_secs(60);
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (store, events) = shop(&disk, &keys);
    let names = ["first", "ada", "bob", "eve", "last"];
    store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    store.producer().unwrap().send_all(names.map(|name| Record::to("t").key(name).value(name))).unwrap();
    names.iter().for_each(|name| _ = events.append(name, 0, [Event::new("came", "")]).unwrap());

    let mut consumer = store.consumer_with(ConsumerConfig::default().max_poll_records(1)).unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let mut next_has_value = || consumer.poll(PATIENCE).unwrap().iter().next().unwrap().value().is_some();
    let mut subscription = events.subscribe("s", Query::all()).unwrap();
    let mut next_stream = || subscription.next_within(PATIENCE).unwrap().unwrap().stream().to_owned();
    assert!(next_has_value() && next_stream() == "first");

    let (tell, told) = std::sync::mpsc::channel();
    let pool = start_pool(&store.group("g"), ["t"], 1, move |record| {
        if record.offset() == 0 {
            keys.forget("ada")?;
        }
        Ok(tell.send(record.value().is_some())?)
    });
    assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
    assert_eq!(Vec::from_iter(told.try_iter()), [true, false, true, true, true]);
    assert_eq!([next_has_value(), next_has_value()], [false, true]);
    assert_eq!(next_stream(), "bob");
    events.erase(["eve"]).unwrap();
    assert_eq!(next_stream(), "last");
}

/// Runs a transactional pool over four records. The handler of the first one forgets the subject of the second, and
/// deletes all records if `deletes` is set. The handler of the last one forgets its subject and fails. Returns the
/// results and the dead letters as one text each, with `-` for no value, and the headers of the dead letters.
fn forget_during_a_transaction(deletes: bool) -> ([String; 2], Vec<String>) {
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (store, _) = shop(&disk, &keys);
    let [_, out, dead] =
        ["t", "out", "dead"].map(|name| store.create_topic(name, TopicConfig::keep_all().encrypted()));
    let names = ["first", "ada", "bob", "eve"];
    store.producer().unwrap().send_all(names.map(|name| Record::to("t").key(name).value(name))).unwrap();
    let group = store.group("g").from_beginning();
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    let config = PoolConfig::default().batch_records(2).on_error(OnError::dead_letter("dead"));
    let pool = group.run_transactional_with(consumer, config, move |record, txn| {
        match record.offset() {
            0 => {
                keys.forget("ada")?;
                if deletes {
                    store.delete_records("t", 0, -1)?;
                }
            }
            3 => {
                keys.forget("eve")?;
                return Err(HandlerError::permanent("\"eve\" is no number"));
            }
            _ => {}
        }
        Ok(txn.send(Record::to("out").value(record.value().unwrap_or(b"-"))).map(drop)?)
    });
    assert!(pool.unwrap().wait_caught_up(Duration::from_secs(60)).unwrap());
    let values = [out, dead.clone()].map(|topic| {
        let records = topic.unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
        String::from_iter(
            records.iter().map(|record| String::from_utf8_lossy(record.value().unwrap_or(b"-"))),
        )
    });
    let letters = dead.unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
    let mut headers = Vec::new();
    for letter in letters.iter() {
        for header in letter.headers().iter() {
            headers.push(String::from_utf8_lossy(header.value.unwrap()).into_owned());
        }
    }
    (values, headers)
}

#[test]
fn a_subject_that_is_forgotten_during_a_transaction_is_in_no_later_result_or_dead_letter() {
    let (values, headers) = forget_during_a_transaction(false);
    assert_eq!(values, ["first-bob", "-"]);
    assert!(!headers.is_empty());
    assert!(headers.iter().all(|header| !header.contains("\"eve")), "{headers:?}");
}

#[test]
fn records_that_are_deleted_during_a_transaction_are_in_no_later_result_or_dead_letter() {
    let (values, _) = forget_during_a_transaction(true);
    assert_eq!(values, ["first", ""]);
}

#[test]
fn an_open_iterator_returns_no_data_of_a_subject_that_is_forgotten() {
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (store, events) = shop(&disk, &keys);
    events.append("ada", 0, (0..6).map(|_| Event::new("said", "secret").tag("t"))).unwrap();
    let queries = [Query::all(), Query::stream("ada"), Query::matching([], ["t"])];
    let mut readers = queries.map(|query| events.read(&query, ..).unwrap());
    let mut records = store.topic("shop").unwrap().partition(0).unwrap().of_key("ada", ..).unwrap();
    for _ in 0..2 {
        assert!(readers.iter_mut().all(|reader| reader.next().is_some() && reader.next_back().is_some()));
        assert!(records.next().unwrap().unwrap().record().value().is_some());
    }
    keys.forget("ada").unwrap();
    assert_eq!(readers.map(Iterator::count), [0; 3]);
    assert_eq!(Vec::from_iter(records.map(|record| record.unwrap().record().is_erased())), [true; 4]);
}

#[test]
fn a_view_that_catches_up_stores_no_row_of_a_subject_that_is_forgotten_meanwhile() {
    let disk = SimDisk::new(1);
    let keys = SubjectKeys::open(&vault(&disk, "/vault")).unwrap();
    let (_store, events) = shop(&disk, &keys);
    for number in 0..20 {
        events.append(number.to_string(), 0, [Event::new("said", "secret")]).unwrap();
    }
    let (forgetting, calls) = (keys.clone(), Arc::new(AtomicU32::new(0)));
    let counted = Arc::clone(&calls);
    let view = events.view("said", Query::all(), move |event, rows| {
        counted.fetch_add(1, Ordering::SeqCst);
        rows.put(event.stream(), event.data());
        if event.position() % 2 == 1 {
            // The function of a view must not wait for the vault itself.
            let forget = || forgetting.forget((event.position() - 1).to_string());
            std::thread::scope(|scope| scope.spawn(forget).join().unwrap())?;
        }
        Ok(())
    });
    let rows = view.unwrap().all().unwrap();
    assert!(rows.len() == 10 && rows.keys().all(|key| key.parse::<u32>().unwrap() % 2 == 1), "{rows:?}");
    assert!(!keys.contains("0").unwrap() && calls.load(Ordering::SeqCst) <= 60);
}

#[test]
fn an_erasure_removes_the_snapshots_whether_the_events_are_encrypted_or_not() {
    for config in [TopicConfig::default(), TopicConfig::default().encrypted()] {
        let store = vault(&SimDisk::new(1), "/data");
        let events = Events::open_with(&store, "shop", crate::common::plain_by_default(config)).unwrap();
        let snapshots = events.snapshots("state").unwrap();
        let streams = ["ada", "bob", "eve"];
        for stream in streams {
            events.append(stream, 0, [Event::new("said", "secret").tag(stream)]).unwrap();
        }
        // The snapshots are compared with this event, which stays.
        events.append("last", 0, [Event::new("came", "")]).unwrap();
        assert!(streams.iter().all(|stream| snapshots.save(stream, 1, b"secret").unwrap()));
        events.erase(["ada"]).unwrap();
        events.erase_tagged(["bob"]).unwrap();
        assert_eq!(streams.map(|stream| snapshots.load(stream).is_some()), [false, false, true]);
    }
}
