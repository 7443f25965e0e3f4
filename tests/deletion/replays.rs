//! Readers of the store's own compacted topics, which are idle until a compaction has removed a tombstone.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::encryption::SubjectKeys;
use logstead::testing::SimDisk;
use logstead::{Record, Store, TopicConfig};

use crate::common::manual;
use crate::world::DAY;

fn compact_away_tombstones(store: &Store, clock: &ManualClock, topic: &str) {
    for _ in 0..2 {
        store.compact_now(topic).unwrap();
        clock.advance(2 * DAY);
    }
}

#[test]
fn idle_keys_of_subjects_learn_that_one_was_forgotten_and_give_it_a_new_key() {
    let clock = ManualClock::new(1_800_000_000_000);
    let vault = crate::common::with_key(&clock).disk(&SimDisk::in_memory()).open("/vault").unwrap();
    let idle = SubjectKeys::open(&vault).unwrap();
    let store = manual(&clock).keyring(idle.clone()).disk(&SimDisk::in_memory()).open("/data").unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    let producer = store.producer().unwrap();
    producer.send_all([Record::to("t").key("ada").value("before")]).unwrap();

    assert!(SubjectKeys::open(&vault).unwrap().forget("ada").unwrap());
    compact_away_tombstones(&vault, &clock, "subject-keys");

    assert!(!idle.contains("ada").unwrap());
    producer.send_all([Record::to("t").key("ada").value("after")]).unwrap();
    let partition = topic.partition(0).unwrap();
    assert_eq!(partition.get(0).unwrap().unwrap().value(), None);
    assert_eq!(partition.get(1).unwrap().unwrap().value(), Some(b"after".as_slice()));
}

#[test]
fn an_idle_read_only_store_learns_that_a_timer_was_cancelled() {
    let clock = ManualClock::new(1_800_000_000_000);
    let disk = SimDisk::in_memory();
    let store = manual(&clock).disk(&disk).open("/data").unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let timers = store.timers("d").unwrap();
    timers.send_after("id", 100 * DAY, Record::to("t").value("due")).unwrap();
    let idle = manual(&clock).disk(&disk).open_read_only("/data").unwrap().timers("d").unwrap();
    assert_eq!(idle.status().unwrap().waiting, 1);

    assert!(timers.cancel("id").unwrap());
    compact_away_tombstones(&store, &clock, "d.timers");
    clock.advance(Duration::from_secs(2));
    assert_eq!(idle.status().unwrap().waiting, 0);
}
