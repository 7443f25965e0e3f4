//! The keys of the records that store rows. In an encrypted topic they can be hashes, and the key of the row is then in
//! the header [`ROW`].

use std::ops::Deref;

use crate::features::hashes::HashSecret;
use crate::wall::{HashedKey, ROW, is_hashed};
use crate::{Header, RecordRef, header};

/// The key of a row, and that of its records.
pub(crate) struct RecordKey<'k> {
    row_key: &'k [u8],
    hashed: Option<HashedKey>,
}

impl<'k> RecordKey<'k> {
    /// Without a secret, both keys are the same.
    pub(crate) fn new(row_key: &'k [u8], secret: Option<HashSecret>) -> Self {
        RecordKey { row_key, hashed: secret.map(|secret| secret.record_key(row_key)) }
    }

    /// Returns the header that a record with this key needs.
    pub(crate) fn header(&self) -> Option<Header<'k>> {
        self.hashed.map(|_| header(ROW, self.row_key))
    }
}

impl Deref for RecordKey<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.hashed {
            Some(hashed) => hashed,
            None => self.row_key,
        }
    }
}

/// Returns the key of a record's row, which is empty if the record has no key. Returns `None` if the record has only a
/// hash left, because its encryption key was deleted.
pub(crate) fn row_key<'r>(record: &RecordRef<'r>) -> Option<&'r [u8]> {
    if !is_hashed(record.key()) {
        return Some(record.key().unwrap_or_default());
    }
    if record.is_erased() {
        return None;
    }
    // The plain key of a table's row can have the form of a hash.
    record.headers().get(ROW).or(record.key())
}

/// The one or two headers of a row's record, without an allocation.
pub(crate) struct RowHeaders<'h> {
    headers: [Header<'h>; 2],
    count: usize,
}

impl<'h> RowHeaders<'h> {
    pub(crate) fn new(key: &RecordKey<'h>, other: Option<Header<'h>>) -> Self {
        let mut all = RowHeaders { headers: [Header { key: "", value: None }; 2], count: 0 };
        for header in key.header().into_iter().chain(other) {
            all.headers[all.count] = header;
            all.count += 1;
        }
        all
    }

    pub(crate) fn as_slice(&self) -> &[Header<'h>] {
        &self.headers[..self.count]
    }
}
