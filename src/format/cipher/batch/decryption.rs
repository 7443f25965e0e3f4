//! Decrypts records. Those of several small batches share a buffer, because allocating one for each takes longer than
//! decrypting them.

use super::{LogCipher, envelope_of};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::types::Offset;
use crate::format::cipher::envelope::{self, Envelopes, OVERHEAD, Visible};
use crate::format::cipher::hashed::is_hashed;
use crate::format::cipher::keyring::ask;
use crate::format::cipher::{KeyId, KeyLookup, Keyring, UsedKeys};
use crate::format::record::{Compression, RawRecord, compression, push_refilled, unpacked};

/// The encoded content of an erased record: a null value (-1 as a varint) and no headers.
const EMPTY: &[u8] = &[1, 0];

/// Collects decrypted records in a buffer, with the layout that they have in a plain batch.
pub(crate) struct Decryption<'c> {
    opener: Opener<'c>,
    buffer: Vec<u8>,
    keys: UsedKeys,
}

impl LogCipher {
    pub(crate) fn decryption(&self) -> Result<Decryption<'_>> {
        let opener = Opener::new(self)?;
        // The count of deletions is read before any key is looked up, so that a reader can tell from a changed count
        // that a key it has used may be gone.
        let keys = UsedKeys { deletions: self.keyring.deletions()?, ..UsedKeys::default() };
        Ok(Decryption { opener, buffer: Vec::new(), keys })
    }
}

impl Decryption<'_> {
    /// Returns the size of the records in the buffer.
    pub(crate) fn bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Makes space for this many batches, which have this size together.
    pub(crate) fn reserve(&mut self, batches: usize, bytes: usize) {
        self.buffer.reserve(bytes);
        self.keys.ids.reserve(batches);
    }

    /// Takes the buffer, and the keys of its records.
    pub(crate) fn take(&mut self) -> (Vec<u8>, UsedKeys) {
        let no_keys = UsedKeys { deletions: self.keys.deletions, ..UsedKeys::default() };
        (std::mem::take(&mut self.buffer), std::mem::replace(&mut self.keys, no_keys))
    }

    /// Adds a record, which has neither value nor headers if its key was deleted. The earlier records of its batch
    /// begin at the position `batch_start` of the buffer. After an error, nothing is added.
    #[inline]
    pub(crate) fn add(
        &mut self,
        record: &RawRecord<'_>,
        offset: Offset,
        timestamp: i64,
        batch_start: usize,
    ) -> Result<()> {
        let Decryption { opener, buffer, keys } = self;
        let Some(envelope) = opener.find_envelope(offset, record)? else {
            keys.erased.push(offset);
            return push_copy(buffer, record, EMPTY);
        };
        let cipher = opener.cipher;
        // Whether the stored record has a value is not authenticated. So check that it is a tombstone exactly if its
        // content has a null value.
        let check_tombstone = |content: &[u8]| {
            let has_null_value = content.first() == EMPTY.first();
            if has_null_value == record.value.is_none() { Ok(()) } else { Err(cipher.forged(offset)) }
        };
        let visible = Visible { offset, timestamp, key: record.key };
        let KeyId(id) = envelope.key;
        let codec = envelope.codec;
        let size = envelope.content_size();
        if codec == Compression::None {
            push_refilled(buffer, record, size, |into| {
                opener.decrypt(visible, envelope, into)?;
                check_tombstone(into)
            })?;
        } else {
            let mut compressed = vec![0; size];
            opener.decrypt(visible, envelope, &mut compressed)?;
            // The limit is for the whole batch, so the records before this one count too.
            let size_limit = unpacked::limit().saturating_sub(buffer.len() - batch_start);
            let content = compression::decompress(codec, &compressed, size_limit)?;
            check_tombstone(&content)?;
            push_copy(buffer, record, &content)?;
        }
        if keys.ids.last().is_none_or(|(_, last)| *last != id) {
            keys.ids.push((offset, id));
        }
        Ok(())
    }
}

/// Appends `stored` to `buffer`, with `content` as its encoded value and headers.
pub(super) fn push_copy(buffer: &mut Vec<u8>, stored: &RawRecord<'_>, content: &[u8]) -> Result<()> {
    push_refilled(buffer, stored, content.len(), |into| {
        into.copy_from_slice(content);
        Ok(())
    })
}

/// Decrypts one record after the other, and caches the last lookup of a key.
pub(super) struct Opener<'c> {
    cipher: &'c LogCipher,
    keyring: &'c dyn Keyring,
    envelopes: Envelopes<'c>,
    last_lookup: Option<(KeyId, KeyLookup)>,
}

/// The envelope of a record. Its key is the one that the [`Opener`] has looked up last.
pub(super) struct Envelope<'r> {
    pub(super) key: KeyId,
    pub(super) codec: Compression,
    bytes: &'r [u8],
}

impl Envelope<'_> {
    /// Returns the size of the content, which may be compressed.
    pub(super) fn content_size(&self) -> usize {
        self.bytes.len() - OVERHEAD
    }
}

impl<'c> Opener<'c> {
    pub(super) fn new(cipher: &'c LogCipher) -> Result<Opener<'c>> {
        let keyring = cipher.keyring.get(cipher.topic.as_str())?;
        Ok(Opener { cipher, keyring, envelopes: cipher.envelopes(), last_lookup: None })
    }

    /// Finds the envelope of a record, which is its encrypted value and headers, and looks up the encryption key that
    /// it names. Returns `None` if the record counts as erased, and an error if the key is unknown or the record is
    /// forged.
    #[inline]
    pub(super) fn find_envelope<'r>(
        &mut self,
        offset: Offset,
        record: &RawRecord<'r>,
    ) -> Result<Option<Envelope<'r>>> {
        let forged = || self.cipher.forged(offset);
        let bytes = envelope_of(record).ok_or_else(forged)?;
        let (id, codec) = envelope::parse_head(bytes).ok_or_else(forged)?;
        // Ask the keyring only if the key differs from that of the previous record.
        if self.last_lookup.as_ref().is_none_or(|(last_id, _)| *last_id != id) {
            self.last_lookup = Some((id, ask(|| self.keyring.find(id))?));
        }
        // The subject is the owner of the key. For a missing key, the keyring is asked whether this subject's record
        // really counts as erased.
        let subject = || self.cipher.named_subject(record).or(record.key);
        let is_erased = || ask(|| self.keyring.is_erased(id, self.cipher.topic.as_str(), subject()));
        let not_found = || {
            let topic = self.cipher.topic.to_string();
            let partition = self.cipher.partition;
            Error::from(ErrorKind::KeyNotFound { topic, partition, offset, key: id.to_string() })
        };
        let has_subjects = self.cipher.has_subjects(record.key);
        match &self.last_lookup {
            Some((_, KeyLookup::Key(key))) if key.id() == id => Ok(Some(Envelope { key: id, codec, bytes })),
            // The header that names the subject can itself be encrypted. So the keyring cannot be asked about the
            // subject, and a deleted key always means that the record is erased.
            Some((_, KeyLookup::Erased)) if has_subjects => Ok(None),
            Some((_, KeyLookup::Unknown)) if has_subjects && is_hashed(record.key) => Err(not_found()),
            Some((_, KeyLookup::Erased | KeyLookup::Unknown)) if is_erased()? => Ok(None),
            // The keyring says that the deleted key was never used for this subject.
            Some((_, KeyLookup::Erased)) => Err(forged()),
            _ => Err(not_found()),
        }
    }

    /// Decrypts the content, which may be compressed, into a slice of its size.
    #[inline]
    pub(super) fn decrypt(
        &mut self,
        visible: Visible<'_>,
        envelope: Envelope<'_>,
        into: &mut [u8],
    ) -> Result<()> {
        let offset = visible.offset;
        let key = match &self.last_lookup {
            Some((id, KeyLookup::Key(key))) if *id == envelope.key => key,
            _ => return Err(self.cipher.forged(offset)),
        };
        let opened = self.envelopes.open(key, visible, envelope.bytes, into);
        opened.map_err(|_| self.cipher.forged(offset))
    }
}
