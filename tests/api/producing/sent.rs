//! What a call has confirmed is stored, where and in the order that the program said.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use logstead::admin::Maintenance;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Error, ErrorKind, Producer, ProducerConfig, Record, Store, StoreOptions, TopicConfig};

use crate::common::after_power_cut;
use crate::tasks::{Task, block_on};

const SENT: usize = 100;

/// No thread of the store sends the lingering records.
fn options(disk: &SimDisk) -> StoreOptions {
    Store::options().disk(disk).maintenance(Maintenance::Manual)
}

fn with_lingering_records(disk: &SimDisk) -> (Store, Producer) {
    let store = options(disk).open("/data").unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    for _ in 0..SENT {
        producer.send(Record::to("t")).unwrap();
    }
    (store, producer)
}

fn stored(store: &Store) -> usize {
    store.topic("t").unwrap().partition(0).unwrap().last(2 * SENT).unwrap().len()
}

#[track_caller]
fn assert_invalid_record(error: &Error, text: &str) {
    assert!(matches!(error.kind(), ErrorKind::InvalidRecord { .. }), "{error}");
    assert!(error.to_string().contains(text), "{error}");
}

#[test]
fn a_sync_and_a_checkpoint_cover_the_records_that_were_sent() {
    type Call = fn(&Store) -> logstead::Result<()>;
    let calls: [(Call, &str); 3] = [
        (Store::sync, "/data"),
        (|store| store.topic("t")?.sync(), "/data"),
        (|store| store.checkpoint("/copy").map(drop), "/copy"),
    ];
    for (call, dir) in calls {
        let disk = SimDisk::new(1);
        let (store, _producer) = with_lingering_records(&disk);
        std::thread::scope(|scope| scope.spawn(|| call(&store)).join().unwrap()).unwrap();
        assert_eq!(stored(&options(&after_power_cut(&disk)).open(dir).unwrap()), SENT);
    }
}

#[test]
fn a_sync_returns_the_failure_of_sent_records_once_and_leaves_it_for_the_flush() {
    let disk = SimDisk::new(1);
    let (store, producer) = with_lingering_records(&disk);
    disk.fail_nth(FaultOp::Write, 0, FaultKind::Io, false);
    store.sync().unwrap_err();
    store.sync().unwrap();
    producer.flush().unwrap_err();
    assert_eq!(stored(&store), 0);
}

#[test]
fn a_send_beside_an_unused_transaction_is_refused() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let transaction = producer.begin().unwrap();
    assert_invalid_record(&producer.send(Record::to("t")).unwrap_err(), "Transaction::send");
    assert_invalid_record(&producer.send_all([Record::to("t")]).unwrap_err(), "clone");
    drop(transaction);
    producer.flush().unwrap();
    assert_eq!(stored(&store), 0);
    producer.send(Record::to("t")).unwrap();
}

#[test]
fn clones_threads_and_tasks_send_beside_a_transaction() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    let transaction = producer.begin().unwrap();
    producer.clone().send(Record::to("t")).unwrap();
    std::thread::scope(|scope| scope.spawn(|| producer.send(Record::to("t"))).join().unwrap()).unwrap();
    block_on(producer.send_async(Record::to("t"))).unwrap();
    transaction.send(Record::to("t")).unwrap();
    producer.send(Record::to("t")).unwrap();
    drop(transaction);
    producer.flush().unwrap();
    assert_eq!(stored(&store), 4);
}

#[test]
fn a_partition_refuses_a_record_that_names_another_destination() {
    let store = Store::in_memory().unwrap();
    let [t, u] =
        ["t", "u"].map(|name| store.create_topic(name, TopicConfig::default().partitions(2)).unwrap());
    let partition = t.partition(0).unwrap();
    let mut writer = partition.writer(ProducerConfig::default()).unwrap();
    for wrong in [Record::to("u"), Record::to(&u), Record::to(&t).partition(1)] {
        let appended = partition.append([Record::to(&t), wrong], None, Acks::All);
        assert_invalid_record(&appended.unwrap_err(), "Record::without_topic");
        assert_invalid_record(&writer.send(wrong).unwrap_err(), "Record::without_topic");
    }
    writer.flush().unwrap();
    let right = [Record::to("t"), Record::to(&t).partition(0), Record::without_topic()];
    partition.append(right, None, Acks::All).unwrap();
    assert_eq!(stored(&store), right.len());
}

#[test]
fn a_timestamp_is_not_before_a_time_that_the_sender_has_read() {
    let store = Store::in_memory().unwrap();
    let partition = store.create_topic("t", TopicConfig::default()).unwrap().partition(0).unwrap();
    let producer = store.producer().unwrap();
    for round in 0..3_000 {
        let before = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
        match round % 3 {
            0 => drop(producer.send(Record::to("t")).unwrap().wait().unwrap()),
            1 => drop(producer.send_all([Record::to("t")]).unwrap()),
            _ => drop(partition.append([Record::to("t")], None, Acks::All).unwrap()),
        }
        assert!(partition.get(round).unwrap().unwrap().timestamp_ms() >= before);
    }
}

/// Returns a store with a queue that has no room for `LARGE`, but for a record without a value.
fn nearly_full_queue() -> (Store, Producer) {
    let store = options(&SimDisk::new(1)).open("/data").unwrap();
    store.create_topic("t", TopicConfig::queue_for("g", 1_000_000)).unwrap();
    let producer = store.producer().unwrap();
    while let Some(sent) = Task::new(producer.send_async(Record::to("t").value(LARGE))).step() {
        sent.unwrap().wait().unwrap();
    }
    (store, producer)
}

const LARGE: &[u8] = &[7; 30_000];

#[test]
fn a_waiting_async_send_is_not_passed_by_a_later_one_that_would_fit() {
    let (store, producer) = nearly_full_queue();
    let large = Task::pending(producer.send_async(Record::to("t").value(LARGE)));
    let small = Task::pending(producer.send_async(Record::to("t")));
    let mut consumer = store.group("g").consume(["t"]).unwrap();
    while consumer.poll(Duration::ZERO).unwrap().iter().count() > 0 {}
    consumer.commit().unwrap();
    store.maintain().unwrap();
    let deliveries = [large.finish(), small.finish()];
    let [large, small] = deliveries.map(|delivery| delivery.unwrap().wait().unwrap().offset);
    assert_eq!(small, large + 1);
}

#[test]
fn a_dropped_async_send_makes_way_for_the_next() {
    let (_store, producer) = nearly_full_queue();
    let large = Task::pending(producer.send_async(Record::to("t").value(LARGE)));
    let mut small = Task::pending(producer.send_async(Record::to("t")));
    drop(large);
    small.step().unwrap().unwrap().wait().unwrap();
}
