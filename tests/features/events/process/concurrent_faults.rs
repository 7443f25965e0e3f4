//! A concurrent manager loses no reaction by a crash, an outage, a full disk, an erasure or a close.

use std::collections::BTreeSet;
use std::sync::{Arc, Barrier};

use logstead::ErrorKind;
use logstead::testing::{FaultKind, FaultOp};

use super::concurrent::{Script, run_until_done};
use super::*;
use crate::common::{cases, seed, telling};

const ORDERS: [&str; 4] = ["a", "b", "c", "d"];

fn shop_with_orders() -> Shop {
    let shop = Shop::new();
    for order in ORDERS {
        shop.place(order);
    }
    shop
}

/// The first order fails in both runs, so the positions are committed with done lists.
#[test]
fn a_kill_or_a_power_loss_at_any_step_neither_loses_nor_repeats_a_reaction() {
    let shop = shop_with_orders();
    shop.disk.record_states(true);
    let fails_for_first =
        |event: &RecordedEvent| if event.stream() == "a" { Err("down".into()) } else { Ok(()) };
    for handled in [3, 3] {
        let pool = by_stream(shop.manager_with(fails_for_first, |_| Ok(()))).start().unwrap();
        until(|| pool.progress().handled == handled);
        pool.stop().unwrap();
        shop.clock.advance(TIME_TO_PAY);
    }
    let points = shop.disk.crash_points();
    let stride = points.len().div_ceil(cases(12, points.len()));
    for (number, point) in points.iter().enumerate().skip(seed() as usize % stride).step_by(stride) {
        let killed = point.killed(seed());
        for (crash, disk) in [("power loss", killed.crash(seed())), ("kill", killed)] {
            let finish = || {
                let shop = Shop::on(disk, "/data");
                shop.clock.advance(TIME_TO_PAY);
                RUNNERS[number % RUNNERS.len()](by_stream(shop.manager()));
                assert_eq!(ORDERS.map(|order| shop.kinds(order)), [EXPIRED; 4]);
            };
            telling(|| format!("after a {crash} at point {number}"), finish);
        }
    }
}

/// Every other process is stuck, so the done list is too long for the metadata of the position.
#[test]
fn two_thousand_stuck_processes_hold_up_no_other_and_a_stop_repeats_nothing() {
    const STUCK: usize = 2_000;
    let shop = Shop::new();
    let names = Vec::from_iter((0..2 * STUCK).map(|number| format!("{number:04}")));
    for some in names.chunks(500) {
        let events = some.iter().map(|name| Event::new(name, "").header("order", name.as_str()));
        shop.events.append("orders", Expected::Any, events).unwrap();
    }
    let stuck = Vec::from_iter(names.iter().step_by(2));
    let script = Script::failing(stuck.iter().copied());
    let pool = script.concurrent(&shop).start().unwrap();
    until(|| script.done().len() == STUCK && shop.failure_at(OF_EVENTS).contains("(2000 processes fail)"));
    assert!(shop.failure_at(OF_EVENTS).contains("offset 0 of shop-0"));
    let killed = shop.disk.kill();
    pool.stop().unwrap();

    // Skipping one event keeps the reference to the whole list.
    shop.events.set_subscription_position(NAME, 0).unwrap();
    for name in &stuck {
        script.mend(name);
    }
    let after_stop = shop.disk.kill();
    for (run, disk) in RUNNERS.into_iter().zip([after_stop.kill(), after_stop]) {
        let script = Script::default();
        run(script.concurrent(&Shop::on(disk, "/data")));
        assert!(script.sorted_done().iter().eq(stuck[1..].iter().copied()));
    }

    let script = Script::default();
    run_in_pool(script.concurrent(&Shop::on(killed, "/data")));
    let after_kill = BTreeSet::from_iter(script.done());
    assert!(stuck.iter().all(|name| after_kill.contains(*name)));
}

#[test]
fn all_processes_go_on_after_a_full_disk() {
    let shop = shop_with_orders();
    let pool = by_stream(shop.manager()).start().unwrap();
    wait_for(&pool);
    pool.stop().unwrap();
    let later_orders = ["e", "f"];
    for order in later_orders {
        shop.place(order);
    }
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    let gate = Arc::new(std::sync::RwLock::new(()));
    let closed = gate.write().unwrap();
    let shared = Arc::clone(&gate);
    let pool = shop.manager().concurrent(THREADS, move |event| {
        drop(shared.read());
        Ok(event.stream().to_owned())
    });
    let pool = pool.start().unwrap();
    shop.disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
    drop(closed);
    until(|| shop.failure_at(OF_EVENTS).contains("(6 processes fail)"));
    assert!(shop.failure_at(OF_DEADLINES).contains("(6 processes fail)"));
    shop.disk.clear_faults();
    shop.retry_until(|| ORDERS.iter().chain(&later_orders).all(|order| shop.kinds(order) == EXPIRED));
    pool.stop().unwrap();
}

#[test]
fn an_erasure_ends_a_stuck_process_and_keeps_what_the_others_have_done() {
    let shop = Shop::new();
    let script = Script::failing(["noted a", "noted b"]);
    shop.add(&["placed a", "noted a", "noted b", "sent a", "noted c", "noted d"]);
    run_until_done(script.concurrent(&shop), &script, 3);
    // The done list has the checksum of the last done event, which is gone after this.
    shop.events.erase(["d"]).unwrap();
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    let pool = script.concurrent(&shop).start().unwrap();
    until(|| shop.failure_at(OF_EVENTS).contains("(2 processes fail)"));
    shop.events.erase(["a"]).unwrap();
    shop.retry_until(|| shop.failure_at(OF_EVENTS).contains("(1 process fails)"));
    script.mend("noted b");
    shop.retry_until(|| shop.failing().is_empty());
    wait_for(&pool);
    assert_eq!(script.sorted_done(), ["noted b", "noted c", "noted d", "placed a"]);
}

#[test]
fn a_close_in_the_middle_of_several_reactions_leaves_their_rest_to_the_next_run() {
    let shop = shop_with_orders();
    let meeting = Arc::new(Barrier::new(ORDERS.len() + 1));
    let shared = Arc::clone(&meeting);
    let orders = shop.events.aggregates();
    let manager = shop.events.process_manager(NAME, Query::kinds(["placed"]), move |event, reaction| {
        reaction.execute(&orders, event.stream(), add("billed"))?;
        shared.wait();
        shared.wait();
        Ok(reaction.set_deadline_after_event(TIME_TO_PAY)?)
    });
    let pool = by_stream(manager.on_deadline(|_, _| Ok(())).unwrap()).start().unwrap();
    meeting.wait();
    let closed = shop.store.close();
    meeting.wait();
    closed.unwrap();
    assert!(matches!(pool.join().unwrap_err().kind(), ErrorKind::Closed));

    let shop = Shop::on(shop.disk, "/data");
    shop.clock.advance(TIME_TO_PAY);
    run_in_pool(by_stream(shop.manager()));
    assert_eq!(ORDERS.map(|order| shop.kinds(order)), [EXPIRED; 4]);
}

#[test]
fn a_recovery_of_its_partitions_keeps_a_deadline_behind_its_failing_event() {
    let shop = Shop::new();
    let script = Script::failing(["paid a"]);
    shop.add(&["placed a", "paid a"]);
    shop.clock.advance(TIME_TO_PAY);
    let pool = script.concurrent(&shop).start().unwrap();
    until(|| pool.progress().partitions.iter().filter(|partition| partition.buffered == 1).count() == 2);
    for topic in ["shop", DEADLINES] {
        shop.store.recover(topic, 0).unwrap();
        let failures = pool.progress().failures;
        shop.retry_until(|| pool.progress().failures > failures);
    }
    script.mend("paid a");
    shop.retry_until(|| script.done().len() == 3);
    assert_eq!(script.done(), ["placed a", "paid a", "deadline of placed a"]);
    pool.stop().unwrap();
}
