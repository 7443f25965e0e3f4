//! A start compares the application with what it has stored. It continues, rebuilds, or refuses with the way out.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use logstead::pool::HandlerError;
use logstead::stream::{self, AppConfig, Builder, Session, Sliding, StateStore, Stored, Tumbling, Windowed};
use logstead::testing::SimDisk;
use logstead::{CleanupPolicy, ErrorKind, Offset, Store};
use serde::{Deserialize, Serialize};

use super::{DIR, caught_up, count, counter, once, run, send, store, values, with_topics};
use crate::common::{cases, seed};

/// Returns the message with which a start is refused, and checks that no topic was deleted.
fn refusal(app: Builder, store: &Store) -> String {
    let before = store.topic_names();
    let error = app.start(store).expect_err("the application has started");
    assert!(matches!(error.kind(), ErrorKind::AppChanged { .. }), "{error}");
    assert!(error.to_string().contains("stream::reset") && store.topic_names() == before, "{error}");
    error.to_string()
}

/// Counts two topics in tables without names. Five filters give the first table the number of the second.
fn unnamed(filters: usize, calls: &Arc<AtomicU64>) -> Builder {
    let (app, calls) = (Builder::new("app"), Arc::clone(calls));
    let mut first = app.stream::<String, String>("in").peek(move |_, _| _ = calls.fetch_add(1, SeqCst));
    for _ in 0..filters {
        first = first.filter(|_, _| true);
    }
    first.group_by_key().count().to_stream().map_values(|_, count| format!("{count:?}")).to("out");
    app.stream::<String, String>("more").group_by_key().count();
    app
}

#[test]
fn a_table_whose_number_has_changed_is_rebuilt_without_repeating_results_or_effects() {
    let (store, calls) = (store(&[("in", 2), ("more", 2), ("out", 1)]), Arc::default());
    send(&store, "more", &[("a", "v", 1); 9]);
    for filters in [0, 5, 1] {
        send(&store, "in", &[("a", "v", 1)]);
        run(unnamed(filters, &calls), &store, once()).stop().unwrap();
    }
    assert_eq!(values(&store, "out")["a"], ["Some(1)", "Some(2)", "Some(3)"]);
    assert_eq!(calls.load(SeqCst), 3);
    assert_eq!(store.topic_names().iter().filter(|name| name.ends_with("-changelog")).count(), 2);

    let partition = store.topic("in").unwrap().partition_for_key("a");
    store.delete_records("in", partition, 1).unwrap();
    assert!(refusal(unnamed(0, &calls), &store).contains("no longer has the state"));
    run(unnamed(1, &calls), &store, once()).stop().unwrap();
    stream::reset(&store, "app").unwrap();
    run(unnamed(0, &calls), &store, once()).stop().unwrap();
    assert_eq!(values(&store, "out")["a"][3..], ["Some(1)", "Some(2)"]);
}

#[test]
fn a_named_table_continues_after_other_steps_and_a_new_one_gets_the_records_that_are_left() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "v", 1); 5]);
    run(counter(), &store, once()).stop().unwrap();
    store.delete_records("in", 0, 2).unwrap();
    send(&store, "in", &[("a", "v", 1)]);
    let app = Builder::new("app");
    let records = app.stream::<String, String>("in").filter(|_, _| true);
    records.group_by(|_, value| value.clone()).count().named("new");
    records.group_by_key().count().named("counts");
    let running = run(app, &store, once());
    assert_eq!((count(&running, "counts", "a"), count(&running, "new", "v")), (Some(6), Some(4)));
    assert_eq!(running.dropped().missed, 2);
    running.stop().unwrap();

    assert!(refusal(counter(), &store).contains("delete the topic \"app-new-changelog\""));
    store.delete_topic("app-new-changelog").unwrap();
    assert_eq!(count(&run(counter(), &store, once()), "counts", "a"), Some(6));
}

#[test]
fn windows_of_another_length_are_computed_again_and_waiting_results_are_still_emitted() {
    let store = store(&[("in", 1), ("out", 1)]);
    let windows = |ms| {
        let app = Builder::new("app");
        let mut records = app.stream::<String, String>("in");
        if ms > 10 {
            records = records.filter(|_, _| true);
        }
        let counts =
            records.group_by_key().windowed_by(Tumbling::of_ms(ms).grace_ms(0)).count().named("windows");
        let closed = counts.suppress_until_window_closes().to_stream();
        closed.map(|window, count| (window.key.clone(), format!("{} {count:?}", window.end))).to("out");
        run(app, &store, once())
    };
    send(&store, "in", &[("a", "v", 1), ("a", "v", 12)]);
    windows(10).stop().unwrap();
    send(&store, "in", &[("b", "v", 25)]);
    let running = windows(20);
    let rows = running.table::<Windowed<String>, u64>("windows").unwrap().rows();
    assert_eq!(rows.unwrap().len(), 1);
    assert_eq!(values(&store, "out")["a"], ["10 Some(1)", "20 Some(2)"]);
}

#[test]
fn a_start_that_rebuilds_and_a_reset_can_be_repeated_after_a_power_cut() {
    let changed = || {
        let app = Builder::new("app");
        app.stream::<String, String>("in").repartition().group_by_key().count().named("counts");
        app
    };
    for resets in [false, true] {
        let disk = SimDisk::new(seed());
        let store = with_topics(Store::options().disk(&disk).open(DIR).unwrap(), &[("in", 2)]);
        send(&store, "in", &[("a", "v", 1), ("b", "v", 1), ("a", "v", 1)]);
        run(counter(), &store, once()).stop().unwrap();
        let change = |store: &Store| {
            if resets {
                stream::reset(store, "app").unwrap();
            }
            let running = run(changed(), store, once());
            ["a", "b"].map(|key| count(&running, "counts", key))
        };
        disk.record_states(true);
        change(&store);
        let points = disk.crash_points();
        assert!(points.len() > 20);
        for point in points.iter().step_by(cases(points.len() / 6, 1)) {
            for disk in point.states(cases(1, 3), seed()) {
                let store = Store::options().disk(&disk).open(DIR).unwrap();
                assert_eq!(change(&store), [Some(2), Some(1)], "operation {}, reset: {resets}", point.op());
            }
        }
    }
}

#[test]
fn a_lost_changelog_is_rebuilt_and_lost_offsets_are_refused() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "v", 1); 3]);
    let counted = || count(&run(counter(), &store, once()), "counts", "a");
    assert_eq!(counted(), Some(3));
    store.delete_topic("app-counts-changelog").unwrap();
    assert_eq!(counted(), Some(3));

    store.group("app").delete().unwrap();
    assert!(refusal(counter(), &store).contains("Group::commit_offsets"));
    store.group("app").commit_offsets([("in", 0, 3)]).unwrap();
    assert_eq!(counted(), Some(3));

    store.delete_records("in", 0, 1).unwrap();
    store.delete_topic("app-counts-changelog").unwrap();
    assert!(refusal(counter(), &store).contains("has lost records"));
    store.group("app").delete().unwrap();
    assert_eq!(counted(), Some(2), "deleting the changelogs and the group is a reset, too");
}

#[test]
fn a_changelog_that_has_lost_its_beginning_is_rebuilt_or_refused() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "v", 1); 3]);
    let counted = || count(&run(counter(), &store, once()), "counts", "a");
    let cut = |name: &str, policy_afterwards| {
        let topic = store.topic(name).unwrap();
        store.update_topic(name, topic.config().cleanup_policy(CleanupPolicy::COMPACT_DELETE)).unwrap();
        let partition = topic.partition(0).unwrap();
        let end = partition.try_log_end_offset().unwrap();
        partition.wait_committed(end, None).unwrap();
        store.delete_records(name, 0, end).unwrap();
        store.update_topic(name, topic.config().cleanup_policy(policy_afterwards)).unwrap();
    };
    assert_eq!(counted(), Some(3));
    cut("app-counts-changelog", CleanupPolicy::COMPACT);
    assert_eq!(counted(), Some(3));
    for topic in ["app-counts-changelog", "app-stream-progress"] {
        cut(topic, CleanupPolicy::COMPACT_DELETE);
    }
    assert_eq!(counted(), Some(3));

    store.delete_records("in", 0, 1).unwrap();
    send(&store, "in", &[("a", "v", 1)]);
    assert_eq!(counted(), Some(4));
    store.compact_now("app-counts-changelog").unwrap();
    assert_eq!(counted(), Some(4), "compaction loses nothing");
    cut("app-counts-changelog", CleanupPolicy::COMPACT_DELETE);
    assert!(refusal(counter(), &store).contains("has lost records"));
}

/// Counts all records of `in` in the table `counts`, with this key, and in a value that `add` increases.
fn typed<K: Stored + Clone + Send + Sync, V: Stored + Default>(key: K, add: fn(V) -> V) -> Builder {
    let app = Builder::new("app");
    let all = app.stream::<String, String>("in").group_by(move |_, _| key.clone());
    all.aggregate(V::default, move |_, _, count| add(count)).named("counts");
    app
}

#[test]
fn a_table_with_other_types_is_rebuilt_or_refused_unless_they_read_its_rows() {
    fn rows<K: Stored, V: Stored>(store: &Store, app: Builder) -> Vec<V> {
        send(store, "in", &[("a", "v", 1)]);
        let running = run(app, store, once());
        running.table::<K, V>("counts").unwrap().rows().unwrap().into_iter().map(|row| row.value).collect()
    }
    let store = store(&[("in", 1)]);
    assert_eq!(rows::<u32, i64>(&store, typed(1_u32, |n: i64| n + 1)), [1]);
    assert_eq!(rows::<u32, f64>(&store, typed(1_u32, |n: f64| n + 1.0)), [2.0]);
    assert_eq!(rows::<u64, f64>(&store, typed(1_u64, |n: f64| n + 1.0)), [3.0]);
    assert_eq!(rows::<u64, (u8,)>(&store, typed(1_u64, |(n,): (u8,)| (n + 1,))), [(4,)]);
    assert_eq!(rows::<u64, (u8, u8)>(&store, typed(1_u64, |(n, _): (u8, u8)| (n + 1, 0))), [(5, 0)]);

    store.delete_records("in", 0, 1).unwrap();
    assert!(refusal(typed(1_u64, |(n,): (u8,)| (n + 1,)), &store).contains("types"));
    assert!(refusal(typed(1_i64, |row: (u8, u8)| row), &store).contains("types"));
    assert_eq!(rows::<u64, (u64, u8)>(&store, typed(1_u64, |(n, _): (u64, u8)| (n + 1, 0))), [(6, 0)]);
}

#[derive(Default, Serialize, Deserialize)]
struct Visits {
    count: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct MoreVisits {
    count: u64,
    #[serde(default)]
    again: u64,
}

#[test]
fn a_table_whose_rows_gain_a_field_is_rebuilt_if_its_input_is_whole_and_continues_if_not() {
    for (deleted, again) in [(0, 3), (1, 1)] {
        let store = store(&[("in", 1)]);
        send(&store, "in", &[("a", "v", 1); 2]);
        let before = typed(1_u8, |(row,): (Visits,)| (Visits { count: row.count + 1 },));
        run(before, &store, once()).stop().unwrap();
        store.delete_records("in", 0, deleted).unwrap();
        send(&store, "in", &[("a", "v", 1)]);
        // The second release has other code too, which alone rebuilds nothing.
        let releases: [fn(_) -> _; 2] =
            [|(row,): (MoreVisits,)| (MoreVisits { count: row.count + 1, again: row.again + 1 },), |row| row];
        for add in releases {
            let running = run(typed(1_u8, add), &store, once());
            let (row,) = running.table::<u8, (MoreVisits,)>("counts").unwrap().get(&1).unwrap().unwrap();
            assert_eq!((row.count, row.again), (3, again));
        }
    }
}

#[test]
fn a_table_of_numbers_is_not_read_as_numbers_of_another_type() {
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("a", "v", 1)]);
    let running = run(counter(), &store, once());
    let error = running.table::<String, f64>("counts").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::StreamFailed { .. }), "{error}");
    assert!(error.to_string().contains("u64, so it cannot be read as f64"), "{error}");
    let bytes = running.table::<String, Vec<u8>>("counts").unwrap().get(&"a".to_owned());
    assert_eq!(bytes.unwrap().unwrap(), 1_u64.to_be_bytes());
}

#[test]
fn after_more_partitions_a_table_continues() {
    let keys: Vec<String> = (0..10).map(|n| n.to_string()).collect();
    let records: Vec<_> = keys.iter().map(|key| (&**key, "v", 1)).collect();
    let repartitioned = || {
        let app = Builder::new("app");
        app.stream::<String, String>("in").repartition().group_by_key().count().named("counts");
        app
    };
    for is_repartitioned in [true, false] {
        let store = store(&[("in", 2)]);
        send(&store, "in", &records);
        let running =
            run(if is_repartitioned { repartitioned() } else { counter() }, &store, AppConfig::default());
        store.update_topic("in", store.topic("in").unwrap().config().partitions(5)).unwrap();
        send(&store, "in", &records);
        caught_up(&running);
        assert!(keys.iter().all(|key| count(&running, "counts", key) == Some(2)));
        running.stop().unwrap();
        let running = run(repartitioned(), &store, AppConfig::default());
        let rows = running.table::<String, u64>("counts").unwrap().rows().unwrap();
        assert_eq!(rows.iter().map(|row| row.value).collect::<Vec<_>>(), [2; 10]);
    }
}

#[test]
fn a_reset_deletes_only_what_the_application_has_made() {
    let store = store(&[("in", 1), ("app-prices-changelog", 1)]);
    send(&store, "in", &[("a", "v", 1)]);
    stream::reset(&store, "never-started").unwrap();
    let running = run(counter(), &store, once());
    assert!(matches!(stream::reset(&store, "app").unwrap_err().kind(), ErrorKind::AppRuns { .. }));
    running.stop().unwrap();
    stream::reset(&store, "app").unwrap();
    assert!(store.topic("app-counts-changelog").is_err() && store.topic("app-prices-changelog").is_ok());
    assert_eq!(store.group("app").committed().unwrap(), []);
    assert_eq!(count(&run(counter(), &store, once()), "counts", "a"), Some(1));
}

/// A store of rows that outlasts an application, with everything that was written to it.
#[derive(Clone, Default)]
pub(super) struct Database(Arc<Mutex<Content>>);

#[derive(Clone, Default)]
struct Content {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    position: Option<Offset>,
    puts: usize,
}

impl StateStore for Database {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> Result<bool, HandlerError> {
        Ok(self.0.lock().unwrap().rows.get(key).inspect(|row| value.extend_from_slice(row)).is_some())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), HandlerError> {
        let mut content = self.0.lock().unwrap();
        content.rows.insert(key.to_vec(), value.to_vec());
        content.puts += 1;
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), HandlerError> {
        self.0.lock().unwrap().rows.remove(key);
        Ok(())
    }

    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), HandlerError> {
        let _ = self.0.lock().unwrap().rows.range(from.to_vec()..).all(|(key, value)| visit(key, value));
        Ok(())
    }

    fn position(&self) -> Result<Option<Offset>, HandlerError> {
        Ok(self.0.lock().unwrap().position)
    }

    fn commit(&mut self, position: Offset) -> Result<(), HandlerError> {
        self.0.lock().unwrap().position = Some(position);
        Ok(())
    }
}

#[test]
fn a_store_of_rows_is_used_if_it_fits_the_changelog_and_filled_again_if_not() {
    let (store, database) = (store(&[("in", 1)]), Database::default());
    // Returns the sums, and how many rows were written to the database. The value "-" deletes a sum.
    let sums = |store: &Store| {
        let (app, own) = (Builder::new("app"), database.clone());
        let add = |_: &String, value: &String, sum: Option<u64>| (value != "-").then(|| sum.unwrap_or(0) + 1);
        app.stream::<String, String>("in").group_by_key().aggregate(|| None, add).named("sums");
        let running = run(app, store, once().state_store(move |_, _| Ok(own.clone())));
        let rows = running.table::<String, u64>("sums").unwrap().rows().unwrap();
        running.stop().unwrap();
        let sums: Vec<_> = rows.iter().map(|row| format!("{}{}", row.key, row.value)).collect();
        (sums.join(" "), std::mem::take(&mut database.0.lock().unwrap().puts))
    };
    send(&store, "in", &[("a", "v", 1), ("b", "v", 1)]);
    sums(&store);
    assert_eq!(sums(&store), ("a1 b1".to_owned(), 0));

    let older = database.0.lock().unwrap().clone();
    send(&store, "in", &[("a", "v", 1)]);
    sums(&store);
    *database.0.lock().unwrap() = older.clone();
    assert_eq!(sums(&store), ("a2 b1".to_owned(), 1), "it catches up");

    send(&store, "in", &[("b", "-", 1)]);
    sums(&store);
    for _ in 0..2 {
        store.compact_now("app-sums-changelog").unwrap();
    }
    *database.0.lock().unwrap() = older;
    assert_eq!(sums(&store).0, "a2", "it has missed a deletion");

    stream::reset(&store, "app").unwrap();
    assert_eq!(sums(&store).0, "a2");

    let backup = super::store(&[("in", 1)]);
    send(&backup, "in", &[("c", "v", 1)]);
    assert_eq!(sums(&backup).0, "c1", "it is ahead");
}

#[test]
fn two_applications_do_not_share_a_changelog() {
    let store = logstead::Store::in_memory().unwrap();
    store.create_topic("in", logstead::TopicConfig::keep_all()).unwrap();
    let start = |name: &str, table: &str| {
        let app = Builder::new(name);
        app.stream::<String, String>("in").group_by_key().count().named(table);
        app.start(&store)
    };
    let _running = start("shop-eu", "orders").unwrap();
    for _ in 0..2 {
        assert!(start("shop", "eu-orders").unwrap_err().to_string().contains("share its changelog"));
        logstead::stream::reset(&store, "shop").unwrap();
    }
    start("shop", "orders").unwrap().stop().unwrap();
    assert!(store.topic("shop-eu-orders-changelog").is_ok());
}

#[test]
fn a_total_is_built_again_when_the_steps_after_its_table_change() {
    let store = store(&[("in", 2)]);
    let total = |has_filter: bool| {
        let app = Builder::new("app");
        let rows = app.table::<String, String>("in").named("rows");
        let rows = if has_filter { rows.filter(|_, value| value == "yes") } else { rows };
        rows.group_by(|_, value| ("all".to_owned(), value.clone())).count().named("total");
        count(&run(app, &store, once()), "total", "all")
    };
    send(&store, "in", &[("a", "yes", 1), ("b", "no", 1)]);
    assert_eq!([total(false), total(true), total(true), total(false)], [2, 1, 1, 2].map(Some));
    store.delete_records("in", store.topic("in").unwrap().partition_for_key("a"), 1).unwrap();
    assert_eq!(total(false), Some(2));
}

#[test]
fn the_tables_after_a_window_are_built_again_when_it_gets_longer() {
    let store = store(&[("in", 1), ("out", 1)]);
    let starts = |ms| {
        let app = Builder::new("app");
        let counts = app
            .stream::<String, String>("in")
            .group_by_key()
            .windowed_by(Tumbling::of_ms(ms).grace_ms(0))
            .count();
        counts.map_values(|_, count| *count).named("mapped");
        counts.to_stream().to_table().named("copied");
        let closed = counts.suppress_until_window_closes().to_stream();
        closed.map(|window, count| (window.key.clone(), format!("{} {count:?}", window.end))).to("out");
        let running = run(app, &store, once());
        ["mapped", "copied"].map(|name| {
            let rows = running.table::<Windowed<String>, u64>(name).unwrap().rows().unwrap();
            Vec::from_iter(rows.iter().map(|row| (row.key.start, row.value)))
        })
    };
    send(&store, "in", &[("a", "v", 1), ("a", "v", 12), ("a", "v", 25)]);
    starts(10);
    send(&store, "in", &[("a", "v", 31)]);
    assert_eq!(starts(30), [[(0, 3), (30, 1)]; 2]);
    assert_eq!(values(&store, "out")["a"], ["10 Some(1)", "20 Some(1)", "30 Some(3)"]);
}

#[test]
fn a_longer_grace_period_opens_no_window_again() {
    for kind in 0..3 {
        let store = store(&[("in", 1), ("out", 1)]);
        let late = |grace| {
            let app = Builder::new("app");
            let groups = app.stream::<String, String>("in").group_by_key();
            let counts = match kind {
                0 => groups.windowed_by(Tumbling::of_ms(10).grace_ms(grace)).count(),
                1 => groups.windowed_by(Sliding::of_ms(10).grace_ms(grace)).count(),
                _ => groups.by_session(Session::of_ms(10).grace_ms(grace)).count(),
            };
            let closed = counts.named("counts").suppress_until_window_closes().to_stream();
            closed
                .map(|window, _| (window.key.clone(), format!("{} {}", window.start, window.end)))
                .to("out");
            run(app, &store, once()).dropped().late
        };
        send(&store, "in", &[("a", "v", 21), ("a", "v", 22), ("b", "v", 80)]);
        assert_eq!(late(0), 0);
        let before = values(&store, "out")["a"].clone();
        send(&store, "in", &[("a", "v", 23), ("b", "v", 500)]);
        assert_eq!((late(100), &values(&store, "out")["a"]), (1, &before), "{kind}");
    }
}
