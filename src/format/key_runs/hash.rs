//! Hashes of keys and headers: 48 bits of SipHash-1-3 with a secret of the partition, so that an attacker cannot slow
//! searches down with colliding keys.

use std::hash::Hasher as _;

use siphasher::sip::SipHasher13;

/// Hashes keys and headers for the index.
#[derive(Clone, Debug)]
pub(crate) struct Hasher {
    pub(crate) secret: [u8; 16],
    keys: SipHasher13,
    unread: SipHasher13,
    headers: SipHasher13,
}

impl Hasher {
    pub(crate) fn new(secret: [u8; 16]) -> Self {
        // Another secret for headers, so that a header never has the hash of an equal key.
        let others = SipHasher13::new_with_key(&secret.map(|byte| !byte));
        Hasher { secret, keys: SipHasher13::new_with_key(&secret), unread: others, headers: others }
    }

    /// Hashes headers with a secret that the files do not have.
    pub(crate) fn with_header_secret(self, secret: &[u8; 16]) -> Self {
        Hasher { headers: SipHasher13::new_with_key(secret), ..self }
    }

    #[inline]
    pub(crate) fn key(&self, key: &[u8]) -> u64 {
        self.keys.hash(key) >> 16
    }

    /// Returns the hash for entries that stand for unreadable records. Its input is a name length that no header has.
    pub(crate) fn unread(&self) -> u64 {
        self.unread.hash(&u64::MAX.to_le_bytes()) >> 16
    }

    #[inline]
    pub(crate) fn header(&self, name: &[u8], value: &[u8]) -> u64 {
        let mut hasher = self.headers;
        hasher.write(&(name.len() as u64).to_le_bytes());
        hasher.write(name);
        hasher.write(value);
        hasher.finish() >> 16
    }
}
