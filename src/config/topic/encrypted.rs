//! `logstead.encrypted`: a topic whose values and headers are encrypted.

use super::TopicConfig;
use crate::config::check;
use crate::error::Result;

const ENCRYPTED: &str = "logstead.encrypted";

impl TopicConfig {
    /// `logstead.encrypted`: the topic stores the values and the headers of its records encrypted, with keys from
    /// [`StoreOptions::keyring`](crate::StoreOptions::keyring). Keys of records, offsets and timestamps stay readable.
    /// This can only be set when the topic is created. Default: off.
    ///
    /// A store without a keyring can neither write to such a topic nor read from it.
    /// [`guide::encryption`](crate::guide::encryption) says what this protects against.
    ///
    /// ```
    /// use logstead::encryption::Key;
    /// use logstead::{Acks, Record, Store, TopicConfig};
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// let store = Store::options().keyring(Key::random()?).open(dir.path())?;
    /// let topic = store.create_topic("patients", TopicConfig::default().encrypted())?;
    /// topic.partition(0)?.append([Record::to(&topic).key("4711").value("allergic to nuts")], None, Acks::All)?;
    /// assert_eq!(topic.partition(0)?.get(0)?.unwrap().record().value(), Some(b"allergic to nuts".as_slice()));
    /// # Ok::<(), logstead::Error>(())
    /// ```
    #[doc(alias = "logstead.encrypted")]
    #[cfg(feature = "encryption")]
    #[must_use]
    pub fn encrypted(self) -> Self {
        self.encrypted_if(true)
    }

    /// Encrypts a topic whose records follow from those of another one, if that one is encrypted.
    #[cfg(any(feature = "encryption", feature = "events", feature = "stream"))]
    pub(crate) fn encrypted_if(mut self, encrypted: bool) -> Self {
        self.encrypted = encrypted;
        if encrypted { self.name(ENCRYPTED) } else { self }
    }

    /// Returns an error if the settings of a topic change from `before` to these, and encryption would be switched on
    /// or off.
    pub(crate) fn check_stays_encrypted(&self, before: &TopicConfig) -> Result<()> {
        let why = "it can only be set when the topic is created; copy the records to another topic";
        check(self.encrypted == before.encrypted, ENCRYPTED, self.encrypted, why)
    }

    /// The property, where it is used. Other topics do not have it, so that older versions can open their stores.
    pub(super) fn encrypted_property(&self) -> Option<(&'static str, String)> {
        self.encrypted.then(|| (ENCRYPTED, true.to_string()))
    }
}
