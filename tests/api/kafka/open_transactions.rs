//! Transactions that a producer of a broker started and never ended. A store that opens the broker's
//! directory reports them, and `read_committed` consumers can get past them.

use logstead::admin::RecoveryEvent;
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, ConsumerConfig, IsolationLevel, Record, Store, TopicConfig};

use crate::common::manual_on;

const BROKER: &str = "/k/data";
const STORE: &str = "/s/data";

/// A batch of format 2 with one record of the key `k`, in a transaction of this producer if one is given.
fn batch(offset: i64, value: &str, producer: Option<i64>) -> Vec<u8> {
    const TRANSACTIONAL: i16 = 0x10;
    batch_with(if producer.is_some() { TRANSACTIONAL } else { 0 }, offset, value, producer)
}

fn batch_with(attributes: i16, offset: i64, value: &str, producer: Option<i64>) -> Vec<u8> {
    let mut record = vec![0, 0, 0, 2, b'k', (value.len() as u8) << 1];
    record.extend(value.as_bytes());
    record.push(0);
    let mut counted = attributes.to_be_bytes().to_vec();
    counted.extend(0_i32.to_be_bytes());
    counted.extend([1_700_000_000_000_i64.to_be_bytes(); 2].concat());
    counted.extend(producer.unwrap_or(-1).to_be_bytes());
    counted.extend(if producer.is_some() { 0_i16 } else { -1 }.to_be_bytes());
    counted.extend(if producer.is_some() { 0_i32 } else { -1 }.to_be_bytes());
    counted.extend(1_i32.to_be_bytes());
    counted.push((record.len() as u8) << 1);
    counted.extend(record);
    let mut batch = offset.to_be_bytes().to_vec();
    batch.extend((counted.len() as i32 + 9).to_be_bytes());
    batch.extend([0, 0, 0, 0, 2]);
    batch.extend(crc32c::crc32c(&counted).to_be_bytes());
    batch.extend(counted);
    batch
}

/// The directory of a broker with an open transaction in its second partition. `in_order`: the broker was
/// shut down cleanly.
fn broker(in_order: bool) -> SimDisk {
    let disk = SimDisk::in_memory();
    let plant = |name: &str, bytes: &[u8]| disk.write_file(format!("{BROKER}/{name}"), bytes).unwrap();
    plant("meta.properties", b"version=1\nnode.id=1\ncluster.id=5L6g3nShT-eMCtK--X86sw\n");
    plant("pay-0/00000000000000000000.log", &batch(0, "other", None));
    let log = [batch(0, "one", None), batch(1, "half done", Some(7)), batch(2, "three", None)].concat();
    plant("pay-1/00000000000000000000.log", &log);
    if in_order {
        plant(".kafka_cleanshutdown", br#"{"version":0,"brokerEpoch":3}"#);
    }
    disk
}

fn committed(store: &Store) -> Vec<String> {
    let config = ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
    let mut consumer = store.consumer_with(config).unwrap();
    consumer.assign([("pay", 1)]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let mut got = Vec::new();
    loop {
        let records = consumer.poll(std::time::Duration::ZERO).unwrap();
        if records.is_empty() {
            return got;
        }
        got.extend(records.iter().map(|r| String::from_utf8_lossy(r.value().unwrap()).into_owned()));
    }
}

/// Checks that `read_committed` consumers stop before the transaction, and continue when its records are
/// deleted.
fn goes_on_behind_the_transaction(store: &Store) {
    store
        .topic("pay")
        .unwrap()
        .partition(1)
        .unwrap()
        .append([Record::to("pay").value("four")], None, Acks::All)
        .unwrap();
    assert_eq!(committed(store), ["one"]);
    store.delete_records("pay", 1, 1).unwrap();
    assert!(committed(store).is_empty(), "its record is still there");
    store.delete_records("pay", 1, 2).unwrap();
    assert_eq!(committed(store), ["three", "four"]);
}

#[test]
fn opening_a_brokers_directory_reports_open_transactions() {
    for in_order in [false, true] {
        let disk = broker(in_order);
        let open = || manual_on(&disk).open(BROKER).unwrap();
        let store = open();
        let report = store.recovery_report();
        assert_eq!(report.clean, in_order);
        let found = report.partitions.iter().find(|found| found.partition == 1).unwrap();
        let open_transaction = RecoveryEvent::OpenTransaction { producer_id: 7, first_offset: 1 };
        assert_eq!((found.topic.as_str(), &found.events), ("pay", &vec![open_transaction]));
        assert!(
            report
                .to_string()
                .contains("pay-1: producer 7 never ended its transaction that starts at offset 1"),
            "{report}"
        );
        assert!(!report.partitions.iter().any(|found| found.partition == 0), "{report}");
        goes_on_behind_the_transaction(&store);
        store.close().unwrap();
        let store = open();
        assert_eq!(committed(&store), ["three", "four"]);
        assert!(store.recovery_report().partitions.is_empty(), "{}", store.recovery_report());
    }
}

#[test]
fn a_transaction_that_a_broker_has_left_open_can_be_aborted() {
    let disk = broker(true);
    let open = |dir: &str| manual_on(&disk).open(dir).unwrap();
    let taken = open(STORE);
    taken.take_from_broker(BROKER, "pay", TopicConfig::default().retention(None)).unwrap();
    for store in [open(BROKER), taken] {
        let left = store.transactions().unwrap();
        assert_eq!((left.len(), left[0].partitions[0].partition), (1, 1), "{left:?}");
        assert_eq!((left[0].age, left[0].timeout), (Some(std::time::Duration::ZERO), None));
        assert!(!store.abort_transaction("8").unwrap());
        assert!(store.abort_transaction(&left[0].transactional_id).unwrap());
        assert_eq!(committed(&store), ["one", "three"]);
        assert_eq!(store.transactions().unwrap(), []);
    }
}

#[test]
fn taking_a_topic_reports_open_transactions() {
    let disk = broker(true);
    let store = manual_on(&disk).open(STORE).unwrap();
    let taken = store.take_from_broker(BROKER, "pay", TopicConfig::default().retention(None)).unwrap();
    let open = taken.open_transaction.unwrap();
    let known = &store.describe_producers("pay", 1).unwrap()[0];
    assert_eq!((open.partition, open.first_offset, open.producer_id), (1, 1, known.producer_id));
    assert!(taken.to_string().contains("never ended its transaction that starts at offset 1"), "{taken}");
    goes_on_behind_the_transaction(&store);
}

#[test]
fn a_compaction_keeps_the_last_sequence_number_of_each_producer_of_a_broker() {
    // The first producer of a broker has the id 0.
    for producer in [0, 7] {
        let disk = broker(true);
        let log = [batch_with(0, 0, "replaced", Some(producer)), batch(1, "last", None)].concat();
        disk.write_file(format!("{BROKER}/pay-1/00000000000000000000.log"), log).unwrap();
        let open = || manual_on(&disk).open(BROKER).unwrap();
        let store = open();
        store.update_topic("pay", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
        store.compact_now("pay").unwrap();
        assert_eq!(committed(&store), ["last"]);
        store.close().unwrap();
        // Without snapshots, only the batches show what a producer has sent.
        for file in
            disk.files().iter().filter(|file| file.extension().is_some_and(|found| found == "snapshot"))
        {
            disk.delete_file(file).unwrap();
        }
        let known = open().describe_producers("pay", 1).unwrap();
        let sequences = Vec::from_iter(known.iter().map(|known| (known.producer_id, known.last_sequence)));
        assert_eq!(sequences, [(producer, 0)]);
    }
}
