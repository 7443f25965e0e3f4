//! The rules of `ProcessManager::concurrent`.

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::sync::{Arc, Barrier, Mutex};

use logstead::ErrorKind;
use logstead::admin::Maintenance;

use super::*;

/// Notes the calls of a manager, and decides which of them fail. A call is named by the kind of its event, which is
/// unique. An event whose kind begins with `placed` sets a deadline, and the header `order` names another process than
/// the stream.
#[derive(Clone, Default)]
pub(super) struct Script(Arc<Mutex<ScriptState>>);

#[derive(Default)]
struct ScriptState {
    failing: BTreeSet<String>,
    done: Vec<String>,
}

impl Script {
    pub(super) fn failing<C: Into<String>>(calls: impl IntoIterator<Item = C>) -> Script {
        let script = Script::default();
        script.0.lock().unwrap().failing.extend(calls.into_iter().map(Into::into));
        script
    }

    pub(super) fn mend(&self, call: &str) {
        self.0.lock().unwrap().failing.remove(call);
    }

    /// Returns the calls of the handlers that have succeeded, in their order.
    pub(super) fn done(&self) -> Vec<String> {
        self.0.lock().unwrap().done.clone()
    }

    pub(super) fn sorted_done(&self) -> Vec<String> {
        crate::common::sorted(self.done())
    }

    fn check(&self, call: &str) -> Result<(), HandlerError> {
        if self.0.lock().unwrap().failing.contains(call) {
            Err(format!("{call} fails").into())
        } else {
            Ok(())
        }
    }

    fn call(&self, call: String) -> Result<(), HandlerError> {
        self.check(&call)?;
        self.0.lock().unwrap().done.push(call);
        Ok(())
    }

    pub(super) fn manager(&self, shop: &Shop) -> ProcessManager {
        let script = self.clone();
        let manager = shop.events.process_manager(NAME, Query::all(), move |event, reaction| {
            script.call(event.kind().to_owned())?;
            if event.kind().starts_with("placed") {
                reaction.set_deadline_after_event(TIME_TO_PAY)?;
            }
            Ok(())
        });
        let script = self.clone();
        manager.on_deadline(move |event, _| script.call(format!("deadline of {}", event.kind()))).unwrap()
    }

    pub(super) fn concurrent(&self, shop: &Shop) -> ProcessManager {
        let script = self.clone();
        self.manager(shop).concurrent(THREADS, move |event| {
            script.check(&format!("process of {}", event.kind()))?;
            let order = event.header("order").unwrap_or(event.stream().as_bytes());
            Ok(String::from_utf8(order.to_vec())?)
        })
    }
}

pub(super) const MODES: [fn(&Script, &Shop) -> ProcessManager; 2] = [Script::manager, Script::concurrent];

impl Shop {
    /// Appends events whose streams are the last letters of their kinds.
    pub(super) fn add(&self, kinds: &[&str]) {
        for kind in kinds {
            self.append_many(&kind[kind.len() - 1..], kind, 1);
        }
    }

    pub(super) fn pay_in_other_stream(&self, order: &str) {
        let paid = Event::new(format!("paid {order}"), "").header("order", order);
        self.events.append("payments", Expected::Any, [paid]).unwrap();
    }
}

/// Runs a pool until `count` calls have succeeded in all.
pub(super) fn run_until_done(manager: ProcessManager, script: &Script, count: usize) {
    let pool = manager.start().unwrap();
    until(|| script.done().len() >= count);
    pool.stop().unwrap();
}

#[test]
fn processes_run_side_by_side_and_each_keeps_its_order() {
    const EVENTS: usize = 700;
    let shop = Shop::new();
    for process in 0..THREADS {
        shop.append_many(&process.to_string(), "first", 1);
    }
    for process in 0..THREADS {
        shop.append_many(&process.to_string(), "later", EVENTS - 1);
    }
    let meeting = Barrier::new(THREADS);
    let versions = Arc::new(Mutex::new(vec![Vec::new(); THREADS]));
    let shared = Arc::clone(&versions);
    run_in_pool(by_stream(shop.events.process_manager(NAME, Query::all(), move |event, _| {
        if event.kind() == "first" {
            meeting.wait();
        }
        shared.lock().unwrap()[event.stream().parse::<usize>()?].push(event.version());
        Ok(())
    })));
    assert_eq!(*versions.lock().unwrap(), vec![Vec::from_iter(1..=EVENTS as u64); THREADS]);
}

#[test]
fn a_failing_event_holds_up_only_the_events_and_deadlines_of_its_process() {
    let shop = Shop::new();
    shop.add(&["placed a", "placed b"]);
    shop.pay_in_other_stream("a");
    shop.add(&["noted a", "noted b"]);
    let script = Script::failing(["paid a"]);
    let pool = script.concurrent(&shop).start().unwrap();
    until(|| {
        script.done().len() == 3 && shop.store.timers(DEADLINES).unwrap().status().unwrap().waiting == 2
    });
    shop.clock.advance(TIME_TO_PAY);
    until(|| script.done().len() == 4 && shop.failing() == [OF_EVENTS]);
    assert_eq!(script.sorted_done(), ["deadline of placed b", "noted b", "placed a", "placed b"]);
    assert!(!pool.wait_caught_up(Duration::ZERO).unwrap());

    script.mend("paid a");
    shop.retry_until(|| script.done().len() == 7);
    assert_eq!(script.done()[4..], ["paid a", "noted a", "deadline of placed a"]);
    assert!(shop.failing().is_empty());
}

#[test]
fn a_failing_deadline_holds_up_only_its_process() {
    let shop = Shop::new();
    shop.add(&["placed a", "placed b"]);
    let script = Script::failing(["deadline of placed a"]);
    let pool = script.concurrent(&shop).start().unwrap();
    wait_for(&pool);
    shop.clock.advance(TIME_TO_PAY);
    until(|| script.done().len() == 3 && shop.failing() == [OF_DEADLINES]);
    shop.add(&["noted a", "noted b"]);
    until(|| script.done().len() == 4);
    assert_eq!(script.done()[2..], ["deadline of placed b", "noted b"]);

    script.mend("deadline of placed a");
    shop.retry_until(|| script.done().len() == 6);
    assert_eq!(script.done()[4..], ["deadline of placed a", "noted a"]);
}

#[test]
fn all_later_events_and_deadlines_wait_while_the_process_of_an_event_is_unknown() {
    let shop = Shop::new();
    let script = Script::failing(["process of paid a"]);
    shop.add(&["placed a"]);
    settle(script.concurrent(&shop));
    shop.add(&["noted b"]);
    shop.pay_in_other_stream("a");
    shop.add(&["noted c"]);
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    let pool = script.concurrent(&shop).start().unwrap();
    shop.retry_until(|| pool.progress().failures > 2 && script.done().len() > 1);
    assert_eq!(script.done(), ["placed a", "noted b"]);
    let failure = shop.failure_at(OF_EVENTS);
    assert!(
        failure.contains("offset 2 of shop-0: process of paid a fails; its process is unknown"),
        "{failure}"
    );

    script.mend("process of paid a");
    shop.retry_until(|| script.done().len() == 5);
    let of_order = Vec::from_iter(script.done().into_iter().filter(|call| call.ends_with('a')));
    assert_eq!(of_order, ["placed a", "paid a", "deadline of placed a"]);
    assert!(shop.failing().is_empty());
}

#[test]
fn later_events_wait_while_the_process_of_a_deadline_is_unknown() {
    let shop = Shop::new();
    let script = Script::failing(["process of placed a"]);
    shop.add(&["placed a"]);
    settle(script.manager(&shop));
    shop.clock.advance(TIME_TO_PAY);
    shop.add(&["noted b"]);
    let pool = script.concurrent(&shop).start().unwrap();
    until(|| shop.failing() == [OF_DEADLINES] && script.done().len() == 2);
    shop.add(&["noted c"]);
    let failures = pool.progress().failures;
    shop.retry_until(|| pool.progress().failures > failures + 1);
    assert_eq!(script.done(), ["placed a", "noted b"]);
    pool.stop().unwrap();

    assert_says(script.concurrent(&shop).catch_up(), "process of placed a fails");
    script.mend("process of placed a");
    run_in_pool(script.concurrent(&shop));
    assert_eq!(script.done()[2..], ["noted c", "deadline of placed a"]);
}

#[test]
fn a_panic_or_a_permanent_error_of_process_of_is_retried_until_its_event_is_erased() {
    let shop = Shop::new();
    shop.add(&["noted a", "noted b"]);
    let script = Script::default();
    let failing_with = |fault: fn() -> HandlerError| {
        let process_of =
            move |event: &RecordedEvent| if event.stream() == "a" { Err(fault()) } else { Ok(String::new()) };
        script.manager(&shop).concurrent(THREADS, process_of).start().unwrap()
    };
    let pool = failing_with(|| HandlerError::permanent("no order"));
    shop.retry_until(|| pool.progress().failures > 1);
    assert!(shop.failure_at(OF_EVENTS).contains("offset 0 of shop-0: no order"));
    pool.stop().unwrap();

    let pool = failing_with(|| resume_unwind(Box::new("no order")));
    shop.retry_until(|| pool.progress().panics > 1);
    assert!(script.done().is_empty());
    shop.events.erase(["a"]).unwrap();
    shop.retry_until(|| script.done() == ["noted b"]);
    assert!(shop.failing().is_empty());
}

/// There are more events than the pool reads ahead, so the deadlines are read long before the payments.
#[test]
fn after_a_pause_of_days_each_deadline_comes_after_the_payment_of_its_order() {
    const ORDERS: [&str; 3] = ["a", "b", "c"];
    for (run, mode) in RUNNERS.into_iter().flat_map(|run| MODES.map(|mode| (run, mode))) {
        let shop = Shop::new();
        let script = Script::default();
        shop.add(&["placed a", "placed b", "placed c"]);
        run(mode(&script, &shop));
        for _ in 0..30 {
            shop.append_many("other", "noted", 100);
        }
        for order in ORDERS {
            shop.pay_in_other_stream(order);
        }
        shop.clock.advance(5 * TIME_TO_PAY);
        shop.fire_deadlines();
        run(mode(&script, &shop));
        for order in ORDERS {
            let calls = Vec::from_iter(script.done().into_iter().filter(|call| call.ends_with(order)));
            assert_eq!(calls, ["placed", "paid", "deadline of placed"].map(|call| format!("{call} {order}")));
        }
    }
}

/// No thread fires timers in this store.
#[test]
fn waiting_for_the_pool_includes_the_deadlines_that_are_overdue() {
    wait_for_overdue_deadlines(by_stream);
    wait_for_overdue_deadlines(|manager| manager);
}

fn wait_for_overdue_deadlines(mode: fn(ProcessManager) -> ProcessManager) {
    let options = options().maintenance(Maintenance::Manual);
    let shop = Shop::with(SimDisk::new(1), "/data", options, TopicConfig::default());
    shop.place("set before the start");
    settle(shop.manager());
    shop.place("set too late");
    shop.clock.advance(TIME_TO_PAY);
    shop.place("not due");
    let pool = mode(shop.manager()).start().unwrap();
    wait_for(&pool);
    assert_eq!([shop.kinds("set before the start"), shop.kinds("set too late")], [EXPIRED; 2]);
    assert_eq!(shop.kinds("not due"), BILLED);

    shop.clock.advance(TIME_TO_PAY);
    shop.disk.set_capacity(Some(0));
    assert!(!pool.wait_caught_up(Duration::from_millis(10)).unwrap(), "the deadline cannot fire");
    shop.disk.set_capacity(None);
    shop.retry_until(|| pool.wait_caught_up(Duration::from_millis(10)).unwrap());
    assert_eq!(shop.kinds("not due"), EXPIRED);
}

#[test]
fn the_failure_names_the_oldest_failing_event_and_counts_the_processes() {
    let shop = Shop::new();
    shop.add(&["noted a", "noted b", "noted c", "noted d", "sent b"]);
    let script = Script::failing(["noted b", "noted c", "noted d"]);
    let pool = script.concurrent(&shop).start().unwrap();
    let lists = |offset: i64, count: &str| {
        let failure = shop.failure_at(OF_EVENTS);
        failure.contains(&format!("offset {offset} of shop-0")) && failure.contains(count)
    };
    until(|| pool.progress().failures == 3);
    assert!(lists(1, "(3 processes fail)"), "{}", shop.failure_at(OF_EVENTS));
    script.mend("noted b");
    shop.retry_until(|| lists(2, "(2 processes fail)"));
    script.mend("noted d");
    shop.retry_until(|| lists(2, "(1 process fails)"));
    script.mend("noted c");
    shop.retry_until(|| shop.failing().is_empty());
}

#[test]
fn skipping_the_failing_event_loses_no_other_and_repeats_none() {
    for run in RUNNERS {
        let shop = Shop::new();
        shop.add(&["noted a", "noted b", "noted c", "noted d", "sent b", "noted e"]);
        let script = Script::failing(["noted b", "noted d"]);
        run_until_done(script.concurrent(&shop), &script, 3);
        let error = script.concurrent(&shop).catch_up().unwrap_err();
        let ErrorKind::HandlerFailed { offset, .. } = error.kind() else { panic!("{error}") };
        shop.events.set_subscription_position(NAME, *offset).unwrap();
        script.mend("noted d");
        run(script.concurrent(&shop));
        assert_eq!(script.sorted_done(), ["noted a", "noted c", "noted d", "noted e", "sent b"]);
    }
}

#[test]
fn a_position_that_is_set_back_brings_the_done_events_again() {
    let shop = Shop::new();
    shop.add(&["noted a", "noted b"]);
    let script = Script::failing(["noted a"]);
    run_until_done(script.concurrent(&shop), &script, 1);
    shop.events.set_subscription_position(NAME, None).unwrap();
    script.mend("noted a");
    settle(script.concurrent(&shop));
    assert_eq!(script.done(), ["noted b", "noted a", "noted b"]);
}

/// The round in the middle moves both positions and then fails, so it must keep the lists for the last run.
#[test]
fn each_mode_and_runner_passes_over_the_events_and_deadlines_that_a_concurrent_pool_has_done() {
    for run in RUNNERS {
        for mode in MODES {
            let shop = Shop::new();
            let failing = ["deadline of placed a", "deadline of placed c", "noted e", "noted g"];
            let script = Script::failing(failing);
            for kind in ["placed a", "placed b", "placed c", "placed d"] {
                shop.add(&[kind]);
                shop.clock.advance(MINUTE);
            }
            settle(script.manager(&shop));
            shop.add(&["noted e", "noted f", "noted g", "noted h"]);
            shop.clock.advance(TIME_TO_PAY);
            run_until_done(script.concurrent(&shop), &script, 8);

            script.mend("deadline of placed a");
            script.mend("noted e");
            script.manager(&shop).catch_up().unwrap_err();
            script.mend("deadline of placed c");
            script.mend("noted g");
            run(mode(&script, &shop));
            let later = crate::common::sorted(script.done().split_off(8));
            assert_eq!(later, failing);
        }
    }
}

#[test]
fn a_round_stays_on_its_thread_and_fails_where_the_process_is_unknown() {
    let shop = Shop::new();
    shop.place("a");
    shop.place("b");
    let caller = std::thread::current().id();
    let on_caller = move |_: &RecordedEvent| {
        assert_eq!(std::thread::current().id(), caller);
        Ok(())
    };
    let manager = shop.manager_with(on_caller, on_caller).concurrent(THREADS, |event| match event.stream() {
        "a" => Ok("a".to_owned()),
        _ => Err("no order".into()),
    });
    shop.clock.advance(TIME_TO_PAY);
    for _ in 0..2 {
        assert_says(manager.catch_up(), "offset 1 of shop-0: no order");
    }
    assert_eq!(shop.kinds("a"), BILLED, "its deadline waits");
    assert_eq!(shop.kinds("b"), ["placed"]);
}

#[test]
fn zero_threads_and_far_too_many_are_refused() {
    let shop = Shop::new();
    for threads in [0, 65_537, usize::MAX] {
        let manager = shop.manager().concurrent(threads, |_| Ok(String::new()));
        for error in [manager.catch_up().unwrap_err(), manager.start().unwrap_err()] {
            assert!(matches!(error.kind(), ErrorKind::InvalidConfig { name: "threads", .. }), "{error}");
        }
    }
}

#[test]
fn a_deadline_counts_from_its_event_and_the_longest_delay_never_comes() {
    let shop = Shop::new();
    shop.add(&["placed a", "placed b"]);
    shop.clock.advance(MINUTE);
    let manager = shop.events.process_manager(NAME, Query::all(), |event, reaction| {
        Ok(reaction.set_deadline_after_event(if event.stream() == "a" {
            2 * MINUTE
        } else {
            Duration::MAX
        })?)
    });
    let manager = manager.on_deadline(|_, _| Ok(())).unwrap();
    assert_eq!(manager.catch_up().unwrap(), 2);
    let just_before = MINUTE - Duration::from_millis(1);
    for (time, calls) in [(just_before, 0), (Duration::from_millis(1), 1), (1_000 * TIME_TO_PAY, 0)] {
        shop.clock.advance(time);
        assert_eq!(manager.catch_up().unwrap(), calls);
    }
}

#[test]
fn a_round_that_fails_leaves_the_position_at_the_last_event_that_it_has_passed_over() {
    let shop = Shop::new();
    shop.add(&["noted a", "noted b", "noted c"]);
    let script = Script::failing(["noted a", "noted c"]);
    run_until_done(script.concurrent(&shop), &script, 1);
    script.mend("noted a");
    assert_says(script.concurrent(&shop).catch_up(), "noted c fails");
    assert_eq!(shop.events.subscription_position(NAME).unwrap(), Some(1));
}

/// The slow process has several times more events than the pool reads ahead.
#[test]
fn a_slow_process_holds_up_no_other() {
    const SLOW_EVENTS: u64 = 5_000;
    let shop = Shop::new();
    for _ in 0..SLOW_EVENTS / 100 {
        shop.append_many("slow", "noted", 100);
    }
    shop.add(&["noted a"]);
    let lock = Arc::new(std::sync::RwLock::new(()));
    let versions = Arc::new(Mutex::new(Vec::new()));
    let (shared_lock, shared_versions) = (Arc::clone(&lock), Arc::clone(&versions));
    let manager = shop.events.process_manager(NAME, Query::all(), move |event, _| {
        if event.stream() == "slow" {
            drop(shared_lock.read());
            shared_versions.lock().unwrap().push(event.version());
        }
        Ok(())
    });
    // After a failure, `held` must be dropped before the pool, which waits for its handlers.
    let pool;
    let held = lock.write().unwrap();
    pool = by_stream(manager).start().unwrap();
    until(|| pool.progress().handled == 1);
    drop(held);
    wait_for(&pool);
    assert_eq!(*versions.lock().unwrap(), Vec::from_iter(1..=SLOW_EVENTS));
}

#[test]
fn a_round_goes_on_with_the_other_processes_and_returns_the_first_error() {
    let shop = Shop::new();
    let script = Script::failing(["paid a", "paid c"]);
    shop.add(&["placed a", "placed b"]);
    settle(script.concurrent(&shop));
    shop.add(&["paid a", "paid b", "paid c", "sent a", "sent b"]);
    shop.clock.advance(TIME_TO_PAY);
    for _ in 0..2 {
        assert_says(script.concurrent(&shop).catch_up(), "paid a fails");
        assert_eq!(script.done()[2..], ["paid b", "sent b", "deadline of placed b"]);
    }
    script.mend("paid a");
    script.mend("paid c");
    assert_eq!(script.concurrent(&shop).catch_up().unwrap(), 4);
    assert_eq!(script.done()[5..], ["paid a", "paid c", "sent a", "deadline of placed a"]);
}
