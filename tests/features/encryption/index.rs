//! The files of an index do not let anybody test guesses of encrypted headers.

use std::hash::Hasher;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::encryption::{Key, LostKeys};
use logstead::events::{Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{Result, Store, TopicConfig};
use siphasher::sip::SipHasher13;

const KIND: &str = "Diagnosed";
const COUNT: usize = 500;

fn open(disk: &SimDisk, keys: &[u8]) -> Result<Store> {
    let keys = Vec::from_iter(keys.iter().map(|key| Key::from_bytes([*key; 32])));
    Store::options().disk(disk).keyring(keys).open("/s")
}

fn count(store: &Store) -> Result<usize> {
    let found = Events::open(store, "e")?.read(&Query::kinds([KIND]), ..)?;
    Ok(found.collect::<Result<Vec<_>>>()?.len())
}

fn filled(config: TopicConfig) -> Result<SimDisk> {
    let disk = SimDisk::new(1);
    let store = open(&disk, &[1])?;
    let events = Events::open_with(&store, "e", crate::common::plain_by_default(config))?;
    events.append("patient", Expected::Any, vec![Event::new(KIND, ""); COUNT])?;
    assert_eq!(count(&store)?, COUNT);
    store.close()?;
    Ok(disk)
}

fn index_file(disk: &SimDisk) -> Vec<u8> {
    let is_of_index = |file: &_| format!("{file:?}").contains("/keys-");
    disk.read_file(disk.files().into_iter().find(is_of_index).unwrap()).unwrap()
}

/// Hashes the header with the secret in the file, and counts the entries that have this hash.
fn entries_of_guess(file: &[u8]) -> usize {
    let secret: [u8; 16] = file[40..56].try_into().unwrap();
    let mut hasher = SipHasher13::new_with_key(&secret.map(|byte| !byte));
    hasher.write(&4_u64.to_le_bytes());
    hasher.write(b"type");
    hasher.write(KIND.as_bytes());
    let stored_part = ((hasher.finish() >> 16) as u32).to_le_bytes();
    file.windows(stored_part.len()).filter(|bytes| *bytes == stored_part).count()
}

#[test]
fn a_kind_can_be_guessed_only_in_a_plain_event_store() -> Result<()> {
    assert_eq!(entries_of_guess(&index_file(&filled(TopicConfig::default())?)), COUNT);
    assert_eq!(entries_of_guess(&index_file(&filled(TopicConfig::default().encrypted())?)), 0);
    Ok(())
}

#[test]
fn the_index_is_kept_over_restarts_and_built_again_without_its_key() -> Result<()> {
    let disk = filled(TopicConfig::default().encrypted())?;
    let first_file = index_file(&disk);
    for keys in [&[1][..], &[2, 1]] {
        let store = open(&disk, keys)?;
        assert_eq!(count(&store)?, COUNT);
        store.close()?;
        assert_eq!(index_file(&disk), first_file);
    }
    open(&disk, &[2, 1])?.reencrypt("e")?;
    assert_eq!(count(&open(&disk, &[2])?)?, COUNT);
    Ok(())
}

#[test]
fn an_index_that_was_built_while_a_key_was_lost_is_not_used_once_that_is_found() -> Result<()> {
    for (kept, lost) in [(1, 2), (2, 1)] {
        let disk = filled(TopicConfig::default().encrypted())?;
        let store = open(&disk, &[2, 1])?;
        Events::open(&store, "e")?.append("other", Expected::Any, vec![Event::new(KIND, ""); COUNT])?;
        store.close()?;
        for file in disk.files().into_iter().filter(|file| format!("{file:?}").contains("/keys-")) {
            disk.delete_file(file)?;
        }
        let keyring = LostKeys::new(Key::from_bytes([kept; 32]), [Key::from_bytes([lost; 32]).id()]);
        let store = Store::options().disk(&disk).keyring(keyring).open("/s")?;
        assert_eq!(count(&store)?, COUNT);
        store.close()?;
        assert_eq!(count(&open(&disk, &[2, 1])?)?, 2 * COUNT);
    }
    Ok(())
}

#[test]
fn maintenance_leaves_the_index_alone_without_a_keyring() -> Result<()> {
    let disk = filled(TopicConfig::default().encrypted())?;
    let first_file = index_file(&disk);
    let clock = ManualClock::new(1_700_000_000_000);
    let store =
        Store::options().maintenance(Maintenance::Manual).clock(clock.clone()).disk(&disk).open("/s")?;
    store.topic("e")?.partition(0)?.try_high_watermark()?;
    for _ in 0..3 {
        clock.advance(Duration::from_secs(10));
        store.maintain()?;
    }
    assert_eq!(index_file(&disk), first_file);
    Ok(())
}
