//! An error that cannot pass ends the bridge, and no other one does.

use std::process::{Command, Stdio};
use std::time::Duration;

use kafka_bridge::{Direction, Error};
use logstead::{Header, Record, Store, TopicConfig};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::broker::Broker;
use crate::common::{ANSWER, bridge, copy, in_store, store_with, text, until, write};
use crate::proxy::Proxy;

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

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_corrupt_batch_is_neither_copied_nor_skipped_and_the_records_before_it_arrive() {
    let broker = Broker::shared();
    let store = Store::in_memory().unwrap();
    let bridge = broker.bridge(&store, "corrupt").from_kafka("corrupt");
    broker.create("corrupt", 2, &[]);
    broker.write("corrupt", 0, "a");
    broker.write("corrupt", 1, "x");
    copy(&bridge).unwrap();
    broker.write("corrupt", 0, "b");
    for batch in ["y", "original", "z"] {
        broker.write("corrupt", 1, batch);
    }
    broker.overwrite("corrupt-1", b"original", b"0riginal");
    // The second start shows that no position after the batch was saved.
    for _ in 0..2 {
        let why = copy(&bridge).unwrap_err().to_string();
        assert!(why.contains("corrupt-1 from offset 2") && why.contains("intact copy"), "{why}");
        assert_eq!(text(&in_store(&store, "corrupt")[1..]), "x y");
    }
    copy(&bridge.continue_at("corrupt", 1, 3)).unwrap();
    assert_eq!(text(&in_store(&store, "corrupt")), "a b | x y z");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_header_whose_key_is_not_utf8_is_refused_with_its_offset() {
    let broker = Broker::shared();
    let source = store_with("latin", "a");
    let headers = [Header { key: "the cafe", value: None }];
    source.producer().unwrap().send_all([Record::to("latin").value("b").headers(&headers)]).unwrap();
    write(&source, "latin", 0, "c");
    copy(&broker.bridge(&source, "latin").to_kafka("latin")).unwrap();
    assert_eq!(broker.values("latin"), "a b c");
    // No safe call of the client sends such a key. So it is changed on disk, and the checksum is ignored.
    broker.overwrite("latin-0", b"the cafe", b"the caf\xe9");
    let store = Store::in_memory().unwrap();
    let bridge = broker.bridge(&store, "latin").set("check.crcs", "false").from_kafka("latin");
    let error = copy(&bridge).unwrap_err();
    let Error::Refused { offset, .. } = error else { panic!("{error}") };
    assert!(error.to_string().contains("not UTF-8"), "{error}");
    copy(&bridge.continue_at("latin", 0, offset + 1)).unwrap();
    assert_eq!(text(&in_store(&store, "latin")), "a c");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_topic_gets_the_limit_of_timestamps_only_if_the_broker_knows_that_setting() {
    let broker = Broker::shared();
    // The broker refuses the changed name, as Kafka before 3.6 refuses the right one.
    let proxy = Proxy::start(&broker, &[(b"timestamp.after.max", b"timestamp.other.max")]);
    let store = store_with("old-broker", "a");
    let bridge = broker.bridge(&store, "versions");
    let through_proxy = bridge.clone().set("bootstrap.servers", &proxy.address.to_string());
    copy(&through_proxy.to_kafka("old-broker")).unwrap();
    assert!(proxy.has_replaced());
    assert_eq!(broker.values("old-broker"), "a");

    store.create_topic("new-broker", TopicConfig::keep_all()).unwrap();
    let far_ahead = Record::to("new-broker").value("b").timestamp_ms(1 << 50);
    store.producer().unwrap().send_all([far_ahead]).unwrap();
    copy(&bridge.to_kafka("new-broker")).unwrap();
    assert_eq!(broker.values("new-broker"), "b");
}

/// A cluster sends only a client that names its rack to a follower, which may lack the newest position.
#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn positions_are_read_without_the_rack_of_the_client() {
    let broker = Broker::shared();
    let proxy = Proxy::start(&broker, &[(b"northern-rack", b"southern-rack")]);
    let store = store_with("racks", "a");
    let bridge = broker.bridge(&store, "racks").to_kafka("racks");
    copy(&bridge).unwrap();
    let through_proxy = bridge.set("bootstrap.servers", &proxy.address.to_string());
    assert_eq!(copy(&through_proxy.set("client.rack", "northern-rack")).unwrap(), 0);
    assert!(!proxy.has_replaced());
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_bridge_without_the_right_to_write_ends_with_the_cause() {
    let broker = Broker::shared();
    // AddPartitionsToTxn has the topic, the number of partitions and each partition, in the answer with its error. The
    // broker is asked for a partition that it lacks, so that it adds none to the transaction, as after a real denial.
    let request = |partition: i32| [&b"denied\0\0\0\x01"[..], &partition.to_be_bytes()].concat();
    let answer = |partition, code: Code| [&request(partition)[..], &(code as i16).to_be_bytes()].concat();
    let unknown = answer(9, Code::UnknownTopicOrPartition);
    let denied = answer(0, Code::TopicAuthorizationFailed);
    let proxy = Proxy::start(&broker, &[(&request(0), &request(9)), (&unknown, &denied)]);
    let store = store_with("denied", "a");
    let bridge = broker.bridge(&store, "denied").to_kafka("denied");
    let through_proxy = bridge.clone().set("bootstrap.servers", &proxy.address.to_string());
    let mut running = through_proxy.start().unwrap();
    let why = running.wait(ANSWER).unwrap_err().to_string();
    assert!(why.contains("write to denied") && why.contains("ACLs"), "{why}");
    copy(&bridge).unwrap();
    assert_eq!(broker.values("denied"), "a");
}
