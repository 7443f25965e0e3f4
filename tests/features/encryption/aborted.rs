//! Tests of reads during which the log changes.

use std::sync::Mutex;

use logstead::encryption::Key;
use logstead::testing::{FaultOp, SimDisk};
use logstead::{Acks, ErrorKind, IsolationLevel, Record, Store, TopicConfig};

#[test]
fn a_read_whose_segment_is_deleted_meanwhile_returns_no_aborted_record() {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).keyring(Key::random().unwrap()).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    let partition = topic.partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    partition.append([Record::to(&topic).value("first")], None, Acks::All).unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    txn.send(Record::to(&topic).value("aborted")).unwrap().wait().unwrap();
    txn.abort().unwrap();
    partition.append([Record::to(&topic).value("last")], None, Acks::All).unwrap();
    assert_eq!(partition.read(0, 1 << 20).unwrap().len(), 2);

    // All records are deleted when this thread begins to read the segment.
    let deleting = Mutex::new(Some(store.clone()));
    let reader = std::thread::current().id();
    disk.observe(move |op| {
        if op != FaultOp::Read || std::thread::current().id() != reader {
            return;
        }
        if let Some(store) = deleting.lock().unwrap().take() {
            let delete = std::thread::spawn(move || store.delete_records("t", 0, 4).unwrap());
            assert_eq!(delete.join().unwrap(), 4);
        }
    });
    let first = partition.read(0, 1 << 20).unwrap();
    assert_eq!(first.iter().map(|record| record.value()).collect::<Vec<_>>(), [Some(&b"first"[..])]);
    let error = partition.read(1, 1 << 20).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }), "{error}");
}
