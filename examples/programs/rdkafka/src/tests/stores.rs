//! Addresses, the life of stores, and their settings.

use std::time::Duration;

use logstead::Durability;

use super::*;
use crate::admin::{Edit, Operation, Options, RESOURCE_TOPIC, Request, Subject};
use crate::stores::{Lease, PORT};

#[test]
fn the_clients_of_a_directory_share_its_store_and_the_last_one_closes_it() {
    let dir = tempfile::tempdir().unwrap();
    let address = |path: &str| format!("logstead:{}", dir.path().join(path).display());
    let first = start(Kind::Producer, &address("a,b"), &[]).unwrap();
    std::os::unix::fs::symlink("a,b", dir.path().join("link")).unwrap();
    let second = start(Kind::Consumer, &address("link/."), &[("group.id", "g")]).unwrap();
    // This client fails when it has taken the store already.
    let refused = [("group.id", "g"), ("group.protocol", "consumer"), ("group.remote.assignor", "lottery")];
    assert!(start(Kind::Consumer, &address("link"), &refused).is_err());
    first.send(b"value").unwrap();
    first.reports(1);
    drop(first);
    second.assign(0);
    let outlives = second.record();
    drop(second);
    assert!(Store::open(dir.path().join("link")).unwrap().recovery_report().clean);
    assert_eq!(outlives.value.unwrap(), b"value");
}

#[test]
fn an_address_names_a_store_directly_or_by_the_variable() {
    let brokers = "one:9092=memory:mapped; two:9092=logstead:memory:other";
    let cluster = |servers| Lease::take(servers, brokers).unwrap().map(|lease| Arc::as_ptr(&lease.cluster));
    let mapped = cluster("logstead:memory:mapped");
    assert!(
        mapped.is_some() && cluster("one:9092") == mapped && cluster("x:1, PLAINTEXT://one:9092") == mapped
    );
    assert!(cluster("two:9092") == cluster("logstead:memory:other") && cluster("two:9092") != mapped);
    assert!(cluster("one").is_none() && Lease::take("logstead:", "").is_err());
}

#[test]
fn the_address_in_the_metadata_leads_to_the_same_store_also_after_it_was_closed() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::new(1);
    for servers in [&format!("logstead:{}", dir.path().display()), "logstead:memory:shown", &bench.address] {
        let first = start(Kind::Producer, servers, &[]).unwrap();
        assert!(first.base.store().unwrap().topic("own").is_err(), "{servers} has the store of another");
        first.base.find_or_create("own").unwrap();
        let address = format!("{}:{PORT}", first.base.node.unwrap().host.to_str().unwrap());
        drop(first);
        start(Kind::Consumer, &address, &[]).unwrap().base.store().unwrap().topic("own").unwrap();
    }
}

#[test]
fn a_directory_that_is_no_store_is_refused_and_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("letter.txt"), "text").unwrap();
    let refused = start(Kind::Producer, &format!("logstead:{}", dir.path().display()), &[]).err().unwrap();
    assert!(refused.text.contains("cannot be used as a store"), "{refused:?}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn replacing_the_settings_of_a_topic_keeps_those_that_kafka_does_not_have() {
    let bench = Bench::new(2);
    let own = TopicConfig::default().partitions(2).durability(Durability::PageCache).index_keys(true);
    bench.store.update_topic("t", own.clone().segment_duration(Duration::from_millis(5))).unwrap();
    let client = bench.producer(&[]);
    let alter = |resource, name: &str, value: &str| {
        let settings = vec![(name.to_owned(), Edit::Set, Some(value.to_owned()))];
        let subjects = vec![Subject { name: "t".to_owned(), resource, settings, ..Subject::default() }];
        let request =
            Request { kind: 0, operation: Operation::AlterConfigs, subjects, options: Options::default() };
        Code::of(&request.run(&client.base).and_then(|mut outcomes| outcomes.remove(0).1))
    };
    assert_eq!(alter(RESOURCE_TOPIC, "retention.ms", "7"), Code::NO_ERROR);
    assert_eq!(alter(RESOURCE_TOPIC, "min.insync.replicas", "2"), Code::INVALID_CONFIG);
    assert_eq!(alter(RESOURCE_TOPIC, "segment.bytes", "1048575"), Code::INVALID_CONFIG);
    assert_eq!(alter(RESOURCE_TOPIC, "preallocate", "perhaps"), Code::INVALID_CONFIG);
    assert_eq!(alter(4, "retention.ms", "8"), Code::_NOT_IMPLEMENTED);
    assert_eq!(bench.store.topic("t").unwrap().config(), own.retention(Duration::from_millis(7)));
}

#[test]
fn a_new_topic_must_differ_from_others_in_more_than_dots_and_underscores() {
    let bench = Bench::new(1);
    let client = bench.producer(&[]);
    let create = |name| Code::of(&client.base.find_or_create(name));
    assert_eq!(["a.b", "a_b", "a.b"].map(create), [Code::NO_ERROR, Code::TOPIC_EXCEPTION, Code::NO_ERROR]);
}
