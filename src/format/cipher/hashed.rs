//! The form of a record whose key is a hash, because the key of its row can come from an encrypted value.

/// The header with the key of the row, in a record whose own key is a hash.
pub(crate) const ROW: &str = "logstead-row";

/// Begins a record key that is a hash. No row of a view has such a key, because a first byte 0xff is doubled there.
pub(crate) const HASHED: &[u8] = b"\xffk";

const HASH_BYTES: usize = 16;

/// [`HASHED`] and the hash of a row's key.
pub(crate) type HashedKey = [u8; HASHED.len() + HASH_BYTES];

/// Returns whether the key of a record has the form of a [`HashedKey`].
pub(crate) fn is_hashed(record_key: Option<&[u8]>) -> bool {
    record_key.is_some_and(|key| key.len() == size_of::<HashedKey>() && key.starts_with(HASHED))
}
