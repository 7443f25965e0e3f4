//! The secrets of an index's hashes.
//!
//! Each file has a random secret. That is not enough for the headers of an encrypted topic, because whoever has the
//! file could test guesses of their values. So these are hashed with a second secret, which is derived from an
//! encryption key of the topic. The stored secret then begins with the id of that key.

use crate::base::config::IndexedBy;
use crate::base::error::{Result, as_hint};
use crate::base::random::random_bytes;
use crate::format::cipher::LogCipher;
use crate::format::key_runs::Hasher;
use crate::log::Log;

/// Returns the checksum of the settings that the files of the index must have.
///
/// With encrypted headers it covers the lost keys, because their records get no entries for headers. That also makes it
/// differ from the checksum of version 0.1, which hashes headers in another way.
pub(super) fn settings_checksum(log: &Log, by: &IndexedBy) -> Result<u32> {
    if cipher_of_headers(log, by).is_none() {
        return Ok(by.checksum());
    }
    let lost_keys = log.env.keyring.sum_of_lost()?;
    Ok(crc32c::crc32c_append(by.checksum(), &lost_keys.to_be_bytes()))
}

/// Returns the hasher for files with this secret, or `None` if the keyring lacks the key that it needs.
pub(super) fn stored_hasher(log: &Log, by: &IndexedBy, secret: [u8; 16]) -> Result<Option<Hasher>> {
    let hasher = Hasher::new(secret);
    let Some(cipher) = cipher_of_headers(log, by) else { return Ok(Some(hasher)) };
    let key_id = std::array::from_fn(|index| secret[index]);
    let header_secret = cipher.index_secret(key_id, &secret)?;
    Ok(header_secret.map(|header_secret| hasher.with_header_secret(&header_secret)))
}

/// Returns the hasher for an index that has no files yet.
pub(super) fn new_hasher(log: &Log, by: &IndexedBy) -> Result<Hasher> {
    let mut secret: [u8; 16] = random_bytes()?;
    if cipher_of_headers(log, by).is_some()
        && let Some(key_id) = as_hint(log.topic_key_id())?.flatten()
    {
        secret[..key_id.len()].copy_from_slice(&key_id);
    }
    match stored_hasher(log, by, secret)? {
        Some(hasher) => Ok(hasher),
        // Without a key, the second secret exists only in memory. The stored one must name no key, so that the next
        // open builds the index again even if it has that key.
        None => Ok(Hasher::new(random_bytes()?).with_header_secret(&random_bytes()?)),
    }
}

/// Returns false if the index needs a keyring, and there is none or it fails.
pub(super) fn can_ask_keyring(log: &Log, by: &IndexedBy) -> bool {
    cipher_of_headers(log, by).is_none() || new_hasher(log, by).is_ok()
}

/// Returns the cipher of the log, if the index has headers and they are encrypted.
fn cipher_of_headers<'l>(log: &'l Log, by: &IndexedBy) -> Option<&'l LogCipher> {
    if by.headers.is_empty() {
        return None;
    }
    Some(log.encryption.as_ref()?.cipher())
}
