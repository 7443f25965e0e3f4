//! An error that cannot pass ends the bridge, and no other one does.

use std::process::{Command, Stdio};
use std::time::Duration;

use kafka_bridge::{Direction, Error};
use logstead::{Record, Store, TopicConfig};
use rdkafka::consumer::{BaseConsumer, Consumer};

use crate::broker::Broker;
use crate::common::{ANSWER, bridge, copy, in_store, store_with, text, until, write};

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn the_earlier_of_two_bridges_with_one_name_ends() {
    let broker = Broker::shared();
    let store = store_with("rivals", "a");
    let other = Store::in_memory().unwrap();
    let to_kafka = broker.bridge(&store, "rivals").to_kafka("rivals");
    let from_kafka = broker.bridge(&other, "rivals").from_kafka("rivals");
    for (bridge, before, word) in [(to_kafka, 1, "b"), (from_kafka, 2, "c")] {
        let mut earlier = bridge.start().unwrap();
        until(&mut earlier, |progress| progress.records == before && progress.behind == Some(0));
        let mut later = bridge.start().unwrap();
        until(&mut later, |progress| progress.behind.is_some());
        match later.progress()[0].direction {
            Direction::ToKafka => write(&store, "rivals", 0, word),
            Direction::FromKafka => broker.write("rivals", 0, word),
        }
        let ended = earlier.wait(Duration::MAX);
        assert!(matches!(ended, Err(Error::Replaced { .. })), "{ended:?}");
        assert_eq!(later.finish().unwrap()[0].records, 1);
        assert_eq!(broker.values("rivals").len(), 2 * before as usize + 1);
    }
    assert_eq!(text(&in_store(&other, "rivals")), "a b c");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn records_as_large_as_their_topic_allows_arrive_and_small_limits_are_kept() {
    let broker = Broker::shared();
    let store = store_with("large", &"x".repeat(1_040_000));
    store.create_topic("small", TopicConfig::keep_all().max_message_bytes(2_000)).unwrap();
    for _ in 0..30 {
        write(&store, "small", 0, &"y".repeat(500));
    }
    assert_eq!(copy(&broker.bridge(&store, "large").to_kafka("large").to_kafka("small")).unwrap(), 31);
    assert_eq!(broker.values("large").len(), 1_040_000);
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_record_that_kafka_refuses_ends_the_bridge_with_the_cause() {
    let broker = Broker::shared();
    let cases = [
        ("refuses-size", ("max.message.bytes", "200"), "max.message.bytes"),
        ("refuses-time", ("message.timestamp.before.max.ms", "1000"), "message.timestamp"),
        ("refuses-key", ("cleanup.policy", "compact"), "with a key"),
    ];
    for (topic, setting, advice) in cases {
        broker.create(topic, 1, &[setting]);
        let store = store_with(topic, "");
        store.producer().unwrap().send_all([Record::to(topic).value(&[7; 300]).timestamp_ms(5)]).unwrap();
        let bridge = broker.bridge(&store, topic).to_kafka(topic);
        let mut running = bridge.start().unwrap();
        let why = running.wait(Duration::MAX).unwrap_err().to_string();
        assert!(why.contains(topic) && why.contains(advice), "{why}");
        assert_eq!(running.progress()[0].behind, Some(1));
        if topic == "refuses-size" {
            assert_eq!(copy(&bridge.set("compression.type", "zstd")).unwrap(), 1);
        }
    }
}

#[test]
fn a_bridge_without_a_cluster_says_so() {
    let store = store_with("orders", "a");
    let why = copy(&kafka_bridge::Bridge::new(&store).to_kafka("orders")).unwrap_err();
    assert!(why.to_string().contains("bootstrap.servers"), "{why}");
}

/// The cluster gives the same answer to a producer whose transaction has timed out as to one that was replaced.
#[test]
#[ignore = "waits until the broker aborts a transaction; .ci/soak runs it"]
fn a_bridge_that_was_paused_for_longer_than_a_transaction_may_take_continues() {
    let broker = Broker::shared();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("paused", TopicConfig::keep_all()).unwrap();
    broker.create("paused", 1, &[]);
    let words = (0..300_000).map(|number| number.to_string()).collect::<Vec<_>>().join(" ");
    write(&store, "paused", 0, &words);
    let [all, committed] = ["read_uncommitted", "read_committed"]
        .map(|level| broker.client().set("isolation.level", level).create::<BaseConsumer>().unwrap());
    let end = |client: &BaseConsumer| client.fetch_watermarks("paused", 0, ANSWER).unwrap().1;

    let setting = format!("bootstrap.servers={}", broker.address);
    let mut command = bridge(dir.path(), &["--to-kafka", "paused", "--name", "paused", "--until-end"]);
    command.args(["--set", &setting, "--set", "transaction.timeout.ms=15000"]);
    let mut process = command.stdout(Stdio::null()).spawn().unwrap();
    let signal = |name: &str| {
        assert!(
            Command::new("sh")
                .arg("-c")
                .arg(format!("kill -{name} {}", process.id()))
                .status()
                .unwrap()
                .success()
        );
    };
    while end(&all) == 0 {}
    signal("STOP");
    while end(&committed) != end(&all) {}
    signal("CONT");
    assert!(process.wait().unwrap().success());
    assert!(broker.values("paused") == words);
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn skipping_a_record_that_the_store_refuses_skips_no_other() {
    let broker = Broker::shared();
    let store = Store::in_memory().unwrap();
    store.create_topic("narrow", TopicConfig::keep_all().max_message_bytes(1_024)).unwrap();
    broker.create("narrow", 1, &[]);
    broker.write("narrow", 0, &format!("a b {} c", "x".repeat(2_000)));
    let bridge = broker.bridge(&store, "narrow").from_kafka("narrow");
    let why = copy(&bridge).unwrap_err().to_string();
    assert!(why.contains("--continue-at narrow-0=3"), "{why}");
    copy(&bridge.continue_at("narrow", 0, 3)).unwrap();
    assert_eq!(crate::common::text(&crate::common::in_store(&store, "narrow")), "a b c");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn batches_fit_into_a_topic_in_kafka_that_takes_less_than_that_of_the_store() {
    let broker = Broker::shared();
    broker.create("small-batches", 1, &[("max.message.bytes", "20000")]);
    let store = store_with("small-batches", &vec!["x".repeat(1_000); 100].join(" "));
    assert_eq!(copy(&broker.bridge(&store, "small-batches").to_kafka("small-batches")).unwrap(), 100);
}
