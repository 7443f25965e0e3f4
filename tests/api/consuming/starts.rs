//! Where a consumer begins, and what it does at a position that does not exist.

use std::time::Duration;

use logstead::{Consumer, ErrorKind, Record, Store, TopicConfig};

use crate::common::latest;

fn store_with_old_records(partitions: u32) -> Store {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
    send_to_each(&store, "t", "old");
    store
}

fn send_to_each(store: &Store, topic: &str, value: &str) {
    let partitions = 0..store.topic(topic).unwrap().partitions().cast_signed();
    let records = partitions.map(|partition| Record::to(topic).partition(partition).value(value));
    store.producer().unwrap().send_all(records).unwrap();
}

fn poll(consumer: &mut Consumer) -> Vec<String> {
    let records = consumer.poll(Duration::ZERO).unwrap();
    records.iter().map(|record| String::from_utf8_lossy(record.value().unwrap()).into()).collect()
}

const WAYS_TO_BEGIN: [fn(&mut Consumer) -> logstead::Result<()>; 4] = [
    |consumer| consumer.subscribe(["t"]),
    |consumer| consumer.subscribe_matching(|name| name == "t"),
    |consumer| consumer.assign_all(["t"]),
    |consumer| consumer.assign([("t", 0)]),
];

#[test]
fn a_new_group_gets_the_stored_records() {
    for begin in WAYS_TO_BEGIN {
        let store = store_with_old_records(1);
        let group = store.group("g");
        assert_eq!(group.lag_of(["t"]).unwrap().total, 1);
        let mut consumer = group.consumer().unwrap();
        begin(&mut consumer).unwrap();
        assert_eq!(poll(&mut consumer), ["old"]);
    }
}

#[test]
fn the_end_is_read_when_the_program_names_its_partitions() {
    for begin in WAYS_TO_BEGIN {
        let store = store_with_old_records(1);
        let mut consumer = store.group("g").consumer_with(latest()).unwrap();
        begin(&mut consumer).unwrap();
        send_to_each(&store, "t", "new");
        assert_eq!(poll(&mut consumer), ["new"]);
    }
    let store = store_with_old_records(1);
    let mut without_group = store.consumer().unwrap();
    without_group.assign_all(["t"]).unwrap();
    send_to_each(&store, "t", "new");
    assert_eq!(poll(&mut without_group), ["new"]);
}

#[test]
fn a_topic_that_is_created_after_the_subscription_is_read_whole() {
    let store = Store::in_memory().unwrap();
    let mut consumer = store.group("g").consumer_with(latest()).unwrap();
    consumer.subscribe(["t"]).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    send_to_each(&store, "t", "first");
    assert_eq!(poll(&mut consumer), ["first"]);
}

#[test]
fn a_group_with_a_pattern_is_told_what_was_deleted_from_a_topic_that_is_newer_than_its_last_run() {
    let store = Store::in_memory().unwrap();
    let create_with_deleted_record = |topic| {
        store.create_topic(topic, TopicConfig::default()).unwrap();
        send_to_each(&store, topic, "deleted");
        store.delete_records(topic, 0, 1).unwrap();
    };
    let gaps_of_run = || {
        let mut consumer = store.group("g").consumer().unwrap();
        consumer.subscribe_matching(|_| true).unwrap();
        assert!(poll(&mut consumer).is_empty());
        Vec::from_iter(consumer.take_gaps().into_iter().map(|gap| (gap.partition.to_string(), gap.offsets)))
    };
    create_with_deleted_record("earlier");
    assert_eq!(gaps_of_run(), []);
    create_with_deleted_record("later");
    assert_eq!(gaps_of_run(), [("later-0".to_owned(), 0..1)]);
}

#[test]
fn the_start_of_one_member_gives_no_gap_to_a_member_with_a_pattern_in_a_new_group() {
    let store = store_with_old_records(1);
    store.create_topic("u", TopicConfig::default()).unwrap();
    send_to_each(&store, "u", "deleted");
    store.delete_records("u", 0, 1).unwrap();
    let mut by_name = store.group("g").consume(["t"]).unwrap();
    assert_eq!(poll(&mut by_name), ["old"]);
    let mut by_pattern = store.group("g").consumer().unwrap();
    by_pattern.subscribe_matching(|name| name == "u").unwrap();
    assert!(poll(&mut by_pattern).is_empty());
    assert_eq!(by_pattern.position("u", 0).unwrap(), 1);
    assert!(by_pattern.take_gaps().is_empty());
}

#[test]
fn a_group_that_has_begun_at_the_end_does_not_get_the_history_later() {
    let store = store_with_old_records(1);
    let mut first = store.group("g").consumer_with(latest()).unwrap();
    first.subscribe(["t"]).unwrap();
    assert!(poll(&mut first).is_empty());
    drop(first);
    send_to_each(&store, "t", "new");
    let mut second = store.group("g").consumer().unwrap();
    second.subscribe(["t"]).unwrap();
    assert_eq!(poll(&mut second), ["new"]);
}

#[test]
fn a_position_beyond_the_end_is_an_error_unless_a_reset_is_named() {
    let store = store_with_old_records(1);
    let mut without_group = store.consumer().unwrap();
    without_group.assign_all(["t"]).unwrap();
    for mut consumer in [without_group, store.group("g").consume(["t"]).unwrap()] {
        consumer.seek("t", 0, 9).unwrap();
        let error = consumer.poll(Duration::ZERO).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }), "{error}");
        consumer.seek("t", 0, 0).unwrap();
        assert_eq!(poll(&mut consumer), ["old"]);
    }
    let mut resetting = store.consumer_with(latest()).unwrap();
    resetting.assign_all(["t"]).unwrap();
    resetting.seek("t", 0, 9).unwrap();
    assert!(poll(&mut resetting).is_empty());
    assert_eq!(resetting.position("t", 0).unwrap(), 1);
}

#[test]
fn a_seek_of_all_partitions_applies_to_those_that_a_new_member_receives_later() {
    let store = store_with_old_records(2);
    let mut first = store.group("g").consume(["t"]).unwrap();
    first.seek_to_end().unwrap();
    let mut second = store.group("g").consume(["t"]).unwrap();
    second.seek_to_end().unwrap();
    assert_eq!(second.assignment().count(), 0);
    send_to_each(&store, "t", "new");
    assert_eq!(poll(&mut first), ["new"]);
    assert_eq!(poll(&mut second), ["new"]);
}

#[test]
fn a_group_that_has_waited_for_a_topic_is_told_what_was_deleted_before_its_next_run() {
    for subscribe in &WAYS_TO_BEGIN[..2] {
        let store = Store::in_memory().unwrap();
        let gaps_of_run = || {
            let mut consumer = store.group("g").consumer().unwrap();
            subscribe(&mut consumer).unwrap();
            assert!(poll(&mut consumer).is_empty());
            consumer.take_gaps().len()
        };
        assert_eq!(gaps_of_run(), 0);
        assert_eq!(store.group("g").lag().unwrap().total, 0);
        store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
        send_to_each(&store, "t", "deleted");
        for partition in 0..2 {
            store.delete_records("t", partition, 1).unwrap();
        }
        assert_eq!(gaps_of_run(), 2);
    }
}

#[test]
fn a_group_that_begins_at_the_end_gets_all_of_a_topic_for_which_an_earlier_run_has_waited() {
    let store = Store::in_memory().unwrap();
    let run = || {
        let mut consumer = store.group("g").consumer_with(latest()).unwrap();
        consumer.subscribe(["t"]).unwrap();
        poll(&mut consumer)
    };
    assert!(run().is_empty());
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    send_to_each(&store, "t", "new");
    assert_eq!(run(), ["new", "new"]);
}
