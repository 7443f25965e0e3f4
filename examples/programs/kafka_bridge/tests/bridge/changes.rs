//! Topics change while the bridge is away, or while it runs. Each record arrives once, or the bridge ends and says why.

use std::sync::mpsc;
use std::time::Duration;

use kafka_bridge::Mismatch;
use logstead::{CleanupPolicy, Store, TopicConfig};
use rdkafka::Offset;

use crate::broker::Broker;
use crate::common::{bridge, copy, fail, finish, in_store, mismatch, record, store_with, text, until, write};

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_position_counts_only_for_the_topic_of_the_store_that_it_was_saved_for() {
    let broker = Broker::shared();
    let first = store_with("twin", "a b");
    let second = store_with("twin", "x y z");
    let [of_first, of_second] = [&first, &second].map(|store| broker.bridge(store, "twin").to_kafka("twin"));
    let mut running = of_first.start().unwrap();
    until(&mut running, |progress| progress.records == 2);
    // The second bridge ends without stopping the first one.
    assert_eq!(mismatch(copy(&of_second)), Mismatch::OtherTopic);
    write(&first, "twin", 0, "c");
    assert_eq!(running.finish().unwrap()[0].records, 3);

    let (tell, told) = mpsc::channel();
    let anyway = of_second.clone().set("auto.offset.reset", "earliest");
    assert_eq!(copy(&anyway.on_notice(move |notice| tell.send(notice.to_owned()).unwrap())).unwrap(), 3);
    assert!(told.iter().any(|notice| notice.contains("another topic") && notice.contains("offset 0")));
    write(&first, "twin", 0, "d");
    assert_eq!(copy(&of_first).unwrap(), 1);
    assert_eq!(broker.values("twin"), "a b c x y z d");

    first.delete_topic("twin").unwrap();
    first.create_topic("twin", TopicConfig::keep_all()).unwrap();
    write(&first, "twin", 0, "1 2 3 4 5");
    assert_eq!(mismatch(copy(&of_first)), Mismatch::OtherTopic);
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_restored_store_is_noticed_even_after_it_has_grown_past_the_position() {
    let broker = Broker::shared();
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("data");
    let backup = home.path().join("backup");
    let store = Store::open(&data).unwrap();
    store.create_topic("restored", TopicConfig::keep_all()).unwrap();
    broker.create("restored-in", 1, &[]);
    let both =
        |store: &Store| broker.bridge(store, "restored").to_kafka("restored").from_kafka("restored-in");
    write(&store, "restored", 0, "a b");
    broker.write("restored-in", 0, "1");
    assert_eq!(copy(&both(&store)).unwrap(), 3);
    store.checkpoint(&backup).unwrap();
    write(&store, "restored", 0, "c d");
    broker.write("restored-in", 0, "2");
    assert_eq!(copy(&both(&store)).unwrap(), 3);

    let store = Store::open(&backup).unwrap();
    assert_eq!(mismatch(copy(&both(&store))), Mismatch::SourceChanged(4));
    write(&store, "restored", 0, "x y z");
    store.close().unwrap();
    let setting = format!("bootstrap.servers={}", broker.address);
    let args =
        ["--to-kafka", "restored", "--from-kafka", "restored-in", "--name", "restored", "--set", &setting];
    let why = fail(bridge(&backup, &args));
    assert!(why.contains("restored from a backup") && why.contains("--continue-at restored-0="), "{why}");
    for _ in 0..2 {
        finish(bridge(&backup, &[&args[..], &["--continue-at", "restored-0=2"]].concat()));
    }
    assert_eq!(broker.values("restored"), "a b c d x y z");
    assert_eq!(text(&in_store(&Store::open(&backup).unwrap(), "restored-in")), "1 2");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_target_that_was_created_again_is_noticed() {
    let broker = Broker::shared();
    let store = store_with("target", "a b");
    let to_kafka = broker.bridge(&store, "target").to_kafka("target");
    let mut running = to_kafka.start().unwrap();
    until(&mut running, |progress| progress.records == 2);
    broker.delete("target");
    broker.create("target", 1, &[]);
    write(&store, "target", 0, "c");
    assert_eq!(mismatch(running.finish()), Mismatch::TargetChanged(2));
    broker.delete("target");
    assert_eq!(mismatch(copy(&to_kafka)), Mismatch::TargetChanged(2));
    broker.write("target", 0, "1 2 3");
    assert_eq!(mismatch(copy(&to_kafka)), Mismatch::TargetChanged(2));
    assert_eq!(copy(&to_kafka.set("auto.offset.reset", "earliest")).unwrap(), 3);

    let store = Store::in_memory().unwrap();
    let from_kafka = broker.bridge(&store, "target").from_kafka("target");
    let mut running = from_kafka.start().unwrap();
    until(&mut running, |progress| progress.records == 6);
    store.delete_topic("target").unwrap();
    assert!(running.wait(Duration::MAX).is_err());
    assert_eq!(mismatch(copy(&from_kafka)), Mismatch::OtherTopic);
    assert_eq!(copy(&from_kafka.set("auto.offset.reset", "earliest")).unwrap(), 6);
    assert_eq!(text(&in_store(&store, "target")), "1 2 3 a b c");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_source_that_was_created_again_in_kafka_is_noticed_even_with_more_records() {
    let broker = Broker::shared();
    broker.create("source", 1, &[]);
    broker.write("source", 0, "a b");
    let store = Store::in_memory().unwrap();
    let from_kafka = broker.bridge(&store, "source").from_kafka("source");
    let mut running = from_kafka.start().unwrap();
    until(&mut running, |progress| progress.records == 2);
    broker.delete("source");
    broker.create("source", 1, &[]);
    broker.write("source", 0, "1 2 3 4");
    // Which error this is depends on when the bridge has looked.
    assert!(running.finish().is_err());
    assert_eq!(mismatch(copy(&from_kafka)), Mismatch::SourceChanged(2));
    assert_eq!(copy(&from_kafka.continue_at("source", 0, 0)).unwrap(), 4);
    assert_eq!(text(&in_store(&store, "source")), "a b 1 2 3 4");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn retention_is_an_error_only_where_it_has_deleted_what_was_not_copied() {
    let broker = Broker::shared();
    let store = store_with("retained", "a b");
    let other = Store::in_memory().unwrap();
    let to_kafka = broker.bridge(&store, "retained").to_kafka("retained");
    let from_kafka = broker.bridge(&other, "retained").from_kafka("retained");
    let txn = store.producer().unwrap().begin().unwrap();
    txn.send(record("retained", 0, "aborted")).unwrap().wait().unwrap();
    txn.abort().unwrap();
    // Its record and its marker have the offsets 2 and 3.
    write(&store, "retained", 0, "c");
    assert_eq!(copy(&to_kafka).unwrap(), 3);
    assert_eq!(broker.values("retained"), "a b c");
    assert_eq!(copy(&from_kafka).unwrap(), 3);
    store.delete_records("retained", 0, 5).unwrap();
    broker.delete_records("retained", Offset::End);
    assert_eq!([copy(&to_kafka).unwrap(), copy(&from_kafka).unwrap()], [0, 0]);

    write(&store, "retained", 0, "d e");
    store.delete_records("retained", 0, 6).unwrap();
    assert_eq!(mismatch(copy(&to_kafka)), Mismatch::Deleted(5..6));
    assert_eq!(copy(&to_kafka.set("auto.offset.reset", "earliest")).unwrap(), 1);
    assert_eq!(broker.values("retained"), "e");
    broker.delete_records("retained", Offset::End);
    assert!(matches!(mismatch(copy(&from_kafka)), Mismatch::Deleted(_)));
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn new_partitions_and_compaction_do_not_disturb_a_bridge_that_runs() {
    let broker = Broker::shared();
    let store = Store::in_memory().unwrap();
    let topic =
        store.create_topic("grows", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    broker.create("grows-in", 1, &[]);
    write(&store, "grows", 0, "k=a");
    broker.write("grows-in", 0, "1");
    let both = broker.bridge(&store, "grows").to_kafka("grows").from_kafka("grows-in");
    let mut running = both.start().unwrap();
    until(&mut running, |progress| progress.records == 1);
    store.update_topic("grows", topic.config().partitions(2)).unwrap();
    broker.add_partitions("grows-in", 2);
    write(&store, "grows", 1, "k=b");
    broker.write("grows-in", 1, "2");
    until(&mut running, |progress| progress.records == 2 && progress.behind == Some(0));
    running.stop().unwrap();
    assert_eq!(text(&in_store(&store, "grows-in")), "1 | 2");

    // This removes the last record that was copied.
    write(&store, "grows", 1, "k=c");
    store.compact_now("grows").unwrap();
    assert_eq!(text(&in_store(&store, "grows")), "a | c");
    assert_eq!(copy(&both).unwrap(), 1);
    assert_eq!(broker.values("grows"), "a | b c");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn positions_of_earlier_versions_are_found_in_every_partition() {
    let broker = Broker::shared();
    let store = store_with("older", "a b c d");
    broker.create("older-positions", 3, &[("cleanup.policy", "compact")]);
    broker.write("older-positions", 1, "older-0=1");
    broker.write("older-positions", 2, "older-0=2");
    let to_kafka = broker.bridge(&store, "older").to_kafka("older");
    assert_eq!(mismatch(copy(&to_kafka)), Mismatch::TargetChanged(2));
    broker.write("older", 0, "a b");
    assert_eq!([copy(&to_kafka).unwrap(), copy(&to_kafka).unwrap()], [2, 0]);
    assert_eq!(broker.values("older"), "a b c d");
    // Earlier versions can still read the values.
    assert!(broker.values("older-positions").ends_with("4 | 1 | 2"));

    let store = store_with("older", "a b");
    let config = TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
    store.create_topic("older-positions", config.partitions(3)).unwrap();
    write(&store, "older-positions", 2, "older-0=2");
    let from_kafka = broker.bridge(&store, "older").from_kafka("older");
    assert_eq!([copy(&from_kafka).unwrap(), copy(&from_kafka).unwrap()], [2, 0]);
    assert_eq!(text(&in_store(&store, "older")), "a b c d");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_bridge_without_its_positions_does_not_copy_records_again() {
    let broker = Broker::shared();
    let store = store_with("renamed", "a b");
    let other = Store::in_memory().unwrap();
    let to_kafka = |name| broker.bridge(&store, name).to_kafka("renamed");
    let from_kafka = |name| broker.bridge(&other, name).from_kafka("renamed");
    assert_eq!((copy(&to_kafka("renamed")).unwrap(), copy(&from_kafka("renamed")).unwrap()), (2, 2));
    write(&store, "renamed", 0, "c");
    for bridge in [to_kafka("renamed-2"), from_kafka("renamed-2")] {
        assert_eq!(mismatch(copy(&bridge)), Mismatch::AlreadyCopied(2));
        assert_eq!(copy(&bridge.continue_at("renamed", 0, 2)).unwrap(), 1);
    }
    assert_eq!(text(&in_store(&other, "renamed")), "a b c");
}
