//! `Store::declare_topic` gives a topic exactly the settings of the program.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, Durability, ErrorKind, Record, Store, TopicConfig};

use crate::common::{manual, with_key};

const HOUR: Duration = Duration::from_secs(3_600);

fn clock() -> ManualClock {
    ManualClock::new(1_800_000_000_000)
}

fn configs() -> Vec<TopicConfig> {
    let default = TopicConfig::default;
    vec![
        default(),
        default().plain().retention(HOUR).segment_bytes(1 << 20),
        default().durability(Durability::PageCache),
        default().durability(Durability::PageCache).flush_interval(Duration::from_secs(1)),
        default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true).index_headers(["a"]),
        default().cleanup_policy(CleanupPolicy::COMPACT).delete_retention(24 * HOUR),
        TopicConfig::buffer_for("a", 1 << 20).hold_for(["b"]).hold_max(HOUR),
        TopicConfig::queue_for("c", 1 << 20),
    ]
}

#[test]
fn a_declared_topic_is_like_a_new_one_whatever_it_was_and_a_repeat_writes_nothing() {
    for (before, after) in
        configs().iter().flat_map(|before| configs().into_iter().map(move |after| (before, after)))
    {
        let disk = SimDisk::new(1);
        let store = manual(&clock()).disk(&disk).open("/s").unwrap();
        store.declare_topic("t", before.clone()).unwrap();
        store.declare_topic("t", after.clone()).unwrap();
        store.create_topic("new", after.clone()).unwrap();

        // A read-only store would refuse a write.
        let store = manual(&clock()).disk(&disk.crash(1)).open_read_only("/s").unwrap();
        let (declared, new) =
            (store.declare_topic("t", after).unwrap().config(), store.topic("new").unwrap().config());
        assert_eq!(declared.properties(), new.properties());
        assert_eq!(declared.is_set("delete.retention.ms"), new.is_set("delete.retention.ms"));
        let other = store.declare_topic("t", TopicConfig::default().retention(2 * HOUR)).unwrap_err();
        assert!(matches!(other.kind(), ErrorKind::ReadOnly { .. }), "{other}");
    }
}

#[test]
fn a_release_that_drops_its_limit_of_age_keeps_its_records() {
    let (clock, disk) = (clock(), SimDisk::new(1));
    let store = manual(&clock).disk(&disk).open("/s").unwrap();
    store.declare_topic("t", TopicConfig::default().retention(HOUR)).unwrap();
    store.producer().unwrap().send_all([Record::to("t").value("v")]).unwrap();
    store.close().unwrap();
    let store = manual(&clock).disk(&disk).open("/s").unwrap();
    let topic = store.declare_topic("t", TopicConfig::default()).unwrap();
    for _ in 0..48 {
        clock.advance(HOUR);
        store.maintain().unwrap();
    }
    assert_eq!(topic.partition(0).unwrap().try_log_start_offset().unwrap(), 0);
}

#[test]
fn the_number_of_partitions_is_a_minimum() {
    let store = Store::in_memory().unwrap();
    let declare =
        |count| store.declare_topic("t", TopicConfig::default().partitions(count).retention(count * HOUR));
    assert_eq!([2, 4, 3].map(|count| declare(count).unwrap().partitions()), [2, 4, 4]);
    assert_eq!(store.topic("t").unwrap().config().get_retention(), Some(3 * HOUR));
    assert!(matches!(declare(0).unwrap_err().kind(), ErrorKind::InvalidConfig { .. }));
}

#[test]
fn a_setting_that_cannot_change_is_an_error_that_names_it_and_changes_nothing() {
    let store = with_key(&clock()).disk(&SimDisk::new(1)).open("/s").unwrap();
    let (plain, encrypted) = (TopicConfig::default().plain(), TopicConfig::default().encrypted());
    for (name, before, after, setting) in [
        ("a", plain.clone(), encrypted.clone(), "logstead.encrypted"),
        ("b", encrypted.clone(), plain.clone(), "logstead.encrypted"),
        ("c", encrypted, TopicConfig::default(), "logstead.encrypted"),
        ("d", plain.clone().append_only(), plain, "logstead.append.only"),
    ] {
        let topic = store.declare_topic(name, before.clone()).unwrap();
        let error = store.declare_topic(name, after.partitions(2).segment_bytes(1 << 20)).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::InvalidConfig { name, .. } if *name == setting), "{error}");
        assert_eq!(topic.config(), before);
    }
}
