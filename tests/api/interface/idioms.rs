//! The conversions and iterators that Rust programs expect.

use std::io;
use std::time::Duration;

use logstead::{
    Acks, CleanupPolicy, ConsumerConfig, Durability, Error, ErrorKind, ProducerConfig, Record, RecordRef,
    Store, TopicConfig, header,
};
use serde_json::{from_str, from_value, json};

#[test]
fn an_error_keeps_its_text_and_kind_as_an_io_error() -> io::Result<()> {
    let ours = Store::in_memory()?.topic("t").unwrap_err();
    let error = io::Error::from(ours.clone());
    assert_eq!((error.kind(), error.to_string()), (io::ErrorKind::NotFound, ours.to_string()));
    assert!(matches!(error.downcast::<Error>()?.kind(), ErrorKind::UnknownTopic { .. }));
    Ok(())
}

#[test]
fn a_record_without_a_topic_is_stored_by_a_partition_and_refused_by_other_senders() -> logstead::Result<()> {
    let store = Store::in_memory()?;
    let partition = store.create_topic("t", TopicConfig::keep_all())?.partition(0)?;
    let record = Record::without_topic().value("v");
    partition.append([record], None, Acks::All)?;
    let mut writer = partition.writer(ProducerConfig::default())?;
    writer.send(record)?;
    writer.flush()?;

    let producer = store.producer()?;
    let refusals = [
        producer.send(record).unwrap_err(),
        producer.begin()?.send(record).unwrap_err(),
        store.timers("later")?.send_after("id", Duration::ZERO, record).unwrap_err(),
    ];
    for error in refusals {
        assert!(matches!(error.kind(), ErrorKind::UnknownTopic { .. }), "{error}");
        assert!(error.to_string().contains("Record::to"), "{error}");
    }
    assert_eq!(partition.try_log_end_offset()?, 2);
    Ok(())
}

#[test]
fn optional_keys_and_values_keep_null_and_empty_apart() -> logstead::Result<()> {
    let store = Store::in_memory()?;
    let partition = store.create_topic("t", TopicConfig::keep_all())?.partition(0)?;
    let filled = Record::without_topic().key("old").value("old");
    let cases: [Option<&[u8]>; 3] = [None, Some(b""), Some(b"new")];
    for key in cases {
        for value in cases {
            partition.append([filled.optional_key(key).optional_value(value)], None, Acks::All)?;
            let last = partition.last(1)?;
            let stored = last.iter().next().unwrap();
            assert_eq!(stored.key(), key);
            assert_eq!(stored.value(), value);
        }
    }
    Ok(())
}

#[test]
fn the_first_error_for_a_large_record_names_both_settings_that_it_needs() -> logstead::Result<()> {
    const LIMIT: usize = 3 << 20;
    let store = Store::in_memory()?;
    store.create_topic("t", TopicConfig::keep_all())?;
    let value = vec![0; 2 << 20];
    let record = Record::to("t").value(&value);
    let text = store.producer()?.send(record).unwrap_err().to_string();
    assert!(text.contains("max.request.size") && text.contains("max.message.bytes"), "{text}");

    store.update_topic("t", TopicConfig::default().max_message_bytes(LIMIT))?;
    store.producer_with(ProducerConfig::default().max_request_size(LIMIT))?.send(record)?.wait()?;
    Ok(())
}

#[test]
fn computed_records_are_read_back_borrowed_or_owned() -> logstead::Result<()> {
    let store = Store::in_memory()?;
    let (topic, producer) =
        (store.create_topic("t", TopicConfig::keep_all().partitions(2))?, store.producer()?);
    let send = |n: i32| producer.send(Record::to("t").partition(n % 2).key("k").value(&n.to_string()));
    assert_eq!(producer.wait_all((0..6).map(send))?.len(), 6);
    let txn = producer.begin()?;
    txn.send(Record::to("t").partition(0).value("a marker follows"))?;
    txn.commit()?;
    assert!(producer.wait_all([6, 7, -1, 8].into_iter().map(send)).is_err());
    producer.flush()?;

    let mut lens = Vec::new();
    for partition in topic.iter_partitions() {
        let records = partition.read(1, 1 << 20)?;
        // Existing programs get borrowed records from this call.
        let borrowed: Vec<RecordRef<'_>> = records.into_iter().collect();
        let (owned, mut iter) = (Vec::from_iter(records.clone().into_shared()), records.iter());
        lens.push((iter.len(), iter.next().map(|_| iter.len()), owned.len()));
        for (a, b) in borrowed.iter().zip(&owned) {
            assert_eq!((a.topic(), a.partition(), a.offset()), (b.topic(), b.partition(), b.offset()));
            assert_eq!((a.key(), a.value(), a.timestamp_ms()), (b.key(), b.value(), b.timestamp_ms()));
        }
    }
    assert_eq!(lens, [(4, Some(3), 4), (3, Some(2), 3)]);
    Ok(())
}

#[test]
fn a_loop_borrows_the_headers_of_an_owned_record() -> logstead::Result<()> {
    let store = Store::in_memory()?;
    let partition = store.create_topic("t", TopicConfig::keep_all())?.partition(0)?;
    let sent = [header("by", "shop"), header("for", "ada")];
    partition.append([Record::to("t"), Record::to("t").headers(&sent)], None, Acks::All)?;
    let owned = partition.get(1)?.unwrap();
    let mut read = Vec::new();
    for header in &owned.headers() {
        read.push(header);
    }
    assert_eq!(read, sent);
    Ok(())
}

/// The compiler checks this.
#[test]
fn handles_can_be_shared_and_readers_can_move_to_another_thread() {
    use logstead::events::{Events, Subscription, TypedView};

    fn shared<T: Clone + Send + Sync>() {}
    fn movable<T: Send>() {}
    shared::<(Store, logstead::Topic, logstead::Partition, logstead::Producer, logstead::Group)>();
    shared::<(logstead::timers::Timers, Events, TypedView<String, u32>)>();
    movable::<(logstead::Consumer, logstead::Transaction, Subscription, logstead::Records)>();
}

#[test]
fn the_default_cleanup_policy_is_that_of_a_default_topic() {
    assert_eq!(CleanupPolicy::default(), CleanupPolicy::DELETE);
    assert_eq!(CleanupPolicy::default(), TopicConfig::default().get_cleanup_policy());
}

#[test]
fn settings_are_read_from_a_file_under_their_names_in_kafka() {
    let file = json!({"num.partitions": 4, "retention": {"ms": -1}, "cleanup.policy": ["compact", "delete"]});
    let properties = [("num.partitions", "4"), ("retention.ms", "-1"), ("cleanup.policy", "compact,delete")];
    assert_eq!(from_value::<TopicConfig>(file).unwrap(), TopicConfig::from_properties(properties).unwrap());
    let producer: ProducerConfig = from_value(json!({"acks": 1})).unwrap();
    assert_eq!(format!("{producer:?}"), format!("{:?}", ProducerConfig::default().acks(Acks::Leader)));
    let consumer: ConsumerConfig = from_value(json!({"check.crcs": false})).unwrap();
    assert_eq!(format!("{consumer:?}"), format!("{:?}", ConsumerConfig::default().check_crcs(false)));
    for (file, reason) in [
        (r#"{"retension.ms": 1}"#, "retension.ms"),
        (r#"{"flush.ms": 0}"#, "at least 1"),
        (r#"{"flush.ms": null}"#, "for flush.ms"),
        (r#"{"flush.ms": 1, "flush": {"ms": 2}}"#, "twice"),
        (r#"{"cleanup.policy": ["a,b"]}"#, "comma"),
        ("7", "a map of settings"),
    ] {
        let error = from_str::<TopicConfig>(file).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(["0", "-1", "2"].map(|text| text.parse().ok()), [Some(Acks::None), Some(Acks::All), None]);
    assert_eq!(["page-cache", "ssd"].map(|text| text.parse().ok()), [Some(Durability::PageCache), None]);
}
