//! A key that the store keeps, encrypted with a passphrase.

use std::time::Duration;

use logstead::encryption::{Key, PassphraseKey, SubjectKeys};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Durability, ErrorKind, Record, Result, Store, TopicConfig};

const DIR: &str = "/data";

fn cheap() -> PassphraseKey {
    PassphraseKey::new().cost(32, 1)
}

fn open(disk: &SimDisk, key: &PassphraseKey) -> Store {
    Store::options().disk(disk).keyring(key.clone()).open(DIR).unwrap()
}

fn write(store: &Store) -> Result<()> {
    let topic = store.open_topic("notes", TopicConfig::keep_all().encrypted())?;
    topic.partition(0)?.append([Record::to(&topic).value("a note")], None, Acks::All).map(drop)
}

fn read(disk: &SimDisk, dir: &str, passphrase: &str) -> Result<usize> {
    let key = PassphraseKey::new();
    let store = Store::options().disk(disk).keyring(key.clone()).open_read_only(dir)?;
    key.unlock(&store, passphrase)?;
    Ok(store.topic("notes")?.partition(0)?.read(0, 1 << 20)?.len())
}

fn with_a_note(passphrase: &str) -> (SimDisk, PassphraseKey, Store) {
    let (disk, key) = (SimDisk::new(1), cheap());
    let store = open(&disk, &key);
    key.unlock(&store, passphrase).unwrap();
    write(&store).unwrap();
    (disk, key, store)
}

/// The stored forms of the key, in all files.
fn stored(disk: &SimDisk) -> Vec<u8> {
    let is_log = |file: &std::path::PathBuf| {
        file.to_str().is_some_and(|name| name.starts_with("/data/passphrase-key") && name.ends_with(".log"))
    };
    disk.files().into_iter().filter(is_log).flat_map(|file| disk.read_file(file).unwrap()).collect()
}

#[test]
fn only_the_passphrase_opens_a_store_and_its_checkpoint_in_any_unicode_spelling() {
    let (disk, _, store) = with_a_note("caf\u{e9} \u{ff11}");
    store.checkpoint("/copy").unwrap();
    store.close().unwrap();
    for dir in [DIR, "/copy"] {
        assert_eq!(read(&disk, dir, "cafe\u{301} 1").unwrap(), 1);
        let error = read(&disk, dir, "cafe 1").unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::WrongPassphrase { .. }), "{error}");
    }
    let key = cheap();
    let store = open(&disk, &key);
    key.unlock(&store, "typo").unwrap_err();
    let error = write(&store).unwrap_err();
    assert!(error.to_string().contains("PassphraseKey::unlock"), "{error}");
    key.unlock(&store, "caf\u{e9} 1").unwrap();
    write(&store).unwrap();
}

#[test]
fn each_store_has_its_own_key_and_salt() {
    let [(_, one_key, one), (_, _, other)] = [with_a_note("the same"), with_a_note("the same")];
    let salt = |store: &Store| {
        let record = store.topic("passphrase-key").unwrap().partition(0).unwrap().get(0).unwrap().unwrap();
        record.record().value().unwrap()[17..33].to_vec()
    };
    assert_ne!(salt(&one), salt(&other));
    assert_ne!(one.keys_in_use().unwrap(), other.keys_in_use().unwrap());
    let error = one_key.unlock(&other, "the same").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{error}");
}

/// Another implementation of Argon2id and AES-GCM has made this record, with 64 KiB, 2 passes and 4 lanes.
#[test]
fn a_stored_key_has_the_documented_format() {
    let hex = "0100000000000000400000000200000004000102030405060708090a0b0c0d0e0f288d32949b8d83e9\
               d34ec02e3b8b7424ea47442e581b8e3427c7ee0f6478e31ec42705cec360ff674359036bb7a2472b";
    let bytes: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    let unlock = |bytes: &[u8]| {
        let store = Store::in_memory().unwrap();
        let topic = store.create_topic("passphrase-key", TopicConfig::keep_all().partitions(2)).unwrap();
        topic.partition(0).unwrap().append([Record::to(&topic).value(bytes)], None, Acks::All).unwrap();
        PassphraseKey::new().unlock(&store, "open sesame")
    };
    assert_eq!(unlock(&bytes).unwrap().secret(), &[7; 32]);
    // The version, and the highest bytes of the memory, the passes and the lanes.
    for at in [0, 5, 9, 13] {
        let mut changed = bytes.clone();
        changed[at] = 0x7f;
        assert!(matches!(unlock(&changed).unwrap_err().kind(), ErrorKind::InvalidTopic { .. }), "byte {at}");
    }
    let error = PassphraseKey::new().cost(1, 0).unlock(&Store::in_memory().unwrap(), "x").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidConfig { .. }), "{error}");
}

#[test]
fn a_change_of_the_passphrase_survives_a_crash_and_leaves_nothing_of_the_old_one() {
    let (disk, key, store) = with_a_note("old");
    let old = store.topic("passphrase-key").unwrap().partition(0).unwrap().get(0).unwrap().unwrap();
    let has_old = |disk: &SimDisk| stored(disk).windows(81).any(|bytes| Some(bytes) == old.record().value());
    assert!(has_old(&disk));
    key.change(&store, "wrong", "new").unwrap_err();
    disk.record_states(true);
    key.change(&store, "old", "new").unwrap();
    assert!(!has_old(&disk) && read(&disk, DIR, "old").is_err());
    let mut new = 0;
    for state in disk.crash_points().iter().step_by(3).flat_map(|point| point.states(1, 1)) {
        let key = cheap();
        let store = open(&state, &key);
        match key.unlock(&store, "new") {
            Ok(_) => new += usize::from(!has_old(&state)),
            Err(_) => assert_eq!((key.unlock(&store, "old").is_ok(), new), (true, 0)),
        }
        write(&store).unwrap();
    }
    assert!(new > 0);
}

#[test]
fn the_key_survives_damage_to_one_of_its_copies_and_is_never_replaced() {
    let (disk, _, store) = with_a_note("secret");
    store.close().unwrap();
    let log = |partition| format!("{DIR}/passphrase-key-{partition}/00000000000000000000.log");
    for damaged in [&[0][..], &[1], &[0, 1]] {
        let (disk, key) = (disk.kill(), cheap());
        damaged.iter().for_each(|partition| disk.rot(log(partition), 100, 1).unwrap());
        let store = open(&disk, &key);
        match key.unlock(&store, "secret") {
            Ok(_) => assert_eq!((damaged.len(), read(&disk, DIR, "secret").unwrap()), (1, 1)),
            Err(error) => assert!(damaged.len() == 2 && error.is_corrupt(), "{damaged:?}: {error}"),
        }
    }
}

#[test]
fn a_store_with_another_key_can_change_to_a_passphrase() {
    let (disk, older) = (SimDisk::new(1), Key::random().unwrap());
    write(&Store::options().disk(&disk).keyring(older.clone()).open(DIR).unwrap()).unwrap();
    let key = cheap().older_keys([older]);
    let store = open(&disk, &key);
    key.unlock(&store, "secret").unwrap();
    store.reencrypt_all().unwrap();
    assert_eq!(read(&disk, DIR, "secret").unwrap(), 1);
}

#[test]
fn a_program_that_limits_all_its_topics_cannot_lose_keys() {
    let (disk, _, store) = with_a_note("secret");
    SubjectKeys::open(&store).unwrap();
    let assert_refused =
        |result: Result<()>| assert!(result.unwrap_err().to_string().contains("it has keys"));
    for name in ["passphrase-key", "subject-keys"] {
        let config = || store.topic(name).unwrap().config();
        assert_refused(store.update_topic(
            name,
            config().cleanup_policy(CleanupPolicy::DELETE).retention(Duration::from_millis(1)),
        ));
        assert_refused(
            store.update_topic(name, config().cleanup_policy(CleanupPolicy::DELETE).retention_bytes(1)),
        );
        assert_refused(store.update_topic(name, config().durability(Durability::PageCache)));
        assert_refused(store.delete_records(name, 0, -1).map(drop));
        assert_refused(store.erase_records(name, |_| true).map(drop));
        store.update_topic(name, config().segment_bytes(1 << 20).partitions(3)).unwrap();
    }
    let compacted = TopicConfig::keep_all().partitions(2).cleanup_policy(CleanupPolicy::COMPACT);
    assert_refused(store.update_topic("passphrase-key", compacted));
    assert_eq!(read(&disk, DIR, "secret").unwrap(), 1);
}

#[test]
fn a_new_passphrase_reads_the_old_records_unchanged() {
    let (disk, key, store) = with_a_note("old");
    let log = || disk.read_file(format!("{DIR}/notes-0/{:020}.log", 0)).unwrap();
    let before = log();
    key.change(&store, "old", "new").unwrap();
    assert_eq!((log(), read(&disk, DIR, "new").unwrap()), (before, 1));
}

#[cfg(target_os = "linux")]
#[test]
fn a_cost_above_the_available_memory_is_an_error_that_stores_no_key() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    const GIB_IN_KIB: u32 = 1 << 20;
    if crate::common::ran_alone(a_cost_above_the_available_memory_is_an_error_that_stores_no_key) {
        return;
    }
    setrlimit(Resource::As, Rlimit { current: Some(2 << 30), ..getrlimit(Resource::As) }).unwrap();
    let disk = SimDisk::new(1);
    let key = PassphraseKey::new().cost(2 * GIB_IN_KIB, 1);
    let error = key.unlock(&open(&disk, &key), "first").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::KeyringFailed { .. }), "{error}");
    let key = cheap();
    key.unlock(&open(&disk, &key), "second").unwrap();
}
