//! The keys that encrypt records. They are derived from the keys of the keyring, which takes longer than encrypting
//! 1 KiB.
//!
//! A [`Key`] owns the keys that were derived from it, so they are dropped with it. A store limits their number.

use std::collections::VecDeque;

use super::key::{DerivedKey, Key, Salt, WeakKey};
use crate::base::sync::{Arc, Mutex};

/// How many derived keys a store caches. Each takes about 1 KiB.
const CACHED_KEYS_MAX: usize = 16 * 1024;

/// The keys that a store has cached, the oldest first.
#[derive(Default)]
pub(super) struct DerivedKeys(Mutex<VecDeque<(WeakKey, Salt)>>);

impl DerivedKeys {
    /// Returns the key that is derived from `key` with `salt`, from the cache if possible.
    pub(super) fn get(&self, key: &Key, salt: &Salt) -> Arc<DerivedKey> {
        let cached = key.derived().get(salt).cloned();
        cached.unwrap_or_else(|| self.derive(key, salt))
    }

    fn derive(&self, key: &Key, salt: &Salt) -> Arc<DerivedKey> {
        let derived = Arc::new(key.for_records(salt));
        key.derived().insert(*salt, Arc::clone(&derived));
        let mut cached = self.0.lock();
        if cached.len() == CACHED_KEYS_MAX
            && let Some((oldest_key, oldest_salt)) = cached.pop_front()
        {
            evict(&oldest_key, &oldest_salt);
        }
        cached.push_back((key.downgrade(), *salt));
        derived
    }
}

impl Drop for DerivedKeys {
    fn drop(&mut self) {
        for (key, salt) in self.0.lock().iter() {
            evict(key, salt);
        }
    }
}

fn evict(key: &WeakKey, salt: &Salt) {
    if let Some(key) = key.upgrade() {
        key.derived().remove(salt);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_key_is_dropped_with_its_key_or_its_store() {
        let store = DerivedKeys::default();
        let forgotten = Key::from_bytes([1; 32]);
        let kept = Key::from_bytes([2; 32]);
        let of_forgotten = Arc::downgrade(&store.get(&forgotten, &[0; 16]));
        let of_kept = Arc::downgrade(&store.get(&kept, &[0; 16]));
        drop(forgotten);
        assert_eq!((of_forgotten.strong_count(), of_kept.strong_count()), (0, 1));
        drop(store);
        assert_eq!(of_kept.strong_count(), 0);
    }

    #[test]
    fn a_store_caches_only_the_newest_keys() {
        let store = DerivedKeys::default();
        let key = Key::from_bytes([1; 32]);
        for number in 0..=CACHED_KEYS_MAX as u128 {
            store.get(&key, &number.to_be_bytes());
        }
        let cached = key.derived();
        assert_eq!(cached.len(), CACHED_KEYS_MAX);
        assert!(!cached.contains_key(&[0; 16]));
    }
}
