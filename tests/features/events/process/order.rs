//! A deadline comes after the events that were stored before it, and it does come.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};

use logstead::ErrorKind;

use super::concurrent::{MODES, Script};
use super::*;

/// The number of reactions in a row for which a deadline waits.
const CHAIN_MAX: usize = 16;

type Mode = fn(ProcessManager) -> ProcessManager;

fn modes_and_runners() -> impl Iterator<Item = (Mode, fn(ProcessManager))> {
    let modes: [Mode; 2] = [|manager| manager, by_stream];
    modes.into_iter().flat_map(|mode| RUNNERS.map(|run| (mode, run)))
}

/// Answers each `step` with another one, until the stream has `steps` of them or the deadline of `placed` has come.
fn chain(shop: &Shop, steps: usize, query: Query) -> ProcessManager {
    let orders = shop.events.aggregates::<Kinds>();
    let events = shop.events.clone();
    let manager = shop.events.process_manager(NAME, query, move |event, reaction| {
        let kinds = orders.load(event.stream())?.0.clone();
        let has_ended = kinds.len() > steps || kinds.iter().any(|kind| kind == "expired");
        match event.kind() {
            "placed" => reaction.set_deadline_after_event(TIME_TO_PAY)?,
            "step" if has_ended => {}
            // Any call counts, and not only a command of the reaction.
            "step" if kinds.len() % 2 == 0 => {
                events.append(event.stream(), Expected::Any, [Event::new("step", "")])?;
            }
            "step" => reaction.execute(&orders, event.stream(), add("step"))?,
            _ => {}
        }
        Ok(())
    });
    let orders = shop.events.aggregates();
    let expire = move |event: &RecordedEvent, reaction: &logstead::events::Reaction<'_>| {
        Ok(reaction.execute(&orders, event.stream(), add("expired"))?)
    };
    manager.on_deadline(expire).unwrap()
}

/// Returns a shop in which the deadline of the order `a` has come while its first step was waiting.
fn shop_after_a_pause() -> Shop {
    let shop = Shop::new();
    shop.place("a");
    settle(chain(&shop, 0, Query::all()));
    shop.append_many("a", "step", 1);
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    shop
}

#[test]
fn a_deadline_waits_for_sixteen_reactions_in_a_row_and_ends_a_longer_chain() {
    for (mode, run) in modes_and_runners() {
        for steps in [3, CHAIN_MAX + 1, usize::MAX] {
            let shop = shop_after_a_pause();
            run(mode(chain(&shop, steps, Query::all())));
            let kinds = shop.kinds("a");
            let steps_before = kinds.iter().position(|kind| kind == "expired").unwrap() - 1;
            // The stored step and 16 appended ones are handled, and the last of these appends one more. A pool that
            // reads the deadline late counts from a later step.
            assert!(steps_before >= steps.min(CHAIN_MAX + 2), "{kinds:?}");
        }
    }
    let shop = shop_after_a_pause();
    let calls = chain(&shop, usize::MAX, Query::all()).catch_up().unwrap();
    assert_eq!(calls, 1 + CHAIN_MAX + 1);
}

#[test]
fn a_deadline_does_not_wait_for_an_appended_event_that_the_query_leaves_out() {
    for (mode, run) in modes_and_runners() {
        let shop = Shop::new();
        shop.place("a");
        settle(shop.manager());
        shop.clock.advance(TIME_TO_PAY);
        shop.place("b");
        shop.fire_deadlines();
        run(mode(shop.manager()));
        assert_eq!(shop.kinds("a"), EXPIRED);
    }
}

#[test]
fn a_deadline_waits_for_a_payment_behind_a_failing_event_and_not_for_a_later_one() {
    for mode in MODES {
        let shop = Shop::new();
        let script = Script::failing(["noted a"]);
        shop.add(&["placed a", "noted a"]);
        shop.pay_in_other_stream("a");
        let pool = mode(&script, &shop).start().unwrap();
        until(|| shop.failing() == [OF_EVENTS]);
        shop.clock.advance(TIME_TO_PAY);
        until(|| pool.progress().partitions.iter().any(|of| of.topic == DEADLINES && of.buffered == 1));
        // The pool fixes the events for which the deadline waits before it reads again.
        let waiting_events = || pool.progress().partitions[0].buffered;
        shop.add(&["marked a"]);
        until(|| waiting_events() == 3);
        shop.add(&["late a"]);
        until(|| waiting_events() == 4);
        assert_eq!(script.done(), ["placed a"]);

        script.mend("noted a");
        shop.retry_until(|| script.done().len() == 6);
        let calls = Vec::from_iter(script.done().into_iter().filter(|call| call != "marked a"));
        assert_eq!(calls, ["placed a", "noted a", "paid a", "deadline of placed a", "late a"]);
    }
}

#[test]
fn without_concurrent_the_deadlines_of_all_streams_keep_their_order() {
    let placed = ["placed 1 a", "placed 2 a", "placed 3 b", "placed 4 a", "placed 5 c", "placed 6 b"];
    for run in RUNNERS {
        let shop = Shop::new();
        let script = Script::default();
        for kind in placed {
            shop.add(&[kind]);
            shop.clock.advance(MINUTE);
        }
        settle(script.manager(&shop));
        shop.clock.advance(TIME_TO_PAY);
        run(script.manager(&shop));
        assert_eq!(script.done()[placed.len()..], placed.map(|kind| format!("deadline of {kind}")));
    }
}

#[test]
fn without_concurrent_a_failing_deadline_holds_up_the_later_ones_of_its_stream() {
    let shop = Shop::new();
    let script = Script::failing(["deadline of placed 1 a"]);
    for kind in ["placed 1 a", "placed 2 a", "placed b"] {
        shop.add(&[kind]);
        shop.clock.advance(MINUTE);
    }
    settle(script.manager(&shop));
    shop.clock.advance(TIME_TO_PAY);
    assert_says(script.manager(&shop).catch_up(), "deadline of placed 1 a fails");
    let pool = script.manager(&shop).start().unwrap();
    shop.retry_until(|| pool.progress().failures > 1);
    assert_eq!(script.done()[3..], ["deadline of placed b"]);
    script.mend("deadline of placed 1 a");
    shop.retry_until(|| script.done().len() == 6);
    assert_eq!(script.done()[4..], ["deadline of placed 1 a", "deadline of placed 2 a"]);
}

#[test]
fn without_concurrent_the_waiting_events_go_first_after_a_failed_deadline() {
    const EVENTS: usize = 20;
    let shop = Shop::new();
    for order in ["a", "b", "c"] {
        shop.place(order);
    }
    settle(shop.manager());
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    let handled = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&handled);
    let (report, reports) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let manager = shop.events.process_manager(NAME, Query::kinds(["noted", "placed"]), move |_, _| {
        counter.fetch_add(1, SeqCst);
        Ok(())
    });
    let manager = manager.on_deadline(move |_, _| {
        report.send(handled.load(SeqCst))?;
        let _ = released.lock().unwrap().recv_timeout(PATIENCE);
        Err("the mail server does not answer".into())
    });
    let pool = manager.unwrap().start().unwrap();
    assert_eq!(reports.recv().unwrap(), 0);
    // The pool queues the events of a poll before it reads again.
    for count in [EVENTS, EVENTS + 1] {
        shop.append_many("orders", "noted", count - pool.progress().partitions[0].buffered);
        until(|| pool.progress().partitions[0].buffered == count);
    }
    drop(release);
    assert!(reports.recv().unwrap() >= EVENTS);
}

#[test]
fn the_deadline_of_an_event_without_a_timestamp_counts_from_the_clock_of_the_store() {
    let shop = Shop::new();
    shop.events.append("a", 0, [Event::new("placed", "").timestamp_ms(-1)]).unwrap();
    shop.clock.advance(MINUTE);
    assert_eq!(shop.events.now_ms(), START_MS as i64 + 60_000);
    settle(shop.manager());
    shop.clock.advance(TIME_TO_PAY - Duration::from_millis(1));
    settle(shop.manager());
    assert_eq!(shop.kinds("a"), BILLED);
    shop.clock.advance(Duration::from_millis(1));
    settle(shop.manager());
    assert_eq!(shop.kinds("a"), EXPIRED);
}

#[test]
fn a_pool_has_not_caught_up_once_one_of_its_topics_is_deleted() {
    for topic in ["shop", DEADLINES] {
        let shop = Shop::new();
        let pool = shop.manager().start().unwrap();
        wait_for(&pool);
        shop.store.delete_topic(topic).unwrap();
        until(|| pool.progress().partitions.len() == 1);
        let error = pool.wait_caught_up(PATIENCE).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::UnknownTopic { .. }), "{error}");
    }
}
