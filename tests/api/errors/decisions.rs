//! The decisions that are logged at the level `debug`. Each test installs the logger of its own process.

use std::time::Duration;

use crossbeam_channel::Receiver;
use logstead::clock::ManualClock;
use logstead::events::{EventType, Events, Query};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Consumer, Record, Store, TopicConfig};

use super::failures::install;
use crate::common::{latest, manual, ran_alone};

const HANG: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

fn install_for_all_levels(also: impl Fn(&str) + Send + Sync + 'static) -> Receiver<String> {
    let lines = install(also);
    log::set_max_level(log::LevelFilter::Trace);
    lines
}

/// A store whose topic `orders` has three records.
struct Scene {
    disk: SimDisk,
    clock: ManualClock,
    store: Store,
    lines: Receiver<String>,
}

impl Scene {
    fn new(lines: &Receiver<String>) -> Scene {
        lines.try_iter().for_each(drop);
        let disk = SimDisk::new(1);
        let clock = ManualClock::new(1_800_000_000_000);
        let store = manual(&clock).disk(&disk).open("/data").unwrap();
        store.create_topic("orders", TopicConfig::keep_all()).unwrap();
        let scene = Scene { disk, clock, store, lines: lines.clone() };
        scene.append(3);
        scene
    }

    fn append(&self, count: usize) {
        let records = (0..count).map(|_| Record::to("orders").key("secret").value("secret"));
        self.store.topic("orders").unwrap().partition(0).unwrap().append(records, None, Acks::All).unwrap();
    }

    fn update(&self, changes: TopicConfig) {
        self.store.update_topic("orders", changes).unwrap();
    }

    fn subscriber(&self, topic: &str) -> Consumer {
        let mut consumer = self.store.group("billing").consumer_with(latest()).unwrap();
        consumer.subscribe([topic]).unwrap();
        poll_often(&mut consumer);
        consumer
    }

    /// Checks the ends of all debug lines since the last call.
    #[track_caller]
    fn expect(&self, endings: &[&str]) {
        self.store.maintain().unwrap();
        let lines = Vec::from_iter(self.lines.try_iter().filter(|line| line.starts_with("DEBUG")));
        let are_equal = lines.iter().zip(endings).all(|(line, ending)| line.ends_with(ending));
        assert!(lines.len() == endings.len() && are_equal, "{lines:#?}");
    }
}

fn poll_often(consumer: &mut Consumer) {
    for _ in 0..5 {
        consumer.poll(Duration::ZERO).unwrap().iter().for_each(drop);
    }
}

#[test]
fn each_cause_in_the_guide_is_logged_once() {
    if ran_alone(each_cause_in_the_guide_is_logged_once) {
        return;
    }
    let (keep, kept) = crossbeam_channel::unbounded();
    let lines = install_for_all_levels(move |line| keep.send(line.to_owned()).unwrap());
    for causes in [
        starts,
        moved_keys,
        seeks,
        subscriptions,
        members,
        transactions,
        queries,
        retention,
        compaction,
        crash,
    ] {
        causes(Scene::new(&lines));
    }
    let logged = Vec::from_iter(kept.try_iter()).join("\n");
    assert!(!logged.contains("secret"), "{logged}");
    let guide = include_str!("../../../docs/groups.md");
    let section =
        guide.split("\n## ").find(|section| section.starts_with("Why do I get no records?")).unwrap();
    let quoted =
        section.lines().filter_map(|row| row.split(" | ").nth(1)?.strip_prefix('`')?.strip_suffix('`'));
    assert!(quoted.clone().count() > 10);
    for line in quoted {
        assert!(logged.contains(line), "nothing has logged: {line}");
    }
}

fn starts(scene: Scene) {
    scene.subscriber("orders");
    scene.expect(&[
        "orders-0: a consumer of group \"billing\" begins at offset 3, the end, because it has no group or auto.offset.reset is latest",
    ]);
    scene.subscriber("orders");
    scene.expect(&["because it has committed nothing"]);
    assert_eq!(scene.store.group("billing").consume(["orders"]).unwrap().poll(HANG).unwrap().len(), 3);
    scene.expect(&["begins at offset 0, the start, because the group has committed nothing"]);
    scene.store.group("billing").commit_offsets([("orders", 0, 3)]).unwrap();
    let mut consumer = scene.subscriber("orders");
    for _ in 0..3 {
        scene.append(1);
        consumer.seek_to_committed().unwrap();
        poll_often(&mut consumer);
    }
    scene.expect(&["which the group has committed"]);
}

fn moved_keys(scene: Scene) {
    scene.update(TopicConfig::default().partitions(8));
    scene.store.producer().unwrap().send_all([Record::to("orders").key("secret")]).unwrap();
    poll_often(&mut scene.store.group("billing").consume(["orders"]).unwrap());
    scene.store.maintain().unwrap();
    let lines = Vec::from_iter(scene.lines.try_iter());
    assert_eq!(lines.iter().filter(|line| line.contains("waits for older records")).count(), 1, "{lines:#?}");
}

fn seeks(scene: Scene) {
    let mut consumer = scene.store.consumer_with(latest().client_id("mail")).unwrap();
    poll_often(&mut consumer);
    scene.expect(&["consumer \"mail\" has no partitions, because it has no subscription and no assignment"]);
    consumer.assign_all(["orders"]).unwrap();
    consumer.seek("orders", 0, 99).unwrap();
    poll_often(&mut consumer);
    scene.expect(&["begins at offset 99, which a seek has chosen", "is beyond the end"]);
    scene.store.delete_records("orders", 0, 3).unwrap();
    consumer.seek("orders", 0, 0).unwrap();
    poll_often(&mut consumer);
    scene.expect(&["was deleted"]);
}

fn subscriptions(scene: Scene) {
    let mut consumer = scene.subscriber("odrers");
    scene.expect(&["[\"odrers\"]", "no topic matches its subscription"]);
    scene.store.create_topic("odrers", TopicConfig::keep_all()).unwrap();
    poll_often(&mut consumer);
    scene.expect(&["begins at offset 0, the group's stored start, because it has committed nothing"]);
    consumer.subscribe_matching(|_| false).unwrap();
    poll_often(&mut consumer);
    scene.expect(&["gives the partition back", "no topic matches its subscription"]);
}

fn members(scene: Scene) {
    let mut first = scene.subscriber("orders");
    scene.subscriber("orders");
    scene.expect(&["is latest", "the group has given it none"]);
    scene.update(TopicConfig::default().partitions(2));
    poll_often(&mut first);
    let mut second = scene.subscriber("orders");
    scene.expect(&["because the partition is new", "another member has not given back"]);
    poll_often(&mut first);
    poll_often(&mut second);
    scene.expect(&["gives the partition back", "because it has committed nothing"]);
}

fn transactions(scene: Scene) {
    let mut consumer = scene.store.group("billing").consume(["orders"]).unwrap();
    poll_often(&mut consumer);
    scene.expect(&["the group has committed nothing"]);
    let producer = scene.store.producer().unwrap();
    for _ in 0..3 {
        let transaction = producer.begin().unwrap();
        transaction.send(Record::to("orders").value("secret")).unwrap().wait().unwrap();
        poll_often(&mut consumer);
        transaction.commit().unwrap();
    }
    scene.expect(&["for an open transaction"]);
}

fn queries(scene: Scene) {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Placed {}
    impl EventType for Placed {
        const RENAMED: &'static [(&'static str, &'static str)] = &[("Ordered", "Placed")];
    }
    let query = Query::kinds(["Placed", "Ordered", "Plcaed"]);
    let events = Events::open(&scene.store, "shop").unwrap();
    assert_eq!(events.read(&query, ..).unwrap().count(), 0);
    scene.expect(&[]);
    let events = events.with_type::<Placed>();
    for _ in 0..3 {
        assert_eq!(events.read(&query, ..).unwrap().count(), 0);
    }
    scene.expect(&["no registered event type has"]);
}

fn retention(scene: Scene) {
    scene.update(TopicConfig::default().retention(HOUR).hold_for(["billing"]).hold_max_bytes(1 << 20));
    scene.clock.advance(2 * HOUR);
    scene.expect(&["has read on"]);
    scene.clock.advance(HOUR);
    scene.expect(&[]);
    scene.store.group("billing").commit_offsets([("orders", 0, 3)]).unwrap();
    scene.clock.advance(HOUR);
    scene.expect(&["because of retention.ms"]);
}

fn compaction(scene: Scene) {
    scene.update(TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT));
    scene.expect(&["are in the active segment"]);
    scene.clock.advance(HOUR);
    scene.expect(&[]);
    scene.store.compact_now("orders").unwrap();
    scene.expect(&["records below offset 3"]);
    scene.update(TopicConfig::default().min_compaction_lag(HOUR).min_cleanable_dirty_ratio(1.0));
    scene.append(1);
    scene.store.compact_now("orders").unwrap();
    scene.expect(&["younger than min.compaction.lag.ms"]);
    scene.clock.advance(2 * HOUR);
    scene.expect(&["do not exceed min.cleanable.dirty.ratio"]);
}

fn crash(scene: Scene) {
    let transaction = scene.store.producer().unwrap().begin().unwrap();
    transaction.send(Record::to("orders").value("secret")).unwrap().wait().unwrap();
    let disk = scene.disk.kill();
    manual(&scene.clock).disk(&disk).open("/data").unwrap().close().unwrap();
    let logged = Vec::from_iter(scene.lines.try_iter()).join("\n");
    assert!(logged.contains("recovery of orders-0: the open transaction of producer"), "{logged}");
    manual(&scene.clock).disk(&disk).open("/data").unwrap().close().unwrap();
    scene.expect(&[]);
}

#[test]
fn only_the_first_of_many_calls_of_catch_up_logs_its_start() {
    if ran_alone(only_the_first_of_many_calls_of_catch_up_logs_its_start) {
        return;
    }
    let scene = Scene::new(&install_for_all_levels(|_| ()));
    for _ in 0..3 {
        assert_eq!(scene.store.group("billing").catch_up(["orders"], |_| Ok(())).unwrap(), 3);
        scene.append(3);
    }
    scene.expect(&["because the group has committed nothing"]);
}

#[test]
fn a_logger_that_uses_the_store_causes_no_further_lines() {
    if ran_alone(a_logger_that_uses_the_store_causes_no_further_lines) {
        return;
    }
    let store = Store::in_memory().unwrap();
    store.create_topic("logs", TopicConfig::keep_all()).unwrap();
    let for_logger = store.clone();
    let lines = install_for_all_levels(move |line| {
        for_logger.producer().unwrap().send(Record::to("logs").value(line)).unwrap().wait().unwrap();
        poll_often(&mut for_logger.group("logger").consume(["logs"]).unwrap());
    });
    for group in ["first", "second"] {
        assert!(!store.group(group).consume(["logs"]).unwrap().poll(HANG).unwrap().is_empty());
        assert!(lines.recv_timeout(HANG).unwrap().contains(group));
    }
    store.close().unwrap();
    assert!(lines.is_empty());
}

#[test]
fn decisions_neither_displace_warnings_nor_wait_for_a_later_logger() {
    if ran_alone(decisions_neither_displace_warnings_nor_wait_for_a_later_logger) {
        return;
    }
    let scene = Scene::new(&install(|_| ()));
    scene.subscriber("odrers");
    // A hold that reaches its limit causes a warning, and one more decision.
    let config = TopicConfig::default().retention_bytes(0).hold_for(["late"]).hold_max_bytes(0);
    scene.store.create_topic("held", config).unwrap();
    scene.store.maintain().unwrap();
    log::set_max_level(log::LevelFilter::Debug);
    scene.expect(&[]);
    for _ in 0..1_004 {
        scene.store.consumer().unwrap().poll(Duration::ZERO).unwrap();
    }
    scene.store.producer().unwrap().send(Record::to("held")).unwrap().wait().unwrap();
    scene.store.run_retention_now().unwrap();
    scene.store.maintain().unwrap();
    let lines = Vec::from_iter(scene.lines.try_iter());
    assert!(lines[0].starts_with("WARN") && lines[0].contains("deleted unread"));
    assert!(lines[1..].iter().all(|line| line.starts_with("DEBUG")));
    assert!(lines[1_001].ends_with("5 debug messages were left out"));
}

#[test]
fn a_slow_logger_gets_only_the_number_of_the_decisions_that_it_has_not_taken_at_a_close() {
    if ran_alone(a_slow_logger_gets_only_the_number_of_the_decisions_that_it_has_not_taken_at_a_close) {
        return;
    }
    let (release, released) = crossbeam_channel::unbounded::<()>();
    let (enter, entered) = crossbeam_channel::unbounded();
    let lines = install_for_all_levels(move |_| {
        enter.send(()).unwrap();
        // This returns when `release` is dropped.
        let _ = released.recv_timeout(HANG);
    });
    let store = Store::in_memory().unwrap();
    let decide = || store.consumer().unwrap().poll(Duration::ZERO).unwrap();
    decide();
    entered.recv_timeout(HANG).unwrap();
    for _ in 0..100 {
        decide();
    }
    store.close().unwrap();
    drop(release);
    lines.recv_timeout(HANG).unwrap();
    let second_line = lines.recv_timeout(HANG).unwrap();
    assert!(second_line.ends_with("100 debug messages were left out"), "{second_line}");
}

#[test]
fn missing_topics_are_logged_again_after_a_change_of_the_topics_or_the_subscription() {
    if ran_alone(missing_topics_are_logged_again_after_a_change_of_the_topics_or_the_subscription) {
        return;
    }
    let scene = Scene::new(&install_for_all_levels(|_| ()));
    let mut consumer = scene.store.group("billing").consumer().unwrap();
    let expect_missing = |consumer: &mut Consumer, names: &str| {
        poll_often(consumer);
        scene.store.maintain().unwrap();
        let lines = Vec::from_iter(scene.lines.try_iter().filter(|line| line.contains("do not exist")));
        assert!(lines.len() == 1 && lines[0].ends_with(names), "{lines:#?}");
    };
    consumer.subscribe(["a", "b"]).unwrap();
    expect_missing(&mut consumer, r#"["a", "b"]"#);
    scene.store.create_topic("a", TopicConfig::keep_all()).unwrap();
    expect_missing(&mut consumer, r#"["b"]"#);
    consumer.subscribe(["a", "c"]).unwrap();
    expect_missing(&mut consumer, r#"["c"]"#);
}
