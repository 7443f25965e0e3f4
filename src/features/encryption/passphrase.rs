//! The key of a store, which the store keeps encrypted with a passphrase.
//!
//! The wrapped key is the last record in both partitions of a topic that is not encrypted. So checkpoints include it,
//! and one damaged file does not make all records unreadable. If the two copies differ, the one with more changes of
//! the passphrase counts.

use super::wrapped::{Cost, Wrapped};
use super::{Key, KeyId, KeyLookup, Keyring, KeyringError};
use crate::base::debug::debug_fields;
use crate::base::error::each;
use crate::base::failures::Work;
use crate::base::sync::{Arc, OnceLock};
use crate::base::types::TopicRole;
use crate::{Acks, Error, ErrorKind, Offset, Record, Result, Store, Topic, TopicConfig};

const TOPIC: &str = TopicConfig::PASSPHRASE_TOPIC;
const COPIES: i32 = 2;

/// A keyring with one random key, which is kept in the store and encrypted with a passphrase. Give it to the store, and
/// then call [`PassphraseKey::unlock`].
///
/// The passphrase is hashed with Argon2id and a random salt, so that each guess takes time and memory. The salt and the
/// parameters are stored with the key, in the topic `passphrase-key`. **Without this topic nothing can be decrypted.**
///
/// ```
/// use logstead::encryption::PassphraseKey;
/// use logstead::{ErrorKind, Store, TopicConfig};
///
/// # let dir = tempfile::tempdir().unwrap();
/// let key = PassphraseKey::new();
/// # let key = key.cost(32, 1);
/// let store = Store::options().keyring(key.clone()).open(dir.path())?;
/// // The first call sets the passphrase.
/// key.unlock(&store, "correct horse battery staple")?;
/// store.open_topic("notes", TopicConfig::default().encrypted())?;
///
/// let typo = key.unlock(&store, "correct house battery staple").unwrap_err();
/// assert!(matches!(typo.kind(), ErrorKind::WrongPassphrase { .. }));
/// # Ok::<(), logstead::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct PassphraseKey {
    /// Shared by clones.
    key: Arc<OnceLock<Key>>,
    older: Vec<Key>,
    cost: Cost,
}

impl PassphraseKey {
    /// Creates a keyring that is locked: reading and writing encrypted topics returns [`ErrorKind::KeyringFailed`].
    pub fn new() -> PassphraseKey {
        PassphraseKey::default()
    }

    /// Sets the memory and the number of passes of Argon2id for a passphrase that is set or changed. An existing
    /// passphrase has its own. The memory can be from 32 KiB to 2 GiB, the passes from 1 to 100. Default: 64 MiB and 3.
    #[must_use]
    pub fn cost(mut self, memory_kib: u32, passes: u32) -> Self {
        self.cost.memory_kib = memory_kib;
        self.cost.passes = passes;
        self
    }

    /// Adds the keys of older records, for a store that had other keys before. They are needed until
    /// [`Store::reencrypt_all`] has been called.
    #[must_use]
    pub fn older_keys(mut self, keys: impl IntoIterator<Item = Key>) -> Self {
        self.older.extend(keys);
        self
    }

    /// Decrypts the key of the store, for this keyring and its clones, and returns it. If the store has none yet, this
    /// makes one with this passphrase. Spellings that Unicode counts as the same text (NFKC) are the same passphrase.
    ///
    /// # Errors
    /// - [`ErrorKind::WrongPassphrase`]. You can call this again with another one.
    /// - [`ErrorKind::InvalidConfig`] if the cost is out of range, or if the keyring has the key of another store
    /// - the errors of [`Store::open_topic`], of reading and of appending
    pub fn unlock(&self, store: &Store, passphrase: &str) -> Result<Key> {
        // If the topic has been given more than `COPIES` partitions, it is opened with that number. Only the first
        // `COPIES` partitions are used.
        let partitions = store.topic(TOPIC).map_or(0, |topic| topic.partitions()).max(COPIES.unsigned_abs());
        let config = TopicConfig::keep_all().partitions(partitions).encrypted_if(false);
        let topic = store.open_topic(TOPIC, config.with_role(TopicRole::PassphraseKey))?;
        let (key, wrapped) = self.open_or_create_key(&topic, passphrase)?;
        // Each of these partitions holds a copy of the encrypted key. Write it where it is missing, and erase the older
        // records. That also completes a change of the passphrase that a crash has interrupted. If this fails, the next
        // call tries again.
        if !store.is_read_only() {
            store.failures().report(Work::Keys, topic.name(), &keep_only(&topic, &wrapped));
        }
        // The first unlock sets the key of this keyring. Later ones must find the same key.
        if self.key.get_or_init(|| key.clone()).id() != key.id() {
            let why = "it has the key of another store; use one for each store";
            return Err(Error::invalid_config("PassphraseKey", key.id(), why));
        }
        Ok(key)
    }

    /// Decrypts the key that `topic` stores, or stores a new random one if it has none. Also returns its encrypted
    /// form.
    fn open_or_create_key(&self, topic: &Topic, passphrase: &str) -> Result<(Key, Wrapped)> {
        loop {
            if let Some(wrapped) = newest(topic)? {
                let wrong = || ErrorKind::WrongPassphrase { path: topic.store_dir().to_owned() };
                return Ok((wrapped.open(passphrase)?.ok_or_else(wrong)?, wrapped));
            }
            let key = Key::random()?;
            let passphrase_changes = 0;
            let wrapped = Wrapped::new(&key, passphrase, self.cost, passphrase_changes)?;
            // Append to partition 0 only if that is still empty.
            let expected_end = Some(0);
            match append(topic, 0, &wrapped, expected_end) {
                // Another thread has stored a key first, so use that one.
                Err(error)
                    if matches!(error.kind(), ErrorKind::OffsetMismatch { .. })
                        && newest(topic)?.is_some() => {}
                appended => return appended.map(|()| (key, wrapped)),
            }
        }
    }

    /// Changes the passphrase of the store. The key stays the same, so no record is written again. Backups accept the
    /// old passphrase until they are refreshed, and such a backup with the old passphrase still gives the key of the
    /// store.
    ///
    /// ```
    /// # use logstead::Store;
    /// use logstead::encryption::PassphraseKey;
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// let key = PassphraseKey::new();
    /// # let key = key.cost(32, 1);
    /// let store = Store::options().keyring(key.clone()).open(dir)?;
    /// key.unlock(&store, "old words")?;
    /// key.change(&store, "old words", "new words")?;
    /// assert!(key.unlock(&store, "old words").is_err());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`PassphraseKey::unlock`], which is called with `old`. After an error of an append or
    /// after a crash, one of the two passphrases is valid.
    pub fn change(&self, store: &Store, old: &str, new: &str) -> Result<()> {
        let key = self.unlock(store, old)?;
        let topic = store.topic(TOPIC)?;
        let changes = newest(&topic)?.map_or(0, |before| before.changes().saturating_add(1));
        keep_only(&topic, &Wrapped::new(&key, new, self.cost, changes)?)
    }

    fn unlocked(&self) -> Result<&Key, KeyringError> {
        Ok(self.key.get().ok_or("it is locked; call PassphraseKey::unlock first")?)
    }
}

/// Returns the last record of one partition, and its offset.
fn last(topic: &Topic, partition: i32) -> Result<Option<(Offset, Wrapped)>> {
    let records = topic.raw_partition(partition)?.last(1)?;
    let Some(record) = records.iter().next() else { return Ok(None) };
    let wrapped = Wrapped::parse(record.value().unwrap_or_default()).ok_or_else(|| {
        let why = "its last record is not an encrypted key, or was written by a newer version of logstead";
        Error::from(ErrorKind::InvalidTopic { topic: TOPIC.to_owned(), why })
    })?;
    Ok(Some((record.offset(), wrapped)))
}

/// Returns the readable copy of the wrapped key with the most changes. Returns `None` only if both partitions can be
/// read and are empty.
fn newest(topic: &Topic) -> Result<Option<Wrapped>> {
    let copies: Vec<_> = (0..COPIES).map(|partition| last(topic, partition)).collect();
    match copies.iter().flatten().flatten().max_by_key(|(_, wrapped)| wrapped.changes()) {
        Some((_, wrapped)) => Ok(Some(wrapped.clone())),
        None => each(copies.into_iter().map(|copy| copy.map(drop))).map(|()| None),
    }
}

fn append(topic: &Topic, partition: i32, wrapped: &Wrapped, expected_end: Option<Offset>) -> Result<()> {
    let record = Record::to(topic).value(wrapped.bytes());
    topic.partition(partition)?.append([record], expected_end, Acks::All).map(drop)
}

/// Makes `wrapped`, the encrypted key, the last record of each of the `COPIES` partitions that hold it, except where
/// the last record is from a later change of the passphrase. Then erases all earlier records, which an old passphrase
/// would decrypt.
fn keep_only(topic: &Topic, wrapped: &Wrapped) -> Result<()> {
    // All partitions are tried, even after an error. A partition whose last record cannot be read gets the key too.
    each((0..COPIES).map(|partition| match last(topic, partition) {
        Ok(Some((_, last))) if last == *wrapped || last.changes() > wrapped.changes() => Ok(()),
        _ => append(topic, partition, wrapped, None),
    }))?;
    each((0..COPIES).map(|number| {
        let partition = topic.raw_partition(number)?;
        let mut offsets = Vec::new();
        for records in partition.scan(0) {
            offsets.extend(records?.iter().map(|record| record.offset()));
        }
        // The last record is the current key, which stays.
        offsets.pop();
        partition.erase("PassphraseKey::change", &offsets)
    }))
}

impl Keyring for PassphraseKey {
    fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        self.unlocked().cloned()
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        let mut keys = std::iter::once(self.unlocked()?).chain(&self.older);
        Ok(keys.find(|key| key.id() == id).cloned().map_or(KeyLookup::Unknown, KeyLookup::Key))
    }

    fn deletions(&self) -> Result<Option<u64>, KeyringError> {
        Ok(Some(0))
    }
}

debug_fields!(PassphraseKey, self => key: self.key.get());
