//! Rows that were copied out of a view, so that the user's codecs can read them without a lock.

/// A page ends with the row that reaches one of these limits.
#[derive(Clone, Copy)]
pub(super) struct PageLimit {
    pub(super) rows: usize,
    pub(super) bytes: usize,
}

impl PageLimit {
    pub(super) fn rows(rows: usize) -> PageLimit {
        PageLimit { rows, bytes: usize::MAX }
    }
}

#[derive(Default)]
pub(super) struct Page {
    bytes: Vec<u8>,
    rows: Vec<RowBounds>,
}

/// Where a row is in the bytes of its page. The value follows the key.
struct RowBounds {
    key_start: usize,
    value_start: usize,
    end: usize,
}

impl Page {
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        let key_start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.rows.push(RowBounds { key_start, value_start: key_start + key.len(), end: self.bytes.len() });
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn reaches(&self, limit: PageLimit) -> bool {
        self.rows.len() >= limit.rows || self.bytes.len() >= limit.bytes
    }

    /// Returns the key and the value of a row.
    pub(super) fn get(&self, index: usize) -> Option<(&[u8], &[u8])> {
        let row = self.rows.get(index)?;
        Some((&self.bytes[row.key_start..row.value_start], &self.bytes[row.value_start..row.end]))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        (0..self.len()).filter_map(|index| self.get(index))
    }
}
