//! The advice of errors that do not depend on the kind of a topic works, and loses no record: those of streams, timers,
//! events, views, codecs and groups, and the rare ones.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use logstead::archive::Repair;
use logstead::assignor::{AssignmentStrategy, Assignor, GroupSpec, PartitionIndex};
use logstead::clock::ManualClock;
use logstead::codec::{Json, Plain};
use logstead::encryption::{Key, KeyId, KeyLookup, Keyring, KeyringError};
use logstead::events::{Append, Event, EventType, Events, Expected, Query, TypedView, ViewConfig};
use logstead::stream::Builder;
use logstead::testing::SimDisk;
use logstead::typed::TypedTopic;
use logstead::{
    Acks, Consumer, ConsumerConfig, Partition, ProducerConfig, Record, Result, Store, StoreOptions,
    TopicConfig,
};
use serde::{Deserialize, Serialize};

use super::advice::told;
use crate::common::{manual, used};

const NOW: i64 = 1_700_000_000_000;
const PATIENCE: Duration = Duration::from_secs(60);
const SEGMENT: &str = "/s/t-0/00000000000000000000.log";

fn options(disk: &SimDisk) -> StoreOptions {
    manual(&ManualClock::new(NOW as _)).disk(disk)
}

/// Adds the topic `t`, with a batch for each of the values `a`, `b` and `c`.
fn filled(store: Result<Store>, config: TopicConfig) -> Store {
    let store = store.unwrap();
    store.create_topic("t", config).unwrap();
    ["a", "b", "c"].into_iter().for_each(|value| append(&store, value).unwrap());
    store
}

fn with_abc(disk: &SimDisk) -> Store {
    filled(options(disk).open("/s"), TopicConfig::keep_all())
}

fn partition(store: &Store) -> Partition {
    store.topic("t").unwrap().partition(0).unwrap()
}

fn append(store: &Store, value: &str) -> Result<()> {
    partition(store).append([Record::to("t").key("k").value(value)], None, Acks::All).map(drop)
}

/// Returns the first letter of each value from this offset on.
fn letters(store: &Store, from: i64) -> Result<String> {
    let mut letters = String::new();
    for records in partition(store).scan(from) {
        letters.extend(records?.iter().map(|record| char::from(record.value().unwrap()[0])));
    }
    Ok(letters)
}

/// Returns the first offset that a member gets once it has joined.
fn first_polled(member: &mut Consumer) -> i64 {
    (0..10).find_map(|_| Some(member.poll(Duration::ZERO).unwrap().iter().next()?.offset())).unwrap()
}

#[test]
fn an_application_counts_each_record_once_after_its_errors_are_followed() {
    let store = filled(Store::in_memory(), TopicConfig::keep_all());
    let start = |fails: bool, is_named: bool| {
        let app = Builder::new("app");
        let records = app.stream::<String, String>("t");
        let checked = records.peek(move |_, value| assert!(!fails || value != "b", "a part of the test"));
        let counts = checked.group_by_key().count();
        if is_named {
            counts.named("counts");
        }
        app.start(&store).unwrap()
    };
    told(start(true, false).join(), "fix the cause and start it again");
    let running = start(false, false);
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    told(running.table::<String, u64>("counts"), "name a table with Table::named");
    running.stop().unwrap();
    for _ in 0..2 {
        let running = start(false, true);
        assert!(running.wait_caught_up(PATIENCE).unwrap());
        let table = running.table::<String, u64>("counts").unwrap();
        assert_eq!(table.get(&"k".to_owned()).unwrap(), Some(3));
        running.stop().unwrap();
        told(table.rows(), "start it again and call RunningApp::table");
    }
}

#[test]
fn a_timer_behind_an_open_transaction_fires_after_an_abort_or_a_restart() {
    let disk = SimDisk::new(1);
    let store = with_abc(&disk);
    let timers = store.timers("d").unwrap();
    let open = store.producer().unwrap().begin().unwrap();
    open.send(Record::to("d.timers").key("other")).unwrap().wait().unwrap();
    timers.send_at("1", NOW, Record::to("t").value("d")).unwrap();
    let crashed = disk.kill();
    let error = told(timers.get("1"), "end it with Store::abort_transaction");
    told::<()>(Err(error), "open the store for writing if its program has crashed");
    store.abort_transaction(&store.transactions().unwrap()[0].transactional_id).unwrap();
    for store in [store, options(&crashed).open("/s").unwrap()] {
        store.timers("d").unwrap().fire_due().unwrap();
        assert_eq!(letters(&store, 0).unwrap(), "abcd");
    }
}

#[test]
fn an_append_of_events_succeeds_after_the_new_events_are_read() {
    let store = options(&SimDisk::new(1)).open("/s").unwrap();
    let events = Events::open(&store, "e").unwrap();
    let event = || [Event::new("booked", "").tag("day")];
    events.append("s", 0, event()).unwrap();
    told(events.append("s", 0, event()), "read its new events and decide again");
    told(events.append("s", 0, event()), "A version counts the events of one stream");
    let version = events.read_stream("s", ..).unwrap().last().unwrap().unwrap().version();
    events.append("s", version, event()).unwrap();

    let day = || Query::tags(["day"]);
    let after =
        |position| events.commit(Append::new().to("s", Expected::Any, event()).unless(day(), position));
    told(after(0), "read the new events and decide again");
    after(events.read(&day(), 1..).unwrap().last().unwrap().unwrap().position()).unwrap();
    assert_eq!(events.version("s").unwrap(), 3);
}

#[test]
fn a_restored_event_store_is_followed_from_its_first_event() {
    let disk = SimDisk::new(1);
    let store = options(&disk).open("/s").unwrap();
    let events = Events::open(&store, "e").unwrap();
    events.append("s", 0, [Event::new("kept", "")]).unwrap();
    let backup = options(&disk.kill()).open("/s").unwrap();
    events.append("s", 1, [Event::new("lost", "")]).unwrap();
    let (restored, bookmark) =
        (Events::open(&backup, "e").unwrap(), events.get(1).unwrap().unwrap().bookmark());
    told(restored.follow_from(Query::all(), bookmark), "follow it from the first event");
    assert_eq!(restored.follow_from(Query::all(), None).unwrap().next().unwrap().unwrap().kind(), "kept");
}

#[test]
fn events_rows_and_records_are_stored_and_read_with_the_types_that_their_errors_ask_for() {
    #[derive(Serialize, Deserialize)]
    enum Old {
        Measured(f64),
    }
    #[derive(Serialize, Deserialize)]
    enum New {
        Weighed(f64),
    }
    #[derive(Serialize, Deserialize)]
    enum Upgraded {
        Weighed(f64),
    }
    impl EventType for Old {}
    impl EventType for New {}
    impl EventType for Upgraded {
        const UPGRADES: &[logstead::events::Upgrade] = &[|kind, _| {
            *kind = kind.replace("Measured", "Weighed");
        }];
    }
    let store = with_abc(&SimDisk::new(1));
    let events = Events::open(&store, "e").unwrap();
    told(events.append("s", 0, [Event::encode(&Old::Measured(f64::NAN))]), "change the value");
    events.append("s", 0, [Event::encode(&Old::Measured(2.0))]).unwrap();
    let stored = events.get(0).unwrap().unwrap();
    told(stored.decode::<New>(), "EventType::UPGRADES");
    told(stored.decode::<New>(), "EventType::RENAMED");
    told(stored.decode::<New>(), "#[serde(default)]");
    assert!(matches!(stored.decode().unwrap(), Upgraded::Weighed(2.0)));

    let texts: TypedView<String, String> = events
        .view_with("v", Query::all(), ViewConfig::new(Json), |_, rows| Ok(rows.put("k", &"one".to_owned())?))
        .unwrap();
    texts.update().unwrap();
    drop(texts);
    let numbers = |config: ViewConfig<String, u64>| -> TypedView<String, u64> {
        events.view_with("v", Query::all(), config, |_, rows| Ok(rows.put("k", &1)?)).unwrap()
    };
    told(numbers(ViewConfig::new(Json)).get("k"), "give the view a new version");
    assert_eq!(numbers(ViewConfig::new(Json).version(2)).get("k").unwrap(), Some(1));

    let record = partition(&store).get(0).unwrap().unwrap();
    let topic = TypedTopic::<String, String>::new("t", Plain, Json);
    told(topic.decode(record.record()), "use a codec that reads this form");
    let topic = TypedTopic::<String, String>::new("t", Plain, Plain);
    assert_eq!(topic.decode(record.record()).unwrap().value, "a");
}

#[test]
fn a_member_that_was_removed_or_has_left_continues_at_the_committed_offset() {
    let clock = ManualClock::new(NOW as _);
    let store = filled(manual(&clock).disk(&SimDisk::new(1)).open("/s"), TopicConfig::keep_all());
    store.group("g").commit_offsets([("t", 0, 1)]).unwrap();
    let config = logstead::ConsumerConfig::default().max_poll_interval(Duration::from_secs(300));
    let mut member = store.group("g").consumer_with(config).unwrap();
    member.subscribe(["t"]).unwrap();
    assert_eq!(first_polled(&mut member), 1);
    clock.advance(Duration::from_secs(3_600));
    store.maintain().unwrap();
    told(member.poll(Duration::ZERO), "poll again");
    assert_eq!(first_polled(&mut member), 1);

    let metadata = member.group_metadata().unwrap();
    member.unsubscribe().unwrap();
    let transaction = store.producer().unwrap().begin().unwrap();
    let committed =
        transaction.commit_offsets_of(&metadata, [("t", 0, 3)]).and_then(|()| transaction.commit());
    told(committed, "subscribe again if it has left");
    member.subscribe(["t"]).unwrap();
    assert_eq!(first_polled(&mut member), 1);
}

#[test]
fn a_member_gets_its_records_after_its_strategy_or_its_assignor_is_corrected() {
    struct Fixed(Arc<AtomicBool>);
    impl Assignor for Fixed {
        fn name(&self) -> &str {
            "fixed"
        }

        fn assign(&self, _: &GroupSpec) -> Vec<Vec<PartitionIndex>> {
            vec![vec![PartitionIndex { topic: 0, partition: if self.0.load(SeqCst) { 0 } else { 9 } }]]
        }
    }
    let store = with_abc(&SimDisk::new(1));
    let join = |strategy| {
        let config = ConsumerConfig::default().partition_assignment_strategy([strategy]);
        let mut member = store.group("g").from_beginning().consumer_with(config).unwrap();
        member.subscribe(["t"]).and_then(|()| member.poll(Duration::ZERO)).map(|_| member)
    };
    let first = join(AssignmentStrategy::Range).unwrap();
    told(join(AssignmentStrategy::RoundRobin), "the same partition.assignment.strategy");
    let mut second = join(AssignmentStrategy::Range).unwrap();
    drop(first);
    assert_eq!(first_polled(&mut second), 0);

    let is_fixed = Arc::new(AtomicBool::new(false));
    let join = || {
        let group = store.group("h").from_beginning().assignor(Fixed(Arc::clone(&is_fixed)));
        let mut member = group.consumer().unwrap();
        member.subscribe(["t"]).unwrap();
        member
    };
    told(join().poll(Duration::ZERO), "until it is fixed");
    is_fixed.store(true, SeqCst);
    assert_eq!(first_polled(&mut join()), 0);
}

/// A keyring that stops the next append between two waits for its barrier.
#[derive(Clone)]
struct Stopping(Arc<(AtomicBool, Barrier)>);

impl Keyring for Stopping {
    fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        if self.0.0.swap(false, SeqCst) {
            self.0.1.wait();
            self.0.1.wait();
        }
        Ok(Key::from_bytes([7; 32]))
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        Key::from_bytes([7; 32]).find(id)
    }
}

#[test]
fn a_producer_that_timed_out_or_was_full_stores_each_record_once() {
    for is_closed in [false, true] {
        let (disk, keyring) =
            (SimDisk::new(1), Stopping(Arc::new((AtomicBool::new(false), Barrier::new(2)))));
        let store =
            filled(options(&disk).keyring(keyring.clone()).open("/s"), TopicConfig::keep_all().encrypted());
        let config = ProducerConfig::default()
            .linger(Duration::ZERO)
            .delivery_timeout(Duration::from_millis(1))
            .max_block(Duration::ZERO);
        let producer = store.producer_with(config.buffer_memory(100_000)).unwrap();
        let send = |value: &str| producer.send(Record::to("t").value(value));
        let (first, large) = (send("d").unwrap(), "f".repeat(90_000));
        keyring.0.0.store(true, SeqCst);
        let (waited, sent) = std::thread::scope(|scope| {
            scope.spawn(|| first.wait_timeout(PATIENCE).unwrap());
            keyring.0.1.wait();
            let results = match is_closed {
                false => (send("e").and_then(|delivery| delivery.wait()).map(drop), send(&large).map(drop)),
                true => (send("e").and_then(|_| producer.clone().close_timeout(Duration::ZERO)), Ok(())),
            };
            keyring.0.1.wait();
            results
        });
        told(waited, "with Producer::flush, or with Store::close if the producer is closed");
        if is_closed {
            store.close().unwrap();
            let with_key = options(&disk).keyring(logstead::encryption::Key::from_bytes([7; 32]));
            assert_eq!(letters(&with_key.open("/s").unwrap(), 0).unwrap(), "abcde");
        } else {
            producer.flush().unwrap();
            told(sent, "send again later");
            send(&large).and_then(|_| producer.flush()).unwrap();
            assert_eq!(letters(&store, 0).unwrap(), "abcdef");
        }
    }
}

#[test]
fn an_index_that_needs_too_much_memory_is_completed_with_more_or_on_the_disk() {
    const RECORDS: usize = 240_000;
    let disk = SimDisk::in_memory();
    let store = with_abc(&disk);
    let keys: Vec<String> = (0..RECORDS).map(|number| number.to_string()).collect();
    for keys in keys.chunks(10_000) {
        partition(&store).append(keys.iter().map(|key| Record::to("t").key(key)), None, Acks::All).unwrap();
    }
    store.update_topic("t", TopicConfig::default().index_keys(true)).unwrap();
    let disk = disk.kill();
    let find = |store: &Store| partition(store).last_of("k").map(|found| found.unwrap().record().offset());
    let small = || options(&disk).index_memory_bytes(0);
    told(find(&small().open_read_only("/s").unwrap()), "raise StoreOptions::index_memory_bytes");
    assert_eq!(find(&small().index_memory_bytes(32 << 20).open_read_only("/s").unwrap()).unwrap(), 2);
    let store = small().open("/s").unwrap();
    disk.set_capacity(Some(used(&disk)));
    told(find(&store), "open the store for writing with free disk space");
    disk.set_capacity(None);
    assert_eq!(find(&store).unwrap(), 2);
}

#[test]
fn a_changed_encrypted_record_is_passed_or_restored() {
    let options = |disk: &SimDisk| crate::common::with_key(&ManualClock::new(NOW as _)).disk(disk);
    let disk = SimDisk::new(1);
    disk.set_hard_links(false);
    let store = filled(options(&disk).open("/s"), TopicConfig::keep_all().encrypted());
    store.checkpoint("/copy").unwrap();
    store.close().unwrap();
    // Changes the end of the first value, and gives its batch a matching checksum.
    let mut bytes = disk.read_file(SEGMENT).unwrap();
    let end = 12 + u32::from_be_bytes(bytes[8..12].try_into().unwrap()) as usize;
    bytes[end - 2] ^= 1;
    let crc = crc32c::crc32c(&bytes[21..end]);
    bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    disk.write_file(SEGMENT, bytes).unwrap();
    let store = options(&disk).open("/s").unwrap();
    let error =
        told(letters(&store, 0), "restore the store from a backup, or continue reading at the next offset");
    assert_eq!(letters(&store, error.resume_at().unwrap().1).unwrap(), "bc");
    assert_eq!(letters(&options(&disk).open("/copy").unwrap(), 0).unwrap(), "abc");
}

#[test]
fn a_batch_of_a_broker_in_an_unknown_format_is_passed_or_repaired() {
    let (written, disk) = (SimDisk::new(1), SimDisk::new(2));
    filled(options(&written).open("/s"), TopicConfig::keep_all().segment_bytes(100)).close().unwrap();
    for path in written.files().iter().filter(|path| path.extension().is_some_and(|end| end == "log")) {
        disk.write_file(path, written.read_file(path).unwrap()).unwrap();
    }
    disk.write_file("/s/recovery-point-offset-checkpoint", "0\n1\nt 0 3\n").unwrap();
    disk.set_hard_links(false);
    let store = options(&disk).open("/s").unwrap();
    store.checkpoint("/copy").unwrap();
    store.close().unwrap();
    disk.rot(SEGMENT, 16, 0x80).unwrap();
    let store = options(&disk).open("/s").unwrap();
    told(letters(&store, 0), "run \"logstead repair\", or seek to the next segment");
    assert_eq!(letters(&store, 1).unwrap(), "bc");
    store.close().unwrap();
    assert!(Repair::from_checkpoint("/copy").options(options(&disk)).execute("/s").unwrap().is_complete());
    assert_eq!(letters(&options(&disk).open("/s").unwrap(), 0).unwrap(), "abc");
}

#[test]
fn a_topic_with_an_open_transaction_is_restored_from_a_copy_that_was_opened_for_writing() {
    let disk = SimDisk::new(1);
    let (store, other) = (with_abc(&disk), options(&SimDisk::new(2)).open("/s").unwrap());
    let open = store.producer().unwrap().begin().unwrap();
    open.send(Record::to("t").value("d")).unwrap().wait().unwrap();
    told(other.restore_topic("t", &store), "open a copy of that store for writing");
    other.restore_topic("t", &options(&disk.kill()).open("/s").unwrap()).unwrap();
    let committed = partition(&other).isolation_level(logstead::IsolationLevel::ReadCommitted);
    assert_eq!(committed.scan(0).map(|records| records.unwrap().len()).sum::<usize>(), 3);
}

#[test]
fn a_restored_transaction_without_records_stops_no_reader_and_ends_at_a_recovery() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = options(&disk).open("/s")?;
    store.create_topic("t", TopicConfig::default())?;
    let open = store.producer()?.begin()?;
    open.send(Record::to("t").value("deleted"))?.wait()?;
    store.delete_records("t", 0, 1)?;
    store.checkpoint("/copy")?;
    store.delete_topic("t")?;
    store.restore_topic("t", &options(&disk).open_read_only("/copy")?)?;
    store.producer()?.send_all([Record::to("t").value("later")])?;
    assert_eq!(partition(&store).last_stable_offset()?, 2);
    store.delete_records("t", 0, 2)?;
    told(partition(&store).skip_to(10), "a transaction is open");

    drop(open);
    store.close()?;
    let store = options(&disk).open("/s")?;
    store.recover("t", 0)?;
    partition(&store).skip_to(10)
}

#[cfg(target_os = "linux")]
#[test]
fn a_store_that_was_moved_or_has_lost_its_lock_is_written_again_after_the_advice() {
    for advice in ["restore it", "open it at its new place", "close that program"] {
        let home = tempfile::tempdir().unwrap();
        let (data, moved) = (home.path().join("data"), home.path().join("moved"));
        let open = |dir| manual(&ManualClock::new(NOW as _)).open(dir);
        let mut store = filled(open(&data), TopicConfig::keep_all());
        let other = (advice == "close that program").then(|| {
            std::fs::remove_file(data.join(".lock")).unwrap();
            let other = std::fs::File::create(data.join(".lock")).unwrap();
            other.try_lock().unwrap();
            other
        });
        if other.is_none() {
            std::fs::rename(&data, &moved).unwrap();
        }
        told(store.create_topic("u", TopicConfig::default()), advice);
        if advice == "restore it" {
            std::fs::rename(&moved, &data).unwrap();
        } else {
            let place = if other.is_some() { &data } else { &moved };
            drop(other);
            // This reports the lost lock again.
            let _ = store.close();
            store = open(place).unwrap();
        }
        store.create_topic("u", TopicConfig::default()).unwrap();
        append(&store, "d").unwrap();
        assert_eq!(letters(&store, 0).unwrap(), "abcd", "{advice}");
    }
}

#[test]
fn a_second_open_in_one_process_is_told_to_clone_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let _store = Store::open(dir.path()).unwrap();
    told(Store::open(dir.path()), "clone the Store");
}

#[test]
fn a_setting_of_a_kafka_client_is_told_what_replaces_it() {
    let set = |name| logstead::ProducerConfig::from_properties([(name, "1000")]);
    told(set("bootstrap.servers"), "there is no broker");
    told(set("message.timeout.ms"), "delivery.timeout.ms");
    set("delivery.timeout.ms").unwrap();
}
