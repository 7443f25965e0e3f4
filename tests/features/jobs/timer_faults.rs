//! Timers after crashes, on a full or failing disk, with damaged files and with records that cannot be sent.

use std::path::Path;
use std::time::Duration;

use logstead::events::{Event, Events, Query};
use logstead::testing::{FaultKind, FaultOp};
use logstead::{Acks, ErrorKind, Record, Store, TopicConfig};

use super::timers::{ids, set};
use super::{DIR, SECOND, World};
use crate::common::{manual, sample, seed, used};

fn recover_all(store: &Store) {
    for topic in store.topics() {
        store.recover(topic.name(), 0).unwrap();
    }
}

#[test]
fn each_timer_fires_once_after_a_crash_at_any_moment_of_firing() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    (1..4).for_each(|id| set(&timers, id, 0));
    world.disk.record_states(true);
    timers.fire_due().unwrap();
    for point in sample(world.disk.crash_points(), 4) {
        for disk in point.states(2, seed()).chain([point.killed(1)]) {
            let next = World::on(disk, world.clock.clone());
            next.store.timers("d").unwrap().fire_due().unwrap();
            assert_eq!(next.numbers("t"), [1, 2, 3], "at operation {}", point.op());
        }
    }
}

#[test]
fn each_timer_fires_once_whichever_sync_fails() {
    for nth in 1..7 {
        let world = World::new();
        let timers = world.store.timers("d").unwrap();
        set(&timers, 1, 0);
        timers.fire_due().unwrap();
        (2..4).for_each(|id| set(&timers, id, 0));
        world.disk.fail_nth(FaultOp::SyncData, nth, FaultKind::Io, false);
        for _ in 0..2 {
            let _ = timers.fire_due();
        }
        world.disk.clear_faults();
        recover_all(&world.store);
        world.run_until(|| world.store.maintain().is_ok() && timers.status().unwrap().waiting == 0);
        assert_eq!(world.numbers("t"), [1, 2, 3], "sync {nth}");
    }
}

#[test]
fn on_a_full_disk_timers_wait_and_keep_their_order() {
    for room in [0, 200, 400, 700] {
        let world = World::new();
        let timers = world.store.timers("d").unwrap();
        set(&timers, 0, 0);
        timers.fire_due().unwrap();
        (1..30).for_each(|id| set(&timers, id, world.at(id.into())));
        world.disk.set_capacity(Some(used(&world.disk) + room));
        for _ in 0..3 {
            world.clock.advance(SECOND / 100);
            let _ = timers.fire_due();
        }
        assert!(timers.status().unwrap().last_error.is_some(), "{room}");
        world.disk.set_capacity(None);
        recover_all(&world.store);
        world.run_until(|| world.store.maintain().is_ok() && timers.status().unwrap().waiting == 0);
        assert!(world.numbers("t").into_iter().eq(0..30), "{room}: {:?}", world.numbers("t"));
    }
}

#[test]
fn after_a_commit_has_failed_on_a_full_disk_a_later_timer_is_found_and_cancelled() {
    let mut failures = 0;
    for nth in 1..8 {
        let world = World::new();
        let (timers, producer) = (world.store.timers("d").unwrap(), world.store.producer().unwrap());
        let set_in_transaction = || {
            let txn = producer.begin()?;
            timers.within(&txn).send_after("other", SECOND, Record::to("t"))?;
            txn.commit()
        };
        set_in_transaction().unwrap();
        world.disk.fail_nth(
            logstead::testing::FaultOp::Write,
            nth,
            logstead::testing::FaultKind::NoSpace,
            true,
        );
        failures += usize::from(set_in_transaction().is_err());
        world.disk.clear_faults();
        set(&timers, 7, world.at(1_000));
        assert!(timers.get("7").unwrap().is_some(), "{nth}");
        assert!(timers.cancel("7").unwrap(), "{nth}");
    }
    assert!(failures > 0);
}

#[test]
fn a_timer_behind_an_open_transaction_is_an_error_and_is_neither_cancelled_nor_overtaken() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    set(&timers, 2, world.at(20));
    let txn = world.store.producer().unwrap().begin().unwrap();
    txn.send(Record::to("d.timers").key("other")).unwrap().wait().unwrap();
    set(&timers, 1, world.at(10));
    world.clock.advance(SECOND);
    world.store.maintain().unwrap();
    let error = timers.cancel("1").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TimersUnknown { offset: 1, .. }) && error.is_retriable());
    assert!(world.numbers("t").is_empty());
    txn.abort().unwrap();
    timers.fire_due().unwrap();
    assert_eq!(world.numbers("t"), [1, 2]);
}

#[test]
fn timers_that_do_not_fit_into_a_limited_store_together_fire_a_few_at_a_time() {
    let World { clock, .. } = World::new();
    let (disk, value) = (logstead::testing::SimDisk::new(1), [7; 1_000]);
    let store = manual(&clock).disk(&disk).max_store_bytes(256 << 10).open(DIR).unwrap();
    store
        .create_topic("t", TopicConfig::default().retention_bytes(16 << 10).file_delete_delay(Duration::ZERO))
        .unwrap();
    let (timers, txn) = (store.timers("d").unwrap(), store.producer().unwrap().begin().unwrap());
    for id in 0..180 {
        timers.within(&txn).send_at(&id.to_string(), 0, Record::to("t").value(&value)).unwrap();
    }
    txn.commit().unwrap();
    let world = World { clock, disk, store };
    world.run_until(|| world.store.maintain().is_ok() && timers.status().unwrap().waiting == 0);
    assert_eq!(timers.status().unwrap().fired, 180);
}

#[test]
fn timers_cannot_fill_a_limited_store_so_far_that_they_could_not_be_cancelled_or_fired() {
    for count in [75, usize::MAX] {
        let World { clock, .. } = World::new();
        let (disk, value) = (logstead::testing::SimDisk::new(1), [7; 1_000]);
        let store = manual(&clock).disk(&disk).max_store_bytes(150_000).open(DIR).unwrap();
        let config =
            TopicConfig::default().retention(Duration::from_secs(3_600)).file_delete_delay(Duration::ZERO);
        let (topic, timers) = (store.create_topic("t", config).unwrap(), store.timers("d").unwrap());
        let is_set =
            |id: &usize| timers.send_at(&id.to_string(), 0, Record::to(&topic).value(&value)).is_ok();
        let set = (0..count).take_while(is_set).count() as u64;
        assert!(set >= 75 && timers.cancel("0").unwrap());
        for _ in 0..10 {
            let _ = timers.fire_due();
            clock.advance(SECOND * 7_200);
        }
        let status = timers.status().unwrap();
        assert_eq!((status.waiting, status.fired), (0, set - 1), "{count}: {status:?}");
    }
}

#[test]
fn a_timer_that_cannot_fire_stays_with_its_reason_and_delays_no_other() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    world.store.create_topic("gone", TopicConfig::keep_all()).unwrap();
    for (id, ms) in [("1", 2), ("2", 1)] {
        timers.send_at(id, ms, Record::to("gone").value(id)).unwrap();
    }
    timers.send_at("large", 3, Record::to("t").value(&[0; 900])).unwrap();
    set(&timers, 4, 4);
    let topic = world.store.topic("d.timers").unwrap();
    topic
        .partition(0)
        .unwrap()
        .append([Record::to(&topic).key("foreign").value("x")], None, Acks::All)
        .unwrap();
    world.store.delete_topic("gone").unwrap();
    world.store.update_topic("t", TopicConfig::keep_all().max_message_bytes(500)).unwrap();

    for world in [&world.killed(), &world] {
        let timers = world.store.timers("d").unwrap();
        world.store.maintain().unwrap();
        let status = timers.status().unwrap();
        assert_eq!((world.numbers("t"), status.waiting, status.failing), (vec![4], 4, 4));
        let reasons =
            timers.list().unwrap().map(|timer| timer.map_or_else(|e| e, |t| t.problem().unwrap().clone()));
        let reasons = Vec::from_iter(reasons.map(|error| error.to_string()));
        for (reason, said) in
            reasons.iter().zip(["\"foreign\"", "does not exist", "does not exist", "exceeds"])
        {
            assert!(reason.contains(said), "{reasons:?}");
        }
        assert!(timers.cancel("large").unwrap() && timers.cancel("foreign").unwrap());
        world.store.create_topic("gone", TopicConfig::keep_all()).unwrap();
        world.clock.advance(2 * SECOND);
        world.store.maintain().unwrap();
        assert_eq!((world.numbers("gone"), timers.status().unwrap().waiting), (vec![2, 1], 0));
    }
}

#[test]
fn timers_that_a_damaged_record_may_have_cancelled_wait_until_they_are_set_again() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    let file = Path::new(DIR).join("d.timers-0").join("00000000000000000000.log");
    (1..3).for_each(|id| set(&timers, id, 0));
    timers.cancel("1").unwrap();
    let cancellation_end =
        world.store.topic("d.timers").unwrap().partition(0).unwrap().try_size_bytes().unwrap();
    set(&timers, 3, 0);
    world.store.close().unwrap();
    world.disk.rot(file, cancellation_end - 1, 1).unwrap();

    let next = World::on(world.disk.clone(), world.clock.clone());
    let timers = next.store.timers("d").unwrap();
    timers.fire_due().unwrap();
    let status = timers.status().unwrap();
    assert_eq!((next.numbers("t"), status.failing), (vec![3], 2));
    assert!(status.damage.unwrap().is_corrupt() && timers.list().unwrap().next().unwrap().is_err());
    let doubtful = timers.get("2").unwrap().unwrap();
    assert!(doubtful.problem().unwrap().is_corrupt());
    timers.send_at(doubtful.id(), doubtful.due_ms(), doubtful.record()).unwrap();
    timers.fire_due().unwrap();
    assert_eq!(next.numbers("t"), [3, 2]);
}

#[test]
fn after_their_topic_was_deleted_timers_can_be_opened_anew() {
    let world = World::new();
    let old = world.store.timers("d").unwrap();
    set(&old, 1, 0);
    world.store.delete_topic("d.timers").unwrap();
    assert!(matches!(old.cancel("1").unwrap_err().kind(), ErrorKind::TopicDeleted { .. }));
    set(&world.store.timers("d").unwrap(), 2, 0);
    let _new = world.store.timers("d").unwrap();
    world.store.maintain().unwrap();
    assert_eq!(world.numbers("t"), [2]);
}

/// Sets a timer for each event that is new, fires it, and returns the first error.
fn follow(world: &World, orders: &mut logstead::events::Subscription) -> logstead::Result<()> {
    let timers = world.store.timers("d")?;
    while orders.next_transactional(std::time::Duration::ZERO, |order, txn| {
        timers.within(txn).send_at(order.stream(), 0, Record::to("t").value(order.data()))
    })? {
        timers.fire_due()?;
    }
    timers.fire_due().map(drop)
}

fn with_orders() -> (World, logstead::events::Subscription) {
    let world = World::new();
    let events = Events::open(&world.store, "shop").unwrap();
    for id in ["1", "2"] {
        events.append(id, 0, [Event::new("placed", id), Event::new("other", "")]).unwrap();
    }
    let orders = subscribe(&world);
    (world, orders)
}

fn subscribe(world: &World) -> logstead::events::Subscription {
    Events::open(&world.store, "shop").unwrap().subscribe("s", Query::kinds(["placed"])).unwrap()
}

#[test]
fn each_event_sets_its_timer_once_after_an_error_of_the_handler_or_a_crash_at_any_moment() {
    let (world, mut orders) = with_orders();
    let timers = world.store.timers("d").unwrap();
    let failed = orders.next_transactional(SECOND, |_, txn| {
        timers.within(txn).send_at("9", 0, Record::to("t").value("9"))?;
        Err::<(), Box<dyn std::error::Error>>("not now".into())
    });
    assert_eq!((failed.unwrap_err().to_string(), ids(&timers)), ("not now".to_owned(), vec![]));
    world.disk.record_states(true);
    follow(&world, &mut orders).unwrap();
    for point in sample(world.disk.crash_points(), 12) {
        for disk in point.states(1, seed()).chain([point.killed(1)]) {
            let next = World::on(disk, world.clock.clone());
            follow(&next, &mut subscribe(&next)).unwrap();
            assert_eq!(next.numbers("t"), [1, 2], "at operation {}", point.op());
        }
    }
    let mut nameless = Events::open(&world.store, "shop").unwrap().follow(Query::all(), None).unwrap();
    assert!(matches!(follow(&world, &mut nameless).unwrap_err().kind(), ErrorKind::NoGroup));
}

#[test]
fn each_event_sets_its_timer_once_whichever_sync_fails() {
    for nth in sample(1..40, 4) {
        let (world, mut orders) = with_orders();
        let _timers = world.store.timers("d").unwrap();
        world.disk.fail_nth(FaultOp::SyncData, nth, FaultKind::Io, false);
        let _ = follow(&world, &mut orders);
        world.disk.clear_faults();
        recover_all(&world.store);
        world.clock.advance(2 * SECOND);
        world.store.maintain().unwrap();
        follow(&world, &mut orders).unwrap();
        assert_eq!(world.numbers("t"), [1, 2], "sync {nth}");
    }
}

#[test]
fn a_timer_whose_commit_has_failed_is_not_counted_and_fires_later() {
    for nth in 1..6 {
        let world = World::new();
        let timers = world.store.timers("d").unwrap();
        set(&timers, 1, 0);
        timers.fire_due().unwrap();
        set(&timers, 2, 0);
        world.disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        let _ = timers.fire_due();
        world.disk.clear_faults();
        world.run_until(|| world.store.maintain().is_ok() && timers.status().unwrap().waiting == 0);
        world.store.sync().unwrap();
        assert_eq!((world.numbers("t"), timers.status().unwrap().fired), (vec![1, 2], 2), "write {nth}");
    }
}

#[test]
fn maintenance_reports_that_it_cannot_read_new_timers() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    set(&timers, 1, world.at(1_000));
    world.store.recover("d.timers", 0).unwrap();
    world.disk.fail_nth(FaultOp::Read, 1, FaultKind::Io, true);
    let outcome = world.store.maintain();
    world.disk.clear_faults();
    assert!(outcome.is_err() && timers.status().unwrap().last_error.is_some(), "{outcome:?}");
}

#[test]
fn a_failed_sync_of_a_repeating_timer_that_is_set_again_is_reported() {
    let world = World::new();
    let timers = world.store.timers("d").unwrap();
    timers.repeat("r", SECOND, Record::to("t").value("1")).unwrap();
    // The next run is now more than a period away.
    world.clock.jump(-60_000);
    world.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
    timers.fire_due().unwrap_err();
}

#[test]
fn a_timer_is_found_although_a_failed_transaction_cannot_be_ended_in_another_topic() {
    for nth in 1..8 {
        let world = World::new();
        let timers = world.store.timers("d").unwrap();
        let txn = world.store.producer().unwrap().begin().unwrap();
        for topic in ["d.timers", "t"] {
            txn.send(Record::to(topic).key("other")).unwrap().wait().unwrap();
        }
        set(&timers, 7, world.at(1_000));
        world.disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
        txn.abort().unwrap_err();
        world.disk.clear_faults();
        world.disk.fail_nth(FaultOp::Write, nth, FaultKind::NoSpace, true);
        let found = timers.get("7");
        let partition = world.store.topic("d.timers").unwrap().partition(0).unwrap();
        let is_readable = partition.last_stable_offset().unwrap() > 0;
        assert_eq!(found.is_ok(), is_readable, "write {nth}: {found:?}");
    }
}
