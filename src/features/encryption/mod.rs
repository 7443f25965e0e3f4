//! Encryption at rest: keys, and where they come from.
//!
//! [`TopicConfig::encrypted`](crate::TopicConfig::encrypted) makes an encrypted topic, and
//! [`StoreOptions::keyring`](crate::StoreOptions::keyring) gives the store its keys. Everything else works as with
//! other topics. [`guide::encryption`](crate::guide::encryption) says what this protects against, how to change keys,
//! and how to forget a person.
//!
//! Errors do not quote the values of an encrypted topic. So they leave out the text of an error that your codec,
//! `Aggregate::decode` or the function of a view has returned.
//!
//! # The format
//!
//! The value of a stored record is an envelope. Numbers are big-endian.
//!
//! | bytes | content |
//! |---|---|
//! | 0 | 32, plus the number of the codec that compressed the content: 0 none, 1 gzip, 2 snappy, 3 lz4, 4 zstd |
//! | 1 to 8 | the id of the key |
//! | 9 to 12 | a salt |
//! | 13 to 24 | the nonce |
//! | 25 to the end | the content, encrypted with AES-256-GCM, and its tag of 16 bytes |
//!
//! - The content is the value and the headers, encoded as in a Kafka record, from the length of the value to the end.
//! - The key of the record is 32 bytes of HKDF-SHA256 with the secret key, this salt, and the info
//!   `logstead record key`.
//! - The id of a key is 8 bytes of HKDF-SHA256 with the secret key, no salt, and the info `logstead key id`.
//! - The nonce is the offset of the record, XOR 12 random bytes that each append draws.
//! - The authenticated data are bytes 0 to 8 of the envelope; the length of the topic's name in 4 bytes, and the name;
//!   the partition in 4 bytes; the timestamp in 8 bytes; then a byte 1 and the key of the record, or a byte 0 if it has
//!   none; and the offset in 8 bytes.
//! - Version 0.1 has written envelopes whose first byte has 16 in place of 32. Their bytes 9 to 24 are the salt, their
//!   nonce is 4 zero bytes and the offset, and their authenticated data end before the offset.
//! - `Key::from_passphrase` uses PBKDF2-HMAC-SHA256 with 600,000 rounds.
//!
//! The stored record has none of your headers. If it has no value, it is a tombstone for compaction. Then the envelope
//! is the value of the header `logstead-sealed`. A row of a changelog can also have the header `logstead-subject`, with
//! the part of its key that names its subject.
//!
//! The key of a row can come from an encrypted value. So in a view, and in a changelog that follows a new key or a
//! processor, the key of a record is the bytes `0xff` and `k`, and 16 bytes of SipHash-2-4 of the row's key. The row's
//! key is in the encrypted header `logstead-row`. The random secret of these hashes is stored encrypted: in the header
//! `secret` of the view's record `\xffposition`, or in the topic `<application>-stream-progress`.
//!
//! `SubjectKeys` stores a key in the topic `subject-keys`, under `h` and the same kind of hash of its subject. The
//! value is the 32 bytes of the key, and the 16 bytes of the secret.
//!
//! `PassphraseKey` stores its key as the last record of both partitions of the topic `passphrase-key`:
//!
//! | bytes | content |
//! |---|---|
//! | 0 | 1, the version |
//! | 1 to 4 | how often the passphrase was changed |
//! | 5 to 16 | the memory in KiB, the passes and the lanes of Argon2id, 4 bytes each. Default: 65,536, 3 and 4 |
//! | 17 to 32 | a random salt |
//! | 33 to 80 | the key, encrypted with AES-256-GCM, and its tag |
//!
//! The key for this is Argon2id 1.3 of the passphrase in Unicode's form NFKC. The nonce is zero, and bytes 0 to 32 are
//! authenticated.

mod json_key;
mod lost;
mod passphrase;
mod subjects;
mod wrapped;

pub use crate::wall::{Key, KeyId};
pub use crate::wall::{KeyLookup, Keyring, KeyringError};
pub use lost::LostKeys;
pub use passphrase::PassphraseKey;
pub use subjects::SubjectKeys;
