//! How rows are written to the topic of a view, and found there.
//!
//! Invariant: the rows from the base on have hashed keys exactly if the position has a secret. Each encrypted view has
//! one, except a view of 0.1 whose rows could not be copied yet (`hiding`).

use super::changes::Changes;
use crate::features::hashes::HashSecret;
use crate::features::state::{RecordKey, RowHeaders, row_key};
use crate::reading::SharedRecord;
use crate::wall::is_hashed;
use crate::{Offset, Partition, Record, RecordRef, Result, Topic};

/// The key of the position. No row has it: see `codecs::escape`.
pub(super) const POSITION: &[u8] = b"\xffposition";

/// The fields of a position that are needed to find the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RowLookup {
    /// The offset of the view's topic at which it was last emptied or copied. Earlier records do not count.
    pub(super) base: Offset,
    pub(super) secret: Option<HashSecret>,
}

impl RowLookup {
    pub(super) fn record_key(self, row_key: &[u8]) -> RecordKey<'_> {
        RecordKey::new(row_key, self.secret)
    }

    /// Returns the record of a row, unless the row is deleted or forgotten.
    pub(super) fn find(self, view: &Partition, key: &[u8]) -> Result<Option<SharedRecord>> {
        let last = view.last_of(&*self.record_key(key))?;
        Ok(last.filter(|last| last.record().offset() >= self.base && last.record().value().is_some()))
    }

    /// Returns `false` for a position, and for the records that an interrupted copy has left.
    pub(super) fn is_of_row(self, record: &RecordRef<'_>) -> bool {
        record.key().is_some_and(|key| key != POSITION) && is_hashed(record.key()) == self.secret.is_some()
    }

    /// Returns the record before `erased` with the same key, which can still show the key of their row. That happens
    /// when a newer encryption key is lost, and an older one is not.
    pub(super) fn readable_predecessor(
        self,
        view: &Partition,
        erased: &RecordRef<'_>,
    ) -> Result<Option<SharedRecord>> {
        let mut earlier = view.of_key(erased.key().unwrap_or_default(), self.base..erased.offset())?;
        Ok(earlier.next_back().transpose()?.filter(|earlier| row_key(&earlier.record()).is_some()))
    }

    pub(super) fn encode(self, changes: &Changes) -> EncodedRows<'_> {
        let rows = changes.iter().zip(changes.writers()).map(|((key, value), writer)| {
            let key = self.record_key(key);
            EncodedRow { headers: RowHeaders::new(&key, writer.header()), key, value }
        });
        EncodedRows(rows.collect())
    }
}

/// The parts of the records of some changes.
pub(super) struct EncodedRows<'c>(Vec<EncodedRow<'c>>);

struct EncodedRow<'c> {
    key: RecordKey<'c>,
    value: Option<&'c [u8]>,
    headers: RowHeaders<'c>,
}

impl EncodedRows<'_> {
    pub(super) fn records<'r>(&'r self, view: &'r Topic) -> impl Iterator<Item = Record<'r>> + Clone {
        self.0.iter().map(move |row| {
            let record = Record::to(view).key(&*row.key).headers(row.headers.as_slice());
            match row.value {
                Some(value) => record.value(value),
                None => record,
            }
        })
    }
}
