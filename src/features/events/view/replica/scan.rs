//! Reading the rows of the replica: by their keys or by an index, and with their values if it has only their offsets.

use super::Replica;
use crate::base::sorted;
use crate::features::events::view::entries::split;
use crate::features::events::view::indexer::Index;
use crate::features::state::{KeyRange, Visit};
use crate::{ErrorKind, Offset, Result};

/// How much of an encrypted topic is read at once for the values at known offsets. A larger read would decrypt more
/// records in vain if the offsets are far apart.
const VALUES_READ_BYTES: usize = 16 * 1024;

/// A range of the keys of rows, or of the entries of an index. The replica must have derived that index.
#[derive(Clone, Copy, Default)]
pub(in super::super) struct Selection<'a> {
    pub(in super::super) index: Option<&'a Index>,
    pub(in super::super) range: KeyRange<'a>,
}

impl Replica {
    /// Calls `visit` with the rows of a selection. If a stored offset no longer has a record in the topic, sets
    /// `is_outdated` and stops.
    pub(in super::super) fn scan(
        &self,
        selection: Selection<'_>,
        is_outdated: &mut bool,
        visit: &mut Visit<'_>,
    ) -> Result<()> {
        if !self.stores_offsets {
            return self.scan_stored(selection, visit);
        }
        let mut failure = Ok(());
        self.scan_stored(selection, &mut |key, offset| {
            // For an encrypted topic the replica has the offset of each value.
            match parse_offset(offset).map_or(Ok(None), |offset| self.partition.get(offset)) {
                // A row whose encryption key was deleted has no value, and is skipped.
                Ok(Some(stored)) => return stored.record().value().is_none_or(|value| visit(key, value)),
                Ok(None) => *is_outdated = true,
                Err(error) => failure = Err(error),
            }
            false
        })?;
        failure
    }

    /// Counts the rows of a selection whose keys or entries pass `filter`. Returns `None` if a stored offset no longer
    /// has a record in the topic.
    pub(in super::super) fn count(
        &self,
        selection: Selection<'_>,
        filter: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<usize>> {
        let mut count = 0;
        if self.stores_offsets {
            let is_complete = self.read_values(selection, filter, &mut |_, _| count += 1)?;
            return Ok(is_complete.then_some(count));
        }
        let mut visit = |key: &[u8], _: &[u8]| {
            count += usize::from(filter(key));
            true
        };
        match selection.index {
            Some(index) => index.scan(selection.range, &mut visit)?,
            None => self.rows.scan(selection.range, &mut visit)?,
        }
        Ok(Some(count))
    }

    /// Calls `visit` with all rows, in any order. Returns `false` if a stored offset no longer has a record.
    pub(super) fn for_each_row(&self, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<bool> {
        if self.stores_offsets {
            return self.read_values(Selection::default(), &|_| true, visit);
        }
        self.rows.scan(KeyRange::default(), &mut |key, value| {
            visit(key, value);
            true
        })?;
        Ok(true)
    }

    /// Calls `visit` with the keys or entries of a selection, and with what `rows` has for them: values or offsets.
    fn scan_stored(&self, selection: Selection<'_>, visit: &mut Visit<'_>) -> Result<()> {
        let Some(index) = selection.index else { return self.rows.scan(selection.range, visit) };
        let mut stored = Vec::new();
        let mut failure = Ok(());
        index.scan(selection.range, &mut |entry, _| {
            let (_, row_key) = split(entry);
            stored.clear();
            match self.rows.get(row_key, &mut stored) {
                Ok(true) => return visit(entry, &stored),
                Ok(false) => {
                    let topic = self.partition.topic().name().to_owned();
                    let why =
                        "its database has lost a row; close the store, and delete the file logstead-state";
                    failure = Err(ErrorKind::InvalidTopic { topic, why }.into());
                }
                Err(error) => failure = Err(error),
            }
            false
        })?;
        failure
    }

    /// Calls `visit` with the key and the value of the row for each key or entry of an encrypted selection that passes
    /// `filter`, unless the row is forgotten. It reads them in the order of their offsets, so that each batch is
    /// decrypted once, and not once for each of its rows. Returns `false` if an offset no longer has a record.
    fn read_values(
        &self,
        selection: Selection<'_>,
        filter: &dyn Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<bool> {
        let mut offsets = Vec::new();
        let mut is_valid = true;
        self.scan_stored(selection, &mut |key, offset| {
            match parse_offset(offset) {
                Some(offset) if filter(key) => offsets.push(offset),
                Some(_) => {}
                None => is_valid = false,
            }
            is_valid
        })?;
        if !is_valid {
            return Ok(false);
        }
        sorted::sort(&mut offsets);
        let mut offsets = offsets.into_iter().peekable();
        while let Some(&first) = offsets.peek() {
            let records = match self.partition.read(first, VALUES_READ_BYTES) {
                Err(error) if matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => return Ok(false),
                records => records?,
            };
            for record in &records {
                // A row with several entries has its offset several times.
                while offsets.next_if_eq(&record.offset()).is_some() {
                    if let (Some(key), Some(value)) = (record.key(), record.value()) {
                        visit(key, value);
                    }
                }
            }
            if offsets.peek() == Some(&first) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn parse_offset(bytes: &[u8]) -> Option<Offset> {
    bytes.try_into().ok().map(Offset::from_be_bytes)
}
