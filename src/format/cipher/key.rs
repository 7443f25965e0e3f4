//! Secret keys, and how their ids and the keys for records are derived from them.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;

use ring::{aead, hkdf, pbkdf2};
use zeroize::Zeroizing;

use crate::base::error::Result;
use crate::base::random::random_bytes;
use crate::base::sync::{Arc, Weak};

/// The number of iterations for a passphrase, as recommended for PBKDF2 with SHA-256 by the OWASP in 2023.
const PASSPHRASE_ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("it is not 0");

const ID_INFO: &[u8] = b"logstead key id";
const NAME_INFO: &[u8] = b"logstead subject";
const RECORD_INFO: &[u8] = b"logstead record key";
const INDEX_INFO: &[u8] = b"logstead index secret";

/// Identifies a [`Key`] without revealing it. It is derived from the key, and each encrypted record has it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KeyId(pub(super) [u8; KeyId::BYTES]);

impl KeyId {
    pub(super) const BYTES: usize = 8;

    /// Creates an id from its bytes.
    pub fn from_bytes(bytes: [u8; 8]) -> KeyId {
        KeyId(bytes)
    }

    /// Returns the bytes of the id.
    pub fn to_bytes(self) -> [u8; 8] {
        self.0
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyId({self})")
    }
}

/// A secret key of 256 bits. Clones share its memory, which is overwritten when the last one is dropped. `Debug` prints
/// only its id.
///
/// ```
/// use logstead::encryption::Key;
///
/// let key = Key::from_passphrase("correct horse battery staple", b"notes of ada@example.com");
/// assert_eq!(key.id(), Key::from_bytes(*key.secret()).id());
/// ```
#[derive(Clone)]
pub struct Key(Arc<Secret>);

struct Secret {
    id: KeyId,
    bytes: Zeroizing<[u8; 32]>,
    /// The cached keys that were derived from this one. A key can outlive a store, so this lock is not one of a store.
    derived: parking_lot::Mutex<BTreeMap<Salt, Arc<DerivedKey>>>,
}

// The cache of derived keys has a lock, under which nothing panics.
impl std::panic::RefUnwindSafe for Secret {}

pub(super) type Salt = [u8; 16];

/// A key that encrypts records.
pub(super) struct DerivedKey {
    from: KeyId,
    salt: Salt,
    pub(super) key: aead::LessSafeKey,
}

impl DerivedKey {
    /// Returns true if this was derived from this key with this salt.
    #[inline]
    pub(super) fn is_of(&self, from: KeyId, salt: &Salt) -> bool {
        self.from == from && self.salt == *salt
    }
}

/// Refers to a [`Key`] without keeping its secret in memory.
pub(super) struct WeakKey(Weak<Secret>);

impl WeakKey {
    pub(super) fn upgrade(&self) -> Option<Key> {
        self.0.upgrade().map(Key)
    }
}

impl Key {
    /// Creates a key from 32 secret bytes, which should be random.
    ///
    /// ```
    /// # use logstead::Store;
    /// use logstead::encryption::Key;
    ///
    /// # let secret_from_keychain = [7; 32];
    /// let key = Key::from_bytes(secret_from_keychain);
    /// let options = Store::options().keyring(key);
    /// ```
    pub fn from_bytes(secret: [u8; 32]) -> Key {
        let bytes = Zeroizing::new(secret);
        let mut id = [0; KeyId::BYTES];
        derive(&[], &*bytes, ID_INFO, Length(KeyId::BYTES), |okm| okm.fill(&mut id));
        Key(Arc::new(Secret { id: KeyId(id), bytes, derived: Default::default() }))
    }

    /// Creates a random key.
    ///
    /// ```
    /// use logstead::encryption::Key;
    ///
    /// assert_ne!(Key::random()?.id(), Key::random()?.id());
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::Io`](crate::ErrorKind::Io) if the system has no random numbers.
    pub fn random() -> Result<Key> {
        let secret = Zeroizing::new(random_bytes()?);
        Ok(Key::from_bytes(*secret))
    }

    /// Derives a key from a passphrase with PBKDF2. This takes about a third of a second, so that guessing is slow. For
    /// a new store, use [`PassphraseKey`](crate::encryption::PassphraseKey): it makes guessing more expensive, and
    /// accepts all Unicode spellings of a passphrase.
    ///
    /// The salt need not be secret, but should be different for each user and store, for example the name of the
    /// program and an e-mail address. The same passphrase and salt always give the same key.
    pub fn from_passphrase(passphrase: &str, salt: &[u8]) -> Key {
        let mut secret = Zeroizing::new([0; 32]);
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        let passphrase = passphrase.as_bytes();
        pbkdf2::derive(algorithm, PASSPHRASE_ITERATIONS, salt, passphrase, &mut *secret);
        Key::from_bytes(*secret)
    }

    /// Returns the id of the key.
    pub fn id(&self) -> KeyId {
        self.0.id
    }

    /// Returns the secret bytes, for example to keep them in a vault.
    pub fn secret(&self) -> &[u8; 32] {
        &self.0.bytes
    }

    pub(super) fn downgrade(&self) -> WeakKey {
        WeakKey(Arc::downgrade(&self.0))
    }

    pub(super) fn derived(&self) -> parking_lot::MutexGuard<'_, BTreeMap<Salt, Arc<DerivedKey>>> {
        self.0.derived.lock()
    }

    /// Derives the secret with which an index hashes headers.
    pub(super) fn for_index(&self, salt: &[u8]) -> [u8; 16] {
        let mut secret = [0; 16];
        derive(salt, &*self.0.bytes, INDEX_INFO, Length(secret.len()), |okm| okm.fill(&mut secret));
        secret
    }

    /// Derives the key for the records that have this salt.
    pub(super) fn for_records(&self, salt: &Salt) -> DerivedKey {
        let mut key = None;
        derive(salt, &*self.0.bytes, RECORD_INFO, &aead::AES_256_GCM, |okm| {
            key = Some(aead::LessSafeKey::new(okm.into()));
            Ok(())
        });
        DerivedKey { from: self.id(), salt: *salt, key: key.expect("HKDF can derive a key of this length") }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

struct Length(usize);

impl hkdf::KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

/// Runs HKDF with SHA-256, and passes the output key material to `take`. HKDF can fail only if the output is longer
/// than 8160 bytes.
fn derive<L: hkdf::KeyType>(
    salt: &[u8],
    secret: &[u8],
    info: &[u8],
    length: L,
    take: impl FnOnce(hkdf::Okm<'_, L>) -> Result<(), ring::error::Unspecified>,
) {
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    extracted.expand(&[info], length).and_then(take).expect("HKDF can derive a key of this length");
}

/// Returns a hash of 16 bytes that identifies a name without containing it.
pub(crate) fn fingerprint(name: &[u8]) -> [u8; 16] {
    let mut bytes = [0; 16];
    derive(&[], name, NAME_INFO, Length(bytes.len()), |okm| okm.fill(&mut bytes));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    }

    /// Test case 1 of RFC 5869.
    #[test]
    fn hkdf_gives_the_published_result() {
        let mut okm = [0; 42];
        let (salt, info) = (bytes("000102030405060708090a0b0c"), bytes("f0f1f2f3f4f5f6f7f8f9"));
        derive(&salt, &[0x0b; 22], &info, Length(42), |made| made.fill(&mut okm));
        let expected = "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf34007208d5b887185865";
        assert_eq!(okm[..], bytes(expected));
    }

    /// Test case 16 of the specification of GCM by McGrew and Viega.
    #[test]
    fn aes_gcm_gives_the_published_result() {
        let key = bytes("feffe9928665731c6d6a8f9467308308feffe9928665731c6d6a8f9467308308");
        let key = aead::LessSafeKey::new(aead::UnboundKey::new(&aead::AES_256_GCM, &key).unwrap());
        let nonce = aead::Nonce::try_assume_unique_for_key(&bytes("cafebabefacedbaddecaf888")).unwrap();
        let aad = aead::Aad::from(bytes("feedfacedeadbeeffeedfacedeadbeefabaddad2"));
        let mut text = bytes(
            "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a721c3c0c95956809532fcf0e2449a6b525b16aedf5aa0de657ba637b39",
        );
        let tag = key.seal_in_place_separate_tag(nonce, aad, &mut text).unwrap();
        let expected = "522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd2555d1aa8cb08e48590dbb3da7b08b1056828838c5f61e6393ba7a0abcc9f662";
        assert_eq!(text, bytes(expected));
        assert_eq!(tag.as_ref(), bytes("76fc6ece0f4e1768cddf8853bb2d551b"));
    }

    /// The first published vector for PBKDF2 with SHA-256 in RFC 7914, section 11.
    #[test]
    fn pbkdf2_gives_the_published_result() {
        let mut out = [0; 64];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, NonZeroU32::MIN, b"salt", b"passwd", &mut out);
        let expected = "55ac046e56e3089fec1691c22544b605f94185216dde0465e68b9d57c20dacbc\
                        49ca9cccf179b645991664b39d77ef317c71b845b1e30bd509112041d3a19783";
        assert_eq!(out[..], bytes(expected));
    }

    #[test]
    fn an_id_shows_nothing_of_the_key_and_is_always_the_same() {
        let key = Key::from_bytes([7; 32]);
        assert_eq!(key.id(), Key::from_bytes([7; 32]).id());
        assert_ne!(key.id(), Key::from_bytes([8; 32]).id());
        assert_eq!(format!("{key:?}"), format!("Key({})", key.id()));
        assert!(!format!("{key:?}").contains("0707"));
        assert_ne!(Key::random().unwrap().id(), Key::random().unwrap().id());
    }
}
