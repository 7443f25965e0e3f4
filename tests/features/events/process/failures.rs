//! No failure of a handler or of the disk makes a manager skip an event, and none is silent.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Barrier, mpsc};

use logstead::ErrorKind;
use logstead::testing::{FaultKind, FaultOp};

use super::*;
use crate::common::{cases, seed, telling};

type Fault = fn() -> HandlerError;

const ERROR: Fault = || "the bank is down".into();
const PERMANENT: Fault = || HandlerError::permanent("the bank is down");
/// It leaves out the panic hook, which would print each one.
const PANIC: Fault = || resume_unwind(Box::new("the bank is down"));

/// Returns a hook that fails for the order `bad`, and a function that mends it.
fn broken(fault: Fault) -> (impl Hook, impl Fn()) {
    let is_mended = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&is_mended);
    let hook = move |event: &RecordedEvent| {
        if event.stream() == "bad" && !shared.load(SeqCst) { Err(fault()) } else { Ok(()) }
    };
    (hook, move || is_mended.store(true, SeqCst))
}

fn shop_with_bad_order() -> Shop {
    let shop = Shop::new();
    ["before", "bad", "after"].into_iter().for_each(|order| shop.place(order));
    shop
}

#[test]
fn a_failing_event_is_listed_and_retried_while_later_events_and_deadlines_wait() {
    /// More than the circuit breaker of other pools allows.
    const ATTEMPTS: u64 = 15;
    for fault in [ERROR, PANIC, PERMANENT] {
        let shop = shop_with_bad_order();
        let (hook, mend) = broken(fault);
        let pool = shop.manager_with(hook, |_| Ok(())).start().unwrap();
        for attempt in 1..=ATTEMPTS {
            until(|| pool.progress().failures == attempt);
            shop.clock.advance(2 * MINUTE);
        }
        // A service would have given the event up after this time.
        shop.clock.advance(2 * TIME_TO_PAY);
        shop.fire_deadlines();
        shop.retry_until(|| pool.progress().failures > ATTEMPTS + 2);
        assert_eq!(shop.kinds("before"), BILLED);
        assert_eq!(shop.kinds("after"), ["placed"]);
        assert_eq!(shop.failing(), [OF_EVENTS]);
        let error = shop.store.stats().failures.remove(0).error;
        assert_says::<()>(Err(error), "offset 1 of shop-0: the bank is down; it is tried again");

        mend();
        shop.retry_until(|| shop.kinds("after") == EXPIRED);
        assert_eq!([shop.kinds("before"), shop.kinds("bad")], [EXPIRED; 2]);
        assert!(shop.failing().is_empty());
    }
}

#[test]
fn a_failing_deadline_holds_up_no_event_and_no_other_stream() {
    let shop = shop_with_bad_order();
    let (hook, mend) = broken(ERROR);
    let manager = shop.manager_with(|_| Ok(()), hook);
    manager.catch_up().unwrap();
    shop.clock.advance(TIME_TO_PAY);
    shop.place("in a round");
    assert_says(manager.catch_up(), DEADLINES);
    assert_eq!(shop.kinds("in a round"), BILLED);
    assert_eq!(shop.kinds("after"), EXPIRED);

    let _pool = manager.start().unwrap();
    until(|| shop.failing() == [OF_DEADLINES]);
    shop.place("in a pool");
    until(|| shop.kinds("in a pool") == BILLED);
    shop.clock.advance(TIME_TO_PAY);
    until(|| shop.kinds("in a pool") == EXPIRED);
    assert_eq!(shop.failing(), [OF_DEADLINES]);
    mend();
    shop.retry_until(|| shop.failing().is_empty());
}

#[test]
fn a_failure_ends_with_its_pool_or_with_the_erasure_of_its_event() {
    let shop = Shop::new();
    shop.place("bad");
    let start = || {
        let pool = shop.manager_with(broken(ERROR).0, |_| Ok(())).start().unwrap();
        until(|| shop.failing() == [OF_EVENTS]);
        pool
    };
    start().stop().unwrap();
    assert!(shop.failing().is_empty());
    let _pool = start();
    shop.events.erase(["bad"]).unwrap();
    shop.retry_until(|| shop.failing().is_empty());
}

#[test]
fn the_next_round_begins_with_the_event_that_has_failed() {
    for fault in [ERROR, PANIC] {
        let shop = shop_with_bad_order();
        let (hook, mend) = broken(fault);
        let manager = shop.manager_with(hook, |_| Ok(()));
        if let Ok(result) = catch_unwind(AssertUnwindSafe(|| manager.catch_up())) {
            assert_says(result, "call ProcessManager::catch_up again");
        }
        mend();
        assert_eq!(manager.catch_up().unwrap(), 2);
        assert_eq!(shop.kinds("bad"), BILLED);
    }
}

#[test]
fn a_pool_goes_on_after_a_full_disk() {
    let shop = shop_with_bad_order();
    let (hook, mend) = broken(ERROR);
    let pool = shop.manager_with(hook, |_| Ok(())).start().unwrap();
    until(|| pool.progress().failures > 0);
    shop.disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
    mend();
    shop.clock.advance(TIME_TO_PAY);
    shop.retry_until(|| pool.progress().failures > 3);
    assert!(shop.failing().contains(&OF_EVENTS.to_owned()));
    shop.disk.clear_faults();
    shop.retry_until(|| ["before", "bad", "after"].map(|order| shop.kinds(order)) == [EXPIRED; 3]);
    pool.stop().unwrap();
}

#[test]
fn a_close_in_the_middle_of_a_reaction_leaves_its_rest_to_the_next_run() {
    let shop = Shop::new();
    shop.place("a");
    let meeting = Arc::new(Barrier::new(2));
    let shared = Arc::clone(&meeting);
    let orders = shop.events.aggregates();
    let manager = shop.events.process_manager(NAME, Query::kinds(["placed"]), move |event, reaction| {
        reaction.execute(&orders, "a", add("billed"))?;
        shared.wait();
        shared.wait();
        Ok(reaction.set_deadline(event.timestamp_ms())?)
    });
    let pool = manager.on_deadline(|_, _| Ok(())).unwrap().start().unwrap();
    meeting.wait();
    let closed = shop.store.close();
    meeting.wait();
    closed.unwrap();
    assert!(matches!(pool.join().unwrap_err().kind(), ErrorKind::Closed));

    let shop = Shop::on(shop.disk, "/data");
    shop.clock.advance(TIME_TO_PAY);
    settle(shop.manager());
    assert_eq!(shop.kinds("a"), EXPIRED);
}

#[test]
fn a_recovery_of_healthy_partitions_does_not_disturb_a_pool() {
    let shop = Shop::new();
    let pool = shop.manager().start().unwrap();
    for topic in ["shop", DEADLINES, "shop.deadlines.billing.timers"] {
        shop.place(topic);
        wait_for(&pool);
        shop.store.recover(topic, 0).unwrap();
        shop.clock.advance(TIME_TO_PAY);
        shop.retry_until(|| shop.kinds(topic) == EXPIRED || pool.progress().ended.is_some());
    }
    pool.stop().unwrap();
}

/// The syncs are those of the commands, the timer, its transaction and the positions.
#[test]
fn a_manager_loses_nothing_by_a_failed_sync_and_the_recovery_under_it() {
    const SYNCS: u64 = 10;
    for nth in 1..=SYNCS {
        let shop = Shop::new();
        shop.place("first");
        shop.clock.advance(TIME_TO_PAY);
        settle(shop.manager());
        shop.place("a");
        shop.clock.advance(TIME_TO_PAY);
        let manager = shop.manager();
        shop.disk.fail_nth(FaultOp::SyncData, nth, FaultKind::Io, false);
        let mut pool = manager.start().ok();
        until(|| {
            for topic in shop.store.stats().topics {
                for failed in topic.partitions.iter().filter(|partition| partition.failure.is_some()) {
                    shop.store.recover(&topic.name, failed.partition).unwrap();
                }
            }
            if let Some(ended) = pool.take_if(|pool| pool.progress().ended.is_some()) {
                ended.join().unwrap_err();
            }
            pool = pool.take().or_else(|| shop.manager().start().ok());
            shop.clock.advance(Duration::from_millis(100));
            shop.events.version("a").is_ok_and(|version| version >= EXPIRED.len() as u64)
        });
        drop(pool);
        let shop = Shop::on(shop.disk.crash(nth), "/data");
        shop.clock.advance(2 * TIME_TO_PAY);
        settle(shop.manager());
        assert_eq!(shop.kinds("a"), EXPIRED, "after the failure of sync {nth}");
    }
}

#[test]
fn a_kill_or_a_power_loss_at_any_step_of_a_pool_neither_loses_nor_repeats_a_reaction() {
    let shop = Shop::new();
    shop.place("a");
    shop.place("b");
    shop.disk.record_states(true);
    run_in_pool(shop.manager());
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    run_in_pool(shop.manager());
    let points = shop.disk.crash_points();
    let stride = points.len().div_ceil(cases(12, points.len()));
    for (number, point) in points.iter().enumerate().skip(seed() as usize % stride).step_by(stride) {
        let killed = point.killed(seed());
        for (crash, disk) in [("power loss", killed.crash(seed())), ("kill", killed)] {
            let finish = || {
                let shop = Shop::on(disk, "/data");
                shop.clock.advance(TIME_TO_PAY);
                settle(shop.manager());
                assert_eq!([shop.kinds("a"), shop.kinds("b")], [EXPIRED; 2]);
            };
            telling(|| format!("after a {crash} at point {number}"), finish);
        }
    }
}

#[test]
fn a_round_ends_with_an_error_at_the_first_position_that_it_cannot_commit() {
    const EVENTS_PER_COMMIT: usize = 500;
    for (events, expected_calls) in [(1, 1), (EVENTS_PER_COMMIT + 1, EVENTS_PER_COMMIT)] {
        let shop = Shop::new();
        shop.append_many("a", "noted", events);
        let disk = shop.disk.clone();
        let (sender, calls) = mpsc::channel();
        let manager = shop.events.process_manager(NAME, Query::all(), move |event, _| {
            if event.position() == 0 {
                disk.fail_nth(FaultOp::Write, 1, FaultKind::NoSpace, true);
            }
            Ok(sender.send(())?)
        });
        manager.catch_up().unwrap_err();
        assert_eq!(calls.try_iter().count(), expected_calls);
    }
}
