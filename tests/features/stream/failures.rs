//! A record that fails has no effect, and makes no other record fail.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::pool::OnError;
use logstead::stream::{
    AppConfig, Builder, JoinWithin, RunningApp, Session, Sliding, TestDriver, Tumbling, Windowed,
};
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, Record, Store, TopicConfig};

use super::{PATIENCE, count, once, run, send, store, values};
use crate::common::{Random, cases, manual, seed};

fn skipping() -> AppConfig {
    once().on_error(OnError::Skip)
}

fn sum(running: &RunningApp) -> Option<i64> {
    running.table::<String, i64>("sum").unwrap().get(&"all".to_owned()).unwrap()
}

fn summing(parse: fn(&str) -> i64) -> Builder {
    let app = Builder::new("app");
    let rows = app.table::<String, String>("in").named("rows");
    let all = rows.group_by(move |_, value| ("all".to_owned(), parse(value)));
    all.aggregate(|| 0_i64, |value, sum| sum + value, |value, sum| sum - value).named("sum");
    app
}

#[test]
fn a_row_that_a_later_step_refuses_does_not_enter_its_table() {
    let store = store(&[("in", 2)]);
    send(&store, "in", &[("a", "7", 1), ("b", "1", 2), ("b", "?", 3), ("b", "2", 4), ("a", "?", 5)]);
    let running = run(summing(|value| value.parse().unwrap()), &store, skipping());
    assert_eq!((sum(&running), running.skipped()), (Some(9), 2));
    assert_eq!(running.table::<String, String>("rows").unwrap().get(&"a".to_owned()).unwrap().unwrap(), "7");
}

#[test]
fn a_stored_row_for_which_a_function_panics_can_be_replaced() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "?", 1)]);
    run(summing(|value| value.parse().unwrap_or(0)), &store, skipping()).stop().unwrap();
    send(&store, "in", &[("a", "4", 2)]);
    let running = run(summing(|value| value.parse().unwrap()), &store, skipping());
    assert_eq!((sum(&running), running.skipped()), (Some(4), 0));
}

#[test]
fn a_dead_letter_that_is_sent_back_counts_once() {
    let store = store(&[("in", 1), ("dead", 1)]);
    send(&store, "in", &[("a", "good", 1), ("a", "bad", 2), ("a", "good", 3)]);
    for (is_strict, expected) in [(true, 2), (false, 3)] {
        let app = Builder::new("app");
        let records = app.stream::<String, String>("in");
        records.group_by_key().count().named("counts");
        records.count_by(|key, _| key.clone()).named("partial");
        records.repartition().for_each(move |_, value| assert!(!is_strict || value == "good"));
        let running = run(app, &store, once().on_error(OnError::dead_letter("dead")));
        assert_eq!(["counts", "partial"].map(|table| count(&running, table, "a")), [Some(expected); 2]);
        running.stop().unwrap();
        let _ = store.dead_letters("dead").unwrap().send_back().unwrap();
    }
}

#[test]
fn a_record_whose_result_a_topic_refuses_is_not_counted_and_has_no_other_result() {
    let store = store(&[("in", 1), ("copies", 1)]);
    store.create_topic("out", TopicConfig::keep_all().max_message_bytes(500)).unwrap();
    send(&store, "in", &[("a", &"x".repeat(600), 1), ("a", &"y".repeat(400), 2)]);
    let app = Builder::new("app");
    let records = app.stream::<String, String>("in");
    records.group_by_key().count().named("counts");
    records.to("copies");
    records.to("out");
    let running = run(app, &store, skipping());
    assert_eq!((count(&running, "counts", "a"), running.skipped()), (Some(1), 1));
    assert_eq!(values(&store, "copies")["a"], ["y".repeat(400)]);
}

#[test]
fn a_closed_window_that_fails_takes_neither_other_windows_nor_a_record_with_it() {
    for suppresses in [false, true] {
        let store = store(&[("in", 1), ("out", 1), ("dead", 1)]);
        send(&store, "in", &[("a", "v", 1), ("b", "v", 2), ("c", "v", 10), ("c", "v", 20)]);
        let app = Builder::new("app");
        let windows =
            app.stream::<String, String>("in").group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0));
        let closed = match suppresses {
            true => windows.count().suppress_until_window_closes(),
            false => windows.emit_on_window_close().count(),
        };
        let checked = closed.to_stream().peek(|window, _| assert_ne!(window.key, "a"));
        checked.map(|window, _| ("all".to_owned(), window.key.clone())).to("out");
        let running = run(app, &store, once().on_error(OnError::dead_letter("dead")));
        assert_eq!(values(&store, "out")["all"], ["b", "c"]);
        assert_eq!((running.dropped().failed, values(&store, "dead").len()), (1, 0));
    }
}

#[test]
fn the_test_driver_undoes_a_record_that_fails() {
    let app = Builder::new("app");
    let records = app.stream::<String, u8>("in");
    records.group_by_key().count().named("counts").to_stream().to("out");
    records.repartition().for_each(|_, value| assert_ne!(*value, 0));
    let mut driver = TestDriver::new(app).unwrap();
    assert_eq!(
        [1_u8, 0, 1].map(|value| driver.push("in", "a".to_owned(), value, 0).is_ok()),
        [true, false, true]
    );
    let counts = driver.read::<String, u64>("out").unwrap();
    assert_eq!(Vec::from_iter(counts.iter().map(|count| count.value)), [1, 2]);
}

#[test]
fn a_record_that_fails_leaves_no_pair_in_a_join_of_windows() {
    let app = Builder::new("app");
    let [left, right] = ["left", "right"].map(|topic| app.stream::<u64, u64>(topic));
    let [left_sums, right_sums] = [&left, &right].map(|side| {
        side.group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0)).reduce(|sum, more| sum + more)
    });
    left_sums.join(&right_sums, |a, b| a + b).to_stream().select_key(|window, _| window.key).to("out");
    left.for_each(|_, value| assert_ne!(*value, 13));
    let mut driver = TestDriver::new(app).unwrap();
    for (topic, value) in [("left", 1_u64), ("right", 100), ("left", 13), ("right", 100)] {
        assert_eq!(driver.push(topic, 7_u64, value, 0).is_err(), value == 13);
    }
    let sums = driver.read::<u64, u64>("out").unwrap();
    assert_eq!(Vec::from_iter(sums.iter().map(|sum| sum.value)), [101, 201]);
}

/// Has each kind of state. A value that begins with `!` and a digit fails after that many repartitions.
fn every_state() -> Builder {
    let app = Builder::new("app");
    let mut records = app.stream::<String, String>("in");
    for depth in 0..3 {
        let show = move |key: String, result: String| (format!("{depth} {key}"), result);
        let groups = records.group_by_key();
        let windows = [
            groups.windowed_by(Tumbling::of_ms(7).grace_ms(0)).count().suppress_until_window_closes(),
            groups.windowed_by(Sliding::of_ms(5).grace_ms(0)).emit_on_window_close().count(),
            groups.by_session(Session::of_ms(4).grace_ms(0)).count(),
        ];
        for (kind, table) in windows.iter().enumerate() {
            let show = move |window: &Windowed<String>, count: &_| {
                show(format!("{kind} {window:?}"), format!("{count:?}"))
            };
            table.to_stream().map(show).to("out");
        }
        let others = records.filter(|_, value| value.ends_with('1'));
        let pairs = records.left_join(&others, JoinWithin::of_ms(3).grace_ms(0), |a, b| format!("{a} {b:?}"));
        pairs.map(move |key, pair| show(key.clone(), pair.clone())).to("out");
        let latest = records.to_table().suppress_for_ms(5, 3).to_stream();
        latest.map(move |key, value| show(format!("latest {key}"), format!("{value:?}"))).to("out");
        records.count_by(|key, _| key.clone()).named(&format!("counts-{depth}"));
        records.for_each(move |_, value| assert!(!value.starts_with(&format!("!{depth}"))));
        records =
            records.select_key(|key, value| format!("k{}", (key.len() + value.len()) % 3)).repartition();
    }
    app
}

#[test]
fn records_that_fail_anywhere_leave_the_results_of_an_input_without_them() {
    for seed in (seed()..).take(cases(1, 20)) {
        let mut random = Random(seed);
        let record = |time: i64| {
            let mark = if random.one_in(5) { format!("!{}", random.below(3)) } else { String::new() };
            (format!("k{}", random.below(4)), format!("{mark}{}", random.below(20)), 10 + 2 * time)
        };
        let input: Vec<_> = (0..cases(30, 80) as i64).map(record).collect();
        let all: Vec<_> = input.iter().map(|(key, value, time)| (&**key, &**value, *time)).collect();
        let good: Vec<_> = all.iter().copied().filter(|(_, value, _)| !value.starts_with('!')).collect();
        let outcome = |input: &[(&str, &str, i64)], config: AppConfig| {
            let store: Store = store(&[("in", 2), ("out", 1)]);
            let mut counts = Vec::new();
            for half in input.chunks(35) {
                send(&store, "in", half);
                let running = run(every_state(), &store, config.clone());
                let rows = |depth| running.table::<String, u64>(&format!("counts-{depth}")).unwrap().rows();
                counts = (0..3).flat_map(|depth| rows(depth).unwrap()).collect();
                running.stop().unwrap();
            }
            (values(&store, "out"), counts)
        };
        let expected = outcome(&good, once().threads(2));
        for threads in [1, 3] {
            assert_eq!(outcome(&all, skipping().threads(threads)), expected, "LOGSTEAD_SEED={seed}");
        }
    }
}

#[test]
fn the_store_lists_an_application_that_has_died_until_it_works_again() {
    let store = super::store(&[("in", 1)]);
    store.producer().unwrap().send_all([Record::to("in").value("no key")]).unwrap();
    let failures =
        || Vec::from_iter(store.stats().failures.iter().map(|it| format!("{} {}", it.work, it.place)));
    super::counter().start(&store).unwrap().join().unwrap_err();
    assert_eq!(failures(), ["stream app"]);
    let _running = super::run(super::counter(), &store, AppConfig::default().on_error(OnError::Skip));
    assert!(failures().is_empty());
}

#[test]
fn an_application_that_has_missed_a_tombstone_names_the_reset_that_mends_its_table() {
    let clock = ManualClock::new(1_800_000_000_000);
    let store = manual(&clock).disk(&SimDisk::in_memory()).open("/s").unwrap();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    store.create_topic("users", config).unwrap();
    let role_of_bob = || -> logstead::Result<Option<String>> {
        let app = Builder::new("app");
        app.table::<String, String>("users").named("all");
        let running = app.start(&store)?;
        assert!(running.wait_caught_up(PATIENCE)?);
        let role = running.table::<String, String>("all")?.get(&"bob".to_owned())?;
        running.stop().map(|()| role)
    };
    send(&store, "users", &[("bob", "admin", 0)]);
    assert_eq!(role_of_bob().unwrap().as_deref(), Some("admin"));
    store.producer().unwrap().send_all([Record::to("users").key("bob")]).unwrap();
    for _ in 0..3 {
        clock.advance(Duration::from_secs(20 * 86_400));
        store.compact_now("users").unwrap();
    }
    let error = role_of_bob().unwrap_err();
    assert!(error.to_string().contains("can have deleted keys; call stream::reset"), "{error}");
    logstead::stream::reset(&store, "app").unwrap();
    assert_eq!(role_of_bob().unwrap(), None);
}

#[test]
fn late_records_are_logged_whenever_their_number_has_doubled() {
    struct Lines(std::sync::Mutex<Vec<String>>);
    static LINES: Lines = Lines(std::sync::Mutex::new(Vec::new()));
    impl log::Log for Lines {
        fn enabled(&self, _: &log::Metadata<'_>) -> bool {
            true
        }

        fn log(&self, line: &log::Record<'_>) {
            self.0.lock().unwrap().push(line.args().to_string());
        }

        fn flush(&self) {}
    }
    if crate::common::ran_alone(late_records_are_logged_whenever_their_number_has_doubled) {
        return;
    }
    log::set_logger(&LINES).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "v", 1_000_000)]);
    send(&store, "in", &[("b", "v", 0); 7]);
    let app = Builder::new("app");
    app.stream::<String, ()>("in").group_by_key().windowed_by(logstead::stream::Tumbling::of_ms(1)).count();
    run(app, &store, AppConfig::default()).stop().unwrap();
    let lines = || LINES.0.lock().unwrap().clone();
    super::until(|| lines().into_iter().find(|line| line.contains("dropped 4 late records")));
    assert_eq!(lines().iter().filter(|line| line.contains("late records")).count(), 3);
}
