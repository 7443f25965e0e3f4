//! Timers fire although the program has not asked for them since the open, and that harms no other program.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Record, Store, TopicConfig};

use super::timers::set;
use super::{DIR, SECOND, World, committed, number, until};
use crate::common::{manual, seed};

const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns a store in which each of these names has one timer that is due, numbered from 0.
fn with_due_timers(names: &[&str]) -> World {
    let world = World::new();
    for (id, name) in (0..).zip(names) {
        set(&world.store.timers(name).unwrap(), id, world.at(0));
    }
    world
}

fn with_threads(disk: &SimDisk, clock: &ManualClock) -> Store {
    Store::options().disk(disk).clock(clock.clone()).open(DIR).unwrap()
}

#[test]
fn stored_timers_begin_when_they_are_asked_for_or_one_second_after_the_open() {
    let next = with_due_timers(&["a", "b"]).killed();
    next.clock.advance(SECOND - MILLISECOND);
    assert_eq!(next.store.maintain().unwrap().next_due, Some(MILLISECOND));
    assert_eq!(next.numbers("t"), [0; 0]);
    next.store.timers("b").unwrap();
    next.store.maintain().unwrap();
    assert_eq!(next.numbers("t"), [1]);
    next.clock.advance(MILLISECOND);
    next.store.maintain().unwrap();
    assert_eq!(next.numbers("t"), [1, 0]);
}

#[test]
fn the_thread_fires_the_timers_of_all_names_once_after_a_kill_a_power_loss_or_a_close() {
    let world = with_due_timers(&["a", "b", "c"]);
    let (killed, crashed) = (world.disk.kill(), world.disk.crash(seed()));
    world.store.close().unwrap();
    for disk in [killed, crashed, world.disk] {
        for _ in 0..2 {
            let store = with_threads(&disk, &world.clock);
            world.clock.advance(SECOND);
            until(|| committed(&store, "t", number).len() >= 3);
            let mut fired = committed(&store, "t", number);
            fired.sort_unstable();
            assert_eq!(fired, [0, 1, 2]);
            store.close().unwrap();
        }
    }
}

#[test]
fn timers_that_cannot_fire_are_listed_and_fail_maintenance_only_once_they_are_asked_for() {
    let next = with_due_timers(&["a"]).killed();
    next.store.maintain().unwrap();
    next.disk.set_capacity(Some(0));
    next.clock.advance(SECOND);
    next.store.maintain().unwrap();
    assert!(next.store.stats().failures.iter().any(|failure| failure.place == "a.timers"));
    next.store.timers("a").unwrap();
    next.clock.advance(SECOND);
    assert!(next.store.maintain().unwrap_err().is_full());
    next.disk.set_capacity(None);
    next.run_until(|| next.store.maintain().is_ok() && next.numbers("t") == [0]);
}

#[test]
fn a_table_with_the_name_of_timers_is_left_alone_also_if_it_was_empty_at_the_open() {
    let world = World::new();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    let add_row = |store: &Store, name: &str| {
        let table = store.topic(name).unwrap();
        let row = Record::to(&table).key("eggs").value("5 min");
        table.partition(0).unwrap().append([row], None, Acks::All).unwrap();
    };
    for name in ["kitchen.timers", "empty.timers"] {
        world.store.open_topic(name, config.clone()).unwrap();
    }
    add_row(&world.store, "kitchen.timers");
    let next = world.killed();
    for _ in 0..2 {
        next.clock.advance(SECOND);
        next.store.maintain().unwrap();
        add_row(&next.store, "empty.timers");
    }
    assert!(next.store.stats().failures.is_empty());
}

#[test]
fn restored_timers_fire_and_wait_for_their_topic() {
    let source = with_due_timers(&["a"]);
    let store = manual(&source.clock).disk(&source.disk).open("/other").unwrap();
    store.restore_topic("a.timers", &source.store).unwrap();
    source.clock.advance(SECOND);
    store.maintain().unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    source.run_until(|| store.maintain().is_ok() && committed(&store, "t", number) == [0]);
}

#[cfg(feature = "encryption")]
#[test]
fn encrypted_timers_wait_for_a_start_with_their_key() {
    let (disk, clock) = (SimDisk::new(1), ManualClock::new(1_800_000_000_000));
    let options = || {
        Store::options().maintenance(logstead::admin::Maintenance::Manual).clock(clock.clone()).disk(&disk)
    };
    let with_key = || options().keyring(logstead::encryption::Key::from_bytes([7; 32])).open(DIR).unwrap();
    let store = with_key();
    store.open_topic("t", TopicConfig::keep_all().plain()).unwrap();
    set(&store.timers_with("a", TopicConfig::default().encrypted()).unwrap(), 1, 0);
    store.close().unwrap();
    for has_key in [false, true] {
        let store = if has_key { with_key() } else { options().open(DIR).unwrap() };
        clock.advance(SECOND);
        store.maintain().unwrap();
        assert_eq!(committed(&store, "t", number).len(), usize::from(has_key));
        assert_eq!(store.stats().failures.is_empty(), has_key);
        store.close().unwrap();
    }
}
