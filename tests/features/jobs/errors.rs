//! A pool and its dead letters hide no error, and hand out nothing that they could not check.

use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use logstead::clock::ManualClock;
use logstead::encryption::{Key, KeyId, KeyLookup, Keyring, KeyringError};
use logstead::pool::PoolConfig;
use logstead::testing::SimDisk;
use logstead::{ErrorKind, Store, TopicConfig};

use super::{DIR, SECOND, World, next, ready, until, until_buffered};
use crate::common::Caller;

/// A keyring whose only key can be deleted, and that can then fail.
struct Vault {
    key: Key,
    is_deleted: AtomicBool,
    is_failing: AtomicBool,
}

impl Vault {
    fn delete_key_and_fail(&self) {
        self.is_failing.store(true, SeqCst);
        self.is_deleted.store(true, SeqCst);
    }
}

impl Keyring for Vault {
    fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        Ok(self.key.clone())
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        if self.is_failing.load(SeqCst) {
            return Err("the vault does not answer".into());
        }
        if self.is_deleted.load(SeqCst) { Ok(KeyLookup::Erased) } else { self.key.find(id) }
    }

    fn deletions(&self) -> Result<Option<u64>, KeyringError> {
        Ok(Some(self.is_deleted.load(SeqCst).into()))
    }
}

/// Returns a store with two encrypted records in `t`.
fn with_vault() -> (World, Arc<Vault>) {
    let key = Key::from_bytes([7; 32]);
    let vault = Arc::new(Vault { key, is_deleted: false.into(), is_failing: false.into() });
    let clock = ManualClock::new(1_800_000_000_000);
    let disk = SimDisk::new(1);
    let options = Store::options().clock(clock.clone()).disk(&disk).keyring(Arc::clone(&vault));
    let world = World { store: options.open(DIR).unwrap(), clock, disk };
    world.store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    world.send("t", 0..2);
    (world, vault)
}

#[test]
fn no_job_is_handed_out_while_the_keyring_cannot_say_whether_its_key_is_deleted() {
    let (world, vault) = with_vault();
    let jobs = world.jobs(PoolConfig::default());
    until_buffered(&jobs, 2);
    vault.delete_key_and_fail();
    assert!(ready(&jobs).is_none());
    vault.is_failing.store(false, SeqCst);
    world.clock.advance(SECOND);
    assert!(next(&jobs).record().is_erased());
}

#[test]
fn a_pool_stops_while_its_keyring_fails_and_leaves_the_record() {
    let (world, vault) = with_vault();
    let (group, consumer) = world.member("g", &["t"]);
    let pool = group.run_with(consumer, PoolConfig::default(), move |_| {
        vault.delete_key_and_fail();
        Ok(())
    });
    let pool = pool.unwrap();
    until(|| pool.progress().last_error.is_some_and(|error| error.contains("does not answer")));
    Caller::start(move || pool.stop()).finish().unwrap();
    assert_eq!(group.committed().unwrap()[0].1.offset, 1);
}

#[test]
fn nothing_is_sent_back_if_the_journal_refuses_its_entry() {
    let world = World::new();
    world.send("t", 0..3);
    let jobs = world.jobs(PoolConfig::service());
    (0..3).for_each(|_| next(&jobs).reject("bad"));
    until(|| jobs.progress().dead_lettered == 3);
    jobs.stop().unwrap();
    world.store.create_topic("g.dead.sent-back", TopicConfig::keep_all().max_message_bytes(100)).unwrap();
    let letters = world.store.dead_letters("g.dead").unwrap();
    assert!(matches!(letters.send_back().unwrap_err().kind(), ErrorKind::RecordTooLarge { .. }));
    assert!(world.take("g", super::number).is_empty());
    world.store.update_topic("g.dead.sent-back", TopicConfig::default().max_message_bytes(10_000)).unwrap();
    assert_eq!(letters.send_back().unwrap().sent, 3);
    assert_eq!(world.take("g", super::number), [0, 1, 2]);
}

/// Refuses only the write that reaches a position, so that no later write returns the error in its place.
struct FailsOnce {
    bytes_left: Option<usize>,
}

impl Write for FailsOnce {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let Some(bytes_left) = self.bytes_left else { return Ok(()) };
        self.bytes_left = bytes_left.checked_sub(text.len());
        self.bytes_left.map(drop).ok_or(fmt::Error)
    }
}

#[test]
fn the_text_of_the_progress_returns_each_error_of_its_writer() {
    let world = World::new();
    world.send("t", [0]);
    let jobs = world.jobs(PoolConfig::default());
    let _in_hand = next(&jobs);
    let mut progress = jobs.progress();
    progress.missed = 3;
    progress.damaged = 1;
    progress.missing_topics.push("gone".to_owned());
    progress.last_error = Some("the last".to_owned());
    progress.ended = Some("the end".to_owned());
    for bytes in 0..progress.to_string().len() {
        assert!(write!(FailsOnce { bytes_left: Some(bytes) }, "{progress}").is_err(), "after {bytes} bytes");
    }
}
