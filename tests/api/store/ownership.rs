//! The store changes only what it has made, and takes only its own handles.

use std::path::Path;
use std::time::Duration;

use logstead::{Acks, ErrorKind, ProducerConfig, Record, Store, TopicConfig};

use crate::common::copy_dir;

fn with_orders(dir: &Path) -> Store {
    let store = Store::open(dir).unwrap();
    let orders = store.open_topic("orders", TopicConfig::keep_all()).unwrap();
    orders.partition(0).unwrap().append([Record::to(&orders).value("v")], None, Acks::All).unwrap();
    store
}

fn plant(path: &Path) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, "mine").unwrap();
}

fn topics(store: &Store) -> Vec<String> {
    store.topics().iter().map(|topic| format!("{}/{}", topic.name(), topic.partitions())).collect()
}

/// The names and contents of the files in a directory.
fn files(dir: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect();
    files.sort();
    files
}

#[test]
fn directories_of_users_are_no_partitions_and_stay_as_they_are() {
    for has_catalog in [true, false] {
        let home = tempfile::tempdir().unwrap();
        let (data, backup) = (home.path().join("data"), home.path().join("backup"));
        let store = with_orders(&data);
        store.checkpoint(&backup).unwrap();
        store.close().unwrap();
        let mut planted = Vec::new();
        for root in [&data, &backup] {
            for name in [".Trash-1000", "photos-0", "orders-1", "orders-2023"] {
                plant(&root.join(name).join("server.log"));
                planted.push(root.join(name));
            }
            for name in ["orders-2024", "orders-0-1"] {
                copy_dir(&data.join("orders-0"), &root.join(name));
                planted.push(root.join(name));
            }
            std::fs::create_dir(root.join("orders-7")).unwrap();
            planted.push(root.join("orders-7"));
        }
        let before: Vec<_> = planted.iter().map(|dir| files(dir)).collect();
        if !has_catalog {
            std::fs::remove_file(data.join("logstead-topics")).unwrap();
            std::fs::remove_file(data.join("logstead-settings")).unwrap();
        }

        assert_eq!(Store::verify(&data).unwrap().partitions, 1);
        assert_eq!(topics(&Store::open_read_only(&data).unwrap()), ["orders/1"]);
        let store = with_orders(&data);
        assert_eq!(topics(&store), ["orders/1"]);
        store.checkpoint(&backup).unwrap();
        assert_eq!(topics(&Store::open(&backup).unwrap()), ["orders/1"]);
        let more = store.update_topic("orders", TopicConfig::keep_all().partitions(2));
        for refused in [more, store.create_topic("photos", TopicConfig::default()).map(drop)] {
            assert!(refused.unwrap_err().to_string().contains("move that directory away"));
        }
        store.delete_topic("orders").unwrap();
        store.close().unwrap();
        assert_eq!(topics(&Store::open(&data).unwrap()), [""; 0]);
        assert_eq!(planted.iter().map(|dir| files(dir)).collect::<Vec<_>>(), before);
    }
}

#[test]
fn a_copy_of_a_partition_under_another_name_is_no_topic() {
    let dir = tempfile::tempdir().unwrap();
    with_orders(dir.path()).close().unwrap();
    copy_dir(&dir.path().join("orders-0"), &dir.path().join("old-orders-0"));
    assert_eq!(topics(&Store::open(dir.path()).unwrap()), ["orders/1"]);
}

#[test]
fn what_the_system_leaves_in_a_directory_does_not_count() {
    let home = tempfile::tempdir().unwrap();
    let (data, backup) = (home.path().join("data"), home.path().join("backup"));
    let left = [".DS_Store", "Thumbs.db", ".Trash-1000/files/letter", "System Volume Information/id"];
    for root in [&data, &backup] {
        left.iter().for_each(|name| plant(&root.join(name)));
    }
    with_orders(&data).close().unwrap();
    let in_partition = ["orders-0/2024.log", "orders-0/7.index", "orders-0/2024.notes.deleted"];
    in_partition.iter().for_each(|name| plant(&data.join(name)));
    let store = with_orders(&data);
    store.checkpoint(&backup).unwrap();
    assert_eq!(
        Store::open(&backup)
            .unwrap()
            .topic("orders")
            .unwrap()
            .partition(0)
            .unwrap()
            .try_high_watermark()
            .unwrap(),
        2
    );
    assert!(left.iter().all(|name| data.join(name).exists() && backup.join(name).exists()));
    assert!(in_partition.iter().all(|name| data.join(name).exists()));
}

#[test]
fn a_new_store_is_made_beside_directories_but_not_beside_files_or_stores() {
    let home = tempfile::tempdir().unwrap();
    let (data, documents) = (home.path().join("data"), home.path().join("documents"));
    plant(&data.join("logs-2024/server.log"));
    assert!(Store::open_read_only(&data).is_err());
    assert_eq!(topics(&with_orders(&data)), ["orders/1"]);
    plant(&documents.join("letter"));
    for dir in [&documents, home.path()] {
        let refused = Store::open(dir).unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::NotAStore { .. }), "{refused}");
    }
}

#[test]
fn a_topic_is_not_taken_from_a_broker_into_a_directory_of_the_user() {
    let home = tempfile::tempdir().unwrap();
    let (data, broker) = (home.path().join("data"), home.path().join("broker"));
    with_orders(&broker).close().unwrap();
    let store = Store::open(&data).unwrap();
    plant(&data.join("orders-0/letter"));
    assert!(store.take_from_broker(&broker, "orders", TopicConfig::keep_all()).is_err());
    assert_eq!(files(&data.join("orders-0")).len(), 1);
}

#[test]
fn handles_of_another_store_are_refused() {
    let [own, other] = [(); 2].map(|()| Store::in_memory().unwrap());
    let [ours, theirs] = [&own, &other].map(|store| store.create_topic("t", TopicConfig::default()).unwrap());
    let producer = own.producer().unwrap();
    let txn = producer.clone().begin().unwrap();
    // Before and after the producer knows its own topic with this name and number.
    for _ in 0..2 {
        for refused in [producer.send(Record::to(&theirs)), txn.send(Record::to(&theirs))] {
            assert!(refused.unwrap_err().to_string().contains("another store"));
        }
        producer.send(Record::to(&ours)).unwrap().wait().unwrap();
    }
    assert_eq!(
        [&ours, &theirs].map(|topic| topic.partition(0).unwrap().try_log_end_offset().unwrap()),
        [2, 0]
    );

    other.producer().unwrap().send(Record::to(&theirs)).unwrap().wait().unwrap();
    let mut consumer = other.group("g").from_beginning().consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    assert_eq!(consumer.poll(Duration::from_secs(60)).unwrap().len(), 1);
    assert!(txn.commit_offsets(&consumer).unwrap_err().to_string().contains("another store"));
    txn.commit().unwrap();
    assert!(other.group("g").committed().unwrap().is_empty());
}

#[test]
fn no_way_to_append_writes_to_the_topics_of_the_store() {
    let store = Store::in_memory().unwrap();
    store.create_topic("t", TopicConfig::default()).unwrap();
    store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
    let producer = store.producer().unwrap();
    let txn = producer.begin().unwrap();
    txn.send(Record::to("t")).unwrap();
    txn.commit().unwrap();
    for name in ["__consumer_offsets", "__transaction_state"] {
        let partition = store.topic(name).unwrap().partition(0).unwrap();
        let record = Record::to(name).key("k");
        let ways = [
            producer.send(record).map(drop),
            partition.writer(ProducerConfig::default()).map(drop),
            partition.append([record], None, Acks::All).map(drop),
        ];
        for refused in ways {
            assert!(matches!(refused.unwrap_err().kind(), ErrorKind::InvalidTopic { .. }), "{name}");
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
fn closing_a_store_whose_lock_another_program_has_taken_fails_and_changes_no_file() {
    let home = tempfile::tempdir().unwrap();
    let (data, lock) = (home.path().join("data"), home.path().join("data/.lock"));
    let store = with_orders(&data);
    std::fs::remove_file(&lock).unwrap();
    let other = std::fs::File::create(&lock).unwrap();
    other.try_lock().unwrap();
    let is_lost = |error: logstead::Error| matches!(error.kind(), ErrorKind::LockLost { .. });
    assert!(store.create_topic("more", TopicConfig::default()).is_err_and(is_lost));
    let before = files(&data.join("orders-0"));
    let error = store.close().unwrap_err();
    assert!(is_lost(error.clone()), "{error}");
    assert_eq!(files(&data.join("orders-0")), before);
    assert!(!data.join(".kafka_cleanshutdown").exists());
}

#[test]
fn options_for_a_reader_open_no_writable_store() {
    let dir = tempfile::tempdir().unwrap();
    let options = Store::options().read_only(logstead::reading::ReadVisibility::Committed);
    let error = options.open(dir.path().join("data")).unwrap_err();
    assert!(error.to_string().contains("open_read_only"), "{error}");
    assert!(!dir.path().join("data").exists());
}
