//! A read that depends on the outcome of a transaction gives the right records or an error, whichever read of the disk
//! has failed or was wrong before.

use std::time::Duration;

use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{CleanupPolicy, Record, Result, Store, TopicConfig, Transaction};

use crate::common::manual_on;
use crate::common::search::position_of;

const SEGMENT: &str = "/s/t-0/00000000000000000000.log";

/// Returns a store whose topic has the value `old`, and after it `new` in a transaction.
fn with_transaction(disk: &SimDisk) -> (Store, Transaction) {
    let store = manual_on(disk).open("/s").unwrap();
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
    store.create_topic("t", config).unwrap();
    send(&store, "k", "old");
    let transaction = store.producer().unwrap().begin().unwrap();
    transaction.send(Record::to("t").key("k").value("new")).unwrap().wait().unwrap();
    (store, transaction)
}

fn send(store: &Store, key: &str, value: &str) {
    store.producer().unwrap().send_all([Record::to("t").key(key).value(value)]).unwrap();
}

fn values(store: &Store) -> Result<Vec<String>> {
    let records = store.topic("t")?.partition(0)?.range(..)?;
    records.map(|record| Ok(String::from_utf8_lossy(record?.value().unwrap()).into_owned())).collect()
}

/// Calls `work` while the disk returns a wrong bit in the record of the transaction.
fn with_wrong_bit<T>(disk: &SimDisk, work: impl FnOnce() -> T) -> T {
    let position = position_of(&disk.read_file(SEGMENT).unwrap(), "new").unwrap();
    disk.rot(SEGMENT, position as u64, 1).unwrap();
    let result = work();
    disk.rot(SEGMENT, position as u64, 1).unwrap();
    result
}

#[test]
fn a_transaction_that_a_recovery_could_not_read_is_aborted_all_the_same() {
    let disk = SimDisk::new(1);
    let (store, _unfinished) = with_transaction(&disk);
    send(&store, "other", "later");
    let disk = disk.kill();
    let store = with_wrong_bit(&disk, || manual_on(&disk).open("/s").unwrap());
    assert_eq!(values(&store).unwrap(), ["old", "later"]);
    store.close().unwrap();
    assert_eq!(values(&manual_on(&disk).open("/s").unwrap()).unwrap(), ["old", "later"]);
}

#[test]
fn a_transaction_that_neither_a_recovery_nor_its_state_has_shown_never_counts_as_committed() {
    for rolls in [false, true] {
        let disk = SimDisk::new(1);
        let (store, _unfinished) = with_transaction(&disk);
        send(&store, "other", "later");
        let disk = disk.kill();
        // A power cut can take the record that says that a transaction has begun.
        disk.write_file("/s/__transaction_state-0/00000000000000000000.log", []).unwrap();
        let store = with_wrong_bit(&disk, || manual_on(&disk).open("/s").unwrap());
        if rolls {
            store.update_topic("t", TopicConfig::default().segment_bytes(100)).unwrap();
            send(&store, "other", "last");
        }
        store.close().unwrap();
        let store = manual_on(&disk).open("/s").unwrap();
        let _refused = store.compact_now("t");
        assert!(values(&store).ok().is_none_or(|values| !values.contains(&"new".to_owned())));
    }
}

#[test]
fn a_wrong_read_changes_no_outcome_for_later_reads_and_compactions() {
    for is_committed in [false, true] {
        let disk = SimDisk::new(1);
        let (store, transaction) = with_transaction(&disk);
        if is_committed { transaction.commit() } else { transaction.abort() }.unwrap();
        send(&store, "other", "later");
        store.close().unwrap();
        let expected: &[&str] = if is_committed { &["old", "new", "later"] } else { &["old", "later"] };

        let reader = manual_on(&disk).open_read_only("/s").unwrap();
        with_wrong_bit(&disk, || values(&reader).unwrap_err());
        assert_eq!(values(&reader).unwrap(), expected);

        let writer = manual_on(&disk).open("/s").unwrap();
        with_wrong_bit(&disk, || writer.topic("t").unwrap().last_of("k").map(drop).unwrap_or(()));
        writer.compact_now("t").unwrap();
        assert_eq!(values(&writer).unwrap(), expected[expected.len() - 2..]);
    }
}

#[test]
fn after_a_failed_read_no_reader_lacks_an_acknowledged_transaction_without_an_error() {
    let disk = SimDisk::new(1);
    let (_store, transaction) = with_transaction(&disk);
    transaction.commit().unwrap();
    let check = |store: &Store, failed_read: u64| {
        let Ok(topic) = store.topic("t") else { return };
        let by_key = topic.last_of("k").map(|last| last.is_some_and(|last| last.value() == Some(b"new")));
        let by_range = values(store).map(|values| values == ["old", "new"]);
        assert!(by_key.unwrap_or(true) && by_range.unwrap_or(true), "read {failed_read}");
    };
    for failed_read in 1..50 {
        let crashed = disk.crash(0);
        let reader = manual_on(&crashed).open_read_only("/s").unwrap();
        crashed.fail_nth(FaultOp::Read, failed_read, FaultKind::Io, false);
        check(&reader, failed_read);

        let crashed = disk.crash(0);
        crashed.fail_nth(FaultOp::Read, failed_read, FaultKind::Io, false);
        if let Ok(writer) = manual_on(&crashed).open("/s") {
            crashed.clear_faults();
            check(&writer, failed_read);
        }
    }
}

#[test]
fn a_read_only_store_finds_the_first_transaction_of_its_writer_at_once() {
    let disk = SimDisk::new(1);
    let writer = manual_on(&disk).open("/s").unwrap();
    writer.create_topic("t", TopicConfig::default().partitions(2)).unwrap();
    writer.producer().unwrap().send_all([Record::to("t").partition(1).value("plain")]).unwrap();
    let reader = manual_on(&disk).open_read_only("/s").unwrap();
    let mut consumer = reader.consumer().unwrap();
    consumer.assign_all(["t"]).unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());

    let transaction = writer.producer().unwrap().begin().unwrap();
    transaction.send(Record::to("t").partition(0).value("new")).unwrap();
    transaction.commit().unwrap();
    assert_eq!(values(&reader).unwrap(), ["new"]);
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().len(), 1);
}
