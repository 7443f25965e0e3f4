//! No timestamp moves the stream time beyond the store's clock.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::stream::{
    AppConfig, Builder, JoinWithin, RunningApp, Session, Sliding, TimeWindows, Tumbling, Windowed,
};
use logstead::testing::SimDisk;
use logstead::{Record, Store};

use super::{DIR, run, send, values, with_topics};

const NOW: i64 = 1_800_000_000_000;
const MINUTE: i64 = 60_000;
const YEAR: i64 = 365 * 24 * 60 * MINUTE;

fn store_at(now_ms: i64, partitions: u32) -> (Store, ManualClock) {
    let clock = ManualClock::new(now_ms.unsigned_abs());
    let store = Store::options().disk(&SimDisk::in_memory()).clock(clock.clone()).open(DIR).unwrap();
    (with_topics(store, &[("in", partitions), ("other", partitions), ("out", 1)]), clock)
}

fn out(store: &Store) -> Vec<String> {
    values(store, "out").into_values().flatten().collect()
}

/// Writes the final count of each minute.
fn minutes() -> Builder {
    let app = Builder::new("app");
    let minutes = app.stream::<String, String>("in").group_all().windowed_by(Tumbling::of_minutes(1));
    minutes
        .emit_on_window_close()
        .count()
        .to_stream()
        .flatten()
        .map(|_, count| ((), count.to_string()))
        .to("out");
    app
}

fn counts(running: &RunningApp) -> Vec<u64> {
    let mut rows = running.table::<Windowed<String>, u64>("counts").unwrap().rows().unwrap();
    rows.sort_by_key(|row| (row.key.key.clone(), row.key.start));
    rows.iter().map(|row| row.value).collect()
}

#[test]
fn a_record_from_the_future_counts_in_its_own_window_and_ends_no_other_also_after_a_restart_or_a_growth() {
    let kinds: [Option<TimeWindows>; 3] =
        [Some(Tumbling::of_minutes(1).into()), Some(Sliding::of_minutes(1).into()), None];
    for (windows, partitions) in kinds.into_iter().flat_map(|windows| [(windows, 1), (windows, 8)]) {
        let (store, _clock) = store_at(NOW, 1);
        let start = || {
            let app = Builder::new("app");
            let grouped = app.stream::<String, String>("in").group_by_key();
            match windows {
                Some(windows) => grouped.windowed_by(windows).count().named("counts"),
                None => grouped.by_session(Session::of_minutes(1)).count().named("counts"),
            };
            run(app, &store, AppConfig::default())
        };
        let keys = ["a", "b", "c", "d"];
        for round in 1..=3 {
            send(&store, "in", &keys.map(|key| (key, "", NOW)));
            send(&store, "in", &keys.map(|key| (key, "", NOW + YEAR)));
            let running = start();
            assert_eq!((counts(&running), running.dropped().late), (vec![round; 8], 0), "{windows:?}");
            running.stop().unwrap();
            if round == 1 && partitions > 1 {
                store.update_topic("in", logstead::TopicConfig::default().partitions(partitions)).unwrap();
            }
        }
    }
}

#[test]
fn a_record_from_the_future_finds_its_partner_and_ends_the_wait_of_no_other() {
    let (store, _clock) = store_at(NOW, 2);
    for topic in ["in", "other"] {
        send(&store, topic, &[("a", "now", NOW), ("b", "future", NOW + YEAR)]);
        let app = Builder::new("app");
        let others = app.stream::<String, String>("other");
        let text = |value: &String, other: Option<&String>| format!("{value} {other:?}");
        app.stream::<String, String>("in").left_join(&others, JoinWithin::of_minutes(1), text).to("out");
        run(app, &store, AppConfig::default()).stop().unwrap();
    }
    assert_eq!(out(&store), [r#"now Some("now")"#, r#"future Some("future")"#]);
}

#[test]
fn a_record_from_the_future_closes_no_window_of_a_backlog_even_if_it_fills_a_poll() {
    for value in [String::new(), "x".repeat(300_000)] {
        let (store, _clock) = store_at(NOW, 2);
        let send = |partition, value: &str, time| {
            let record = Record::to("in").partition(partition).key("k").value(value).timestamp_ms(time);
            store.producer().unwrap().send_all([record]).unwrap();
        };
        for minute in 0..5 {
            send(0, &value, NOW + YEAR);
            send(0, "", NOW - YEAR + minute * MINUTE);
            send(1, "", NOW - YEAR + minute * MINUTE);
        }
        send(1, "", NOW);
        assert_eq!(run(minutes(), &store, AppConfig::default()).dropped().late, 0);
        assert_eq!(out(&store), ["2"; 5]);
    }
}

#[test]
fn polls_full_of_future_records_close_no_window_of_a_backlog_whose_last_record_is_from_the_future_too() {
    let (store, _clock) = store_at(NOW, 1);
    let large = "x".repeat(300_000);
    send(&store, "in", &[("a", "", NOW - YEAR)]);
    for _ in 0..12 {
        send(&store, "in", &[("a", large.as_str(), NOW + YEAR)]);
    }
    send(&store, "in", &[("a", "", NOW - YEAR), ("a", "", NOW + YEAR)]);
    assert_eq!(run(minutes(), &store, AppConfig::default()).dropped().late, 0);
    assert_eq!(out(&store), ["2"]);
}

#[test]
fn a_last_record_from_the_future_closes_the_windows_up_to_the_clock_unless_there_is_no_bound() {
    let unbounded = AppConfig::default().max_future(Duration::MAX);
    let limited = AppConfig::default().max_future(Duration::from_millis(2 * YEAR.unsigned_abs()));
    for (now_ms, config, closed) in
        [(NOW, AppConfig::default(), 1), (NOW, limited, 1), (NOW, unbounded, 2), (0, AppConfig::default(), 2)]
    {
        let (store, _clock) = store_at(now_ms, 1);
        send(&store, "in", &[("a", "", NOW - YEAR), ("a", "", NOW), ("a", "", NOW + YEAR)]);
        run(minutes(), &store, config).stop().unwrap();
        assert_eq!(out(&store), vec!["1"; closed]);
    }
}

#[test]
fn a_window_in_the_future_is_emitted_when_its_time_has_come() {
    let (store, clock) = store_at(NOW, 1);
    let running = run(minutes(), &store, AppConfig::default());
    send(&store, "in", &[("a", "", NOW + 10 * MINUTE)]);
    super::caught_up(&running);
    clock.advance(Duration::from_secs(20 * 60));
    send(&store, "in", &[("a", "", NOW + 10 * MINUTE), ("a", "", NOW + 20 * MINUTE)]);
    super::caught_up(&running);
    running.stop().unwrap();
    assert_eq!(out(&store), ["2"]);
}

#[test]
fn records_that_are_all_from_the_future_keep_their_order() {
    let (store, _clock) = store_at(NOW, 1);
    send(&store, "other", &[("k", "40", NOW + YEAR), ("k", "45", NOW + YEAR + 2)]);
    send(&store, "in", &[("k", "", NOW + YEAR + 1), ("k", "", NOW + YEAR + 3)]);
    let app = Builder::new("app");
    let prices = app.table::<String, String>("other");
    app.stream::<String, String>("in").join_table(&prices, |_, price| price.clone()).to("out");
    run(app, &store, AppConfig::default()).stop().unwrap();
    assert_eq!(out(&store), ["40", "45"]);
}

#[test]
fn a_suppression_goes_on_after_a_record_or_a_stored_time_from_the_future() {
    for first_config in [AppConfig::default(), AppConfig::default().max_future(Duration::MAX)] {
        let (store, clock) = store_at(NOW, 1);
        let alerts = || {
            let app = Builder::new("app");
            app.table::<String, String>("in").suppress_for_ms(1_000, 100).to_stream().to("out");
            app
        };
        send(&store, "in", &[("a", "wrong", NOW + YEAR)]);
        run(alerts(), &store, first_config).stop().unwrap();
        clock.advance(Duration::from_secs(60));
        send(&store, "in", &[("b", "hot", NOW + 10_000), ("c", "cold", NOW + 50_000)]);
        run(alerts(), &store, AppConfig::default()).stop().unwrap();
        assert_eq!(values(&store, "out")["b"], ["hot"]);
    }
}

#[test]
fn a_record_from_the_future_ends_no_ranking() {
    let (store, _clock) = store_at(NOW, 1);
    send(&store, "in", &[("a", "", NOW), ("a", "", NOW + YEAR)]);
    let app = Builder::new("app");
    let counts =
        app.stream::<String, String>("in").group_by_key().windowed_by(Tumbling::of_minutes(1)).count();
    let best = counts.top(1, |_, count| *count).to_stream().flatten();
    best.map(|window, _| ((), (window.start - NOW).to_string())).to("out");
    let running = run(app, &store, AppConfig::default());
    send(&store, "in", &[("a", "", NOW)]);
    super::caught_up(&running);
    running.stop().unwrap();
    assert_eq!(out(&store), ["0".to_owned(), YEAR.to_string(), "0".to_owned()]);
}
