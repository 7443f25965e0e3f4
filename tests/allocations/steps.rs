//! Steps whose work shows in no call of the disk, and is counted in allocations.

use std::sync::PoisonError;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::{Store, TopicConfig};

use super::{ALONE, allocations_of};

fn store() -> Store {
    let disk = logstead::testing::SimDisk::in_memory();
    Store::options().maintenance(Maintenance::Manual).disk(&disk).open("/data").unwrap()
}

#[test]
fn the_level_debug_adds_no_work_for_each_subscribed_topic_to_a_poll() {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let store = store();
    store.create_topic("t0", TopicConfig::keep_all()).unwrap();
    let names = Vec::from_iter((0..1_000).map(|number| format!("t{number}")));
    let mut consumer = store.group("g").consumer().unwrap();
    consumer.subscribe(names.iter().map(String::as_str)).unwrap();
    let mut allocations_at = |level| {
        log::set_max_level(level);
        let mut poll_often = || {
            for _ in 0..100 {
                consumer.poll(Duration::ZERO).unwrap();
            }
        };
        // The first polls join the group, and log what they decide.
        poll_often();
        allocations_of(poll_often)
    };
    let with_debug = allocations_at(log::LevelFilter::Debug);
    let without = allocations_at(log::LevelFilter::Off);
    assert!(with_debug < without + 100, "{with_debug} and {without}");
}

#[test]
fn a_write_of_the_catalog_formats_the_settings_of_each_topic_once() {
    const TOPICS: u64 = 30;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let store = store();
    store.create_topic("changed", TopicConfig::keep_all()).unwrap();
    let update = |ms| {
        allocations_of(|| {
            store
                .update_topic("changed", TopicConfig::default().retention(Duration::from_millis(ms)))
                .unwrap()
        })
    };
    let alone = update(1_000_000);
    for number in 0..TOPICS {
        store.create_topic(&format!("t{number}"), TopicConfig::keep_all()).unwrap();
    }
    let per_topic = (update(2_000_000) - alone) / TOPICS;
    let settings = TopicConfig::keep_all().properties().len() as u64;
    assert!(per_topic < 3 * settings, "{per_topic} allocations for {settings} settings");
}
