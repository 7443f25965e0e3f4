//! When an application with default settings commits. The store's clock stands still, so no interval ends.

use std::sync::{Mutex, mpsc};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::stream::{AppConfig, Builder};
use logstead::testing::SimDisk;
use logstead::{Store, TopicConfig};

use super::{DIR, PATIENCE, caught_up, count, counter, send, until, values, with_topics};
use crate::common::manual;

fn store(topics: &[(&str, u32)]) -> Store {
    with_topics(manual(&ManualClock::new(1_000)).disk(&SimDisk::new(1)).open(DIR).unwrap(), topics)
}

fn lag(store: &Store) -> u64 {
    store.group("app").lag().unwrap().total
}

#[test]
fn each_result_comes_although_nobody_waits_for_the_application() {
    let store = store(&[("in", 1), ("out", 1)]);
    let app = Builder::new("app");
    app.stream::<String, String>("in").to("out");
    let _running = app.start(&store).unwrap();
    for round in 1..=20 {
        send(&store, "in", &[("a", "v", 1)]);
        until(|| values(&store, "out").remove("a").filter(|results| results.len() == round));
    }
}

#[test]
fn work_without_results_is_committed_for_a_caller_who_asks_even_without_waiting() {
    let store = store(&[("in", 1)]);
    let running = counter().start(&store).unwrap();
    for round in 1..=5 {
        send(&store, "in", &[("a", "v", 1)]);
        until(|| count(&running, "counts", "a").filter(|count| *count == round));
    }
    assert_eq!(lag(&store), 5);
    until(|| running.wait_caught_up(Duration::ZERO).unwrap().then_some(()));
    assert_eq!(lag(&store), 0);
}

#[test]
fn the_records_of_a_queue_are_committed_although_they_have_no_results() {
    let store = store(&[]);
    store.create_topic("in", TopicConfig::queue_for("app", 1 << 20)).unwrap();
    let running = counter().start(&store).unwrap();
    send(&store, "in", &[("a", "v", 1)]);
    until(|| count(&running, "counts", "a"));
    until(|| (lag(&store) == 0).then_some(()));
}

#[test]
fn a_slow_function_hides_no_records_of_other_writers_to_its_output() {
    let store = store(&[("in", 1), ("out", 1)]);
    let ((enter, entered), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
    let released = Mutex::new(released);
    let wait = move |_: &String, value: &String| {
        if value == "slow" {
            enter.send(()).unwrap();
            let _ = released.lock().unwrap().recv_timeout(PATIENCE);
        }
    };
    let app = Builder::new("app");
    app.stream::<String, String>("in").peek(wait).to("out");
    send(&store, "in", &[("a", "quick", 1), ("a", "slow", 2)]);
    let running = app.start_with(&store, AppConfig::default()).unwrap();
    entered.recv_timeout(PATIENCE).unwrap();
    send(&store, "out", &[("other", "v", 3)]);
    assert_eq!(values(&store, "out")["other"], ["v"]);
    drop(release);
    caught_up(&running);
    assert_eq!(values(&store, "out")["a"], ["quick", "slow"]);
}
