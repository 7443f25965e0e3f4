//! When a `PageCache` topic is synced.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Durability, ErrorKind, Record, Store, TopicConfig};

use crate::common::manual;

fn config() -> TopicConfig {
    TopicConfig::keep_all().durability(Durability::PageCache).partitions(2)
}

fn send(store: &Store) {
    store
        .producer()
        .unwrap()
        .send_all([0, 1].map(|at| Record::to("t").partition(at).value(&[7; 600])))
        .unwrap();
}

/// Returns how many records each partition has at least after a power cut.
fn durable(disk: &SimDisk) -> i64 {
    let open = |seed| manual(&ManualClock::new(0)).disk(&disk.crash(seed)).open("/data").unwrap();
    let partitions = (0..8).flat_map(|seed| open(seed).topic("t").unwrap().iter_partitions());
    partitions.map(|partition| partition.try_high_watermark().unwrap()).min().unwrap()
}

#[test]
fn flush_ms_applies_once_it_is_set_even_to_its_default_and_after_a_restart() {
    let (clock, disk) = (ManualClock::new(0), SimDisk::new(1));
    let after = |store: &Store, ms| {
        clock.advance(Duration::from_millis(ms));
        store.maintain().unwrap();
        durable(&disk)
    };
    let open = || manual(&clock).disk(&disk).open("/data").unwrap();
    open().create_topic("t", config()).unwrap();
    let store = open();
    send(&store);
    assert_eq!(after(&store, 5_000), 0);
    store.update_topic("t", TopicConfig::default().flush_interval(Duration::from_secs(1))).unwrap();
    assert_eq!(after(&store, 1_000), 1);
    store.close().unwrap();

    let store = open();
    for count in 2..4 {
        send(&store);
        assert_eq!((after(&store, 999), after(&store, 1)), (count - 1, count));
    }
    // A full segment does not wait for that time.
    store
        .update_topic(
            "t",
            TopicConfig::default()
                .segment_bytes(1_024)
                .flush_interval(Duration::from_millis(i64::MAX as u64)),
        )
        .unwrap();
    send(&store);
    assert_eq!(after(&store, 0), 4);
}

#[test]
fn one_call_syncs_a_topic_also_after_a_kill() {
    let (clock, disk) = (ManualClock::new(0), SimDisk::new(1));
    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    let topic = store.create_topic("t", config()).unwrap();
    send(&store);
    let killed = disk.kill();
    topic.sync().unwrap();
    assert_eq!(durable(&disk), 1);
    let reader = manual(&clock).disk(&disk).open_read_only("/data").unwrap();
    assert!(matches!(reader.topic("t").unwrap().sync().unwrap_err().kind(), ErrorKind::ReadOnly { .. }));
    store.close().unwrap();
    assert!(matches!(topic.sync().unwrap_err().kind(), ErrorKind::Closed));

    let store = manual(&clock).disk(&killed).open("/data").unwrap();
    store.topic("t").unwrap().sync().unwrap();
    assert_eq!(durable(&killed), 1);
}

#[test]
fn opening_a_topic_applies_flush_ms_only_if_it_is_set_also_in_a_copy_of_the_properties() {
    for (wanted, synced) in [(config(), 0), (config().flush_interval(Duration::from_secs(1)), 1)] {
        let (clock, disk, properties) = (ManualClock::new(0), SimDisk::new(1), wanted.properties());
        let copy = TopicConfig::from_properties(properties.iter().map(|(name, value)| (*name, &**value)));
        let store = manual(&clock).disk(&disk).open("/data").unwrap();
        store.create_topic("t", config()).unwrap();
        store.open_topic("t", copy.unwrap()).unwrap();
        send(&store);
        clock.advance(Duration::from_secs(1));
        store.maintain().unwrap();
        assert_eq!(durable(&disk), synced);
    }
}

#[test]
fn a_commit_causes_no_sync_of_the_plain_records_after_it() {
    let (clock, disk) = (ManualClock::new(0), SimDisk::new(1));
    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    store.create_topic("t", config().flush_interval(Duration::from_secs(1))).unwrap();
    // No timed sync at all is due in the first `flush.ms` of the clock.
    clock.advance(Duration::from_secs(2));
    let transaction = store.producer().unwrap().begin().unwrap();
    for partition in 0..2 {
        transaction.send(Record::to("t").partition(partition).value("v")).unwrap();
    }
    transaction.commit().unwrap();
    send(&store);
    clock.advance(Duration::from_millis(100));
    store.maintain().unwrap();
    assert_eq!(durable(&disk), 2, "only the record of the transaction and its marker");
}
