//! A keyring is called in the middle of a read, so it can show what the read does when the log changes meanwhile.

use std::sync::{Arc, Mutex};

use logstead::encryption::{Key, KeyId, KeyLookup, Keyring, KeyringError};
use logstead::{Acks, ErrorKind, IsolationLevel, Record, Store, TopicConfig};

/// Deletes all records of a store when a read first asks for a key.
struct Deleting {
    key: Key,
    store: Mutex<Option<Store>>,
}

impl Keyring for Deleting {
    fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        Ok(self.key.clone())
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        let store = self.store.lock().unwrap().take();
        if let Some(store) = store {
            let delete = std::thread::spawn(move || store.delete_records("t", 0, 4).unwrap());
            assert_eq!(delete.join().unwrap(), 4);
        }
        self.key.find(id)
    }
}

#[test]
fn a_read_whose_segment_is_deleted_meanwhile_returns_no_aborted_record() {
    let (dir, key) = (tempfile::tempdir().unwrap(), Key::random().unwrap());
    let keyring = Arc::new(Deleting { key, store: Mutex::default() });
    let store = Store::options().keyring(Arc::clone(&keyring)).open(dir.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    let partition = topic.partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    partition.append([Record::to(&topic).value("first")], None, Acks::All).unwrap();
    let txn = store.producer().unwrap().begin().unwrap();
    txn.send(Record::to(&topic).value("aborted")).unwrap().wait().unwrap();
    txn.abort().unwrap();
    partition.append([Record::to(&topic).value("last")], None, Acks::All).unwrap();
    assert_eq!(partition.read(0, 1 << 20).unwrap().len(), 2);

    *keyring.store.lock().unwrap() = Some(store.clone());
    let first = partition.read(0, 1 << 20).unwrap();
    assert_eq!(first.iter().map(|record| record.value()).collect::<Vec<_>>(), [Some(&b"first"[..])]);
    let error = partition.read(1, 1 << 20).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }), "{error}");
}
