//! Sending, and transactions.

use super::*;
use crate::error::Consequence;
use crate::message::{self, Header};
use crate::partitioner::Hash;

#[test]
fn a_message_counts_against_the_queue_until_its_report_is_handled() {
    let bench = Bench::new(1);
    let client = bench.producer(&[("queue.buffering.max.messages", "1")]);
    let before = message::now().as_millis() as i64;
    client.send(b"first").unwrap();
    let Some(Event::Reports(reports)) = client.poll(&client.base.main, soon()) else { panic!("no report") };
    assert!(reports.messages[0].timestamp.ms() >= Some(before));
    assert_eq!(Code::of(&client.send(b"second")), Code::_QUEUE_FULL);
    drop(reports);
    client.send(b"second").unwrap();
    assert_eq!(client.reports(1)[0].offset, 1);
}

#[test]
fn without_a_store_messages_time_out_and_the_first_error_says_why() {
    let client = start(Kind::Producer, "no-store", &[("message.timeout.ms", "1")]).unwrap();
    client.warn_about_settings();
    let Some(Event::Error(error)) = client.poll(&client.base.main, Deadline::Now) else { panic!("no error") };
    assert!(error.code == Code::_ALL_BROKERS_DOWN && error.text.contains("has no network"));
    client.send(b"lost").unwrap();
    assert_eq!(codes(&client.reports(1)), [Code::_MSG_TIMED_OUT]);
}

#[test]
fn a_full_store_fails_messages_with_its_reason_and_takes_them_again_later() {
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench::on(Store::options().max_store_bytes(4 << 20).open(dir.path()).unwrap(), 1);
    bench.store.update_topic("t", TopicConfig::keep_all()).unwrap();
    let client = bench.producer(&[("enable.idempotence", "true"), ("linger.ms", "0")]);
    let send = || {
        client.send(&vec![0; 500_000]).unwrap();
        client.reports(1).remove(0)
    };
    let stored = (0..100).take_while(|_| send().error().is_none()).count() as i64;
    assert_eq!(codes(&[send()]), [Code::KAFKA_STORAGE_ERROR]);
    assert!(
        matches!(client.base.logs.pop(), Ok(Event::Log { text, .. }) if text.contains("max_store_bytes"))
    );
    bench.store.delete_records("t", 0, stored).unwrap();
    assert_eq!(send().offset, stored);
}

#[test]
fn a_message_that_cannot_be_stored_as_it_is_fails_alone() {
    let bench = Bench::new(1);
    let client = bench.producer(&[("linger.ms", "60000")]);
    let topic = client.base.topic("t", None);
    let odd = Message { headers: vec![Header::new(b"\xff", None)], ..Message::new(Arc::clone(&topic), 0) };
    for message in [odd, Message::new(Arc::clone(&topic), -7), Message::new(topic, 0)] {
        client.sender().produce(message, Deadline::Now).unwrap();
    }
    client.sender().hurry();
    assert_eq!(codes(&client.reports(3)), [Code::INVALID_RECORD, Code::_UNKNOWN_PARTITION, Code::NO_ERROR]);
}

#[test]
fn a_transaction_with_a_purged_message_cannot_be_committed() {
    let bench = Bench::new(1);
    let client = bench.producer(&[("transactional.id", "p"), ("linger.ms", "50000")]);
    let producer = client.sender();
    producer.init_transactions().unwrap();
    producer.begin_transaction().unwrap();
    client.send(b"purged").unwrap();
    producer.purge();
    assert_eq!(codes(&client.reports(1)), [Code::_PURGE_QUEUE]);
    let refused = producer.commit_transaction(soon(), || true).unwrap_err();
    assert_eq!(refused.consequence, Consequence::AbortTransaction);
    producer.abort_transaction(soon(), || true).unwrap();

    producer.begin_transaction().unwrap();
    client.send(b"kept").unwrap();
    assert_eq!(producer.commit_transaction(soon(), || false).unwrap_err().consequence, Consequence::Retry);
    producer.commit_transaction(soon(), || true).unwrap();
    let reader = bench.consumer(&[]);
    reader.assign(0);
    assert_eq!(reader.record().value.unwrap(), b"kept");
}

#[test]
fn murmur2_puts_keys_where_the_store_looks_for_them() {
    let topic = Bench::new(7).store.topic("t").unwrap();
    for len in 0..40 {
        let key: Vec<u8> = (0..len).map(|at: u8| at.wrapping_mul(97) ^ len).collect();
        assert_eq!(Partitioner::WithKey(Hash::Murmur2).of_key(Some(&key), 7), topic.partition_for_key(&key));
    }
}

#[test]
fn a_transaction_that_has_timed_out_fences_its_producer() {
    let bench = Bench::new(1);
    let clients = ["commits", "aborts", "sends"].map(|id| {
        let client = bench.producer(&[("transactional.id", id), ("transaction.timeout.ms", "1000")]);
        client.sender().init_transactions().unwrap();
        client.sender().begin_transaction().unwrap();
        client.send(b"late").unwrap();
        assert!(client.sender().wait_until_written(soon()));
        client
    });
    // This record can be read when all three are aborted.
    bench.fill(1);
    let reader = bench.consumer(&[]);
    reader.assign(0);
    assert_eq!(reader.record().value.unwrap(), b"value");

    let _ = clients[2].send(b"later");
    for (at, client) in clients.iter().enumerate() {
        let end = if at == 1 { Producer::abort_transaction } else { Producer::commit_transaction };
        let error = end(client.sender(), soon(), || true).unwrap_err();
        assert_eq!((error.code, error.consequence), (Code::_FENCED, Consequence::Fatal), "{at}");
        assert_eq!(client.sender().begin_transaction(), Err(error));
    }
}

#[test]
fn a_producer_that_was_replaced_cannot_abort() {
    let bench = Bench::new(1);
    let [old, new] = [(); 2].map(|()| bench.producer(&[("transactional.id", "p")]));
    old.sender().init_transactions().unwrap();
    old.sender().begin_transaction().unwrap();
    old.send(b"value").unwrap();
    old.reports(1);
    new.sender().init_transactions().unwrap();
    let error = old.sender().abort_transaction(soon(), || true).unwrap_err();
    assert_eq!((error.code, error.consequence), (Code::_FENCED, Consequence::Fatal));
}

#[test]
fn settings_that_fail_on_a_cluster_fail_here() {
    let bench = Bench::new(1);
    let idempotent = ("enable.idempotence", "true");
    for (kind, settings) in [
        (Kind::Producer, [idempotent, ("max.in.flight", "6")]),
        (Kind::Producer, [idempotent, ("retries", "0")]),
        (Kind::Producer, [("enable.idempotence", "false"), ("enable.gapless.guarantee", "true")]),
        (Kind::Producer, [("security.protocol", "sasl_ssl"), ("sasl.mechanisms", "NOPE")]),
        (Kind::Producer, [("security.protocol", "sasl_ssl"), ("sasl.mechanisms", "PLAIN")]),
        (Kind::Consumer, [("client.id", "without a group"), ("max.poll.interval.ms", "1000")]),
        (Kind::Consumer, [("group.id", "g"), ("fetch.max.bytes", "1000")]),
    ] {
        assert_eq!(Code::of(&start(kind, &bench.address, &settings)), Code::_INVALID_ARG, "{settings:?}");
    }
    let slow = bench.producer(&[("transactional.id", "p"), ("transaction.timeout.ms", "900001")]);
    assert_eq!(Code::of(&slow.sender().init_transactions()), Code::INVALID_TRANSACTION_TIMEOUT);
    let small = bench.producer(&[("queue.buffering.max.kbytes", "1")]);
    assert_eq!(Code::of(&small.send(&[0; 2_000])), Code::_QUEUE_FULL);
    let replicated = bench.producer(&[("acks", "2")]);
    replicated.send(b"value").unwrap();
    assert_eq!(codes(&replicated.reports(1)), [Code::INVALID_REQUIRED_ACKS]);
    assert_eq!(
        bench.subscribed(&[("session.timeout.ms", "5999")]).error().code,
        Code::INVALID_SESSION_TIMEOUT
    );
}
