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
        // Without a key, the second secret exists only in memory. The next open builds the index again.
        None => Ok(Hasher::new(secret).with_header_secret(&random_bytes()?)),
    }
}

/// Returns the cipher of the log, if the index has headers and they are encrypted.
fn cipher_of_headers<'l>(log: &'l Log, by: &IndexedBy) -> Option<&'l LogCipher> {
    if by.headers.is_empty() {
        return None;
    }
    Some(log.encryption.as_ref()?.cipher())
}
