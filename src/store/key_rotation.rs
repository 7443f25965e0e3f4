//! Changing the keys of encrypted topics, and finding those that are still needed.

use std::collections::BTreeMap;

use super::Store;
use crate::base::error::{ErrorKind, Result, each};
use crate::base::sync::{Arc, callback};
use crate::base::types::TopicRole;
use crate::format::cipher::KeyId;
use crate::log::encrypted::topic_keys;
use crate::topic::TopicInner;

impl Store {
    /// Encrypts all records of a topic with the keys that new records get, so that older keys are no longer needed.
    /// This includes the views and snapshots of an event store, and the internal topics of all stream applications.
    /// Only segments with older keys are written again. This takes as long as copying them, and other threads can use
    /// the topic meanwhile. Does nothing if the topic is not encrypted.
    ///
    /// ```
    /// use logstead::encryption::Key;
    /// use logstead::{Acks, Record, Store, TopicConfig};
    ///
    /// let dir = tempfile::tempdir().unwrap();
    /// let old = Key::random()?;
    /// let new = Key::random()?;
    /// let store = Store::options().keyring(old.clone()).open(dir.path())?;
    /// let topic = store.create_topic("t", TopicConfig::default().encrypted())?;
    /// topic.partition(0)?.append([Record::to(&topic).value("v")], None, Acks::All)?;
    /// drop(topic);
    /// store.close()?;
    ///
    /// // New records get the first key.
    /// let store = Store::options().keyring(vec![new.clone(), old]).open(dir.path())?;
    /// store.reencrypt("t")?;
    /// store.close()?;
    ///
    /// let store = Store::options().keyring(new).open(dir.path())?;
    /// assert_eq!(store.topic("t")?.partition(0)?.get(0)?.unwrap().record().value(), Some(b"v".as_slice()));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the first error of a partition, after the others are done: the errors of reading, such as
    /// [`ErrorKind::KeyNotFound`], and [`ErrorKind::Full`].
    /// Nothing is lost then, and the next call does the rest.
    pub fn reencrypt(&self, topic: &str) -> Result<()> {
        callback::check_outside("Store::reencrypt")?;
        self.shared().check_writable()?;
        if !self.shared().topics.get(topic)?.config().encrypted {
            return Ok(());
        }
        self.reencrypt_where(|name| {
            // The internal topics of a stream application do not record its inputs, so all of them are included.
            let is_derived = TopicRole::OF_EVENT_STORES.iter().any(|role| role.fits_for(name, topic))
                || TopicRole::OF_APPLICATIONS.iter().any(|role| role.fits(name));
            name == topic || is_derived && !self.topic(name).is_ok_and(|topic| topic.config().is_of_program())
        })
    }

    /// Does what [`Store::reencrypt`] does, for all encrypted topics. After that, and after a refresh of each
    /// checkpoint, the older keys are not needed any more.
    ///
    /// ```
    /// # use logstead::Store;
    /// use logstead::encryption::Key;
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// # let old = Key::random()?;
    /// let new = Key::random()?;
    /// let store = Store::options().keyring(vec![new, old.clone()]).open(dir)?;
    /// store.reencrypt_all()?;
    /// assert!(!store.keys_in_use()?.contains_key(&old.id()));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Store::reencrypt`].
    #[doc(alias = "key rotation")]
    pub fn reencrypt_all(&self) -> Result<()> {
        callback::check_outside("Store::reencrypt_all")?;
        self.shared().check_writable()?;
        self.reencrypt_where(|_| true)
    }

    /// Returns the ids of the keys with which records in the store's files are encrypted, each with the names of their
    /// topics. That includes keys that were deleted or lost. This reads all encrypted topics and needs no keyring, so
    /// it also tells which keys a backup needs.
    ///
    /// ```
    /// use logstead::encryption::Key;
    /// use logstead::{Record, Store, TopicConfig};
    ///
    /// let dir = tempfile::tempdir().unwrap();
    /// let key = Key::random()?;
    /// let store = Store::options().keyring(key.clone()).open(dir.path())?;
    /// store.create_topic("notes", TopicConfig::default().encrypted())?;
    /// store.producer()?.send(Record::to("notes").value("v"))?.wait()?;
    /// assert_eq!(store.keys_in_use()?[&key.id()], ["notes"]);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::Damaged`] if a part of an encrypted topic cannot be read, because its keys are not known.
    pub fn keys_in_use(&self) -> Result<BTreeMap<KeyId, Vec<String>>> {
        callback::check_outside("Store::keys_in_use")?;
        self.shared().check_open()?;
        // In a read-only store, pick up the changes that the writer has made to any topic.
        self.shared().follow_topics(None)?;
        let mut topics_by_key: BTreeMap<KeyId, Vec<String>> = BTreeMap::new();
        for topic in self.encrypted_topics() {
            for partition in topic.partition_numbers() {
                let key_ids = topic.log(partition).and_then(|log| topic_keys::keys_in_use(&log));
                for id in unless_deleted(key_ids)? {
                    let topics = topics_by_key.entry(id).or_default();
                    // Topics are visited one after the other, so only the last name can be a duplicate.
                    if topics.last().is_none_or(|last| last != topic.name.as_str()) {
                        topics.push(topic.name.to_string());
                    }
                }
            }
        }
        Ok(topics_by_key)
    }

    fn encrypted_topics(&self) -> impl Iterator<Item = Arc<TopicInner>> {
        self.shared().topics.sorted().into_iter().filter(|topic| topic.config().encrypted)
    }

    /// Re-encrypts the encrypted topics whose names `is_wanted` accepts. Continues after an error, and returns the
    /// first.
    fn reencrypt_where(&self, is_wanted: impl Fn(&str) -> bool) -> Result<()> {
        let topics = self.encrypted_topics().filter(|topic| is_wanted(topic.name.as_str()));
        each(topics.map(|topic| unless_deleted(reencrypt_topic(&topic))))
    }
}

/// Re-encrypts all partitions of a topic, and records the newest key as the key of the topic.
fn reencrypt_topic(topic: &TopicInner) -> Result<()> {
    each(topic.partition_numbers().map(|partition| topic.log(partition)?.compactor().reencrypt()))?;
    // In a topic without records, re-encrypting has not used the keyring, so check it here.
    topic.log(0)?.check_keyring()?;
    // Record the newest key, so that the topic no longer refers to an older one.
    match topic_keys::record_newest(&topic.env, &topic.name) {
        // To find the newest key, `record_newest` asks the keyring which encryption key a record without a record key
        // would get. A keyring that chooses by the record key may refuse that. Nothing is recorded then.
        Err(error) if matches!(error.kind(), ErrorKind::KeyringFailed { .. }) => Ok(()),
        recorded => recorded,
    }
}

/// Turns `TopicDeleted` into an empty result: a topic that was deleted concurrently has no records.
fn unless_deleted<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::TopicDeleted { .. }) => Ok(T::default()),
        result => result,
    }
}
