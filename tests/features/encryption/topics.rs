//! Encrypted topics, used like others.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use logstead::encryption::{Key, KeyId, KeyLookup, Keyring, KeyringError, SubjectKeys};
use logstead::writing::TimestampType;
use logstead::{
    Acks, CleanupPolicy, Compression, Consumer, ErrorKind, IsolationLevel, ProducerConfig, Record, Store,
    TopicConfig, header,
};

use crate::common::search::{assert_absent, files_below};

const SECRET: &str = "the patient is allergic to nuts";

fn open(dir: &Path, key: &Key) -> Store {
    Store::options().keyring(key.clone()).open(dir).unwrap()
}

/// Every value and header of the topic, as text.
fn values(store: &Store, topic: &str) -> Vec<(Option<String>, Option<String>)> {
    let text = |bytes: Option<&[u8]>| bytes.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap());
    let mut all = Vec::new();
    for records in store.topic(topic).unwrap().partition(0).unwrap().scan(0) {
        let records = records.unwrap();
        all.extend(records.iter().map(|record| (text(record.value()), text(record.headers().get("note")))));
    }
    all
}

#[test]
fn every_way_to_write_and_read_handles_plain_values_and_stores_none() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let key = Key::random().unwrap();
    let store = open(dir.path(), &key);
    let config =
        TopicConfig::keep_all().encrypted().index_keys(true).index_headers(["note"]).segment_bytes(4_000);
    let topic = store.create_topic("t", config).unwrap();
    let partition = topic.partition(0).unwrap();
    let notes = [header("note", SECRET)];
    let record = || Record::to(&topic).key("4711").value(SECRET).headers(&notes);

    partition.append([record(), record()], None, Acks::All).unwrap();
    let producer = store.producer_with(ProducerConfig::default().compression(Compression::Lz4)).unwrap();
    for _ in 0..50 {
        producer.send(record()).unwrap();
    }
    producer.flush().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(record()).unwrap();
    txn.commit().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(record()).unwrap();
    drop(txn);
    let mut writer = partition.writer(ProducerConfig::default()).unwrap();
    writer.send(record()).unwrap();
    writer.flush().unwrap();
    let expected = vec![(Some(SECRET.to_owned()), Some(SECRET.to_owned())); 54];
    assert_eq!(values(&store, "t"), expected);

    let check = |mut consumer: Consumer| {
        consumer.assign_all(["t"]).unwrap();
        consumer.seek_to_beginning().unwrap();
        let mut count = 0;
        while count < 54 {
            let records = consumer.poll(Duration::from_secs(10)).unwrap();
            assert!(records.iter().all(|record| record.value() == Some(SECRET.as_bytes())));
            count += records.len();
        }
        assert_eq!(count, 54);
    };
    let committed = logstead::ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted);
    check(store.consumer_with(committed.clone()).unwrap());
    let follower = Store::options().keyring(key.clone()).open_read_only(dir.path()).unwrap();
    check(follower.consumer_with(committed).unwrap());
    assert_eq!(partition.get(30).unwrap().unwrap().record().value(), Some(SECRET.as_bytes()));
    assert_eq!(topic.last_of("4711").unwrap().unwrap().record().value(), Some(SECRET.as_bytes()));
    assert_eq!(partition.of_header("note", SECRET, ..).unwrap().count(), 54);
    assert!(partition.offset_for_time(0).unwrap().is_some());

    store.checkpoint(copy.path().join("copy")).unwrap();
    drop((partition, producer, writer, topic, follower));
    store.close().unwrap();
    let secrets = [SECRET.as_bytes(), key.secret()];
    assert_absent(dir.path(), &secrets);
    assert_absent(copy.path(), &secrets);
    let log = std::fs::read(dir.path().join("t-0/00000000000000000000.log")).unwrap();
    assert!(log.windows(4).any(|bytes| bytes == b"4711"), "the keys of records are not encrypted");
    assert_eq!(values(&open(&copy.path().join("copy"), &key), "t"), expected);
    assert_eq!(values(&open(dir.path(), &key), "t"), expected);
}

#[test]
fn a_compacted_topic_keeps_the_last_value_and_drops_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let key = Key::random().unwrap();
    let config = TopicConfig::default()
        .encrypted()
        .cleanup_policy(CleanupPolicy::COMPACT)
        .timestamp_type(TimestampType::LogAppendTime)
        .delete_retention(Duration::ZERO)
        .segment_bytes(1_000);
    let store = open(dir.path(), &key);
    let topic = store.create_topic("t", config).unwrap();
    let partition = topic.partition(0).unwrap();
    for round in 0..10 {
        for name in ["ada", "bob"] {
            let value = format!("{name} {round}");
            let notes = [header("note", &value)];
            let record = Record::to(&topic).key(name).headers(&notes);
            let record = if name == "bob" && round == 9 { record } else { record.value(&value) };
            partition.append([record], None, Acks::All).unwrap();
        }
    }
    partition
        .append([Record::to(&topic).key("eve").value("x".repeat(850).as_str())], None, Acks::All)
        .unwrap();
    assert_eq!(values(&store, "t")[19], (None, Some("bob 9".to_owned())));
    store.compact_now("t").unwrap();
    store.compact_now("t").unwrap();
    let left: Vec<_> = values(&store, "t").into_iter().filter_map(|(value, _)| value).collect();
    assert_eq!(left.len(), 2, "{left:?}");
    assert_eq!(left[0], "ada 9");
}

#[test]
fn without_the_right_key_nothing_is_written_or_read() {
    let dir = tempfile::tempdir().unwrap();
    let key = Key::random().unwrap();
    let store = open(dir.path(), &key);
    let topic = store.create_topic("t", TopicConfig::default().encrypted()).unwrap();
    topic.partition(0).unwrap().append([Record::to(&topic).value(SECRET)], None, Acks::All).unwrap();
    let refused =
        store.update_topic("t", TopicConfig::default().unset("logstead.encrypted").unwrap()).unwrap_err();
    assert!(refused.to_string().contains("logstead.encrypted"), "{refused}");
    store.create_topic("plain", TopicConfig::default().plain()).unwrap();
    assert!(store.update_topic("plain", TopicConfig::default().encrypted()).is_err());
    drop(topic);
    store.close().unwrap();

    let store = Store::open(dir.path()).unwrap();
    let topic = store.topic("t").unwrap();
    let partition = topic.partition(0).unwrap();
    let error = partition.append([Record::to(&topic).value(SECRET)], None, Acks::All).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::NoKeyring { .. }), "{error}");
    let error = store.producer().unwrap().send(Record::to(&topic).value(SECRET)).unwrap().wait().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::NoKeyring { .. }), "{error}");
    let error = partition.read(0, 1).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::NoKeyring { .. }), "{error}");
    assert_eq!(partition.try_log_end_offset().unwrap(), 1);
    drop((partition, topic));
    store.close().unwrap();
    assert_absent(dir.path(), &[SECRET.as_bytes()]);

    let other = Key::random().unwrap();
    let store = open(dir.path(), &other);
    let error = store.topic("t").unwrap().partition(0).unwrap().get(0).unwrap_err();
    let ErrorKind::KeyNotFound { offset: 0, key: missing, .. } = error.kind() else { panic!("{error}") };
    assert_eq!(*missing, key.id().to_string());
}

#[test]
fn a_forgotten_subject_is_unreadable_in_the_store_and_in_its_backups() {
    let (dir, vault_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let main_key = Key::random().unwrap();
    let backup = dir.path().join("backup");
    let mut secret = [0; 32];
    for round in 0..2 {
        let vault = open(vault_dir.path(), &main_key);
        let keys = SubjectKeys::open(&vault).unwrap();
        let store = Store::options().keyring(keys.clone()).open(dir.path().join("store")).unwrap();
        let topic = store.open_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
        let partition = topic.partition(0).unwrap();
        if round == 0 {
            for name in ["ada", "bob", "ada"] {
                partition.append([Record::to(&topic).key(name).value(name)], None, Acks::All).unwrap();
            }
            secret = *keys.key_for("t", Some(b"ada")).unwrap().secret();
            store.checkpoint(&backup).unwrap();
            assert!(keys.forget("ada").unwrap());
            assert!(!keys.forget("ada").unwrap() && !keys.contains("ada").unwrap());
            assert!(matches!(keys.find(Key::from_bytes(secret).id()).unwrap(), KeyLookup::Erased));
            // The person comes back, and gets another key.
            partition.append([Record::to(&topic).key("ada").value("again")], None, Acks::All).unwrap();
        }
        let read = |store: &Store| {
            let records = store.topic("t").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
            let value = |record: logstead::RecordRef<'_>| record.value().map(|value| value.to_vec());
            records.iter().map(|record| (record.is_erased(), value(record))).collect::<Vec<_>>()
        };
        let expected = vec![
            (true, None),
            (false, Some(b"bob".to_vec())),
            (true, None),
            (false, Some(b"again".to_vec())),
        ];
        assert_eq!(read(&store), expected);
        let backup = Store::options().keyring(keys).open_read_only(&backup).unwrap();
        assert_eq!(read(&backup), expected[..3]);
        drop((partition, topic, backup));
        store.close().unwrap();
        vault.close().unwrap();
        assert_absent(vault_dir.path(), &[&secret, main_key.secret()]);
    }
}

#[test]
fn all_records_get_the_newest_key() {
    let dir = tempfile::tempdir().unwrap();
    let keys: Vec<Key> = (0..3).map(|_| Key::random().unwrap()).collect();
    let config = TopicConfig::keep_all().encrypted().compression(Compression::Lz4).segment_bytes(2_000);
    for round in 0..3 {
        // The newest key comes first.
        let known: Vec<Key> = keys[..=round].iter().rev().cloned().collect();
        let store = Store::options().keyring(known).open(dir.path()).unwrap();
        let topic = store.open_topic("t", config.clone()).unwrap();
        for i in 0..30 {
            let (key, value) = (format!("{}", i % 4), format!("{round} {i} {}", "x".repeat(i * 10)));
            let record = Record::to(&topic).key(&key);
            let record = if i % 7 == 3 { record } else { record.value(&value) };
            topic.partition(0).unwrap().append([record], None, Acks::All).unwrap();
        }
        drop(topic);
        store.close().unwrap();
    }
    let read = |keys: Vec<Key>| values(&Store::options().keyring(keys).open(dir.path()).unwrap(), "t");
    let expected = read(keys.clone());
    assert_eq!(expected.len(), 90);

    let newest = vec![keys[2].clone()];
    let store = Store::options().keyring(newest.clone()).open(dir.path()).unwrap();
    let error = store.reencrypt("t").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::KeyNotFound { offset: 0, .. }), "{error}");
    store.close().unwrap();

    let store =
        Store::options().keyring(keys.iter().rev().cloned().collect::<Vec<_>>()).open(dir.path()).unwrap();
    store.reencrypt("t").unwrap();
    let segments = || {
        let mut logs = files_below(dir.path());
        logs.retain(|file| file.extension().is_some_and(|end| end == "log"));
        logs.iter().map(|file| identity(file)).collect::<Vec<_>>()
    };
    let before = segments();
    store.reencrypt("t").unwrap();
    assert_eq!(segments(), before, "segments with the newest key were written again");
    store.close().unwrap();
    assert!(Store::verify(dir.path()).unwrap().is_sound());
    assert_eq!(read(newest), expected);
}

/// Returns what changes when a file is replaced by another one.
fn identity(file: &std::path::Path) -> impl PartialEq + std::fmt::Debug + use<> {
    let meta = file.metadata().unwrap();
    #[cfg(unix)]
    return std::os::unix::fs::MetadataExt::ino(&meta);
    #[cfg(not(unix))]
    return (meta.created().ok(), std::fs::read(file).unwrap());
}

/// A keyring that can panic, and that can forget its old key at the moment when it is asked for the new one.
struct Moody {
    old: Key,
    new: Key,
    panics: AtomicBool,
    changes: AtomicBool,
    changed: AtomicBool,
}

impl Moody {
    fn new() -> Arc<Moody> {
        let off = AtomicBool::default;
        let (old, new) = (Key::random().unwrap(), Key::random().unwrap());
        Arc::new(Moody { old, new, panics: off(), changes: off(), changed: off() })
    }
}

impl Keyring for Moody {
    fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        assert!(!self.panics.load(Ordering::SeqCst), "the vault is locked");
        self.changed.store(self.changes.load(Ordering::SeqCst), Ordering::SeqCst);
        Ok(if self.changed.load(Ordering::SeqCst) { self.new.clone() } else { self.old.clone() })
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        assert!(!self.panics.load(Ordering::SeqCst), "the vault is locked");
        let is_erased = id == self.old.id() && self.changed.load(Ordering::SeqCst);
        let key = if id == self.old.id() { &self.old } else { &self.new };
        Ok(if is_erased { KeyLookup::Erased } else { KeyLookup::Key(key.clone()) })
    }
}

#[test]
fn a_keyring_that_panics_is_an_error_and_blocks_nobody() {
    let keyring = Moody::new();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().keyring(Arc::clone(&keyring)).open(dir.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().encrypted()).unwrap();
    let partition = topic.partition(0).unwrap();
    let producer = store.producer().unwrap();
    let record = || Record::to(&topic).value(SECRET);
    let commit = || {
        let txn = producer.begin()?;
        txn.send(record())?;
        txn.commit()
    };
    commit().unwrap();

    keyring.panics.store(true, Ordering::SeqCst);
    let errors = [
        partition.append([record()], None, Acks::All).unwrap_err(),
        producer.send(record()).unwrap().wait().unwrap_err(),
        commit().unwrap_err(),
        partition.get(0).unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error.kind(), ErrorKind::KeyringFailed { .. }), "{error}");
    }

    keyring.panics.store(false, Ordering::SeqCst);
    commit().unwrap();
    producer.send(record()).unwrap().wait().unwrap();
}

#[test]
fn a_record_that_is_forgotten_while_others_get_new_keys_stays_forgotten() {
    let keyring = Moody::new();
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().keyring(Arc::clone(&keyring)).open(dir.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().encrypted()).unwrap();
    let partition = topic.partition(0).unwrap();
    partition.append([Record::to(&topic).value(SECRET)], None, Acks::All).unwrap();
    keyring.changes.store(true, Ordering::SeqCst);
    store.reencrypt("t").unwrap();
    assert!(keyring.changed.load(Ordering::SeqCst));
    assert!(partition.read(0, 1).unwrap().iter().all(|record| record.is_erased()));
}

#[test]
fn whoever_has_opened_the_keys_notices_that_a_subject_was_forgotten() {
    let (dir, vault_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let main_key = Key::random().unwrap();
    let vault = open(vault_dir.path(), &main_key);
    let keys = SubjectKeys::open(&vault).unwrap();
    let store = Store::options().keyring(keys).open(dir.path()).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().encrypted()).unwrap();
    let letter = Record::to(&topic).key("ada").value(SECRET);
    topic.partition(0).unwrap().append([letter], None, Acks::All).unwrap();

    // As in another process.
    let read_only = Store::options().keyring(main_key).open_read_only(vault_dir.path()).unwrap();
    let keys = SubjectKeys::open(&read_only).unwrap();
    let other = Store::options().keyring(keys).open_read_only(dir.path()).unwrap();
    let is_erased = |store: &Store| {
        let records = store.topic("t").unwrap().partition(0).unwrap().read(0, 1).unwrap();
        records.iter().all(|record| record.is_erased())
    };
    assert!(!is_erased(&store) && !is_erased(&other));
    assert!(SubjectKeys::open(&vault).unwrap().forget("ada").unwrap());
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_erased(&store) || !is_erased(&other) {
        assert!(Instant::now() < deadline, "the record can still be read");
        std::thread::yield_now();
    }
}

#[test]
fn a_subject_gets_one_key_from_all_who_have_opened_the_keys() {
    let dir = tempfile::tempdir().unwrap();
    let vault = open(dir.path(), &Key::random().unwrap());
    let make_all = || {
        let keys = SubjectKeys::open(&vault).unwrap();
        let key = |subject: u8| keys.key_for("t", Some(&[subject])).unwrap().id();
        (0..30).map(key).collect::<Vec<_>>()
    };
    let made = std::thread::scope(|scope| {
        let threads = [scope.spawn(make_all), scope.spawn(make_all), scope.spawn(make_all)];
        threads.map(|thread| thread.join().unwrap())
    });
    assert!(made.iter().all(|ids| *ids == made[0]));
}

#[test]
fn errors_of_subject_keys_name_their_store() {
    let error = SubjectKeys::open(&Store::in_memory().unwrap()).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::NoKeyring { topic, .. } if topic == "subject-keys"), "{error}");

    let dir = tempfile::tempdir().unwrap();
    let vault = open(&dir.path().join("vault"), &Key::random().unwrap());
    let keys = SubjectKeys::open(&vault).unwrap();
    vault.close().unwrap();
    let store = Store::options().keyring(keys).open(dir.path().join("data")).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().encrypted()).unwrap();
    let record = Record::to(&topic).key("ada").value(SECRET);
    let error = topic.partition(0).unwrap().append([record], None, Acks::All).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::KeyringFailed { .. }), "{error}");
    assert!(error.to_string().contains("the store with the keys of the subjects"), "{error}");
}

/// Has a key for each subject and one for tombstones, and cannot find that of `bob`.
struct WithoutBob;

fn key_of(name: &[u8]) -> Key {
    Key::from_bytes([name[0]; 32])
}

impl Keyring for WithoutBob {
    fn key_for(&self, _: &str, record_key: Option<&[u8]>) -> Result<Key, KeyringError> {
        Ok(key_of(record_key.unwrap_or(b"ada")))
    }

    fn keys_for(&self, _: &str, record_keys: &[Option<&[u8]>]) -> Result<Vec<Key>, KeyringError> {
        Ok(Vec::from_iter(record_keys.iter().map(|key| key_of(key.unwrap_or(b"many")))))
    }

    fn key_for_tombstone(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        Ok(key_of(b"tombstone"))
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        let keys = ["ada", "many", "tombstone"].map(|name| key_of(name.as_bytes()));
        Ok(keys.into_iter().find(|key| key.id() == id).map_or(KeyLookup::Unknown, KeyLookup::Key))
    }

    fn lost(&self) -> Result<Vec<KeyId>, KeyringError> {
        Ok(vec![key_of(b"bob").id()])
    }
}

#[test]
fn a_keyring_in_an_arc_gives_its_own_answers_and_not_the_defaults() {
    let shared = Arc::new(WithoutBob);
    assert_eq!(shared.keys_for("t", &[None]).unwrap()[0].id(), key_of(b"many").id());
    assert_eq!(shared.key_for_tombstone("t", None).unwrap().id(), key_of(b"tombstone").id());
    assert_eq!(shared.lost().unwrap(), [key_of(b"bob").id()]);
}

#[test]
fn a_read_returns_the_records_of_a_batch_up_to_the_first_whose_key_is_missing() -> logstead::Result<()> {
    let store = Store::options().keyring(WithoutBob).disk(&logstead::testing::SimDisk::new(1)).open("/s")?;
    let partition = store.create_topic("t", TopicConfig::keep_all().encrypted())?.partition(0)?;
    partition.append(
        ["ada", "bob", "ada"].map(|key| Record::to("t").key(key).value(SECRET)),
        None,
        Acks::All,
    )?;
    for offset in [0, 2] {
        let records = partition.read(offset, 1 << 20)?;
        let read = Vec::from_iter(records.iter().map(|record| (record.offset(), record.value())));
        assert_eq!(read, [(offset, Some(SECRET.as_bytes()))]);
        assert_eq!(records.next_offset(), Some(offset + 1));
    }
    let error = partition.read(1, 1 << 20).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::KeyNotFound { .. }), "{error}");
    Ok(())
}
