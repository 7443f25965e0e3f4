//! Consumer groups and Kafka: Kafka's classes decode the commits that logstead wrote, and logstead continues
//! the groups of real brokers.
//!
//! The test needs Kafka's classes, see `tests/kafka/support/oracle.rs`, and prints a message when it skips.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use logstead::groups::OffsetAndMetadata;
use logstead::{AutoOffsetReset, Consumer, ConsumerConfig, Record, Store, TopicConfig};
use serde_json::Value;

use crate::common::start_pool;
use crate::support::oracle::{Oracle, unpacked};

/// Copies the offsets topic of a store that may be in use. The file of the newest segment can end with zeros,
/// which Kafka removes in a recovery, but which are an error for its tools.
fn copy_offsets(from: &Path, to: &Path) {
    for dir in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        if !dir.file_name().to_str().unwrap().starts_with("__consumer_offsets-") {
            continue;
        }
        let to = to.join(dir.file_name());
        std::fs::create_dir(&to).unwrap();
        for file in std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
            let mut bytes = std::fs::read(file.path()).unwrap();
            if file.path().extension().is_some_and(|extension| extension == "log") {
                let len = |at: usize| u32::from_be_bytes(bytes[at + 8..at + 12].try_into().unwrap()) as usize;
                let mut end = 0;
                while end < bytes.len() && len(end) > 0 {
                    end += 12 + len(end);
                }
                bytes.truncate(end);
            }
            std::fs::write(to.join(file.file_name()), bytes).unwrap();
        }
    }
}

/// The output of `oracle.sh offsets` for a store, only lines of one type.
fn offsets(oracle: &Oracle, dir: &Path, what: &str) -> Vec<Value> {
    let copy = tempfile::tempdir().unwrap();
    copy_offsets(dir, copy.path());
    let lines = oracle.ask(["offsets"], &[copy.path().to_owned()]);
    let lines = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.filter(|line| line["type"] == what).collect()
}

fn member(store: &Store, group: &str, topic: &str) -> Consumer {
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
    let mut consumer = store.group(group).consumer_with(config).unwrap();
    consumer.subscribe([topic]).unwrap();
    consumer
}

type Committed = BTreeMap<(String, String, i64), (i64, i64, String)>;

/// The committed offsets by group, topic and partition, as Kafka's admin clients or record schemas return
/// them.
fn committed<'l>(lines: impl IntoIterator<Item = &'l Value>) -> Committed {
    let of = |line: &Value| {
        let text = |name: &str| line[name].as_str().unwrap().to_owned();
        let number = |name: &str| line[name].as_i64();
        let epoch = number("leader_epoch").or(number("leaderEpoch")).unwrap();
        let place = (text("group"), text("topic"), number("partition").unwrap());
        (place, (number("offset").unwrap(), epoch, text("metadata")))
    };
    lines.into_iter().map(of).collect()
}

fn ours(store: &Store) -> Committed {
    let mut all = Committed::new();
    for group in store.group_names().unwrap() {
        for (at, c) in store.group(&group).committed().unwrap() {
            let place = (group.clone(), at.topic.to_string(), at.partition.into());
            all.insert(place, (c.offset, c.leader_epoch.unwrap_or(-1).into(), c.metadata));
        }
    }
    all
}

const BROKERS: [&str; 4] = ["broker-3.9-clean", "broker-3.9-kill9", "broker-4.x-clean", "broker-4.x-kill9"];

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn groups_of_a_real_broker_continue_at_their_committed_offsets() {
    for broker in BROKERS {
        let home = tempfile::tempdir().unwrap();
        let home = unpacked(&format!("{broker}.tar.zst"), home.path());
        let expected = std::fs::read_to_string(home.join("expected.jsonl")).unwrap();
        let expected: Vec<Value> = expected.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let theirs = committed(expected.iter().filter(|line| line["type"] == "committed"));
        assert!(theirs.keys().any(|(group, ..)| group == "g-txn"), "transactions are among them");
        let read_only = Store::open_read_only(home.join("data")).unwrap();
        assert_eq!(ours(&read_only), theirs, "{broker}, read-only");

        let store = Store::open(home.join("data")).unwrap();
        assert_eq!(ours(&store), theirs, "{broker}");
        // N19: the last transaction of `g-txn` was aborted, so its commit does not count.
        for group in ["g-classic", "g-simple", "g-txn"] {
            let (_, (offset, ..)) = theirs.iter().find(|((g, t, _), _)| g == group && t == "codecs").unwrap();
            let mut consumer = member(&store, group, "codecs");
            let records = consumer.poll(Duration::ZERO).unwrap();
            let end = store.topic("codecs").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
            assert_eq!(
                records.iter().next().map(|r| r.offset()),
                Some(*offset).filter(|o| *o < end),
                "{group}"
            );
            consumer.seek_to_end().unwrap();
            consumer.commit().unwrap();
            let lag = store.group(group).lag().unwrap();
            let of_codecs = lag.partitions.iter().find(|lag| &*lag.partition.topic == "codecs").unwrap();
            assert_eq!((of_codecs.committed, of_codecs.lag), (Some(end), 0));
            consumer.close().unwrap();
        }
        let (all, names) = (ours(&store), store.group_names().unwrap());
        assert!(!names.iter().any(|name| name == "g-deleted"), "{names:?}");
        store.close().unwrap();
        // This starts Kafka's classes, so it is done for one broker only.
        let Some(oracle) = (broker == "broker-4.x-clean").then(Oracle::find) else { continue };
        let decoded = committed(&offsets(&oracle, &home.join("data"), "committed"));
        assert_eq!(decoded, all, "{broker}: Kafka reads on in what we wrote behind it");
    }
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn kafkas_schemas_decode_what_our_groups_wrote() {
    let oracle = Oracle::find();
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let store = Store::open(&dir).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().partitions(4)).unwrap();
    for p in 0..4 {
        let records = (0..10).map(|_| Record::to(&topic).value("v"));
        topic.partition(p).unwrap().append(records, None, logstead::Acks::All).unwrap();
    }
    let billing = store.group("billing");
    let config = ConsumerConfig::default().group_instance_id("größe-1").client_id("host-a");
    let mut static_member = billing.consumer_with(config).unwrap();
    static_member.subscribe(["t"]).unwrap();
    let mut dynamic = member(&store, "billing", "t");
    for _ in 0..2 {
        static_member.poll(Duration::ZERO).unwrap().iter().for_each(drop);
        dynamic.poll(Duration::ZERO).unwrap().iter().for_each(drop);
    }
    let own = static_member.assignment().next().unwrap().1;
    static_member.commit_offsets([("t", own, OffsetAndMetadata::from(3).metadata("grün"))]).unwrap();
    dynamic.commit().unwrap();
    store.group("deleted").commit_offsets([("t", 0, 1)]).unwrap();
    store.group("deleted").delete().unwrap();
    let epoch = billing.describe().unwrap().epoch;
    let mut expected = ours(&store);
    assert!(expected.len() >= 2);
    // Kafka also shows where the group has begun in a partition without a commit.
    for (_, partition) in static_member.assignment().filter(|(_, partition)| *partition != own) {
        expected.insert(("billing".into(), "t".into(), partition.into()), (0, -1, "logstead:start".into()));
    }
    // The files are read while the members are active, so they are in the same state as after a crash.
    assert_eq!(committed(&offsets(&oracle, &dir, "committed")), expected);
    let groups = offsets(&oracle, &dir, "group_record");
    assert!(groups.iter().all(|line| line.get("error").is_none()), "{groups:#?}");
    let group = groups.iter().rfind(|line| line["key_version"] == 2).unwrap();
    assert_eq!(group["value_version"], 3);
    let inner =
        |value: &Value| if value.get("data").is_some() { value["data"].clone() } else { value.clone() };
    let (key, value) = (inner(&group["key"]), inner(&group["value"]));
    assert_eq!(key["group"], "billing");
    assert_eq!(
        (&value["protocolType"], &value["protocol"]),
        (&"consumer".into(), &"cooperative-sticky".into())
    );
    assert_eq!(value["generation"], epoch);
    let members = value["members"].as_array().unwrap();
    assert_eq!(members.len(), 2, "{value:#}");
    let first = members.iter().find(|member| member["groupInstanceId"] == "größe-1").unwrap();
    assert_eq!((&first["clientId"], &first["rebalanceTimeout"]), (&"host-a".into(), &300_000.into()));
    assert!(members.iter().all(|member| !member["assignment"].is_null()));

    static_member.close().unwrap();
    dynamic.close().unwrap();
    store.close().unwrap();
    assert_eq!(committed(&offsets(&oracle, &dir, "committed")), expected);
    let verdict = &oracle.judge(&["--strict"], &[dir])[0];
    assert_eq!(verdict["ok"], true, "{verdict:#}");
}

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn kafkas_schemas_decode_offsets_that_never_expire() {
    let oracle = Oracle::find();
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let store = Store::open(&dir).unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    store.producer().unwrap().send_all(["a", "b"].map(|value| Record::to("t").value(value))).unwrap();
    let pool = start_pool(&store.group("pool"), ["t"], 1, |_| Ok(())).unwrap();
    assert!(pool.wait_caught_up(Duration::from_secs(60)).unwrap());
    pool.stop().unwrap();
    store.group("pool").commit_offsets([("t", 0, OffsetAndMetadata::from(1).metadata("reset"))]).unwrap();
    let decoded = &offsets(&oracle, &dir, "committed")[0];
    assert_eq!((&decoded["offset"], &decoded["metadata"]), (&1.into(), &"reset".into()), "{decoded}");
    assert_eq!(decoded["expireTimestamp"], i64::MAX, "{decoded}");
}
