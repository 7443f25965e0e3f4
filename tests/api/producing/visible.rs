//! Which records of transactions each way to read returns by default.

use std::time::Duration;

use logstead::reading::SharedRecord;
use logstead::testing::SimDisk;
use logstead::{IsolationLevel, Offset, Record, Records, Store, TopicConfig, Transaction};

/// The offsets of the records that `mixed` stores. The others are those of markers.
const PLAIN: Offset = 0;
const ABORTED: Offset = 1;
const OPEN: Offset = 3;
const COMMITTED: Offset = 4;

/// Returns the writable store, a read-only one, and the open transaction.
fn mixed() -> ([Store; 2], Transaction) {
    let options = Store::options().disk(&SimDisk::new(1));
    let store = options.clone().open("/data").unwrap();
    store.create_topic("t", TopicConfig::default().index_keys(true)).unwrap();
    let producer = store.producer().unwrap();
    let record = Record::to("t").key("k");
    let with_record = |offset| {
        let transaction = producer.begin().unwrap();
        assert_eq!(transaction.send(record).unwrap().wait().unwrap().offset, offset);
        transaction
    };
    producer.send_all([record]).unwrap();
    with_record(ABORTED).abort().unwrap();
    let open = with_record(OPEN);
    with_record(COMMITTED).commit().unwrap();
    store.sync().unwrap();
    ([store, options.open_read_only("/data").unwrap()], open)
}

fn offsets(records: &Records) -> Vec<Offset> {
    records.iter().map(|record| record.offset()).collect()
}

fn found(records: impl Iterator<Item = logstead::Result<SharedRecord>>) -> Vec<Offset> {
    records.map(|record| record.unwrap().offset()).collect()
}

#[test]
fn reads_that_a_program_continues_stop_before_an_open_transaction() {
    let (stores, _open) = mixed();
    for store in stores {
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        let mut consumer = store.group("g").consumer().unwrap();
        consumer.assign_all(["t"]).unwrap();
        assert_eq!(offsets(&consumer.poll(Duration::ZERO).unwrap()), [PLAIN]);
        assert_eq!(offsets(&partition.read(0, 1 << 20).unwrap()), [PLAIN]);
        assert_eq!(Vec::from_iter(partition.scan(0).flat_map(|records| offsets(&records.unwrap()))), [PLAIN]);
        assert_eq!(found(partition.range(..).unwrap()), [PLAIN]);
    }
}

#[test]
fn look_ups_pass_over_open_and_aborted_transactions() {
    let (stores, _open) = mixed();
    for store in stores {
        let topic = store.topic("t").unwrap();
        let partition = topic.partition(0).unwrap();
        // The second round takes the path for batches that were verified.
        for _ in 0..2 {
            let present = (0..=COMMITTED).filter(|offset| partition.get(*offset).unwrap().is_some());
            assert_eq!(Vec::from_iter(present), [PLAIN, COMMITTED]);
        }
        assert_eq!(offsets(&partition.last(2).unwrap()), [PLAIN, COMMITTED]);
        assert_eq!(found(partition.of_key("k", ..).unwrap()), [PLAIN, COMMITTED]);
        assert_eq!(found(topic.of_key("k", ..).unwrap()), [PLAIN, COMMITTED]);
        assert_eq!(topic.last_of("k").unwrap().unwrap().offset(), COMMITTED);
    }
}

#[test]
fn a_program_that_names_read_uncommitted_gets_all_records() {
    let ([store, _], _open) = mixed();
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    let partition = partition.isolation_level(IsolationLevel::ReadUncommitted);
    let all = [PLAIN, ABORTED, OPEN, COMMITTED];
    assert_eq!(offsets(&partition.read(0, 1 << 20).unwrap()), all);
    assert_eq!(offsets(&partition.last(9).unwrap()), all);
    assert_eq!(found(partition.of_key("k", ..).unwrap()), all);
}
