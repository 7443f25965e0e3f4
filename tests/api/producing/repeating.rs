//! A program that follows the answers of `Error::is_retriable` and `Producer::last_offset` stores nothing twice.

use std::time::Duration;

use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Error, ErrorKind, Producer, ProducerConfig, Record, Result, Store, TopicConfig};

use crate::common::{after_power_cut, manual_on};
use crate::tasks::block_on;

fn open(disk: &SimDisk) -> Store {
    let store = manual_on(disk).open("/s").unwrap();
    for topic in ["t", "u"] {
        store.open_topic(topic, TopicConfig::default()).unwrap();
    }
    store
}

fn record() -> Record<'static> {
    Record::to("t").value("v")
}

#[test]
fn a_timeout_is_not_retriable() {
    assert!(!Error::from(ErrorKind::TimedOut { waited: Duration::ZERO }).is_retriable());
}

#[test]
fn send_all_is_retriable_only_if_it_has_stored_nothing() {
    let store = open(&SimDisk::new(1));
    store.create_topic("q", TopicConfig::queue_for("g", 100_000)).unwrap();
    let producer = store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    let jobs = [Record::to("q").value(&[0; 60_000]); 2];
    let after_one = producer.send_all(jobs).unwrap_err();
    assert!(after_one.is_full() && !after_one.is_retriable(), "{after_one}");
    let after_none = producer.send_all(jobs).unwrap_err();
    assert!(after_none.is_full() && after_none.is_retriable(), "{after_none}");
}

fn named(store: &Store, name: &str) -> Producer {
    store.producer_with(ProducerConfig::default().producer_name(name)).unwrap()
}

fn commit(producer: &Producer) -> Result<()> {
    let transaction = producer.begin()?;
    transaction.send(record())?;
    transaction.commit()
}

fn is_unknown(store: &Store) -> bool {
    let last = named(store, "import").last_offset("t", 0);
    last.is_err_and(|error| error.to_string().contains("transactions in this topic"))
}

#[test]
fn last_offset_is_an_error_in_the_topics_of_committed_transactions_and_only_there() {
    let store = open(&SimDisk::new(1));
    let producer = named(&store, "import");
    producer.send(Record::to("u").value("v")).unwrap().wait().unwrap();
    let aborted = producer.begin().unwrap();
    aborted.send(record()).unwrap();
    aborted.abort().unwrap();
    assert_eq!(producer.last_offset("t", 0).unwrap(), None);

    let awaited = producer.begin().unwrap();
    awaited.send(record()).unwrap();
    block_on(awaited.commit_async()).unwrap();
    assert!(is_unknown(&store));
    assert_eq!(named(&store, "import").last_offset("u", 0).unwrap(), Some(0));
    assert_eq!(named(&store, "other").last_offset("t", 0).unwrap(), None);
    store.forget_producer("import").unwrap();
    assert_eq!(named(&store, "import").last_offset("t", 0).unwrap(), None);
}

#[test]
fn last_offset_forgets_the_transactions_of_a_deleted_topic() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let producer = named(&store, "import");
    commit(&producer).unwrap();
    store.delete_topic("t").unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    let elsewhere = producer.begin().unwrap();
    elsewhere.send(Record::to("u").value("v")).unwrap();
    elsewhere.commit().unwrap();
    assert!(!is_unknown(&open(&after_power_cut(&disk))));
    assert!(!is_unknown(&store));
}

#[test]
fn last_offset_knows_of_transactions_after_a_power_cut_a_lost_file_and_in_a_checkpoint() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    commit(&named(&store, "import")).unwrap();
    assert!(is_unknown(&open(&after_power_cut(&disk))));
    let damaged = after_power_cut(&disk);
    damaged.delete_file("/s/logstead-producers").unwrap();
    assert!(is_unknown(&open(&damaged)));
    store.checkpoint("/copy").unwrap();
    assert!(is_unknown(&Store::options().disk(&disk).open("/copy").unwrap()));
}

#[test]
fn a_transaction_that_cannot_be_noted_for_last_offset_is_aborted_and_the_next_one_is_noted() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    commit(&store.producer().unwrap()).unwrap();
    let producer = named(&store, "import");
    disk.fail_nth(FaultOp::Rename, 0, FaultKind::Io, true);
    commit(&producer).unwrap_err();
    disk.clear_faults();
    assert_eq!(producer.last_offset("t", 0).unwrap(), None);
    commit(&producer).unwrap();
    assert!(is_unknown(&open(&after_power_cut(&disk))));
}

#[test]
fn each_receipt_of_send_all_has_the_offset_and_the_time_of_its_own_record() {
    const TIMES: [i64; 4] = [5, 7, 1 << 40, 6];
    for (acks, offsets) in [(logstead::Acks::All, [1, 2, 3, 4]), (logstead::Acks::None, [-1; 4])] {
        let store = Store::in_memory().unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let config = ProducerConfig::default().acks(acks).linger(std::time::Duration::from_secs(60));
        let producer = store.producer_with(config).unwrap();
        // The records of the call do not begin their batch.
        producer.send(Record::to("t").timestamp_ms(1)).unwrap();
        let receipts = producer.send_all(TIMES.map(|time| Record::to("t").timestamp_ms(time))).unwrap();
        assert_eq!(Vec::from_iter(receipts.iter().map(|receipt| receipt.offset)), offsets);
        assert_eq!(Vec::from_iter(receipts.iter().map(|receipt| receipt.timestamp_ms)), TIMES);
    }
}

#[test]
fn no_call_that_reports_dropped_records_is_retriable() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let producer = store.producer().unwrap();
    producer.send_all([record()]).unwrap();
    for _ in 0..10 {
        producer.send(Record::to("t").value(&[0; 1_000])).unwrap();
    }
    disk.set_capacity(Some(disk.used_bytes()));
    for error in [store.sync().unwrap_err(), producer.flush().unwrap_err()] {
        assert!(error.is_full() && !error.is_retriable(), "{error}");
        assert!(!error.to_string().contains("repeat the call"), "{error}");
    }
}
