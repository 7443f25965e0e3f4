//! The envelope of a record: what is stored in place of its value and headers. `features/encryption` has its format.

use ring::aead;

use super::derived::{DerivedKey, DerivedKeys, SALT_BYTES};
use super::key::random;
use super::{Key, KeyId};
use crate::base::error::Result;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::record::Compression;

const FORMAT: u8 = 0x10;
const CODEC: u8 = 0x0f;
const ID_AT: usize = 1;
const SALT_AT: usize = ID_AT + KeyId::BYTES;
const CONTENT_AT: usize = SALT_AT + SALT_BYTES;
const TAG_BYTES: usize = 16;
/// The size of the fixed part of the authenticated data: the timestamp, and the byte that says whether there is a key.
const FIXED_BYTES: usize = size_of::<i64>() + 1;

/// How much longer a record becomes by its encryption, except for longer length fields.
pub(super) const OVERHEAD: usize = CONTENT_AT + TAG_BYTES;

/// The fields of a record that are not encrypted. They are authenticated together with the envelope.
#[derive(Clone, Copy)]
pub(super) struct Visible<'r> {
    pub(super) offset: Offset,
    pub(super) timestamp: i64,
    pub(super) key: Option<&'r [u8]>,
}

/// The error for an envelope that fails authentication. The caller adds which record it is.
pub(super) struct Forged;

/// Encrypts and decrypts the envelopes of one partition. Records that are written with one `Envelopes` must have
/// different offsets, because they share a salt and the offset is the nonce.
pub(super) struct Envelopes<'l> {
    keys: &'l DerivedKeys,
    /// The salt for new envelopes.
    salt: Option<[u8; SALT_BYTES]>,
    /// The derived key that was used last.
    last: Option<Arc<DerivedKey>>,
    authenticated: Authenticated,
}

/// A reusable buffer for the associated data (AAD) of an envelope.
struct Authenticated {
    bytes: Vec<u8>,
    /// Where the timestamp begins. The topic and the partition before it are the same for all records.
    timestamp_at: usize,
}

impl Authenticated {
    fn new(topic: &str, partition: i32) -> Authenticated {
        let length = (topic.len() as u32).to_be_bytes();
        let parts: [&[u8]; 5] =
            [&[0; SALT_AT], &length, topic.as_bytes(), &partition.to_be_bytes(), &[0; FIXED_BYTES]];
        let bytes = parts.concat();
        Authenticated { timestamp_at: bytes.len() - FIXED_BYTES, bytes }
    }

    /// Returns the associated data for a record: the envelope's format byte and key id from `head`, the topic, the
    /// partition, the timestamp and the record's key.
    #[inline]
    fn of(&mut self, head: &[u8], record: Visible<'_>) -> aead::Aad<&[u8]> {
        let bytes = &mut self.bytes;
        let at = self.timestamp_at;
        // Remove the key of the previous record. The topic and the partition stay in the buffer.
        bytes.truncate(at + FIXED_BYTES);
        bytes[..SALT_AT].copy_from_slice(&head[..SALT_AT]);
        bytes[at..at + size_of::<i64>()].copy_from_slice(&record.timestamp.to_be_bytes());
        bytes[at + size_of::<i64>()] = u8::from(record.key.is_some());
        if let Some(key) = record.key {
            bytes.extend_from_slice(key);
        }
        aead::Aad::from(bytes)
    }
}

impl<'l> Envelopes<'l> {
    pub(super) fn new(topic: &str, partition: i32, keys: &'l DerivedKeys) -> Self {
        Envelopes { keys, salt: None, last: None, authenticated: Authenticated::new(topic, partition) }
    }

    /// Writes an envelope to `into`, which must be longer than the content by [`OVERHEAD`]. `write` gets a buffer for
    /// the content followed by [`TAG_BYTES`] for the authentication tag, and must write the plain content at its
    /// beginning. The content is then encrypted in place.
    pub(super) fn seal(
        &mut self,
        key: &Key,
        record: Visible<'_>,
        codec: Compression,
        into: &mut [u8],
        write: impl FnOnce(&mut [u8]),
    ) -> Result<()> {
        // The salt is chosen for the first record, and used for all later ones.
        let salt = match self.salt {
            Some(salt) => salt,
            None => *self.salt.insert(random()?),
        };
        let derived = derive(&mut self.last, self.keys, key, &salt);
        let (head, content) = into.split_at_mut(CONTENT_AT);
        head[0] = FORMAT | codec.id();
        head[ID_AT..SALT_AT].copy_from_slice(&key.id().0);
        head[SALT_AT..].copy_from_slice(&salt);
        write(content);
        let (content, tag) = content.split_at_mut(content.len() - TAG_BYTES);
        let aad = self.authenticated.of(head, record);
        let sealed = derived.key.seal_in_place_separate_tag(nonce(record.offset), aad, content);
        tag.copy_from_slice(sealed.expect("the content is shorter than 64 GiB").as_ref());
        Ok(())
    }

    /// Decrypts the content of an envelope into `into`, which must be shorter than the envelope by [`OVERHEAD`]. `key`
    /// must be the one with the envelope's id.
    #[inline]
    pub(super) fn open(
        &mut self,
        key: &Key,
        record: Visible<'_>,
        envelope: &[u8],
        into: &mut [u8],
    ) -> Result<(), Forged> {
        let (head, content) = envelope.split_at_checked(CONTENT_AT).ok_or(Forged)?;
        let (content, tag) = content.split_at_checked(into.len()).ok_or(Forged)?;
        let salt = head.get(SALT_AT..).and_then(|salt| salt.try_into().ok()).ok_or(Forged)?;
        let derived = derive(&mut self.last, self.keys, key, salt);
        // The content is decrypted in place, so the encrypted bytes are copied first.
        into.copy_from_slice(content);
        let tag = tag.try_into().map_err(|_| Forged)?;
        let aad = self.authenticated.of(head, record);
        let opened = derived.key.open_in_place_separate_tag(nonce(record.offset), aad, tag, into, 0..);
        opened.map(drop).map_err(|_| Forged)
    }
}

/// Returns the key that is derived from `key` with `salt`, and caches it in `last`.
#[inline]
fn derive<'k>(
    last: &'k mut Option<Arc<DerivedKey>>,
    keys: &DerivedKeys,
    key: &Key,
    salt: &[u8; SALT_BYTES],
) -> &'k DerivedKey {
    last.take_if(|last| !last.is_of(key.id(), salt));
    last.get_or_insert_with(|| keys.get(key, salt))
}

/// Returns the id of the key that an envelope was encrypted with, and the codec of its content. Returns `None` if the
/// bytes are no envelope.
#[inline]
pub(super) fn parse_head(envelope: &[u8]) -> Option<(KeyId, Compression)> {
    let first = envelope.first().filter(|first| **first & !CODEC == FORMAT && envelope.len() >= OVERHEAD)?;
    let id = envelope.get(ID_AT..SALT_AT)?.try_into().ok()?;
    Some((KeyId(id), Compression::from_id(first & CODEC)?))
}

#[inline]
fn nonce(offset: Offset) -> aead::Nonce {
    let mut nonce = [0; aead::NONCE_LEN];
    nonce[4..].copy_from_slice(&offset.to_be_bytes());
    aead::Nonce::assume_unique_for_key(nonce)
}
