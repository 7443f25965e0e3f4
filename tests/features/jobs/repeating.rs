//! Timers that repeat.

use std::time::Duration;

use logstead::timers::Timers;
use logstead::{ErrorKind, Record, Store, TopicConfig};

use super::{SECOND, World, committed, number, until};
use crate::common::{sample, seed};

const HOUR: Duration = Duration::from_secs(3_600);
const HOUR_MS: i64 = 3_600_000;
const FILE: &str = "/data/d.timers-0/00000000000000000000.log";

/// The clock of a new world shows a full hour.
fn start(world: &World, value: &str) -> Timers {
    let timers = world.store.timers("d").unwrap();
    timers.repeat("r", HOUR, Record::to("t").value(value)).unwrap();
    timers
}

fn pass(world: &World, time: Duration) {
    world.clock.advance(time);
    // A timer that fails is an error here.
    let _ = world.store.maintain();
}

fn due_ms(timers: &Timers) -> i64 {
    timers.get("r").unwrap().unwrap().due_ms()
}

#[test]
fn a_timer_fires_at_each_multiple_of_its_period_and_missed_runs_become_one() {
    let world = World::new();
    world.clock.advance(HOUR / 4);
    let timers = start(&world, "1");
    assert_eq!(due_ms(&timers), world.at(HOUR_MS * 3 / 4));
    for _ in 0..11 {
        pass(&world, HOUR / 4);
    }
    assert_eq!((world.numbers("t"), timers.status().unwrap().waiting), (vec![1; 3], 1));
    pass(&world, 50 * HOUR + SECOND);
    assert_eq!((world.numbers("t").len(), due_ms(&timers)), (4, world.at(HOUR_MS - 1_000)));

    // The next start has another record, which the missed run gets too.
    let world = world.killed();
    world.clock.advance(50 * HOUR);
    let timers = start(&world, "2");
    assert_eq!((timers.fire_due().unwrap(), timers.fire_due().unwrap()), (1, 0));
    assert_eq!(world.numbers("t"), [1, 1, 1, 1, 2]);
}

#[test]
fn a_further_start_writes_nothing_and_one_without_the_call_gets_one_more_run() {
    let world = World::new();
    drop(start(&world, "1"));
    world.clock.advance(HOUR / 2);
    let world = world.killed();
    let end = || world.store.topic("d.timers").unwrap().partition(0).unwrap().try_log_end_offset().unwrap();
    drop(start(&world, "1"));
    assert_eq!(end(), 1);
    let world = world.killed();
    let timers = world.store.timers("d").unwrap();
    (0..3).for_each(|_| pass(&world, HOUR));
    assert_eq!((world.numbers("t"), timers.status().unwrap().waiting), (vec![1], 0));
}

#[test]
fn a_cancellation_ends_the_repetition_unless_its_transaction_is_aborted() {
    for commits in [None, Some(true), Some(false)] {
        let world = World::new();
        // An earlier cancellation does not count.
        assert!(start(&world, "1").cancel("r").unwrap());
        let timers = start(&world, "1");
        pass(&world, HOUR);
        if let Some(commits) = commits {
            let txn = world.store.producer().unwrap().begin().unwrap();
            timers.within(&txn).cancel("r").unwrap();
            if commits { txn.commit() } else { txn.abort() }.unwrap();
        } else {
            assert!(timers.cancel("r").unwrap());
        }
        world.store.recover("d.timers", 0).unwrap();
        (0..3).for_each(|_| pass(&world, HOUR));
        assert_eq!(world.numbers("t").len(), if commits == Some(false) { 4 } else { 1 });
    }
}

#[test]
fn the_timer_goes_on_after_the_clock_was_corrected() {
    let world = World::new();
    world.clock.jump(9_000 * HOUR_MS);
    let timers = start(&world, "1");
    pass(&world, SECOND);
    world.clock.jump(-9_000 * HOUR_MS);
    pass(&world, SECOND);
    assert_eq!(due_ms(&timers), world.at(HOUR_MS - 2_000));
    pass(&world, HOUR);
    assert_eq!(world.numbers("t"), [1]);
}

#[test]
fn a_step_back_of_less_than_a_period_repeats_no_run() {
    for back_ms in [2_000, HOUR_MS] {
        let world = World::new();
        let timers = start(&world, "1");
        pass(&world, HOUR);
        world.clock.jump(-back_ms);
        pass(&world, Duration::ZERO);
        start(&world, "2");
        pass(&world, Duration::from_millis(back_ms as u64));
        assert_eq!((world.numbers("t"), due_ms(&timers)), (vec![1], world.at(HOUR_MS)));
    }
}

#[test]
fn a_timer_that_is_damaged_while_the_program_runs_is_set_again_and_loses_no_run() {
    let world = World::new();
    let timers = start(&world, "1");
    pass(&world, SECOND);
    world.disk.rot(FILE, 70, 1).unwrap();
    for time in [HOUR, 2 * SECOND, 2 * SECOND, HOUR] {
        pass(&world, time);
    }
    assert_eq!((world.numbers("t"), timers.status().unwrap().failing), (vec![1, 1], 0));
}

#[test]
fn a_timer_in_or_before_damaged_records_is_set_again_at_the_start() {
    for damaged in 0..2 {
        let world = World::new();
        let timers = start(&world, "1");
        let mut ends = vec![world.disk.read_file(FILE).unwrap().len()];
        for id in ["a", "b"] {
            timers.send_after(id, 99 * HOUR, Record::to("t")).unwrap();
            ends.push(world.disk.read_file(FILE).unwrap().len());
        }
        world.store.close().unwrap();
        world.disk.rot(FILE, ends[damaged] as u64 - 1, 1).unwrap();
        let world = World::on(world.disk.clone(), world.clock.clone());
        let _timers = start(&world, "1");
        (0..2).for_each(|_| pass(&world, HOUR));
        assert_eq!(world.numbers("t"), [1, 1]);
    }
}

#[test]
fn a_crash_at_any_moment_of_firing_neither_repeats_a_run_nor_ends_the_repetition() {
    let world = World::new();
    let timers = start(&world, "1");
    world.clock.advance(HOUR);
    world.disk.record_states(true);
    timers.fire_due().unwrap();
    for point in sample(world.disk.crash_points(), 4) {
        for disk in point.states(2, seed()).chain([point.killed(1)]) {
            let next = World::on(disk, world.clock.clone());
            let timers = start(&next, "1");
            timers.fire_due().unwrap();
            let found = (next.numbers("t"), due_ms(&timers));
            assert_eq!(found, (vec![1], next.at(HOUR_MS)), "at operation {}", point.op());
        }
    }
}

#[test]
fn runs_that_a_full_disk_has_held_up_become_one() {
    let world = World::new();
    let timers = start(&world, "1");
    pass(&world, HOUR);
    world.disk.fail_nth(logstead::testing::FaultOp::Write, 1, logstead::testing::FaultKind::NoSpace, true);
    (0..3).for_each(|_| pass(&world, HOUR));
    world.disk.clear_faults();
    (0..3).for_each(|_| pass(&world, 2 * SECOND));
    assert_eq!((world.numbers("t"), due_ms(&timers)), (vec![1, 1], world.at(HOUR_MS - 6_000)));
}

#[test]
fn the_thread_repeats_a_timer_and_a_cancellation_beside_it_is_final() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let timers = store.timers("d").unwrap();
    for _ in 0..5 {
        let fired = timers.status().unwrap().fired;
        timers.repeat("r", Duration::from_millis(1), Record::to("t").value("1")).unwrap();
        until(|| timers.status().unwrap().fired >= fired + 2);
        assert!(timers.cancel("r").unwrap());
        let runs = committed(&store, "t", number).len() as u64;
        assert_eq!(timers.fire_due().unwrap(), 0);
        let status = timers.status().unwrap();
        assert_eq!((status.waiting, status.fired), (0, runs));
    }
}

#[test]
fn a_period_of_zero_and_a_record_that_cannot_be_sent_are_refused() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    let error = timers.repeat("r", Duration::ZERO, Record::to("t")).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }));
    let error = timers.repeat("r", HOUR, Record::to("unknown")).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UnknownTopic { .. }));
    timers.repeat("long", Duration::MAX, Record::to("t")).unwrap();
    assert_eq!((timers.fire_due().unwrap(), timers.status().unwrap().waiting), (0, 1));
}

#[cfg(feature = "encryption")]
#[test]
fn the_timer_of_a_forgotten_subject_is_not_set_again() {
    let (world, clock) = (World::new(), logstead::clock::ManualClock::new(1_800_000_000_000));
    let main_key = logstead::encryption::Key::random().unwrap();
    let vault = crate::common::manual(&clock).disk(&world.disk).keyring(main_key).open("/vault").unwrap();
    let keys = logstead::encryption::SubjectKeys::open(&vault).unwrap();
    let options = crate::common::manual(&clock).disk(&logstead::testing::SimDisk::new(1));
    let store = options.keyring(keys.clone()).open(super::DIR).unwrap();
    store.create_topic("t", TopicConfig::keep_all().plain()).unwrap();
    let timers = store.timers_with("d", TopicConfig::default().encrypted()).unwrap();
    timers.repeat("ada", HOUR, Record::to("t").value("1")).unwrap();
    timers.fire_due().unwrap();
    keys.forget("ada").unwrap();
    for _ in 0..3 {
        clock.advance(HOUR);
        assert_eq!(timers.fire_due().unwrap(), 0);
    }
    assert_eq!(timers.status().unwrap().waiting, 0);
}
