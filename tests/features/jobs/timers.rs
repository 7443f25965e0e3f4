//! What timers promise while nothing is broken.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use logstead::timers::Timers;
use logstead::{CleanupPolicy, ErrorKind, Record, RecordRef, Store, TopicConfig, header};

use super::{DIR, PATIENCE, SECOND, World, committed, number, until};
use crate::common::search::files_with;
use crate::common::{cases, manual};

pub(super) fn set(timers: &Timers, id: u32, due_ms: i64) {
    timers.send_at(&id.to_string(), due_ms, Record::to("t").value(&id.to_string())).unwrap();
}

pub(super) fn ids(timers: &Timers) -> Vec<String> {
    timers.list().unwrap().map(|timer| timer.unwrap().id().to_owned()).collect()
}

#[test]
fn timers_fire_in_order_once_and_not_early_unless_they_are_cancelled_or_replaced() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    for (id, ms) in [(1, 300), (2, 100), (3, 100), (4, 50), (5, 60), (5, 200)] {
        set(&timers, id, world.at(ms));
    }
    assert_eq!([4, 4, 9].map(|id| timers.cancel(&id.to_string()).unwrap()), [true, false, false]);
    assert_eq!(ids(&timers), ["2", "3", "5", "1"]);
    world.clock.advance(Duration::from_millis(99));
    assert_eq!(world.store.maintain().unwrap().next_due, Some(Duration::from_millis(1)));
    assert_eq!(world.numbers("t"), [0; 0]);
    world.clock.advance(Duration::from_millis(1));
    world.store.maintain().unwrap();
    assert_eq!(world.numbers("t"), [2, 3]);
    assert!(!timers.cancel("2").unwrap(), "it has fired");
    set(&timers, 2, world.at(150));
    world.clock.advance(SECOND);
    assert_eq!((timers.fire_due().unwrap(), timers.fire_due().unwrap()), (3, 0));
    assert_eq!(world.numbers("t"), [2, 3, 5, 2, 1]);
    let status = timers.status().unwrap();
    assert_eq!((status.waiting, status.fired, status.next_due_ms), (0, 5, None));
}

#[test]
fn the_record_arrives_as_it_was_given() {
    let world = World::new();
    for topic in ["later", "now"] {
        world
            .store
            .create_topic(topic, TopicConfig::keep_all().partitions(3).max_message_bytes(3 << 20))
            .unwrap();
    }
    let (timers, large) = (world.store.timers("d").unwrap(), vec![7; 2 << 20]);
    let headers = [header("a", "1"), logstead::Header { key: "b", value: None }, header("a", "")];
    let records = |topic| {
        let to = Record::to(topic);
        [
            to.key("k").value("v").headers(&headers),
            to.key(""),
            to.partition(2).value("").timestamp_ms(5),
            to.key("l").value(&large),
        ]
    };
    let producer = world.store.producer_with(logstead::ProducerConfig::default().max_request_size(3 << 20));
    producer.unwrap().send_all(records("now")).unwrap();
    for (id, record) in records("later").into_iter().enumerate() {
        timers.send_after(&id.to_string(), Duration::ZERO, record).unwrap();
    }
    let first = timers.get("0").unwrap().unwrap();
    assert_eq!((first.topic(), first.key(), first.value()), ("later", Some(&b"k"[..]), Some(&b"v"[..])));
    assert!(first.headers().iter().eq(headers) && first.problem().is_none());
    assert_eq!(timers.fire_due().unwrap(), 4);
    let whole = |record: RecordRef<'_>| format!("{record:?} {:?}", record.headers()).replace("later", "now");
    assert_eq!(committed(&world.store, "later", whole), committed(&world.store, "now", whole));
}

#[test]
fn overdue_timers_fire_in_order_at_the_next_start_after_weeks_and_a_compaction() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    // More than fire in one transaction.
    let txn = world.store.producer().unwrap().begin().unwrap();
    for id in 0..1_200 {
        let text = id.to_string();
        timers.within(&txn).send_at(&text, world.at(2_000 - id), Record::to("t").value(&text)).unwrap();
    }
    txn.commit().unwrap();
    timers.cancel("0").unwrap();
    let next = world.killed();
    for _ in 0..2 {
        next.clock.advance(Duration::from_secs(14 * 86_400));
        next.store.compact_now("d.timers").unwrap();
    }
    assert_eq!(next.store.timers("d").unwrap().fire_due().unwrap(), 1_199);
    assert!(next.numbers("t").into_iter().eq((1..1_200).rev()));
}

#[test]
fn a_cancellation_counts_even_if_compaction_has_removed_it_before_it_was_read() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    set(&timers, 1, world.at(10));
    assert!(timers.cancel("1").unwrap());
    for id in 2..5 {
        set(&timers, id, i64::MAX);
        world.clock.advance(Duration::from_secs(2 * 86_400));
        world.store.compact_now("d.timers").unwrap();
    }
    assert_eq!(committed(&world.store, "d.timers", number), [2, 3, 4]);
    assert_eq!((timers.fire_due().unwrap(), timers.status().unwrap().waiting), (0, 3));
}

#[test]
fn a_compaction_after_firing_does_not_reload_the_timers() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    for id in 0..100 {
        set(&timers, id, if id == 0 { world.at(0) } else { i64::MAX });
    }
    assert_eq!(timers.fire_due().unwrap(), 1);
    world.store.compact_now("d.timers").unwrap();
    let read = || world.store.stats().topic("d.timers").unwrap().partitions[0].figures.read.records;
    let before = read();
    assert_eq!(timers.status().unwrap().waiting, 99);
    assert!(read() - before < 10);
}

#[test]
fn a_clock_that_jumps_back_fires_nothing_twice_and_nothing_early() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    set(&timers, 1, world.at(10));
    set(&timers, 2, world.at(5_000));
    world.clock.jump(1_000);
    assert_eq!(timers.fire_due().unwrap(), 1);
    world.clock.jump(-3_600_000);
    world.clock.advance(Duration::from_secs(3_600));
    let next = world.killed();
    let timers = [timers, next.store.timers("d").unwrap()];
    assert_eq!(timers.each_ref().map(|timers| timers.fire_due().unwrap()), [0, 0]);
    world.clock.jump(4_000);
    assert_eq!(timers.map(|timers| timers.fire_due().unwrap()), [1, 1]);
    assert_eq!([world.numbers("t"), next.numbers("t")], [[1, 2], [1, 2]]);
}

#[test]
fn changes_in_a_transaction_count_at_its_commit_and_delay_no_timer_before() {
    let world = World::new();
    let (timers, producer) = (world.store.timers("d").unwrap(), world.store.producer().unwrap());
    set(&timers, 1, world.at(10));
    for commits in [false, true] {
        let txn = producer.begin().unwrap();
        timers.within(&txn).cancel("1").unwrap();
        for id in ["2", "3"] {
            timers.within(&txn).send_after(id, Duration::ZERO, Record::to("t").value(id)).unwrap();
        }
        timers.within(&txn).cancel("3").unwrap();
        world.store.maintain().unwrap();
        set(&timers, 4, world.at(0));
        assert_eq!((timers.fire_due().unwrap(), ids(&timers)), (1, vec!["1".to_owned()]));
        if commits { txn.commit() } else { txn.abort() }.unwrap();
    }
    assert_eq!((timers.fire_due().unwrap(), timers.status().unwrap().waiting), (1, 0));
    assert_eq!(world.numbers("t"), [4, 4, 2]);

    let foreign = World::new().store.producer().unwrap().begin().unwrap();
    assert!(timers.within(&foreign).cancel("1").unwrap_err().to_string().contains("another store"));
}

#[test]
fn a_timer_that_is_changed_while_it_fires_is_either_fired_or_cancelled_and_its_successor_stays() {
    let world = World::new();
    let [firing, timers] = [(); 2].map(|()| world.store.timers("d").unwrap());
    let (producer, is_done, mut expected) =
        (world.store.producer().unwrap(), AtomicBool::new(false), Vec::new());
    world.disk.set_sync_time(Duration::from_micros(50));
    std::thread::scope(|scope| {
        let firing = scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                firing.fire_due().unwrap();
                std::thread::yield_now();
            }
        });
        let changing = scope.spawn(|| {
            for id in 0..cases(60, 2_000) {
                let text = id.to_string();
                set(&timers, id, 0);
                match id % 3 {
                    0 => expected.extend((!timers.cancel(&text).unwrap()).then_some(id)),
                    1 => timers.send_at(&text, i64::MAX, Record::to("t")).unwrap(),
                    _ => {
                        let txn = producer.begin().unwrap();
                        timers.within(&txn).send_at(&text, i64::MAX, Record::to("t")).unwrap();
                        txn.commit().unwrap();
                    }
                }
                assert_eq!(timers.get(&text).unwrap().is_some(), id % 3 > 0);
            }
        });
        let changed = changing.join();
        is_done.store(true, Ordering::SeqCst);
        changed.and(firing.join()).unwrap();
    });
    let fired = world.numbers("t");
    assert!(fired.is_sorted_by(|a, b| a < b), "{fired:?}");
    assert_eq!(Vec::from_iter(fired.into_iter().filter(|id| id % 3 == 0)), expected);
    assert_eq!(ids(&world.killed().store.timers("d").unwrap()).len(), cases(60, 2_000) * 2 / 3);
}

#[test]
fn a_thread_fires_timers_without_a_handle_and_does_not_keep_the_store_open() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let due = SystemTime::now() + Duration::from_millis(20);
    store.timers("d").unwrap().send_at("1", due, Record::to("t").value("1")).unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let fired_ms = consumer.poll(PATIENCE).unwrap().iter().next().unwrap().timestamp_ms();
    assert!(UNIX_EPOCH + Duration::from_millis(fired_ms as u64) >= due);
    drop((consumer, store));
    until(|| Store::open(dir.path()).is_ok_and(|store| committed(&store, "t", number) == [1]));
}

#[test]
fn the_thread_follows_a_manual_clock() {
    let clock = logstead::clock::ManualClock::new(1_000);
    let store =
        Store::options().disk(&logstead::testing::SimDisk::new(1)).clock(clock.clone()).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let timers = store.timers("d").unwrap();
    timers.send_after("1", Duration::from_secs(86_400), Record::to("t").value("1")).unwrap();
    assert_eq!(timers.fire_due().unwrap(), 0);
    clock.advance(Duration::from_secs(86_400));
    until(|| committed(&store, "t", number) == [1]);
}

#[test]
fn a_checkpoint_has_each_timer_or_its_record_and_a_read_only_store_lists_the_timers() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    (1..4).for_each(|id| set(&timers, id, world.at(i64::from(id) - 1)));
    let reader = manual(&world.clock).disk(&world.disk).open_read_only(DIR).unwrap();
    let listed = reader.timers("d").unwrap();
    assert_eq!((reader.timer_names(), ids(&listed).len()), (vec!["d".to_owned()], 3));
    assert!(matches!(listed.fire_due().unwrap_err().kind(), ErrorKind::ReadOnly { .. }));
    assert!(matches!(reader.timers("other").unwrap_err().kind(), ErrorKind::UnknownTopic { .. }));
    timers.fire_due().unwrap();
    assert_eq!(ids(&listed), ["2", "3"]);

    world.store.checkpoint("/copy").unwrap();
    world.clock.advance(SECOND);
    timers.fire_due().unwrap();
    let restored = manual(&world.clock).disk(&world.disk).open("/copy").unwrap();
    assert_eq!(restored.timers("d").unwrap().fire_due().unwrap(), 2);
    assert_eq!(committed(&restored, "t", number), [1, 2, 3]);
}

#[test]
fn a_record_that_could_not_be_sent_is_refused_when_its_timer_is_set() {
    let world = World::new();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).max_message_bytes(500);
    world.store.create_topic("small", config).unwrap();
    world.store.create_topic("taken.timers", TopicConfig::default()).unwrap();
    logstead::events::Events::open(&world.store, "shop").unwrap();
    let (timers, own) = (world.store.timers("d").unwrap(), [header("__timer.due", "0")]);
    for (record, said) in [
        (Record::to("missing"), "does not exist"),
        (Record::to("t").partition(1), "has no partition 1"),
        (Record::to("small"), "needs a key"),
        (Record::to("small").key("k").value(&[0; 500]), "exceeds the limit"),
        (Record::to("shop"), "event store"),
        (Record::to("d.timers").key("k"), "its own topic"),
        (Record::to("t").headers(&own), "__timer."),
    ] {
        let error = timers.send_at("1", 0, record).unwrap_err().to_string();
        assert!(error.contains(said), "{error}");
    }
    assert_eq!(timers.status().unwrap().waiting, 0);
    assert!(world.store.timers("taken").unwrap_err().to_string().contains("choose another name"));
}

#[test]
fn the_record_for_an_encrypted_topic_never_waits_in_plain_text() {
    let with_key = |disk: logstead::testing::SimDisk| {
        let clock = logstead::clock::ManualClock::new(1_800_000_000_000);
        World { store: crate::common::with_key(&clock).disk(&disk).open(DIR).unwrap(), clock, disk }
    };
    let world = with_key(logstead::testing::SimDisk::new(1));
    world.store.create_topic("secret", TopicConfig::keep_all().encrypted()).unwrap();
    let headers = [header("by", "1234567")];
    let record = Record::to("secret").value("1234567").headers(&headers);
    let refused = world
        .store
        .timers_with("plain", TopicConfig::default().plain())
        .unwrap()
        .send_at("1", 0, record)
        .unwrap_err();
    assert!(refused.to_string().contains("TopicConfig::encrypted"), "{refused}");
    let encrypted = || TopicConfig::default().encrypted();
    assert!(world.store.timers_with("plain", encrypted()).is_err());
    world.store.timers_with("d", encrypted()).unwrap().send_at("1", 0, record).unwrap();
    assert_eq!(files_with(&world.disk, "1234567"), [""; 0]);
    let next = with_key(world.disk.kill());
    assert_eq!(next.store.timers("d").unwrap().fire_due().unwrap(), 1);
    assert_eq!(next.numbers("secret"), [1_234_567]);
}

#[test]
fn the_timer_of_a_forgotten_subject_does_not_fire() {
    let clock = logstead::clock::ManualClock::new(1_800_000_000_000);
    let vault = crate::common::with_key(&clock)
        .disk(&logstead::testing::SimDisk::in_memory())
        .open("/vault")
        .unwrap();
    let keys = logstead::encryption::SubjectKeys::open(&vault).unwrap();
    let disk = logstead::testing::SimDisk::new(1);
    let store = manual(&clock).keyring(keys.clone()).disk(&disk).open(DIR).unwrap();
    store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    let timers = store.timers_with("d", TopicConfig::default().encrypted()).unwrap();
    (1..3).for_each(|id| set(&timers, id, 0));
    assert_eq!(ids(&timers), ["1", "2"]);
    keys.forget("1").unwrap();
    assert_eq!((timers.fire_due().unwrap(), timers.status().unwrap().waiting), (1, 0));
    assert_eq!(committed(&store, "t", number), [2]);
}

#[test]
fn a_reader_forgets_cancelled_timers_whose_tombstones_it_has_never_seen() {
    let world = World::new();
    let timers =
        world.store.timers_with("d", TopicConfig::default().delete_retention(Duration::ZERO)).unwrap();
    (0..3).for_each(|id| set(&timers, id, world.at(1_000_000)));
    let reader = manual(&world.clock).disk(&world.disk).open_read_only(DIR).unwrap().timers("d").unwrap();
    assert_eq!(reader.status().unwrap().waiting, 3);
    assert!(timers.cancel("0").unwrap() && timers.cancel("1").unwrap());
    for _ in 0..3 {
        set(&timers, 2, world.at(1_000_000));
        world.store.compact_now("d.timers").unwrap();
        world.clock.advance(SECOND);
    }
    assert_eq!(reader.status().unwrap().waiting, 1);
}

#[test]
fn the_space_of_fired_timers_is_freed_without_further_traffic() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    timers.send_after("large", SECOND, Record::to("t").value(&[7; 100_000])).unwrap();
    world.store.compact_now("d.timers").unwrap();
    for _ in 0..4 {
        world.clock.advance(86_400 * SECOND);
        world.disk.set_time_ms(world.at(0));
        timers.fire_due().and_then(|_| world.store.maintain()).unwrap();
    }
    assert!(world.store.topic("d.timers").unwrap().partition(0).unwrap().try_size_bytes().unwrap() < 10_000);
}

#[test]
fn timers_open_with_the_same_settings_after_a_large_timer_has_raised_their_limits() {
    let small_batches = TopicConfig::default().max_message_bytes(10_000);
    let small_segments = TopicConfig::default().segment_bytes(20_000);
    for config in [small_batches.clone().segment_bytes(20_000), small_batches, small_segments] {
        let world = World::new();
        let timers = world.store.timers_with("d", config.clone()).unwrap();
        timers.send_after("large", SECOND, Record::to("t").value(&[7; 30_000])).unwrap();
        let next = world.killed();
        assert_eq!(ids(&next.store.timers_with("d", config.clone()).unwrap()), ["large"]);
        for other in [config.clone().max_message_bytes(5 << 20), config.segment_bytes(5 << 20)] {
            let error = next.store.timers_with("d", other).unwrap_err();
            assert!(matches!(error.kind(), ErrorKind::TopicDiffers { .. }), "{error}");
        }
    }
}

#[test]
fn a_timer_refuses_a_timestamp_that_no_send_accepts() {
    let world = World::new();
    let (timers, producer) = (world.store.timers("d").unwrap(), world.store.producer().unwrap());
    let record = Record::to("t").value("1").timestamp_ms(-2);
    let refusal = producer.send(record).unwrap_err().to_string();
    assert_eq!(timers.send_after("a", SECOND, record).unwrap_err().to_string(), refusal);
    let txn = producer.begin().unwrap();
    assert_eq!(timers.within(&txn).send_at("a", 0, record).unwrap_err().to_string(), refusal);
    txn.abort().unwrap();
    timers.send_at("a", 0, record.timestamp_ms(-1)).unwrap();
    assert_eq!(timers.fire_due().unwrap(), 1);
}
