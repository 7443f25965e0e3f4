//! The envelope of a record: what is stored in place of its value and headers. `features/encryption` has its format.

use ring::aead;

use super::derived::DerivedKeys;
use super::key::{DerivedKey, Salt};
use super::{Key, KeyId};
use crate::base::error::Result;
use crate::base::random::random_bytes;
use crate::base::sync::Arc;
use crate::base::types::Offset;
use crate::format::record::Compression;

/// The format of new envelopes, which have a short salt and a nonce.
const FORMAT: u8 = 0x20;
/// The format that 0.1 has written. Each append has a long salt, and the nonce is the offset.
const FIRST_FORMAT: u8 = 0x10;
const CODEC: u8 = 0x0f;
const ID_AT: usize = 1;
const SALT_AT: usize = ID_AT + KeyId::BYTES;
const NONCE_AT: usize = SALT_AT + size_of::<u32>();
const CONTENT_AT: usize = NONCE_AT + aead::NONCE_LEN;
const TAG_BYTES: usize = 16;
/// The size of the fixed part of the authenticated data: the timestamp, and the byte that says whether there is a key.
const FIXED_BYTES: usize = size_of::<i64>() + 1;

/// How many consecutive offsets share a salt. This limits the use of a derived key, as `SECURITY.md` explains.
const OFFSETS_PER_SALT: Offset = 1 << 20;

/// The buffer for the associated data has space for a record key of this size and an offset.
const USUAL_KEY_BYTES: usize = 64;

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
/// different offsets, because their nonces differ only by these.
pub(super) struct Envelopes<'l> {
    keys: &'l DerivedKeys,
    /// The salt for new envelopes at the first offsets of the log.
    first_salt: u32,
    /// The random part of new nonces. Each append draws its own, so that two copies of a running process differ.
    nonce_mask: Option<[u8; aead::NONCE_LEN]>,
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
        let parts: [&[u8]; 4] = [&[0; SALT_AT], &length, topic.as_bytes(), &partition.to_be_bytes()];
        let timestamp_at = parts.iter().map(|part| part.len()).sum();
        let mut bytes = Vec::with_capacity(timestamp_at + FIXED_BYTES + USUAL_KEY_BYTES);
        for part in parts {
            bytes.extend_from_slice(part);
        }
        Authenticated { bytes, timestamp_at }
    }

    /// Returns the associated data for a record: the envelope's format byte and key id from `head`, the topic, the
    /// partition, the timestamp, the record's key and, unless it is the nonce, the offset.
    #[inline]
    fn of(&mut self, head: &[u8], record: Visible<'_>) -> aead::Aad<&[u8]> {
        let bytes = &mut self.bytes;
        // The topic and the partition stay in the buffer for all records.
        bytes.truncate(self.timestamp_at);
        bytes[..SALT_AT].copy_from_slice(&head[..SALT_AT]);
        bytes.extend_from_slice(&record.timestamp.to_be_bytes());
        bytes.push(u8::from(record.key.is_some()));
        if let Some(key) = record.key {
            bytes.extend_from_slice(key);
        }
        if format_of(head) == FORMAT {
            bytes.extend_from_slice(&record.offset.to_be_bytes());
        }
        aead::Aad::from(bytes)
    }
}

impl<'l> Envelopes<'l> {
    pub(super) fn new(topic: &str, partition: i32, first_salt: u32, keys: &'l DerivedKeys) -> Self {
        let authenticated = Authenticated::new(topic, partition);
        Envelopes { keys, first_salt, nonce_mask: None, last: None, authenticated }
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
        let nonce_mask = match self.nonce_mask {
            Some(mask) => mask,
            None => *self.nonce_mask.insert(random_bytes()?),
        };
        let short_salt = self.first_salt.wrapping_add((record.offset / OFFSETS_PER_SALT) as u32);
        let (head, content) = into.split_at_mut(CONTENT_AT);
        head[0] = FORMAT | codec.id();
        head[ID_AT..SALT_AT].copy_from_slice(&key.id().0);
        head[SALT_AT..NONCE_AT].copy_from_slice(&short_salt.to_be_bytes());
        head[NONCE_AT..].copy_from_slice(&with_offset(nonce_mask, record.offset));
        let (salt, nonce) = salt_and_nonce(head, record.offset);
        let derived = derive(&mut self.last, self.keys, key, &salt);
        write(content);
        let (content, tag) = content.split_at_mut(content.len() - TAG_BYTES);
        let aad = self.authenticated.of(head, record);
        let sealed = derived.key.seal_in_place_separate_tag(nonce, aad, content);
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
        let (salt, nonce) = salt_and_nonce(head, record.offset);
        let derived = derive(&mut self.last, self.keys, key, &salt);
        // The content is decrypted in place, so the encrypted bytes are copied first.
        into.copy_from_slice(content);
        let tag = tag.try_into().map_err(|_| Forged)?;
        let aad = self.authenticated.of(head, record);
        let opened = derived.key.open_in_place_separate_tag(nonce, aad, tag, into, 0..);
        opened.map(drop).map_err(|_| Forged)
    }
}

/// Returns the key that is derived from `key` with `salt`, and caches it in `last`.
#[inline]
fn derive<'k>(
    last: &'k mut Option<Arc<DerivedKey>>,
    keys: &DerivedKeys,
    key: &Key,
    salt: &Salt,
) -> &'k DerivedKey {
    last.take_if(|last| !last.is_of(key.id(), salt));
    last.get_or_insert_with(|| keys.get(key, salt))
}

/// Returns the id of the key that an envelope was encrypted with, and the codec of its content. Returns `None` if the
/// bytes are no envelope.
#[inline]
pub(super) fn parse_head(envelope: &[u8]) -> Option<(KeyId, Compression)> {
    if envelope.len() < OVERHEAD || ![FORMAT, FIRST_FORMAT].contains(&format_of(envelope)) {
        return None;
    }
    let id = envelope.get(ID_AT..SALT_AT)?.try_into().ok()?;
    Some((KeyId(id), Compression::from_id(envelope[0] & CODEC)?))
}

#[inline]
fn format_of(head: &[u8]) -> u8 {
    head[0] & !CODEC
}

/// Returns the salt and the nonce of an envelope from its bytes before the content.
#[inline]
fn salt_and_nonce(head: &[u8], offset: Offset) -> (Salt, aead::Nonce) {
    let mut salt = Salt::default();
    let mut nonce = [0; aead::NONCE_LEN];
    if format_of(head) == FORMAT {
        // HKDF pads a salt with zeros, so these change nothing.
        salt[..NONCE_AT - SALT_AT].copy_from_slice(&head[SALT_AT..NONCE_AT]);
        nonce.copy_from_slice(&head[NONCE_AT..CONTENT_AT]);
    } else {
        salt.copy_from_slice(&head[SALT_AT..CONTENT_AT]);
        nonce = with_offset(nonce, offset);
    }
    (salt, aead::Nonce::assume_unique_for_key(nonce))
}

/// Returns `mask` XOR the offset, which is aligned to its end.
#[inline]
fn with_offset(mut mask: [u8; aead::NONCE_LEN], offset: Offset) -> [u8; aead::NONCE_LEN] {
    for (byte, offset_byte) in
        mask[aead::NONCE_LEN - size_of::<Offset>()..].iter_mut().zip(offset.to_be_bytes())
    {
        *byte ^= offset_byte;
    }
    mask
}
