//! The keys that encrypt records. They are derived from the keys of the keyring.

use std::collections::VecDeque;

use ring::aead;

use super::{Key, KeyId};
use crate::base::sync::{Arc, Mutex};

pub(super) const SALT_BYTES: usize = 16;

/// How many derived keys a store caches. Each takes about 600 bytes.
const CACHED_KEYS_MAX: usize = 64;

/// A cache of the keys that a store has derived last. Deriving a key takes longer than encrypting 1 KiB with it.
#[derive(Default)]
pub(super) struct DerivedKeys(Mutex<VecDeque<Arc<DerivedKey>>>);

pub(super) struct DerivedKey {
    from: KeyId,
    pub(super) salt: [u8; SALT_BYTES],
    pub(super) key: aead::LessSafeKey,
}

impl DerivedKey {
    /// Returns true if this was derived from this key with this salt.
    #[inline]
    pub(super) fn is_of(&self, from: KeyId, salt: &[u8; SALT_BYTES]) -> bool {
        self.from == from && self.salt == *salt
    }
}

impl DerivedKeys {
    /// Returns the key that is derived from `key` with `salt`, from the cache if possible.
    pub(super) fn get(&self, key: &Key, salt: &[u8; SALT_BYTES]) -> Arc<DerivedKey> {
        let cached = self.0.lock().iter().find(|cached| cached.is_of(key.id(), salt)).cloned();
        cached.unwrap_or_else(|| {
            let derived = DerivedKey { from: key.id(), salt: *salt, key: key.for_records(salt) };
            let derived = Arc::new(derived);
            let mut cache = self.0.lock();
            cache.truncate(CACHED_KEYS_MAX - 1);
            cache.push_front(Arc::clone(&derived));
            derived
        })
    }
}
