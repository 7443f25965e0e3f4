//! Records that wait in a topic give the results of records that arrive one by one, with any number of threads.

use std::sync::{Arc, Barrier};

use logstead::stream::{AppConfig, Builder, JoinWithin, Tumbling};
use logstead::{Record, Store};

use super::{caught_up, once, run, send, store, values};
use crate::common::{Random, cases, seed, soak};

const TOPICS: [(&str, u32); 5] = [("left", 3), ("right", 3), ("other", 2), ("middle", 2), ("out", 1)];

/// Has each way on which records reach another task. The order in which they arrive shows in the results.
fn app() -> Builder {
    let app = Builder::new("app");
    let tag =
        |name: &'static str| move |key: &String, value: &String| (name.to_owned(), format!("{key} {value}"));
    let [left, right] = ["left", "right"].map(|topic| app.stream::<String, String>(topic));
    let [left, right] = [left, right].map(|stream| stream.map(|key, value| (value.clone(), key.clone())));
    let pairs = left.left_join(&right, JoinWithin::of_ms(5).grace_ms(0), |a, b| format!("{a}{b:?}"));
    pairs.map(tag("pairs")).to("out");
    let windows =
        pairs.group_by(|_, pair| pair[..2].to_owned()).windowed_by(Tumbling::of_ms(8).grace_ms(0)).count();
    windows
        .to_stream()
        .map(|window, count| ("windows".to_owned(), format!("{window:?} {count:?}")))
        .to("out");
    left.join_table(&right.to_table(), |a, b| format!("{a}{b}")).map(tag("rekeyed table")).to("out");

    let other = app.table::<String, String>("other");
    left.through("middle").join_table(&other, |a, b| format!("{a}{b}")).map(tag("through")).to("out");
    let named =
        app.table::<String, String>("right").join_foreign(&other, String::clone, |a, b| format!("{a}{b}"));
    named.to_stream().map_values(|_, row| format!("{row:?}")).map(tag("foreign")).to("out");
    app
}

#[test]
fn a_backlog_gives_the_results_of_live_input_in_the_same_order() {
    for seed in (seed()..).take(if soak() { 100 } else { cases(1, 10) }) {
        let mut random = Random(seed);
        let mut input = Vec::new();
        for time in 0..100 {
            let topic = TOPICS[random.below(3) as usize].0;
            input.push((topic, format!("k{}", random.below(6)), format!("k{}", random.below(6)), time));
        }
        let results = |config: AppConfig, is_live: bool| {
            let store = store(&TOPICS);
            let running = is_live.then(|| run(app(), &store, config.clone()));
            for (topic, key, value, time) in &input {
                send(&store, topic, &[(key, value, *time)]);
                running.iter().for_each(caught_up);
            }
            running.unwrap_or_else(|| run(app(), &store, config)).stop().unwrap();
            values(&store, "out")
        };
        let live = results(AppConfig::default(), true);
        assert_eq!(live.len(), 5);
        for config in [AppConfig::default(), AppConfig::default().threads(2), once(), once().threads(3)] {
            assert_eq!(results(config, false), live, "LOGSTEAD_SEED={seed}");
        }
    }
}

#[test]
fn a_repartition_makes_no_record_late_although_partitions_need_several_polls() {
    let store = store(&[("in", 3)]);
    let (producer, padding) = (store.producer().unwrap(), "x".repeat(1_000));
    // Partition 0 has most records, so the same number of bytes covers another time in each partition.
    for time in 0..2_000 {
        let number = [0, 0, 0, 0, 0, 1, 1, 2][time as usize % 8];
        producer.send(Record::to("in").partition(number).value(&padding).timestamp_ms(time)).unwrap();
    }
    producer.flush().unwrap();
    for threads in [1, 3] {
        let app = Builder::new(&format!("app-{threads}"));
        let windows = app
            .stream::<(), ()>("in")
            .group_by(|_, ()| 0_u8)
            .windowed_by(Tumbling::of_ms(1).grace_ms(0))
            .count();
        windows.to_stream().group_by(|_, _| "all".to_owned()).count().named("counts");
        let running = run(app, &store, once().threads(threads));
        assert_eq!((super::count(&running, "counts", "all"), running.skipped()), (Some(2_000), 0));
    }
}

#[test]
fn threads_call_functions_at_the_same_time() {
    let store = store(&[("in", 2)]);
    store.producer().unwrap().send_all([0, 1].map(|number| Record::to("in").partition(number))).unwrap();
    let (app, both) = (Builder::new("app"), Arc::new(Barrier::new(2)));
    app.stream::<(), ()>("in").for_each(move |(), ()| _ = both.wait());
    run(app, &store, AppConfig::default().threads(2)).stop().unwrap();
}

#[test]
fn a_topic_that_the_application_writes_and_reads_gives_each_record_once() {
    let twice = |store: &Store| {
        let app = Builder::new("app");
        let middle = app.stream::<String, String>("in").through("middle");
        middle.to("out");
        // These records go round until they are long enough.
        let again = app.stream::<String, String>("again");
        again.filter(|_, value| value.len() < 3).map_values(|_, value| format!("{value}+")).to("again");
        run(app, store, once()).stop().unwrap();
    };
    let store = store(&[("in", 1), ("middle", 2), ("again", 1), ("out", 1)]);
    send(&store, "in", &[("a", "own", 1)]);
    send(&store, "again", &[("a", "1", 1)]);
    twice(&store);
    send(&store, "middle", &[("a", "foreign", 2)]);
    twice(&store);
    assert_eq!(values(&store, "out")["a"], ["own", "foreign"]);
    assert_eq!(values(&store, "again")["a"], ["1", "1+", "1++"]);
    assert_eq!(store.group("app").lag().unwrap().total, 0);
}

#[test]
fn at_equal_timestamps_a_table_gets_its_record_before_the_stream_that_is_joined_with_it() {
    let store = store(&[("visits", 2), ("orders", 2), ("prices", 2), ("out", 1)]);
    for topic in ["prices", "orders", "visits"] {
        send(&store, topic, &[("a", topic, 5), ("b", topic, 5)]);
    }
    let app = Builder::new("app");
    let [visits, orders] = ["visits", "orders"].map(|topic| app.stream::<String, String>(topic));
    let join = |a: &String, b: &String| format!("{a} {b}");
    let priced = orders.join_table(&app.table("prices"), join).repartition().to_table();
    visits.join_table(&priced, join).to("out");
    run(app, &store, once()).stop().unwrap();
    assert_eq!(Vec::from_iter(values(&store, "out").into_values()), [["visits orders prices"]; 2]);
}
