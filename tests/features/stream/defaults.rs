//! With default settings, an application drops no record that is up to a minute late, and emits each final result once.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use logstead::stream::{
    AppConfig, Builder, Hopping, JoinWithin, Json, Serde, Session, Sliding, Table, TestDriver, TimeWindows,
    Tumbling, Windowed,
};
use serde::{Deserialize, Serialize};

use super::{count, counter, run, send, store, values};

const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;

/// Pushes records of topic, key and time, and returns the values of `out`.
fn results(app: Builder, records: &[(&str, &str, i64)]) -> Vec<String> {
    let mut driver = TestDriver::new(app).unwrap();
    for (topic, key, time) in records {
        driver.push(topic, (*key).to_owned(), String::new(), *time).unwrap();
    }
    driver.read::<(), String>("out").unwrap().into_iter().map(|result| result.value).collect()
}

/// Writes the start of each window in seconds, and its count.
fn write_counts<K: logstead::stream::Serde>(counts: &Table<'_, Windowed<K>, u64>) {
    let text = |window: &Windowed<K>, count: &u64| ((), format!("{}: {count}", window.start / SECOND));
    counts.to_stream().flatten().map(text).to("out");
}

#[test]
fn each_kind_of_window_takes_a_record_that_is_a_minute_late_and_no_later_one() {
    type Topology = fn(&Builder);
    fn count_in(app: &Builder, windows: impl Into<TimeWindows>) {
        app.stream::<String, String>("in").group_by_key().windowed_by(windows).count().named("counts");
    }
    let kinds: [Topology; 5] = [
        |app| count_in(app, Tumbling::of_ms(1)),
        |app| count_in(app, Hopping::of_ms(2).every_ms(1)),
        |app| count_in(app, Sliding::of_ms(1)),
        |app| drop(app.stream::<String, String>("in").group_by_key().by_session(Session::of_ms(1)).count()),
        |app| {
            let records = app.stream::<String, String>("in");
            let others = records.filter(|_, _| false);
            records.join(&others, JoinWithin::of_ms(1), |value, _| value.clone()).to("out");
        },
    ];
    for (kind, topology) in kinds.into_iter().enumerate() {
        for (lateness, late) in [(MINUTE, 0), (MINUTE + 10, 1)] {
            let store = store(&[("in", 1), ("out", 1)]);
            send(&store, "in", &[("a", "", 10 * MINUTE), ("b", "", 10 * MINUTE - lateness)]);
            let app = Builder::new("app");
            topology(&app);
            assert_eq!(run(app, &store, AppConfig::default()).dropped().late, late, "kind {kind}");
        }
    }
}

#[test]
fn a_long_window_stays_open_for_another_length_unless_its_close_is_awaited() {
    const HOUR: i64 = 60 * MINUTE;
    let records = [0, 2 * HOUR - 1, 1, 2 * HOUR, 2].map(|time| ("in", "a", time));
    let expected = [&["0: 1", "3600: 1", "0: 2", "7200: 1"][..], &["0: 1"], &["0: 1"]];
    for (kind, expected) in expected.into_iter().enumerate() {
        let app = Builder::new("app");
        let hours = app.stream::<String, String>("in").group_by_key().windowed_by(Tumbling::of_hours(1));
        write_counts(&match kind {
            0 => hours.count(),
            1 => hours.emit_on_window_close().count(),
            _ => hours.count().suppress_until_window_closes(),
        });
        assert_eq!(results(app, &records), expected);
    }
}

#[test]
fn a_window_after_a_left_join_counts_the_records_without_a_partner_also_behind_a_topic() {
    for has_topic in [false, true] {
        let app = Builder::new("app");
        let payments = app.stream::<String, String>("payments");
        let orders = app.stream::<String, String>("orders");
        let mut joined = orders.left_join(&payments, JoinWithin::of_minutes(15), |order, _| order.clone());
        if has_topic {
            joined.to("joined");
            joined = app.stream("joined");
        }
        write_counts(&joined.group_all().windowed_by(Tumbling::of_minutes(1)).emit_on_window_close().count());
        let records = [
            ("orders", "unpaid", 0),
            ("orders", "b", 15 * MINUTE),
            ("payments", "b", 15 * MINUTE),
            ("orders", "c", 60 * MINUTE),
            ("payments", "c", 60 * MINUTE),
        ];
        assert_eq!(results(app, &records), ["0: 1", "900: 1"]);
    }
}

#[test]
fn results_that_come_in_order_do_not_delay_the_next_window() {
    type Held = for<'b> fn(&'b Builder) -> Table<'b, Windowed<String>, u64>;
    let hours: Held = |app| {
        let records = app.stream::<String, String>("in").group_by_key();
        records.windowed_by(Tumbling::of_hours(1)).count().suppress_until_window_closes()
    };
    let sessions: Held = |app| {
        let records = app.stream::<String, String>("in").group_by_key();
        records.by_session(Session::of_minutes(30)).emit_on_window_close().count()
    };
    for (held, last_minute) in [(hours, 121), (sessions, 93)] {
        let app = Builder::new("app");
        let all = held(&app).to_stream().group_all();
        write_counts(&all.windowed_by(Tumbling::of_hours(1)).emit_on_window_close().count());
        let keys = Vec::from_iter((0..=last_minute).map(|minute| (format!("{minute:03}"), minute * MINUTE)));
        let records = Vec::from_iter(keys.iter().map(|(key, time)| ("in", key.as_str(), *time)));
        assert_eq!(results(app, &records), ["0: 60"]);
    }
}

#[test]
fn results_that_several_partitions_release_at_once_are_not_late_for_the_next_window() {
    for is_join in [false, true] {
        let store = store(&[("in", 4), ("payments", 4)]);
        for minute in 0..12 {
            send(&store, "in", &[(&minute.to_string(), "", minute * MINUTE)]);
        }
        send(&store, "in", &[("paid", "", 100 * MINUTE)]);
        send(&store, "payments", &[("paid", "", 114 * MINUTE)]);
        let app = Builder::new("app");
        let records = app.stream::<String, String>("in");
        let released = if is_join {
            let payments = app.stream::<String, String>("payments");
            records
                .left_join(&payments, JoinWithin::of_hours(1).after(Duration::from_secs(6_000)), |_, _| 1_u64)
                .select_key(|_, _| ())
        } else {
            let sessions = records.group_by_key().by_session(Session::of_minutes(30));
            sessions.emit_on_window_close().count().to_stream().map(|_, _| ((), 1_u64))
        };
        let minutes = released.group_all().windowed_by(Tumbling::of_minutes(1));
        minutes.retention(Duration::from_secs(86_400)).count().named("minutes");
        let running = run(app, &store, AppConfig::default());
        assert_eq!(running.dropped().late, 0);
        let rows = running.table::<Windowed<()>, u64>("minutes").unwrap().rows().unwrap();
        assert_eq!(rows.len(), 12 + usize::from(is_join));
    }
}

#[test]
fn a_retention_that_only_covers_the_window_rises_to_the_default_grace_period() {
    let app = Builder::new("app");
    let records = app.stream::<String, String>("in").group_by_key();
    let minute = Duration::from_secs(60);
    write_counts(&records.windowed_by(Tumbling::of(minute)).retention(minute).count());
    let _ = records.by_session(Session::of(minute)).retention(minute).count();
    let records = [("in", "a", 0), ("in", "a", MINUTE), ("in", "a", 1)];
    assert_eq!(results(app, &records), ["0: 1", "60: 1", "0: 2"]);
}

#[test]
fn windows_that_a_shorter_grace_period_lets_expire_are_emitted() {
    let kinds: [(TimeWindows, TimeWindows); 2] = [
        (Tumbling::of_seconds(1).into(), Tumbling::of_seconds(1).grace_ms(0).into()),
        (Sliding::of_seconds(1).into(), Sliding::of_seconds(1).grace_ms(0).into()),
    ];
    for (before, after) in kinds {
        let store = store(&[("in", 1), ("out", 1)]);
        for (windows, seconds) in [(before, [10, 20]), (after, [30, 40])] {
            send(&store, "in", &seconds.map(|second| ("a", "", second * SECOND)));
            let app = Builder::new("app");
            let grouped = app.stream::<String, String>("in").group_by_key();
            write_counts(&grouped.windowed_by(windows).emit_on_window_close().count().named("counts"));
            run(app, &store, AppConfig::default()).stop().unwrap();
        }
        assert_eq!(values(&store, "out")["null"].len(), 3);
    }
}

#[test]
fn the_default_grace_period_opens_no_window_again_that_was_closed_without_one() {
    let store = store(&[("in", 4), ("out", 1)]);
    let keys = ["a", "b", "c", "d", "e", "f"];
    let run_with = |windows: Tumbling| {
        let app = Builder::new("app");
        let counts = app.stream::<String, String>("in").group_by_key().windowed_by(windows).count();
        write_counts(&counts.named("counts").suppress_until_window_closes());
        run(app, &store, AppConfig::default()).stop().unwrap();
    };
    send(&store, "in", &keys.map(|key| (key, "", 0)));
    send(&store, "in", &[("a", "", 20 * SECOND)]);
    run_with(Tumbling::of_seconds(10).grace_ms(0));
    send(&store, "in", &keys.map(|key| (key, "", 1)));
    send(&store, "in", &[("a", "", 5 * MINUTE)]);
    run_with(Tumbling::of_seconds(10));
    assert_eq!(values(&store, "out")["null"], [vec!["0: 1"; 6], vec!["20: 1"]].concat());
}

#[test]
fn a_late_record_of_a_left_join_waits_for_its_partner_during_the_grace_period() {
    let app = Builder::new("app");
    let payments = app.stream::<String, String>("payments");
    let orders = app.stream::<String, String>("orders");
    let joined = orders.left_join(&payments, JoinWithin::of_seconds(10), |_, paid| paid.is_some());
    joined.map(|order, is_paid| ((), format!("{order} {is_paid}"))).to("out");
    let records = [
        ("orders", "first", 120 * SECOND),
        ("orders", "paid", 50 * SECOND),
        ("orders", "too late", 50 * SECOND - 1),
        ("payments", "paid", 51 * SECOND),
        ("orders", "unpaid", 100 * SECOND),
        ("orders", "last", 60 * MINUTE),
    ];
    assert_eq!(results(app, &records), ["too late false", "paid true", "unpaid false", "first false"]);
}

#[test]
fn a_key_that_lags_is_suppressed_like_any_other() {
    let app = Builder::new("app");
    let changes = app.table::<String, String>("in").suppress_for_ms(60_000, 1_000).to_stream();
    changes.map(|key, _| ((), key.clone())).to("out");
    let mut records = vec![("in", "punctual", 2 * MINUTE)];
    records.extend((0..5).map(|second| ("in", "behind", second * SECOND)));
    records.push(("in", "last", 3 * MINUTE));
    assert_eq!(results(app, &records), ["behind", "punctual"]);
}

#[test]
fn a_session_does_not_grow_back_into_one_that_was_emitted() {
    let app = Builder::new("app");
    let sessions = app.stream::<String, String>("in").group_by_key().by_session(Session::of_minutes(10));
    write_counts(&sessions.emit_on_window_close().count());
    // The record of 104 is late. The second one of 113 is as late, but lies within an open session.
    let records = [100, 110, 122, 113, 104, 130, 113, 200].map(|minute| ("in", "a", minute * MINUTE));
    assert_eq!(results(app, &records), ["6000: 2", "6780: 4"]);
}

/// Joins the counts of `views` and `clicks` in each minute, after `hold` has been applied to each.
fn rates(hold: u8) -> Builder {
    let app = Builder::new("app");
    let count = |topic| {
        let minutes = app.stream::<String, String>(topic).group_by_key().windowed_by(Tumbling::of_minutes(1));
        match hold {
            0 => minutes.count(),
            1 => minutes.emit_on_window_close().count(),
            _ => minutes.count().suppress_until_window_closes(),
        }
    };
    let rates = count("views").left_join(&count("clicks"), |views, clicks| 10 * views + clicks.unwrap_or(&0));
    write_counts(&rates.suppress_until_window_closes());
    app
}

#[test]
fn a_suppression_after_a_join_emits_a_window_once_although_one_table_lags_or_pauses() {
    let lagging = [("views", 58), ("views", 360), ("clicks", 59), ("clicks", 300)];
    let pausing = [("views", 1), ("clicks", 2), ("views", 200), ("views", 720)];
    for (hold, records) in (0..3).flat_map(|hold| [(hold, lagging), (hold, pausing)]) {
        let records = records.map(|(topic, second)| (topic, "ad", second * SECOND));
        assert_eq!(results(rates(hold), &records[..3]), [""; 0]);
        assert_eq!(results(rates(hold), &records), ["0: 11"], "{hold} {records:?}");
    }
}

#[test]
fn a_suppression_after_a_join_of_rankings_waits_for_the_one_that_lags() {
    let app = Builder::new("app");
    let [views, clicks] = ["views", "clicks"].map(|topic| {
        let minutes = app.stream::<String, String>(topic).group_by_key().windowed_by(Tumbling::of_minutes(1));
        minutes.count().top(1, |_, count| *count)
    });
    write_counts(
        &views.left_join(&clicks, |_, clicks| u64::from(clicks.is_some())).suppress_until_window_closes(),
    );
    let records = [("views", 58), ("views", 360), ("clicks", 59), ("clicks", 300)];
    assert_eq!(results(app, &records.map(|(topic, second)| (topic, "ad", second * SECOND))), ["0: 1"]);
}

#[test]
fn a_suppression_after_a_join_waits_in_all_partitions_and_across_restarts() {
    let store = store(&[("views", 4), ("clicks", 4), ("out", 1)]);
    let ads = ["a", "b", "c", "d", "e", "f"];
    let step = |topic, ads: &[&str], second: i64| {
        send(&store, topic, &Vec::from_iter(ads.iter().map(|ad| (*ad, "", second * SECOND))));
        run(rates(0), &store, AppConfig::default()).stop().unwrap();
        values(&store, "out").remove("null").unwrap_or_default()
    };
    step("views", &ads, 58);
    assert_eq!(step("views", &["a"], 360), [""; 0]);
    assert_eq!(step("clicks", &ads, 59), [""; 0]);
    assert_eq!(step("views", &["a"], 720), ["0: 11"; 6]);
}

#[test]
fn a_joined_table_whose_records_are_held_back_for_long_loses_none() {
    let app = Builder::new("app");
    let records = app.stream::<String, String>("in");
    let sessions = records.group_by_key().by_session(Session::of_minutes(30)).emit_on_window_close().count();
    let ended = sessions.to_stream().group_all().windowed_by(Tumbling::of_minutes(1)).count();
    let all = records.group_all().windowed_by(Tumbling::of_minutes(1)).count();
    let joined = all.left_join(&ended, |all, ended| 10 * all + ended.unwrap_or(&0));
    write_counts(&joined.suppress_until_window_closes());
    let keys = Vec::from_iter((0..35).map(|minute| (minute.to_string(), minute * MINUTE)));
    let records = Vec::from_iter(keys.iter().map(|(key, time)| ("in", key.as_str(), *time)));
    assert_eq!(results(app, &records), ["0: 11"]);
}

#[test]
fn a_record_without_a_timestamp_fails_only_in_a_step_that_needs_one() {
    let store = store(&[("in", 1), ("out", 1)]);
    for (value, time) in [("1", 1_000), ("2", -1), ("3", 2_000)] {
        send(&store, "in", &[("a", value, time), (value, "", time)]);
        let app = counter();
        app.stream::<String, String>("in").to("out");
        let running = run(app, &store, AppConfig::default());
        assert_eq!(count(&running, "counts", value), Some(1));
        running.stop().unwrap();
    }
    assert_eq!(values(&store, "out")["a"], ["1", "2", "3"]);

    let steps: [fn(&Builder); 2] = [
        |app| drop(app.stream::<String, ()>("in").group_by_key().windowed_by(Tumbling::of_ms(5)).count()),
        |app| drop(app.table::<String, ()>("in").suppress_for_ms(5, 5)),
    ];
    for step in steps {
        let app = Builder::new("app");
        step(&app);
        let error = TestDriver::new(app).unwrap().push("in", "a".to_owned(), Some(1_u8), -1).unwrap_err();
        assert!(error.to_string().contains("not -1"), "{error}");
    }
}

#[derive(Serialize, Deserialize)]
enum Kind {
    Counter { labels: HashMap<String, String> },
}

#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Warning,
    Error,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Key {
    Tagged(HashMap<String, String>),
    Flat {
        zone: String,
        #[serde(flatten)]
        labels: HashMap<String, String>,
    },
    FlatEnum {
        #[serde(flatten)]
        kind: Kind,
    },
    Levels(BTreeMap<Level, u8>),
    Places(HashMap<String, Place>),
}

#[derive(Serialize, Deserialize)]
struct Place {
    zone: u8,
    host: u8,
}

impl Json for Key {}

#[test]
fn equal_keys_with_a_hidden_hash_map_have_one_row() {
    fn labels() -> HashMap<String, String> {
        ["host", "a b", "a", "\",:{"].map(|name| (name.to_owned(), "]\\".to_owned())).into()
    }
    let keys: [fn() -> Key; 4] = [
        || Key::Tagged(labels()),
        || Key::Flat { zone: "z".to_owned(), labels: labels() },
        || Key::FlatEnum { kind: Kind::Counter { labels: labels() } },
        || Key::Places(["host", "zone"].map(|name| (name.to_owned(), Place { zone: 1, host: 2 })).into()),
    ];
    for key in keys {
        let app = Builder::new("app");
        app.stream::<(), ()>("in").group_by(move |(), ()| key()).count().named("counts");
        let mut driver = TestDriver::new(app).unwrap();
        for time in 0..200 {
            driver.push("in", (), (), time).unwrap();
        }
        assert_eq!(driver.table::<Key, u64>("counts").unwrap().get(&key()).unwrap(), Some(200));
    }
}

#[test]
fn a_hidden_map_with_an_order_of_its_own_keeps_its_bytes() {
    use logstead::codec::Codec;
    let levels = Key::Levels([(Level::Warning, 1), (Level::Error, 2)].into());
    for _ in 0..2 {
        assert_eq!(
            logstead::codec::Json.to_vec(&levels).unwrap(),
            br#"{"type":"Levels","Warning":1,"Error":2}"#
        );
    }
    // The remembered order does not apply to a hash map with the same keys.
    for _ in 0..50 {
        let labels = Key::Tagged(["Warning", "Error"].map(|name| (name.to_owned(), String::new())).into());
        assert_eq!(
            logstead::codec::Json.to_vec(&labels).unwrap(),
            br#"{"type":"Tagged","Error":"","Warning":""}"#
        );
    }
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: T,
}

impl<T: Serialize + serde::de::DeserializeOwned + 'static> Json for Flat<T> {}

#[test]
fn a_hidden_hash_map_without_a_random_seed_has_the_same_bytes_however_it_was_filled() {
    use logstead::codec::Codec;
    for (count, first) in [2, 3, 9].into_iter().flat_map(|count| (0..12).map(move |first| (count, first))) {
        let spellings = [(0, false), (0, true), (50, false), (500, true)].map(|(capacity, is_reversed)| {
            let mut inner =
                HashMap::with_capacity_and_hasher(capacity, BuildHasherDefault::<DefaultHasher>::new());
            let mut names = Vec::from_iter((first..first + count).map(|name| format!("label {name}")));
            if is_reversed {
                names.reverse();
            }
            for name in names {
                inner.insert(name, 1_u8);
            }
            String::from_utf8(logstead::codec::Json.to_vec(&Flat { inner }).unwrap()).unwrap()
        });
        assert!(spellings.iter().all(|json| *json == spellings[0]), "{spellings:?}");
    }
}

/// A map whose order is a part of its value.
struct Entries(Vec<(String, u8)>);

impl Serialize for Entries {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Entries(Vec::new()))
    }
}

impl<'de> serde::de::Visitor<'de> for Entries {
    type Value = Entries;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: serde::de::MapAccess<'de>>(mut self, mut map: A) -> Result<Entries, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

#[derive(Serialize, Deserialize)]
enum Labelled<T> {
    Counter { labels: T },
}

#[test]
fn a_key_with_a_hidden_hash_set_is_refused_and_a_list_or_a_value_is_not() {
    fn key_bytes<K: Serde>(key: fn() -> K) -> logstead::Result<String> {
        let app = Builder::new("app");
        app.stream::<(), ()>("in").select_key(move |(), ()| key()).to("out");
        let mut driver = TestDriver::new(app)?;
        driver.push("in", (), (), 0)?;
        Ok(driver.read::<String, ()>("out")?.remove(0).key)
    }
    fn labelled<T: FromIterator<u8>>() -> Flat<Labelled<T>> {
        Flat { inner: Labelled::Counter { labels: [2, 1].into_iter().collect() } }
    }
    for _ in 0..10 {
        let error = key_bytes(labelled::<HashSet<u8>>).unwrap_err();
        assert!(error.to_string().contains("use a BTreeSet"), "{error}");
    }
    assert_eq!(key_bytes(labelled::<Vec<u8>>).unwrap(), r#"{"Counter":{"labels":[2,1]}}"#);
    let entries = || Flat { inner: Entries(vec![("b".to_owned(), 1), ("a".to_owned(), 2)]) };
    assert_eq!(key_bytes(entries).unwrap(), r#"{"b":1,"a":2}"#);

    let app = Builder::new("app");
    app.stream::<(), ()>("in").map_values(|(), ()| labelled::<HashSet<u8>>()).to("out");
    TestDriver::new(app).unwrap().push("in", (), (), 0).unwrap();
}

#[test]
fn results_of_one_record_that_exceed_a_queue_end_the_application_with_the_remedy() -> logstead::Result<()> {
    let store = logstead::Store::in_memory()?;
    store.create_topic("in", logstead::TopicConfig::keep_all())?;
    store.create_topic("out", logstead::TopicConfig::queue_for("workers", 64 << 10))?;
    let app = Builder::new("app");
    app.stream::<String, String>("in").flat_map_values(|_, _| vec!["x".repeat(1_000); 200]).to("out");
    let running = app.start(&store)?;
    send(&store, "in", &[("key", "value", 1)]);
    let error = running.wait_caught_up(super::PATIENCE).unwrap_err();
    assert!(error.to_string().contains("AppConfig::exactly_once(false)"), "{error}");
    Ok(())
}
