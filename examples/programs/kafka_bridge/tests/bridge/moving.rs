//! A program moves to the cluster as `README.md` describes it, and its groups neither miss nor repeat a record.

use std::sync::mpsc;
use std::time::Duration;

use logstead::encryption::{Key, SubjectKeys};
use logstead::{CleanupPolicy, ConsumerConfig, IsolationLevel, Store, TopicConfig};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{Offset, TopicPartitionList};

use crate::broker::Broker;
use crate::common::{
    ANSWER, Random, bridge, copy, fail, finish, in_store, record, store_with, text, until, write,
};

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn the_move_of_the_manual_has_no_gap_and_no_repetition() {
    let broker = Broker::shared();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("shop", TopicConfig::keep_all().partitions(2)).unwrap();
    broker.create("shop-invoices", 1, &[]);
    write(&store, "shop", 0, "a b");
    write(&store, "shop", 1, "x");
    let setting = format!("bootstrap.servers={}", broker.address);
    let move_group = || bridge(dir.path(), &["--move-group", "billing", "--name", "shop", "--set", &setting]);

    // 1. The program starts the bridge, and keeps writing and reading.
    let mut running =
        broker.bridge(&store, "shop").to_kafka("shop").from_kafka("shop-invoices").start().unwrap();
    until(&mut running, |progress| progress.behind == Some(0));
    write(&store, "shop", 0, "c");
    let mut billing = store.group("billing").consumer().unwrap();
    billing.subscribe(["shop"]).unwrap();
    while !billing.is_caught_up().unwrap() {
        billing.poll(Duration::from_millis(100)).unwrap().iter().for_each(drop);
    }
    billing.commit().unwrap();
    write(&store, "shop", 0, "d");
    let refused = broker.bridge(&store, "shop").move_group("billing").unwrap_err();
    assert!(refused.to_string().contains("Close its consumers"), "{refused}");

    // 2. and 3. The consumers stop, and their group moves.
    billing.close().unwrap();
    let said = finish(move_group());
    assert!(
        said.starts_with("shop-0  offset 3 in the store, offset ") && said.lines().count() == 2,
        "{said}"
    );

    // 4. They continue in Kafka, and their results come back.
    write(&store, "shop", 1, "y");
    broker.write("shop-invoices", 0, "paid");

    // 5. The producers stop, the bridge copies the rest, and they continue in Kafka.
    running.finish().unwrap();
    broker.write("shop", 0, "e");
    assert_eq!(broker.unread("billing", "shop"), "d e | y");
    assert_eq!(text(&in_store(&store, "shop-invoices")), "paid");

    // With the partitioner of step 5, keys stay in their partitions.
    broker.create("shop-keys", 2, &[]);
    let producer: BaseProducer = broker.client().set("partitioner", "murmur2_random").create().unwrap();
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for key in keys {
        producer.send(BaseRecord::to("shop-keys").key(key).payload(key)).unwrap();
    }
    producer.flush(ANSWER).unwrap();
    let topic = store.topic("shop").unwrap();
    let keys_of = |partition| {
        keys.into_iter().filter(|key| topic.partition_for_key(key) == partition).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(broker.values("shop-keys"), [0, 1].map(keys_of).join(" | "));

    // A group that reads or has read in Kafka is not set back.
    let member: BaseConsumer =
        broker.client().set("group.id", "billing").set("enable.auto.commit", "false").create().unwrap();
    member.subscribe(&["shop"]).unwrap();
    member.iter().next().unwrap().unwrap();
    assert!(fail(move_group()).contains("members in Kafka"));
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset("shop", 1, Offset::Offset(2)).unwrap();
    member.commit(&offsets, CommitMode::Sync).unwrap();
    assert!(fail(move_group()).contains("already committed an offset for shop-1"));
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_group_gets_exactly_its_unread_records_however_the_offsets_differ() {
    let broker = Broker::shared();
    let store = Store::in_memory().unwrap();
    let mut random = Random::new();
    // Each partition is another random case.
    let partitions = 6;
    store.create_topic("shifted", TopicConfig::keep_all().partitions(partitions as u32)).unwrap();
    let bridge = broker.bridge(&store, "shifted").to_kafka("shifted");
    let producer = store.producer().unwrap();
    for round in 0..3 {
        for _ in 0..30 {
            let txn = producer.begin().unwrap();
            let partition = random.below(partitions) as i32;
            // Many records are equal. Partition 0 has more than are read at once.
            for _ in 0..=random.below(if partition == 0 { 500 } else { 4 }) {
                txn.send(record("shifted", partition, ["a", "b"][random.below(2)])).unwrap();
            }
            if random.below(3) == 0 { txn.abort().unwrap() } else { txn.commit().unwrap() }
        }
        for partition in 0..partitions {
            write(&store, "shifted", partition as i32, "a");
        }
        copy(&bridge).unwrap();
        if round == 1 {
            broker.write("shifted", 1, "foreign");
        }
    }
    let committed = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
    let mut reader = store.consumer_with(committed).unwrap();
    let mut unread = Vec::new();
    for partition in 0..partitions as i32 {
        let end = reader.end_offsets([("shifted", partition)]).unwrap()[0];
        let offset = match partition {
            0 => 1,
            2 => end,
            _ => random.below(end as usize) as i64,
        };
        // In one partition the group has committed nothing.
        if partition != 3 {
            store.group("shifted").commit_offsets([("shifted", partition, offset)]).unwrap();
        }
        reader.assign([("shifted", partition)]).unwrap();
        reader.seek("shifted", partition, if partition == 3 { 0 } else { offset }).unwrap();
        let mut values = Vec::new();
        while !reader.is_caught_up().unwrap() {
            let records = reader.poll(Duration::ZERO).unwrap();
            values.extend(
                records.iter().map(|record| String::from_utf8(record.value().unwrap().to_vec()).unwrap()),
            );
        }
        unread.push(values.join(" "));
    }
    bridge.move_group("shifted").unwrap();
    assert_eq!(broker.unread("shifted", "shifted").replace(" foreign", ""), unread.join(" | "));

    // The same holds for a topic that came from Kafka.
    let other = store_with("not-copied", "");
    let back = broker.bridge(&other, "shifted");
    copy(&back.clone().from_kafka("shifted")).unwrap();
    other.group("shifted-back").commit_offsets([("shifted", 0, 1), ("not-copied", 0, 0)]).unwrap();
    assert_eq!(back.move_group("shifted-back").unwrap()[0].in_kafka, None);
    assert_eq!(broker.unread("shifted-back", "shifted"), broker.values("shifted")[2..]);
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_move_waits_for_the_bridge_and_is_refused_if_unread_records_are_gone() {
    let broker = Broker::shared();
    let store = store_with("ahead", "a b c d");
    let bridge = broker.bridge(&store, "ahead").to_kafka("ahead");
    let group = store.group("ahead");
    let refusal = || bridge.move_group("ahead").unwrap_err().to_string();
    assert!(refusal().contains("no offsets"));
    group.commit_offsets([("ahead", 0, 3)]).unwrap();
    let (tell, told) = mpsc::channel();
    let waiting = bridge.clone().on_notice(move |notice| drop(tell.send(notice.to_owned())));
    let moving = std::thread::spawn(move || waiting.move_group("ahead"));
    assert!(told.iter().any(|notice| notice.starts_with("Waiting")));
    copy(&bridge).unwrap();
    moving.join().unwrap().unwrap();
    assert_eq!(broker.unread("ahead", "ahead"), "d");

    group.commit_offsets([("ahead", 0, 0)]).unwrap();
    broker.delete_records("ahead", Offset::Offset(1));
    assert!(refusal().contains("Kafka does not have the record at offset 0"));
    store.delete_records("ahead", 0, 1).unwrap();
    assert!(refusal().contains("the store has deleted records"));
    assert_eq!(broker.unread("ahead", "ahead"), "d");
}

#[test]
#[ignore = "waits for a minute; .ci/soak runs it"]
fn a_move_is_refused_if_no_bridge_copies_what_the_group_has_read() {
    let broker = Broker::shared();
    let store = store_with("alone", "a");
    store.group("alone").commit_offsets([("alone", 0, 1)]).unwrap();
    let why = broker.bridge(&store, "alone").to_kafka("alone").move_group("alone").unwrap_err();
    assert!(why.to_string().contains("has not copied alone-0 up to offset 1. Start it"), "{why}");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_group_moves_although_either_side_was_compacted() {
    let broker = Broker::shared();
    let store = Store::in_memory().unwrap();
    store.create_topic("compacted", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    let eager = [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0")];
    broker.create("compacted", 1, &eager);
    let bridge = broker.bridge(&store, "compacted").to_kafka("compacted");
    for text in ["i=a j=b k=c l=d k=e", "m=f", "n=g"] {
        write(&store, "compacted", 0, text);
        copy(&bridge).unwrap();
    }
    while broker.values("compacted") != "a b d e f g" {}
    store.group("compacted").commit_offsets([("compacted", 0, 1)]).unwrap();
    bridge.move_group("compacted").unwrap();
    assert_eq!(broker.unread("compacted", "compacted"), "b d e f g");

    write(&store, "compacted", 0, "o=h m=i");
    copy(&bridge).unwrap();
    store.compact_now("compacted").unwrap();
    store.group("compacted").commit_offsets([("compacted", 0, 5)]).unwrap();
    bridge.move_group("compacted").unwrap();
    assert_eq!(broker.unread("compacted", "compacted"), "g h i");

    // Another producer replaces a record that the group has not read.
    broker.write("compacted", 0, "n=y");
    broker.write("compacted", 0, "p=z");
    while broker.values("compacted") != "a b d e h i y z" {}
    bridge.move_group("compacted").unwrap();
    assert_eq!(broker.unread("compacted", "compacted"), "a b d e h i y z");
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn encrypted_topics_are_copied_with_their_keys_and_not_without() {
    let broker = Broker::shared();
    let home = tempfile::tempdir().unwrap();
    let [data, vault, back, keys] = ["data", "vault", "back", "keys"].map(|name| home.path().join(name));
    std::fs::write(&keys, "2a".repeat(32) + "\n").unwrap();
    let with_key = || Store::options().keyring(Key::from_bytes([0x2a; 32]));
    let subjects = SubjectKeys::open(&with_key().open(&vault).unwrap()).unwrap();
    let store = Store::options().keyring(subjects.clone()).open(&data).unwrap();
    store.create_topic("secret", TopicConfig::keep_all().encrypted()).unwrap();
    write(&store, "secret", 0, "ada=nuts bob=fish cy=eggs");
    subjects.forget("bob").unwrap();

    let setting = format!("bootstrap.servers={}", broker.address);
    let run = |dir, more: &[&str]| bridge(dir, &[&["--name", "secret", "--set", &setting], more].concat());
    let keys = keys.to_str().unwrap();
    let vault = vault.to_str().unwrap();
    let why = fail(run(&data, &["--to-kafka", "secret"]));
    assert!(why.contains("--key-file"), "{why}");
    finish(run(&data, &["--to-kafka", "secret", "--key-file", keys, "--vault", vault]));
    assert_eq!(broker.values("secret"), "nuts null eggs");

    // The position and the move do not depend on values that are forgotten later.
    subjects.forget("cy").unwrap();
    store.group("secret").commit_offsets([("secret", 0, 1)]).unwrap();
    broker.bridge(&store, "secret").move_group("secret").unwrap();
    assert_eq!(broker.unread("secret", "secret"), "null eggs");

    finish(run(&back, &["--from-kafka", "secret", "--key-file", keys]));
    assert_eq!(text(&in_store(&with_key().open(&back).unwrap(), "secret")), "nuts null eggs");
    let file = std::fs::read(back.join("secret-0/00000000000000000000.log")).unwrap();
    assert!(!file.windows(4).any(|bytes| bytes == b"nuts"));
}
