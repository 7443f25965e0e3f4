//! A consumer that needs longer for the records of a poll than `max.poll.interval.ms`.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Consumer, ConsumerConfig, ErrorKind, Record, Store, TopicConfig};

use crate::common::manual;

const MINUTE: Duration = Duration::from_secs(60);

fn open() -> (Store, ManualClock) {
    let clock = ManualClock::new(1_800_000_000_000);
    let store = manual(&clock).disk(&SimDisk::new(1)).open("/s").unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    store.producer().unwrap().send_all([Record::to("t").value("v"); 3]).unwrap();
    (store, clock)
}

/// Joins the group, and returns the consumer with the number of records of its first poll.
fn join(store: &Store, config: ConsumerConfig) -> (Consumer, usize) {
    let mut consumer = store.group("g").from_beginning().consumer_with(config).unwrap();
    consumer.subscribe(["t"]).unwrap();
    let count = consumer.poll(Duration::ZERO).unwrap().len();
    (consumer, count)
}

#[track_caller]
fn assert_removed(consumer: &mut Consumer) {
    let error = consumer.commit().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::RemovedFromGroup { .. }), "{error}");
    assert!(error.to_string().contains("max.poll.records"), "{error}");
}

#[test]
fn the_only_member_may_work_for_any_time() {
    for config in [ConsumerConfig::default(), ConsumerConfig::default().group_instance_id("one")] {
        let (store, clock) = open();
        let (mut consumer, _) = join(&store, config);
        clock.advance(600 * MINUTE);
        store.maintain().unwrap();
        consumer.commit().unwrap();
        assert_eq!(store.group("g").lag().unwrap().total, 0);
    }
}

#[test]
fn an_interval_that_the_program_has_set_applies_to_the_only_member() {
    let (store, clock) = open();
    let (mut consumer, _) = join(&store, ConsumerConfig::default().max_poll_interval(5 * MINUTE));
    clock.advance(5 * MINUTE);
    assert_removed(&mut consumer);
}

#[test]
fn an_overdue_member_loses_its_partitions_as_soon_as_another_joins() {
    let (store, clock) = open();
    let (mut slow, _) = join(&store, ConsumerConfig::default());
    clock.advance(6 * MINUTE);
    store.maintain().unwrap();
    assert_eq!(join(&store, ConsumerConfig::default()).1, 3);
    assert_removed(&mut slow);
}

#[test]
fn a_member_is_alone_once_the_others_have_expired() {
    let (store, clock) = open();
    let (mut first, _) = join(&store, ConsumerConfig::default());
    clock.advance(MINUTE);
    let (mut second, _) = join(&store, ConsumerConfig::default());
    clock.advance(60 * MINUTE);
    assert_eq!(second.poll(Duration::ZERO).unwrap().len(), 3);
    assert_removed(&mut first);
}

#[test]
fn the_error_of_a_transaction_that_was_too_slow_names_the_size_of_a_poll() {
    let (store, clock) = open();
    let producer = store.producer().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(Record::to("t").value(&[0; 300_000])).unwrap();
    transaction.commit_offsets(&join(&store, ConsumerConfig::default()).0).unwrap();
    transaction.send(Record::to("t").value(&[0; 300_000])).unwrap();
    clock.advance(2 * MINUTE);
    store.maintain().unwrap();
    let error = transaction.commit().unwrap_err().to_string();
    assert!(error.contains("transaction.timeout.ms") && error.contains("max.poll.records"), "{error}");
}
