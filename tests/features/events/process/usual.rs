//! Which events and deadlines a manager gets, and that its commands take effect once.

use std::sync::mpsc;

use logstead::encryption::SubjectKeys;
use logstead::events::EventType;
use serde::{Deserialize, Serialize};

use super::*;

#[test]
fn commands_and_deadlines_take_effect_once_when_all_events_come_again() {
    for run in RUNNERS {
        let shop = Shop::new();
        shop.place("a");
        for _ in 0..2 {
            run(shop.manager());
            shop.clock.advance(TIME_TO_PAY);
            shop.fire_deadlines();
            run(shop.manager());
            assert_eq!(shop.kinds("a"), EXPIRED);
            shop.events.set_subscription_position(NAME, None).unwrap();
        }
    }
}

#[test]
fn two_managers_answer_one_event_on_one_stream_and_in_another_event_store() {
    let shop = Shop::new();
    let audit = Events::open(&shop.store, "audit").unwrap();
    shop.append_many("a", "placed", 1);
    for name in ["first", "second"] {
        let targets = [shop.events.aggregates(), audit.aggregates()];
        settle(shop.events.process_manager(name, Query::kinds(["placed"]), move |_, reaction| {
            Ok(targets.iter().try_for_each(|target| reaction.execute(target, "a", add(name)))?)
        }));
    }
    assert_eq!(shop.kinds("a"), ["placed", "first", "second"]);
    assert_eq!(audit.get(1).unwrap().unwrap().header("correlation-id"), None);
}

#[test]
fn a_round_ends_although_each_reaction_causes_another() {
    let shop = Shop::new();
    shop.place("a");
    let streams = shop.events.aggregates();
    let echo = shop.events.process_manager("echo", Query::all(), move |_, reaction| {
        Ok(reaction.execute(&streams, "a", add("echoed"))?)
    });
    assert_eq!([(); 3].map(|()| echo.catch_up().unwrap()), [1, 1, 1]);
}

#[test]
fn a_manager_begins_after_the_position_that_was_set_and_keeps_its_own_for_months() {
    for run in RUNNERS {
        let shop = Shop::new();
        shop.place("a");
        shop.place("b");
        shop.events.set_subscription_position(NAME, 0).unwrap();
        run(shop.manager());
        shop.clock.advance(TIME_TO_PAY);
        shop.fire_deadlines();
        run(shop.manager());
        assert_eq!(shop.kinds("a"), ["placed"]);
        assert_eq!(shop.kinds("b"), EXPIRED);
        shop.clock.advance(100 * TIME_TO_PAY);
        shop.store.maintain().unwrap();
        assert_eq!(shop.manager().catch_up().unwrap(), 0);
    }
}

#[test]
fn a_deadline_comes_after_two_thousand_waiting_events() {
    const WAITING: usize = 2_000;
    for run in RUNNERS {
        let shop = Shop::new();
        shop.place("a");
        settle(shop.manager());
        shop.append_many("b", "placed", WAITING);
        shop.clock.advance(TIME_TO_PAY);
        shop.fire_deadlines();
        let (of_event, calls) = mpsc::channel();
        let of_deadline = of_event.clone();
        let manager =
            shop.events.process_manager(NAME, Query::all(), move |_, _| Ok(of_event.send("event")?));
        run(manager.on_deadline(move |_, _| Ok(of_deadline.send("deadline")?)).unwrap());
        assert_eq!(calls.try_iter().position(|call| call == "deadline"), Some(WAITING));
    }
}

#[test]
fn a_deadline_comes_although_new_events_never_stop() {
    const WAITING: usize = 100;
    let shop = Shop::new();
    shop.place("a");
    settle(shop.manager());
    shop.append_many("b", "noted", WAITING);
    // Each call waits until the test has taken its message.
    let (of_event, calls) = mpsc::sync_channel(0);
    let of_deadline = of_event.clone();
    let manager = shop
        .events
        .process_manager(NAME, Query::kinds(["noted", "placed"]), move |_, _| Ok(of_event.send("event")?));
    let pool = manager.on_deadline(move |_, _| Ok(of_deadline.send("deadline")?)).unwrap().start().unwrap();
    shop.clock.advance(TIME_TO_PAY);
    until(|| pool.progress().partitions.iter().any(|it| it.topic == DEADLINES && it.buffered > 0));
    let calls_under_load = calls.into_iter().inspect(|_| shop.append_many("b", "noted", 1));
    let events_before = calls_under_load.take(3 * WAITING).position(|call| call == "deadline");
    assert!(events_before >= Some(WAITING), "{events_before:?}");
}

#[test]
fn an_erased_or_forgotten_event_gets_neither_a_reaction_nor_its_deadline() {
    for run in RUNNERS {
        let vault = crate::common::with_key(&ManualClock::new(START_MS))
            .disk(&SimDisk::in_memory())
            .open("/vault")
            .unwrap();
        let keys = SubjectKeys::open(&vault).unwrap();
        let encrypted = TopicConfig::default().encrypted();
        let shop = Shop::with(SimDisk::new(1), "/data", options().keyring(keys.clone()), encrypted);
        ["erased", "forgotten", "kept"].into_iter().for_each(|order| shop.place(order));
        run(shop.manager());
        ["first", "erased early", "forgotten early"].into_iter().for_each(|order| shop.place(order));
        // The manager has read the later orders when they are removed.
        let events = shop.events.clone();
        let remove = move |_: &RecordedEvent| {
            events.erase(["erased", "erased early"])?;
            keys.forget("forgotten")?;
            Ok(keys.forget("forgotten early").map(drop)?)
        };
        run(shop.manager_with(remove, |_| Ok(())));
        shop.clock.advance(TIME_TO_PAY);
        shop.place("erased");
        shop.fire_deadlines();
        run(shop.manager());

        assert_eq!(shop.kinds("kept"), EXPIRED);
        assert_eq!(shop.kinds("erased"), BILLED, "the deadline belongs to the earlier order");
        for order in ["forgotten", "erased early", "forgotten early"] {
            assert!(shop.kinds(order).is_empty(), "{order}");
        }
        for file in shop.disk.files() {
            let Ok(bytes) = shop.disk.read_file(&file) else { continue };
            assert!(!String::from_utf8_lossy(&bytes).contains("apples"), "{file:?}");
        }
    }
}

#[test]
fn a_restored_store_has_the_position_and_the_deadlines_of_its_backup() {
    let shop = Shop::new();
    let pool = shop.manager().start().unwrap();
    shop.place("a");
    wait_for(&pool);
    shop.store.checkpoint("/backup").unwrap();
    shop.place("lost");
    wait_for(&pool);
    pool.stop().unwrap();

    let shop = Shop::on(shop.disk.clone(), "/backup");
    shop.place("b");
    shop.clock.advance(TIME_TO_PAY);
    settle(shop.manager());
    assert_eq!([shop.kinds("a"), shop.kinds("b")], [EXPIRED; 2]);
    assert!(shop.kinds("lost").is_empty());
}

#[derive(Serialize, Deserialize)]
struct Placed;

impl EventType for Placed {
    const RENAMED: &[(&str, &str)] = &[("Ordered", "Placed")];
}

#[test]
fn a_query_by_kind_has_the_events_of_an_earlier_name() {
    for run in RUNNERS {
        let shop = Shop::new();
        shop.append_many("a", "Ordered", 1);
        let (sender, calls) = mpsc::channel();
        let manager =
            shop.events.process_manager(NAME, Query::kinds(["Placed"]), move |_, _| Ok(sender.send(())?));
        let _registered = shop.events.clone().with_type::<Placed>();
        run(manager);
        assert_eq!(calls.try_iter().count(), 1);
    }
}

#[test]
fn a_pool_that_has_left_out_an_event_of_a_type_it_did_not_know_says_so() {
    let shop = Shop::new();
    shop.append_many("a", "Ordered", 1);
    let pool = shop.events.process_manager(NAME, Query::kinds(["Placed"]), |_, _| Ok(())).start().unwrap();
    wait_for(&pool);
    let _registered = shop.events.clone().with_type::<Placed>();
    shop.append_many("a", "Placed", 1);
    assert_says(pool.wait_caught_up(PATIENCE), "Events::with_type");
    assert_eq!(shop.failing(), [NAME]);
}

/// The pool takes these events from the index, in more than one search.
#[test]
fn a_pool_gets_each_rare_event_of_a_backlog_once_unless_it_is_erased_meanwhile() {
    const RARE: usize = 400;
    const FOREIGN_BETWEEN: usize = 19;
    const ERASED: usize = 100;
    let shop = Shop::new();
    let mut backlog = Vec::new();
    for number in 0..RARE {
        backlog.push(Event::new("placed", number.to_string()).tag("rare").tag(number.to_string()));
        backlog.extend(vec![Event::new("noted", ""); FOREIGN_BETWEEN]);
    }
    for events in backlog.chunks(100) {
        shop.events.append("a", Expected::Any, events.to_vec()).unwrap();
    }
    let (sender, calls) = mpsc::channel();
    let events = shop.events.clone();
    run_in_pool(shop.events.process_manager(NAME, Query::tags(["rare"]), move |event, _| {
        let number: usize = str::from_utf8(event.data())?.parse()?;
        if number + 1 == ERASED {
            events.erase_tagged([ERASED.to_string().as_str()])?;
        }
        Ok(sender.send(number)?)
    }));
    assert_eq!(
        Vec::from_iter(calls.try_iter()),
        Vec::from_iter((0..RARE).filter(|number| *number != ERASED))
    );
}

#[test]
fn retention_with_a_hold_deletes_only_the_deadlines_that_are_handled() {
    let shop = Shop::new();
    let first_kept = || {
        shop.clock.advance(TIME_TO_PAY);
        shop.store.maintain().unwrap();
        shop.store.topic(DEADLINES).unwrap().partition(0).unwrap().try_log_start_offset().unwrap()
    };
    shop.place("a");
    settle(shop.manager());
    let limited = TopicConfig::default().retention(MINUTE).hold_for([NAME]).hold_max_bytes(1 << 30);
    shop.store.update_topic(DEADLINES, limited).unwrap();
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    assert_eq!(first_kept(), 0);

    settle(shop.manager());
    assert_eq!(shop.kinds("a"), EXPIRED);
    until(|| first_kept() > 0);
}
