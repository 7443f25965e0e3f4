//! Neither a dead letter nor sending it back gives a forgotten subject a new key.

use std::time::Duration;

use logstead::encryption::{Key, Keyring, LostKeys, SubjectKeys};
use logstead::pool::{HandlerError, OnError, PoolConfig, SendBackReport};
use logstead::stream::{AppConfig, Builder};
use logstead::testing::SimDisk;
use logstead::{Record, Store, TopicConfig, header};

const PATIENCE: Duration = Duration::from_secs(60);

/// Returns a store whose topic `jobs` has a record of Ada and one of Bob.
fn store_with(disk: &SimDisk, keyring: impl Keyring) -> Store {
    let store = Store::options().disk(disk).keyring(keyring).open("/data").unwrap();
    for topic in ["jobs", "dead"] {
        store.create_topic(topic, TopicConfig::keep_all().encrypted()).unwrap();
    }
    let jobs = ["ada", "bob"].map(|name| Record::to("jobs").key(name).value("secret"));
    store.producer().unwrap().send_all(jobs).unwrap();
    store
}

fn subject_keys() -> SubjectKeys {
    let vault = Store::options().disk(&SimDisk::new(1)).keyring(Key::from_bytes([7; 32])).open("/vault");
    SubjectKeys::open(&vault.unwrap()).unwrap()
}

fn with_dead_letters() -> PoolConfig {
    PoolConfig::default().on_error(OnError::dead_letter("dead"))
}

fn reject_jobs(store: &Store) {
    let jobs = store.group("g").from_beginning().jobs(["jobs"], with_dead_letters()).unwrap();
    for _ in 0..2 {
        jobs.recv_timeout(PATIENCE).unwrap().unwrap().reject("invalid");
    }
    jobs.stop().unwrap();
}

fn send_back(store: &Store) -> SendBackReport {
    store.dead_letters("dead").unwrap().send_back().unwrap()
}

/// Returns the offset of each record that waits for a group, and its value unless it is erased.
fn returned(store: &Store, group: &str) -> Vec<(i64, Option<Vec<u8>>)> {
    let mut records = Vec::new();
    let take = |record: logstead::RecordRef<'_>| {
        records.push((record.offset(), (!record.is_erased()).then(|| record.value().unwrap().to_vec())));
        Ok(())
    };
    store.group(group).catch_up(["jobs"], take).unwrap();
    records
}

fn secret() -> Option<Vec<u8>> {
    Some(b"secret".to_vec())
}

#[test]
fn a_record_whose_subject_is_forgotten_while_it_waits_comes_erased_with_its_offset() {
    for is_deleted in [false, true] {
        let keys = subject_keys();
        let store = store_with(&SimDisk::new(1), keys.clone());
        reject_jobs(&store);
        assert_eq!(send_back(&store).sent, 2);
        keys.forget("bob").unwrap();
        if is_deleted {
            store.delete_records("jobs", 0, 2).unwrap();
        }
        assert_eq!(returned(&store, "g"), [(0, secret()), (1, None)]);
    }
}

#[track_caller]
fn assert_only_bob_is_sent(report: &SendBackReport, keys: &SubjectKeys) {
    assert!(!keys.contains("ada").unwrap());
    let [refused] = &report.refused[..] else { panic!("{report:?}") };
    assert_eq!((report.sent, refused.offset), (1, 0));
    assert!(refused.error.to_string().contains("encryption key"), "{}", refused.error);
}

#[test]
fn the_dead_letter_of_a_forgotten_subject_makes_no_key_and_comes_back_erased() {
    for kind in ["jobs", "batches", "transactions", "stream"] {
        let keys = subject_keys();
        let store = store_with(&SimDisk::new(1), keys.clone());
        let forgetting = keys.clone();
        let forget_and_fail = move || {
            forgetting.forget("ada")?;
            Err(HandlerError::permanent("invalid"))
        };
        let group = store.group("g").from_beginning();
        match kind {
            "jobs" => {
                keys.forget("ada").unwrap();
                reject_jobs(&store);
            }
            "stream" => {
                let app = Builder::new("app");
                app.stream::<String, String>("jobs").for_each(move |_, _| forget_and_fail().unwrap());
                // A deleted key aborts a transaction with its letter, and the next run skips the forgotten record.
                let config = AppConfig::default().on_error(OnError::dead_letter("dead")).exactly_once(false);
                let running = app.start_with(&store, config).unwrap();
                assert!(running.wait_caught_up(PATIENCE).unwrap());
                running.stop().unwrap();
            }
            _ => {
                let consumer = group.consume(["jobs"]).unwrap();
                let pool = if kind == "batches" {
                    group.run_batches(consumer, with_dead_letters(), move |_| forget_and_fail())
                } else {
                    group.run_transactional_with(consumer, with_dead_letters(), move |_, _| forget_and_fail())
                };
                assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
            }
        }
        assert!(!keys.contains("ada").unwrap(), "{kind}");
        let letter = store.dead_letters("dead").unwrap().list().unwrap().next().unwrap().unwrap();
        assert_eq!((letter.record().key(), letter.record().value()), (Some(b"ada".as_slice()), None));
        assert_eq!(letter.cause().unwrap(), "the record was forgotten", "{kind}");
        store.reencrypt_all().unwrap();
        assert_eq!(send_back(&store).sent, 2);
        if kind != "stream" {
            assert_eq!(returned(&store, "g"), [(0, None), (1, secret())]);
        }
        assert!(!keys.contains("ada").unwrap(), "{kind}");
    }
}

#[test]
fn a_subject_that_is_forgotten_before_or_while_its_letter_is_sent_back_gets_no_key() {
    let keys = subject_keys();
    let store = store_with(&SimDisk::new(1), keys.clone());
    reject_jobs(&store);
    let report = store.dead_letters("dead").unwrap().send_back_if(|letter| {
        if letter.record().key() == Some(b"bob") {
            keys.forget("ada").unwrap();
        }
        true
    });
    assert_only_bob_is_sent(&report.unwrap(), &keys);
    let refusal = send_back(&store).refused.remove(0).error;
    assert!(refusal.to_string().contains("encryption key"), "{refusal}");
}

#[test]
fn the_letter_that_an_earlier_version_wrote_for_an_erased_record_does_not_come_back_as_a_tombstone() {
    let keys = subject_keys();
    let store = store_with(&SimDisk::new(1), keys.clone());
    keys.forget("ada").unwrap();
    let jobs = store.topic("jobs").unwrap().partition(0).unwrap();
    let headers = [
        header("__connect.errors.topic", "jobs"),
        header("__connect.errors.partition", "0"),
        header("__connect.errors.offset", "0"),
        header("__connect.errors.connector.name", "g"),
        header("__connect.errors.exception.message", "the record was forgotten"),
    ];
    let time_ms = jobs.get(0).unwrap().unwrap().timestamp_ms();
    let letter = Record::to("dead").key("ada").headers(&headers).timestamp_ms(time_ms);
    store.producer().unwrap().send_all([letter]).unwrap();
    store.group("g").commit_offsets([("jobs", 0, 2)]).unwrap();
    assert_eq!((send_back(&store).sent, returned(&store, "g")), (1, vec![(0, None)]));
}

#[test]
fn a_record_that_was_given_up_while_its_key_was_lost_is_sent_back_whole_when_the_key_is_found() {
    let disk = SimDisk::new(1);
    let [lost, new] = [1, 2].map(|byte| Key::from_bytes([byte; 32]));
    store_with(&disk, lost.clone()).close().unwrap();
    let keyring = LostKeys::new(new.clone(), [lost.id()]);
    let store = Store::options().disk(&disk).keyring(keyring).open("/data").unwrap();
    reject_jobs(&store);
    assert_eq!(send_back(&store).sent, 2);
    reject_jobs(&store);
    store.close().unwrap();

    let store = Store::options().disk(&disk).keyring(vec![new, lost]).open("/data").unwrap();
    assert_eq!(send_back(&store).sent, 2);
    assert_eq!(returned(&store, "g"), [(0, secret()), (1, secret())]);
}
