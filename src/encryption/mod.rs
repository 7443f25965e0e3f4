//! Encryption at rest: keys, and where they come from.
//!
//! [`TopicConfig::encrypted`](crate::TopicConfig::encrypted) makes an encrypted topic, and
//! [`StoreOptions::keyring`](crate::StoreOptions::keyring) gives the store its keys. Everything else works as with
//! other topics. [`guide::encryption`](crate::guide::encryption) says what this protects against, how to change keys,
//! and how to forget a person.

mod lost;
mod passphrase;
mod subjects;

pub use crate::cipher::{Key, KeyId, KeyLookup, Keyring, KeyringError};
pub use lost::LostKeys;
pub use passphrase::PassphraseKey;
pub use subjects::SubjectKeys;

// The earlier name.
#[doc(hidden)]
pub use KeyLookup as Found;
