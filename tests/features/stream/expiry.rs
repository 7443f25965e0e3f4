//! The size of a table follows its live keys and its open windows.

use std::time::Duration;

use logstead::pool::OnError;
use logstead::stream::{AppConfig, Builder, Session, Sliding, Table, TestDriver, Tumbling, Windowed};
use logstead::{ErrorKind, Record, Store};

use super::{run, send, store, values};

type Counts<'b> = Table<'b, Windowed<String>, u64>;

fn counts(app: &Builder) -> Counts<'_> {
    app.stream::<String, String>("in").group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(0)).count()
}

#[test]
fn each_named_table_after_windows_drops_the_old_ones_and_keeps_those_of_its_retention() {
    type Derive = for<'b> fn(&'b Builder) -> Counts<'b>;
    let tables: [(Derive, usize); 6] = [
        (|app| counts(app).filter(|_, _| true), 1),
        (|app| counts(app).map_values(|_, count| *count), 1),
        (|app| counts(app).join(&counts(app), |one, _| *one), 1),
        (|app| counts(app).filter(|_, _| true).retention(Duration::from_secs(1)), 100),
        (|app| counts(app).suppress_until_window_closes(), 1_000),
        (
            |app| {
                let sessions = app
                    .stream::<String, String>("in")
                    .group_by_key()
                    .by_session(Session::of_ms(5).grace_ms(0));
                sessions.count().filter(|_, _| true)
            },
            1,
        ),
    ];
    for (kind, (derive, kept)) in tables.into_iter().enumerate() {
        let app = Builder::new("app");
        derive(&app).named("table");
        let mut driver = TestDriver::new(app).unwrap();
        for window in 0..3 * kept as i64 + 50 {
            driver.push("in", "a".to_owned(), String::new(), 10 * window).unwrap();
        }
        let rows = driver.table::<Windowed<String>, u64>("table").unwrap().rows().unwrap().len();
        assert!((kept..kept * 3 / 2 + 6).contains(&rows), "table {kind} has {rows} rows");
    }
}

#[test]
fn an_aggregation_refuses_the_retention_of_later_tables() {
    let app = Builder::new("app");
    counts(&app).retention(Duration::MAX);
    assert!(matches!(TestDriver::new(app).unwrap_err().kind(), ErrorKind::InvalidTopology { .. }));
}

/// Rewrites the stored description of the tables as version 0.2 had it.
fn describe_as_before_expiry(store: &Store) {
    let text = values(store, "app-stream-progress").remove("description").unwrap().pop().unwrap();
    let old = text.replace(r#""expires":true"#, r#""unknown":true"#);
    assert_ne!(old, text);
    store
        .producer()
        .unwrap()
        .send_all([Record::to("app-stream-progress").key("description").value(&old)])
        .unwrap();
}

#[test]
fn a_table_that_was_promised_all_its_windows_keeps_them_until_it_gets_a_retention() {
    let store = store(&[("in", 1)]);
    let rows_after = |time, retention: Option<Duration>| {
        send(&store, "in", &[("a", "", time)]);
        let app = Builder::new("app");
        let table = counts(&app).filter(|_, _| true).named("table");
        retention.map(|retention| table.retention(retention));
        let running = run(app, &store, AppConfig::default());
        running.table::<Windowed<String>, u64>("table").unwrap().rows().unwrap().len()
    };
    assert_eq!(rows_after(0, None), 1);
    describe_as_before_expiry(&store);
    assert_eq!([1_000, 2_000].map(|time| rows_after(time, None)), [2, 3]);
    assert_eq!(rows_after(3_000, Some(Duration::from_millis(1_500))), 2);
}

#[test]
fn the_count_of_an_emptied_group_becomes_0_and_is_then_deleted() {
    let app = Builder::new("app");
    let sizes = app.table::<u8, String>("in").group_by(|_, group| (group.clone(), ())).count().named("sizes");
    sizes.to_stream().to("out");
    sizes.group_by(|_, _| ("all".to_owned(), ())).count().named("groups");
    let mut driver = TestDriver::new(app).unwrap();
    for group in ["a", "b"] {
        driver.push("in", 1_u8, group.to_owned(), 0).unwrap();
    }
    let results = driver.read::<String, Option<u64>>("out").unwrap();
    assert_eq!(Vec::from_iter(results.iter().map(|result| result.value)), [Some(1), Some(0), None, Some(1)]);
    assert_eq!(driver.table::<String, u64>("sizes").unwrap().rows().unwrap().len(), 1);
    assert_eq!(driver.table::<String, u64>("groups").unwrap().get(&"all".to_owned()).unwrap(), Some(1));
}

#[test]
fn thousands_of_windows_that_close_together_are_each_emitted_once_and_then_removed() {
    const KEYS: usize = 2_400;
    let layouts = [(1, 1, false), (2, 2, false), (2, 1, true)];
    let cases = (0..3).flat_map(|kind| layouts.map(|layout| (kind, layout)));
    for (kind, (partitions, threads, has_total)) in cases.step_by(crate::common::plain_or(2, 1)) {
        let store = store(&[("in", partitions), ("out", 1)]);
        let start = || {
            let app = Builder::new("app");
            let records = app.stream::<String, String>("in");
            let groups = records.group_by_key();
            let counts = match kind {
                0 => groups.windowed_by(Tumbling::of_ms(10).grace_ms(20)).emit_on_window_close().count(),
                1 => groups.windowed_by(Sliding::of_ms(5).grace_ms(20)).emit_on_window_close().count(),
                _ => groups.by_session(Session::of_ms(5).grace_ms(20)).emit_on_window_close().count(),
            };
            let closed = counts.named("counts").to_stream();
            closed.map(|window, _| (window.key.clone(), window.start.to_string())).to("out");
            // This fails the record after it has closed the windows.
            records.for_each(|_, value| assert_ne!(value, "fails"));
            if has_total {
                closed.group_all().windowed_by(Tumbling::of_ms(10).grace_ms(0)).count();
            }
            run(app, &store, AppConfig::default().threads(threads).on_error(OnError::Skip))
        };
        let keys = Vec::from_iter((0..KEYS).map(|key| key.to_string()));
        send(&store, "in", &Vec::from_iter(keys.iter().map(|key| (key.as_str(), "", 0))));
        send(&store, "in", &[("0", "", 20), ("1", "", 20), ("0", "fails", 900_000)]);
        start().stop().unwrap();
        assert!(values(&store, "out").is_empty());

        send(&store, "in", &Vec::from_iter(keys[..20].iter().map(|key| (key.as_str(), "", 900_000))));
        assert_eq!(start().dropped().late, 0);
        start().stop().unwrap();
        let results = values(&store, "out");
        assert_eq!(results.values().map(Vec::len).sum::<usize>(), KEYS + 2);
        assert!(results.len() == KEYS && results["1"].len() == 2 && results["1"][0] == "0");
        let changelog = store.topic("app-counts-changelog").unwrap();
        let mut rows = std::collections::BTreeMap::new();
        for records in changelog.iter_partitions().flat_map(|partition| partition.scan(0)) {
            rows.extend(
                records.unwrap().iter().map(|row| (row.key().unwrap().to_vec(), row.value().is_some())),
            );
        }
        assert_eq!(rows.values().filter(|is_live| **is_live).count(), 20);
    }
}
