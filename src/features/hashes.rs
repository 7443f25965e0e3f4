//! Keyed hashes in place of names. The key of a record is stored in plain text, but the key of a row or the name of a
//! subject can come from an encrypted value.

use std::fmt;

use siphasher::sip128::SipHasher24;

use crate::base::error::Result;
use crate::base::random::random_bytes;
use crate::wall::{HASHED, HashedKey};

pub(crate) type NameHash = [u8; 16];

/// The key of the hashes in one topic. It may only be stored encrypted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct HashSecret(pub(crate) [u8; HashSecret::BYTES]);

impl HashSecret {
    pub(crate) const BYTES: usize = 16;

    pub(crate) fn random() -> Result<HashSecret> {
        random_bytes().map(HashSecret)
    }

    /// The result is stored, so it must not change.
    pub(crate) fn hash(self, name: &[u8]) -> NameHash {
        SipHasher24::new_with_key(&self.0).hash(name).as_bytes()
    }

    pub(crate) fn record_key(self, row_key: &[u8]) -> HashedKey {
        let mut key = HashedKey::default();
        let (prefix, hash) = key.split_at_mut(HASHED.len());
        prefix.copy_from_slice(HASHED);
        hash.copy_from_slice(&self.hash(row_key));
        key
    }

    pub(crate) fn to_hex(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.0))
    }

    pub(crate) fn from_hex(text: &str) -> Option<HashSecret> {
        Some(HashSecret(u128::from_str_radix(text, 16).ok()?.to_be_bytes()))
    }
}

impl fmt::Debug for HashSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HashSecret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_key_has_the_published_result_of_siphash() {
        let secret = HashSecret::from_hex("000102030405060708090a0b0c0d0e0f").unwrap();
        assert_eq!(secret.to_hex(), "000102030405060708090a0b0c0d0e0f");
        let key = secret.record_key(b"");
        assert_eq!(&key, b"\xffk\xa3\x81\x7f\x04\xba\x25\xa8\xe6\x6d\xf6\x72\x14\xc7\x55\x02\x93");
        assert!(crate::wall::is_hashed(Some(&key)));
    }
}
