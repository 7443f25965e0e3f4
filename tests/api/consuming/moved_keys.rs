//! Consumers keep the order of each key when its topic gets more partitions.

use std::collections::HashMap;
use std::time::Duration;

use logstead::testing::SimDisk;
use logstead::{Consumer, ConsumerConfig, Record, RecordRef, Store, TopicConfig};

const KEYS: usize = 20;
const ROUNDS: i64 = 3;

/// Sends a record for each key, with the round as its timestamp.
fn send_round(store: &Store, round: i64) {
    let keys = Vec::from_iter((0..KEYS).map(|key| key.to_string()));
    let records = keys.iter().map(|key| Record::to("t").key(key).timestamp_ms(round));
    store.producer().unwrap().send_all(records).unwrap();
}

fn grow(store: &Store, partitions: u32) {
    store.update_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
}

/// Returns a store whose topic has grown before each round but the first.
fn grown(disk: &SimDisk) -> Store {
    let store = Store::options().disk(disk).open("/data").unwrap();
    store.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    send_round(&store, 0);
    for (round, partitions) in [(1, 3), (2, 5)] {
        grow(&store, partitions);
        send_round(&store, round);
    }
    store
}

/// The rounds of each key, as they were read.
#[derive(Default)]
struct Read(HashMap<Vec<u8>, Vec<i64>>);

impl Read {
    fn add(&mut self, record: RecordRef<'_>) {
        self.0.entry(record.key().unwrap().to_vec()).or_default().push(record.timestamp_ms());
    }

    /// Lets the consumers poll in turn, until all records can have been read one by one.
    fn by(consumers: &mut [Consumer]) -> Read {
        let mut read = Read::default();
        for _ in 0..KEYS as i64 * ROUNDS {
            for consumer in consumers.iter_mut() {
                let records = consumer.poll(Duration::ZERO).unwrap();
                // A program may handle the partitions of a poll in any order.
                for (_, _, part) in Vec::from_iter(records.by_partition()).into_iter().rev() {
                    part.for_each(|record| read.add(record));
                }
                consumer.commit().ok();
            }
        }
        read
    }

    fn is_whole_and_in_order(&self) -> bool {
        self.0.len() == KEYS && self.0.values().all(|rounds| rounds.iter().copied().eq(0..ROUNDS))
    }
}

#[test]
fn one_consumer_gets_each_key_in_order() {
    let disk = SimDisk::new(1);
    let store = grown(&disk);
    let reader = Store::options().disk(&disk).open_read_only("/data").unwrap();
    for store in [&store, &reader] {
        for poll_records in [1, 7, 500] {
            let config = ConsumerConfig::default().max_poll_records(poll_records);
            let mut consumer = store.consumer_with(config).unwrap();
            consumer.assign_all(["t"]).unwrap();
            consumer.seek_to_beginning().unwrap();
            assert!(Read::by(&mut [consumer]).is_whole_and_in_order());
        }
    }
}

#[test]
fn the_members_of_a_group_get_each_key_in_order() {
    let store = grown(&SimDisk::new(1));
    let member = |poll_records| {
        let config = ConsumerConfig::default().max_poll_records(poll_records);
        let mut consumer = store.group("g").consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        consumer
    };
    assert!(Read::by(&mut [member(1), member(500), member(3)]).is_whole_and_in_order());
}

#[test]
fn catch_up_gets_each_key_in_order() {
    let store = grown(&SimDisk::new(1));
    let mut read = Read::default();
    let add = |record: RecordRef<'_>| {
        read.add(record);
        Ok(())
    };
    store.group("g").catch_up(["t"], add).unwrap();
    assert!(read.is_whole_and_in_order());
}

#[test]
fn without_the_order_of_keys_one_poll_returns_all() {
    let store = grown(&SimDisk::new(1));
    let mut consumer =
        store.group("g").consumer_with(ConsumerConfig::default().keep_key_order(false)).unwrap();
    consumer.subscribe(["t"]).unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), KEYS * ROUNDS as usize);
}

#[test]
fn no_record_waits_for_a_partition_that_is_paused_or_not_read() {
    let store = grown(&SimDisk::new(1));
    let in_last = store.topic("t").unwrap().partition(4).unwrap().last(99).unwrap().len();
    assert!(in_last > 0);
    let mut single = store.group("a").consumer().unwrap();
    single.assign([("t", 4)]).unwrap();
    let mut pausing = store.group("b").consumer().unwrap();
    pausing.assign_all(["t"]).unwrap();
    for partition in 0..4 {
        pausing.pause("t", partition).unwrap();
    }
    for mut consumer in [single, pausing] {
        assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), in_last);
    }
}

#[test]
fn records_without_a_key_pass_an_old_backlog() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    send_round(&store, 0);
    grow(&store, 2);
    store.producer().unwrap().send_all([Record::to("t").partition(1)]).unwrap();
    let records = store.group("g").consume(["t"]).unwrap().poll(Duration::ZERO).unwrap();
    assert_eq!(records.len(), KEYS + 1);
}
