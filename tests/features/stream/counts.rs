//! A count needs no values, so they do not pass to the task of their key. `count_by` passes even less.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::pool::{HandlerError, OnError};
use logstead::stream::{AppConfig, Builder, RunningApp, Serde, Session, TestDriver, Tumbling};
use logstead::testing::SimDisk;
use logstead::{Record, Store};

use super::{DIR, PATIENCE, count, once, run, send, store, values, with_topics};
use crate::common::{Random, manual, seed};

/// A value that fails the record if it is encoded.
struct NeverEncoded;

impl Serde for NeverEncoded {
    fn encode(&self, _: &mut Vec<u8>) {
        panic!("the value was encoded");
    }

    fn decode(_: &[u8]) -> Result<Self, HandlerError> {
        Ok(NeverEncoded)
    }
}

fn results(app: Builder) -> Vec<u64> {
    let mut driver = TestDriver::new(app).unwrap();
    for value in [Some(5_u64), None, Some(7)] {
        driver.push("in", (), value, 1).unwrap();
    }
    driver.read::<Vec<u8>, u64>("out").unwrap().into_iter().map(|result| result.value).collect()
}

#[test]
fn values_are_not_encoded_if_only_counts_follow() {
    let app = Builder::new("counts");
    let group = app.stream::<(), Option<NeverEncoded>>("in").group_by(|(), _| 1_u8);
    group.count().to_stream().to("out");
    group.windowed_by(Tumbling::of_ms(10).grace_ms(0)).count().to_stream().to("out");
    group.by_session(Session::of_ms(10).grace_ms(0)).count().to_stream().to("out");
    // Only windows count a record without a value.
    assert_eq!(results(app), [1, 1, 1, 2, 2, 2, 3, 3]);
}

#[test]
fn a_step_between_two_counts_gets_its_values_in_the_declared_order() {
    let app = Builder::new("counts");
    let group = app.stream::<(), Option<u64>>("in").group_by(|(), _| 1_u8);
    group.count().to_stream().to("out");
    group.reduce(|sum, next| Some(sum? + (*next)?)).to_stream().to("out");
    group.count().to_stream().to("out");
    assert_eq!(results(app), [1, 5, 1, 2, 12, 2]);
}

/// Counts the values of `in`. The empty value has no group.
fn by_value(is_partial: bool) -> Builder {
    let app = Builder::new("app");
    let input = app.stream::<(), Option<String>>("in");
    let select = |(): &(), value: &Option<String>| value.clone().filter(|value| !value.is_empty());
    let counts = if is_partial { input.count_by(select) } else { input.group_by(select).count() };
    counts.named("counts").to_stream().flatten().map_values(|_, count| count.to_string()).to("out");
    app
}

/// Returns a store with the topic `in`, whose clock stands still.
fn frozen(partitions: u32) -> Store {
    with_topics(manual(&ManualClock::new(0)).disk(&SimDisk::new(1)).open(DIR).unwrap(), &[("in", partitions)])
}

fn rows(running: &RunningApp) -> Vec<(String, u64, i64)> {
    let rows = running.table::<String, u64>("counts").unwrap().rows().unwrap();
    rows.into_iter().map(|row| (row.key, row.value, row.timestamp_ms)).collect()
}

#[test]
fn count_by_has_the_rows_of_a_count_through_restarts_and_changes_between_the_two() {
    let mut random = Random(seed());
    let [store, reference] = [(); 2].map(|()| self::store(&[("in", 3), ("out", 1)]));
    for _ in 0..12 {
        let words: Vec<_> =
            (0..200).map(|_| ("w".repeat(random.below(20) as usize), random.next())).collect();
        for store in [&store, &reference] {
            let records = words.iter().map(|(word, n)| {
                let record = Record::to("in").partition((n % 3) as i32).timestamp_ms((n % 1_000) as i64);
                if n % 7 == 0 { record } else { record.value(word) }
            });
            store.producer().unwrap().send_all(records).unwrap();
        }
        let config =
            AppConfig::default().threads(1 + random.below(3) as usize).exactly_once(random.one_in(2));
        let (running, expected) =
            (run(by_value(!random.one_in(4)), &store, config), run(by_value(false), &reference, once()));
        assert_eq!(rows(&running), rows(&expected));
        running.stop().unwrap();
        // The table has to continue, because it cannot be computed from the input again.
        for partition in 0..3 {
            let end = store.topic("in").unwrap().partition(partition).unwrap().try_log_end_offset().unwrap();
            store.delete_records("in", partition, end).unwrap();
        }
    }
    let last = |store| values(store, "out").into_iter().map(|(key, mut all)| (key, all.pop()));
    assert!(last(&store).eq(last(&reference)));
}

#[test]
fn a_new_count_by_is_built_from_the_records_that_were_processed() {
    let store = store(&[("in", 2), ("out", 1)]);
    send(&store, "in", &[("a", "tea", 1), ("b", "tea", 2), ("c", "jam", 3)]);
    let copy = Builder::new("app");
    copy.stream::<(), String>("in").for_each(|(), _| ());
    run(copy, &store, once()).stop().unwrap();
    let running = run(by_value(true), &store, once());
    assert_eq!(rows(&running), [("jam".to_owned(), 1, 3), ("tea".to_owned(), 2, 2)]);
    assert!(values(&store, "out").is_empty(), "old records have no results");
}

/// Returns the changes of a count of 30 equal records, each of which takes this long.
fn changes_of_a_backlog(each: Duration, config: AppConfig) -> Vec<u64> {
    let clock = ManualClock::new(0);
    let store = with_topics(manual(&clock).disk(&SimDisk::new(1)).open(DIR).unwrap(), &[("in", 1)]);
    send(&store, "in", &[("a", "v", 1); 30]);
    let (app, changes) = (Builder::new("app"), Arc::new(Mutex::new(Vec::new())));
    let seen = Arc::clone(&changes);
    let counts = app.stream::<(), ()>("in").peek(move |(), ()| clock.advance(each)).count_by(|(), ()| 1_u8);
    counts.to_stream().flatten().for_each(move |_, count| seen.lock().unwrap().push(*count));
    run(app, &store, config).stop().unwrap();
    changes.lock().unwrap().clone()
}

#[test]
fn partial_counts_arrive_at_the_end_of_the_input_after_100_ms_and_with_each_commit() {
    let (step, often) =
        (Duration::from_millis(10), AppConfig::default().commit_interval(Duration::from_millis(50)));
    assert_eq!(changes_of_a_backlog(Duration::ZERO, AppConfig::default()), [30]);
    assert_eq!(changes_of_a_backlog(step, AppConfig::default()), [10, 20, 30]);
    assert_eq!(changes_of_a_backlog(step, often), [5, 10, 15, 20, 25, 30]);
}

#[test]
fn a_task_holds_a_limited_number_of_partial_counts_and_blames_no_record_for_them() {
    let store = with_topics(frozen(1), &[("dead", 1)]);
    let keys: Vec<String> = (0..600).map(|n| n.to_string()).collect();
    send(&store, "in", &keys.iter().map(|key| (&**key, "v", 1)).collect::<Vec<_>>());
    let (app, held) = (Builder::new("app"), Arc::new(AtomicU64::new(0)));
    let released = Arc::clone(&held);
    let long_key = move |key: &String, (): &()| {
        assert!(held.fetch_add(1, SeqCst) < 500, "more than 5 MB of keys are held");
        format!("{key:>10000}")
    };
    let counts = app.stream("in").count_by(long_key).named("counts");
    counts.to_stream().for_each(move |_, _| _ = released.fetch_sub(1, SeqCst));
    counts.to_stream().for_each(|key, _| assert_ne!(key.trim(), "0"));
    let running = run(app, &store, once().on_error(OnError::dead_letter("dead")));
    assert_eq!((rows(&running).len(), running.skipped(), values(&store, "dead").len()), (600, 1, 0));
}

#[test]
fn a_count_of_partial_counts_is_complete_when_it_is_committed() {
    let app = || {
        let app = Builder::new("app");
        let changes = app.stream::<String, ()>("in").count_by(|key, ()| key.clone()).to_stream();
        changes.count_by(|_, _| "all".to_owned()).named("counts");
        app
    };
    let store = frozen(2);
    send(&store, "in", &[("a", "v", 1), ("b", "v", 1), ("a", "v", 1)]);
    for threads in [2, 1] {
        let running = run(app(), &store, once().threads(threads));
        assert_eq!(count(&running, "counts", "all"), Some(2));
        running.stop().unwrap();
    }
}

#[test]
fn a_failure_after_count_by_is_named_or_skipped_and_loses_no_count() {
    let app = || {
        let app = Builder::new("app");
        let counts = app.stream::<String, ()>("in").count_by(|key, ()| key.clone()).named("counts");
        counts.to_stream().for_each(|key, _| assert_ne!(key, "bad"));
        app
    };
    let store = store(&[("in", 1)]);
    send(&store, "in", &[("bad", "v", 1), ("good", "v", 1)]);
    let error = app().start(&store).unwrap().wait_caught_up(PATIENCE).unwrap_err();
    assert!(error.to_string().contains("count_by"), "{error}");
    let running = run(app(), &store, once().on_error(OnError::Skip));
    assert_eq!((rows(&running), running.skipped()), (vec![("bad".into(), 1, 1), ("good".into(), 1, 1)], 1));
}

#[test]
fn a_task_releases_its_counts_in_the_order_of_their_timestamps() {
    let store = frozen(1);
    send(&store, "in", &[("a", "v", 1), ("b", "v", 5_000), ("a", "v", 6_000)]);
    let app = Builder::new("app");
    let changes = app.stream::<String, ()>("in").count_by(|key, ()| key.clone()).to_stream();
    changes.group_all().windowed_by(Tumbling::of_ms(1_000).grace_ms(0)).count().named("changes");
    assert_eq!(run(app, &store, once()).dropped().late, 0);
}
