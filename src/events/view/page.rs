//! Rows that were copied out of a view, so that the user's codecs can read them without a lock.

#[derive(Default)]
pub(super) struct Page {
    bytes: Vec<u8>,
    /// Where the key of each row begins, where its value begins, and where that ends.
    rows: Vec<[usize; 3]>,
}

impl Page {
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.rows.push([start, start + key.len(), self.bytes.len()]);
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], &[u8])> {
        self.rows.iter().map(|&[key, value, end]| (&self.bytes[key..value], &self.bytes[value..end]))
    }
}
