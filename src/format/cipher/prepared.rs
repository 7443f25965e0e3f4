//! Keys that are chosen before an append, for callers that append under a lock.
//!
//! A keyring can be slow to create a key, and a key can be deleted at any moment. By choosing the keys in advance, the
//! caller knows which ones its records get.

use std::cell::RefCell;
use std::collections::HashMap;

use super::Key;
use crate::base::sync::{Arc, thread_local};

thread_local! {
    /// The keys for the append that this thread is making.
    static IN_USE: RefCell<Prepared> = const { RefCell::new(Prepared(None)) };
}

/// The encryption keys for some record keys. A topic that is not encrypted has none.
#[derive(Clone, Default)]
pub(crate) struct Prepared(Option<Arc<HashMap<Vec<u8>, Key>>>);

impl Prepared {
    pub(super) fn new(keys: HashMap<Vec<u8>, Key>) -> Prepared {
        Prepared(Some(Arc::new(keys)))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.0.iter().flat_map(|keys| keys.values())
    }

    /// Returns the id of the key for this record key.
    pub(crate) fn id_of(&self, record_key: &[u8]) -> Option<[u8; 8]> {
        Some(self.0.as_ref()?.get(record_key)?.id().to_bytes())
    }

    /// Calls `append`, whose records get these keys. It must append on this thread, and only to the log that the keys
    /// were prepared for.
    pub(crate) fn use_for<T>(&self, append: impl FnOnce() -> T) -> T {
        IN_USE.with(|keys| keys.replace(self.clone()));
        let _clear = scopeguard::guard((), |()| drop(IN_USE.with(RefCell::take)));
        append()
    }
}

/// Returns the key for a record if this thread is inside [`Prepared::use_for`].
pub(super) fn key_of(record_key: Option<&[u8]>) -> Option<Key> {
    IN_USE.try_with(|keys| keys.borrow().0.as_ref()?.get(record_key?).cloned()).ok().flatten()
}
